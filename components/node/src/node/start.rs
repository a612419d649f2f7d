//! The startup sequence of a node. [`start_in_scope`] takes the steps in this order:
//!
//! 1. [`sockets`]: check the addresses, and bind them.
//! 2. [`directories`]: migrate and lock the directories.
//! 3. [`port`]: start the server, so that other members can reach this one.
//! 4. [`member`]: start the placement member.
//! 5. [`store`]: once placement is found, register and open the store.

mod directories;
pub(super) mod member;
mod port;
mod sockets;
pub(super) mod store;

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use esker_client::{ClientError, LocalOracle, PlacementClient};
use esker_common::repeat::Repeated;
use esker_engine::IDENT;
use esker_raftstore::FailureLatch;
use esker_rpc::auth::Guard;
use esker_rpc::channel::Dialer;
use esker_rpc::metered::Metered;
use metrics::Registry;
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;

use self::directories::Directories;
use self::member::{SharedMember, StartingMember};
use self::sockets::Sockets;
use self::store::SharedStore;
use super::descriptors::{self, Share};
use super::directory::ClusterDirectory;
use super::effective::log_start;
use super::etcd::Etcd;
use super::health::Health;
use super::shutdown::{Shutdown, Tasks};
use super::{Node, NodeBuilder, PLACEMENT_FOLDER, Roles, critical_task};
use crate::monitoring::Monitor;
use crate::placement_member::bootstrap::USUAL_START_TIME;
use crate::placement_member::join::MemberSlot;
use crate::settings::Machine;
use crate::store::raft_ingress::RaftIngress;
use crate::store::store_slot::StoreSlot;
use crate::{Error, ErrorKind, cluster};

/// How long one search for placement lasts before it is logged and repeated.
const PLACEMENT_SEARCH_TIMEOUT: Duration = Duration::from_secs(10);

/// The first search is shorter, so that the operator soon sees what a starting node waits for.
const FIRST_PLACEMENT_SEARCH_TIMEOUT: Duration = Duration::from_secs(2);

/// Starts a node in its own metrics scope, which its threads and tasks inherit.
pub(super) async fn start(builder: NodeBuilder) -> Result<Node, Error> {
    let registry = Registry::new().map_err(Error::runtime)?;
    let failure = FailureLatch::default();
    let starting = registry.scope().wrap(Box::pin(start_in_scope(builder, registry)));
    tokio::select! {
        biased;
        failure = failure.wait() => Err(failure.into()),
        started = critical_task::scope(failure.clone(), starting) => started,
    }
}

async fn start_in_scope(mut builder: NodeBuilder, registry: Registry) -> Result<Node, Error> {
    let directory = check_settings(&mut builder)?;
    let typed_join = builder.join.clone();
    let was_member = directory.join(PLACEMENT_FOLDER).join(IDENT).is_file();
    let sockets = Sockets::bind(&mut builder, was_member).await?;
    let members = builder.placement_members(&sockets.address, was_member);
    let runs_store = builder.roles.is_none_or(|roles| roles.store);
    if members.is_none() && !runs_store {
        let message =
            "a node that runs neither a store nor placement has nothing to do; give it a role";
        return Err(Error::new(ErrorKind::InvalidInput, message));
    }
    let roles = Roles { placement: members.is_some(), store: runs_store };
    log_start(&builder, &directory, &sockets.address, roles);
    let share = descriptor_share(&builder);
    let mut directories =
        Directories::open(&directory, runs_store, members.as_ref(), typed_join, share).await?;
    builder.secure_directory(&directory)?;

    let mut starting = Starting::new(&builder, &directory, &sockets, roles, registry).await?;
    let Sockets { listener, probes, address, dialer, is_findable } = sockets;
    if let Some(probes) = probes {
        let serving = probes.serve(starting.monitor.clone(), starting.shutdown.subscribe());
        starting.tasks.push(tokio::spawn(metrics::scoped(serving)));
    }
    let member_slot =
        members.clone().map(|members| Arc::new(MemberSlot::new(members, dialer.clone())));
    let lookups = ClusterDirectory::new(starting.client.clone(), member_slot.as_ref());
    starting.guard.set_directory(lookups);
    port::serve(&mut starting, &directory, listener, share, member_slot.clone(), &builder);
    let (failed, member_failed) = oneshot::channel();
    let member = directories.member.take();
    if let (Some(members), Some(member), Some(member_slot)) = (members, member, member_slot) {
        let is_used = directories.is_store_used();
        let joining = StartingMember { members, member, member_slot, is_used, is_findable, failed };
        joining.start(&mut starting).await?;
    }

    let endpoints = if builder.join.is_empty() { vec![address] } else { builder.join.clone() };
    let placement = tokio::select! {
        biased;
        Ok(error) = member_failed => return Err(error),
        placement = find_placement(&dialer, &endpoints, directories.cluster()) => placement?,
    };
    let mut node =
        starting.build_node(placement, roles.placement, directories.store_failure.take());
    if let Some(data) = directories.store.take()
        && let Err(error) = store::open(&mut node, data, &builder, share).await
    {
        if !directories.member_continues || !error.concerns_one_store() {
            return Err(error);
        }
        node.store_failure = Some(error);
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

/// Checks the settings, fills in the defaults for this machine, and returns the data directory.
fn check_settings(builder: &mut NodeBuilder) -> Result<PathBuf, Error> {
    let directory = builder.data_dir.clone().ok_or_else(|| {
        Error::new(ErrorKind::InvalidInput, "no data directory given; a node needs one of its own")
    })?;
    builder.settings.check()?;
    for warning in builder.settings.warnings() {
        tracing::warn!("{warning}");
    }
    builder.settings =
        builder.settings.clone().sized_for(Machine::shared_by(builder.nodes_in_process));
    if directory.join(cluster::SIZE_FILE).is_file() {
        let message = format!(
            "{0} holds a playground of several nodes: start it with `esker playground --data-dir {0}`",
            directory.display()
        );
        return Err(Error::new(ErrorKind::IdentityMismatch, message));
    }
    Ok(directory)
}

/// Divides the file descriptors that remain after the store's workers have taken theirs.
fn descriptor_share(builder: &NodeBuilder) -> Share {
    let available = builder.max_descriptors.unwrap_or_else(descriptors::current);
    let of_workers = builder.settings.store().workers as u64 * descriptors::WORKER_DESCRIPTORS;
    Share::of(available.saturating_sub(of_workers))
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
    /// The placement client, once placement is found. The console and the guard exist before that.
    client: Arc<OnceLock<PlacementClient>>,
    /// etcd's API. Its task starts last, when the store can be called directly.
    etcd: Option<Etcd>,
}

impl Starting {
    async fn new(
        builder: &NodeBuilder,
        directory: &Path,
        sockets: &Sockets,
        roles: Roles,
        registry: Registry,
    ) -> Result<Starting, Error> {
        let (shutdown, _) = watch::channel(false);
        let health = Health::new(roles.store, roles.placement).await;
        let store_service = Arc::new(StoreSlot::default());
        let monitor =
            Monitor::new(registry, health.clone(), store_service.clone(), directory.to_owned());
        Ok(Starting {
            address: sockets.address.clone(),
            dialer: sockets.dialer.clone(),
            guard: Arc::new(Guard::new(builder.open_audit_log(directory)?)),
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
        })
    }

    /// Moves the running tasks and the member into a [`Node`], whose store is not open yet.
    fn build_node(
        &mut self,
        placement: PlacementClient,
        is_member: bool,
        store_failure: Option<Error>,
    ) -> Node {
        let _ = self.client.set(placement.clone());
        let shutdown = Arc::new(Shutdown {
            failure: critical_task::failure(),
            health: self.health.clone(),
            ingress: self.ingress.clone(),
            store_service: self.store_service.clone(),
            signal: self.shutdown.clone(),
            server: Tasks::of(self.server.take()),
            tasks: Tasks::of(std::mem::take(&mut self.tasks)),
            store: SharedStore::default(),
            directory: Mutex::default(),
            member: std::mem::take(&mut self.member),
            once: Default::default(),
            done: Arc::default(),
        });
        Node {
            address: self.address.clone(),
            store_id: None,
            placement,
            oracle: self.oracle.take(),
            store_service: self.store_service.clone(),
            requests: self.requests.clone(),
            monitor: self.monitor.clone(),
            health: self.health.clone(),
            ingress: self.ingress.clone(),
            tasks: shutdown.tasks.clone(),
            shutdown,
            supervisor: None,
            is_member,
            departed: watch::Sender::new(false),
            store_failure,
        }
    }
}

impl Drop for Starting {
    fn drop(&mut self) {
        for task in self.tasks.iter().chain(&self.server) {
            task.abort();
        }
        // After a successful start this is empty, because the node has taken the member.
        if let Some(member) = self.member.lock().take() {
            member.watch.abort();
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
                if started.elapsed() < USUAL_START_TIME {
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
