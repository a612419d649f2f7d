//! The region map check. It finds holes, leaderless regions and conflicting claims, for a user who
//! wants to know whether all data is available.

use std::collections::BTreeMap;
use std::sync::Arc;

use esker_model::{KeyRange, RegionId, RegionReport, StoreId, Time};

use super::Cluster;
use crate::map::{Conflict, StoreState};

/// The maximum number of listed faults of each kind. With more, the cluster has one large fault
/// rather than many small ones.
const MAX_LISTED: usize = 256;

/// A region that appears to have no leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Leaderless {
    /// The region's last known state.
    pub report: Arc<RegionReport>,
    /// How long no leader has reported it.
    pub silent_ms: u64,
}

/// The faults in the region map. All lists are empty in a healthy cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MapFaults {
    /// Key ranges for which no region is known.
    pub holes: Vec<KeyRange>,
    pub leaderless: Vec<Leaderless>,
    /// Regions that are reported with keys that belong to other regions.
    pub conflicts: Vec<Conflict>,
}

impl Cluster {
    /// The known faults of the map. It does not have to examine any healthy region.
    pub fn map_faults(&self, now: Time) -> MapFaults {
        MapFaults {
            holes: self.regions.holes().take(MAX_LISTED).collect(),
            leaderless: self.leaderless(now),
            conflicts: self.regions.conflicts().take(MAX_LISTED).cloned().collect(),
        }
    }

    /// The leaderless regions, in key order.
    fn leaderless(&self, now: Time) -> Vec<Leaderless> {
        let silent = self.regions.silent().take(MAX_LISTED);
        // Also check the regions of lost stores. They should elect new leaders within seconds,
        // which report at once. A quiescent region's own silence proves nothing, because it may
        // have begun minutes before its store's.
        let lost = self.stores.iter().map(|store| store.descriptor.id);
        let lost = lost.filter(|store| self.is_lost(*store, now));
        let left = lost.filter_map(|store| self.regions.load(store));
        let left = left.flat_map(|load| load.leaders.iter().copied().take(MAX_LISTED));
        let max_wait = self.config.stores.disconnected_after_ms;
        let reported = silent.chain(left).filter_map(|region| {
            let report = Arc::clone(self.regions.get(region)?);
            let heard = self.regions.history(region).map_or(now, |history| history.heard);
            let silent_ms = now.millis_since(heard);
            (silent_ms >= max_wait).then_some((region, Leaderless { report, silent_ms }))
        });
        let cached = self.region_cache.lost().take(MAX_LISTED).map(|(known, since)| {
            let silent_ms = now.millis_since(since);
            (known.region.id, Leaderless { report: Arc::clone(known), silent_ms })
        });
        let all: BTreeMap<RegionId, Leaderless> = reported.take(MAX_LISTED).chain(cached).collect();
        let mut all: Vec<_> = all.into_values().collect();
        let start = |region: &Leaderless| region.report.region.range.start().clone();
        all.sort_by_cached_key(start);
        all.truncate(MAX_LISTED);
        all
    }

    /// Whether a store can no longer lead, as far as placement can tell.
    fn is_lost(&self, store: StoreId, now: Time) -> bool {
        let known = self.stores.get(store).map(|store| store.descriptor.state);
        known == Some(StoreState::Tombstone) || self.view(now).is_silent(store)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::map::{CLAIM_MS, StoreDescriptor, StoreStats};
    use crate::operator::OperatorLimits;
    use crate::schedule::ScheduleConfig;
    use crate::testing::{range, report, stores};

    const NOW: Time = Time::from_millis(1_000_000);

    fn cluster() -> Cluster {
        let (config, limits) = (ScheduleConfig::default(), OperatorLimits::default());
        Cluster::new(stores(3, NOW), config, limits)
    }

    fn hear(cluster: &mut Cluster, report: RegionReport, now: Time) -> bool {
        cluster.heartbeat(report, now, &mut || None).is_ok()
    }

    fn leaderless(cluster: &Cluster, now: Time) -> Vec<u64> {
        let found = cluster.map_faults(now).leaderless;
        found.iter().map(|region| region.report.region.id.0).collect()
    }

    #[test]
    fn keys_without_a_region_are_named() {
        let mut cluster = cluster();
        let holes = |cluster: &Cluster| cluster.map_faults(NOW).holes;
        assert_eq!(holes(&cluster), [KeyRange::all()]);
        hear(&mut cluster, report(1, "c", "g").build(), NOW);
        hear(&mut cluster, report(2, "m", "t").build(), NOW);
        assert_eq!(holes(&cluster), [range("", "c"), range("g", "m"), range("t", "")]);
        hear(&mut cluster, report(3, "", "c").build(), NOW);
        hear(&mut cluster, report(4, "g", "m").build(), NOW);
        hear(&mut cluster, report(5, "t", "").build(), NOW);
        assert_eq!(cluster.map_faults(NOW), MapFaults::default());
        assert!(cluster.regions.covers_all_keys());
    }

    #[test]
    fn a_region_that_nobody_leads_is_found_by_its_silence_and_by_that_of_its_store() {
        let mut cluster = cluster();
        let quiescent = |id, start, end, leader| RegionReport {
            rests: true,
            ..report(id, start, end).voters(&[1, 2, 3]).leader(leader).build()
        };
        for _ in 0..2 {
            hear(&mut cluster, quiescent(1, "", "g", 1), NOW);
            hear(&mut cluster, quiescent(2, "g", "m", 2), NOW);
        }
        hear(&mut cluster, report(3, "m", "").voters(&[1, 2, 3]).build(), NOW);
        let late = NOW.plus_millis(CLAIM_MS);
        for store in [1, 3].map(StoreId) {
            cluster.stores.heartbeat(store, StoreStats::default(), late, 1).unwrap();
        }
        cluster.tick(late, &mut || None);
        assert_eq!(leaderless(&cluster, late), [2, 3]);
        // Both have new leaders.
        hear(&mut cluster, quiescent(2, "g", "m", 3), late);
        hear(&mut cluster, report(3, "m", "").voters(&[1, 2, 3]).leader(3).build(), late);
        assert_eq!(leaderless(&cluster, late), [] as [u64; 0]);
    }

    #[test]
    fn a_region_of_a_removed_store_is_leaderless_until_another_store_leads_it() {
        let mut cluster = cluster();
        let region = |leader| report(1, "", "").voters(&[1, 2, 3]).leader(leader).build();
        hear(&mut cluster, region(2), NOW);
        let late = NOW.plus_millis(cluster.config.stores.disconnected_after_ms);
        let lost = cluster.stores.get(StoreId(2)).unwrap().descriptor.clone();
        cluster.put_store(StoreDescriptor { state: StoreState::Tombstone, ..lost }, late);
        assert_eq!(leaderless(&cluster, late), [1]);
        hear(&mut cluster, region(3), late);
        assert_eq!(leaderless(&cluster, late), [] as [u64; 0]);
    }

    #[test]
    fn a_region_that_only_an_earlier_leader_of_placement_has_heard_of_is_missed() {
        let mut cluster = cluster();
        cluster.restore(report(1, "", "g").build(), NOW);
        cluster.restore(report(2, "g", "").build(), NOW);
        hear(&mut cluster, report(2, "g", "").build(), NOW);
        assert_eq!(leaderless(&cluster, NOW), [] as [u64; 0], "there was no time to report it");
        let late = NOW.plus_millis(CLAIM_MS);
        hear(&mut cluster, report(2, "g", "").build(), late);
        cluster.tick(late, &mut || None);
        let faults = cluster.map_faults(late);
        assert_eq!((leaderless(&cluster, late), faults.holes), (vec![1], vec![range("", "g")]));
    }

    #[test]
    fn two_regions_that_go_on_to_claim_the_same_keys_are_shown() {
        let mut cluster = cluster();
        let (known, other) = (report(1, "", "").build(), || report(9, "c", "g").build());
        assert!(hear(&mut cluster, known.clone(), NOW));
        assert!(!hear(&mut cluster, other(), NOW));
        assert_eq!(cluster.map_faults(NOW), MapFaults::default(), "it may have come late");
        let later = NOW.plus_millis(10_000);
        assert!(hear(&mut cluster, known, later) && !hear(&mut cluster, other(), later));
        let conflicts = cluster.map_faults(later).conflicts;
        let [conflict] = &conflicts[..] else { panic!("one, not {conflicts:?}") };
        assert_eq!((conflict.region, conflict.known), (RegionId(9), RegionId(1)));
        assert_eq!((conflict.store, &conflict.range), (StoreId(1), &range("c", "g")));
        let much_later = later.plus_millis(CLAIM_MS);
        cluster.tick(much_later, &mut || None);
        assert!(cluster.map_faults(much_later).conflicts.is_empty(), "nobody says it any more");
    }
}
