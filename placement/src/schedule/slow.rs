//! Slow-store detection, by the latency of log writes.
//!
//! A store becomes slow when, for a whole minute, its writes take several times as long as those of
//! the other stores, and long enough to be noticeable. It also becomes slow if it sheds leaders by
//! itself for that long because its disk does not keep up. It stays marked until its writes have
//! been nearly as fast as the others' for ten minutes, so leaders do not move back and forth with
//! every hiccup. The mark is persisted, and shown to users. [`super::evict`] moves the store's
//! leaders away.
//!
//! If all stores are equally slow, none is marked, because no other store would do better. At most
//! one store in ten is marked, because the others must take over its leaders.

use std::collections::BTreeMap;

use esker_model::{StoreId, Time};

use super::View;
use crate::map::{Store, StoreHealth};

/// A store is slow if its write latency reaches both this multiple of the median store's, and this
/// many microseconds.
const SLOW_THRESHOLD: (u64, u64) = (5, 50_000);
/// A slow store has recovered if its latency is below this multiple of the median, or below this
/// many microseconds.
const RECOVERED_THRESHOLD: (u64, u64) = (2, 20_000);
/// How long a store must be slow before it is marked, and healthy before the mark is cleared.
const SLOW_FOR_MS: u64 = 60_000;
const RECOVERED_FOR_MS: u64 = 10 * 60_000;
/// At most one store in this many may be marked as slow. One is always allowed.
const STORES_PER_SLOW_STORE: usize = 10;

/// For each store whose behaviour contradicts its persisted mark, the time at which that began.
pub type Suspicions = BTreeMap<StoreId, Time>;

/// Returns the stores whose slow mark changes, each with its new value, and the updated suspicions.
/// `suspicions` is the result of the previous call.
pub fn judge(view: &View<'_>, suspicions: &Suspicions) -> (Vec<(StoreId, bool)>, Suspicions) {
    let is_slow = |store: &Store| view.config.tuning.store(store.descriptor.id).is_slow;
    // A store that does not respond reports nothing about its disk.
    let is_heard = |store: &&Store| view.health(store.descriptor.id) == StoreHealth::Good;
    let heard: Vec<&Store> = view.stores.iter().filter(is_heard).collect();
    let mut latencies: Vec<u64> = heard.iter().map(|store| store.stats.log_write_us).collect();
    latencies.retain(|latency| *latency > 0);
    latencies.sort_unstable();
    let usual = latencies.get(latencies.len().saturating_sub(1) / 2).copied().unwrap_or(0);
    let is_over = |latency: u64, (times, least): (u64, u64)| {
        latency >= least && latency >= usual.saturating_mul(times)
    };
    // A store that restarts keeps its mark, so it still counts against the limit.
    let may_return = |store: &&Store| !view.health(store.descriptor.id).must_be_left();
    let mut slow = view.stores.iter().filter(may_return).filter(|store| is_slow(store)).count();
    let (mut changed, mut after) = (Vec::new(), Suspicions::new());
    for store in &heard {
        let (id, stats, known) = (store.descriptor.id, &store.stats, is_slow(store));
        let seems_slow = if known {
            stats.is_busy || is_over(stats.log_write_us, RECOVERED_THRESHOLD)
        } else {
            stats.is_busy || is_over(stats.log_write_us, SLOW_THRESHOLD)
        };
        if seems_slow == known {
            continue;
        }
        let since = suspicions.get(&id).copied().unwrap_or(view.now);
        let lasts = if seems_slow { SLOW_FOR_MS } else { RECOVERED_FOR_MS };
        let may_change =
            !seems_slow || heard.len() > 1 && slow < (heard.len() / STORES_PER_SLOW_STORE).max(1);
        if view.now.millis_since(since) >= lasts && may_change {
            slow += usize::from(seems_slow);
            changed.push((id, seems_slow));
        } else {
            after.insert(id, since);
        }
    }
    (changed, after)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::map::{RegionMap, StoreMap, StoreStats};
    use crate::operator::{OperatorLimits, OperatorSet};
    use crate::schedule::ScheduleConfig;
    use crate::testing::stores;

    /// Stores that report every five seconds how long their writes take.
    struct Scene {
        stores: StoreMap,
        config: ScheduleConfig,
        suspicions: Suspicions,
        now: Time,
    }

    impl Scene {
        fn new(count: u64) -> Self {
            let now = Time::from_millis(10_000_000);
            let config = ScheduleConfig::default();
            Self { stores: stores(count, now), config, suspicions: Suspicions::new(), now }
        }

        /// Runs for `seconds`, with each store reporting its latency in milliseconds. A latency of
        /// 0 stands for a store that sheds its leaders. Returns the stores that are then marked as
        /// slow.
        fn pass(&mut self, seconds: u64, latencies: &[u64]) -> Vec<u64> {
            for _ in 0..seconds / 5 {
                self.now = self.now.plus_millis(5_000);
                for (id, latency) in (1..).map(StoreId).zip(latencies) {
                    let (log_write_us, is_busy) = (latency * 1_000, *latency == 0);
                    let stats = StoreStats { log_write_us, is_busy, ..StoreStats::default() };
                    self.stores.heartbeat(id, stats, self.now, 0);
                }
                self.judge();
            }
            let slow = self.config.tuning.stores().filter(|(_, policy)| policy.is_slow);
            slow.map(|(store, _)| store.0).collect()
        }

        fn judge(&mut self) {
            let operators = OperatorSet::new(OperatorLimits::default());
            let view = View {
                stores: &self.stores,
                regions: &RegionMap::default(),
                operators: &operators,
                config: &self.config,
                now: self.now,
            };
            let (changed, suspicions) = judge(&view, &self.suspicions);
            self.suspicions = suspicions;
            for (store, is_slow) in changed {
                let policy = self.config.tuning.store(store);
                let policy = crate::schedule::tuning::StorePolicy { is_slow, ..policy };
                self.config.tuning.decide(store, policy);
            }
        }
    }

    #[test]
    fn a_store_that_writes_much_slower_than_the_others_is_found_and_is_well_again_later() {
        let mut scene = Scene::new(3);
        assert!(scene.pass(600, &[2, 2, 30]).is_empty(), "nobody notices that");
        assert!(scene.pass(600, &[40, 50, 90]).is_empty(), "all are slow");
        assert!(scene.pass(55, &[2, 2, 80]).is_empty(), "it may pass");
        assert!(scene.pass(5, &[2, 2, 2]).is_empty());
        assert_eq!(scene.pass(70, &[2, 2, 80]), [3]);
        assert_eq!(scene.pass(595, &[2, 2, 3]), [3]);
        assert_eq!(scene.pass(5, &[2, 2, 30]), [3], "it begins again");
        assert_eq!(scene.pass(595, &[2, 2, 3]), [3]);
        assert!(scene.pass(10, &[2, 2, 3]).is_empty());
    }

    #[test]
    fn a_store_that_sheds_leaders_for_long_counts_as_slow_and_only_one_at_a_time() {
        let mut scene = Scene::new(3);
        assert_eq!(scene.pass(120, &[2, 0, 2]), [2]);
        assert_eq!(scene.pass(120, &[2, 0, 300]), [2]);
        assert_eq!(scene.pass(700, &[2, 2, 300]), [3]);
    }

    #[test]
    fn no_second_store_is_marked_while_the_slow_one_restarts() {
        let mut scene = Scene::new(3);
        assert_eq!(scene.pass(120, &[2, 2, 300]), [3]);
        assert_eq!(scene.pass(120, &[2, 0, 300]), [3]);
        assert_eq!(scene.pass(60, &[2, 0]), [3]);
    }
}
