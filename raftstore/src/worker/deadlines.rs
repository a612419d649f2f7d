//! The timer queue of a worker: when each region is to be checked.

use std::collections::BTreeSet;
use std::collections::hash_map::Entry;

use esker_model::RegionId;
use esker_raft::Time;

use crate::store::id_hash::IdMap;

/// The two collections hold the same times of each region.
#[derive(Default)]
pub struct Deadlines {
    deadlines: BTreeSet<(Time, RegionId)>,
    scheduled: IdMap<RegionId, Timers>,
}

struct Timers {
    next: Time,
    /// A later deadline that an earlier one has displaced. It stays queued: a quiescent region returns to
    /// its distant deadline after each write.
    displaced: Option<Time>,
}

impl Deadlines {
    /// The earliest deadline.
    pub fn first(&self) -> Option<Time> {
        self.deadlines.first().map(|(time, _)| *time)
    }

    /// The regions whose deadlines have come.
    pub fn due(&self, now: Time) -> impl Iterator<Item = RegionId> + Clone {
        self.deadlines.iter().take_while(move |(time, _)| *time <= now).map(|(_, region)| *region)
    }

    /// Removes the earliest deadline, if that has come, and returns its region.
    pub fn pop_due(&mut self, now: Time) -> Option<RegionId> {
        if self.first()? > now {
            return None;
        }
        let (_, region) = self.deadlines.pop_first()?;
        let Entry::Occupied(mut timers) = self.scheduled.entry(region) else {
            unreachable!("region {region} has a deadline, and is not scheduled");
        };
        match timers.get_mut().displaced.take() {
            Some(displaced) => timers.get_mut().next = displaced,
            None => _ = timers.remove(),
        }
        Some(region)
    }

    /// Checks the region at its deadline, or before. Most deadlines move away all the time, as a
    /// follower's does with every message of its leader: they are checked when the former one has
    /// come.
    pub fn schedule(&mut self, region: RegionId, deadline: Option<Time>) {
        match (self.scheduled.entry(region), deadline) {
            (Entry::Vacant(_), None) => {}
            (Entry::Occupied(timers), None) => {
                let Timers { next, displaced } = timers.remove();
                for time in displaced.into_iter().chain([next]) {
                    self.deadlines.remove(&(time, region));
                }
            }
            (Entry::Vacant(timers), Some(next)) => {
                timers.insert(Timers { next, displaced: None });
                self.deadlines.insert((next, region));
            }
            (Entry::Occupied(timers), Some(deadline)) => {
                let timers = timers.into_mut();
                if timers.next <= deadline {
                    return;
                }
                let later = std::mem::replace(&mut timers.next, deadline);
                match timers.displaced {
                    Some(_) => _ = self.deadlines.remove(&(later, region)),
                    None => timers.displaced = Some(later),
                }
                self.deadlines.insert((deadline, region));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use rand::{RngExt, SeedableRng};
    use rand_chacha::ChaCha8Rng;

    use super::*;

    #[test]
    fn no_deadline_is_missed_and_a_region_has_at_most_two_timers() {
        const REGIONS: u64 = 8;
        let mut random = ChaCha8Rng::seed_from_u64(33);
        let (mut deadlines, mut wanted) = (Deadlines::default(), BTreeMap::new());
        for now in (0..20_000).map(Time) {
            let region = RegionId(random.random_range(0..REGIONS));
            let deadline = Some(Time(now.0 + random.random_range(0..40)));
            let deadline = deadline.filter(|_| random.random_ratio(9, 10));
            deadlines.schedule(region, deadline);
            wanted.insert(region, deadline);
            let due: Vec<_> = deadlines.due(now).collect();
            assert_eq!(std::iter::from_fn(|| deadlines.pop_due(now)).collect::<Vec<_>>(), due);
            // As a worker does.
            for region in due {
                let later = wanted[&region].filter(|time| *time > now);
                deadlines.schedule(region, later);
                wanted.insert(region, later);
            }
            assert!(wanted.values().flatten().all(|time| *time > now), "at {now:?}");
            let scheduled = wanted.values().flatten().count();
            assert!((scheduled..=2 * scheduled).contains(&deadlines.deadlines.len()));
        }
    }
}
