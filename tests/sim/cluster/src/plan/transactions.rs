//! The transactions of a plan, and the operator's actions on their regions. They have their own
//! random generator, so they leave the rest of the plan unchanged.

use std::ops::Range;

use esker_histories::Workload;
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

use super::{Actor, LENGTH_MS, Plan, WARM_UP_MS};
use crate::fault::Fault;

/// Enough actors for two to conflict while a third one reads.
const ACTORS: usize = 3;

impl Plan {
    /// Adds one workload to half of the plans, which then take a third longer. Its regions are split,
    /// merged and moved.
    pub(super) fn transact(&mut self, seed: u64) {
        let rng = &mut ChaCha8Rng::seed_from_u64(seed ^ 0x7a45);
        if !rng.random_bool(0.5) {
            self.add_moving_workload(rng);
        }
    }

    /// Adds a workload unconditionally, for a plan that did not draw one.
    pub(super) fn transact_always(&mut self, seed: u64) {
        self.add_moving_workload(&mut ChaCha8Rng::seed_from_u64(seed ^ 0x0b5e));
    }

    fn add_moving_workload(&mut self, rng: &mut ChaCha8Rng) {
        let positions = self.add_workload(rng, 100);
        for _ in 0..rng.random_range(2..8) {
            let at = rng.random_range(WARM_UP_MS..LENGTH_MS);
            let (position, choice) =
                (rng.random_range(positions.clone()), rng.random_range(0..1_000));
            let fault = match rng.random_range(0..7) {
                0 => Fault::Split { position },
                1 | 2 => Fault::Merge { position },
                3 if self.stores > 3 => Fault::MoveReplicas { position, choice },
                _ => Fault::Transfer { position, choice },
            };
            self.faults.push((at, fault));
        }
    }

    /// Adds a slow workload, for a plan that lasts for minutes. Its regions are split once and then
    /// left alone.
    pub(super) fn transact_slowly(&mut self, seed: u64) {
        self.add_workload(&mut ChaCha8Rng::seed_from_u64(seed ^ 0x7a45), 1_500);
    }

    /// Adds a random workload and its actors, and returns the positions of its keys.
    fn add_workload(&mut self, rng: &mut ChaCha8Rng, pause_ms: u64) -> Range<usize> {
        let workload = Workload::ALL[rng.random_range(0..Workload::ALL.len())];
        self.workloads.push(workload);
        let mut actors = vec![Actor::Transact { workload, pause_ms }; ACTORS];
        if rng.random_bool(0.6) {
            actors.push(Actor::Collect { pause_ms: pause_ms + rng.random_range(500..4_000) });
        }
        if rng.random_bool(0.5) {
            let pause_ms = pause_ms + rng.random_range(1_000..4_000);
            actors.push(Actor::CollectCarelessly { pause_ms });
        }
        self.actors.extend((self.actors.len()..).zip(actors));
        let positions =
            self.positions..self.positions + crate::transactions::positions(&self.workloads).len();
        for at in [2_200, 2_600] {
            self.faults.push((at, Fault::Split { position: rng.random_range(positions.clone()) }));
        }
        positions
    }
}
