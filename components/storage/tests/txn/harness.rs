//! Stores with real threads and in-memory engines, whose leaders change only when a test says so.
//!
//! An election timeout is longer than a test, and [`Stores::elect`] moves the clock past it.
//! Requests and a store's background tasks run on the test's thread, while the test waits for
//! something.

mod endpoint;
mod environment;
mod requests;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

pub use bytes::Bytes;
pub use esker_engine::Cf;
use esker_engine::{EngineOptions, KvEngine, LogEngine, MemoryEnv};
use esker_model::{Epoch, Peer, PeerChange, PeerId, Region, RegionId, StoreId, memcomparable};
use esker_raftstore::state::{bootstrap_region, bounds};
use esker_raftstore::{
    Admin, Parts, RegionStatus, RequestContext, RunningStore, Store, StoreConfig,
};
pub use esker_rpc::proto::kvrpcpb::prewrite_request::PessimisticAction;
pub use esker_rpc::proto::kvrpcpb::write_conflict::Reason;
pub use esker_rpc::proto::kvrpcpb::*;
use esker_storage::{ReadLimits, Storage};
use futures_util::FutureExt;
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinHandle;

pub use self::endpoint::{Endpoint, HasErrors, kind};
pub use self::environment::LinkFault;
use self::environment::{Environment, Link};
pub use self::requests::*;

const ELECTION_TIMEOUT: Duration = Duration::from_secs(20);

/// The timeout for anything that a test waits for. No election starts by itself within it.
const TIMEOUT: Duration = Duration::from_secs(15);

struct Machine {
    running: RunningStore,
    log: LogEngine,
    background_tasks: Option<JoinHandle<()>>,
}

pub struct Stores {
    pub env: Arc<Environment>,
    config: StoreConfig,
    disks: BTreeMap<u64, MemoryEnv>,
    machines: RefCell<BTreeMap<u64, Machine>>,
    runtime: Rc<Runtime>,
}

/// Runs requests and background tasks until a condition holds.
#[track_caller]
fn until(runtime: &Runtime, what: &str, holds: &mut dyn FnMut() -> bool) {
    let began = Instant::now();
    while !holds() {
        assert!(began.elapsed() < TIMEOUT, "it never happens that {what}");
        runtime.block_on(async { tokio::time::sleep(Duration::from_millis(1)).await });
    }
}

impl Stores {
    /// One store with one region, and the endpoint for its requests.
    pub fn one() -> (Stores, Endpoint) {
        Stores::with(1, |_| {})
    }

    /// Three stores with one region, which store 1 leads.
    pub fn three() -> (Stores, Endpoint) {
        Stores::with(3, |_| {})
    }

    pub fn with(count: u64, adjust: fn(&mut StoreConfig)) -> (Stores, Endpoint) {
        let mut config = StoreConfig {
            workers: 1,
            apply_workers: 1,
            election_timeout: ELECTION_TIMEOUT,
            heartbeat_interval: Duration::from_millis(10),
            quiesce_idle_regions: false,
            // A write must not count as slow because a test moves the clock during it.
            slow_disk: 100 * ELECTION_TIMEOUT,
            stalled_disk: 100 * ELECTION_TIMEOUT,
            check_round: Duration::ZERO,
            ..StoreConfig::default()
        };
        adjust(&mut config);
        let stores = Stores {
            env: Arc::default(),
            config,
            disks: (1..=count).map(|store| (store, MemoryEnv::new())).collect(),
            machines: RefCell::default(),
            runtime: Builder::new_current_thread().enable_time().build().unwrap().into(),
        };
        let first = Region {
            id: RegionId(9),
            range: esker_model::KeyRange::all(),
            epoch: Epoch::FIRST,
            peers: (1..=count).map(|id| Peer::voter(PeerId(10 + id), StoreId(id))).collect(),
        };
        (1..=count).for_each(|store| stores.open(store, Some(&first)));
        stores.elect();
        let leader = stores.transfer("", 1);
        stores.await_followers(&leader);
        (stores, leader)
    }

    fn open(&self, id: u64, first: Option<&Region>) {
        let (store, options) = (StoreId(id), EngineOptions::in_memory(self.disks[&id].clone()));
        let kv = KvEngine::open(Path::new("/kv"), &options).unwrap();
        let log = LogEngine::open(Path::new("/log"), &options).unwrap();
        if let Some(first) = first {
            bootstrap_region(&kv, &log, store, first).unwrap();
        }
        let link = Arc::new(Link { env: self.env.clone(), store: id });
        let opened = Store::open(Parts {
            store,
            kv,
            log: log.clone(),
            snapshots: "/snap".into(),
            config: StoreConfig { seed: id, ..self.config.clone() },
            outbox: link.clone(),
            clock: self.env.clock.clone(),
        });
        let running = opened.unwrap().start().unwrap();
        let storage = Storage::new(running.handle().clone(), 1, link, ReadLimits::default());
        if !self.env.placement_is_down.load(SeqCst) {
            let clock = running.handle().clock();
            storage.observe_time(clock.wall_ms(), clock.now());
        }
        self.env.storages.write().insert(id, storage);
        self.machines.borrow_mut().insert(id, Machine { running, log, background_tasks: None });
    }

    /// Ends a store without a flush.
    pub fn kill(&self, store: u64) {
        let Machine { running, log, background_tasks } =
            self.machines.borrow_mut().remove(&store).unwrap();
        background_tasks.inspect(JoinHandle::abort);
        self.env.storages.write().remove(&store);
        let kv = running.handle().engine().clone();
        drop(running);
        self.until("its engines are let go", || kv.holders() == 1 && log.holders() == 1);
        kv.close_like_a_crash();
    }

    pub fn restart(&self, store: u64) {
        self.open(store, None);
    }

    pub fn storage(&self, store: u64) -> Storage {
        self.env.storage(store).expect("the store runs")
    }

    pub fn run<T>(&self, future: impl Future<Output = T>) -> T {
        self.runtime.block_on(future)
    }

    #[track_caller]
    pub fn until(&self, what: &str, mut holds: impl FnMut() -> bool) {
        until(&self.runtime, what, &mut holds);
    }

    /// Starts the background tasks of all stores.
    pub fn start_background_tasks(&self) {
        for (store, machine) in self.machines.borrow_mut().iter_mut() {
            machine.background_tasks =
                Some(self.runtime.spawn(self.storage(*store).run_background_tasks()));
        }
    }

    /// Runs the first round of these stores' background tasks, one store after another. Each closes
    /// a timestamp, and fetches the leaders' closed timestamps.
    pub fn close(&self, stores: &[u64]) {
        let _inside = self.runtime.enter();
        for store in stores {
            let storage = self.storage(*store);
            let mut tasks = Box::pin(storage.clone().run_background_tasks());
            assert_eq!(tasks.as_mut().now_or_never(), None);
            // The tasks wait for a round that confirms the store's leaders. That round has ended
            // once a later one has.
            let mut replicas = Vec::new();
            storage.store().delegates().for_each(|replica| replicas.push(replica.clone()));
            self.runtime.block_on(storage.store().confirm_leaders(replicas));
            assert_eq!(tasks.now_or_never(), None);
        }
    }

    /// A timestamp of placement.
    pub fn ts(&self) -> u64 {
        self.env.timestamp()
    }

    /// An optimistic transaction with this primary.
    pub fn begin(&self, primary: &str) -> Txn {
        Txn { start: self.ts(), for_update: 0, primary: bytes(primary) }
    }

    pub fn pessimistic(&self, primary: &str) -> Txn {
        let txn = self.begin(primary);
        txn.at(txn.start)
    }

    /// Commits mutations of one region in two phases, and returns the commit timestamp.
    #[track_caller]
    pub fn commit(&self, mutations: &[Mutation]) -> u64 {
        let keys: Vec<Bytes> = mutations.iter().map(|mutation| mutation.key.clone()).collect();
        let txn = Txn { primary: keys[0].clone(), ..self.begin("") };
        let leader = self.at(&text(&keys[0]));
        leader.ok(txn.prewrite(mutations));
        leader.ok(CommitRequest { keys, ..txn.commit(&[], self.ts()) }).commit_version
    }

    #[track_caller]
    pub fn put(&self, key: &str, value: &str) -> u64 {
        self.commit(&[put(key, value)])
    }

    /// Moves the safe point, and collects the region of this key.
    pub fn collect(&self, key: &str, safe_point: u64) {
        self.env.set_safe_point(safe_point);
        self.at(key).ok(GcRequest { safe_point, context: None });
    }

    /// The keys of a column family in a store's engine.
    pub fn stored(&self, store: u64, cf: Cf) -> Vec<Bytes> {
        let (storage, all) = (self.storage(store), esker_model::KeyRange::all());
        let (start, end) = bounds(&all);
        let (mut pairs, mut keys) =
            (storage.store().engine().snapshot().iter(cf, start, end), vec![]);
        pairs.seek_to_first();
        while pairs.valid().unwrap() {
            keys.push(Bytes::copy_from_slice(pairs.key()));
            pairs.next();
        }
        keys
    }

    /// Writes the lock of a key again after `end` has removed it. No request can cause that.
    pub fn with_lock_back<T>(&self, key: &str, end: impl FnOnce() -> T) -> T {
        let (leader, key) = (self.at(key), memcomparable::encode(key.as_bytes()));
        let view = self.storage(leader.store).store().engine().snapshot();
        let lock = view.get_with(Cf::Lock, &key, Bytes::copy_from_slice);
        let (value, ended) = (lock.unwrap().expect("it is locked"), end());
        self.plant(&leader, Cf::Lock, key, value);
        ended
    }

    /// Writes a record directly.
    pub fn plant(&self, leader: &Endpoint, cf: Cf, key: Bytes, value: Bytes) {
        let (storage, put) =
            (self.storage(leader.store), esker_raftstore::Mutation::Put { cf, key, value });
        let context = RequestContext { epoch: leader.region.epoch, ..RequestContext::default() };
        self.run(async { storage.store().write(leader.region.id, context, vec![put]).await })
            .unwrap();
    }

    fn replica(&self, store: u64, key: &str) -> Option<Endpoint> {
        let (key, storage) = (memcomparable::encode(key.as_bytes()), self.storage(store));
        let regions = storage.store().delegates().descriptors();
        let region =
            regions.iter().find(|region| region.is_initialized() && region.contains(&key))?;
        Some(Endpoint::new(self.runtime.clone(), self.env.clone(), store, region.clone()))
    }

    /// The replica on this store of the region that has this key.
    #[track_caller]
    pub fn on(&self, store: u64, key: &str) -> Endpoint {
        self.until("the store has the key", || self.replica(store, key).is_some());
        self.replica(store, key).unwrap()
    }

    /// The leader of the region that has this key.
    #[track_caller]
    pub fn at(&self, key: &str) -> Endpoint {
        let mut leader = None;
        self.until("the key has a leader", || {
            let stores = self.env.reachable();
            leader = stores
                .iter()
                .filter_map(|store| self.replica(*store, key))
                .find(Endpoint::has_lease);
            leader.is_some()
        });
        leader.unwrap()
    }

    /// Lets time pass until each region has a leader among the stores that run and are not
    /// partitioned.
    pub fn elect(&self) {
        let storages: Vec<_> = self.env.reachable().iter().map(|id| self.storage(*id)).collect();
        self.until("all regions have leaders", || {
            let mut are_led = true;
            for region in storages[0].store().delegates().descriptors() {
                // The request wakes the worker, which then notices the time.
                let leads = |storage: &Storage| {
                    let status = self.run(async { storage.store().status(region.id).await });
                    status.is_ok_and(|status| status.leader == Some(status.peer.id))
                };
                are_led &= storages.iter().filter(|storage| leads(storage)).count() > 0;
            }
            if !are_led {
                self.env.clock.skip(ELECTION_TIMEOUT / 20);
            }
            are_led
        });
    }

    /// Transfers the leadership of this key's region to a store.
    #[track_caller]
    pub fn transfer(&self, key: &str, to: u64) -> Endpoint {
        let leader = self.at(key);
        if leader.store != to {
            self.await_followers(&leader);
            let peer = leader.region.peer_on(StoreId(to)).map(|peer| peer.id);
            self.admin(&leader, Admin::TransferLeader(peer));
            self.until("it leads", || self.replica(to, key).is_some_and(|at| at.has_lease()));
        }
        self.on(to, key)
    }

    /// Makes the follower on this store a learner of the region of this key, and returns the leader.
    pub fn demote(&self, key: &str, store: u64) -> Endpoint {
        let leader = self.at(key);
        let peer = *leader.region.peer_on(StoreId(store)).unwrap();
        self.admin(&leader, Admin::ChangePeers(vec![PeerChange::AddLearner(peer.into())]));
        self.until("it is a learner", || self.at(key).region.epoch != leader.region.epoch);
        self.at(key)
    }

    /// Splits the region before this key, and returns both parts.
    #[track_caller]
    pub fn split(&self, key: &str) -> (Endpoint, Endpoint) {
        let leader = self.at(key);
        leader.ok(SplitRegionRequest { split_keys: keys(&[key]), ..Default::default() });
        self.await_regions(leader.store);
        let before = memcomparable::decode(leader.region.range.start()).unwrap_or_default();
        (self.at(&text(&before)), self.at(key))
    }

    /// Begins to merge two regions that one store leads.
    pub fn begin_merge(&self, source: &Endpoint, target: &Endpoint) {
        self.await_followers(source);
        self.admin(source, Admin::Merge { into: target.region.id });
    }

    /// Merges the region of `source` into that of `target`.
    pub fn merge(&self, source: &str, target: &str) -> Endpoint {
        let into = self.at(target);
        self.begin_merge(&self.transfer(source, into.store), &into);
        self.until("they are merged", || self.at(target).region.range != into.region.range);
        self.at(source)
    }

    #[track_caller]
    fn admin(&self, leader: &Endpoint, admin: Admin) {
        let (storage, region) = (self.storage(leader.store), &leader.region);
        self.run(async { storage.store().admin(region.id, region.epoch, admin).await }).unwrap();
    }

    /// Waits until the stores that receive messages have as many regions as this one.
    fn await_regions(&self, store: u64) {
        let count = |store: u64| self.storage(store).store().delegates().count();
        let all = self.env.listening();
        self.until("all know the regions", || {
            all.iter().all(|other| count(*other) == count(store))
        });
    }

    /// Waits until the followers that receive messages know their leader and have applied all
    /// committed entries, and the leader knows it.
    #[track_caller]
    pub fn await_followers(&self, leader: &Endpoint) {
        for store in self.env.listening() {
            let (follower, peer) =
                (leader.on(store), leader.region.peer_on(StoreId(store)).unwrap());
            self.until("the follower is as far", || {
                let led = leader.status().expect("it leads");
                let is_known =
                    led.progress.iter().all(|of| of.peer != peer.id || of.matched >= led.commit);
                let follows = |status: RegionStatus| {
                    status.applied >= led.commit && status.leader == led.leader
                };
                is_known && follower.status().is_some_and(follows)
            });
        }
    }
}

impl Drop for Stores {
    fn drop(&mut self) {
        // Each store holds the environment, so break the reference cycle.
        self.env.storages.write().clear();
    }
}
