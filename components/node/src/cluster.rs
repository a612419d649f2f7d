//! A whole cluster in this process, for `esker playground`, tests and programs.

mod faults;
mod readiness;
mod size;

use std::path::{Path, PathBuf};

use esker_client::placement::CONNECT_DEADLINE;
use esker_client::{ClientError, KvClient, PlacementClient, TxnClient};
use esker_engine::DirError;
use esker_model::StoreId;
use esker_model::limits::MAX_PEERS;
use esker_placement::MemberId;
use esker_rpc::channel::{Dialer, Faults, bare};
use esker_rpc::proto::metapb::Store;
use futures_util::future::{join_all, try_join_all};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tempfile::TempDir;
use tokio::net::TcpListener;

use self::faults::Restart;
use self::readiness::Goal;
pub(crate) use self::size::FILE as SIZE_FILE;
use self::size::Size;
use crate::node::migration::{self, Folder};
use crate::node::security::make_private_if_dedicated;
use crate::node::{Node, NodeBuilder, PLACEMENT_FOLDER, Roles, STORE_FOLDER, descriptors, tag_of};
use crate::placement_member::members::{Members, numbered};
use crate::settings::NodeSettings;
use crate::store::local_transport::LocalTransport;
use crate::{Error, ErrorKind};

/// The most stores of `esker playground`. With more, the cluster only gets slower.
pub const MAX_STORES: u32 = 32;
/// The folder of a secure playground's certificates, in its data directory.
pub const CERTS_FOLDER: &str = "certs";
/// The file in a node's folder that records the port on which the node last listened.
pub(crate) const PORT_FILE: &str = "PORT";

/// The size and the settings of a cluster. By default it has three stores and one placement member,
/// keeps its data in a temporary directory, and listens on free ports.
#[derive(Clone, Debug)]
pub struct ClusterOptions {
    /// The number of nodes, each with a store: at least one, and usually at most [`MAX_STORES`]. If
    /// the directory already holds a cluster, a higher number adds stores. A region has three
    /// replicas, or one on each store if there are fewer.
    pub stores: u32,
    /// The number of placement members, which run on the first nodes: usually 1, 3 or 5. It is
    /// clamped to between one and the number of stores. It cannot change once the directory holds a
    /// cluster.
    pub placements: u32,
    /// Where the data is kept, a folder for each node. Without a directory, the data is temporary,
    /// and is deleted when the cluster has stopped.
    pub data_dir: Option<PathBuf>,
    /// The port of the first placement member. With 0, it reuses its previous port if that is free,
    /// and otherwise takes any free port. The other nodes always do this.
    pub port: u16,
    /// The settings of all nodes. `schedule_interval_ms` is 100 unless it is set, so that a test
    /// need not wait for replicas. Only the first node opens `probe_listen`.
    pub settings: NodeSettings,
}

impl Default for ClusterOptions {
    fn default() -> Self {
        ClusterOptions {
            stores: 3,
            placements: 1,
            data_dir: None,
            port: 0,
            settings: NodeSettings::default(),
        }
    }
}

impl ClusterOptions {
    /// Checks that the options are valid, and that they fit any cluster already in the directory.
    fn check(&self) -> Result<Size, Error> {
        let stores = self.stores.max(1);
        let placements = self.placements.clamp(1, stores);
        if placements as usize > MAX_PEERS {
            let message = format!(
                "{placements} placement members on {stores} stores are too many: choose 1, 3 or 5"
            );
            return Err(Error::new(ErrorKind::InvalidInput, message));
        }
        if (stores, placements) != (self.stores, self.placements) {
            tracing::warn!(
                stores,
                placements,
                "the size is adjusted: a cluster has at least one store and one placement member, and \
                 at most one member for each store"
            );
        }
        self.settings.check()?;
        let size = Size { stores, placements };
        if let Some(directory) = &self.data_dir {
            size.check(directory)?;
        }
        Ok(size)
    }
}

/// A running cluster, whose nodes listen on 127.0.0.1. Stop it with [`Cluster::stop`].
///
/// This is what `esker playground` runs: real nodes in one process, which clients reach over
/// sockets. The notes on embedding in [`Node`] apply here too.
///
/// ```no_run
/// # use esker_node as esker;
/// use esker::{Cluster, ClusterOptions};
///
/// # async fn example() -> Result<(), esker::Error> {
/// let options = ClusterOptions { stores: 3, ..ClusterOptions::default() };
/// let mut cluster = Cluster::start(options).await?;
/// let client = cluster.client().await?;
/// client.put("hello", "world").await?;
///
/// // A store dies. The two others have the data.
/// cluster.crash(2).await;
/// assert_eq!(client.get("hello").await?.as_deref(), Some(&b"world"[..]));
/// cluster.restart(2).await?;
/// cluster.stop().await;
/// # Ok(())
/// # }
/// ```
pub struct Cluster {
    nodes: Vec<Node>,
    /// One for each of `nodes`.
    restarts: Vec<Restart>,
    faults: Faults,
    /// A client outside the nodes, which no fault disconnects.
    placement: PlacementClient,
    placement_address: String,
    /// The addresses of the placement members.
    members: Vec<String>,
    _temporary: Option<TempDir>,
}

impl Cluster {
    /// Starts all nodes, and waits until every region has all its replicas: see
    /// [`ready`](Self::ready). A cluster that has run before keeps the changes that operators made.
    /// It is ready as soon as its regions are served, and a node whose store was removed is not
    /// started.
    ///
    /// # Errors
    /// `InvalidInput` for an impossible size, `IdentityMismatch` or `DataLoss` if the directory holds
    /// another or an incomplete cluster, `Unavailable` if the cluster does not get ready, and those of
    /// [`NodeBuilder::start`](crate::NodeBuilder::start). After an error nothing keeps running.
    pub async fn start(options: ClusterOptions) -> Result<Cluster, Error> {
        Cluster::start_with(options, |_, node| node).await
    }

    /// Like [`start`](Self::start), but lets the caller configure each node. `customize` gets the
    /// node's number, from 0, and its builder, and may add labels or settings. It must not change
    /// the node's directory, addresses or roles.
    ///
    /// With a node certificate for 127.0.0.1, the cluster uses mutual TLS. Its own clients present
    /// that certificate, and other clients need their own:
    ///
    /// ```no_run
    /// # mod esker { pub use {esker_client::PlacementClient, esker_node::*, esker_rpc::tls::*}; }
    /// use esker::{Cluster, ClusterOptions, Credentials, PlacementClient, Tls};
    ///
    /// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
    /// let options = ClusterOptions::default();
    /// let cluster = Cluster::start_with(options, |_, node| node.certs_dir("certs")).await?;
    /// let tls = Tls::load(Credentials::client("certs", "shop"))?;
    /// let shop = PlacementClient::connect_with(vec![cluster.placement_address().into()], tls).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Those of [`start`](Self::start).
    pub async fn start_with(
        options: ClusterOptions,
        customize: impl Fn(usize, NodeBuilder) -> NodeBuilder,
    ) -> Result<Cluster, Error> {
        let size = options.check()?;
        let has_run = options.data_dir.as_ref().is_some_and(|path| path.join(SIZE_FILE).is_file());
        // New stores get their replicas before the cluster counts as ready, as at a first start.
        let has_run =
            has_run && !options.data_dir.as_ref().is_some_and(|path| size.adds_replicas(path));
        let cluster = Cluster::launch(options, size, customize).await?;
        cluster.wait_for(if has_run { Goal::Available } else { Goal::Replicated }).await?;
        Ok(cluster)
    }

    async fn launch(
        options: ClusterOptions,
        size: Size,
        customize: impl Fn(usize, NodeBuilder) -> NodeBuilder,
    ) -> Result<Cluster, Error> {
        let (directory, temporary) = match &options.data_dir {
            Some(directory) => (directory.clone(), None),
            None => {
                let failed = |source| {
                    Error::file(
                        "cannot make a temporary directory in",
                        std::env::temp_dir(),
                        source,
                    )
                };
                let temporary =
                    tempfile::Builder::new().prefix("esker-").tempdir().map_err(failed)?;
                (temporary.path().to_owned(), Some(temporary))
            }
        };
        let (stores, placements) = (size.stores as usize, size.placements as usize);
        let mut listeners = Vec::new();
        for node in 0..stores {
            listeners.push(match node {
                0 if options.port != 0 => listen(options.port).await?,
                _ => listen_again(&node_folder(&directory, node + 1)).await?,
            });
        }
        let descriptors = descriptors::current() / stores as u64;
        let addresses: Vec<String> = listeners.iter().map(|(_, address)| address.clone()).collect();
        let all = numbered(addresses[..placements].to_vec());
        let members = |number: usize| Members {
            me: MemberId(number as u64 + 1),
            all: all.clone(),
            // The members find each other again even if their ports change.
            tag: tag_of(format!("playground of {placements}")),
            may_move: true,
        };
        // Migrate all nodes together, so that a refusal or a full disk leaves all of them
        // unchanged.
        let folder = |number: usize, part| node_folder(&directory, number + 1).join(part);
        let store_folders = (0..stores).map(|number| Folder::Store(folder(number, STORE_FOLDER)));
        let member_folders = (0..placements).map(|number| Folder::Member {
            path: folder(number, PLACEMENT_FOLDER),
            members: members(number),
            join: Vec::new(),
        });
        let folders = store_folders.chain(member_folders).collect();
        migration::run(folders).await?;
        let settings_of = |number: usize| NodeSettings {
            schedule_interval_ms: options.settings.schedule_interval_ms.or(Some(100)),
            probe_listen: options.settings.probe_listen.clone().filter(|_| number == 0),
            ..options.settings.clone()
        };
        let (local_transport, faults) = (LocalTransport::default(), Faults::default());
        let starts = listeners.into_iter().enumerate().map(|(number, (listener, address))| {
            let mut builder = Node::builder()
                .data_dir(node_folder(&directory, number + 1))
                .listen(&address)
                .listener(listener)
                .max_descriptors(descriptors)
                .nodes_in_process(stores)
                .local_transport(&local_transport)
                .faults(faults.for_node(&address))
                .settings(settings_of(number));
            let join = addresses[..placements].to_vec();
            builder = if number < placements {
                builder.members(members(number), join)
            } else {
                builder.join(join).roles(Roles { placement: false, store: true })
            };
            let builder = customize(number, builder);
            let join = &addresses[..placements];
            async move {
                let dialer = builder.client_dialer()?;
                let restart = Restart { builder: builder.clone(), reserved_port: None };
                match builder.start().await {
                    Err(error)
                        if number >= placements
                            && is_removed_store(&error, dialer.clone(), join).await =>
                    {
                        tracing::info!("node {} is not started: {error}", number + 1);
                        Ok(None)
                    }
                    started => started.map(|node| Some((number, node, restart))),
                }
            }
        });
        // The first failure stops all nodes, because the others might wait for the failed one
        // forever.
        let (numbers, nodes, restarts): (Vec<usize>, Vec<Node>, Vec<Restart>) =
            try_join_all(starts).await?.into_iter().flatten().collect();
        for (number, node) in numbers.into_iter().zip(&nodes) {
            let folder = node_folder(&directory, number + 1);
            let path = folder.join(PORT_FILE);
            let port = node.address().rsplit(':').next().unwrap_or_default();
            esker_engine::replace_file(&folder, PORT_FILE, port.as_bytes())
                .map_err(|source| Error::file("cannot write", path, source))?;
        }
        let is_own =
            |name: &str| [SIZE_FILE, CERTS_FOLDER].contains(&name) || name.starts_with("node-");
        make_private_if_dedicated(&directory, is_own);
        // Record the size only if every store has started. An incomplete cluster can then be
        // started again as it is.
        if nodes.iter().all(|node| node.store_id().is_some()) {
            size.persist(&directory)?;
        }
        // A member that an operator has removed serves no client.
        let members = nodes[0].placement().calls().get_members().await?.members;
        let is_member = |node: &&Node| {
            members
                .iter()
                .flat_map(|member| &member.client_urls)
                .any(|url| bare(url) == node.address())
        };
        let placement_address =
            nodes.iter().find(is_member).unwrap_or(&nodes[0]).address().to_owned();
        let urls = members.iter().flat_map(|member| &member.client_urls);
        let mut members: Vec<String> = urls.map(|url| bare(url).to_owned()).collect();
        members.retain(|member| *member != placement_address);
        members.insert(0, placement_address.clone());
        let dialer = nodes[0].placement().dialer().clone().with_faults(Some(faults.clone()));
        let placement = connect(dialer, members.clone()).await?;
        Ok(Cluster {
            nodes,
            restarts,
            faults,
            placement,
            placement_address,
            members,
            _temporary: temporary,
        })
    }

    /// The `host:port` of the first placement member. Any client can connect to the cluster with
    /// it.
    pub fn placement_address(&self) -> &str {
        &self.placement_address
    }

    /// A client of the placement driver, which outlives any node. With TLS it presents the first node's
    /// certificate.
    pub fn placement(&self) -> &PlacementClient {
        &self.placement
    }

    /// The nodes that have not been [taken](Self::take_node). The placement members are on the
    /// first ones. A [crashed](Self::crash) node stays in the list.
    pub fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    /// A client that reaches all nodes over their sockets, as a client in another process would.
    /// With TLS it presents the first node's certificate.
    ///
    /// # Errors
    /// When placement cannot be reached.
    pub async fn client(&self) -> Result<KvClient, Error> {
        let dialer = self.placement.dialer().clone();
        let placement = connect(dialer, self.members.clone()).await?;
        Ok(KvClient::new(placement, []))
    }

    /// A client that reaches every node of the cluster by function calls. Requests to a node that
    /// was taken out or restarted use the network.
    ///
    /// # Errors
    /// None at present. Later versions may return errors.
    pub async fn local_client(&self) -> Result<KvClient, Error> {
        let stores = self.running().filter_map(Node::local_store);
        let oracles = self.running().filter_map(Node::local_oracle);
        Ok(KvClient::new(self.placement.with_local_oracles(oracles), stores))
    }

    /// A client for transactions that reaches the nodes as [`client`](Self::client) does.
    ///
    /// # Errors
    /// When placement cannot be reached.
    pub async fn txn_client(&self) -> Result<TxnClient, Error> {
        self.client().await.map(TxnClient::new)
    }

    /// A client for transactions that calls the stores as [`local_client`](Self::local_client) does.
    ///
    /// # Errors
    /// None at present. Later versions may return errors.
    pub async fn local_txn_client(&self) -> Result<TxnClient, Error> {
        self.local_client().await.map(TxnClient::new)
    }

    /// Takes a node out of the cluster, so that the caller can stop it separately. It keeps running
    /// until then. `number` is its index in [`nodes`](Self::nodes), and the later nodes' indexes
    /// decrease by one.
    ///
    /// # Panics
    /// When there is no node of that number.
    pub fn take_node(&mut self, number: usize) -> Node {
        self.restarts.remove(number);
        self.nodes.remove(number)
    }

    /// Waits until every region has a leader and all its replicas: three, or one on each store if
    /// there are fewer. If an operator has set rules or chosen replicas, the number of replicas is
    /// not checked.
    ///
    /// # Errors
    /// `Unavailable` when that takes more than 60 s.
    pub async fn ready(&self) -> Result<(), Error> {
        self.wait_for(Goal::Replicated).await
    }

    async fn wait_for(&self, goal: Goal) -> Result<(), Error> {
        let stores: Vec<StoreId> = self.nodes.iter().filter_map(Node::store_id).collect();
        tokio::select! {
            ready = readiness::wait(&self.placement, &stores, goal) => ready,
            error = self.failed() => Err(error),
        }
    }

    /// Completes with the cause when one of the nodes has stopped itself: see [`Node::failed`]. The
    /// other nodes keep running.
    pub async fn failed(&self) -> Error {
        let mut failures: FuturesUnordered<_> = self.running().map(Node::failed).collect();
        match failures.next().await {
            Some(error) => error,
            None => std::future::pending().await,
        }
    }

    /// Stops all nodes and waits until their data is on disk, or deleted if it was temporary.
    pub async fn stop(self) {
        let clients = self.running().map(Node::placement).chain([&self.placement]);
        join_all(clients.map(PlacementClient::flush_transactions)).await;
        join_all(self.nodes.into_iter().map(Node::stop_without_transfer)).await;
    }
}

async fn connect(dialer: Dialer, members: Vec<String>) -> Result<PlacementClient, ClientError> {
    PlacementClient::connect_with_dialer(dialer, members, None, CONNECT_DEADLINE).await
}

/// Whether a store that failed to start has been removed from the cluster, so that its failure does
/// not matter. `join` lists placement's members.
async fn is_removed_store(error: &Error, dialer: Dialer, join: &[String]) -> bool {
    match error.source_as::<DirError>() {
        // A store that has lost data is refused before it asks placement, so ask here whether it
        // was declared lost.
        Some(DirError::NotWhole { owner, .. }) => {
            let Ok(placement) = connect(dialer, join.to_vec()).await else { return false };
            let is_left_out = |stores: Vec<Store>| stores.iter().all(|it| it.id != owner.store_id);
            placement.cluster_id() == owner.cluster_id
                && placement.calls().get_stores(true).await.is_ok_and(is_left_out)
        }
        _ => error.source_as::<ClientError>().is_some_and(|it| it.kind() == ErrorKind::Removed),
    }
}

fn node_folder(directory: &Path, number: usize) -> PathBuf {
    directory.join(format!("node-{number}"))
}

/// Binds the node's previous port if it is still free, and otherwise any port. Keeping the port
/// matters because the other nodes know the node by it.
async fn listen_again(folder: &Path) -> Result<(TcpListener, String), Error> {
    let last = std::fs::read_to_string(folder.join(PORT_FILE)).ok();
    if let Some(port) = last.and_then(|port| port.trim().parse().ok())
        && let Ok(listener) = listen(port).await
    {
        return Ok(listener);
    }
    listen(0).await
}

async fn listen(port: u16) -> Result<(TcpListener, String), Error> {
    let wanted = format!("127.0.0.1:{port}");
    let failed = |source| Error::listen(&wanted, source);
    let listener = esker_rpc::server::listen(&wanted).await.map_err(failed)?;
    let address = listener.local_addr().map_err(failed)?.to_string();
    Ok((listener, address))
}
