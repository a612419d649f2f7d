//! One simulated machine: a disk, a clock, and a node that is off, starting or running.

mod member;
mod running;

use std::sync::Arc;
use std::time::Duration;

use esker_client::PlacementClient;
use esker_engine::{DataDir, EngineOptions, Engines, Kind};
use esker_model::{RegionId, StoreId};
use esker_node::store::admin::AdminService;
use esker_node::store::assembly::{open_storage, restore_store};
use esker_node::store::bootstrap::{RegisteredStore, Registration};
use esker_node::store::heartbeats;
use esker_node::store::outbox::ReportSink;
use esker_node::store::rejoin::register_or_rejoin;
use esker_node::store::split_checker::SplitChecker;
use esker_node::store::store_slot::StoreSlot;
use esker_node::store::upgrade::VersionFollower;
use esker_raftstore::{StoreConfig, StoreError};
use esker_rpc::channel::Dialer;
use esker_rpc::proto::esker::admin_server::AdminServer;
use esker_rpc::server::{FeedService, TikvService};
use esker_storage::ReadLimits;
use futures_util::StreamExt as _;
use rand::RngExt as _;
use rand_chacha::ChaCha8Rng;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::service::Routes;
use tonic::transport::Server;

use crate::clock::MachineClock;
use crate::disk::{Crash, Disk};
use crate::full_disk::Space;
use crate::network::Host;
use crate::plan::Limits;
use crate::wal_fault::{LogAudit, WalFault};
use crate::wire::{Packet, PacketContent, SimulatedOutbox};
use crate::world::Environment;

use member::Joining;
pub use running::{On, Stalls};

/// How long a node that could not start waits before it is started again.
const RESTART_DELAY: Duration = Duration::from_secs(1);

/// The capacity of a worker's request queue. Ordinary load never fills it, and a flood fills it
/// cheaply.
const INBOX: usize = 64;

/// The kind of node that a machine runs.
pub enum Role {
    /// A placement member. Initial members are numbered from 1, and later ones have no number.
    Member(Option<u64>),
    Store,
}

pub struct Machine {
    pub host: Host,
    pub address: String,
    role: Role,
    disk: Disk,
    pub space: Arc<Space>,
    pub clock: Arc<MachineClock>,
    pub stalls: Stalls,
    /// When the machine starts again, if it is down.
    up_at: Option<Instant>,
    /// How many times the machine has started.
    life: u64,
    /// Whether the disk was emptied, so that the next start may replace the lost store or member.
    replaces: bool,
    node: Node,
    /// The node's tasks.
    tasks: JoinSet<()>,
    pub store_slot: Arc<StoreSlot>,
    limits: Limits,
    audit: LogAudit,
}

enum Node {
    Off,
    /// A store that is registering with placement.
    Starting(oneshot::Receiver<Result<Box<Started>, Refusal>>),
    /// A placement member that is not in the group yet.
    Joining(Joining),
    On(Box<On>),
}

/// Why a store does not start.
struct Refusal {
    reason: String,
    /// Whether a later attempt with the same directory may succeed.
    may_pass: bool,
}

impl Refusal {
    fn of(error: &esker_node::Error) -> Refusal {
        // An error from placement, or its absence, may be temporary.
        let may_pass = error.source_as::<esker_client::ClientError>().is_some();
        Refusal { reason: error.to_string(), may_pass }
    }
}

struct Started {
    data: DataDir,
    introduced: RegisteredStore,
    placement: PlacementClient,
    versions: VersionFollower,
}

/// The engine options of a simulated machine.
fn options() -> EngineOptions {
    EngineOptions {
        block_cache_bytes: 4 << 20,
        write_buffer_bytes: 16 << 20,
        log_write_buffer_bytes: 16 << 20,
        log_preallocation_bytes: 64 << 10,
        direct_io: false,
        max_background_jobs: 2,
        max_open_files: 4_096,
        lose_memtables_on_close: true,
        compacts: false,
        ..EngineOptions::default()
    }
}

impl Machine {
    pub fn new(
        host: Host,
        address: String,
        role: Role,
        disk: Disk,
        clock: MachineClock,
        limits: Limits,
    ) -> Machine {
        Machine {
            host,
            address,
            role,
            disk,
            space: Arc::default(),
            clock: Arc::new(clock),
            stalls: Stalls::none(),
            up_at: Some(Instant::now()),
            life: 0,
            replaces: false,
            node: Node::Off,
            tasks: JoinSet::new(),
            store_slot: Arc::default(),
            limits,
            audit: LogAudit::default(),
        }
    }

    pub fn is_store(&self) -> bool {
        matches!(self.role, Role::Store)
    }

    pub fn on(&self) -> Option<&On> {
        match &self.node {
            Node::On(on) => Some(on),
            Node::Off | Node::Starting(_) | Node::Joining(_) => None,
        }
    }

    pub fn disk(&self) -> &Disk {
        &self.disk
    }

    /// Ends the machine's downtime, if it is down.
    pub fn start_now(&mut self) {
        if let Some(up_at) = &mut self.up_at {
            *up_at = Instant::now();
        }
    }

    /// Crashes the node, and starts it again after `down`.
    pub fn crash(&mut self, env: &Environment, rng: &mut ChaCha8Rng, crash: Crash, down: Duration) {
        env.journal.trace(self.host, format_args!("crashes: {crash:?}"));
        match crash {
            Crash::Process => env.network.close(self.host),
            Crash::Power => env.network.fall_silent(self.host),
        }
        self.end(env, down);
        if let Err(error) = self.disk.crash(crash, rng) {
            env.journal.violated("the simulation works", format!("a crash: {error}"));
        }
    }

    /// Ends the node and empties its disk.
    pub fn lose_disk(&mut self, env: &Environment, down: Duration) {
        env.journal.count("disks lost");
        env.journal.trace(self.host, "loses its disk");
        self.empty(env, down);
    }

    /// Whether the disk was emptied, and the lost store or member has not been replaced yet.
    pub fn is_emptied(&self) -> bool {
        self.replaces
    }

    /// Ends the process, and corrupts the tail of its log's WAL.
    pub fn corrupt_wal(
        &mut self,
        env: &Environment,
        rng: &mut ChaCha8Rng,
        fault: WalFault,
        down: Duration,
    ) {
        // After a power loss the watermark is stale, and the newest writes could be lost unnoticed.
        if self.disk.is_powered_off() {
            return;
        }
        self.crash(env, rng, Crash::Process, down);
        env.journal.count(fault.name());
        self.audit.is_corrupt = true;
        let inflicted = fault.inflict(&self.disk.path().join("log"));
        // Write back now, so that a power loss before the next start cannot make the watermark
        // stale.
        if let Err(error) = inflicted.and_then(|()| self.disk.write_back()) {
            env.journal.violated("the simulation works", format!("a corrupt WAL: {error}"));
        }
    }

    /// Empties the disk if its WAL was corrupted, as an operator would after a refused start.
    /// Returns whether it did.
    fn replace_if_corrupt(&mut self, env: &Environment) -> bool {
        let is_corrupt = self.audit.is_corrupt;
        if is_corrupt {
            env.journal.count("corrupt WALs refused");
            self.empty(env, RESTART_DELAY);
        }
        is_corrupt
    }

    fn empty(&mut self, env: &Environment, down: Duration) {
        self.audit = LogAudit::default();
        env.network.fall_silent(self.host);
        self.end(env, down);
        self.space.free_space();
        self.replaces = true;
        if let Err(error) = self.disk.lose() {
            env.journal.violated("the simulation works", format!("an empty disk: {error}"));
        }
    }

    /// Ends the node. The machine never comes back.
    pub fn lose_permanently(mut self, env: &Environment) {
        env.journal.trace(self.host, "is lost permanently");
        env.network.fall_silent(self.host);
        self.end(env, Duration::ZERO);
    }

    fn end(&mut self, env: &Environment, down: Duration) {
        env.network.resume(self.host);
        env.leaders.lock().end(self.host);
        env.member_leaders.lock().end(self.host);
        self.tasks.abort_all();
        self.tasks = JoinSet::new();
        self.store_slot.close();
        self.store_slot = Arc::default();
        self.node = Node::Off;
        self.up_at = Some(Instant::now() + down);
        self.stalls = Stalls::none();
    }

    /// Advances the machine by one tick.
    pub fn turn(&mut self, env: &Environment, rng: &mut ChaCha8Rng) {
        if env.network.suspended_until(self.host).is_some() {
            return;
        }
        self.crash_if_power_lost(env, rng);
        if self.up_at.is_some_and(|up_at| Instant::now() >= up_at) {
            self.up_at = None;
            self.life += 1;
            self.start(env);
        }
        if let Node::Starting(started) = &mut self.node {
            match started.try_recv() {
                Ok(Ok(started)) => {
                    if let Err(error) = self.open(env, *started) {
                        env.journal.violated("a store starts again", error.to_string());
                    }
                }
                Ok(Err(Refusal { reason, may_pass })) => {
                    let said = reason.replace(&*env.root.to_string_lossy(), "");
                    env.journal.trace(self.host, format_args!("does not start: {said}"));
                    if !may_pass && !self.disk.is_powered_off() && !self.replace_if_corrupt(env) {
                        let what = format!("{}: {said}", self.host);
                        env.journal.violated("a store starts again", what);
                    }
                    env.network.close(self.host);
                    self.end(env, RESTART_DELAY);
                }
                Err(oneshot::error::TryRecvError::Empty) => {}
                Err(oneshot::error::TryRecvError::Closed) => {
                    env.journal.violated("a store starts again", "it panicked");
                }
            }
        }
        if let Err(error) = self.join(env) {
            env.journal.violated("a member joins", error);
        }
        if let Node::On(on) = &mut self.node
            && let Err(error) = on.turn(&self.clock, &self.stalls, rng)
        {
            // A store whose disk fails ends its process.
            if !matches!(error, StoreError::Engine(_)) || !self.disk.is_failing() {
                env.journal.violated("a store goes on", format!("{}: {error}", self.host));
            }
            let said = error.to_string().replace(&*env.root.to_string_lossy(), "");
            env.journal.count("disks failed");
            env.journal.trace(self.host, format_args!("stops: {said}"));
            self.crash(env, rng, Crash::Power, Duration::from_secs(2));
        }
        self.crash_if_power_lost(env, rng);
        if let Node::On(on) = &self.node {
            self.audit.record(on.id, on.log.sequence());
        }
    }

    /// Crashes if the power has gone since the last check.
    fn crash_if_power_lost(&mut self, env: &Environment, rng: &mut ChaCha8Rng) {
        if self.disk.is_powered_off() {
            env.journal.count("power lost between two steps");
            let down = Duration::from_millis(rng.random_range(50..4_000));
            self.crash(env, rng, Crash::Power, down);
        }
    }

    fn start(&mut self, env: &Environment) {
        env.journal.trace(self.host, "starts");
        match self.role {
            Role::Store => self.start_store(env),
            Role::Member(number) => {
                if let Err(error) = self.start_member(env, number)
                    && !self.replace_if_corrupt(env)
                {
                    env.journal.violated("a member starts again", error);
                }
            }
        }
    }

    fn serve(&mut self, env: &Environment, routes: Routes) {
        let arriving = env.network.listen(self.host, &self.address);
        let arriving = UnboundedReceiverStream::new(arriving).map(Ok::<_, std::io::Error>);
        let server = Server::builder().add_routes(routes).serve_with_incoming(arriving);
        self.tasks.spawn(async move {
            let _ = server.await;
        });
    }

    fn start_store(&mut self, env: &Environment) {
        let service = TikvService::new(self.store_slot.clone()).into_server();
        let admin = AdminService { store: self.store_slot.clone(), directory: self.disk.path() };
        let mut routes = Routes::new(service).add_service(AdminServer::new(admin));
        // Adding a route draws random numbers, which would change the traces of plans without
        // observers.
        if env.observers {
            routes = routes.add_service(FeedService::server(self.store_slot.clone()));
        }
        self.serve(env, routes);
        let (sender, started) = oneshot::channel();
        let dialer = Dialer::new(env.network.from(self.host));
        let endpoints = env.members.clone();
        let (path, address, replace) = (self.disk.path(), self.address.clone(), self.replaces);
        self.tasks.spawn(async move {
            let starting = async {
                let mut data = DataDir::open(&path, Kind::Store)
                    .map_err(|error| Refusal::of(&error.into()))?;
                let cluster = data.ident().map(|ident| ident.cluster_id);
                let connect_timeout = Duration::from_secs(10);
                let found = PlacementClient::connect_with_dialer(
                    dialer,
                    endpoints,
                    cluster,
                    connect_timeout,
                );
                let placement = found.await.map_err(|error| Refusal::of(&error.into()))?;
                let registration = Registration { address: &address, labels: &[], replace };
                let introduced =
                    register_or_rejoin(&mut data, &placement, &options(), registration)
                        .await
                        .map_err(|error| Refusal::of(&error))?;
                let id = StoreId(introduced.ident.store_id);
                let versions = VersionFollower::start(id, placement.clone(), path.clone())
                    .await
                    .map_err(|error| Refusal::of(&error))?;
                Ok(Box::new(Started { data, introduced, placement, versions }))
            };
            let _ = sender.send(starting.await);
        });
        self.node = Node::Starting(started);
    }

    fn open(&mut self, env: &Environment, started: Started) -> Result<(), esker_node::Error> {
        let Started { data, introduced, placement, versions } = started;
        let RegisteredStore { ident, engines, descriptor } = introduced;
        self.replaces = false;
        let (report_sink, waiting) = ReportSink::for_placement(&placement);
        let id = StoreId(ident.store_id);
        let config = StoreConfig {
            features: versions.gate(),
            // On some stores, regions move between workers all the time.
            worker_excess: if id.0.is_multiple_of(2) { 1 } else { usize::MAX },
            // On some stores, workers apply small entries themselves.
            inline_apply: if id.0.is_multiple_of(3) { 0 } else { 300 },
            // Several ticks long, so that faults meet writes that wait for a round.
            round_writes: 1 + id.0 as usize % 3,
            round_timeout: Duration::from_millis(20),
            round_linger: Duration::from_millis(id.0 % 2 * 10),
            log_gc_interval: Duration::from_secs(1),
            log_gc_threshold: 20,
            log_gc_max_lag: 60,
            // Some stores flush often and keep a short log. Others replay a long log after a crash.
            flush_after: Duration::from_secs(1 + id.0 % 3 * 2),
            inbox: INBOX,
            // Smaller than a few writes, so that regions meet backpressure.
            log_backlog: 2_000,
            region_log_backlog: 600,
            apply_backlog: 1_000,
            flush_files_after: Duration::from_secs(2),
            region_report_interval: Duration::from_secs(5),
            region_sizes: self.limits.sizes,
            load_limits: self.limits.load,
            dedup_capacity: self.limits.dedup_capacity,
            // Enough for one or two deduplication tables.
            dedup_cache_bytes: 1 << 10,
            ..StoreConfig::default()
        };
        let on = self.open_parts(env, id, data, engines, report_sink, config)?;
        self.tasks.spawn(versions.run());
        let handle = on.store.handle.clone();
        let storage = open_storage(handle.clone(), placement.clone(), ReadLimits::default());
        // Some stores keep pessimistic locks in memory, and lose them.
        let storage = storage.on_one_thread().with_volatile_locks(id.0.is_multiple_of(2));
        let storage = storage.with_functions(&crate::transactions::functions());
        self.tasks.spawn(storage.clone().run_background_tasks());
        self.store_slot.open(Arc::new(storage.clone()));
        let loading = storage.clone();
        self.tasks.spawn(async move { loading.load_ownership().await });
        let disk = self.space.clone();
        let space = move || disk.now();
        self.tasks.spawn(esker_node::store::space::watch(handle.clone(), space.clone()));
        let split_checker = SplitChecker::new(storage, placement.clone()).on_one_thread();
        let reporting =
            heartbeats::run(handle, placement, waiting, space, descriptor, split_checker);
        self.tasks.spawn(async move {
            let _ = reporting.await;
        });
        env.journal.trace(self.host, format_args!("is store {id}"));
        self.node = Node::On(on);
        Ok(())
    }

    fn open_parts(
        &mut self,
        env: &Environment,
        id: StoreId,
        data: DataDir,
        engines: Engines,
        report_sink: ReportSink,
        config: StoreConfig,
    ) -> Result<Box<On>, esker_node::Error> {
        // A start after the power was cut leaves no trace on the disk, so it is not audited.
        if !self.disk.is_powered_off() {
            match self.audit.admit(id, data.stamp().map_or(0, |mark| mark.log_sequence)) {
                Ok(true) => env.journal.count("stores rejoined"),
                Ok(false) => {}
                Err(what) => {
                    env.journal.violated("a replica runs if and only if its log is whole", what)
                }
            }
        }
        env.hosts.lock().insert(id, self.host);
        let outbox = SimulatedOutbox {
            host: self.host,
            life: self.life,
            store: id,
            report_sink,
            wire: env.wire.clone(),
            network: env.network.clone(),
            hosts: env.hosts.clone(),
            leaders: match self.role {
                Role::Store => env.leaders.clone(),
                Role::Member(_) => env.member_leaders.clone(),
            },
            kv: engines.kv.clone(),
            log: engines.log.clone(),
            journal: env.journal.clone(),
        };
        let (log, clock) = (engines.log.clone(), self.clock.clone());
        let store = restore_store(id, &data, engines, config, Arc::new(outbox), clock)?;
        Ok(Box::new(On::new(id, store, log, data)))
    }

    /// Delivers a packet from another store. Returns whether this store accepted it.
    pub fn receive(&self, packet: &mut Packet) -> bool {
        let Node::On(on) = &self.node else { return false };
        if on.id != packet.to {
            return false;
        }
        match &mut packet.content {
            PacketContent::Message(message) => {
                on.store.handle.raft_messages_from(packet.sender, vec![message.clone()]);
                true
            }
            PacketContent::Frame(frame) => {
                on.store.handle.raft_frame(packet.sender, crate::wire::read_frame(frame));
                true
            }
            PacketContent::Snapshot(message, source) => {
                on.receive_snapshot(packet.sender, message, source).is_some()
            }
        }
    }

    /// Tells the store whether a snapshot that it sent was delivered.
    pub fn snapshot_sent(&self, packet: &Packet, delivered: bool) {
        let PacketContent::Snapshot(message, _) = &packet.content else { return };
        let Node::On(on) = &self.node else { return };
        if self.life != packet.life {
            return;
        }
        let Some(to) = &message.to else { return };
        on.store.handle.snapshot_sent(
            RegionId(message.region_id),
            esker_model::PeerId(to.id),
            delivered,
        );
    }
}
