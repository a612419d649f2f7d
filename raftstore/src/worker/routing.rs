//! Worker routing: which of a store's threads handle a region.
//!
//! A region has a worker, which drives its Raft group, and an apply worker. Both are first chosen
//! by a hash of its id. A worker that is much busier than another moves regions to it (see
//! `worker/balance.rs`), and senders look up the new location here. A sender that looks too early
//! reaches the old worker, which forwards the input.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use arc_swap::ArcSwap;
use esker_model::RegionId;
use esker_raft::{Time, mix};

use super::interest::Interest;
use crate::store::id_hash::IdMap;

/// A 32-bit hash of the region's id. Regions created together often have evenly spaced ids, which a
/// plain remainder would map to the same worker.
pub fn mixed(region: RegionId) -> u32 {
    (mix::scramble(region.0) >> 32) as u32
}

/// The worker that owns a region until the region is moved.
pub fn home_worker(region: RegionId, workers: usize) -> usize {
    (mixed(region) >> 16) as usize % workers
}

/// The workers of a store's regions.
#[derive(Debug)]
pub struct WorkerRouting {
    workers: usize,
    appliers: usize,
    has_moved: AtomicBool,
    /// The workers of the regions that have moved. A region that has left the store stays in this
    /// map, because its last worker holds its tombstone. Every request reads the map, so reading
    /// takes no lock.
    moved: ArcSwap<IdMap<RegionId, usize>>,
    interests: Box<[Arc<Interest>]>,
    /// Each worker's load, and when it was measured.
    loads: Box<[(AtomicUsize, AtomicU64)]>,
}

impl WorkerRouting {
    pub fn new(workers: usize, appliers: usize) -> WorkerRouting {
        let loads = (0..workers).map(|_| Default::default()).collect();
        let has_moved = AtomicBool::new(false);
        let interests = (0..workers).map(|_| Arc::default()).collect();
        WorkerRouting { workers, appliers, has_moved, moved: ArcSwap::default(), interests, loads }
    }

    /// The events for which a worker wants to be woken.
    pub fn interest(&self, worker: usize) -> &Arc<Interest> {
        &self.interests[worker]
    }

    /// The region's worker.
    pub fn of(&self, region: RegionId) -> usize {
        if self.has_moved.load(Ordering::Acquire)
            && let Some(worker) = self.moved.load().get(&region)
        {
            return *worker;
        }
        home_worker(region, self.workers)
    }

    /// The apply worker for a region that `worker` owns.
    pub fn applier_of(&self, worker: usize, region: RegionId) -> usize {
        let first = worker % self.appliers;
        // If there are more apply workers than workers, each worker has several.
        let its = (self.appliers - first).div_ceil(self.workers);
        first + self.workers * (mixed(region) as usize % its)
    }

    /// Publishes that `worker` now owns the region.
    pub fn put(&self, region: RegionId, worker: usize) {
        self.moved.rcu(|moved| {
            let mut moved = IdMap::clone(moved);
            moved.insert(region, worker);
            moved
        });
        self.has_moved.store(true, Ordering::Release);
    }

    /// Publishes a worker's load.
    pub fn count(&self, worker: usize, load: usize, now: Time) {
        let (known, at) = &self.loads[worker];
        known.store(load, Ordering::Relaxed);
        at.store(now.0, Ordering::Relaxed);
    }

    /// The least loaded worker, and its load. A worker whose load was last published before `since`
    /// counts as idle.
    pub fn idlest(&self, since: Time) -> (usize, usize) {
        let loads = self.loads.iter().map(|(load, at)| match Time(at.load(Ordering::Relaxed)) {
            at if at < since => 0,
            _ => load.load(Ordering::Relaxed),
        });
        loads.enumerate().min_by_key(|(_, load)| *load).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn regions_are_spread_whatever_the_distance_of_their_ids() {
        for distance in 1..=64 {
            let routing = WorkerRouting::new(4, 2);
            let mut counts = [0; 4];
            for number in 0..1_000 {
                counts[routing.of(RegionId(7 + number * distance))] += 1;
            }
            assert!(
                counts.iter().all(|count| (150..350).contains(count)),
                "{distance}: {counts:?}"
            );
        }
    }

    #[test]
    fn a_region_is_found_where_it_was_put_and_the_others_stay() {
        let routing = WorkerRouting::new(4, 2);
        let before: Vec<usize> = (0..20).map(|id| routing.of(RegionId(id))).collect();
        let next = (before[7] + 1) % 4;
        routing.put(RegionId(7), next);
        for (id, before) in (0..20).zip(before) {
            let expected = if id == 7 { next } else { before };
            assert_eq!(routing.of(RegionId(id)), expected);
        }
    }

    #[test]
    fn every_apply_worker_has_regions_however_many_there_are() {
        for (workers, appliers) in [(1, 1), (2, 1), (2, 2), (2, 3), (2, 8), (5, 3)] {
            let routing = WorkerRouting::new(workers, appliers);
            let mut counts = vec![0; appliers];
            for region in (0..1_000).map(RegionId) {
                counts[routing.applier_of(routing.of(region), region)] += 1;
            }
            let least = 1_000 / appliers / 4;
            assert!(counts.iter().all(|count| *count >= least), "{workers} workers: {counts:?}");
        }
    }

    #[test]
    fn the_idlest_worker_is_the_one_that_did_least_lately() {
        let routing = WorkerRouting::new(3, 3);
        routing.count(0, 50, Time(100));
        routing.count(1, 20, Time(100));
        routing.count(2, 90, Time(40));
        assert_eq!(routing.idlest(Time(10)), (1, 20));
        assert_eq!(routing.idlest(Time(50)), (2, 0), "it had nothing to count");
    }
}
