//! Drain completion: finds the draining stores that have become empty.

use esker_model::{StoreId, Time};

use super::Cluster;
use crate::map::{StoreDescriptor, StoreState};
use crate::schedule::drain;

impl Cluster {
    /// The draining stores that are now empty, as tombstone descriptors.
    pub fn emptied(&mut self, now: Time) -> Vec<StoreDescriptor> {
        let draining = self.stores.iter().filter(|store| drain::is_draining(store));
        let draining: Vec<_> = draining.map(|store| store.descriptor.clone()).collect();
        if draining.is_empty() {
            return Vec::new();
        }
        let knows_all = self.regions.covers_all_keys();
        let is_used =
            |store: &StoreId| self.operators.iter().any(|running| running.stores().contains(store));
        let is_free = |store: &StoreId| {
            knows_all && self.regions.replica_count(*store) == 0 && !is_used(store)
        };
        let free: Vec<_> = draining.into_iter().map(|store| (is_free(&store.id), store)).collect();
        let config = &self.config.stores;
        let done = free
            .into_iter()
            .filter(|(is_free, store)| self.stores.check_drained(store.id, *is_free, config, now));
        let state = StoreState::Tombstone;
        done.map(|(_, store)| StoreDescriptor { state, ..store }).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::map::StoreStats;
    use crate::operator::OperatorLimits;
    use crate::schedule::ScheduleConfig;
    use crate::testing::{report, stores};

    #[test]
    fn a_store_leaves_when_it_says_and_placement_knows_that_nothing_is_on_it() {
        let at = Time::from_millis;
        let limits = OperatorLimits::default();
        let mut cluster = Cluster::new(stores(4, at(0)), ScheduleConfig::default(), limits);
        let on = |stores: &[u64], conf_ver| report(1, "", "").voters(stores).conf_ver(conf_ver);
        let mut none = || None;
        cluster.heartbeat(on(&[1, 2, 4], 1).build(), at(1), &mut none).unwrap();
        let heard = |cluster: &mut Cluster, region_count, now| {
            let stats = StoreStats { region_count, ..StoreStats::default() };
            cluster.stores.heartbeat(StoreId(4), stats, at(now), 0).unwrap();
        };
        cluster.stores.set_state(StoreId(4), StoreState::Offline, at(1));
        let left = |cluster: &mut Cluster, now| {
            let left = cluster.emptied(at(now)).pop();
            left.map(|store| (store.id.0, store.state))
        };
        // The store has none of the region's data yet, but is one of its voters.
        heard(&mut cluster, 0, 2);
        assert_eq!((left(&mut cluster, 3), left(&mut cluster, 4)), (None, None));
        heard(&mut cluster, 0, 5);
        assert_eq!(left(&mut cluster, 6), None);
        cluster.heartbeat(on(&[1, 2, 3], 2).build(), at(7), &mut none).unwrap();
        // The store's earlier report that it was empty does not count.
        assert_eq!(left(&mut cluster, 8), None);
        heard(&mut cluster, 1, 9);
        assert_eq!(left(&mut cluster, 10), None);
        heard(&mut cluster, 0, 11);
        assert_eq!(left(&mut cluster, 12), Some((4, StoreState::Tombstone)));
    }

    #[test]
    fn a_store_that_does_not_respond_leaves_when_all_of_its_replicas_have_been_replaced() {
        let at = Time::from_millis;
        let limits = OperatorLimits::default();
        let mut cluster = Cluster::new(stores(4, at(0)), ScheduleConfig::default(), limits);
        let region = report(1, "", "").voters(&[1, 2, 3]).build();
        let silent = 20_000;
        for store in 1..=3 {
            cluster.stores.heartbeat(StoreId(store), StoreStats::default(), at(silent), 0).unwrap();
        }
        cluster.heartbeat(region, at(silent), &mut || None).unwrap();
        cluster.stores.set_state(StoreId(4), StoreState::Offline, at(silent));
        assert!(cluster.emptied(at(silent)).is_empty());
        assert!(cluster.emptied(at(silent + 9_999)).is_empty());
        assert_eq!(cluster.emptied(at(silent + 10_000)).len(), 1);
    }
}
