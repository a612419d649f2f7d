//! The scheduler registry: the name and the purpose of each scheduler.
//!
//! Repairs are not in the registry, and cannot be paused. A region that lacks a replica always gets
//! one.

use std::fmt;

/// A scheduler that can be paused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Scheduler {
    EvictLeader,
    EvictSlowStore,
    BalanceLeader,
    BalanceRegion,
    BalanceHotRegion,
    Place,
    Merge,
}

/// The suffix that `pd-ctl` appends to scheduler names.
pub const SUFFIX: &str = "-scheduler";

impl Scheduler {
    /// All schedulers, in the order in which they run.
    pub const ALL: [Scheduler; 7] = [
        Scheduler::EvictLeader,
        Scheduler::EvictSlowStore,
        Scheduler::BalanceLeader,
        Scheduler::BalanceHotRegion,
        Scheduler::BalanceRegion,
        Scheduler::Place,
        Scheduler::Merge,
    ];

    /// The name that users give to pause it.
    pub fn name(self) -> &'static str {
        match self {
            Self::EvictLeader => "evict-leader",
            Self::EvictSlowStore => "evict-slow-store",
            Self::BalanceLeader => "balance-leader",
            Self::BalanceRegion => "balance-region",
            Self::BalanceHotRegion => "balance-hot-region",
            Self::Place => "place",
            Self::Merge => "merge",
        }
    }

    /// The scheduler with this name, with or without `pd-ctl`'s suffix.
    pub fn named(name: &str) -> Option<Self> {
        let name = name.strip_suffix(SUFFIX).unwrap_or(name);
        Self::ALL.into_iter().find(|scheduler| scheduler.name() == name)
    }

    /// A description of the scheduler, for users.
    pub fn purpose(self) -> &'static str {
        match self {
            Self::EvictLeader => {
                "moves the leaders away from stores that are not to lead, and from full disks"
            }
            Self::EvictSlowStore => "finds stores that are slow, and moves their leaders away",
            Self::BalanceLeader => "gives each store its share of the leaders",
            Self::BalanceRegion => "gives each store its share of the data and of the regions",
            Self::BalanceHotRegion => "spreads the regions that are read and written most",
            Self::Place => {
                "moves replicas and leaders to where rules and the stores' labels want them"
            }
            Self::Merge => "merges small neighbours that are hardly used",
        }
    }
}

impl fmt::Display for Scheduler {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scheduler_is_found_by_its_name_here_and_in_pd_ctl() {
        for scheduler in Scheduler::ALL {
            assert_eq!(Scheduler::named(scheduler.name()), Some(scheduler));
            assert_eq!(Scheduler::named(&format!("{scheduler}{SUFFIX}")), Some(scheduler));
        }
        assert_eq!(Scheduler::named("grant-leader"), None);
    }
}
