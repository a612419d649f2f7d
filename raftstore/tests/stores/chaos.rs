//! Seeded histories of whole stores under all faults at once: crashes that lose unsynced data,
//! broken links, stuck disks, slow apply workers, splits, leadership transfers and membership
//! changes, with writes and reads throughout.
//!
//! Every key has one writer, which writes increasing numbers. It moves on when the outcome of its
//! last write is known or can never be known. So a read must find at least the number that was
//! acknowledged or read before it began, and at most the highest number written. At the end all
//! faults are healed, and all replicas must hold the same data.
//!
//! In half of the histories the writers retry, as Esker's client does: they resend a write until
//! they know its outcome. Meanwhile abandoned attempts are still in flight, and arrive much later
//! or twice. Write tags must hide those attempts. The same histories without tags must expose them,
//! which proves that the check can detect them.
//!
//! In half of the histories regions have witnesses, which are added and removed like other members.
//! At the end the witnesses must hold no data.
//!
//! `ESKER_TEST_SEED` replays one seed, and `ESKER_TEST_SCALE` multiplies the seeds.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use esker_model::{
    LogIndex, NewRegion, Peer, PeerChange, PeerId, PeerLocation, Region, RegionId, Role, StoreId,
};
use esker_raftstore::{
    Admin, AdminResult, Finding, RegionSnapshot, RequestContext, RequestError, ResponseReceiver,
    StoreConfig, WriteResult, WriteTag, dedup_records,
};
use esker_testing::seeds;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use tokio::sync::oneshot::error::TryRecvError;

use crate::cluster::{Cluster, TICK, bytes, config, peer, value};

/// Seeds of each kind of history in the long tests, and in the short ones.
const SEEDS: u64 = 60;
const FEW_SEEDS: u64 = 8;
const ACTIONS: usize = 400;
const KEYS: usize = 12;
const STORES: u64 = 4;

/// The maximum number of requests that the network delays at the same time.
const MAX_HELD_BACK: usize = 32;

/// A writer's behaviour when the outcome of a write is unknown.
#[derive(Clone, Copy, PartialEq)]
enum Writers {
    /// It moves on to the next write.
    Hasty,
    /// It resends the write with the same tag.
    Retrying,
    /// It resends the write without a tag, so the store cannot recognize the duplicate.
    Careless,
}

#[derive(Default)]
struct Register {
    issued: u64,
    /// The lowest value that a read starting now may return.
    floor: u64,
    writing: Option<Writing>,
    /// The writes whose outcome will never be known, and which may still be applied.
    abandoned: BTreeSet<u64>,
}

impl Register {
    /// Whether a read that started when the floor was `floor` may return `found`.
    fn allows(&self, floor: u64, found: u64) -> bool {
        (floor..=self.issued).contains(&found) || self.abandoned.contains(&found)
    }
}

/// A write in progress.
struct Writing {
    number: u64,
    response: Option<ResponseReceiver<WriteResult>>,
    /// The region that it was sent to last.
    region: u64,
    tag: Option<WriteTag>,
    /// Whether an attempt may have been applied, or may be yet.
    unknown: bool,
}

/// A request that the network holds back.
struct HeldBack {
    region: Region,
    context: RequestContext,
    key: usize,
    number: u64,
}

struct Read {
    key: usize,
    floor: u64,
    response: ResponseReceiver<RegionSnapshot>,
}

struct Chaos {
    seed: u64,
    rng: ChaCha8Rng,
    cluster: Cluster,
    writers: Writers,
    registers: Vec<Register>,
    held_back: Vec<HeldBack>,
    /// Each region's applied index as a writer last learned it.
    horizons: BTreeMap<u64, LogIndex>,
    next_tag: u64,
    /// A description of the first read that returned a forbidden value.
    violation: Option<String>,
    reads: Vec<Read>,
    counts: BTreeMap<&'static str, usize>,
    /// Whether regions are merged, and their members stay where they are.
    merges: bool,
    /// Whether regions have witnesses.
    witnesses: bool,
    /// Regions whose merges were begun.
    merged: Vec<(RegionId, ResponseReceiver<AdminResult>)>,
}

fn name(key: usize) -> String {
    format!("key-{key:02}")
}

impl Chaos {
    fn new(seed: u64, writers: Writers) -> Self {
        let config = StoreConfig {
            seed,
            log_gc_threshold: 10,
            log_gc_max_lag: 20,
            // The capacities are often too small, so that tags are forgotten, or evicted and read
            // back from the engine.
            dedup_capacity: [3, 20, 1000][seed as usize % 3],
            dedup_cache_bytes: [0, 32 << 10][seed as usize % 2],
            // In half of the histories workers apply small entries themselves.
            inline_apply: [0, 200][seed as usize / 4 % 2],
            // In most, writes wait for rounds.
            round_writes: 1 + seed as usize % 2,
            round_timeout: [Duration::ZERO, 2 * TICK, 2 * TICK][seed as usize % 3],
            round_linger: [Duration::ZERO, Duration::ZERO, TICK][seed as usize % 3],
            // In half of the histories regions go from worker to worker all the time.
            worker_excess: [1, usize::MAX][seed as usize / 2 % 2],
            ..config()
        };
        let mut cluster = Cluster::with(STORES, config);
        cluster.await_leader(1);
        cluster.add_replica(1, 2);
        let witnesses = seed / 8 % 2 == 1;
        if witnesses {
            cluster.add_witness(1, 3);
        } else {
            cluster.add_replica(1, 3);
        }
        Chaos {
            seed,
            rng: ChaCha8Rng::seed_from_u64(seed),
            cluster,
            writers,
            held_back: Vec::new(),
            horizons: BTreeMap::new(),
            next_tag: 0,
            violation: None,
            registers: (0..KEYS).map(|_| Register::default()).collect(),
            reads: Vec::new(),
            counts: BTreeMap::new(),
            merges: false,
            witnesses,
            merged: Vec::new(),
        }
    }

    fn count(&mut self, what: &'static str) {
        *self.counts.entry(what).or_default() += 1;
    }

    fn any_store(&mut self) -> Option<u64> {
        let running = self.cluster.running();
        (!running.is_empty()).then(|| running[self.rng.random_range(0..running.len())])
    }

    /// Usually a store that claims to lead the region, and sometimes any store.
    fn likely_leader(&mut self, region: u64) -> Option<u64> {
        if self.rng.random_bool(0.8) { self.cluster.leader(region) } else { self.any_store() }
    }

    fn act(&mut self) {
        let key = self.rng.random_range(0..KEYS);
        match self.rng.random_range(0..100) {
            0..30 => self.write(key),
            30..55 => self.read(key),
            55..75 => {
                let time = self.rng.random_range(1..400);
                self.cluster.run(Duration::from_millis(time));
            }
            75..78 => self.crash_or_start(),
            78..82 => self.break_link(),
            82..86 => {
                self.cluster.heal();
                for machine in self.cluster.machines.values_mut() {
                    machine.stuck_disk = false;
                    machine.stuck_apply = false;
                }
            }
            86..88 => {
                let store = StoreId(self.rng.random_range(1..=STORES));
                self.cluster.machines.get_mut(&store).unwrap().stuck_disk = true;
            }
            88..90 => {
                let store = StoreId(self.rng.random_range(1..=STORES));
                self.cluster.machines.get_mut(&store).unwrap().stuck_apply = true;
            }
            90..93 => self.split(key),
            93..96 => self.transfer(key),
            _ if self.merges => self.merge(key),
            _ => self.change_members(key),
        }
        if !self.held_back.is_empty() && self.rng.random_bool(0.15) {
            let late = self.rng.random_range(0..self.held_back.len());
            let late = self.held_back.swap_remove(late);
            self.arrive(&late);
        }
        // Half of the time, the next action starts before the cluster has settled.
        if self.rng.random_bool(0.5) {
            self.cluster.settle();
        } else {
            for _ in 0..self.rng.random_range(0..4) {
                self.cluster.step();
            }
        }
        self.collect();
    }

    fn write(&mut self, key: usize) {
        if self.writers != Writers::Hasty {
            return self.write_with_retries(key);
        }
        if self.registers[key].writing.is_some() {
            return;
        }
        let region = self.cluster.region_of(name(key).as_bytes());
        let Some(store) = self.likely_leader(region.id.0) else { return };
        let number = self.registers[key].issued + 1;
        if let Ok(response) =
            self.cluster.start_put(store, &region, &name(key), &number.to_string())
        {
            let writing = Writing {
                number,
                response: Some(response),
                region: region.id.0,
                tag: None,
                unknown: false,
            };
            self.registers[key].issued = number;
            self.registers[key].writing = Some(writing);
            self.count("writes");
        }
    }

    /// Starts a write, or resends the one that has not completed.
    fn write_with_retries(&mut self, key: usize) {
        let region = self.cluster.region_of(name(key).as_bytes());
        let Some(store) = self.likely_leader(region.id.0) else { return };
        let tired = self.rng.random_bool(0.3);
        let register = &mut self.registers[key];
        let writing = match &mut register.writing {
            None => {
                register.issued += 1;
                *self.counts.entry("writes").or_default() += 1;
                register.writing.insert(Writing {
                    number: register.issued,
                    response: None,
                    region: region.id.0,
                    tag: None,
                    unknown: false,
                })
            }
            Some(writing) if writing.response.is_none() => writing,
            Some(writing) if tired => {
                // The writer stops waiting for that attempt, but the attempt may still be applied.
                writing.response = None;
                writing.unknown = true;
                writing
            }
            Some(_) => return,
        };
        if self.writers == Writers::Retrying && writing.region != region.id.0 && writing.unknown {
            // The key now belongs to another region's log, which does not know what the old one
            // applied.
            let number = writing.number;
            register.writing = None;
            register.abandoned.insert(number);
            return self.count("abandoned");
        }
        if self.writers == Writers::Retrying
            && (writing.tag.is_none() || writing.region != region.id.0)
        {
            self.next_tag += 1;
            let horizon = self.horizons.get(&region.id.0).copied().unwrap_or_default();
            writing.tag = Some(self.cluster.tag(self.next_tag, horizon));
        }
        writing.region = region.id.0;
        let context = RequestContext { tag: writing.tag, ..Cluster::context(&region) };
        let request = HeldBack { region, context, key, number: writing.number };
        let luck = self.rng.random_range(0..100);
        if luck < 25 {
            // The attempt is somewhere on its way when its sender gives up.
            writing.unknown = true;
            self.hold_back(request);
            return self.count("held back");
        }
        let HeldBack { region, number, .. } = &request;
        let sent =
            self.cluster.start_put_with(store, region, context, &name(key), &number.to_string());
        if let Ok(response) = sent {
            writing.response = Some(response);
            if luck < 40 {
                // A duplicate of the request arrives at some later time.
                self.hold_back(request);
                self.count("doubled");
            }
        }
    }

    fn hold_back(&mut self, request: HeldBack) {
        if self.held_back.len() >= MAX_HELD_BACK {
            self.held_back.remove(0);
        }
        self.held_back.push(request);
    }

    /// Delivers a request that its sender has abandoned.
    fn arrive(&mut self, late: &HeldBack) {
        let Some(store) = self.likely_leader(late.region.id.0) else { return };
        let (key, number) = (name(late.key), late.number.to_string());
        let _ = self.cluster.start_put_with(store, &late.region, late.context, &key, &number);
        self.count("late arrivals");
    }

    fn read(&mut self, key: usize) {
        let region = self.cluster.region_of(name(key).as_bytes());
        let Some(store) = self.likely_leader(region.id.0) else { return };
        let replica_read = self.rng.random_bool(0.3);
        let context = RequestContext { replica_read, ..Cluster::context(&region) };
        let floor = self.registers[key].floor;
        let response = self.cluster.start_read(store, &region, context);
        self.reads.push(Read { key, floor, response });
    }

    /// Collects the responses that have arrived.
    fn collect(&mut self) {
        for register in &mut self.registers {
            let Some(writing) = &mut register.writing else { continue };
            let Some(response) = &mut writing.response else { continue };
            let response = match response.try_recv() {
                Err(TryRecvError::Empty) => continue,
                Err(TryRecvError::Closed) => {
                    Err(RequestError::Undetermined(RegionId(writing.region)))
                }
                Ok(response) => response,
            };
            writing.response = None;
            let horizon = self.horizons.entry(writing.region).or_default();
            match response {
                Ok(done) => {
                    *horizon = done.index.max(*horizon);
                    register.floor = register.floor.max(writing.number);
                    register.writing = None;
                    *self.counts.entry("acknowledged").or_default() += 1;
                }
                // The outcome is unknown or the write failed. Either way the writer stops waiting.
                Err(_) if self.writers == Writers::Hasty => register.writing = None,
                Err(RequestError::Forgotten { applied, .. }) => {
                    *horizon = applied.max(*horizon);
                    writing.tag = None;
                    *self.counts.entry("forgotten").or_default() += 1;
                    if writing.unknown {
                        register.abandoned.insert(writing.number);
                        register.writing = None;
                    }
                }
                Err(RequestError::Undetermined(_)) => writing.unknown = true,
                Err(_) => {}
            }
        }
        let mut waiting = Vec::new();
        for mut read in std::mem::take(&mut self.reads) {
            match read.response.try_recv() {
                Ok(Ok(snapshot)) => {
                    let key = name(read.key);
                    let found = value(&snapshot, &key).map_or(0, |text| text.parse().unwrap());
                    let register = &mut self.registers[read.key];
                    if !register.allows(read.floor, found) {
                        let (seed, floor, issued) = (self.seed, read.floor, register.issued);
                        self.violation.get_or_insert(format!(
                            "seed {seed}: {key} read as {found}, but {floor} was acknowledged before and {issued} is the last written"
                        ));
                    }
                    register.floor = found.max(register.floor);
                    self.count("served reads");
                }
                Ok(Err(_)) | Err(TryRecvError::Closed) => {}
                Err(TryRecvError::Empty) => waiting.push(read),
            }
        }
        self.reads = waiting;
    }

    fn crash_or_start(&mut self) {
        let stores: Vec<u64> = (1..=STORES).collect();
        let running = self.cluster.running();
        match stores.iter().find(|store| !running.contains(store)) {
            Some(down) => {
                self.cluster.start(StoreId(*down));
                self.count("restarts");
            }
            None => {
                let victim = self.rng.random_range(1..=STORES);
                // Views of a dead store's engine end with it.
                self.reads.clear();
                self.cluster.crash(victim);
                self.count("crashes");
            }
        }
    }

    fn break_link(&mut self) {
        let from = StoreId(self.rng.random_range(1..=STORES));
        if self.rng.random_bool(0.3) {
            self.cluster.isolate(from.0);
        } else {
            let to = StoreId(self.rng.random_range(1..=STORES));
            self.cluster.broken_links.insert((from, to));
        }
        self.count("cuts");
    }

    fn ask(&mut self, region: &Region, admin: Admin) {
        let Some(store) = self.likely_leader(region.id.0) else { return };
        let handle = self.cluster.store(store).handle.clone();
        let _ = handle.admin(region.id, region.epoch, admin).start();
    }

    fn split(&mut self, key: usize) {
        let region = self.cluster.region_of(name(key).as_bytes());
        let regions = vec![NewRegion {
            id: RegionId(self.cluster.allocate()),
            peers: region.peers.iter().map(|_| PeerId(self.cluster.allocate())).collect(),
        }];
        self.ask(&region, Admin::Split { keys: vec![bytes(&name(key))], regions });
        self.count("splits");
    }

    /// Merges the key's region into a neighbour, or moves its leader to where that is possible.
    fn merge(&mut self, key: usize) {
        let region = self.cluster.region_of(name(key).as_bytes());
        let other = match region.range.end().filter(|_| self.rng.random_bool(0.5)) {
            Some(end) => self.cluster.region_of(&end.clone()),
            None if region.range.start().is_empty() => return,
            None => {
                let start = region.range.start().clone();
                // The regions' bounds are names of keys, and no other keys lie between two of them.
                let before = (0..KEYS).rev().map(name).find(|key| key.as_bytes() < &start[..]);
                let Some(before) = before else { return };
                self.cluster.region_of(before.as_bytes())
            }
        };
        let (Some(from), Some(to)) =
            (self.cluster.leader(region.id.0), self.cluster.leader(other.id.0))
        else {
            return;
        };
        if from != to {
            if let Some(next) = region.peer_on(StoreId(to)) {
                self.ask(&region, Admin::TransferLeader(Some(next.id)));
            }
            return;
        }
        let handle = self.cluster.store(from).handle.clone();
        let admin = Admin::Merge { into: other.id };
        if let Ok(response) = handle.admin(region.id, region.epoch, admin).start() {
            self.merged.push((region.id, response));
        }
    }

    /// Counts the merges that were begun, and those that came to their end.
    fn count_merges(&mut self) {
        for (region, mut response) in std::mem::take(&mut self.merged) {
            if !matches!(response.try_recv(), Ok(Ok(_))) {
                continue;
            }
            self.count("merges begun");
            let stores = self.cluster.running();
            if stores.iter().all(|store| self.cluster.region_on(*store, region.0).is_none()) {
                self.count("regions merged");
            }
        }
    }

    fn transfer(&mut self, key: usize) {
        let region = self.cluster.region_of(name(key).as_bytes());
        let to = region.peers[self.rng.random_range(0..region.peers.len())];
        self.ask(&region, Admin::TransferLeader(Some(to.id)));
        self.count("transfers");
    }

    /// Adds a witness, or has another one take its place, or removes it.
    fn change_witness(&mut self, region: &Region, free: Option<u64>) -> Vec<PeerChange> {
        let old = region.peers.iter().find(|peer| peer.witness).map(PeerLocation::from);
        let next = free.map(|store| PeerLocation {
            peer: PeerId(self.cluster.allocate()),
            store: StoreId(store),
        });
        self.count("changes of witnesses");
        next.map(PeerChange::AddWitness).into_iter().chain(old.map(PeerChange::Remove)).collect()
    }

    /// Makes one valid membership change: adds a learner if there is none, and otherwise promotes,
    /// swaps or removes a peer.
    fn change_members(&mut self, key: usize) {
        let region = self.cluster.region_of(name(key).as_bytes());
        let voters = region.peers.iter().filter(|peer| peer.role == Role::Voter).count();
        let learner = region.peers.iter().find(|peer| peer.role == Role::Learner).copied();
        let free = (1..=STORES).find(|store| region.peer_on(StoreId(*store)).is_none());
        let any = region.peers[self.rng.random_range(0..region.peers.len())];
        // A witness cannot become a learner.
        let demote: fn(PeerLocation) -> PeerChange =
            if any.witness { PeerChange::Remove } else { PeerChange::AddLearner };
        let changes = match (learner, free) {
            _ if self.witnesses && self.rng.random_bool(0.4) => self.change_witness(&region, free),
            (Some(learner), _) if voters < 3 => vec![PeerChange::AddVoter(learner.into())],
            (Some(learner), _) if self.rng.random_bool(0.7) && any.role == Role::Voter => {
                vec![PeerChange::AddVoter(learner.into()), demote(any.into())]
            }
            (Some(learner), _) => vec![PeerChange::Remove(learner.into())],
            (None, Some(store)) => {
                let id = self.cluster.allocate();
                let learner = Peer { role: Role::Learner, ..peer(id, store) };
                vec![PeerChange::AddLearner(learner.into())]
            }
            (None, None) => vec![PeerChange::Remove(any.into())],
        };
        self.ask(&region, Admin::ChangePeers(changes));
        self.count("changes of members");
    }

    /// Heals all faults, and checks that no replica lacks an acknowledged write.
    fn conclude(mut self) -> Result<BTreeMap<&'static str, usize>, String> {
        self.cluster.heal();
        for machine in self.cluster.machines.values_mut() {
            machine.stuck_disk = false;
            machine.stuck_apply = false;
        }
        for store in 1..=STORES {
            if !self.cluster.running().contains(&store) {
                self.cluster.start(StoreId(store));
            }
        }
        self.cluster.run(Duration::from_secs(15));
        self.collect();
        for late in std::mem::take(&mut self.held_back) {
            self.arrive(&late);
            self.cluster.settle();
        }
        self.collect();
        for key in 0..KEYS {
            let found = self.cluster.get(&name(key)).map_or(0, |text| text.parse::<u64>().unwrap());
            let register = &self.registers[key];
            if !register.allows(register.floor, found) {
                let (seed, key, Register { issued, floor, .. }) = (self.seed, name(key), register);
                self.violation.get_or_insert(format!(
                    "seed {seed}: {key} ended as {found}; {floor} was acknowledged, {issued} written"
                ));
            }
        }
        if let Some(violation) = self.violation {
            return Err(violation);
        }
        self.replicas_agree();
        if self.cluster.region_of(b"").peers.iter().any(|peer| peer.witness) {
            self.count("witnesses at the end");
        }
        self.count_merges();
        Ok(self.counts)
    }

    /// Every replica of every region holds what the region's leader holds.
    fn replicas_agree(&mut self) {
        let seed = self.seed;
        self.cluster.run_until(&format!("agreement (seed {seed})"), |cluster| {
            (0..KEYS).all(|key| {
                let key = name(key);
                let region = cluster.region_of(key.as_bytes());
                let Some(leader) = cluster.leader(region.id.0) else { return false };
                let expected = cluster.local(leader, &key);
                let settled = |role| matches!(role, Role::Voter | Role::Learner);
                let dedup = |cluster: &Cluster, store| {
                    let kv = cluster.store(store).handle.engine().clone();
                    dedup_records(&kv, region.id).unwrap()
                };
                let known = dedup(cluster, leader);
                region.peers.iter().all(|peer| {
                    let store = peer.store.0;
                    let (local, dedup_tables) = (cluster.local(store, &key), dedup(cluster, store));
                    let is_right = if peer.witness {
                        local.is_none() && dedup_tables.is_empty()
                    } else {
                        local == expected && dedup_tables == known
                    };
                    settled(peer.role)
                        && cluster.region_on(store, region.id.0).as_ref() == Some(&region)
                        && is_right
                })
            })
        });
    }
}

fn history(seed: u64, writers: Writers) -> Result<BTreeMap<&'static str, usize>, String> {
    live(Chaos::new(seed, writers))
}

fn live(mut chaos: Chaos) -> Result<BTreeMap<&'static str, usize>, String> {
    for _ in 0..ACTIONS {
        chaos.act();
        if let Some(violation) = chaos.violation {
            return Err(violation);
        }
    }
    chaos.conclude()
}

fn histories(writers: Writers, count: u64) -> BTreeMap<&'static str, usize> {
    let mut totals = BTreeMap::<&str, usize>::new();
    for seed in seeds(count) {
        for (what, count) in
            history(seed, writers).unwrap_or_else(|violation| panic!("{violation}"))
        {
            *totals.entry(what).or_default() += count;
        }
    }
    println!("{totals:?}");
    totals
}

#[test]
fn histories_under_everything_at_once_are_linearizable_and_lose_nothing() {
    hasty_histories(FEW_SEEDS);
}

#[test]
#[ignore = "long"]
fn many_histories_are_linearizable() {
    hasty_histories(SEEDS);
}

fn hasty_histories(count: u64) {
    let totals = histories(Writers::Hasty, count);
    assert!(totals["acknowledged"] * 4 > totals["writes"], "most writes failed: {totals:?}");
    let whole = seeds(count).count() as u64 >= SEEDS;
    assert!(!whole || totals.contains_key("witnesses at the end"), "none stayed: {totals:?}");
}

#[test]
fn histories_with_retried_and_delayed_writes_are_linearizable() {
    retrying_histories(FEW_SEEDS);
}

#[test]
#[ignore = "long"]
fn many_histories_with_retried_writes_are_linearizable() {
    retrying_histories(SEEDS);
}

fn retrying_histories(count: u64) {
    let totals = histories(Writers::Retrying, count);
    assert!(totals["acknowledged"] * 2 > totals["writes"], "most writes failed: {totals:?}");
    let whole = seeds(count).count() as u64 >= SEEDS;
    for fault in ["held back", "doubled", "late arrivals", "forgotten", "abandoned"] {
        assert!(!whole || totals.contains_key(fault), "{fault} never happened: {totals:?}");
    }
}

#[test]
fn histories_in_which_regions_are_merged_and_split_are_linearizable_and_lose_nothing() {
    merging_histories(FEW_SEEDS);
}

#[test]
#[ignore = "long"]
fn many_histories_with_merges_are_linearizable() {
    merging_histories(SEEDS);
}

fn merging_histories(count: u64) {
    let mut totals = BTreeMap::<&str, usize>::new();
    for seed in seeds(count) {
        let chaos = Chaos { merges: true, ..Chaos::new(seed, Writers::Hasty) };
        let counts = live(chaos).unwrap_or_else(|violation| panic!("{violation}"));
        for (what, count) in counts {
            *totals.entry(what).or_default() += count;
        }
    }
    println!("{totals:?}");
    let merged = totals.get("regions merged").copied().unwrap_or(0);
    assert!(merged > 0 || seeds(count).count() == 1, "no merge came to its end: {totals:?}");
}

#[test]
fn no_history_makes_a_replica_appear_corrupt() {
    checked_histories(FEW_SEEDS / 2);
}

#[test]
#[ignore = "long"]
fn none_of_many_histories_makes_a_replica_appear_corrupt() {
    checked_histories(20);
}

fn checked_histories(count: u64) {
    let mut compared = 0;
    for seed in seeds(count) {
        let mut chaos = Chaos::new(seed, Writers::Retrying);
        let mut checks = Vec::new();
        for action in 0..ACTIONS {
            chaos.act();
            if action % 8 == 0 {
                let region = chaos.cluster.region_of(name(action / 8 % KEYS).as_bytes()).id;
                // All but its leader refuse.
                for store in chaos.cluster.running() {
                    checks.extend(chaos.cluster.store(store).handle.check_region(region).start());
                }
            }
        }
        if let Err(violation) = chaos.conclude() {
            panic!("{violation}");
        }
        let found = checks.iter_mut().filter_map(|check| check.try_recv().ok()?.ok());
        for found in found {
            assert!(found.worst() <= Finding::Missing, "seed {seed}: {found:?}");
            compared += 1;
        }
    }
    println!("{compared} checks");
    assert!(compared > 0, "no check came to its end");
}

#[test]
fn the_same_histories_without_tags_lose_writes_that_were_acknowledged() {
    let found = (0..20).filter_map(|seed| history(seed, Writers::Careless).err()).count();
    assert!(found >= 5, "only {found} of 20 histories showed it");
}
