//! The timer queue of a worker: at most one deadline for each region.

use std::collections::BTreeSet;

use esker_model::RegionId;
use esker_raft::Time;

use crate::store::id_hash::IdMap;

/// The two collections hold the same pairs.
#[derive(Default)]
pub struct Deadlines {
    deadlines: BTreeSet<(Time, RegionId)>,
    scheduled: IdMap<RegionId, Time>,
}

impl Deadlines {
    /// The earliest deadline.
    pub fn first(&self) -> Option<Time> {
        self.deadlines.first().map(|(time, _)| *time)
    }

    /// Removes the region with the earliest deadline, if that has come.
    pub fn pop_due(&mut self, now: Time) -> Option<RegionId> {
        debug_assert_eq!(self.deadlines.len(), self.scheduled.len());
        if self.first()? > now {
            return None;
        }
        let (_, region) = self.deadlines.pop_first()?;
        self.scheduled.remove(&region);
        Some(region)
    }

    /// Checks the region at its deadline, or before. Most deadlines move away all the time, as a
    /// follower's does with every message of its leader: they are checked when the former one has
    /// come.
    pub fn schedule(&mut self, region: RegionId, deadline: Option<Time>) {
        let scheduled = self.scheduled.get(&region).copied();
        if scheduled == deadline || scheduled.zip(deadline).is_some_and(|(is, to)| is <= to) {
            return;
        }
        if let Some(old) = self.scheduled.remove(&region) {
            self.deadlines.remove(&(old, region));
        }
        if let Some(deadline) = deadline {
            self.scheduled.insert(region, deadline);
            self.deadlines.insert((deadline, region));
        }
    }
}
