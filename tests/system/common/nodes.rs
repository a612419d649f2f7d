//! Nodes as processes of their own, and the commands of a person for their cluster.

use esker_model::Region;
use serde_json::Value;
use tempfile::TempDir;
use tokio::task::JoinHandle;

use super::eventually;
use super::operator::Operator;
use super::process::{Finished, PATIENCE, Process, free_address, run};

/// Voters of a region for which nothing else was asked.
pub const REPLICAS: usize = 3;

pub struct Nodes {
    pub processes: Vec<Process>,
    /// Has a directory for each node, by its number. Outlives them.
    pub root: TempDir,
    /// Where the nodes listen, in their order. The placement driver's only member is on the first.
    pub addresses: Vec<String>,
    /// The stores of the nodes, in their order.
    pub stores: Vec<u64>,
    pub operator: Operator,
}

impl Nodes {
    pub async fn start(count: usize) -> Self {
        Nodes::start_with(&vec![&[][..]; count]).await
    }

    /// A node for each of these lists of more arguments.
    pub async fn start_with(more: &[&[&str]]) -> Self {
        let root = tempfile::tempdir().expect("a temporary directory");
        let addresses: Vec<String> = more.iter().map(|_| free_address()).collect();
        let join = [addresses[0].clone()];
        let start = |((node, address), more): ((usize, &String), &&[&str])| {
            Process::node_with(&root.path().join(node.to_string()), address, &join, more)
        };
        let processes = addresses.iter().enumerate().zip(more).map(start).collect();
        let operator = Operator::connect(&join).await;
        operator.whole(REPLICAS, PATIENCE).await;
        let mut nodes = Nodes { processes, root, addresses, stores: Vec::new(), operator };
        // A store that comes late has got no replica, and is to be known all the same.
        nodes.knows(more.len()).await;
        for address in &nodes.addresses {
            nodes.stores.push(nodes.operator.store_at(address).await);
        }
        nodes
    }

    /// Waits until placement knows so many stores that are in the cluster.
    pub async fn knows(&self, count: usize) {
        eventually("placement knows all stores", PATIENCE, async || {
            let known = self.operator.placement().get_stores(true).await;
            let known = known.map_err(|error| error.to_string())?.len();
            if known == count { Ok(()) } else { Err(format!("{known} stores")) }
        })
        .await;
    }

    pub async fn run(&self, words: &[String]) -> Finished {
        run_for(&self.addresses[0], words).await
    }

    /// What a command prints, which must succeed.
    pub async fn json(&self, words: &[String]) -> Value {
        let finished = self.run(&[words, &["--json".to_owned()]].concat()).await;
        assert!(finished.status.success(), "{words:?}: {finished:?}");
        serde_json::from_str(&finished.output).expect("it is JSON")
    }

    /// The first region that a command prints, which must succeed.
    pub async fn change(&self, words: &[String]) -> Value {
        self.json(words).await[0].clone()
    }

    /// A command that is waited for later.
    pub fn begin(&self, words: Vec<String>) -> JoinHandle<Finished> {
        let placement = self.addresses[0].clone();
        tokio::spawn(async move { run_for(&placement, &words).await })
    }

    /// The region that has this key, and the store that leads it.
    pub async fn region_of(&self, key: &'static str) -> (Region, u64) {
        let found = self.operator.placement().region_by_key(key.into()).await;
        let found = found.expect("placement answers").expect("the cluster has regions");
        (found.region, found.leader.expect("a region that works has a leader").store.0)
    }

    /// The stores that have no replica of a region.
    pub fn without(&self, region: &Region) -> Vec<u64> {
        let is_free = |store: &u64| region.peers.iter().all(|peer| peer.store.0 != *store);
        self.stores.iter().copied().filter(is_free).collect()
    }
}

async fn run_for(placement: &str, words: &[String]) -> Finished {
    let words = words.iter().map(String::as_str).chain(["--placement", placement]);
    run(&words.collect::<Vec<_>>()).await
}

/// The words of a command line.
pub fn words(line: String) -> Vec<String> {
    line.split_whitespace().map(str::to_owned).collect()
}
