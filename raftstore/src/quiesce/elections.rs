//! When the regions of a lost store elect other leaders: one after another, and not all at once.
//!
//! A store may have led many thousands of regions that rest. If all of them campaigned together, the requests of
//! all other regions would wait behind their messages and their writes (tikv#17101). So a worker tells its followers
//! of the loss in steps. A follower that gets a request or a message does not wait for its step.
//!
//! Nothing here bears on a lease. A follower that has not been told only stays loyal for longer than it must.

use std::collections::BTreeMap;

use esker_model::{RegionId, StoreId};
use esker_raft::Time;

use crate::config::{CAMPAIGN_STEP, CAMPAIGNS_AT_FIRST, CAMPAIGNS_AT_ONCE, CAMPAIGNS_WITHIN};
use crate::worker::Worker;

/// The followers of one worker that are still to look at their promises, by the stores of their leaders.
#[derive(Default)]
pub(crate) struct Campaigns {
    waiting: BTreeMap<StoreId, Waiting>,
    /// When the next step is due, while any wait.
    step_at: Time,
}

#[derive(Default)]
struct Waiting {
    /// In an order of this store's own, so that the other followers of a region are mostly spared their campaigns.
    regions: Vec<RegionId>,
    /// How many of them are told in one step.
    at_once: usize,
}

impl Campaigns {
    pub fn deadline(&self) -> Option<Time> {
        self.are_waiting().then_some(self.step_at)
    }

    pub fn are_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }
}

impl Worker {
    /// Has these followers look whether they are still bound to their leaders on that store. `share` is how many of
    /// the elections fall to this worker if the followers on other stores do their part.
    pub(crate) fn begin_campaigns(
        &mut self,
        now: Time,
        store: StoreId,
        mut regions: Vec<RegionId>,
        share: f64,
    ) {
        let earlier = self.campaigns.waiting.remove(&store);
        if earlier.is_none() {
            self.tell_followers(now, store, &mut regions, CAMPAIGNS_AT_FIRST);
        }
        if regions.is_empty() {
            return;
        }
        let steps = CAMPAIGNS_WITHIN.div_duration_f64(CAMPAIGN_STEP);
        // News of the same store do not slow down what has begun.
        let least = earlier.map_or(CAMPAIGNS_AT_ONCE, |earlier| earlier.at_once);
        let at_once = ((share / steps).ceil() as usize).max(least);
        self.campaigns.waiting.insert(store, Waiting { regions, at_once });
    }

    /// Takes the next step when it is time.
    pub(crate) fn pace_campaigns(&mut self, now: Time) {
        if self.campaigns.deadline().is_none_or(|step_at| now < step_at) {
            return;
        }
        // From now on: a worker that is late has enough to do.
        self.campaigns.step_at = now + CAMPAIGN_STEP;
        let mut waiting = std::mem::take(&mut self.campaigns.waiting);
        waiting.retain(|store, Waiting { regions, at_once }| {
            self.tell_followers(now, *store, regions, *at_once);
            !regions.is_empty()
        });
        self.campaigns.waiting = waiting;
    }

    /// Tells so many of the followers. Those that have woken meanwhile do not count, nor do those that rest again
    /// with another leader.
    fn tell_followers(
        &mut self,
        now: Time,
        store: StoreId,
        regions: &mut Vec<RegionId>,
        mut count: usize,
    ) {
        while count > 0
            && let Some(region) = regions.pop()
        {
            let peer = self.peers.get_mut(&region).filter(|peer| peer.may_be_bound_to(store));
            if peer.is_some_and(|peer| peer.look_at_bond(now)) {
                self.touched.insert(region);
                count -= 1;
            }
        }
    }
}
