//! Scheduler tuning: users' decisions about schedulers and stores, and the stores that were found to be slow. All
//! of this is durable, and holds under every leader of placement.

use std::collections::BTreeMap;

use esker_model::{StoreId, Time};

use super::registry::Scheduler;
use crate::operator::StoreLimits;

/// The weight of a store for which nothing else was decided, in hundredths.
pub const DEFAULT_WEIGHT: u32 = 100;

/// What is wanted of one store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StorePolicy {
    /// How many regions it leads beside a usual store, in hundredths.
    pub leader_weight: u32,
    /// How much data it has beside a usual store with a disk of the same size, in hundredths.
    pub data_weight: u32,
    /// A user wants it to lead no region.
    pub leads_nothing: bool,
    /// It was found to be slow, and so leads no region.
    pub is_slow: bool,
    /// What is copied to it and from it, where that differs from the other stores.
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

/// Everything that was decided.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tuning {
    /// The settings that were set, by their names. A later release may know some that this one does not.
    pub set: BTreeMap<String, u64>,
    /// Values that take the place of those until a time.
    pub overrides: BTreeMap<String, (u64, Time)>,
    /// The schedulers that do nothing until then; without a time, until they are resumed.
    pub paused: BTreeMap<Scheduler, Option<Time>>,
    /// The stores of which something unusual is wanted.
    stores: BTreeMap<StoreId, StorePolicy>,
}

impl Tuning {
    /// Whether a scheduler is to do nothing now.
    pub fn is_paused(&self, scheduler: Scheduler, now: Time) -> bool {
        self.paused.get(&scheduler).is_some_and(|until| until.is_none_or(|until| now < until))
    }

    /// Forgets the pauses that are over. Returns the schedulers that go on.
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

    /// What is wanted of a store.
    pub fn store(&self, store: StoreId) -> StorePolicy {
        self.stores.get(&store).copied().unwrap_or_default()
    }

    /// Remembers what is wanted of a store.
    pub fn decide(&mut self, store: StoreId, policy: StorePolicy) {
        if policy == StorePolicy::default() {
            self.stores.remove(&store);
        } else {
            self.stores.insert(store, policy);
        }
    }

    /// The stores of which something unusual is wanted.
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
