//! Tests of input that the first release accepted and the second refused.

use std::path::Path;

use serde_json::{Value, json};
use tikv_client::{ColumnFamily, RawClient, TransactionClient};

use crate::common::cluster::{Cluster, Nodes, words};
use crate::common::eventually;
use crate::common::http::metric;
use crate::common::operator::Operator;
use crate::common::process::{MAX_WAIT, Process};

async fn assert_serves(nodes: &Nodes) {
    nodes.json(&words("kv put a 1".to_owned())).await;
    assert_eq!(nodes.json(&words("kv get a".to_owned())).await["value"], "1");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_serves_with_settings_outside_their_ranges() {
    let mut nodes = Nodes::new(1, 1).with_settings(
        "workers = 128\napply-workers = 0\nblock-cache-mib = 0\nwrite-buffer-mib = 0\n\
         log-gc-max-lag = 1000\nlog-gc-interval-ms = 0\nschedule-interval-ms = 1\n\
         heartbeat-interval-ms = 5",
    );
    nodes.start_all();
    nodes[0].ready().await;
    assert_serves(&nodes).await;
    let log = nodes[0].process().log();
    assert!(
        log.contains("workers = 128 is deprecated: choose a value from 1 to 64; using 64"),
        "{log}"
    );

    for empty in ["kv scan --from z --to a", "kv scan --limit 0"] {
        assert_eq!(nodes.json(&words(empty.to_owned())).await, json!([]), "{empty}");
    }
    let all = nodes.json(&words(format!("kv scan --limit {}", u64::MAX))).await;
    assert_eq!(all, json!([{ "key": "a", "value": "1" }]));
    eventually("the store has sent a heartbeat", MAX_WAIT, async || {
        let store = &nodes.json(&words("store list".to_owned())).await[0];
        let is_recent = store["last_heartbeat_ms"].as_u64() > Some(1_600_000_000_000);
        is_recent.then_some(()).ok_or_else(|| store.to_string())
    })
    .await;

    for typed in ["1h30m", "off"] {
        nodes.json(&words(format!("config set gc-life-time {typed}"))).await;
        let table = nodes.run(&words("config show gc-life-time".to_owned())).await.output;
        let row: Vec<&str> = table.lines().nth(1).expect("a row").split_whitespace().collect();
        assert_eq!(row[..3], ["gc-life-time", typed, "10m"]);
    }
    nodes.json(&words("gc --keep 1h30m".to_owned())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn two_placement_members_form_a_group_even_if_one_is_listed_twice() {
    let mut nodes = Nodes::new(2, 2);
    let again = nodes[1].address.clone();
    nodes[0].join.push(again);
    nodes.start_all();
    for node in nodes.iter_mut() {
        node.ready().await;
    }
    assert_serves(&nodes).await;
    let members = nodes.json(&words("placement members".to_owned())).await;
    assert_eq!(members.as_array().map(Vec::len), Some(2), "{members}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_listens_everywhere_serves_its_own_machine() {
    let mut nodes = Nodes::new(1, 1);
    let everywhere = nodes[0].address.replace("127.0.0.1", "0.0.0.0");
    nodes[0].join = vec![everywhere.clone()];
    nodes[0].address = everywhere;
    nodes.start_all();
    nodes[0].ready().await;
    assert_serves(&nodes).await;
}

async fn playground(directory: &Path, size: [&str; 2]) -> (Process, Operator) {
    let directory = directory.to_str().expect("the path is UTF-8");
    let start = ["playground", "--port", "0", "--data-dir", directory];
    let mut process =
        Process::spawn(&[&start[..], &["--stores", size[0], "--placements", size[1]]].concat());
    let address = process.line_after("ready: placement at ").await;
    (process, Operator::connect(&[address]).await)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_playground_has_a_member_for_each_store_at_most_and_gains_stores() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let (process, operator) = playground(root.path(), ["1", "3"]).await;
    operator.kv().put("a", "1").await.expect("a write");
    process.terminate().await;

    let (_process, operator) = playground(root.path(), ["3", "1"]).await;
    for info in operator.regions().await {
        assert_eq!(info.region.peers.len(), 3, "ready before the new stores had {info:?}");
    }
    assert_eq!(operator.kv().get("a").await.expect("a read").as_deref(), Some(&b"1"[..]));
}

const FAMILIES: [(ColumnFamily, &str); 3] = [
    (ColumnFamily::Default, "default"),
    (ColumnFamily::Lock, "lock"),
    (ColumnFamily::Write, "write"),
];

/// Checks that each family holds the keys `a` and `z`, with the family's name as their value.
async fn assert_families(address: &str) {
    let client = RawClient::new(vec![address]).await.expect("a client");
    for (family, name) in FAMILIES {
        let pairs = client.with_cf(family).scan("a".to_owned().."zz".to_owned(), 10).await;
        let pairs = pairs.expect("a scan").into_iter().map(|pair| (Vec::from(pair.0), pair.1));
        let expected = ["a", "z"].map(|key| (Vec::from(key), Vec::from(name)));
        assert_eq!(pairs.collect::<Vec<_>>(), expected, "{name}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn raw_keys_in_lock_and_write_stay_apart_and_move_with_their_region() {
    let mut cluster = Cluster::start(4).await;
    let run = async |line: String| -> Value { cluster.nodes.json(&words(line)).await };
    // A leader removes promptly only the expired values that it has written itself.
    run("scheduler pause all".to_owned()).await;
    eventually("no leader moves any more", MAX_WAIT, async || {
        let operators = run("operator list".to_owned()).await;
        if operators == json!([]) { Ok(()) } else { Err(operators.to_string()) }
    })
    .await;
    let address = cluster.nodes[0].address.clone();
    let transactions = TransactionClient::new(vec![address.as_str()]).await.expect("a client");
    let mut transaction = transactions.begin_optimistic().await.expect("a transaction");
    transaction.put("t".to_owned(), "committed").await.expect("a write");
    transaction.commit().await.expect("a commit");

    let raw = RawClient::new(vec![address.as_str()]).await.expect("a client");
    for (family, name) in FAMILIES {
        let client = raw.with_cf(family);
        if name != "default" {
            client.put("t".to_owned(), "raw").await.expect("the key of a transaction is free here");
        }
        client.delete_range("a".to_owned().."zz".to_owned()).await.expect("a deletion");
        client.put("a".to_owned(), name).await.expect("a write");
        let atomic = client.with_atomic_for_cas();
        let swap = atomic.compare_and_swap("z".to_owned(), None, name).await;
        assert_eq!(swap.expect("a swap"), (None, true));
        client.put_with_ttl("expiring".to_owned(), name, 1).await.expect("a write");
    }
    eventually("the expired value of each family is removed", MAX_WAIT, async || {
        let mut removed = 0.0;
        for node in cluster.nodes.iter() {
            removed +=
                metric(&node.address, "esker_raw_expired_removed_total").await.unwrap_or(0.0);
        }
        if removed >= 3.0 { Ok(()) } else { Err(format!("{removed} are removed")) }
    })
    .await;
    assert_families(&address).await;

    // A snapshot brings the region to a store that has never had these families.
    let (region, _) = cluster.region_of("a").await;
    let (id, target) = (region.id, cluster.without(&region)[0]);
    run(format!("region add-replica {id} --store {target}")).await;
    let parts = run(format!("region split {id} --key m --key m")).await;
    assert_families(&address).await;
    run(format!("region merge {} {id}", parts[0]["id"])).await;
    run(format!("region check {id}")).await;
    run(format!("region transfer-leader {id} --to {target}")).await;
    assert_families(&address).await;

    for node in cluster.nodes.iter_mut() {
        node.kill().await;
    }
    cluster.nodes.start_all();
    eventually("the region is served again", MAX_WAIT, async || {
        let read = cluster.nodes.run(&words("txn get t".to_owned())).await;
        if read.output == "committed\n" { Ok(()) } else { Err(format!("{read:?}")) }
    })
    .await;
    assert_families(&address).await;
}
