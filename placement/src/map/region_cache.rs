//! The region cache: routing that one placement leader persists for the next.
//!
//! A new leader starts with an empty map, and builds it from the reports of region leaders. With
//! very many regions that takes many seconds. So each leader persists every region's keys and
//! leader, and the next one serves clients from those records.
//!
//! The cache is only a hint, and may be out of date:
//!
//! - A report replaces everything that is cached for its keys.
//! - A region is not served until its leader's store has been heard from, because that store may
//!   have died with the last placement leader. A live store corrects outdated routing itself, by
//!   telling the client.
//! - Nothing is served after [`CACHE_TTL_MS`]. By then every live leader has reported.
//! - The schedulers never see the cache.
//!
//! Any region that is still cached after that time has no leader, so the cache also detects those.
//!
//! The inputs are the records, read once, and the regions that have changed since. The outputs are
//! responses, and the regions whose records must be written. The records themselves are in
//! `state/records.rs`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use esker_model::{KeyRange, Peer, Region, RegionId, RegionReport, Time, Traffic};

use super::CLAIM_MS;

/// How long cached regions are served. It is as long as an unrepeated report stays valid.
const CACHE_TTL_MS: u64 = CLAIM_MS;

/// A report that holds only a region and its leader.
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

/// The regions that an earlier placement leader knew and that have not yet been reported to this
/// one, and the records that must be updated for the next leader.
#[derive(Debug, Default)]
pub struct RegionCache {
    /// The cached regions, keyed by start key. They overlap neither each other nor a region of the
    /// map.
    by_start: BTreeMap<Bytes, Arc<RegionReport>>,
    starts: BTreeMap<RegionId, Bytes>,
    /// The time at which the first region was cached.
    since: Option<Time>,
    /// Whether the cache has expired, and is no longer served.
    is_over: bool,
    /// The regions whose records differ from the map.
    unsaved: BTreeSet<RegionId>,
    /// The position in `unsaved` at which the next write starts, so that no region is starved.
    next: RegionId,
}

impl RegionCache {
    /// Loads a record. Two records overlap if the previous leader was deposed between two writes,
    /// and then the one with the later version wins.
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

    /// Advances the time, and expires the cache when it is due.
    pub fn advance(&mut self, now: Time) {
        let is_late = |since| now.millis_since(since) >= CACHE_TTL_MS;
        self.is_over |= self.since.is_some_and(is_late);
    }

    /// Drops the cached entries for a reported region, and for its keys.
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

    /// The cached record of a region that has not been reported yet.
    pub fn recorded(&self, id: RegionId) -> Option<&Arc<RegionReport>> {
        self.by_start.get(self.starts.get(&id)?)
    }

    /// The cached record of a region, unless the cache has expired.
    pub fn get(&self, id: RegionId) -> Option<&Arc<RegionReport>> {
        self.recorded(id).filter(|_| !self.is_over)
    }

    /// The cached region that contains `key`.
    pub fn by_key(&self, key: &[u8]) -> Option<&Arc<RegionReport>> {
        let (_, known) =
            self.by_start.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back()?;
        (!self.is_over && known.region.contains(key)).then_some(known)
    }

    /// The cached region that ends at `bound`.
    pub fn ending_at(&self, bound: &[u8]) -> Option<&Arc<RegionReport>> {
        let (_, known) = self
            .by_start
            .range::<[u8], _>((Bound::Unbounded, Bound::Excluded(bound)))
            .next_back()?;
        let is_its_end = known.region.range.end().is_some_and(|end| **end == *bound);
        (!self.is_over && is_its_end).then_some(known)
    }

    /// The cached regions that overlap `range`, in key order.
    pub fn within<'a>(
        &'a self,
        range: &'a KeyRange,
    ) -> impl Iterator<Item = &'a Arc<RegionReport>> {
        // Skip an expired cache entirely. It is useless to clients, and may be very large.
        let served = (!self.is_over).then(|| self.overlapping(range));
        served.into_iter().flatten()
    }

    /// The regions that no leader reported before the cache expired, each with the time since which
    /// it has been awaited.
    pub fn lost(&self) -> impl Iterator<Item = (&Arc<RegionReport>, Time)> {
        let since = self.since.filter(|_| self.is_over);
        since
            .into_iter()
            .flat_map(move |since| self.by_start.values().map(move |known| (known, since)))
    }

    /// Marks a region's record as needing to be written or deleted.
    pub fn mark_dirty(&mut self, id: RegionId) {
        self.unsaved.insert(id);
    }

    /// Marks a region's record as up to date.
    pub fn mark_saved(&mut self, id: RegionId) {
        self.unsaved.remove(&id);
    }

    /// Takes the next region whose record must be written or deleted. If that fails, the caller
    /// [marks it again](Self::mark_dirty).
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
        // The previous leader was deposed after writing only this one of the two parts.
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
