//! The cluster fixture: `esker start` processes with their directories and addresses.
//!
//! [`Nodes`] describes the nodes and starts nothing, so a test can first choose each node's binary,
//! directory, arguments and environment. [`Cluster`] is such a set once it serves requests. Dropping
//! either kills the processes and then removes the temporary directory.

use std::ops::{Deref, DerefMut};
use std::path::Path;

pub use esker_launcher::Node;
use esker_model::Region;
use esker_rpc::channel::Dialer;
use serde_json::Value;
use tempfile::TempDir;
use tokio::task::JoinHandle;

use super::certs::{ADMIN, Certs};
use super::eventually;
use super::operator::Operator;
use super::process::{ESKER, Finished, MAX_WAIT, free_address, run};

/// The default number of voters of a region.
pub const REPLICAS: usize = 3;

/// A set of nodes, running or not. It dereferences to a slice of them.
pub struct Nodes {
    nodes: Vec<Node>,
    /// The addresses of the first placement members.
    members: Vec<String>,
    /// Further arguments of every client command and of every node that is added.
    certs_args: Vec<String>,
    /// How the operator connects.
    dialer: Dialer,
    /// Declared last, so that it outlives the processes.
    root: TempDir,
}

impl Nodes {
    /// Describes `count` stopped nodes, of which the first `members` are placement members.
    pub fn new(count: usize, members: usize) -> Self {
        let root = tempfile::tempdir().expect("a temporary directory");
        let addresses: Vec<String> = (0..count).map(|_| free_address()).collect();
        let mut nodes = Nodes {
            nodes: Vec::new(),
            members: addresses[..members].to_vec(),
            certs_args: Vec::new(),
            dialer: Dialer::default(),
            root,
        };
        for address in addresses {
            nodes.add_at(address);
        }
        nodes
    }

    /// Gives all present nodes a configuration file with this text.
    pub fn with_settings(mut self, settings: &str) -> Self {
        let config = self.root().join("settings.toml");
        std::fs::write(&config, settings).expect("the settings are written");
        for node in &mut self.nodes {
            node.add_args(&["--config", config.to_str().expect("the path is UTF-8")]);
        }
        self
    }

    /// Gives all nodes, also later ones, these certificates. The operator and commands are [`ADMIN`].
    pub fn with_certs(mut self, certs: &Certs) -> Self {
        self.certs_args = vec!["--certs-dir".to_owned(), certs.arg().to_owned()];
        self.dialer = certs.dialer(ADMIN);
        for node in &mut self.nodes {
            node.args.extend(self.certs_args.iter().cloned());
        }
        self
    }

    /// Appends a stopped node with an empty directory and a new address.
    pub fn add(&mut self) -> &mut Node {
        self.add_at(free_address())
    }

    /// Like `add`, at a given address.
    pub fn add_at(&mut self, address: String) -> &mut Node {
        let number = self.nodes.len();
        let data_dir = self.root().join(format!("node-{number}"));
        let mut node = Node::new(ESKER, data_dir, address, self.members.clone());
        node.args.clone_from(&self.certs_args);
        self.nodes.push(node);
        &mut self.nodes[number]
    }

    /// The temporary directory that holds the nodes' directories. A test may put files there.
    pub fn root(&self) -> &Path {
        self.root.path()
    }

    pub fn addresses(&self) -> Vec<String> {
        self.iter().map(|node| node.address.clone()).collect()
    }

    /// Starts every stopped node, and does not wait.
    pub fn start_all(&mut self) {
        self.iter_mut().filter(|node| !node.is_started()).for_each(Node::start);
    }

    /// Waits until the placement members that the first node joins respond.
    pub async fn connect(&self) -> Operator {
        Operator::connect_with(self.dialer.clone(), &self[0].join).await
    }

    /// Runs a command of this build against the first node.
    pub async fn run(&self, words: &[String]) -> Finished {
        run_at(&self[0].address, &[words, &self.certs_args].concat()).await
    }

    /// Runs a command that must succeed, and returns its JSON output.
    pub async fn json(&self, words: &[String]) -> Value {
        let finished = self.run(&[words, &["--json".to_owned()]].concat()).await;
        assert!(finished.status.success(), "{words:?}: {finished:?}");
        serde_json::from_str(&finished.output).expect("it is JSON")
    }

    /// Runs a command that must succeed, and returns the first region that it prints.
    pub async fn change(&self, words: &[String]) -> Value {
        self.json(words).await[0].clone()
    }

    /// Runs a command in the background.
    pub fn begin(&self, words: Vec<String>) -> JoinHandle<Finished> {
        let (placement, words) =
            (self[0].address.clone(), [words, self.certs_args.clone()].concat());
        tokio::spawn(async move { run_at(&placement, &words).await })
    }
}

impl Deref for Nodes {
    type Target = [Node];

    fn deref(&self) -> &[Node] {
        &self.nodes
    }
}

impl DerefMut for Nodes {
    fn deref_mut(&mut self) -> &mut [Node] {
        &mut self.nodes
    }
}

/// Nodes that have formed a cluster.
pub struct Cluster {
    pub nodes: Nodes,
    pub operator: Operator,
    /// The ids of the stores at the start, in the order of the nodes that have one.
    pub stores: Vec<u64>,
}

impl Cluster {
    /// Starts `count` nodes with default settings. The first is the only placement member.
    pub async fn start(count: usize) -> Self {
        Cluster::of(Nodes::new(count, 1)).await
    }

    /// Starts the stopped nodes. Waits until every region has three voters that keep up and
    /// placement knows every store.
    pub async fn of(mut nodes: Nodes) -> Self {
        nodes.start_all();
        let operator = nodes.connect().await;
        operator.whole(REPLICAS, MAX_WAIT).await;
        let has_store = |node: &&Node| !node.args.windows(2).any(|a| a == ["--roles", "placement"]);
        let addresses: Vec<String> =
            nodes.iter().filter(has_store).map(|node| node.address.clone()).collect();
        let mut cluster = Cluster { nodes, operator, stores: Vec::new() };
        // Three voters do not show that all stores have registered: a late one has no replica.
        cluster.knows(addresses.len()).await;
        for address in &addresses {
            cluster.stores.push(cluster.operator.store_at(address).await);
        }
        cluster
    }

    /// Waits until placement knows exactly `count` stores that were not removed.
    pub async fn knows(&self, count: usize) {
        eventually("placement knows all stores", MAX_WAIT, async || {
            let known = self.operator.placement().calls().get_stores(true).await;
            let known = known.map_err(|error| error.to_string())?.len();
            if known == count { Ok(()) } else { Err(format!("{known} stores")) }
        })
        .await;
    }

    /// The index of the node whose placement member leads, as the operator last saw it.
    pub fn placement_leader(&self) -> usize {
        let address = self.operator.placement().leader_address();
        self.nodes.iter().position(|node| address.ends_with(&node.address)).expect("a member leads")
    }

    /// The region that contains `key`, and the store that leads it.
    pub async fn region_of(&self, key: &'static str) -> (Region, u64) {
        let found = self.operator.placement().calls().region_by_key(key.into()).await;
        let found = found.expect("placement responds").expect("the cluster has regions");
        (found.region, found.leader.expect("a region that works has a leader").store.0)
    }

    /// The stores that have no replica of a region.
    pub fn without(&self, region: &Region) -> Vec<u64> {
        let is_free = |store: &u64| region.peers.iter().all(|peer| peer.store.0 != *store);
        self.stores.iter().copied().filter(is_free).collect()
    }
}

async fn run_at(placement: &str, words: &[String]) -> Finished {
    let words = words.iter().map(String::as_str).chain(["--placement", placement]);
    run(&words.collect::<Vec<_>>()).await
}

/// Splits a command line at white space.
pub fn words(line: String) -> Vec<String> {
    line.split_whitespace().map(str::to_owned).collect()
}
