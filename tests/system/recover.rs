//! Most machines of a cluster are lost for good, with real processes. What is left goes on with all
//! the writes that it had, and the cluster grows again.

use std::fs;
use std::path::PathBuf;

use crate::common::eventually;
use crate::common::load::{Load, split_keys};
use crate::common::operator::Operator;
use crate::common::process::{Finished, PATIENCE, Process, free_address, run};
use serde_json::Value;

/// Nodes with directories and addresses of their own. The first is a placement member, and the one
/// that survives.
struct Machines {
    root: tempfile::TempDir,
    addresses: Vec<String>,
    placements: usize,
}

impl Machines {
    fn new(count: usize, placements: usize) -> Self {
        let addresses = (0..count).map(|_| free_address()).collect();
        let root = tempfile::tempdir().expect("a temporary directory");
        Machines { root, addresses, placements }
    }

    fn folder(&self, node: usize) -> PathBuf {
        self.root.path().join(node.to_string())
    }

    fn start(&self, node: usize) -> Process {
        self.start_with(node, &[])
    }

    fn start_with(&self, node: usize, more: &[&str]) -> Process {
        let join = &self.addresses[..self.placements];
        Process::node_with(&self.folder(node), &self.addresses[node], join, more)
    }

    /// Runs a command of an operator, who knows the first node.
    async fn command(&self, line: &str) -> Finished {
        let placement = ["--placement", &self.addresses[0]];
        run(&line.split_whitespace().chain(placement).collect::<Vec<_>>()).await
    }

    /// Repeats a command until it succeeds. Returns what it printed.
    async fn done(&self, line: &str) -> String {
        eventually(line, PATIENCE, async || {
            let finished = self.command(line).await;
            match finished.status.success() {
                true => Ok(finished.output),
                false => Err(finished.errors),
            }
        })
        .await
    }

    async fn refused(&self, line: &str) -> String {
        let finished = self.command(line).await;
        assert_eq!(finished.status.code(), Some(1), "{line}: {finished:?}");
        finished.errors
    }
}

fn json(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|error| panic!("{error}: {text}"))
}

#[tokio::test(flavor = "multi_thread")]
async fn one_of_three_machines_is_left_and_goes_on_with_every_write_that_it_had() {
    let machines = Machines::new(3, 3);
    let nodes: Vec<Process> = (0..3).map(|node| machines.start(node)).collect();
    let operator = Operator::connect(&machines.addresses).await;
    operator.whole(3, PATIENCE).await;
    let regions = operator.split(split_keys(4), 3, PATIENCE).await.len();
    let load = Load::start(operator.kv(), 4);
    load.acknowledges(300).await;
    let written = load.stop().await;
    operator.replicas_are_equal(3, PATIENCE).await;
    let mut stores = Vec::new();
    for address in &machines.addresses[1..] {
        stores.push(operator.store_at(address).await.to_string());
    }
    let stores = stores.join(",");

    // The power fails, and two of the machines burn.
    for node in nodes {
        node.kill().await;
    }
    let old = machines.root.path().join("old");
    fs::remove_dir_all(machines.folder(1)).expect("a folder");
    fs::rename(machines.folder(2), &old).expect("a folder");
    let mut survivor = machines.start(0);

    // The placement driver has lost its majority, too.
    let shown = json(&machines.done("placement recover --json").await);
    let lost = shown["lost"].as_array().expect("a list").iter();
    let lost: Vec<&str> = lost.map(|name| name.as_str().expect("a name")).collect();
    assert!(lost.len() == 2 && shown["done"] == false, "{shown}");
    let refusal = machines.refused(&format!("placement recover --lost {} --yes", lost[0])).await;
    assert!(refusal.contains(lost[1]), "{refusal}");
    machines.done(&format!("placement recover --lost {} --yes", lost.join(","))).await;
    survivor.line_after("ready: node at ").await;

    let refusal = machines.refused("region recover").await;
    assert!(refusal.contains("--lost-stores"), "{refusal}");
    let line = format!("region recover --lost-stores {stores} --json");
    for (line, done) in [(line.clone(), false), (format!("{line} --yes"), true)] {
        let shown = json(&machines.done(&line).await);
        let found = shown["regions"].as_array().map(Vec::len);
        assert!(found == Some(regions) && shown["done"] == done, "{shown}");
        assert_eq!(shown["lost_keys"].as_array().map(Vec::len), Some(0), "{shown}");
    }
    let operator = Operator::connect(&machines.addresses[..1]).await;
    operator.whole(1, PATIENCE).await;
    written.assert_kept(operator.kv()).await;
    operator.kv().put("after", "the fire").await.expect("a write");

    // New machines take the places of the lost ones.
    let _new = machines.start(1);
    let new = machines.start(2);
    for name in &lost {
        machines.done(&format!("placement replace {name}")).await;
    }
    operator.whole(3, PATIENCE).await;
    operator.replicas_are_equal(3, PATIENCE).await;
    written.assert_kept(operator.kv()).await;

    // A disk that was thought lost is found, and put back.
    new.kill().await;
    fs::remove_dir_all(machines.folder(2)).expect("a folder");
    fs::rename(&old, machines.folder(2)).expect("a folder");
    let (status, log) = machines.start(2).ended().await;
    assert!(status.code() == Some(1) && log.contains("was given up as lost"), "{status}: {log}");
    let found = operator.kv().get("after").await.expect("a read");
    assert_eq!(found.as_deref(), Some(&b"the fire"[..]));
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_without_a_replica_get_empty_regions_and_a_given_up_store_that_lives_ends() {
    let machines = Machines::new(5, 1);
    let _placement = machines.start_with(0, &["--roles", "placement"]);
    let stores: Vec<Process> = (1..4).map(|node| machines.start(node)).collect();
    let operator = Operator::connect(&machines.addresses[..1]).await;
    let regions = operator.whole(3, PATIENCE).await;
    operator.kv().put("before", "1").await.expect("a write");
    let peers = regions[0].region.peers.iter();
    let lost = peers.map(|peer| peer.store.to_string()).collect::<Vec<_>>().join(",");
    let line = format!("region recover --lost-stores {lost} --create-empty --yes");
    let refusal = machines.refused(&line).await;
    assert!(refusal.contains("is not lost"), "{refusal}");

    let [first, second, third]: [Process; 3] = stores.try_into().ok().expect("three stores");
    first.kill().await;
    second.kill().await;
    // Nobody hears of it any more, but it lives.
    third.freeze().await;
    let mut new = machines.start(4);
    new.line_after("ready: node at ").await;
    let shown = machines.done(&line).await;
    assert!(shown.contains("is new and empty"), "{shown}");
    let operator = Operator::connect(&machines.addresses[..1]).await;
    operator.whole(1, PATIENCE).await;
    assert_eq!(operator.kv().get("before").await.expect("a read"), None);
    operator.kv().put("before", "2").await.expect("a write");

    third.thaw().await;
    let (status, log) = third.ended().await;
    assert!(!status.success() && log.contains("was removed from the cluster"), "{status}: {log}");
    let found = operator.kv().get("before").await.expect("a read");
    assert_eq!(found.as_deref(), Some(&b"2"[..]));
}
