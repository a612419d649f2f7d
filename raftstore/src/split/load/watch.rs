//! Hot-region detection: which region has most of its store's requests, and whether that lasts.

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

/// A region with most of its store's requests, and where they balance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HotRegion {
    pub region: RegionId,
    /// The region's when its requests were checked.
    pub epoch: Epoch,
    /// Where to split it.
    pub key: Bytes,
    /// In a second.
    pub requests: u64,
    /// What part of the store's requests these are.
    pub percent: u64,
}

/// Finds the regions of a store that are to be split because of their load, one at a time.
pub(crate) struct LoadWatch {
    delegates: Arc<ReadDelegates>,
    limits: LoadLimits,
    /// The last check.
    sampled_at: Time,
    /// The region of which requests are kept.
    watched: Option<Watched>,
    /// No region is watched before that.
    next: Time,
    /// Regions whose requests had no balanced split key, and until when they are left alone. Each
    /// was watched for some time, so there are few.
    skipped: Vec<(RegionId, Time)>,
    /// Samples in a row at which no region had any requests to speak of.
    quiet: u32,
    /// Regions that have requests again, and of which placement hears seldom.
    used: Vec<RegionId>,
}

struct Watched {
    region: Arc<ReadDelegate>,
    epoch: Epoch,
    /// It is decided then.
    until: Time,
    /// Placement has asked for it.
    is_asked: bool,
}

/// A region over both limits, or one that placement wants split.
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

    /// The regions that have requests again since the last call, after they had none for long.
    pub fn take_used(&mut self) -> Vec<RegionId> {
        std::mem::take(&mut self.used)
    }

    /// Checks the loads when it is time. Returns a region that is to be split.
    pub fn turn(&mut self, now: Time) -> Option<HotRegion> {
        let since = now - self.sampled_at;
        // There may be many thousands of regions to check.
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

    /// The regions that are led here and have so many requests, and such a part of the store's; and
    /// those of which placement wants to know whether they balance.
    fn poll(&mut self, since: Duration) -> Vec<Hot> {
        let LoadLimits { requests: least, percent: least_percent } = self.limits;
        let (mut all, mut busy) = (0_u64, Vec::new());
        // It is checked to the end, also if placement does not ask again.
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

    /// Begins to keep requests of the hottest region that may be split.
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

    /// Decides by the requests that were kept, when it is time.
    fn decide(&mut self, now: Time, watched: Watched, hot: &[Hot]) -> Option<HotRegion> {
        let (load, region) = (watched.region.load(), watched.region.descriptor());
        let found = hot.iter().find(|hot| Arc::ptr_eq(&hot.region, &watched.region));
        let Some(hot) = found.filter(|_| region.epoch == watched.epoch) else {
            // It has cooled down, or is led elsewhere, or its range or its members have changed.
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
        // Its parts may go to other stores, and then this one has another load.
        self.next = now + LOAD_SPLIT_COOLDOWN;
        Some(HotRegion { region, epoch: watched.epoch, key, requests, percent })
    }
}
