//! The plan that a seed generates: the cluster, its clients and its faults.

mod observers;
mod serializable;
mod transactions;

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use esker_histories::{Role, Workload};
use esker_raftstore::{LoadLimits, RegionSizes};
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

use crate::actors::hot_keys::HotKeys;
use crate::disk::Crash;
use crate::fault::Fault;
use crate::network::{Host, Quality};
use crate::placement_failover::LeaderFault;
use crate::wal_fault::WalFault;

/// A simulated client that repeats one kind of operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Actor {
    Put,
    Get,
    Swap,
    Delete,
    DeleteRange,
    Batch,
    Scan,
    TimeToLive,
    /// Draws timestamps and ids from placement.
    Oracle,
    /// Reads from any replica.
    FollowerRead,
    /// Makes one region hot.
    HotKeys(HotKeys),
    /// Runs transactions, with a pause of up to `pause_ms` between them.
    Transact {
        workload: Workload,
        pause_ms: u64,
    },
    /// Runs programs of serializable transactions.
    Play(Role),
    /// Collects the garbage of transactions. The safe point trails by about one pause.
    Collect {
        pause_ms: u64,
    },
    /// Moves the safe point without resolving locks: see [`crate::safe_points`].
    CollectCarelessly {
        pause_ms: u64,
    },
    /// Watches all keys of one kind, and compares them with the cluster's.
    Watch {
        is_raw: bool,
    },
    BackUp(BackupTask),
}

/// An actor's part in the check of backups: see [`crate::backup`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackupTask {
    /// Backs up all keys, on average every `pause_ms`.
    Create { pause_ms: u64 },
    /// Writes raw keys in several regions in a known order, which a consistent backup must keep.
    Sequence,
    /// Backs up and restores keys of its own.
    Rehearse,
}

impl Actor {
    /// The basic actors. Most plans have most of them.
    const ALL: [Actor; 10] = [
        Actor::Put,
        Actor::Get,
        Actor::Swap,
        Actor::Delete,
        Actor::DeleteRange,
        Actor::Batch,
        Actor::Scan,
        Actor::TimeToLive,
        Actor::Oracle,
        Actor::FollowerRead,
    ];
}

/// The kinds of faults. Each seed enables only some, because a run in which everything fails at
/// once never reaches the rarer states.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Crashes,
    Blackouts,
    Partitions,
    Stalls,
    FailingDisks,
    LostDisks,
    Clocks,
    NetworkQuality,
    Splits,
    Transfers,
    Replicas,
}

impl Kind {
    const ALL: [Kind; 11] = [
        Kind::Crashes,
        Kind::Blackouts,
        Kind::Partitions,
        Kind::Stalls,
        Kind::FailingDisks,
        Kind::LostDisks,
        Kind::Clocks,
        Kind::NetworkQuality,
        Kind::Splits,
        Kind::Transfers,
        Kind::Replicas,
    ];
}

/// The largest offset of a wall clock, in milliseconds.
pub const MAX_STEP_MS: i64 = 2_000;
/// How long the cluster is under faults.
const LENGTH_MS: u64 = 20_000;
/// The earliest time of a fault, so that the cluster starts undisturbed.
const WARM_UP_MS: u64 = 3_000;
/// Every seed that is a multiple of this is a scenario, in which one fault happens at a time.
pub const SCENARIO_SEED_INTERVAL: u64 = 8;
/// The offset of the seeds with failover scenarios, halfway between two other scenario seeds.
const FAILOVER_SEED_OFFSET: u64 = SCENARIO_SEED_INTERVAL + SCENARIO_SEED_INTERVAL / 2;
/// The load limits in plans with a hot-key client. The other clients stay well below them.
const HOT_REGION_LIMITS: LoadLimits = LoadLimits { requests: 150, percent: 50 };
/// The most stores in a cluster, including those that are added during the run.
pub const MAX_STORES: u32 = 6;

/// The limits of each region.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Limits {
    /// The number of client writes in each region's deduplication table.
    pub dedup_capacity: usize,
    pub sizes: RegionSizes,
    pub load: LoadLimits,
}

/// The description of a whole run.
#[derive(Clone, Debug, PartialEq)]
pub struct Plan {
    pub seed: u64,
    pub members: u32,
    pub stores: u32,
    /// The number of raw keys in use at a time. Faults name a region by the position of one of
    /// them.
    pub positions: usize,
    /// The transactional workloads. Their keys are further positions: see
    /// [`crate::transactions::positions`].
    pub workloads: Vec<Workload>,
    pub limits: Limits,
    /// The number of client programs. The actors of one program share a client.
    pub programs: u32,
    pub quality: Quality,
    /// The actors, each with its number.
    pub actors: Vec<(usize, Actor)>,
    /// The faults, each with its time in milliseconds.
    pub faults: Vec<(u64, Fault)>,
    pub length_ms: u64,
    /// Whether faults happen one at a time, and each outcome is checked: see [`crate::scenario`].
    pub is_scenario: bool,
    /// Whether it is a plan of [serializable](Self::serializable) transactions.
    pub is_serializable: bool,
    /// Whether it has [observers](Self::with_observers).
    pub observers: bool,
    /// The deliberate bug that is planted in the simulated code.
    #[cfg(feature = "mutants")]
    pub bug: Option<esker_mutants::Bug>,
}

impl Plan {
    /// How far two wall clocks may be apart.
    pub fn skew(&self) -> Duration {
        /// The skew that clock drift can add.
        const DRIFT_MS: u64 = 1_500;
        let is_set = |(_, fault): &(u64, Fault)| matches!(fault, Fault::StepClock { .. });
        let step = if self.faults.iter().any(is_set) { MAX_STEP_MS.unsigned_abs() } else { 0 };
        Duration::from_millis(2 * step + DRIFT_MS)
    }

    /// How long a value may outlast its time to live, in addition to the skew. Its expiry is
    /// rounded up to a whole second, and a frozen store's time lags until placement next sends the
    /// time.
    pub fn expiry_delay(&self) -> Duration {
        let frozen_ms = |(_, fault): &(u64, Fault)| match fault {
            Fault::Freeze { ms, .. } => *ms,
            _ => 0,
        };
        Duration::from_millis(1_000 + self.faults.iter().map(frozen_ms).sum::<u64>())
    }

    /// Whether the plan loses a disk. If so, no region may shrink to two voters.
    pub fn loses_disks(&self) -> bool {
        self.faults.iter().any(|(_, fault)| matches!(fault, Fault::LoseDisk { .. }))
    }

    pub fn of(seed: u64) -> Plan {
        match seed % (2 * SCENARIO_SEED_INTERVAL) {
            0 if seed > 0 => Plan::recovery_scenarios(seed),
            SCENARIO_SEED_INTERVAL => Plan::store_fault_scenarios(seed),
            FAILOVER_SEED_OFFSET => Plan::failover_scenarios(seed),
            _ => Plan::mixed_faults(seed),
        }
    }

    /// A cluster with some regions, clients that delete nothing, and a hot-key client.
    fn fault_free(
        seed: u64,
        rng: &mut ChaCha8Rng,
        stores: u32,
        positions: usize,
        hot_keys: HotKeys,
    ) -> Plan {
        let split = |position| Fault::Split { position };
        let faults =
            (1..4_u64).map(|part| (1_000 + 300 * part, split(positions * part as usize / 4)));
        let actors = [
            Actor::Put,
            Actor::Put,
            Actor::Put,
            Actor::Swap,
            Actor::Get,
            Actor::Scan,
            Actor::HotKeys(hot_keys),
        ];
        Plan {
            seed,
            members: if rng.random_bool(0.5) { 3 } else { 1 },
            stores,
            positions,
            workloads: Vec::new(),
            // The default sizes prevent splits by size, which would also move leaders.
            limits: Limits {
                dedup_capacity: 200,
                sizes: RegionSizes::default(),
                load: HOT_REGION_LIMITS,
            },
            programs: 2,
            // A lost message could cause an election that has nothing to do with the fault.
            quality: Quality { delay_ms: rng.random_range(1..15), loss_percent: 0 },
            actors: actors.into_iter().enumerate().collect(),
            faults: faults.collect(),
            length_ms: LENGTH_MS,
            is_scenario: true,
            is_serializable: false,
            observers: false,
            #[cfg(feature = "mutants")]
            bug: None,
        }
    }

    /// A plan in which each store in turn gets a different fault, and nothing else happens.
    fn store_fault_scenarios(seed: u64) -> Plan {
        /// The time between two faults, in which the cluster becomes healthy again.
        const FAULT_INTERVAL_MS: u64 = 5_000;
        /// Longer than the scenario takes. The scenario ends the fault itself.
        const FAULT_MS: u64 = 10_000;
        let rng = &mut ChaCha8Rng::seed_from_u64(seed);
        let stores = 3;
        let positions = rng.random_range(8..=16);
        let mut hosts: Vec<Host> = (0..stores).map(Host::store).collect();
        hosts.shuffle(rng);
        let mut faults = vec![
            Fault::StallApply { host: hosts[0], ms: FAULT_MS },
            Fault::Flood { host: hosts[1], ms: FAULT_MS },
        ];
        faults.shuffle(rng);
        // This fault comes last, because placement moves leaders back to the store when its disk
        // recovers.
        faults.push(Fault::StallDisk { host: hosts[2], ms: FAULT_MS });
        // A single hot key causes no split, which would move leaders.
        let mut plan = Plan::fault_free(seed, rng, stores, positions, HotKeys::OneKey);
        let due = (1..).map(|number| number * FAULT_INTERVAL_MS);
        plan.faults.extend(due.zip(faults));
        plan
    }

    /// A plan with faults that need an operator, one after another.
    fn recovery_scenarios(seed: u64) -> Plan {
        const BEGIN_MS: u64 = 5_000;
        /// Three stores remain after two are lost.
        const STORES: u32 = 5;
        let rng = &mut ChaCha8Rng::seed_from_u64(seed);
        let positions = rng.random_range(8..=16);
        let at: [usize; 4] = std::array::from_fn(|_| rng.random_range(0..positions));
        let choices: [usize; 2] = std::array::from_fn(|_| rng.random_range(1..1_000));
        let scenarios = [
            // Choice 0 alters the leader's replica.
            Fault::AlterReplica { position: at[0], choice: 0 },
            Fault::AlterReplica { position: at[1], choice: choices[0] },
            Fault::FillLeader { position: at[2] },
            Fault::LoseMajority { position: at[3], choice: choices[1] },
        ];
        let mut plan = Plan::fault_free(seed, rng, STORES, positions, HotKeys::Spread);
        plan.faults.extend((BEGIN_MS..).zip(scenarios));
        plan.length_ms = BEGIN_MS + scenarios.len() as u64;
        plan
    }

    /// A plan in which placement's leader gets several faults, one after another.
    fn failover_scenarios(seed: u64) -> Plan {
        const BEGIN_MS: u64 = 5_000;
        /// The number of leader faults in one plan. Each takes less than a minute.
        const LEADER_FAULTS: usize = 4;
        const HOUR_MS: i64 = 3_600_000;
        const YEARS_MS: i64 = 30 * 365 * 24 * HOUR_MS;
        let rng = &mut ChaCha8Rng::seed_from_u64(seed);
        let (stores, positions) = (3, rng.random_range(8..=16));
        let mut leader_faults = vec![
            LeaderFault::Killed,
            LeaderFault::Paused,
            LeaderFault::TransferToPaused,
            LeaderFault::WrongClock { ahead_ms: HOUR_MS },
            LeaderFault::WrongClock { ahead_ms: -HOUR_MS },
            LeaderFault::WrongClock { ahead_ms: YEARS_MS },
            LeaderFault::DiskLost,
            LeaderFault::Replaced,
        ];
        leader_faults.shuffle(rng);
        leader_faults.truncate(LEADER_FAULTS);
        let corruption =
            LeaderFault::WalCorrupted(wal_fault(&mut ChaCha8Rng::seed_from_u64(seed ^ 0x3a1)));
        leader_faults.push(corruption);
        let mut plan = Plan::fault_free(seed, rng, stores, positions, HotKeys::Spread);
        plan.members = if rng.random_bool(0.5) { 3 } else { 5 };
        let actors = [Actor::Put, Actor::Get, Actor::Oracle, Actor::Oracle, Actor::Oracle];
        plan.actors = actors.into_iter().enumerate().collect();
        plan.limits.load = LoadLimits::default();
        plan.transact_slowly(seed);
        plan.faults.extend((BEGIN_MS..).zip(leader_faults.into_iter().map(Fault::PlacementLeader)));
        plan.length_ms = BEGIN_MS + LEADER_FAULTS as u64 + 1;
        plan
    }

    fn mixed_faults(seed: u64) -> Plan {
        let rng = &mut ChaCha8Rng::seed_from_u64(seed);
        let kinds: Vec<Kind> = Kind::ALL.into_iter().filter(|_| rng.random_bool(0.55)).collect();
        // Moving or replacing a replica needs a spare store.
        let moves = kinds.iter().any(|kind| matches!(kind, Kind::Replicas | Kind::LostDisks));
        let stores = rng.random_range(if moves { 4 } else { 3 }..=5);
        let members = if rng.random_bool(0.5) { 3 } else { 1 };
        let positions = rng.random_range(8..=16);
        let dedup_capacity = [3, 20, 200, 1_000][rng.random_range(0..4)];
        let quality = quality(rng, false);
        // Most of the basic actors, and some of them twice.
        let mut actors: Vec<Actor> =
            Actor::ALL.into_iter().filter(|_| rng.random_bool(0.85)).collect();
        actors.extend([Actor::Put, Actor::Get, Actor::Oracle]);
        for _ in 0..rng.random_range(0..3) {
            actors.push(Actor::ALL[rng.random_range(0..Actor::ALL.len())]);
        }
        let programs = rng.random_range(2..=actors.len() as u32);
        let actors = actors.into_iter().enumerate().collect();
        let mut plan = Plan {
            seed,
            members,
            stores,
            positions,
            workloads: Vec::new(),
            limits: Limits {
                dedup_capacity,
                sizes: RegionSizes { target: 1_000, max: 1_500 },
                load: LoadLimits::default(),
            },
            programs,
            quality,
            actors,
            faults: Vec::new(),
            length_ms: LENGTH_MS,
            is_scenario: false,
            is_serializable: false,
            observers: false,
            #[cfg(feature = "mutants")]
            bug: None,
        };
        // Split early, so that there are several regions when the faults begin.
        for at in [1_500, 2_000] {
            let position = rng.random_range(0..positions);
            plan.faults.push((at, Fault::Split { position }));
        }
        let mean_interval_ms = rng.random_range(150..1_200);
        let mut at = WARM_UP_MS;
        while at < LENGTH_MS {
            at += rng.random_range(20..2 * mean_interval_ms);
            let Some(kind) = kinds.choose(rng) else { break };
            let faults = plan.draw(rng, *kind);
            plan.faults.extend(faults.into_iter().map(|(after, fault)| (at + after, fault)));
        }
        plan.merge(seed);
        plan.move_replicas(seed);
        plan.place_witnesses(seed);
        plan.suspend(seed);
        plan.freeze(seed);
        plan.fill_disks(seed);
        plan.check(seed);
        plan.add_hot_keys(seed);
        plan.transact(seed);
        plan.corrupt_wals(seed);
        plan.faults.sort_by_key(|(at, _)| *at);
        plan
    }

    /// Adds merges to half of the plans. This and each of the following steps has its own random
    /// generator, so adding a step leaves the rest of a seed's plan unchanged.
    fn merge(&mut self, seed: u64) {
        let rng = &mut ChaCha8Rng::seed_from_u64(!seed);
        if rng.random_bool(0.5) {
            return;
        }
        for _ in 0..rng.random_range(3..15) {
            let (at, position) =
                (rng.random_range(WARM_UP_MS..LENGTH_MS), rng.random_range(0..self.positions));
            self.faults.push((at, Fault::Merge { position }));
        }
    }

    /// Adds replica moves to half of the plans that have a spare store.
    fn move_replicas(&mut self, seed: u64) {
        let rng = &mut ChaCha8Rng::seed_from_u64(seed ^ 0x307e5);
        if self.stores < 4 || rng.random_bool(0.5) {
            return;
        }
        for _ in 0..rng.random_range(2..8) {
            let (at, position) =
                (rng.random_range(WARM_UP_MS..LENGTH_MS), rng.random_range(0..self.positions));
            let choice = rng.random_range(0..1_000);
            self.faults.push((at, Fault::MoveReplicas { position, choice }));
        }
    }

    /// Adds witnesses to a third of the plans.
    fn place_witnesses(&mut self, seed: u64) {
        let rng = &mut ChaCha8Rng::seed_from_u64(seed.rotate_left(32) ^ 0x317);
        if !rng.random_bool(1.0 / 3.0) {
            return;
        }
        for _ in 0..rng.random_range(4..12) {
            let at = rng.random_range(WARM_UP_MS / 2..LENGTH_MS);
            let (position, choice) =
                (rng.random_range(0..self.positions), rng.random_range(0..1_000));
            self.faults.push((at, Fault::PlaceWitness { position, choice }));
        }
    }

    /// Adds process pauses to half of the plans.
    fn suspend(&mut self, seed: u64) {
        let rng = &mut ChaCha8Rng::seed_from_u64(seed ^ 0x5709);
        if rng.random_bool(0.5) {
            return;
        }
        for _ in 0..rng.random_range(1..6) {
            let (at, ms) = (rng.random_range(WARM_UP_MS..LENGTH_MS), rng.random_range(500..5_000));
            let host = self.host(rng);
            self.faults.push((at, Fault::Suspend { host, ms }));
        }
    }

    /// Adds pauses with frozen clocks to half of the plans. Each is long enough for an election.
    fn freeze(&mut self, seed: u64) {
        let rng = &mut ChaCha8Rng::seed_from_u64(seed ^ 0xf7ee2e);
        if rng.random_bool(0.5) {
            return;
        }
        for _ in 0..rng.random_range(2..6) {
            let (at, ms) =
                (rng.random_range(WARM_UP_MS..LENGTH_MS), rng.random_range(1_500..4_000));
            let host = self.host(rng);
            self.faults.push((at, Fault::Freeze { host, ms }));
        }
    }

    /// Adds full disks to a third of the plans.
    fn fill_disks(&mut self, seed: u64) {
        let rng = &mut ChaCha8Rng::seed_from_u64(seed ^ 0xf011);
        if !rng.random_bool(1.0 / 3.0) {
            return;
        }
        for _ in 0..rng.random_range(1..5) {
            let (at, ms) =
                (rng.random_range(WARM_UP_MS..LENGTH_MS), rng.random_range(1_500..8_000));
            let host = self.store(rng);
            self.faults.push((at, Fault::FillDisk { host, ms }));
        }
    }

    /// Adds corrupt WALs to most of the plans in which no region shrinks to two voters. A store
    /// with a corrupt WAL is as good as lost, and the cluster tolerates only one loss at a time.
    fn corrupt_wals(&mut self, seed: u64) {
        /// In plans that also lose disks, the corruption comes this close to the end.
        const LATE_MS: u64 = 3_000;
        let rng = &mut ChaCha8Rng::seed_from_u64(seed ^ 0x3a1);
        let removes = |(_, fault): &(u64, Fault)| matches!(fault, Fault::RemoveReplica { .. });
        let from_ms = match (self.loses_disks(), self.faults.iter().any(removes)) {
            (true, _) => LENGTH_MS - LATE_MS,
            (false, true) => return,
            (false, false) => WARM_UP_MS,
        };
        if rng.random_bool(0.25) {
            return;
        }
        for _ in 0..rng.random_range(1..4) {
            let (at, down_ms) = (rng.random_range(from_ms..LENGTH_MS), rng.random_range(50..4_000));
            let (host, fault) = (self.store(rng), wal_fault(rng));
            self.faults.push((at, Fault::CorruptWal { host, fault, down_ms }));
        }
    }

    /// Adds consistency checks to half of the plans.
    fn check(&mut self, seed: u64) {
        let rng = &mut ChaCha8Rng::seed_from_u64(seed ^ 0xc4ec);
        if rng.random_bool(0.5) {
            return;
        }
        for _ in 0..rng.random_range(3..12) {
            let (at, position) =
                (rng.random_range(WARM_UP_MS..LENGTH_MS), rng.random_range(0..self.positions));
            self.faults.push((at, Fault::Check { position }));
        }
    }

    /// Adds a hot-key client to a third of the plans.
    fn add_hot_keys(&mut self, seed: u64) {
        let rng = &mut ChaCha8Rng::seed_from_u64(seed ^ 0xc20d);
        if !rng.random_bool(1.0 / 3.0) {
            return;
        }
        let patterns = [HotKeys::Spread, HotKeys::Spread, HotKeys::OneKey, HotKeys::MovingOn];
        let hot_keys = patterns[rng.random_range(0..patterns.len())];
        self.limits.load = HOT_REGION_LIMITS;
        self.actors.push((self.actors.len(), Actor::HotKeys(hot_keys)));
    }

    /// Removes the faults and actors with these numbers. The others keep their behaviour.
    pub fn without(mut self, faults: &BTreeSet<usize>, actors: &BTreeSet<usize>) -> Plan {
        let mut numbered = self.faults.drain(..).enumerate().collect::<Vec<_>>();
        numbered.retain(|(number, _)| !faults.contains(number));
        self.faults = numbered.into_iter().map(|(_, fault)| fault).collect();
        self.actors.retain(|(number, _)| !actors.contains(number));
        self
    }

    /// Picks a random store. Sometimes it is the first added store, which may not exist.
    fn store(&self, rng: &mut ChaCha8Rng) -> Host {
        let added = u32::from(rng.random_bool(0.1));
        Host::store(rng.random_range(0..self.stores) + added)
    }

    /// The program that this actor is a part of.
    pub fn program(&self, actor: usize) -> u32 {
        actor as u32 % self.programs
    }

    /// Picks a random machine, or sometimes a client's host.
    fn any_host(&self, rng: &mut ChaCha8Rng) -> Host {
        if rng.random_bool(0.2) {
            Host::client(rng.random_range(0..self.programs))
        } else {
            self.host(rng)
        }
    }

    /// Picks a random machine, usually a store.
    fn host(&self, rng: &mut ChaCha8Rng) -> Host {
        if rng.random_bool(0.75) {
            self.store(rng)
        } else {
            Host::member(rng.random_range(0..self.members))
        }
    }

    fn draw(&self, rng: &mut ChaCha8Rng, kind: Kind) -> Vec<(u64, Fault)> {
        let now = |fault| vec![(0, fault)];
        let position = rng.random_range(0..self.positions);
        let choice = rng.random_range(0..1_000);
        match kind {
            Kind::Crashes => {
                let crash = if rng.random_bool(0.5) { Crash::Power } else { Crash::Process };
                let down_ms = rng.random_range(50..8_000);
                let host = self.host(rng);
                now(if rng.random_bool(0.4) {
                    Fault::CutPower { host, syncs: rng.random_range(0..6) }
                } else {
                    Fault::Crash { host, crash, down_ms }
                })
            }
            // Blackouts are kept rare, because each one restarts every machine.
            Kind::Blackouts => {
                if rng.random_bool(0.3) {
                    now(Fault::Blackout { down_ms: rng.random_range(50..1_000) })
                } else {
                    let down_ms = rng.random_range(50..8_000);
                    now(Fault::Crash { host: self.host(rng), crash: Crash::Power, down_ms })
                }
            }
            Kind::Partitions => {
                let healed = rng.random_range(200..4_000);
                let fault = match rng.random_range(0..4) {
                    0 => Fault::Isolate { host: self.any_host(rng) },
                    1 => Fault::HangUp { host: self.any_host(rng) },
                    _ => Fault::Partition { from: self.any_host(rng), to: self.any_host(rng) },
                };
                vec![(0, fault), (healed, Fault::Heal)]
            }
            Kind::Stalls => {
                let host = self.host(rng);
                let ms = rng.random_range(50..2_500);
                now(match rng.random_range(0..3) {
                    0 => Fault::StallDisk { host, ms },
                    1 => Fault::StallApply { host, ms },
                    _ => Fault::StallWorkers { host, ms },
                })
            }
            Kind::FailingDisks => now(Fault::FailDisk { host: self.host(rng) }),
            Kind::LostDisks => {
                let down_ms = rng.random_range(50..4_000);
                now(Fault::LoseDisk { host: self.store(rng), down_ms })
            }
            Kind::Clocks => {
                let ahead_ms = rng.random_range(-MAX_STEP_MS..=MAX_STEP_MS);
                now(Fault::StepClock { host: self.host(rng), ahead_ms })
            }
            Kind::NetworkQuality => now(Fault::NetworkQuality(quality(rng, true))),
            Kind::Splits => {
                if rng.random_bool(0.1) {
                    now(Fault::AddStore)
                } else {
                    now(Fault::Split { position })
                }
            }
            Kind::Transfers => now(Fault::Transfer { position, choice }),
            Kind::Replicas => now(match rng.random_range(0..3) {
                0 => Fault::AddReplica { position, choice },
                1 => Fault::RemoveReplica { position, choice },
                _ => Fault::SwapReplicas { position, choice },
            }),
        }
    }
}

/// Picks a WAL fault. Half of them hit the last record or two, and half reach farther back.
fn wal_fault(rng: &mut ChaCha8Rng) -> WalFault {
    let reach = if rng.random_bool(0.5) { 200 } else { 50_000 };
    match rng.random_range(0..3) {
        0 => WalFault::Shortened { bytes: rng.random_range(1..reach) },
        1 => WalFault::Missing,
        _ => WalFault::BitFlipped { bits_from_end: rng.random_range(0..8 * reach) },
    }
}

fn quality(rng: &mut ChaCha8Rng, may_be_bad: bool) -> Quality {
    if may_be_bad && rng.random_bool(0.3) {
        Quality { delay_ms: rng.random_range(20..150), loss_percent: rng.random_range(5..30) }
    } else {
        Quality { delay_ms: rng.random_range(1..15), loss_percent: rng.random_range(0..3) }
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Plan { seed, members, stores, positions, quality, actors, faults, .. } = self;
        writeln!(
            f,
            "seed {seed}: {members} placement members, {stores} stores, {positions} keys, {} writes \
             deduplicated",
            self.limits.dedup_capacity
        )?;
        writeln!(f, "at first {}", Fault::NetworkQuality(*quality))?;
        for (number, actor) in actors {
            writeln!(f, "client {} actor {number} {actor:?}", self.program(*number) + 1)?;
        }
        let whole = if self.is_serializable { Plan::serializable(*seed) } else { Plan::of(*seed) };
        let numbers = whole.faults.iter().enumerate().filter(|(_, fault)| faults.contains(fault));
        for (number, (at, fault)) in numbers {
            writeln!(f, "fault {number:>3} at {:>2}.{:03} {fault}", at / 1_000, at % 1_000)?;
        }
        Ok(())
    }
}
