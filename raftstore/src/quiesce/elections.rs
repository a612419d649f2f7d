//! Election pacing: the regions of a lost store elect new leaders in steps, and not all at once.
//!
//! A store may have led many thousands of quiescent regions. If all of them campaigned together,
//! the requests of all other regions would wait behind their messages and their writes
//! (tikv#17101). So a worker tells its followers of the loss in steps. A follower that gets a
//! request or a message does not wait for its step. The campaigns that follow are admitted like all
//! others (`worker/campaigns.rs`).
//!
//! Nothing here bears on a lease. A follower that has not been told only stays in lease for longer
//! than it must.

use std::collections::BTreeMap;

use esker_model::{RegionId, StoreId};
use esker_raft::Time;

use crate::config::{
    ELECTION_SPREAD_TIME, ELECTION_STEP_INTERVAL, MAX_UNPACED_ELECTIONS, MIN_ELECTIONS_PER_STEP,
};
use crate::worker::Worker;

/// The followers of one worker that are still to check their support, by the stores of their
/// leaders.
#[derive(Default)]
pub(crate) struct ElectionPacer {
    waiting: BTreeMap<StoreId, Waiting>,
    /// When the next step is due, while any wait.
    step_at: Time,
}

#[derive(Default)]
struct Waiting {
    /// In an order of this store's own, so that the other followers of a region mostly need not campaign.
    regions: Vec<RegionId>,
    /// How many of them are told in one step.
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
    /// Has these followers check whether they are still supporting their leaders on that store.
    /// `share` is how many of the elections fall to this worker if the followers on other stores do
    /// their part.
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
        // News of the same store do not slow down what has begun.
        let least = earlier.map_or(MIN_ELECTIONS_PER_STEP, |earlier| earlier.batch_size);
        let batch_size = ((share / steps).ceil() as usize).max(least);
        self.elections.waiting.insert(store, Waiting { regions, batch_size });
    }

    /// Takes the next step when it is time.
    pub(crate) fn step_elections(&mut self, now: Time) {
        if self.elections.deadline().is_none_or(|step_at| now < step_at) {
            return;
        }
        // From now on: a worker that is late has enough to do.
        self.elections.step_at = now + ELECTION_STEP_INTERVAL;
        let mut waiting = std::mem::take(&mut self.elections.waiting);
        waiting.retain(|store, Waiting { regions, batch_size }| {
            self.wake_followers(now, *store, regions, *batch_size);
            !regions.is_empty()
        });
        self.elections.waiting = waiting;
    }

    /// Tells so many of the followers. Those that have woken meanwhile do not count, nor do those
    /// that quiesce again with another leader.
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
