//! Election pacing: the regions of a lost store elect new leaders in steps, and not all at once.
//!
//! A store may have led many thousands of quiescent regions. If all of them campaigned together,
//! the requests of all other regions would be queued behind their messages and writes (tikv#17101).
//! So a worker tells its followers of the loss in steps. A follower that gets a request or a
//! message does not wait for its step. The resulting campaigns are admitted like all others
//! (`worker/campaigns.rs`).
//!
//! Pacing cannot affect the safety of a lease. A follower that has not been told merely honours its
//! leader's lease for longer than it must.

use std::collections::BTreeMap;

use esker_model::{RegionId, StoreId};
use esker_raft::Time;

use crate::config::{
    ELECTION_SPREAD_TIME, ELECTION_STEP_INTERVAL, MAX_UNPACED_ELECTIONS, MIN_ELECTIONS_PER_STEP,
};
use crate::worker::Worker;

/// One worker's followers that have yet to check their support, grouped by their leader's store.
#[derive(Default)]
pub(crate) struct ElectionPacer {
    waiting: BTreeMap<StoreId, Waiting>,
    /// When the next step is due, if any followers are waiting.
    step_at: Time,
}

#[derive(Default)]
struct Waiting {
    /// The order differs between stores, so that a region's other followers usually need not
    /// campaign too.
    regions: Vec<RegionId>,
    /// The number of regions that are told of the loss in one step.
    batch_size: usize,
}

impl ElectionPacer {
    pub fn deadline(&self) -> Option<Time> {
        self.are_waiting().then_some(self.step_at)
    }

    pub fn are_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }
}

impl Worker {
    /// Schedules these followers to check whether they still support their leaders on `store`.
    /// `share` is the number of elections that fall to this worker if the followers on other stores
    /// do their part.
    pub(crate) fn begin_elections(
        &mut self,
        now: Time,
        store: StoreId,
        mut regions: Vec<RegionId>,
        share: f64,
    ) {
        let earlier = self.elections.waiting.remove(&store);
        if earlier.is_none() {
            self.wake_followers(now, store, &mut regions, MAX_UNPACED_ELECTIONS);
        }
        if regions.is_empty() {
            return;
        }
        let steps = ELECTION_SPREAD_TIME.div_duration_f64(ELECTION_STEP_INTERVAL);
        // A further notice about the same store must not slow down the steps in progress.
        let least = earlier.map_or(MIN_ELECTIONS_PER_STEP, |earlier| earlier.batch_size);
        let batch_size = ((share / steps).ceil() as usize).max(least);
        self.elections.waiting.insert(store, Waiting { regions, batch_size });
    }

    /// Takes the next step when it is time.
    pub(crate) fn step_elections(&mut self, now: Time) {
        if self.elections.deadline().is_none_or(|step_at| now < step_at) {
            return;
        }
        // Count from now, not from the missed deadline, because a worker that is late is already
        // busy.
        self.elections.step_at = now + ELECTION_STEP_INTERVAL;
        let mut waiting = std::mem::take(&mut self.elections.waiting);
        waiting.retain(|store, Waiting { regions, batch_size }| {
            self.wake_followers(now, *store, regions, *batch_size);
            !regions.is_empty()
        });
        self.elections.waiting = waiting;
    }

    /// Tells up to `count` of the followers. Those that have woken meanwhile, or have quiesced
    /// again under another leader, are not counted.
    fn wake_followers(
        &mut self,
        now: Time,
        store: StoreId,
        regions: &mut Vec<RegionId>,
        mut count: usize,
    ) {
        while count > 0
            && let Some(region) = regions.pop()
        {
            let peer = self.peers.get_mut(&region).filter(|peer| peer.may_support(store));
            if peer.is_some_and(|peer| peer.check_support(now)) {
                self.touched.insert(region);
                count -= 1;
            }
        }
    }
}
