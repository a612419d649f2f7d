//! Hot-region detection: finds a region that carries most of its store's requests for a sustained
//! time.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use esker_model::{Epoch, RegionId};
use esker_raft::Time;

use super::split_key::split_key;
use crate::config::{
    IDLE_AFTER_SAMPLES, IDLE_LOAD_SAMPLE_INTERVAL, KEY_SAMPLING_TIME, LOAD_SAMPLE_INTERVAL,
    LOAD_SPLIT_COOLDOWN, LoadLimits, SKIPPED_SPLIT_COOLDOWN,
};
use crate::read::{ReadDelegate, ReadDelegates};

/// A region that carries most of its store's requests, and the key that balances them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HotRegion {
    pub region: RegionId,
    /// The region's epoch when its requests were sampled.
    pub epoch: Epoch,
    /// The split key.
    pub key: Bytes,
    /// The region's requests per second.
    pub requests: u64,
    /// The region's share of the store's requests.
    pub percent: u64,
}

/// Finds the regions of a store that should be split by load, one at a time.
pub(crate) struct LoadWatch {
    delegates: Arc<ReadDelegates>,
    limits: LoadLimits,
    /// The time of the last check.
    sampled_at: Time,
    /// The region whose requests are being sampled.
    watched: Option<Watched>,
    /// No region is sampled before this time.
    next: Time,
    /// The regions that had no balanced split key, each with the end of its cooldown. There are
    /// few, because each took some time to sample.
    skipped: Vec<(RegionId, Time)>,
    /// The number of consecutive checks in which no region had a measurable load.
    quiet: u32,
    /// The rarely reported regions that have requests again.
    used: Vec<RegionId>,
}

struct Watched {
    region: Arc<ReadDelegate>,
    epoch: Epoch,
    /// When the sampling ends.
    until: Time,
    /// Whether placement requested the split.
    is_asked: bool,
}

/// A region that exceeds both limits, or that placement wants to split.
struct Hot {
    region: Arc<ReadDelegate>,
    requests: u64,
    percent: u64,
    is_asked: bool,
}

impl LoadWatch {
    pub fn new(delegates: Arc<ReadDelegates>, limits: LoadLimits) -> Self {
        LoadWatch {
            delegates,
            limits,
            sampled_at: Time(0),
            watched: None,
            next: Time(0),
            skipped: Vec::new(),
            quiet: 0,
            used: Vec::new(),
        }
    }

    /// The regions that have become active since the last call, after a long idle period.
    pub fn take_used(&mut self) -> Vec<RegionId> {
        std::mem::take(&mut self.used)
    }

    /// Checks the loads if that is due. Returns a region that should be split, if any.
    pub fn turn(&mut self, now: Time) -> Option<HotRegion> {
        let since = now - self.sampled_at;
        // Check an idle store less often, because it may have many thousands of regions.
        let every = if self.quiet < IDLE_AFTER_SAMPLES {
            LOAD_SAMPLE_INTERVAL
        } else {
            IDLE_LOAD_SAMPLE_INTERVAL
        };
        if since < every {
            return None;
        }
        self.sampled_at = now;
        let hot = self.poll(since);
        match self.watched.take() {
            Some(watched) => self.decide(now, watched, &hot),
            None => {
                self.choose(now, hot);
                None
            }
        }
    }

    /// The regions led here that exceed both limits, the rate and the share of the store's
    /// requests, and those that placement wants to split.
    fn poll(&mut self, since: Duration) -> Vec<Hot> {
        let LoadLimits { requests: least, percent: least_percent } = self.limits;
        let (mut all, mut busy) = (0_u64, Vec::new());
        // A requested region is sampled to the end, even if placement does not ask again.
        let asked = self.watched.as_ref().filter(|watched| watched.is_asked);
        let asked = asked.map(|watched| watched.region.clone());
        let used = &mut self.used;
        self.delegates.for_each(|region| {
            let requests = region.load().poll(since).unwrap_or(0);
            all += requests;
            if requests > 0 && region.load().take_reported_seldom() {
                used.push(region.descriptor().id);
            }
            let is_watched = asked.as_ref().is_some_and(|asked| Arc::ptr_eq(asked, region));
            let is_asked = region.load().take_split_request() || is_watched;
            if (requests >= least || is_asked) && region.leads() {
                busy.push((region.clone(), requests, is_asked));
            }
        });
        self.quiet = if all == 0 { self.quiet.saturating_add(1) } else { 0 };
        let hot = busy.into_iter().map(|(region, requests, is_asked)| {
            let percent = requests * 100 / all.max(1);
            Hot { region, requests, percent, is_asked }
        });
        hot.filter(|hot| hot.percent >= least_percent || hot.is_asked).collect()
    }

    /// Starts sampling the hottest region that may be split.
    fn choose(&mut self, now: Time, hot: Vec<Hot>) {
        self.skipped.retain(|(_, until)| now < *until);
        if now < self.next {
            return;
        }
        let may_be_split = |hot: &Hot| {
            let region = hot.region.descriptor();
            !region.in_joint() && !self.skipped.iter().any(|(id, _)| *id == region.id)
        };
        let hottest = hot.into_iter().filter(may_be_split).max_by_key(|hot| hot.requests);
        self.watched = hottest.map(|Hot { region, is_asked, .. }| {
            region.load().begin_keeping();
            let (epoch, until) = (region.descriptor().epoch, now + KEY_SAMPLING_TIME);
            Watched { region, epoch, until, is_asked }
        });
    }

    /// Chooses a split key from the sample, once the sampling time is over.
    fn decide(&mut self, now: Time, watched: Watched, hot: &[Hot]) -> Option<HotRegion> {
        let (load, region) = (watched.region.load(), watched.region.descriptor());
        let found = hot.iter().find(|hot| Arc::ptr_eq(&hot.region, &watched.region));
        let Some(hot) = found.filter(|_| region.epoch == watched.epoch) else {
            // The region has cooled down, is led elsewhere, or has changed its range or members.
            load.end_keeping();
            return None;
        };
        if now < watched.until {
            self.watched = Some(watched);
            return None;
        }
        let (region, requests, percent) = (region.id, hot.requests, hot.percent);
        let Some(key) = split_key(&load.end_keeping()) else {
            metrics::counter!("esker_regions_load_splits_skipped_total").increment(1);
            tracing::info!(
                %region, requests, percent,
                "has many of its store's requests, and is not split, because no key balances them"
            );
            self.skipped.push((region, now + SKIPPED_SPLIT_COOLDOWN));
            return None;
        };
        // Pause after a split, because its parts may move to other stores and change this store's
        // load.
        self.next = now + LOAD_SPLIT_COOLDOWN;
        Some(HotRegion { region, epoch: watched.epoch, key, requests, percent })
    }
}
