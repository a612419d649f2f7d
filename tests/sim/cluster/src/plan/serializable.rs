//! The plans of `--serializable`, in which all clients run the [programs](esker_histories::program)
//! of serializable transactions.
//!
//! Such a plan takes its cluster and its faults from the seed's plan of mixed faults, and aims them
//! at the programs' regions. It is shorter and has no other clients, so that a run spends its time on
//! contended transactions.

use esker_histories::Role;
use esker_raftstore::{LoadLimits, RegionSizes};
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

use super::{Actor, BackupTask, Plan, WARM_UP_MS};
use crate::fault::Fault;
use crate::transactions::program_positions;

const LENGTH_MS: u64 = 13_000;
/// In one seed of this many, only the regions change and nothing fails. Far more transactions then
/// commit, and races between them are likelier.
const CALM_SEED_INTERVAL: u64 = 3;
/// The number of further clients in the role on which a seed focuses.
const FOCUSED_ACTORS: usize = 3;
/// The roles that seeds focus on in turn. Their number is no multiple of the calm seeds' interval.
const FOCUSES: [Role; 5] = [Role::Skew, Role::Operands, Role::Ranges, Role::Producer, Role::Mixed];

impl Plan {
    pub fn serializable(seed: u64) -> Plan {
        let rng = &mut ChaCha8Rng::seed_from_u64(seed ^ 0x5e71a1);
        let mut plan = Plan::mixed_faults(seed);
        (plan.is_serializable, plan.length_ms) = (true, LENGTH_MS);
        plan.workloads.clear();
        plan.limits.load = LoadLimits::default();
        // With small regions, nearly every row has a region of its own.
        if rng.random_bool(0.75) {
            plan.limits.sizes = RegionSizes::default();
        }

        let focus = FOCUSES[seed as usize % FOCUSES.len()];
        let roles = Role::ALL.into_iter().chain([Role::Skew, Role::Producer]);
        let mut actors: Vec<_> = roles.chain([focus; FOCUSED_ACTORS]).map(Actor::Play).collect();
        actors.push(Actor::Collect { pause_ms: rng.random_range(300..2_000) });
        if rng.random_bool(0.6) {
            actors.push(Actor::Watch { is_raw: false });
        }
        if rng.random_bool(0.4) {
            actors.push(Actor::BackUp(BackupTask::Create { pause_ms: LENGTH_MS / 8 }));
        }
        plan.actors = actors.into_iter().enumerate().collect();
        plan.observers = true;

        if seed.is_multiple_of(CALM_SEED_INTERVAL) {
            plan.faults.clear();
            plan.quality.loss_percent = 0;
        }
        let positions: Vec<usize> = (plan.positions..).take(program_positions().len()).collect();
        let draw = |rng: &mut ChaCha8Rng| *positions.choose(rng).expect("programs have keys");
        plan.faults.retain(|(at, _)| (WARM_UP_MS..LENGTH_MS).contains(at));
        for position in plan.faults.iter_mut().filter_map(|(_, fault)| fault.position_mut()) {
            *position = draw(rng);
        }
        // The first positions are the bounds of the tables.
        for (at, position) in [1_500, 1_900].into_iter().zip(&positions) {
            plan.faults.push((at, Fault::Split { position: *position }));
        }
        for _ in 0..rng.random_range(4..14) {
            let (at, position) = (rng.random_range(WARM_UP_MS..LENGTH_MS), draw(rng));
            let fault = match rng.random_range(0..5) {
                0 | 1 => Fault::Split { position },
                2 | 3 => Fault::Merge { position },
                _ => Fault::Transfer { position, choice: rng.random_range(0..1_000) },
            };
            plan.faults.push((at, fault));
        }
        plan.faults.sort_by_key(|(at, _)| *at);
        plan
    }
}
