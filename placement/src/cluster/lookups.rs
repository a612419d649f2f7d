//! Region lookups: the routing that clients are given, and the part of it that outlives a placement
//! leader.
//!
//! A region that its leader has reported takes precedence. If none is known for a key, an earlier
//! placement leader's knowledge is better than an error, for a while: see
//! [`RegionCache`](crate::map::RegionCache).

use std::sync::Arc;

use esker_model::{KeyRange, RegionId, RegionReport, Time};

use super::Cluster;
use crate::map::{Gap, scan_ranges};

/// A region whose record must be written, or deleted if the region is gone.
pub type DirtyRegion = (RegionId, Option<Arc<RegionReport>>);

impl Cluster {
    /// The region that holds `key`.
    pub fn region_of(&self, key: &[u8]) -> Option<&Arc<RegionReport>> {
        self.regions
            .by_key(key)
            .or_else(|| self.region_cache.by_key(key).filter(|of| self.is_leader_store_alive(of)))
    }

    /// The region with this id.
    pub fn region(&self, id: RegionId) -> Option<&Arc<RegionReport>> {
        self.regions
            .get(id)
            .or_else(|| self.region_cache.get(id).filter(|of| self.is_leader_store_alive(of)))
    }

    /// The region that ends where the region that holds `key` starts.
    pub fn region_before(&self, key: &[u8]) -> Option<&Arc<RegionReport>> {
        let start = self.region_of(key)?.region.range.start();
        let cached =
            || self.region_cache.ending_at(start).filter(|of| self.is_leader_store_alive(of));
        self.regions.ending_at(start).or_else(cached)
    }

    /// Whether the store that led a cached region has been heard from during this placement
    /// leader's term.
    fn is_leader_store_alive(&self, cached: &RegionReport) -> bool {
        let store = cached.leader.store;
        self.regions.leader_count(store) > 0
            || self.stores.get(store).is_some_and(|store| store.is_heard)
    }

    /// Up to `limit` regions that overlap any of `ranges`, which must be in key order. With
    /// `need_all`, a gap before the limit is an error.
    pub fn regions_in(
        &self,
        ranges: &[KeyRange],
        limit: usize,
        need_all: bool,
    ) -> Result<Vec<Arc<RegionReport>>, Gap> {
        scan_ranges(ranges, limit, need_all, |range, limit| {
            let mut found = self.regions.scan(range, limit);
            let before = found.len();
            let cached =
                self.region_cache.within(range).filter(|of| self.is_leader_store_alive(of));
            found.extend(cached.take(limit).cloned());
            if found.len() > before {
                found
                    .sort_by(|one, other| one.region.range.start().cmp(other.region.range.start()));
                found.truncate(limit);
            }
            found
        })
    }

    /// Loads a region record that an earlier leader left, unless its keys have been reported since.
    pub fn restore(&mut self, record: RegionReport, now: Time) {
        let id = record.region.id;
        match self.regions.get(id) {
            Some(known) if known.region == record.region && known.leader == record.leader => {
                self.region_cache.mark_saved(id);
            }
            None if !self.regions.knows_some_of(&record.region.range) => {
                self.region_cache.restore(record, now);
            }
            // The record is out of date.
            Some(_) | None => self.region_cache.mark_dirty(id),
        }
    }

    /// Takes a batch of regions whose durable records differ from the current routing. The batch
    /// ends at `count` regions, or when the sum of `weight`, a record's size, reaches `limit`.
    pub fn take_unsaved(
        &mut self,
        count: usize,
        limit: usize,
        weight: impl Fn(&RegionReport) -> usize,
    ) -> Vec<DirtyRegion> {
        let (mut taken, mut size) = (Vec::new(), 0);
        while taken.len() < count && size < limit {
            let Some(id) = self.region_cache.take_unsaved() else { break };
            let known = self.regions.get(id).cloned();
            size += known.as_deref().map_or(0, &weight);
            taken.push((id, known));
        }
        taken
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::map::{CLAIM_MS, StoreDescriptor, StoreMap};
    use crate::operator::OperatorLimits;
    use crate::schedule::ScheduleConfig;
    use crate::testing::{range, report, stores};
    use esker_model::StoreId;

    const NOW: Time = Time::from_millis(1_000_000);

    /// A new leader's state after it has read the records of two regions.
    fn restored(stores: StoreMap) -> Cluster {
        let (config, limits) = (ScheduleConfig::default(), OperatorLimits::default());
        let mut cluster = Cluster::new(stores, config, limits);
        for record in [report(1, "", "g"), report(2, "g", "")] {
            cluster.restore(record.build(), NOW);
        }
        cluster
    }

    fn found(cluster: &Cluster, keys: &str) -> Vec<Option<u64>> {
        let of = |key: char| cluster.region_of(key.to_string().as_bytes());
        keys.chars().map(|key| of(key).map(|found| found.region.id.0)).collect()
    }

    fn listed(cluster: &Cluster) -> Vec<u64> {
        let all = cluster.regions_in(&[range("", "")], 9, false).unwrap();
        all.iter().map(|found| found.region.id.0).collect()
    }

    #[test]
    fn cached_regions_are_served_until_a_leader_reports_the_same_keys() {
        let mut cluster = restored(stores(3, NOW));
        assert_eq!(found(&cluster, "agz"), [Some(1), Some(2), Some(2)]);
        assert_eq!(cluster.region(RegionId(2)).unwrap().region.id, RegionId(2));
        assert_eq!(cluster.region_before(b"z").unwrap().region.id, RegionId(1));
        assert!(cluster.regions_in(&[range("", "")], 9, true).is_ok());
        assert!(cluster.regions.is_empty(), "no scheduler counts on it");
        assert!(!cluster.regions.covers_all_keys());

        // The split-off part is reported first. The other part is not known yet.
        let new = report(3, "g", "p").version(2).build();
        cluster.heartbeat(new, NOW, &mut || None).unwrap();
        assert_eq!(found(&cluster, "agpz"), [Some(1), Some(3), None, None]);
        assert_eq!(listed(&cluster), [1, 3]);
        let old = report(2, "p", "").version(2).build();
        cluster.heartbeat(old, NOW, &mut || None).unwrap();
        assert_eq!(listed(&cluster), [1, 3, 2]);
        assert_eq!(cluster.region_before(b"h").unwrap().region.id, RegionId(1));
    }

    #[test]
    fn a_cached_region_that_no_leader_reports_expires() {
        let mut cluster = restored(stores(3, NOW));
        cluster.heartbeat(report(1, "", "g").build(), NOW, &mut || None).unwrap();
        cluster.tick(NOW.plus_millis(CLAIM_MS - 1), &mut || None);
        assert_eq!(found(&cluster, "az"), [Some(1), Some(2)]);
        cluster.tick(NOW.plus_millis(CLAIM_MS), &mut || None);
        assert_eq!(found(&cluster, "az"), [Some(1), None]);
        assert_eq!((listed(&cluster), cluster.region(RegionId(2))), (vec![1], None));
    }

    #[test]
    fn clients_are_not_sent_to_a_store_that_may_have_died_with_the_last_leader_of_placement() {
        let mut stores = StoreMap::default();
        for id in [1, 2].map(StoreId) {
            let address = format!("store-{id}:1");
            let known = StoreDescriptor { id, address, ..StoreDescriptor::default() };
            stores.resume(known, 1, 1, NOW);
        }
        let mut cluster = restored(stores);
        assert_eq!(found(&cluster, "az"), [None, None]);
        assert!(cluster.regions_in(&[range("", "")], 9, true).is_err());
        // Store 1 led both regions. It reports one of them, and is about to report the other.
        cluster.heartbeat(report(1, "", "g").build(), NOW, &mut || None).unwrap();
        assert_eq!(found(&cluster, "az"), [Some(1), Some(2)]);
    }

    #[test]
    fn only_routing_changes_are_persisted() {
        let mut cluster = restored(stores(3, NOW));
        let unsaved = |cluster: &mut Cluster| {
            let mut taken = Vec::new();
            for (id, known) in cluster.take_unsaved(9, usize::MAX, |_| 1) {
                taken.push((id.0, known.is_some()));
            }
            taken.sort_unstable();
            taken
        };
        let hear = |cluster: &mut Cluster, report: RegionReport| {
            cluster.heartbeat(report, NOW, &mut || None).unwrap();
        };
        hear(&mut cluster, report(1, "", "g").size(77).term(5).build());
        assert!(unsaved(&mut cluster).is_empty(), "clients would be served the same");
        hear(&mut cluster, report(2, "p", "").version(2).build());
        hear(&mut cluster, report(3, "g", "p").version(2).build());
        assert_eq!(unsaved(&mut cluster), [(2, true), (3, true)]);
        // Region 3 absorbs region 1.
        hear(&mut cluster, report(3, "", "p").version(3).absorbed(&[1]).build());
        assert_eq!(unsaved(&mut cluster), [(1, false), (3, true)]);
        // Records are compared with reports that arrived before they were read.
        hear(&mut cluster, report(4, "p", "t").version(4).build());
        cluster.restore(report(4, "p", "t").version(4).build(), NOW);
        cluster.restore(report(5, "a", "c").build(), NOW);
        assert_eq!(unsaved(&mut cluster), [(2, false), (5, false)]);
    }

    #[test]
    fn one_write_takes_no_more_than_was_asked_for() {
        let mut cluster = restored(stores(3, NOW));
        for (id, start, end) in [(1, "", "c"), (7, "c", "g"), (8, "g", "")] {
            let new = report(id, start, end).version(2).build();
            cluster.heartbeat(new, NOW, &mut || None).unwrap();
        }
        let mut ids = |count, limit| -> Vec<u64> {
            let taken = cluster.take_unsaved(count, limit, |_| 10);
            taken.into_iter().map(|(id, _)| id.0).collect()
        };
        assert_eq!(ids(1, 100), [1]);
        assert_eq!(ids(9, 10), [2, 7], "what is gone takes no space");
        assert_eq!(ids(9, 10), [8]);
    }
}
