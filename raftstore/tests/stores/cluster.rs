//! A cluster of stores that one thread drives.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use esker_engine::{Cf, EngineOptions, Environment, KvEngine, LogEngine, MemoryEnv};
use esker_model::{
    Clock, Epoch, KeyRange, LogIndex, NewRegion, Peer, PeerChange, PeerId, PeerLocation, Region,
    RegionId, Role, StoreId, Time,
};
use esker_raftstore::envelope::Address;
use esker_raftstore::state::bootstrap_region;
use esker_raftstore::{
    Admin, AdminResult, DiskSpace, Envelope, Mutation, Parts, ReceivedSnapshot, RegionSnapshot,
    RegionSnapshotSource, RegionStatus, ReplicaRole, RequestContext, RequestError,
    ResponseReceiver, SnapshotReceiver, Store, StoreConfig, WriteResult, WriteTag,
};
use tokio::sync::oneshot::error::TryRecvError;

use crate::test_outbox::Sent;

/// A clock that moves when the test says so.
#[derive(Default)]
pub struct VirtualClock(AtomicU64);

impl Clock for VirtualClock {
    fn now(&self) -> Time {
        Time(self.0.load(Ordering::SeqCst))
    }

    fn wall_ms(&self) -> u64 {
        self.now().millis_since(Time(0))
    }
}

/// A machine's clock, which is behind the virtual one by the time that it has stood still.
struct MachineClock {
    virtual_clock: Arc<VirtualClock>,
    lost_nanos: AtomicU64,
}

impl Clock for MachineClock {
    fn now(&self) -> Time {
        Time(self.virtual_clock.now().0 - self.lost_nanos.load(Ordering::SeqCst))
    }

    fn wall_ms(&self) -> u64 {
        self.virtual_clock.wall_ms()
    }
}

/// One simulated machine: a disk that outlives its store.
pub struct Machine {
    pub id: StoreId,
    env: MemoryEnv,
    clock: Arc<MachineClock>,
    pub store: Option<Store>,
    pub sent: Arc<Sent>,
    /// The disk completes no log write while it is stuck.
    pub stuck_disk: bool,
    /// Committed entries wait, as if the apply worker were slow.
    pub stuck_apply: bool,
    /// Snapshots are not put in place, and no data of regions is removed.
    pub stuck_installer: bool,
    /// This worker gets no turns.
    pub hung_worker: Option<usize>,
    /// Its process is suspended. What is sent to it waits.
    pub frozen: bool,
    pub unread: Vec<Envelope>,
    /// The disk's free space, in tests that need it.
    pub space: Option<DiskSpace>,
}

pub struct Cluster {
    pub clock: Arc<VirtualClock>,
    pub machines: BTreeMap<StoreId, Machine>,
    /// The broken links, each a directed pair of stores.
    pub broken_links: BTreeSet<(StoreId, StoreId)>,
    /// Selects the messages that are lost on links that work.
    is_lost: Box<dyn Fn(&Envelope) -> bool>,
    pub config: StoreConfig,
    next_id: u64,
    pub snapshots_carried: usize,
    /// The regions whose snapshots are delayed in flight.
    pub slow_snapshots: BTreeSet<RegionId>,
    /// Whether the files of snapshots are lost when they have been received.
    pub lost_files: bool,
    /// The corruptions that the next snapshots suffer in flight.
    pub corruption: VecDeque<Corruption>,
    /// A record of the delivered messages, if the test has enabled it.
    pub carried: Option<Vec<Envelope>>,
}

/// A corruption of a snapshot in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Corruption {
    /// A block does not arrive.
    Missing,
    /// Two blocks arrive in the wrong order.
    OutOfOrder,
    /// The last block is truncated.
    Truncated,
}

/// Receives a snapshot and returns its files, or `None` if it is aborted or found to be corrupt.
fn receive(
    mut receiver: SnapshotReceiver,
    source: &mut RegionSnapshotSource,
    corruption: Option<Corruption>,
) -> Option<ReceivedSnapshot> {
    let mut blocks = Vec::new();
    while let Some(block) = source.next_block().ok()? {
        blocks.push(block);
    }
    let pairs: u64 = blocks.iter().map(|block| block.count).sum();
    match corruption {
        None => {}
        Some(Corruption::Missing) => drop(blocks.remove(0)),
        Some(Corruption::OutOfOrder) => blocks.swap(0, 1),
        Some(Corruption::Truncated) => {
            let last = blocks.last_mut()?;
            last.pairs.truncate(last.pairs.len() - 1);
        }
    }
    for block in blocks {
        receiver.block(block.cf, block.pairs).ok()?;
    }
    let files = receiver.finish().ok()?;
    // The transport compares the numbers of pairs, too.
    if files.pairs() != pairs {
        files.discard();
        return None;
    }
    Some(files)
}

pub fn config() -> StoreConfig {
    StoreConfig {
        workers: 2,
        apply_workers: 2,
        // A test decides when entries are applied.
        inline_apply: 0,
        // A test also decides when writes are proposed.
        round_timeout: Duration::ZERO,
        log_gc_interval: Duration::from_secs(1),
        log_gc_threshold: 20,
        log_gc_max_lag: 50,
        flush_after: Duration::from_secs(2),
        flush_files_after: Duration::from_secs(1),
        // A test has no executor that would wait for a confirmation round. See `confirm.rs`.
        lease_reads: true,
        seed: 42,
        ..StoreConfig::default()
    }
}

pub const TICK: Duration = Duration::from_millis(20);

impl Cluster {
    /// Stores 1 to `stores`; region 1 lives on the first alone.
    pub fn new(stores: u64) -> Self {
        Cluster::with(stores, config())
    }

    pub fn with(stores: u64, config: StoreConfig) -> Self {
        let clock = Arc::new(VirtualClock(AtomicU64::new(1_000_000_000)));
        let mut cluster = Cluster {
            clock,
            machines: BTreeMap::new(),
            broken_links: BTreeSet::new(),
            is_lost: Box::new(|_| false),
            config,
            next_id: 100,
            snapshots_carried: 0,
            slow_snapshots: BTreeSet::new(),
            lost_files: false,
            corruption: VecDeque::new(),
            carried: None,
        };
        for id in 1..=stores {
            let id = StoreId(id);
            let machine = Machine {
                id,
                env: MemoryEnv::new(),
                clock: Arc::new(MachineClock {
                    virtual_clock: cluster.clock.clone(),
                    lost_nanos: 0.into(),
                }),
                store: None,
                sent: Arc::default(),
                stuck_disk: false,
                stuck_apply: false,
                stuck_installer: false,
                hung_worker: None,
                frozen: false,
                unread: Vec::new(),
                space: None,
            };
            cluster.machines.insert(id, machine);
            if id.0 == 1 {
                let (kv, log) = cluster.engines(id);
                let first = Region {
                    id: RegionId(1),
                    range: KeyRange::all(),
                    epoch: Epoch::FIRST,
                    peers: vec![peer(2, 1)],
                };
                bootstrap_region(&kv, &log, StoreId(1), &first).unwrap();
                kv.close_like_a_crash();
            }
            cluster.start(id);
        }
        cluster
    }

    /// Opens the engines of a store that is not running.
    pub fn engines(&self, id: StoreId) -> (KvEngine, LogEngine) {
        let options = EngineOptions::in_memory(self.machines[&id].env.clone());
        assert!(matches!(options.environment, Environment::Memory(_)));
        let kv = KvEngine::open(Path::new("/kv"), &options).unwrap();
        let log = LogEngine::open(Path::new("/log"), &options).unwrap();
        (kv, log)
    }

    pub fn start(&mut self, id: StoreId) {
        let (kv, log) = self.engines(id);
        let machine = self.machines.get_mut(&id).unwrap();
        assert!(machine.store.is_none(), "store {id} runs already");
        machine.sent = Arc::default();
        let store = Store::open(Parts {
            store: id,
            kv,
            log,
            snapshots: "/snap".into(),
            config: StoreConfig { seed: self.config.seed ^ id.0, ..self.config.clone() },
            outbox: machine.sent.clone(),
            clock: machine.clock.clone(),
        })
        .unwrap();
        machine.store = Some(store);
    }

    /// Ends a store as a power failure would: log writes that were not done, and
    /// everything that the key-value engine held in memory, are lost.
    pub fn crash(&mut self, id: u64) {
        let machine = self.machines.get_mut(&StoreId(id)).unwrap();
        machine.stuck_disk = false;
        machine.stuck_apply = false;
        machine.stuck_installer = false;
        machine.sent = Arc::default();
        let store = machine.store.take().unwrap();
        let kv = store.handle.engine().clone();
        drop(store);
        kv.close_like_a_crash();
    }

    /// Crashes a store and starts it again.
    pub fn restart(&mut self, id: u64) {
        self.crash(id);
        self.start(StoreId(id));
    }

    /// Runs turns and delivers messages until nothing is left to do.
    pub fn settle(&mut self) {
        while self.step() {}
    }

    /// One turn of every part, then everything sent is delivered.
    pub fn step(&mut self) -> bool {
        let mut busy = false;
        for machine in self.machines.values_mut().filter(|machine| !machine.frozen) {
            let Some(store) = &mut machine.store else { continue };
            for (number, worker) in store.workers.iter_mut().enumerate() {
                if machine.hung_worker != Some(number) {
                    busy |= worker.turn_if_due(&*machine.clock).unwrap();
                }
            }
            if !machine.stuck_disk {
                busy |= store.log_writer.turn().unwrap();
            }
            if !machine.stuck_apply {
                for applier in &mut store.appliers {
                    busy |= applier.turn().unwrap();
                }
            }
            busy |= !machine.stuck_installer && store.installer.turn().unwrap();
            busy |= store.flusher.turn(self.clock.now()).unwrap();
            busy |= store.reclaimer.turn(self.clock.now()).unwrap();
            busy |= store.size_scanner.turn().unwrap();
            busy |= store.usage_checker.turn().unwrap();
            busy |= store.checker.turn().unwrap();
            busy |= !machine.stuck_disk && store.fetcher.turn();
        }
        busy | self.deliver()
    }

    fn deliver(&mut self) -> bool {
        let ids: Vec<StoreId> = self.machines.keys().copied().collect();
        let mut busy = false;
        for from in ids {
            let sent = self.machines[&from].sent.clone();
            for message in sent.take_messages() {
                busy = true;
                if let Some(carried) = &mut self.carried {
                    carried.push(message.clone());
                }
                let to = message.address.to.store;
                if self.reachable(from, to).is_none() || (self.is_lost)(&message) {
                    continue;
                }
                let machine = self.machines.get_mut(&to).unwrap();
                match &machine.store {
                    Some(store) if !machine.frozen => {
                        store.handle.raft_message(message.into_wire());
                    }
                    _ => machine.unread.push(message),
                }
            }
            for (message, mut source) in sent.take_snapshots(&self.slow_snapshots) {
                busy = true;
                let Address { region, to, .. } = message.address;
                let corruption = self.corruption.pop_front();
                let delivered = match self.reachable(from, to.store) {
                    Some(store) => {
                        let stem = format!("{region}-{}-{}", source.meta.term, source.meta.index);
                        let kv = store.handle.engine().clone();
                        let receiver = SnapshotReceiver::new(kv, Path::new("/snap"), stem);
                        receive(receiver, &mut source, corruption).is_some_and(|mut files| {
                            if self.lost_files {
                                let directory = Path::new("/snap");
                                let lost = ReceivedSnapshot::from_record(directory, "lost:0");
                                files = lost.unwrap();
                            }
                            store.handle.snapshot_received(message.into_wire(), files).is_ok()
                        })
                    }
                    None => false,
                };
                self.snapshots_carried += usize::from(delivered);
                drop(source);
                if let Some(store) = &self.machines[&from].store {
                    store.handle.snapshot_sent(region, to.id, delivered);
                }
            }
        }
        busy
    }

    fn reachable(&self, from: StoreId, to: StoreId) -> Option<&Store> {
        if self.broken_links.contains(&(from, to)) {
            return None;
        }
        self.machines.get(&to).and_then(|machine| machine.store.as_ref())
    }

    /// Lets time pass for all but this store, whose clock stands still. What is sent to it is lost.
    pub fn pause_machine(&mut self, id: u64, time: Duration) {
        self.machines.get_mut(&StoreId(id)).unwrap().frozen = true;
        self.run(time);
        let machine = self.machines.get_mut(&StoreId(id)).unwrap();
        machine.clock.lost_nanos.fetch_add(time.as_nanos().try_into().unwrap(), Ordering::SeqCst);
        machine.unread.clear();
        machine.frozen = false;
    }

    /// Lets time pass.
    pub fn run(&mut self, time: Duration) {
        let mut left = time;
        self.settle();
        while left > Duration::ZERO {
            let step = TICK.min(left);
            self.clock.0.fetch_add(u64::try_from(step.as_nanos()).unwrap(), Ordering::SeqCst);
            left -= step;
            for machine in self.machines.values() {
                if let (Some(store), Some(space)) = (&machine.store, machine.space) {
                    store.handle.observe_space(space);
                }
            }
            self.settle();
        }
    }

    /// Describes every store's view of every region, to help diagnose a failed test.
    pub fn describe(&mut self) -> String {
        use std::fmt::Write;
        let mut text = String::new();
        for store in self.running() {
            for descriptor in self.store(store).handle.delegates().descriptors() {
                let Some(status) = self.status(store, descriptor.id.0) else { continue };
                let peers: Vec<String> = descriptor
                    .peers
                    .iter()
                    .map(|peer| {
                        let kind = if peer.witness { "witness " } else { "" };
                        format!("{}@{} {kind}{:?}", peer.id, peer.store, peer.role)
                    })
                    .collect();
                let epoch = descriptor.epoch;
                let _ = writeln!(
                    text,
                    "store {store} region {} {:?} epoch {} {} term {} leader {:?} log {}..{} commit {} applied {} peers {} {:?}",
                    descriptor.id,
                    descriptor.range,
                    epoch,
                    status.role.name(),
                    status.term,
                    status.leader,
                    status.first,
                    status.last,
                    status.commit,
                    status.applied,
                    peers.join(", "),
                    status.progress,
                );
            }
        }
        text
    }

    /// Advances the time until `holds` returns true.
    #[track_caller]
    pub fn run_until(&mut self, what: &str, mut holds: impl FnMut(&mut Self) -> bool) {
        const TIMEOUT: u32 = 3000;
        self.settle();
        for _ in 0..TIMEOUT {
            if holds(self) {
                return;
            }
            self.run(TICK);
        }
        let state = self.describe();
        panic!(
            "{} s of virtual time were not enough for: {what}\n{state}",
            (TICK * TIMEOUT).as_secs()
        );
    }

    /// Cuts a store off from all others, in both directions.
    pub fn isolate(&mut self, id: u64) {
        for other in 1..=self.machines.len() as u64 {
            if other != id {
                self.broken_links.insert((StoreId(id), StoreId(other)));
                self.broken_links.insert((StoreId(other), StoreId(id)));
            }
        }
    }

    /// The network loses these messages from now on, and no others.
    pub fn lose(&mut self, is_lost: impl Fn(&Envelope) -> bool + 'static) {
        self.is_lost = Box::new(is_lost);
    }

    /// The network carries everything again.
    pub fn heal(&mut self) {
        self.broken_links.clear();
        self.lose(|_| false);
    }

    pub fn store(&self, id: u64) -> &Store {
        self.machines[&StoreId(id)].store.as_ref().expect("the store runs")
    }

    pub fn region_on(&self, store: u64, region: u64) -> Option<Region> {
        let store = self.machines[&StoreId(store)].store.as_ref()?;
        store
            .handle
            .delegates()
            .get(RegionId(region))
            .map(|delegate| (*delegate.descriptor()).clone())
    }

    /// The region that holds `key`, according to the store with the newest descriptor.
    pub fn region_of(&self, key: &[u8]) -> Region {
        self.machines
            .values()
            .filter_map(|machine| machine.store.as_ref())
            .flat_map(|store| store.handle.delegates().descriptors())
            .filter(|region| region.contains(key))
            .max_by_key(|region| (region.epoch.version, region.epoch.conf_ver))
            .map(|region| (*region).clone())
            .expect("every key is in a region")
    }

    pub fn status(&mut self, store: u64, region: u64) -> Option<RegionStatus> {
        let mut response = self.store(store).handle.status(RegionId(region)).start().unwrap();
        self.settle();
        response.try_recv().ok()?.ok()
    }

    /// The store that leads a region in the highest term.
    pub fn leader(&mut self, region: u64) -> Option<u64> {
        let ids: Vec<u64> = self.running();
        ids.into_iter()
            .filter_map(|id| Some((id, self.status(id, region)?)))
            .filter(|(_, status)| status.role == ReplicaRole::Leader)
            .max_by_key(|(_, status)| status.term)
            .map(|(id, _)| id)
    }

    pub fn running(&self) -> Vec<u64> {
        let runs = |machine: &&Machine| machine.store.is_some() && !machine.frozen;
        self.machines.values().filter(runs).map(|machine| machine.id.0).collect()
    }

    #[track_caller]
    pub fn await_leader(&mut self, region: u64) -> u64 {
        let mut found = None;
        self.run_until(&format!("a leader of region {region}"), |cluster| {
            found = cluster.leader(region);
            found.is_some()
        });
        found.unwrap()
    }

    pub fn context(region: &Region) -> RequestContext {
        RequestContext { epoch: region.epoch, ..RequestContext::default() }
    }

    pub fn put_of(key: &str, value: &str) -> Mutation {
        Mutation::Put { cf: Cf::Default, key: bytes(key), value: bytes(value) }
    }

    pub fn start_put(
        &self,
        store: u64,
        region: &Region,
        key: &str,
        value: &str,
    ) -> Result<ResponseReceiver<WriteResult>, RequestError> {
        self.start_put_with(store, region, Self::context(region), key, value)
    }

    pub fn start_put_with(
        &self,
        store: u64,
        region: &Region,
        context: RequestContext,
        key: &str,
        value: &str,
    ) -> Result<ResponseReceiver<WriteResult>, RequestError> {
        let mutations = vec![Self::put_of(key, value)];
        self.store(store).handle.write(region.id, context, mutations).start()
    }

    /// A write tag of the test's only client.
    pub fn tag(&self, sequence: u64, horizon: LogIndex) -> WriteTag {
        let now_s = self.clock.wall_s();
        WriteTag { client: 1, sequence, horizon, now_s }
    }

    /// Writes a pair through the current leader, retrying like a client until it is acknowledged.
    #[track_caller]
    pub fn put(&mut self, key: &str, value: &str) {
        self.acknowledged(key, Self::put_of(key, value));
    }

    #[track_caller]
    pub fn delete(&mut self, key: &str) {
        self.acknowledged(key, Mutation::Delete { cf: Cf::Default, key: bytes(key) });
    }

    #[track_caller]
    fn acknowledged(&mut self, key: &str, mutation: Mutation) {
        let mut last = None;
        for _ in 0..500 {
            let region = self.region_of(key.as_bytes());
            if let Some(leader) = self.leader(region.id.0) {
                let mutations = vec![mutation.clone()];
                let context = Self::context(&region);
                let handle = self.store(leader).handle.clone();
                let mut response = handle.write(region.id, context, mutations).start().unwrap();
                for _ in 0..100 {
                    self.settle();
                    match response.try_recv() {
                        Ok(Ok(_)) => return,
                        Ok(Err(error)) => {
                            last = Some(error);
                            break;
                        }
                        Err(TryRecvError::Empty) => self.run(TICK),
                        Err(TryRecvError::Closed) => break,
                    }
                }
            }
            self.run(TICK);
        }
        panic!("the write of {key} was never acknowledged; the last refusal: {last:?}");
    }

    pub fn start_read(
        &self,
        store: u64,
        region: &Region,
        context: RequestContext,
    ) -> ResponseReceiver<RegionSnapshot> {
        self.store(store).handle.snapshot(region.id, context).start().unwrap()
    }

    /// Reads a key from the current leader.
    #[track_caller]
    pub fn get(&mut self, key: &str) -> Option<String> {
        for _ in 0..500 {
            let region = self.region_of(key.as_bytes());
            if let Some(leader) = self.leader(region.id.0) {
                let mut response = self.start_read(leader, &region, Self::context(&region));
                self.settle();
                if let Ok(Ok(snapshot)) = response.try_recv() {
                    return value(&snapshot, key);
                }
            }
            self.run(TICK);
        }
        panic!("no read of {key} was ever served\n{}", self.describe());
    }

    /// Reads a key directly from a store's engine, whatever the replica's role.
    pub fn local(&self, store: u64, key: &str) -> Option<String> {
        let stored = self.store(store).handle.engine().get(Cf::Default, key.as_bytes()).unwrap();
        stored.map(|stored| String::from_utf8(stored).unwrap())
    }

    /// All pairs that a replica holds.
    pub fn contents(&self, store: u64) -> BTreeMap<String, String> {
        let mut iter = self.store(store).handle.engine().snapshot().iter(Cf::Default, b"", None);
        iter.seek_to_first();
        let mut pairs = BTreeMap::new();
        while iter.valid().unwrap() {
            let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
            pairs.insert(text(iter.key()), text(iter.value()));
            iter.next();
        }
        pairs
    }

    /// Sends an admin command to the region's leader, retrying until it takes effect.
    #[track_caller]
    pub fn admin(&mut self, region: u64, admin: &Admin) -> AdminResult {
        let mut last = None;
        for _ in 0..300 {
            if let Some(leader) = self.leader(region) {
                let epoch = self.region_on(leader, region).unwrap().epoch;
                let handle = self.store(leader).handle.clone();
                let mut response =
                    handle.admin(RegionId(region), epoch, admin.clone()).start().unwrap();
                for _ in 0..100 {
                    self.settle();
                    match response.try_recv() {
                        Ok(Ok(result)) => return result,
                        Ok(Err(error)) => {
                            last = Some(error);
                            break;
                        }
                        Err(TryRecvError::Empty) => self.run(TICK),
                        Err(TryRecvError::Closed) => break,
                    }
                }
            }
            self.run(TICK);
        }
        panic!("{admin:?} of region {region} never took effect; the last refusal: {last:?}");
    }

    pub fn allocate(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id
    }

    /// Adds a replica as a learner and then promotes it, as placement does.
    #[track_caller]
    pub fn add_replica(&mut self, region: u64, store: u64) -> Peer {
        let location = PeerLocation { peer: PeerId(self.allocate()), store: StoreId(store) };
        self.admin(region, &Admin::ChangePeers(vec![PeerChange::AddLearner(location)]));
        self.run_until("the learner has caught up", |cluster| {
            let Some(leader) = cluster.leader(region) else { return false };
            let Some(status) = cluster.status(leader, region) else { return false };
            status.progress.iter().any(|p| p.peer == location.peer && p.matched >= status.applied)
        });
        self.admin(region, &Admin::ChangePeers(vec![PeerChange::AddVoter(location)]));
        location.with(Role::Voter)
    }

    /// Adds a witness in one step, because it has no data to catch up on.
    #[track_caller]
    pub fn add_witness(&mut self, region: u64, store: u64) -> Peer {
        let witness = Peer::witness(PeerId(self.allocate()), StoreId(store));
        self.admin(region, &Admin::ChangePeers(vec![PeerChange::AddWitness(witness.into())]));
        witness
    }

    /// A cluster of `stores` stores, with region 1 on the first `replicas` of them.
    pub fn with_replicas(stores: u64, replicas: u64) -> Self {
        let mut cluster = Cluster::new(stores);
        cluster.await_leader(1);
        for store in 2..=replicas {
            cluster.add_replica(1, store);
        }
        cluster
    }

    /// Region 1 on stores 1, 2 and 3, led by `store`.
    pub fn led_by(store: u64) -> Self {
        let mut cluster = Cluster::replicated();
        cluster.transfer(1, store);
        cluster
    }

    /// Region 1 on stores 1, 2 and 3, led by store 1. Every replica has applied `a` = `1`.
    pub fn seeded() -> Self {
        let mut cluster = Cluster::led_by(1);
        cluster.put("a", "1");
        cluster.await_agreement(&[1, 2, 3]);
        cluster
    }

    /// Region 1 on stores 1, 2 and 3.
    pub fn replicated() -> Self {
        Cluster::replicated_with(config())
    }

    pub fn replicated_with(config: StoreConfig) -> Self {
        let mut cluster = Cluster::with(3, config);
        cluster.await_leader(1);
        cluster.add_replica(1, 2);
        cluster.add_replica(1, 3);
        cluster
    }

    #[track_caller]
    pub fn split(&mut self, region: u64, keys: &[&str]) -> Vec<Region> {
        let leader = self.await_leader(region);
        let peers = self.region_on(leader, region).unwrap().peers.len();
        let regions = keys
            .iter()
            .map(|_| NewRegion {
                id: RegionId(self.allocate()),
                peers: (0..peers).map(|_| PeerId(self.allocate())).collect(),
            })
            .collect();
        let keys = keys.iter().map(|key| bytes(key)).collect();
        self.admin(region, &Admin::Split { keys, regions }).regions
    }

    #[track_caller]
    pub fn transfer(&mut self, region: u64, to: u64) {
        self.run_until(&format!("store {to} leads region {region}"), |cluster| {
            let Some(leader) = cluster.leader(region) else { return false };
            if leader == to {
                return true;
            }
            let descriptor = cluster.region_on(leader, region).unwrap();
            let target = descriptor.peer_on(StoreId(to)).unwrap().id;
            let handle = cluster.store(leader).handle.clone();
            let asked = Admin::TransferLeader(Some(target));
            let _ = handle.admin(RegionId(region), descriptor.epoch, asked).start();
            false
        });
    }

    /// Runs until the given stores hold the same data.
    #[track_caller]
    pub fn await_agreement(&mut self, stores: &[u64]) {
        self.run_until("the replicas hold the same", |cluster| {
            let first = cluster.contents(stores[0]);
            stores[1..].iter().all(|store| cluster.contents(*store) == first)
        });
    }
}

pub fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

pub fn peer(id: u64, store: u64) -> Peer {
    Peer::voter(PeerId(id), StoreId(store))
}

pub fn value(snapshot: &RegionSnapshot, key: &str) -> Option<String> {
    let stored = snapshot.get(Cf::Default, key.as_bytes()).unwrap();
    stored.map(|stored| String::from_utf8(stored).unwrap())
}
