//! One node: a store, a placement member, or both, behind one port.
//!
//! A [`NodeBuilder`] starts a [`Node`], or fails with one [`Error`] and leaves nothing running. The
//! builder takes the node's [`Roles`], its [`NodeSettings`], and its [addresses](Address).

pub(crate) mod address;
mod catch_up;
mod corruption;
mod critical_task;
pub mod descriptors;
mod directory;
mod effective;
mod etcd;
pub(crate) mod health;
pub(crate) mod migration;
mod probes;
pub(crate) mod security;
mod shutdown;
mod start;

use std::collections::BTreeSet;
use std::hash::Hasher as _;
use std::path::PathBuf;
use std::sync::Arc;

use esker_client::{KvClient, LocalOracle, PlacementClient, TxnClient};
use esker_model::StoreId;
use esker_placement::{MemberId, MemberInfo};
use esker_raftstore::StoreHandle;
use esker_rpc::channel::Faults;
use esker_rpc::metered::Metered;
use esker_rpc::service::StoreService;
use esker_rpc::tls::{Tls, TlsMode};
use esker_storage::Functions;
use fnv::FnvHasher;
use futures_util::FutureExt as _;
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::monitoring::Monitor;
use crate::node::health::Health;
use crate::placement_member::members::{Members, numbered};
use crate::store::local_transport::LocalTransport;
use crate::store::raft_ingress::RaftIngress;
use crate::store::store_slot::StoreSlot;
use crate::{Error, NodeSettings};

pub use address::AddressesError;
pub use esker_rpc::address::{Address, AddressError};
pub use esker_storage::{Call, FunctionResult};
pub use security::MANAGED_STEM;

/// The folders of the store and of the placement member in a node's data directory.
pub(crate) const STORE_FOLDER: &str = "store";
pub(crate) const PLACEMENT_FOLDER: &str = "placement";

/// The parts that a node runs. It must run at least one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Roles {
    /// A member of the placement driver. A node whose address is not among those of
    /// [`NodeBuilder::join`] waits until an operator adds it: `esker placement add`.
    pub placement: bool,
    /// A data store. A node without one still offers a client, whose requests all use the network.
    pub store: bool,
}

/// The configuration of a node. [`Node::builder`] returns one, and [`start`](Self::start) starts
/// the node.
///
/// This starts one of three machines that form a cluster. On the others, only `advertise` and the
/// labels differ:
///
/// ```no_run
/// # use esker_node as esker;
/// use esker::Node;
///
/// # async fn example() -> Result<(), esker::Error> {
/// let node = Node::builder()
///     .data_dir("/var/lib/example/esker")
///     .certs_dir("/etc/example/certs")
///     .listen("0.0.0.0:2379")
///     .advertise("db-1:2379")
///     .join(["db-1:2379", "db-2:2379", "db-3:2379"])
///     .labels(vec![("zone".into(), "a".into())])
///     .start()
///     .await?;
/// # node.stop().await;
/// # Ok(())
/// # }
/// ```
///
/// A node whose address `join` does not list has only a store.
#[derive(Clone, Debug)]
pub struct NodeBuilder {
    data_dir: Option<PathBuf>,
    listen: String,
    advertise: Option<String>,
    /// A socket that is bound already. The first clone that starts takes it.
    listener: Arc<Mutex<Option<TcpListener>>>,
    max_descriptors: Option<u64>,
    /// The nodes of this process that share the machine, this one included.
    nodes_in_process: usize,
    join: Vec<String>,
    roles: Option<Roles>,
    labels: Vec<(String, String)>,
    members: Option<Members>,
    settings: NodeSettings,
    replace: bool,
    tls: Option<Tls>,
    tls_mode: TlsMode,
    local_transport: LocalTransport,
    functions: Functions,
}

/// A node that runs in this process. Stop it with [`Node::stop`]. Dropping it also stops it, but
/// does not wait for the last flush. That loses no acknowledged write, but makes the next start
/// slower.
///
/// ```no_run
/// # use esker_node as esker;
/// use esker::{Node, NodeSettings};
///
/// # async fn example() -> Result<(), esker::Error> {
/// // One node, which is a cluster of its own, with more memory for blocks than by default.
/// let settings = NodeSettings { block_cache_mib: Some(1_024), ..NodeSettings::default() };
/// let node = Node::builder().data_dir("data").settings(settings).start().await?;
/// println!("TiKV's clients find it at {}", node.address());
///
/// let client = node.client().await?;
/// client.put("fruit/apple", "red").await?;
/// node.stop().await;
/// # Ok(())
/// # }
/// ```
///
/// What a program that embeds a node should know:
///
/// - A node is started and used within a tokio runtime whose time and I/O are enabled. Besides
///   tasks of that runtime it has threads of its own: see [`NodeSettings`].
/// - It never ends the process. A node that cannot continue safely stops itself: see
///   [`Node::failed`]. On a full disk, the node keeps running and its store waits for free space.
///   If a store's data fails its checksums, the store stops serving and other nodes take over,
///   while the node keeps running to report the corruption.
/// - It logs with the `tracing` crate and records metrics with the `metrics` crate, so the program
///   decides where both go. The node also keeps its own metrics: see [`Node::metrics`].
/// - Without [certificates](NodeBuilder::certs_dir), whoever reaches the port can read and write
///   everything. With them, the node's own clients still have all rights.
pub struct Node {
    address: String,
    store_id: Option<StoreId>,
    placement: PlacementClient,
    oracle: Option<Arc<dyn LocalOracle>>,
    store_service: Arc<StoreSlot>,
    /// The store's service, wrapped so that its requests are counted.
    requests: Arc<Metered<StoreSlot>>,
    monitor: Arc<Monitor>,
    health: Health,
    ingress: Arc<RaftIngress>,
    tasks: shutdown::Tasks,
    shutdown: Arc<shutdown::Shutdown>,
    /// The task that stops the node when it fails. It is spawned when the start is complete.
    supervisor: Option<JoinHandle<()>>,
    is_member: bool,
    /// Whether the store was drained and has left the cluster.
    departed: watch::Sender<bool>,
    store_failure: Option<Error>,
}

impl Node {
    /// Returns a builder whose defaults start a single-node cluster on a free port of 127.0.0.1.
    /// Only [`NodeBuilder::data_dir`] is required.
    pub fn builder() -> NodeBuilder {
        NodeBuilder {
            data_dir: None,
            listen: "127.0.0.1:0".into(),
            advertise: None,
            listener: Arc::default(),
            max_descriptors: None,
            nodes_in_process: 1,
            join: Vec::new(),
            roles: None,
            labels: Vec::new(),
            members: None,
            settings: NodeSettings::default(),
            replace: false,
            tls: None,
            tls_mode: TlsMode::default(),
            local_transport: LocalTransport::default(),
            functions: Functions::default(),
        }
    }

    /// The `host:port` at which others reach all of this node's services, with the port that was
    /// actually bound.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// The id of this node's store, if it has one that has started. A store keeps its id as long as
    /// it keeps its directory.
    pub fn store_id(&self) -> Option<StoreId> {
        self.store_id
    }

    /// Why this node's store failed to start, if it did. The node's placement member then runs
    /// without the store, because its group may need it. A node with no member, or with one that no
    /// group needs yet, fails to start instead.
    pub fn store_failure(&self) -> Option<&Error> {
        self.store_failure.as_ref()
    }

    /// Completes when this node has nothing left to do: its store was drained and has left the
    /// cluster, and it has no placement member. The caller should then stop the node. Its directory
    /// is no longer needed.
    pub async fn finished(&self) {
        let mut departed = self.departed.subscribe();
        // The sender is a field of `self`, so the wait ends only with a value.
        let _ = departed.wait_for(|departed| *departed).await;
        if self.is_member {
            std::future::pending::<()>().await;
        }
    }

    /// Completes with the cause when this node has stopped itself, because it could not keep its guarantees: a
    /// write to its disk failed, one of its threads or tasks panicked, or placement refused its store as a
    /// duplicate or as removed.
    ///
    /// From the moment of the failure, the node acknowledges and serves nothing, whether or not
    /// this future is awaited. When it completes, the node's port and directory are free, unless
    /// the disk hangs. A node that starts on the directory has every acknowledged write.
    ///
    /// ```no_run
    /// # use esker_node as esker;
    /// # async fn example(node: esker::Node) -> Result<(), esker::Error> {
    /// tokio::select! {
    ///     error = node.failed() => return Err(error),
    ///     _ = tokio::signal::ctrl_c() => node.stop().await,
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn failed(&self) -> impl Future<Output = Error> + Send + use<> {
        self.shutdown.failed()
    }

    /// A client of the placement driver of this node's cluster.
    /// [`PlacementClient::admin_client`] makes a client that splits and moves regions from it.
    pub fn placement(&self) -> &PlacementClient {
        &self.placement
    }

    /// A client that reaches the regions led on this node by function calls, and all others over
    /// the network. Each client has its own region cache, so clone a client instead of creating a
    /// second. After the node has stopped, the client keeps working as long as other nodes serve.
    ///
    /// # Errors
    /// None at present. Later versions may return errors.
    pub async fn client(&self) -> Result<KvClient, Error> {
        Ok(KvClient::new(
            self.placement.with_local_oracles(self.local_oracle()),
            self.local_store(),
        ))
    }

    /// A client for transactions that reaches the stores as [`client`](Self::client) does. Its
    /// timestamps are function calls, too, while placement is led on this node. [`stop`](Self::stop)
    /// finishes its commits.
    ///
    /// # Errors
    /// None at present. Later versions may return errors.
    pub async fn txn_client(&self) -> Result<TxnClient, Error> {
        self.client().await.map(TxnClient::new)
    }

    /// This node's metrics in Prometheus' text format, as its `/metrics` serves them. They include the
    /// requests of its own clients, and nothing of other nodes in this process.
    ///
    /// ```no_run
    /// # use esker_node as esker;
    /// # async fn example(node: &esker::Node) {
    /// let metrics = node.metrics().await;
    /// for line in metrics.lines().filter(|line| line.starts_with("esker_requests_total")) {
    ///     println!("{line}");
    /// }
    /// # }
    /// ```
    pub async fn metrics(&self) -> String {
        self.monitor.render().await
    }

    /// The node's store, for clients in this process.
    pub(crate) fn local_store(&self) -> Option<Arc<dyn StoreService>> {
        self.store_id.map(|_| self.requests.clone() as Arc<dyn StoreService>)
    }

    /// The node's timestamp oracle, for clients in this process.
    pub(crate) fn local_oracle(&self) -> Option<Arc<dyn LocalOracle>> {
        self.oracle.clone()
    }

    /// Finishes the commits that this node's own clients have left to the background, for up to 3 s.
    /// Transfers this node's leaderships to other nodes, so that clients hardly notice the stop.
    /// Then stops the node, and waits until its data is on disk and its directory is free. Calls in
    /// flight get half a second to finish.
    pub async fn stop(self) {
        self.placement.flush_transactions().await;
        // Report the stop first, so that clients that watch the health turn to other nodes while
        // calls still succeed.
        self.health.stop().await;
        let store = self.shutdown.store.lock().as_ref().map(|store| store.handle().clone());
        let member =
            self.shutdown.member.lock().as_ref().map(|member| member.store.handle().clone());
        let leave = async |store: Option<StoreHandle>| {
            if let Some(store) = store.filter(|store| !store.failure().is_set()) {
                store.prepare_shutdown().await;
            }
        };
        tokio::join!(leave(store), leave(member));
        self.stop_without_transfer().await;
    }

    /// Stops the node without a grace period for its calls, and waits until its directory is free.
    pub(crate) async fn kill(&self) {
        self.shutdown.kill().await;
    }

    /// Stops the node without transferring leaderships, for when all other nodes stop too.
    pub(crate) async fn stop_without_transfer(self) {
        self.shutdown.run().await;
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        // A drop cannot wait for the lock. If it is taken, watchers see their connections close instead.
        let _ = self.health.stop().now_or_never();
        self.shutdown.abort();
        if let Some(supervisor) = &self.supervisor {
            supervisor.abort();
        }
    }
}

impl NodeBuilder {
    /// Where the node keeps its data. The directory is made if it does not exist. Required. It
    /// belongs to this node permanently, and no other process may use it.
    pub fn data_dir(mut self, directory: impl Into<PathBuf>) -> Self {
        self.data_dir = Some(directory.into());
        self
    }

    /// `host:port` to serve on; `127.0.0.1:0` by default. Others reach this node by it, unless
    /// [`advertise`](Self::advertise) sets another address. Port 0 takes any free port. All
    /// addresses of the machine (`0.0.0.0` or `[::]`) need `advertise`. Any address but loopback
    /// needs [certificates](Self::certs_dir), or [`insecure`](Self::insecure).
    pub fn listen(mut self, address: impl Into<String>) -> Self {
        self.listen = address.into();
        self
    }

    /// `host:port` by which others reach this node, if that is not the address at which it listens:
    /// behind a forwarded port, or when it listens at all addresses of the machine.
    pub fn advertise(mut self, address: impl Into<String>) -> Self {
        self.advertise = Some(address.into());
        self
    }

    /// The `host:port` addresses of the placement members, usually one, three or five. A node whose
    /// own address is among them is a member. With an empty list, this node is a cluster of its
    /// own. At a cluster's first start, give every node the same list, in the same spelling. At
    /// later starts, list the current members.
    pub fn join<A: Into<String>>(mut self, members: impl IntoIterator<Item = A>) -> Self {
        self.join = members.into_iter().map(Into::into).collect();
        self
    }

    /// The parts that the node runs. By default it has a store. It also has a placement member if
    /// [`join`](Self::join) lists the node or is empty, or if the node was a member before.
    pub fn roles(mut self, roles: Roles) -> Self {
        self.roles = Some(roles);
        self
    }

    /// The store's labels, such as `("zone", "a")`: at most 64, with keys and values of at most 256
    /// bytes. Placement uses them to keep a region's replicas in different zones, racks and hosts,
    /// and placement rules can refer to any label. A label that an operator has set on the store
    /// overrides the one given here.
    pub fn labels(mut self, labels: Vec<(String, String)>) -> Self {
        self.labels = labels;
        self
    }

    /// Registers a function that clients can run over a range of transactional keys, with
    /// [`Snapshot::call`](esker_client::Snapshot::call). It replaces an earlier one of this name.
    /// Register it with every node that has a store, because a region can move to any of them.
    ///
    /// It runs several times for one call, each time over some of the rows, on threads of its own.
    /// A run may be repeated, so the function must have no effect but its results. An error, a
    /// panic, or a run of more than five seconds fails the call, and the node keeps running.
    ///
    /// ```
    /// # use esker_node::Node;
    /// let builder = Node::builder().function("bytes", |call| {
    ///     let mut bytes = 0;
    ///     while let Some((key, value)) = call.next_row() {
    ///         bytes += (key.len() + value.len()) as u64;
    ///     }
    ///     call.emit(bytes.to_be_bytes());
    ///     Ok(())
    /// });
    /// ```
    pub fn function(
        mut self,
        name: impl Into<String>,
        function: impl Fn(&mut Call) -> FunctionResult + Send + Sync + 'static,
    ) -> Self {
        self.functions.insert(name, function);
        self
    }

    /// Turns on mutual TLS for the connections that the node accepts and opens. The certificate
    /// must have the node role, and must name the host of the node's address. If the credentials
    /// were given as bytes, keep a clone of `tls` to [`replace`](Tls::replace) them later.
    pub fn tls(mut self, tls: Tls) -> Self {
        self.tls = Some(tls);
        self
    }

    /// Whether a node with certificates still accepts or opens plain connections. By default it does not.
    pub fn tls_mode(mut self, mode: TlsMode) -> Self {
        self.tls_mode = mode;
        self
    }

    /// Replaces the node's settings. A security setting that `settings` leaves unset keeps the value that
    /// an earlier call gave it, such as [`certs_dir`](Self::certs_dir). `insecure` is always replaced, so
    /// that a file can close a node.
    pub fn settings(self, settings: NodeSettings) -> Self {
        let earlier = self.settings;
        let descriptors = settings.max_descriptors.map(|most| most.min(descriptors::current()));
        NodeBuilder {
            max_descriptors: descriptors.or(self.max_descriptors),
            tls_mode: settings.tls_mode.unwrap_or(self.tls_mode),
            settings: NodeSettings {
                certs_dir: settings.certs_dir.or(earlier.certs_dir),
                tls_mode: settings.tls_mode.or(earlier.tls_mode),
                role_table: settings.role_table.or(earlier.role_table),
                audit_log: settings.audit_log.or(earlier.audit_log),
                probe_listen: settings.probe_listen.or(earlier.probe_listen),
                ..settings
            },
            ..self
        }
    }

    /// Lets a store with an empty directory take the place of the store that had its address and
    /// permanently lost its durable state. The old store becomes a tombstone, and its replicas are
    /// made anew from the others. Has no effect once the directory is in use.
    pub fn replace(mut self, replace: bool) -> Self {
        self.replace = replace;
        self
    }

    /// How many file descriptors this node may use. The node derives separate limits for its
    /// connections and for its engines' open files from this, so that neither can starve the other.
    ///
    /// By default, a node assumes that it may use the process's whole soft limit (`RLIMIT_NOFILE`),
    /// which it never changes. Set a lower number if the process needs descriptors for other
    /// things, or runs other nodes. Raise the process's limit if it is the usual 1,024.
    pub fn max_descriptors(mut self, descriptors: u64) -> Self {
        self.max_descriptors = Some(descriptors);
        self
    }

    /// Sizes the default settings for an equal share of the machine among `nodes` nodes.
    pub(crate) fn nodes_in_process(mut self, nodes: usize) -> Self {
        self.nodes_in_process = nodes;
        self
    }

    /// Serves on a socket that is bound already.
    pub(crate) fn listener(mut self, listener: TcpListener) -> Self {
        self.listener = Arc::new(Mutex::new(Some(listener)));
        self
    }

    /// Other nodes in this process, whose stores this node's store reaches without the network.
    pub(crate) fn local_transport(mut self, local_transport: &LocalTransport) -> Self {
        self.local_transport = local_transport.clone();
        self
    }

    /// Makes the node's connections and its local transport meet the faults of a test cluster.
    pub(crate) fn faults(mut self, faults: Faults) -> Self {
        self.local_transport.faults = Some(faults);
        self
    }

    /// Sets the placement members explicitly, with ids that stay the same when their addresses
    /// change.
    pub(crate) fn members(mut self, members: Members, join: Vec<String>) -> Self {
        self.members = Some(members);
        self.join = join;
        self
    }

    /// Starts the node. Returns when its store is open and known to placement.
    ///
    /// It waits for other nodes without a timeout, and logs what it waits for. A cluster's first
    /// start needs all placement members, and later starts need a majority. To give up, drop the
    /// future, which stops whatever has started.
    ///
    /// # Errors
    /// `InvalidInput` for a wrong address, role or setting, before anything is written to disk, and
    /// `InUse` if the port or the directory is taken. The other kinds concern the directory, or come
    /// from placement. After an error nothing keeps running.
    pub async fn start(self) -> Result<Node, Error> {
        start::start(self).await
    }

    async fn bind(&mut self) -> Result<TcpListener, Error> {
        let failed = |source| Error::listen(&self.listen, source);
        let bound = self.listener.lock().take();
        match bound {
            Some(bound) => Ok(bound),
            None => esker_rpc::server::listen(&self.listen).await.map_err(failed),
        }
    }

    fn bound(&self, listener: &TcpListener) -> Result<std::net::SocketAddr, Error> {
        let failed = |source| Error::listen(&self.listen, source);
        listener.local_addr().map_err(failed)
    }

    /// The placement members, or `None` if this node runs no member. It runs one if its `address`
    /// is listed, if it `was_member`, or if its roles ask for one that an operator will add.
    fn placement_members(&self, address: &str, was_member: bool) -> Option<Members> {
        if let Some(members) = &self.members {
            return Some(members.clone());
        }
        let is_alone = self.join.is_empty();
        let mut addresses: BTreeSet<String> = self.join.iter().cloned().collect();
        if is_alone {
            addresses.insert(address.to_owned());
        }
        let mut text = addresses.iter().cloned().collect::<Vec<_>>().join(",");
        let mut all = numbered(addresses);
        let listed = all.iter().find(|member| member.address == address).map(|member| member.id);
        let me = match (self.roles.map(|roles| roles.placement), listed) {
            (Some(false), _) => return None,
            (_, Some(me)) => me,
            (None, None) if !was_member => return None,
            (_, None) => {
                // An unlisted node gets a tag of its own, so that it never bootstraps a group with
                // the others.
                text = format!("{text}+{address}");
                let (id, address) = (MemberId(0), address.to_owned());
                all.push(MemberInfo { id, name: address.clone(), address });
                id
            }
        };
        // A cluster of one node may change its address, because no other node knows it.
        let tag = tag_of(if is_alone { "alone" } else { &text });
        Some(Members { me, all, tag, may_move: is_alone })
    }
}

/// A number that distinguishes sets of members: FNV-1a, which is the same in every build.
pub(crate) fn tag_of(text: impl AsRef<[u8]>) -> u64 {
    // `Hash` would append a terminator to the text, so write the bytes directly.
    let mut hasher = FnvHasher::default();
    hasher.write(text.as_ref());
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_tags_are_the_published_values_of_fnv_1a() {
        assert_eq!(tag_of(""), 0xcbf2_9ce4_8422_2325);
        assert_eq!(tag_of("foobar"), 0x8594_4171_f739_67e8);
    }
}
