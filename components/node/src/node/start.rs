//! The startup sequence of a node: socket, directories, placement member, server, store.

use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use esker_client::LocalOracle;
use esker_client::{ClientError, PlacementClient};
use esker_common::repeat::Repeated;
use esker_engine::{DataDir, EngineOptions, IDENT, Kind};
use esker_model::Timestamp;
use esker_model::{StoreId, SystemClock};
use esker_placement::{
    Leadership, LocalTimestamps, PlacementConfig, PlacementServer, ReplicatedState,
};
use esker_raftstore::{FailureLatch, StoreConfig};
use esker_rpc::auth::Guard;
use esker_rpc::channel::Dialer;
use esker_rpc::metered::Metered;
use esker_rpc::proto::esker::GroupMember;
use esker_rpc::proto::esker::admin_server::AdminServer;
use esker_rpc::proto::esker::founding_server::FoundingServer;
use esker_rpc::server::{self, TikvService};
use esker_rpc::transport::TransportService;
use esker_storage::Storage;
use futures_util::future::BoxFuture;
use metrics::Registry;
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tonic::service::Routes;

use super::address::{self, Address};
use super::catch_up;
use super::config::Machine;
use super::descriptors::{self, Share};
use super::directory::ClusterDirectory;
use super::effective::{effective_settings, log_start};
use super::etcd::Etcd;
use super::migration::{self, Folder};
use super::probes::ProbePort;
use super::shutdown::{Shutdown, Tasks};
use super::{Node, NodeBuilder, PLACEMENT_FOLDER, Roles, STORE_FOLDER, corruption, critical_task};
use crate::Error;
use crate::cluster;
use crate::console::{self, Console};
use crate::error::ErrorKind;
use crate::monitoring::Monitor;
use crate::node::health::{Health, Part};
use crate::placement_member::bootstrap::{self as member_bootstrap, MemberIdentity, PendingMember};
use crate::placement_member::ids::is_member_store;
use crate::placement_member::join::{Known, MemberSlot};
use crate::placement_member::members::Members;
use crate::placement_member::service::MembershipService;
use crate::placement_member::stale_dir::{self, SeenStamps};
use crate::placement_member::state::{MemberDirectory, MemberStore};
use crate::placement_member::store_link::ClientLink;
use crate::store::addresses::PlacementAddresses;
use crate::store::admin::AdminService;
use crate::store::assembly::{OpenStore, StoreOptions};
use crate::store::bootstrap::RegisteredStore;
use crate::store::known_stores::KnownStores;
use crate::store::link::ClusterLink;
use crate::store::outbox::{MAX_WAITING_REPORTS, ReportSink};
use crate::store::raft_ingress::RaftIngress;
use crate::store::split_checker::SplitChecker;
use crate::store::store_slot::StoreSlot;
use crate::store::upgrade::VersionFollower;
use crate::store::{bootstrap, divergence, heartbeats, http, rejoin, space};

/// How long one search for placement lasts before it is logged and repeated.
const PLACEMENT_SEARCH_TIMEOUT: Duration = Duration::from_secs(10);

/// The same for the first search, so that an operator who starts a node soon sees what it waits
/// for.
const FIRST_PLACEMENT_SEARCH_TIMEOUT: Duration = Duration::from_secs(2);

/// A running store. The code that stops the store takes it out.
pub(super) type SharedStore = Arc<Mutex<Option<OpenStore>>>;

/// The member's store, when it is open. A node that stops takes it out.
pub(super) type SharedMember = Arc<Mutex<Option<RunningMember>>>;

/// A member's store, and the task that watches it for corruption.
pub(super) struct RunningMember {
    pub store: MemberStore,
    pub watch: JoinHandle<()>,
}

/// A node that is starting. Dropping this undoes what was started.
struct Starting {
    address: String,
    /// Opens every connection of the node.
    dialer: Dialer,
    guard: Arc<Guard>,
    ingress: Arc<RaftIngress>,
    store_service: Arc<StoreSlot>,
    requests: Arc<Metered<StoreSlot>>,
    monitor: Arc<Monitor>,
    health: Health,
    shutdown: watch::Sender<bool>,
    tasks: Vec<JoinHandle<()>>,
    server: Option<JoinHandle<()>>,
    member: SharedMember,
    oracle: Option<Arc<dyn LocalOracle>>,
    /// For the console, which serves before placement is found.
    client: Arc<OnceLock<PlacementClient>>,
    /// Its task starts last, when the store can be called directly.
    etcd: Option<Etcd>,
}

/// The timestamps of this node's placement member.
struct OwnOracle(LocalTimestamps);

impl LocalOracle for OwnOracle {
    fn timestamps(&self, cluster: u64, count: u32) -> BoxFuture<'_, Option<Timestamp>> {
        Box::pin(self.0.draw(cluster, count))
    }
}

impl Drop for Starting {
    fn drop(&mut self) {
        for task in self.tasks.iter().chain(&self.server) {
            task.abort();
        }
        // The member of a node that is up has been moved to the node.
        if let Some(member) = self.member.lock().take() {
            member.watch.abort();
        }
    }
}

/// Starts a node in a scope of metrics of its own, which its threads and tasks inherit.
pub(super) async fn start(builder: NodeBuilder) -> Result<Node, Error> {
    let registry = Registry::new();
    let failure = FailureLatch::default();
    let starting = registry.scope().wrap(Box::pin(start_in_scope(builder, registry)));
    tokio::select! {
        biased;
        failure = failure.wait() => Err(failure.into()),
        started = critical_task::scope(failure.clone(), starting) => started,
    }
}

async fn start_in_scope(mut builder: NodeBuilder, registry: Registry) -> Result<Node, Error> {
    let directory = builder.data_dir.clone().ok_or_else(|| {
        Error::new(ErrorKind::InvalidInput, "no data directory given; a node needs one of its own")
    })?;
    builder.config.check()?;
    for warning in builder.config.warnings() {
        tracing::warn!("{warning}");
    }
    builder.config = builder.config.sized_for(Machine::shared_by(builder.nodes_in_process));
    if directory.join(cluster::SIZE_FILE).is_file() {
        let message = format!(
            "{0} holds a playground of several nodes: start it with `esker playground --data-dir {0}`",
            directory.display()
        );
        return Err(Error::new(ErrorKind::IdentityMismatch, message));
    }
    let addresses = address::check(&builder.listen, builder.advertise.as_deref(), &builder.join)?;
    builder.listen = addresses.listen.to_string();
    let join = addresses.join.iter().map(Address::to_string).collect();
    let typed_join = std::mem::replace(&mut builder.join, join);
    // If the caller gave a socket, or the system chooses the port, no other node can know the
    // address.
    let is_findable = builder.listener.is_none() && !addresses.listen.is_any_port();
    let listener = builder.bind().await?;
    let bound = builder.bound(&listener)?;
    addresses.recognise(bound, builder.roles.map(|roles| roles.placement)).await?;
    let address = addresses.own(bound).to_string();
    builder.load_certificates()?;
    let dialer = builder.secure(&address, bound)?;
    let probes = match builder.security.probe_listen.clone() {
        Some(listen) => Some(ProbePort::bind(&listen, &address, &builder).await?),
        None => None,
    };
    let was_member = directory.join(PLACEMENT_FOLDER).join(IDENT).is_file();
    let members = builder.placement_members(&address, was_member);
    let is_member = members.is_some();
    let runs_store = builder.roles.is_none_or(|roles: Roles| roles.store);
    if members.is_none() && !runs_store {
        let message =
            "a node that runs neither a store nor placement has nothing to do; give it a role";
        return Err(Error::new(ErrorKind::InvalidInput, message));
    }
    log_start(&builder, &directory, &address, Roles { placement: is_member, store: runs_store });
    let store_folder = runs_store.then(|| Folder::Store(directory.join(STORE_FOLDER)));
    let member_folder = members.clone().map(|members| Folder::Member {
        path: directory.join(PLACEMENT_FOLDER),
        members,
        join: typed_join,
    });
    migration::run(store_folder.into_iter().chain(member_folder).collect()).await?;
    let available = builder.max_descriptors.unwrap_or_else(descriptors::current);
    let of_workers = builder.config.store().workers as u64 * descriptors::WORKER_DESCRIPTORS;
    let share = Share::of(available.saturating_sub(of_workers));
    // Both directories are locked before anything is made in either.
    let data = runs_store
        .then(|| divergence::check(DataDir::open(&directory.join(STORE_FOLDER), Kind::Store)?));
    let member = match &members {
        Some(members) => {
            let folder = directory.join(PLACEMENT_FOLDER);
            Some(MemberDirectory::open(&folder, members, share)?)
        }
        None => None,
    };
    // A member that is in use, or one of several, goes on without the store beside it. The group
    // may need the member, and the store's disk may be another one.
    let is_one_of_many = members.as_ref().is_some_and(|members| members.all.len() > 1);
    let member_continues =
        member.as_ref().is_some_and(|member| is_one_of_many || member.identity().is_some());
    let (data, store_failure) = match data.transpose() {
        Ok(data) => (data, None),
        Err(error) if member_continues && error.concerns_one_store() => (None, Some(error)),
        Err(error) => return Err(error),
    };
    builder.secure_directory(&directory)?;
    let (shutdown, _) = watch::channel(false);
    let health = Health::new(runs_store, members.is_some()).await;
    let store_service = Arc::new(StoreSlot::default());
    let monitor = Monitor::new(registry, health.clone(), store_service.clone(), directory.clone());
    let mut starting = Starting {
        address: address.clone(),
        dialer: dialer.clone(),
        guard: Arc::new(esker_rpc::auth::Guard::new(builder.open_audit_log(&directory)?)),
        ingress: Arc::default(),
        requests: Arc::new(Metered::new(store_service.clone())),
        monitor: Arc::new(monitor),
        store_service,
        health,
        shutdown,
        tasks: Vec::new(),
        server: None,
        member: SharedMember::default(),
        oracle: None,
        client: Arc::default(),
        etcd: None,
    };
    if let Some(probes) = probes {
        let serving = probes.serve(starting.monitor.clone(), starting.shutdown.subscribe());
        starting.tasks.push(tokio::spawn(metrics::scoped(serving)));
    }
    let member_slot = members.clone();
    let member_slot = member_slot.map(|members| Arc::new(MemberSlot::new(members, dialer.clone())));
    let lookups = ClusterDirectory::new(starting.client.clone(), member_slot.as_ref());
    starting.guard.set_directory(lookups);
    serve(&mut starting, &directory, listener, share, member_slot.clone(), &builder);
    let (failed, member_failed) = oneshot::channel();
    if let (Some(members), Some(member), Some(member_slot)) = (members, member, member_slot) {
        // A store that is in use, or that was in use and is corrupt, has belonged to a group. Then
        // the member's empty directory does not belong to a new cluster.
        let is_used =
            store_failure.is_some() || data.as_ref().is_some_and(|data| data.ident().is_some());
        let joining = StartingMember { members, member, member_slot, is_used, is_findable, failed };
        joining.start(&mut starting).await?;
    }

    let endpoints =
        if builder.join.is_empty() { vec![address.clone()] } else { builder.join.clone() };
    let belongs_to = data.as_ref().and_then(DataDir::ident).map(|ident| ident.cluster_id);
    let placement = tokio::select! {
        biased;
        Ok(error) = member_failed => return Err(error),
        placement = find_placement(&dialer, &endpoints, belongs_to) => placement?,
    };
    let _ = starting.client.set(placement.clone());
    let shutdown = Arc::new(Shutdown {
        failure: critical_task::failure(),
        health: starting.health.clone(),
        ingress: starting.ingress.clone(),
        store_service: starting.store_service.clone(),
        signal: starting.shutdown.clone(),
        server: Tasks::of(starting.server.take()),
        tasks: Tasks::of(std::mem::take(&mut starting.tasks)),
        store: SharedStore::default(),
        directory: Mutex::default(),
        member: std::mem::take(&mut starting.member),
        once: Default::default(),
        done: Arc::default(),
    });
    let mut node = Node {
        address,
        store_id: None,
        placement,
        oracle: starting.oracle.take(),
        store_service: starting.store_service.clone(),
        requests: starting.requests.clone(),
        monitor: starting.monitor.clone(),
        health: starting.health.clone(),
        ingress: starting.ingress.clone(),
        tasks: shutdown.tasks.clone(),
        shutdown,
        supervisor: None,
        is_member,
        departed: watch::Sender::new(false),
        store_failure,
    };
    if let Some(data) = data {
        match open_store(&mut node, data, &builder, share).await {
            Ok(()) => {}
            Err(error) if member_continues && error.concerns_one_store() => {
                node.store_failure = Some(error);
            }
            Err(error) => return Err(error),
        }
    }
    if let Some(error) = &node.store_failure {
        tracing::error!("only the placement member of this node runs, not its store: {error}");
    }
    if let Some(etcd) = starting.etcd.take() {
        let client = node.txn_client().await?;
        node.tasks.extend(etcd.start(client, node.store_id));
    }
    node.supervisor = Some(tokio::spawn(metrics::scoped(node.shutdown.clone().run_on_failure())));
    Ok(node)
}

/// The placement member that is starting.
struct StartingMember {
    members: Members,
    member: MemberDirectory,
    member_slot: Arc<MemberSlot>,
    /// Whether the store beside it is in use.
    is_used: bool,
    /// Whether another process may have known this node's address before it started.
    is_findable: bool,
    /// For errors after [`StartingMember::start`] has returned.
    failed: oneshot::Sender<Error>,
}

impl StartingMember {
    /// Starts the member. If its directory belongs to a group, this returns when the member is up,
    /// after a check that the member may go on. Otherwise the member comes up when it has learned
    /// from the other members what it is, which may take until an operator replaces it.
    async fn start(self, starting: &mut Starting) -> Result<(), Error> {
        let StartingMember { members, member, member_slot, is_used, is_findable, failed } = self;
        // A node that has ended meanwhile has no slot for the member.
        let (slot, ingress) = (Arc::downgrade(&starting.member), starting.ingress.clone());
        let shared_slot = member_slot.clone();
        let (health, dialer) = (starting.health.clone(), starting.dialer.clone());
        let open = move |member: MemberDirectory, members: &Members, identity: &MemberIdentity| {
            let folder = member.data().path().to_owned();
            let (store, state) =
                member.start(members, identity, &ingress, &dialer, critical_task::failure())?;
            let handle = state.store().clone();
            member_slot.open(state);
            let id = handle.store_id().0;
            let weak_slot = slot.clone();
            let watch = critical_task::spawn(
                "watching for corruption",
                corruption::watch(handle, folder, (health, Part::Placement), move || {
                    ingress.remove(id);
                    let member = weak_slot.upgrade().and_then(|slot| slot.lock().take());
                    if let Some(member) = member {
                        member.store.stop();
                    }
                }),
            );
            match slot.upgrade() {
                Some(slot) => *slot.lock() = Some(RunningMember { store, watch }),
                None => watch.abort(),
            }
            Ok::<(), Error>(())
        };
        let seen_stamps = Arc::new(SeenStamps::open(member.data())?);
        shared_slot.set_seen_stamps(seen_stamps.clone());
        let folder = member.data().path().to_owned();
        if let (Some(identity), Some(durable_state)) =
            (member.identity().cloned(), member.durable_state())
        {
            seen_stamps.set_group(identity.record.group);
            let name = member.name(&members).unwrap_or_else(|| members.name().to_owned());
            let group = member.group(&members)?;
            shared_slot.set_known(Known {
                record: identity.record.clone(),
                name: name.clone(),
                members: group.clone(),
                declared_lost: member.declared_lost(),
                newest_member: member.newest_member(),
            });
            // There is no placement driver to be found without the members that this one waits for.
            let is_other = |known: &GroupMember| known.id != identity.me.0 && known.name != name;
            let others: Vec<GroupMember> = group.into_iter().filter(is_other).collect();
            if !others.is_empty() {
                let needed = member.others_needed(&members)?;
                let addresses = members.addresses_with(others);
                stale_dir::check(&shared_slot, addresses, &durable_state, &folder, needed).await?;
            }
            return open(member, &members, &identity);
        }
        let (nonce, lost) = member_bootstrap::nonce(member.data())?;
        shared_slot.mark_empty(lost, is_used);
        let listen_until = if is_findable {
            // A group that has grown from this member works without it, so no store asks here. But its leader does.
            let slot = Arc::downgrade(&shared_slot);
            starting.ingress.observe_unknown_stores(move |group, store| {
                if let Some(slot) = slot.upgrade().filter(|_| is_member_store(store)) {
                    slot.heard_of_cluster(group);
                }
            });
            tokio::time::Instant::now() + member_bootstrap::BOOTSTRAP_LISTEN_TIME
        } else {
            tokio::time::Instant::now()
        };
        let dialer = starting.dialer.clone();
        starting.tasks.push(critical_task::spawn("the placement member", async move {
            let members = &members;
            let directory = &folder;
            let candidate = PendingMember { members, dialer, nonce, directory, listen_until };
            // The member announces itself only after it has listened, because of several members it
            // may be the only one that is asked.
            let announce = async {
                tokio::time::sleep_until(listen_until).await;
                shared_slot.announce(nonce);
                std::future::pending::<()>().await;
            };
            let settled = tokio::select! {
                settled = candidate.resolve(|| shared_slot.lost(&folder)) => settled,
                () = announce => return,
            };
            let opened = settled.and_then(|identity| {
                seen_stamps.set_group(identity.record.group);
                open(member, members, &identity)
            });
            report(opened, failed);
        }));
        Ok(())
    }
}

/// Passes to the start of the node why its member does not come up.
fn report(opened: Result<(), Error>, failed: oneshot::Sender<Error>) {
    let Err(error) = opened else { return };
    tracing::error!("the placement member does not start: {error}");
    if let Err(error) = failed.send(error) {
        // The start has returned, and the node would run without its member.
        critical_task::fail("the placement member", error);
    }
}

fn serve(
    starting: &mut Starting,
    directory: &Path,
    listener: TcpListener,
    share: Share,
    member: Option<Arc<MemberSlot>>,
    builder: &NodeBuilder,
) {
    let config = &builder.config;
    let store = starting.store_service.clone();
    let admin = AdminService { store: store.clone(), directory: directory.to_owned() };
    let requests = config.requests();
    let decoded = requests.decode_quota().clone();
    let service = TikvService::new(starting.requests.clone()).with_request_quota(requests);
    let mut routes = Routes::new(service.into_server())
        .add_service(TransportService::new(starting.ingress.clone()).into_server())
        .add_service(server::FeedService::server(starting.requests.clone()))
        .add_service(AdminServer::new(admin))
        .add_service(FoundingServer::new(MembershipService(member.clone())))
        .add_service(starting.health.server());
    let mut http =
        http::router(starting.address.clone(), store, member.clone(), starting.monitor.clone());
    let mut monitored = None;
    if let Some(state) = member.clone() {
        let mut placement = PlacementConfig::new(state.name());
        placement.dialer = starting.dialer.clone();
        let link = ClientLink::new(starting.dialer.clone())
            .with_local_store(starting.address.clone(), starting.requests.clone());
        placement.store_link = Some(Arc::new(link.clone()));
        placement.schedule = config.schedule();
        placement.schedule_interval = config.schedule_interval();
        starting.tasks.push(tokio::spawn(metrics::scoped(follow(
            state.leadership(),
            starting.health.clone(),
        ))));
        let clock = Arc::new(SystemClock::new());
        let state = state as Arc<dyn ReplicatedState>;
        let placement = PlacementServer::new(placement, state.clone(), clock);
        let (with_etcd, etcd) =
            Etcd::serve(routes, &placement, state, starting.dialer.clone(), config);
        starting.etcd = Some(etcd);
        routes = with_etcd
            .add_service(placement.pd_service())
            .add_service(placement.keyspace_service())
            .add_service(placement.meta_storage_service())
            .add_service(placement.members_service())
            .add_service(placement.upgrade_service())
            .add_service(placement.backup_service())
            .add_service(placement.admin_service());
        http = http.merge(placement.http());
        starting.oracle = Some(Arc::new(OwnOracle(placement.local_timestamps())));
        let collecting = placement.collect_garbage(link);
        starting.tasks.push(critical_task::spawn("garbage collection", collecting));
        monitored = Some(placement.clone());
        let driver = placement.run();
        starting.tasks.push(critical_task::spawn("placement", async move {
            if let Err(error) = driver.await {
                // What the members agreed on cannot be read. Going on could give out ids and
                // timestamps twice.
                critical_task::fail(
                    "placement",
                    Error::new(ErrorKind::Corruption, error.to_string()),
                );
            }
        }));
    }
    let console = Console::new(console::Parts {
        address: starting.address.clone(),
        directory: directory.to_owned(),
        join: builder.join.clone(),
        settings: effective_settings(builder),
        security: builder.effective_security(directory),
        tls: builder.tls.clone(),
        dialer: starting.dialer.clone(),
        store: starting.store_service.clone(),
        member: member.zip(monitored.clone()),
        client: starting.client.clone(),
        scope: metrics::Scope::current(),
    });
    let http = http.merge(console.router());
    starting.tasks.push(tokio::spawn(metrics::scoped(console.run())));
    starting.tasks.push(tokio::spawn(starting.monitor.run(monitored)));
    let port = server::PortOptions {
        names: vec![starting.address.clone(), builder.listen.clone()],
        peers: Some(starting.ingress.clone()),
        limits: server::ConnectionLimits { connections: share.connections, ..Default::default() },
        tls: builder.tls.clone().map(|tls| (tls, builder.tls_mode)),
        guard: starting.guard.clone(),
        decoded,
        inline: starting.etcd.as_ref().and_then(Etcd::inline_service),
    };
    let mut stopped = starting.shutdown.subscribe();
    starting.server = Some(critical_task::spawn("the server of this node", async move {
        let shutdown = async move {
            let _ = stopped.wait_for(|stop| *stop).await;
        };
        if let Err(error) = server::serve_port(listener, port, routes, http, shutdown).await {
            // It is better to start a node again when it cannot be reached.
            critical_task::fail("the server of this node", error);
        }
    }));
}

/// A placement member serves while it leads, or knows the leader.
async fn follow(mut leadership: watch::Receiver<Leadership>, health: Health) {
    loop {
        let known = leadership.borrow_and_update().leader.is_some();
        health.set(Part::Placement, known).await;
        if leadership.changed().await.is_err() {
            return;
        }
    }
}

/// Finds the placement driver. `cluster` is the one that the node's store belongs to.
async fn find_placement(
    dialer: &Dialer,
    endpoints: &[String],
    cluster: Option<u64>,
) -> Result<PlacementClient, Error> {
    let mut waiting = Repeated::new();
    let mut timeout = FIRST_PLACEMENT_SEARCH_TIMEOUT;
    let started = Instant::now();
    loop {
        let is_first = timeout == FIRST_PLACEMENT_SEARCH_TIMEOUT;
        let endpoints = endpoints.to_vec();
        let found =
            PlacementClient::connect_with_dialer(dialer.clone(), endpoints, cluster, timeout).await;
        timeout = PLACEMENT_SEARCH_TIMEOUT;
        match found {
            Ok(client) => return Ok(client),
            // The other members may not be up yet.
            Err(error @ ClientError::PlacementUnreachable { .. }) => {
                if started.elapsed() < member_bootstrap::USUAL_START_TIME {
                    if is_first {
                        tracing::info!("waiting for placement: {error}");
                    }
                } else if let Some(times) = waiting.failed(Instant::now()) {
                    tracing::warn!(times, "waiting for placement: {error}");
                }
            }
            Err(error) => return Err(error.into()),
        }
    }
}

/// Reports to placement. When the store was emptied and has left the cluster, stops it by calling
/// `stop`, which blocks. The node's other parts keep running.
async fn run_until_removed(
    reports: impl Future<Output = heartbeats::Ended>,
    health: Health,
    departed: watch::Sender<bool>,
    stop: impl FnOnce() + Send + 'static,
) {
    if reports.await == heartbeats::Ended::Left {
        health.remove_store().await;
        tracing::info!("nothing is left on this store, and it has left the cluster");
        let _ = tokio::task::spawn_blocking(stop).await;
        departed.send_replace(true);
    }
}

async fn open_store(
    node: &mut Node,
    mut data: DataDir,
    builder: &NodeBuilder,
    share: Share,
) -> Result<(), Error> {
    let (placement, is_restart) = (node.placement.clone(), data.was_started());

    let options = EngineOptions { max_open_files: share.engine_files, ..builder.config.engine() };
    let registration = bootstrap::Registration {
        address: &node.address,
        labels: &builder.labels,
        replace: builder.replace,
    };
    let RegisteredStore { ident, engines, descriptor } =
        rejoin::register_or_rejoin(&mut data, &placement, &options, registration).await?;
    let (reports, waiting_reports) = mpsc::channel(MAX_WAITING_REPORTS);
    let (id, folder) = (StoreId(ident.store_id), data.path().to_owned());
    let versions = VersionFollower::start(id, placement.clone(), folder).await;
    let store_options = StoreOptions {
        store: StoreId(ident.store_id),
        cluster: ident.cluster_id,
        config: StoreConfig {
            features: versions.gate(),
            failure: critical_task::failure(),
            ..builder.config.store()
        },
        snapshot_rate: builder.config.snapshot_rate(),
        max_lanes: share.lanes,
        addresses: Arc::new(PlacementAddresses(placement.clone())),
        report_sink: ReportSink::Placement(reports, KnownStores::of(placement.clone())),
        local_transport: builder.local_transport.clone(),
    };
    let store = OpenStore::open(store_options, &data, engines, &node.ingress)?;
    node.tasks.push(critical_task::spawn("following the cluster version", versions.run()));
    let handle = store.handle().clone();
    let link = Arc::new(ClusterLink::new(placement.with_local_oracles(node.local_oracle())));
    let limits = builder.config.reads();
    let storage = Storage::new(handle.clone(), placement.cluster_id(), link, limits)
        .with_volatile_locks(builder.has_volatile_locks);
    // The command watchdog must run before the service opens. Without it, a command ends with its caller's runtime.
    let maintenance = critical_task::start(
        "the maintenance of the store's data",
        storage.clone().run_background_tasks(),
    )
    .await;
    let maintenance_handle = maintenance.abort_handle();
    node.tasks.push(maintenance);
    node.store_service.open(Arc::new(storage.clone()));
    storage.load_ownership().await;
    let folder = data.path().to_owned();
    let free = move || http::disk_space(&folder);
    let watching = space::watch(handle.clone(), free.clone());
    node.tasks.push(critical_task::spawn("watching the disk's space", watching));
    let (slot, ingress, service) =
        (node.shutdown.store.clone(), node.ingress.clone(), node.store_service.clone());
    // Blocks.
    let stop = move || {
        ingress.remove(ident.store_id);
        service.close();
        maintenance_handle.abort();
        let store = slot.lock().take();
        if let Some(store) = store {
            store.stop();
        }
    };
    let split_checker = SplitChecker::new(storage, placement.clone());
    let top =
        migration::split_off_top_region(handle.clone(), placement.clone(), split_checker.clone());
    node.tasks.push(tokio::spawn(metrics::scoped(top)));
    let reports = heartbeats::run(
        handle.clone(),
        placement,
        waiting_reports,
        free,
        descriptor,
        split_checker,
    );
    let reports =
        run_until_removed(reports, node.health.clone(), node.departed.clone(), stop.clone());
    *node.shutdown.store.lock() = Some(store);
    node.tasks.push(critical_task::spawn("reporting to placement", reports));
    if is_restart {
        let report_interval = builder.config.store().region_report_interval;
        node.tasks.push(catch_up::begin(&node.health, &node.placement, id, report_interval).await);
    }
    node.health.set(Part::Store, true).await;
    node.store_id = Some(StoreId(ident.store_id));
    let directory = data.path().to_owned();
    let health = (node.health.clone(), Part::Store);
    let watching = corruption::watch(handle, directory, health, stop);
    node.tasks.push(critical_task::spawn("watching for corruption", watching));
    *node.shutdown.directory.lock() = Some(data);
    Ok(())
}
