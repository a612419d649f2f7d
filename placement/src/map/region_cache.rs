//! The region cache: routing that one leader of placement persists for the next.
//!
//! A new leader has no map. It is made of what the regions' leaders report, and where there are very many
//! of them, it takes many seconds until all have. So each leader makes durable which region has which keys
//! and which replica leads it, and the next one serves clients from that.
//!
//! It is only ever a hint, and it may be out of date:
//!
//! - A report takes the place of everything that is cached of its keys.
//! - Clients are not served a region whose store has not been heard of yet. It may have died together with
//!   the last leader of placement. Any other store knows better where something is out of date, and says so
//!   to the client.
//! - Nothing is served any more after [`CACHE_TTL_MS`]. By then every leader that lives has reported.
//! - No scheduler sees it.
//!
//! What is left after that time is of regions without a leader. So these are found, too.
//!
//! Flows in: the records, once, and which regions have changed since. Flows out: responses, and the regions
//! whose records are to be written. The records themselves are in `state/records.rs`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use esker_model::{KeyRange, Peer, Region, RegionId, RegionReport, Time, Traffic};

use super::CLAIM_MS;

/// How long cached regions are served: as long as a report holds that is not repeated.
const CACHE_TTL_MS: u64 = CLAIM_MS;

/// A report that says nothing of a region but who leads it.
pub fn bare(region: Region, leader: Peer) -> RegionReport {
    RegionReport {
        region,
        leader,
        term: None,
        down: Vec::new(),
        pending: Vec::new(),
        traffic: Traffic::default(),
        approximate_size: 0,
        approximate_keys: 0,
        absorbed: Vec::new(),
        rests: false,
    }
}

/// What an earlier leader of placement knew of the regions that nobody has reported to this one, and what
/// the next leader is to know.
#[derive(Debug, Default)]
pub struct RegionCache {
    /// By their first keys. They overlap neither each other nor a region of the map.
    by_start: BTreeMap<Bytes, Arc<RegionReport>>,
    starts: BTreeMap<RegionId, Bytes>,
    /// When the first of them was cached.
    since: Option<Time>,
    /// Whether they are no longer served.
    is_over: bool,
    /// Regions whose records are not as the map has them.
    unsaved: BTreeSet<RegionId>,
    /// Where among these the next write begins, so that each has its turn.
    next: RegionId,
}

impl RegionCache {
    /// Takes in a record. Where two of them have the same keys, because the leader before was deposed
    /// between two writes, the later version is right.
    pub fn restore(&mut self, report: RegionReport, now: Time) {
        self.since = self.since.or(Some(now));
        let (id, version) = (report.region.id, report.region.epoch.version);
        let others = self.overlapping(&report.region.range);
        let others: Vec<_> = others.map(|o| (o.region.id, o.region.epoch.version)).collect();
        if others.iter().any(|(_, other)| *other >= version) {
            self.unsaved.insert(id);
            return;
        }
        for (other, _) in others {
            self.forget(other);
            self.unsaved.insert(other);
        }
        debug_assert!(
            self.overlapping(&report.region.range).next().is_none(),
            "cached regions never overlap"
        );
        let start = report.region.range.start().clone();
        self.starts.insert(id, start.clone());
        self.by_start.insert(start, Arc::new(report));
    }

    /// Passes the time.
    pub fn advance(&mut self, now: Time) {
        let is_late = |since| now.millis_since(since) >= CACHE_TTL_MS;
        self.is_over |= self.since.is_some_and(is_late);
    }

    /// A leader has reported a region. Forgets what is cached of it, and of its keys.
    pub fn invalidate(&mut self, region: &Region) {
        if self.by_start.is_empty() {
            return;
        }
        let gone: Vec<_> = self.overlapping(&region.range).map(|known| known.region.id).collect();
        self.forget(region.id);
        for other in gone.into_iter().filter(|other| *other != region.id) {
            self.forget(other);
            self.unsaved.insert(other);
        }
    }

    fn forget(&mut self, id: RegionId) {
        if let Some(start) = self.starts.remove(&id) {
            self.by_start.remove(&start);
        }
    }

    fn starting_at<'a>(&'a self, key: &'a [u8]) -> impl Iterator<Item = &'a Arc<RegionReport>> {
        let up_to = (Bound::Unbounded, Bound::Included(key));
        let before = self.by_start.range::<[u8], _>(up_to).next_back();
        let first = before.map_or(Bound::Unbounded, |(start, _)| Bound::Included(&start[..]));
        let known = self.by_start.range::<[u8], _>((first, Bound::Unbounded));
        known.map(|(_, known)| known).skip_while(move |known| !known.region.range.is_above(key))
    }

    fn overlapping<'a>(
        &'a self,
        range: &'a KeyRange,
    ) -> impl Iterator<Item = &'a Arc<RegionReport>> {
        let known = self.starting_at(range.start());
        known.take_while(move |known| range.is_above(known.region.range.start()))
    }

    /// What is recorded of a region that nobody has reported yet.
    pub fn recorded(&self, id: RegionId) -> Option<&Arc<RegionReport>> {
        self.by_start.get(self.starts.get(&id)?)
    }

    /// The same, as long as it is served.
    pub fn get(&self, id: RegionId) -> Option<&Arc<RegionReport>> {
        self.recorded(id).filter(|_| !self.is_over)
    }

    /// The region that held `key`.
    pub fn by_key(&self, key: &[u8]) -> Option<&Arc<RegionReport>> {
        let (_, known) =
            self.by_start.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back()?;
        (!self.is_over && known.region.contains(key)).then_some(known)
    }

    /// The region that ended at a bound.
    pub fn ending_at(&self, bound: &[u8]) -> Option<&Arc<RegionReport>> {
        let (_, known) = self
            .by_start
            .range::<[u8], _>((Bound::Unbounded, Bound::Excluded(bound)))
            .next_back()?;
        let is_its_end = known.region.range.end().is_some_and(|end| **end == *bound);
        (!self.is_over && is_its_end).then_some(known)
    }

    /// The regions that had a key of `range`, in key order.
    pub fn within<'a>(
        &'a self,
        range: &'a KeyRange,
    ) -> impl Iterator<Item = &'a Arc<RegionReport>> {
        // What is left then is of no use to clients, and may be very much.
        let served = (!self.is_over).then(|| self.overlapping(range));
        served.into_iter().flatten()
    }

    /// Regions of which no leader has reported in all the time in which they were served, and since
    /// when they were waited for.
    pub fn lost(&self) -> impl Iterator<Item = (&Arc<RegionReport>, Time)> {
        let since = self.since.filter(|_| self.is_over);
        since
            .into_iter()
            .flat_map(move |since| self.by_start.values().map(move |known| (known, since)))
    }

    /// The record of a region is to be written, or to go.
    pub fn mark_dirty(&mut self, id: RegionId) {
        self.unsaved.insert(id);
    }

    /// The record of a region is as it should be.
    pub fn mark_saved(&mut self, id: RegionId) {
        self.unsaved.remove(&id);
    }

    /// The next region whose record is to be written, or to go. If that fails, the caller
    /// [says so](Self::mark_dirty).
    pub fn take_unsaved(&mut self) -> Option<RegionId> {
        let next = self.unsaved.range(self.next..).next().or_else(|| self.unsaved.first());
        let id = *next?;
        self.unsaved.remove(&id);
        self.next = RegionId(id.0.saturating_add(1));
        Some(id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::report;

    fn ids(region_cache: &RegionCache) -> Vec<u64> {
        region_cache.within(&KeyRange::all()).map(|known| known.region.id.0).collect()
    }

    #[test]
    fn of_two_records_of_the_same_keys_the_later_version_counts() {
        let now = Time::from_millis(1);
        let whole = report(1, "", "").version(1).build();
        // The leader before was deposed when it had written this one of the two parts.
        let left = report(2, "", "m").version(2).build();
        for order in [[&whole, &left], [&left, &whole]] {
            let mut region_cache = RegionCache::default();
            for record in order {
                region_cache.restore(record.clone(), now);
            }
            assert_eq!(ids(&region_cache), [2]);
            assert_eq!(region_cache.by_key(b"z"), None);
            assert_eq!(region_cache.ending_at(b"m").unwrap().region.id, RegionId(2));
            assert_eq!(region_cache.take_unsaved(), Some(RegionId(1)), "its record is to go");
            assert_eq!(region_cache.take_unsaved(), None);
        }
    }

    #[test]
    fn each_changed_region_has_its_turn_however_often_others_change() {
        let mut region_cache = RegionCache::default();
        for id in 1..=3 {
            region_cache.mark_dirty(RegionId(id));
        }
        let mut taken = Vec::new();
        for _ in 0..4 {
            taken.extend(region_cache.take_unsaved());
            region_cache.mark_dirty(RegionId(1));
        }
        assert_eq!(taken, [1, 2, 3, 1].map(RegionId));
    }
}
