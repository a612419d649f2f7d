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
        if scheduled.zip(deadline).is_none_or(|(is, to)| to < is) {
            self.schedule_exactly(region, deadline);
        }
    }

    /// Checks the region at its deadline, and not before. That is for a deadline that will stay.
    pub fn schedule_exactly(&mut self, region: RegionId, deadline: Option<Time>) {
        let old = match deadline {
            Some(deadline) => self.scheduled.insert(region, deadline),
            None => self.scheduled.remove(&region),
        };
        if old == deadline {
            return;
        }
        if let Some(old) = old {
            self.deadlines.remove(&(old, region));
        }
        if let Some(deadline) = deadline {
            self.deadlines.insert((deadline, region));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deadline_moves_away_only_when_it_is_scheduled_exactly() {
        let (mut deadlines, region) = (Deadlines::default(), RegionId(7));
        for (deadline, first) in [(5, 5), (9, 5), (3, 3)] {
            deadlines.schedule(region, Some(Time(deadline)));
            assert_eq!(deadlines.first(), Some(Time(first)));
        }
        deadlines.schedule_exactly(region, Some(Time(9)));
        assert_eq!(deadlines.pop_due(Time(8)), None);
        assert_eq!(deadlines.pop_due(Time(9)), Some(region));
        deadlines.schedule(region, Some(Time(9)));
        deadlines.schedule(region, None);
        assert_eq!(deadlines.first(), None);
    }
}
