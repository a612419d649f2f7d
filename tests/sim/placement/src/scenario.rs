//! The named scenarios: each has a cluster, its traffic, its steps and its goals.

use crate::outcome::Goal;
use crate::traffic::Traffic;

const MIB: u64 = 1 << 20;

/// How large the cluster is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Size {
    pub stores: u64,
    pub regions: u64,
}

impl Size {
    /// A cluster whose simulation takes seconds.
    pub const SMALL: Size = Size { stores: 20, regions: 2_000 };
    /// The largest cluster that placement is designed for.
    pub const FULL: Size = Size { stores: 1_000, regions: 1_000_000 };
}

/// An event that a scenario inflicts on its cluster.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Step {
    /// A store dies.
    Lose,
    /// The stores that died come back.
    Return,
    /// An operator drains a store.
    Drain,
    /// One store is added for every `one_for` existing stores.
    Add { one_for: u64 },
    /// An operator evicts all leaders from a store.
    Evict,
    /// The disk of a store becomes slow.
    SlowDown,
    /// The slow disks recover.
    Recover,
    /// A client splits a region into a table of `for_each_store` regions per store, and asks
    /// placement to scatter them.
    Scatter { for_each_store: u64 },
}

#[derive(Clone, Debug)]
pub struct Scenario {
    pub name: &'static str,
    pub about: &'static str,
    pub minutes: u64,
    /// Bytes of each region.
    pub region_bytes: u64,
    /// One store in this many is twice as large as the others. With 0, none is.
    pub large_one_in: u64,
    /// At the start, the leaders are concentrated on one store in this many.
    pub led_by_one_in: u64,
    pub traffic: Traffic,
    /// The steps, each with the minute at which it happens.
    pub steps: Vec<(u64, Step)>,
    /// The goals that the schedulers must reach.
    pub goals: &'static [Goal],
}

/// Moderately skewed traffic, which leaves most regions idle.
const CALM: Traffic =
    Traffic { requests: 2_000, used_one_in: 4, skew: 0.6, moves_after: 0, appends: 0 };

impl Scenario {
    fn new(name: &'static str, about: &'static str) -> Scenario {
        Scenario {
            name,
            about,
            minutes: 60,
            region_bytes: 64 * MIB,
            large_one_in: 0,
            led_by_one_in: 1,
            traffic: CALM,
            steps: Vec::new(),
            goals: &[Goal::Leaders, Goal::Data, Goal::Load, Goal::Convergence, Goal::Copies],
        }
    }

    /// All named scenarios. To test a new scheduler, add its goals to `goals`.
    pub fn all() -> Vec<Scenario> {
        use Goal::{Convergence, Data, Leaders, Load, Replicas, Table};
        vec![
            Scenario {
                minutes: 240,
                ..Scenario::new("steady", "a balanced cluster under steady load is left alone")
            },
            Scenario {
                led_by_one_in: 4,
                ..Scenario::new("leaders", "a quarter of the stores leads everything at first")
            },
            Scenario {
                minutes: 90,
                steps: vec![(5, Step::Lose)],
                ..Scenario::new("loss", "a store dies, and is replaced after half an hour")
            },
            Scenario {
                steps: vec![(5, Step::Lose), (15, Step::Return)],
                ..Scenario::new("restart", "a store is away for ten minutes, and nothing is copied")
            },
            Scenario {
                steps: vec![(5, Step::Drain)],
                ..Scenario::new("drain", "a store is emptied")
            },
            Scenario {
                minutes: 120,
                steps: vec![(5, Step::Add { one_for: 4 })],
                ..Scenario::new("growth", "a quarter more stores are added")
            },
            Scenario {
                minutes: 120,
                large_one_in: 2,
                ..Scenario::new("sizes", "half of the stores are twice as large as the others")
            },
            Scenario {
                minutes: 120,
                traffic: Traffic {
                    requests: 10_000,
                    used_one_in: 8,
                    skew: 1.0,
                    moves_after: 60,
                    appends: 0,
                },
                goals: &[Leaders, Data, Load, Convergence],
                ..Scenario::new("hot", "few regions have most requests, and later others have")
            },
            Scenario {
                minutes: 120,
                traffic: Traffic { appends: 1_000, ..CALM },
                goals: &[Leaders, Data, Load],
                ..Scenario::new("appends", "keys are added at the end all the time")
            },
            Scenario {
                region_bytes: 0,
                traffic: Traffic { requests: 0, ..CALM },
                steps: vec![(5, Step::Add { one_for: 4 })],
                goals: &[Leaders, Replicas, Convergence],
                ..Scenario::new("empty", "regions without data are spread over new stores, too")
            },
            Scenario {
                minutes: 115,
                region_bytes: 2 * MIB,
                traffic: Traffic { requests: 0, ..CALM },
                goals: &[Leaders, Convergence],
                ..Scenario::new("idle", "small regions that nobody uses are merged")
            },
            Scenario {
                steps: vec![(5, Step::Evict)],
                ..Scenario::new("evict", "a store is to lead nothing")
            },
            Scenario {
                steps: vec![(5, Step::SlowDown)],
                ..Scenario::new("slow", "a disk becomes slow, and its store loses its leaders")
            },
            Scenario {
                steps: vec![(5, Step::SlowDown), (20, Step::Recover)],
                ..Scenario::new("recovery", "a slow store is well again, and gets leaders again")
            },
            Scenario {
                // It ends before the table's small regions are merged.
                minutes: 50,
                steps: vec![(5, Step::Scatter { for_each_store: 10 })],
                goals: &[Leaders, Data, Load, Convergence, Table],
                ..Scenario::new("scatter", "a region is split into a table, which is scattered")
            },
        ]
    }

    /// The scenario for [`Size::FULL`], at which it runs for some minutes. Heartbeats take nearly
    /// all of a run's time, and an active region sends thirty times as many as an idle one. So only
    /// twenty regions of each store are active here, instead of a quarter.
    pub fn large() -> Scenario {
        use Goal::{Convergence, Data, Leaders, Load};
        Scenario {
            minutes: 16,
            led_by_one_in: 4,
            traffic: Traffic { requests: 10_000, used_one_in: 50, ..CALM },
            goals: &[Leaders, Data, Load, Convergence],
            ..Scenario::new("large", "a quarter of the stores leads most, and few regions are busy")
        }
    }

    /// The scenario of this name.
    pub fn named(name: &str) -> Option<Scenario> {
        Scenario::all().into_iter().find(|scenario| scenario.name == name)
    }
}
