//! Scheduler tuning: users' decisions about schedulers and stores, and the stores that were found
//! to be slow. All of it is durable, and survives changes of placement's leader.

use std::collections::BTreeMap;

use esker_model::{StoreId, Time};

use super::registry::Scheduler;
use crate::operator::StoreLimits;

/// The default weight of a store, in percent.
pub const DEFAULT_WEIGHT: u32 = 100;

/// The scheduling policy for one store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StorePolicy {
    /// The store's share of leaders, in percent of a default store's.
    pub leader_weight: u32,
    /// The store's share of data, in percent of a default store's with the same disk size.
    pub data_weight: u32,
    /// Whether a user has asked that the store lead no region.
    pub leads_nothing: bool,
    /// Whether the store was found to be slow, and so leads no region.
    pub is_slow: bool,
    /// The store's own copy limits, if they differ from the cluster's.
    pub limits: Option<StoreLimits>,
}

impl Default for StorePolicy {
    fn default() -> Self {
        Self {
            leader_weight: DEFAULT_WEIGHT,
            data_weight: DEFAULT_WEIGHT,
            leads_nothing: false,
            is_slow: false,
            limits: None,
        }
    }
}

/// All tuning of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tuning {
    /// The explicitly set settings, by name. This may include names that only a later release
    /// knows.
    pub set: BTreeMap<String, u64>,
    /// Temporary values, each with its expiry time, that override those in `set`.
    pub overrides: BTreeMap<String, (u64, Time)>,
    /// The paused schedulers, each with the end of its pause. `None` means until it is resumed.
    pub paused: BTreeMap<Scheduler, Option<Time>>,
    /// The stores that have a non-default policy.
    stores: BTreeMap<StoreId, StorePolicy>,
}

impl Tuning {
    /// Whether a scheduler is paused at `now`.
    pub fn is_paused(&self, scheduler: Scheduler, now: Time) -> bool {
        self.paused.get(&scheduler).is_some_and(|until| until.is_none_or(|until| now < until))
    }

    /// Removes the pauses that have expired, and returns the schedulers that resume.
    pub fn end_pauses(&mut self, now: Time) -> Vec<Scheduler> {
        let mut over = Vec::new();
        self.paused.retain(|scheduler, until| {
            let goes_on = until.is_some_and(|until| until <= now);
            if goes_on {
                over.push(*scheduler);
            }
            !goes_on
        });
        over
    }

    /// The policy for a store.
    pub fn store(&self, store: StoreId) -> StorePolicy {
        self.stores.get(&store).copied().unwrap_or_default()
    }

    /// Sets the policy for a store.
    pub fn decide(&mut self, store: StoreId, policy: StorePolicy) {
        if policy == StorePolicy::default() {
            self.stores.remove(&store);
        } else {
            self.stores.insert(store, policy);
        }
    }

    /// The stores that have a non-default policy.
    pub fn stores(&self) -> impl Iterator<Item = (StoreId, StorePolicy)> {
        self.stores.iter().map(|(store, policy)| (*store, *policy))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_ends_at_its_time_or_when_a_user_ends_it() {
        let mut tuning = Tuning::default();
        let at = Time::from_millis;
        tuning.paused.insert(Scheduler::Merge, Some(at(500)));
        tuning.paused.insert(Scheduler::BalanceLeader, None);
        assert!(tuning.is_paused(Scheduler::Merge, at(499)));
        assert!(tuning.end_pauses(at(499)).is_empty());
        assert!(!tuning.is_paused(Scheduler::Merge, at(500)));
        assert_eq!(tuning.end_pauses(at(500)), [Scheduler::Merge]);
        assert!(tuning.is_paused(Scheduler::BalanceLeader, at(u64::MAX / 1_000_000)));
    }
}
