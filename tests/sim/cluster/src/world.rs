//! The simulated world: the machines, their environment and virtual time. It injects the faults.

use std::collections::BTreeMap;
use std::future::Future;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use esker_model::{PeerChange, PeerId, PeerLocation, Region, RegionId, Role as PeerRole, StoreId};
use esker_node::store::store_slot::StoreSlot;
use esker_raftstore::StoreHandle;
use parking_lot::Mutex;
use rand::{RngExt as _, SeedableRng as _, seq::SliceRandom as _};
use rand_chacha::ChaCha8Rng;
use tokio::time::Instant;

use crate::clock::MachineClock;
use crate::disk::{Crash, Disk};
use crate::fault::Fault;
use crate::full_disk;
use crate::history::{History, short};
use crate::journal::Journal;
use crate::machine::{Machine, Role, Stalls};
use crate::network::{Host, Network};
use crate::paused_leader;
use crate::plan::{Limits, MAX_STORES, Plan};
use crate::wal_fault::WalFault;
use crate::wire::{Leaders, PacketContent, Wire};

/// How often the parts of the stores get a turn.
pub const TICK: Duration = Duration::from_millis(5);

/// The state that all machines and clients share.
#[derive(Clone)]
pub struct Environment {
    pub journal: Journal,
    pub network: Network,
    pub wire: Arc<Mutex<Wire>>,
    pub hosts: Arc<Mutex<BTreeMap<StoreId, Host>>>,
    /// The leaders of the data regions.
    pub leaders: Arc<Mutex<Leaders>>,
    /// The leader of the placement driver's own region.
    pub member_leaders: Arc<Mutex<Leaders>>,
    /// The services of the stores that currently respond.
    pub store_slots: Arc<Mutex<BTreeMap<Host, Arc<StoreSlot>>>>,
    /// The addresses of the placement driver's members.
    pub members: Vec<String>,
    pub history: Arc<Mutex<History>>,
    pub transactions: Arc<Mutex<esker_histories::History>>,
    /// The directory that holds all disks. It differs between runs, so it must not appear in the
    /// trace.
    pub root: PathBuf,
    /// Whether the plan has observers, whose services the machines then serve.
    pub observers: bool,
    /// `None` until an actor takes backups.
    pub backups: Arc<Mutex<Option<crate::backup::Backups>>>,
}

pub struct World {
    pub env: Environment,
    pub machines: BTreeMap<Host, Machine>,
    rng: ChaCha8Rng,
    /// The origin of all clocks, including those of machines that are added later.
    began: Instant,
    members: u32,
    stores: u32,
    limits: Limits,
    /// The keys of the transactional positions, which follow the raw ones.
    further_positions: Vec<Bytes>,
    /// The fewest voters that a region must have for the operator to remove one.
    least_voters: usize,
    /// Performs the plan's administrative actions.
    operator: crate::operator::Operator,
    /// A WAL fault that waits until the cluster can afford to lose that store, and the store's
    /// downtime.
    pending_wal_fault: Option<(Host, WalFault, Duration)>,
}

impl World {
    pub fn new(plan: &Plan, root: &Path, journal: Journal) -> std::io::Result<World> {
        let rng = ChaCha8Rng::seed_from_u64(plan.seed ^ 0x5eed);
        let began = Instant::now();
        let members = (0..plan.members).map(Host::member).map(member_address).collect();
        let env = Environment {
            journal,
            network: Network::new(plan.seed ^ 0x0e70, plan.quality),
            wire: Arc::default(),
            hosts: Arc::default(),
            leaders: Arc::default(),
            member_leaders: Arc::default(),
            store_slots: Arc::default(),
            members,
            history: Arc::new(Mutex::new(History::new(plan.positions))),
            transactions: Arc::default(),
            root: root.to_owned(),
            observers: plan.observers,
            backups: Arc::default(),
        };
        let operator = crate::operator::Operator::new(&env);
        // Losing a disk while a region has only two voters could lose data.
        let least_voters = if plan.loses_disks() { 4 } else { 3 };
        let mut world = World {
            env,
            machines: BTreeMap::new(),
            rng,
            began,
            members: 0,
            stores: 0,
            limits: plan.limits,
            further_positions: if plan.is_serializable {
                crate::transactions::program_positions()
            } else {
                crate::transactions::positions(&plan.workloads)
            },
            least_voters,
            operator,
            pending_wal_fault: None,
        };
        for number in 1..=u64::from(plan.members) {
            world.add_member(Some(number))?;
        }
        for _ in 0..plan.stores {
            world.add_store()?;
        }
        Ok(world)
    }

    /// Adds a machine for a placement member: an initial member if it has a number, or else one
    /// that waits to be added.
    pub fn add_member(&mut self, number: Option<u64>) -> std::io::Result<Host> {
        let host = Host::member(self.members);
        self.members += 1;
        self.add(host, member_address(host), Role::Member(number))?;
        Ok(host)
    }

    fn add_store(&mut self) -> std::io::Result<()> {
        let host = Host::store(self.stores);
        self.stores += 1;
        self.add(host, format!("{host}:20160"), Role::Store)
    }

    fn add(&mut self, host: Host, address: String, role: Role) -> std::io::Result<()> {
        let disk = Disk::new(self.env.root.join(host.to_string()))?;
        self.env.network.watch_power(host, disk.power());
        let clock = clock(self.began, &mut self.rng);
        let machine = Machine::new(host, address, role, disk, clock, self.limits);
        self.machines.insert(host, machine);
        Ok(())
    }

    /// Lets time pass until the future is ready.
    pub async fn drive<F: Future>(&mut self, future: F) -> F::Output {
        let mut future = pin!(future);
        loop {
            tokio::select! {
                biased;
                output = &mut future => return output,
                () = tokio::time::sleep(TICK) => self.tick(),
            }
        }
    }

    fn tick(&mut self) {
        self.deliver();
        if let Some((host, fault, down)) = self.pending_wal_fault
            && self.can_lose(host)
            && let Some(machine) = self.machines.get_mut(&host)
        {
            self.pending_wal_fault = None;
            machine.corrupt_wal(&self.env, &mut self.rng, fault, down);
        }
        let mut hosts: Vec<Host> = self.machines.keys().copied().collect();
        hosts.shuffle(&mut self.rng);
        for host in hosts {
            let Some(machine) = self.machines.get_mut(&host) else { continue };
            machine.turn(&self.env, &mut self.rng);
            let responds = self.env.network.suspended_until(host).is_none();
            let mut store_slots = self.env.store_slots.lock();
            if machine.is_store() && responds {
                store_slots.insert(host, machine.store_slot.clone());
            } else {
                store_slots.remove(&host);
            }
        }
    }

    fn deliver(&mut self) {
        let due = self.env.wire.lock().due(Instant::now());
        for mut packet in due {
            let there = self.env.hosts.lock().get(&packet.to).copied();
            let waits = there.and_then(|there| self.env.network.suspended_until(there));
            let is_frozen = there.is_some_and(|there| self.machines[&there].clock.is_frozen());
            if let Some(until) = waits.filter(|_| !is_frozen) {
                // The receiver's kernel buffers the packet until the process resumes.
                self.env.wire.lock().put(until, packet);
                continue;
            }
            let delivered = there.is_some_and(|there| {
                !is_frozen
                    && self.env.network.arrives(packet.from, there)
                    && self.machines[&there].receive(&mut packet)
            });
            if matches!(packet.content, PacketContent::Snapshot(..))
                && let Some(sender) = self.machines.get(&packet.from)
            {
                sender.snapshot_sent(&packet, delivered);
            }
        }
    }

    /// The stores that run.
    pub fn running(&self) -> impl Iterator<Item = (Host, &StoreHandle)> {
        self.machines
            .values()
            .filter(|machine| machine.is_store())
            .filter_map(|machine| Some((machine.host, &machine.on()?.store.handle)))
    }

    /// Every region, as its newest replica knows it.
    pub fn regions(&self) -> BTreeMap<RegionId, Arc<Region>> {
        let age = |region: &Region| (region.epoch.version, region.epoch.conf_ver);
        let mut newest: BTreeMap<RegionId, Arc<Region>> = BTreeMap::new();
        for region in self.running().flat_map(|(_, store)| store.delegates().descriptors()) {
            let known = newest.entry(region.id).or_insert_with(|| region.clone());
            if age(&region) > age(known) {
                *known = region;
            }
        }
        newest
    }

    /// The running stores without a replica of the region.
    fn free_stores(&self, region: &Region) -> Vec<StoreId> {
        let stores = self.running().map(|(_, store)| store.store_id());
        stores.filter(|store| region.peer_on(*store).is_none()).collect()
    }

    /// The key at a position, as regions know it.
    fn key_at(&self, position: usize) -> Bytes {
        let mut history = self.env.history.lock();
        match position.checked_sub(history.positions()) {
            None => history.key(position),
            Some(further) => self.further_positions[further].clone(),
        }
    }

    /// The region at a position, as its newest replica knows it.
    pub fn region_at(&self, position: usize) -> Option<Region> {
        let key = self.key_at(position);
        let region = self
            .running()
            .flat_map(|(_, store)| store.delegates().descriptors())
            .filter(|region| region.contains(&key))
            .max_by_key(|region| (region.epoch.version, region.epoch.conf_ver))?;
        Some((*region).clone())
    }

    /// Crashes a machine, and starts it again after `down`.
    pub fn crash(&mut self, host: Host, crash: Crash, down: Duration) {
        if let Some(machine) = self.machines.get_mut(&host) {
            self.env.journal.count("crashes");
            machine.crash(&self.env, &mut self.rng, crash, down);
        }
    }

    /// Removes a machine permanently.
    pub fn lose(&mut self, host: Host) {
        if let Some(machine) = self.machines.remove(&host) {
            machine.lose_permanently(&self.env);
        }
        self.env.store_slots.lock().remove(&host);
        self.env.hosts.lock().retain(|_, there| *there != host);
    }

    /// Cuts the power of all machines.
    pub fn black_out(&mut self, down: Duration) {
        for machine in self.machines.values_mut() {
            machine.crash(&self.env, &mut self.rng, Crash::Power, down);
        }
    }

    pub fn inject(&mut self, fault: Fault) {
        let env = self.env.clone();
        let now = Instant::now();
        env.journal.trace("fault", fault);
        let until = |ms| now + Duration::from_millis(ms);
        match fault {
            Fault::Crash { host, crash, down_ms } => {
                self.crash(host, crash, Duration::from_millis(down_ms));
            }
            Fault::Blackout { down_ms } => {
                env.journal.count("blackouts");
                self.black_out(Duration::from_millis(down_ms));
            }
            Fault::CutPower { host, syncs } => {
                if let Some(machine) = self.machines.get(&host) {
                    machine.disk().cut_power_after(syncs);
                }
            }
            Fault::Partition { from, to } => {
                env.journal.count("one-way partitions");
                env.network.partition(from, to);
            }
            Fault::Isolate { host } => {
                for other in self.machines.keys().filter(|other| **other != host) {
                    env.network.partition(host, *other);
                    env.network.partition(*other, host);
                }
            }
            Fault::Heal => env.network.heal(),
            Fault::HangUp { host } => env.network.hang_up(host),
            Fault::StallDisk { host, ms } => {
                if let Some(machine) = self.machines.get_mut(&host) {
                    machine.stalls.disk = until(ms);
                }
            }
            Fault::StallApply { host, ms } => {
                if let Some(machine) = self.machines.get_mut(&host) {
                    machine.stalls.apply = until(ms);
                }
            }
            Fault::StallWorkers { host, ms } => {
                if let Some(machine) = self.machines.get_mut(&host) {
                    machine.stalls.workers = until(ms);
                }
            }
            Fault::Flood { host, ms } => {
                if let Some(machine) = self.machines.get_mut(&host) {
                    machine.stalls.flood = until(ms);
                }
            }
            Fault::Suspend { host, ms } => {
                if self.machines.get(&host).is_some_and(|machine| machine.on().is_some()) {
                    env.journal.count("processes suspended");
                    env.network.suspend(host, until(ms));
                }
            }
            Fault::Freeze { host, ms } => {
                if let Some(machine) = self.machines.get(&host).filter(|it| it.on().is_some()) {
                    env.journal.count("clocks frozen");
                    env.network.suspend(host, until(ms));
                    machine.clock.freeze(until(ms));
                    let store_slot = machine.store_slot.clone();
                    tokio::spawn(paused_leader::probe(env.clone(), store_slot, until(ms)));
                }
            }
            Fault::FillDisk { host, ms } => {
                if let Some(machine) = self.machines.get(&host) {
                    env.journal.count("disks full");
                    machine.space.fill(until(ms));
                    tokio::spawn(full_disk::ask(env, host, machine.space.clone()));
                }
            }
            Fault::FailDisk { host } => {
                if let Some(machine) =
                    self.machines.get_mut(&host).filter(|machine| machine.on().is_some())
                {
                    machine.disk().set_failing(true);
                }
            }
            Fault::LoseDisk { host, down_ms } => {
                if self.can_lose(host)
                    && let Some(machine) = self.machines.get_mut(&host)
                {
                    machine.lose_disk(&env, Duration::from_millis(down_ms));
                }
            }
            Fault::CorruptWal { host, fault, down_ms } => {
                self.pending_wal_fault = Some((host, fault, Duration::from_millis(down_ms)));
            }
            Fault::StepClock { host, ahead_ms } => {
                if let Some(machine) = self.machines.get_mut(&host) {
                    machine.clock.set_ahead_ms(ahead_ms);
                }
            }
            Fault::NetworkQuality(quality) => env.network.set_quality(quality),
            Fault::AddStore => {
                if self.stores < MAX_STORES
                    && let Err(error) = self.add_store()
                {
                    env.journal.violated("the simulation works", error.to_string());
                }
            }
            Fault::Split { position } => self.operator.split(self.key_at(position)),
            Fault::Merge { position } => {
                if let Some(region) = self.region_at(position) {
                    self.operator.merge(&region);
                }
            }
            Fault::MoveReplicas { position, choice } => {
                let Some(region) = self.region_at(position) else { return };
                let stores = region.peers.iter().map(|peer| peer.store).cycle();
                let free = self.free_stores(&region).into_iter().take(1 + choice % 2);
                let moves = stores.skip(choice % region.peers.len()).zip(free).collect();
                self.operator.move_replicas(region.id, moves);
            }
            Fault::Transfer { position, choice } => {
                if let Some(region) = self.region_at(position) {
                    let to = region.peers[choice % region.peers.len()];
                    self.operator.transfer(region.id, to.store);
                }
            }
            Fault::AddReplica { position, choice } => self.change(position, |world, region| {
                let free = world.free_stores(region);
                let learner = region.peers.iter().find(|peer| peer.role == PeerRole::Learner);
                match learner {
                    Some(learner) => Some(vec![PeerChange::AddVoter((*learner).into())]),
                    None if free.is_empty() => None,
                    // The operator replaces id 0 with an id from placement.
                    None => {
                        let location =
                            PeerLocation { peer: PeerId(0), store: free[choice % free.len()] };
                        Some(vec![PeerChange::AddLearner(location)])
                    }
                }
            }),
            Fault::RemoveReplica { position, choice } => self.change(position, |world, region| {
                let peer = region.peers[choice % region.peers.len()];
                let voters =
                    region.peers.iter().filter(|peer| peer.role == PeerRole::Voter).count();
                (peer.role == PeerRole::Learner || voters >= world.least_voters)
                    .then(|| vec![PeerChange::Remove(peer.into())])
            }),
            Fault::SwapReplicas { position, choice } => {
                let Some(region) = self.region_at(position) else { return };
                let leaving = region.peers[choice % region.peers.len()];
                if leaving.witness {
                    // A witness cannot be demoted to a learner, which a swap requires.
                    return;
                }
                let free = self.free_stores(&region);
                let learner = region.peers.iter().find(|peer| peer.role == PeerRole::Learner);
                let joining = match learner {
                    Some(learner) => (*learner).into(),
                    None if free.is_empty() => return,
                    None => PeerLocation { peer: PeerId(0), store: free[choice % free.len()] },
                };
                self.operator.swap(region.id, joining, leaving.into());
            }
            Fault::PlaceWitness { position, choice } => self.change(position, |world, region| {
                let free = world.free_stores(region);
                let store = *free.get(choice % free.len().max(1))?;
                let leaving = match region.peers.iter().find(|peer| peer.witness) {
                    Some(witness) => PeerChange::Remove(witness.into()),
                    // Placement removes the replica once it has been demoted.
                    None => {
                        let peer = region.peers[choice % region.peers.len()];
                        PeerChange::AddLearner(peer.into())
                    }
                };
                Some(vec![PeerChange::AddWitness(PeerLocation { peer: PeerId(0), store }), leaving])
            }),
            Fault::Check { position } => {
                if let Some(region) = self.region_at(position) {
                    self.operator.check(region.id);
                }
            }
            Fault::FillLeader { .. }
            | Fault::AlterReplica { .. }
            | Fault::LoseMajority { .. }
            | Fault::PlacementLeader(_) => {
                let what = format!("{fault}, and no scenario checks its outcome");
                env.journal.violated("the simulation works", what);
            }
        }
    }

    fn change(
        &mut self,
        position: usize,
        decide: impl FnOnce(&World, &Region) -> Option<Vec<PeerChange>>,
    ) {
        let Some(region) = self.region_at(position) else { return };
        let Some(changes) = decide(self, &region) else { return };
        self.operator.change(region.id, changes);
    }

    /// Whether all acknowledged writes survive the loss of this disk: each region with a replica on
    /// it has two other voters that run and are up to date.
    fn can_lose(&self, host: Host) -> bool {
        let Some(lost) = self.machines.get(&host).and_then(Machine::on).map(|on| on.id) else {
            return false;
        };
        let running: BTreeMap<StoreId, &StoreHandle> =
            self.running().map(|(_, store)| (store.store_id(), store)).collect();
        if running.len() < self.stores as usize {
            return false;
        }
        self.regions().values().all(|region| {
            let voters: Vec<_> =
                region.peers.iter().filter(|peer| peer.role != PeerRole::Learner).collect();
            let is_steady = region
                .peers
                .iter()
                .all(|peer| matches!(peer.role, PeerRole::Voter | PeerRole::Learner));
            let is_whole = |store: StoreId| {
                running.get(&store).is_some_and(|store| {
                    store
                        .delegates()
                        .get(region.id)
                        .is_some_and(|replica| replica.descriptor().epoch == region.epoch)
                })
            };
            let here = region.peer_on(lost).is_some();
            !here
                || is_steady
                    && voters.len() >= 3
                    && voters.iter().all(|peer| peer.store == lost || is_whole(peer.store))
        })
    }

    /// Ends all faults, and starts the machines that are down.
    pub fn clear_faults(&mut self, plan: &Plan) {
        self.env.journal.trace("fault", "no more");
        self.pending_wal_fault = None;
        self.env.network.heal();
        self.env.network.set_quality(crate::network::Quality {
            delay_ms: plan.quality.delay_ms,
            loss_percent: 0,
        });
        for machine in self.machines.values_mut() {
            machine.stalls = Stalls::none();
            machine.clock.set_ahead_ms(0);
            machine.disk().clear_faults();
            machine.space.free_space();
            self.env.network.resume(machine.host);
            machine.start_now();
        }
    }

    /// What every store knows of every region, for debugging.
    pub async fn describe(&mut self) -> String {
        let mut lines = Vec::new();
        let stores: Vec<StoreHandle> = self.running().map(|(_, store)| store.clone()).collect();
        for store in stores {
            let mut regions = store.delegates().descriptors();
            regions.sort_by_key(|region| region.range.start().clone());
            for region in regions {
                let asked = tokio::time::timeout(Duration::from_secs(1), store.status(region.id));
                let status = match self.drive(asked).await {
                    Ok(Ok(status)) => status,
                    Ok(Err(error)) => {
                        lines.push(format!("store {}: {error}", store.store_id()));
                        continue;
                    }
                    Err(_) => {
                        lines.push(format!("store {} does not respond", store.store_id()));
                        continue;
                    }
                };
                lines.push(format!(
                    "store {} region {} is {} in term {}, leader {:?}, log {}..{} commit {} applied {} {:?}",
                    store.store_id(),
                    region.id,
                    status.role.name(),
                    status.term,
                    status.leader.map(|leader| leader.0),
                    status.first,
                    status.last,
                    status.commit,
                    status.applied,
                    status.progress,
                ));
            }
        }
        for machine in self.machines.values() {
            let Some(on) = machine.on() else {
                lines.push(format!("{} is down", machine.host));
                continue;
            };
            let mut regions = on.store.handle.delegates().descriptors();
            regions.sort_by_key(|region| region.range.start().clone());
            for region in regions {
                let applied = esker_raftstore::state::applied(on.store.handle.engine(), region.id);
                let peers: Vec<String> = region
                    .peers
                    .iter()
                    .map(|peer| {
                        let kind = if peer.witness { "witness " } else { "" };
                        format!("{}@{} {kind}{:?}", peer.id, peer.store, peer.role)
                    })
                    .collect();
                lines.push(format!(
                    "{} store {} region {} [{}, {}) epoch {} lease {} applied {:?} peers {}",
                    machine.host,
                    on.id,
                    region.id,
                    short(region.range.start()),
                    region.range.end().map_or_else(|| "∞".into(), |end| short(end)),
                    region.epoch,
                    on.store.handle.holds_lease(region.id),
                    applied.ok().flatten().map(|applied| applied.index.0),
                    peers.join(", ")
                ));
            }
        }
        lines.join("\n")
    }
}

/// The address of the placement member on `host`.
pub fn member_address(host: Host) -> String {
    format!("{host}:2379")
}

/// A clock that is a little too fast or too slow.
fn clock(began: Instant, rng: &mut ChaCha8Rng) -> MachineClock {
    MachineClock::new(began, rng.random_range(-20_000..=20_000))
}
