//! The metrics and probes of nodes. `tests/external/monitoring` tests them with Prometheus itself.

use std::time::Duration;

use esker::{Cluster, ClusterOptions, Node, TxnOptions};
use esker_rpc::proto::kvrpcpb::{Context, RawGetRequest};
use esker_rpc::proto::tikvpb::tikv_client::TikvClient;
use metrics_exporter_prometheus::PrometheusBuilder;

use crate::common::http::fetch;
use crate::common::{eventually, in_own_process};

const MAX_WAIT: Duration = Duration::from_secs(60);

const PUTS: &str = "esker_requests_total{method=\"RawPut\"}";

/// The sum of the series that begin with `prefix`; `None` if there are none.
fn sum(text: &str, prefix: &str) -> Option<f64> {
    let series = text.lines().filter(|line| line.starts_with(prefix));
    let values = series.map(|line| line.rsplit(' ').next().and_then(|it| it.parse::<f64>().ok()));
    values.map(|value| value.expect("a series ends with its value")).reduce(|sum, next| sum + next)
}

async fn metric(node: &Node, prefix: &str) -> Option<f64> {
    sum(&node.metrics().await, prefix)
}

async fn becomes(node: &Node, prefix: &str, is_wanted: impl Fn(Option<f64>) -> bool) {
    eventually(prefix, MAX_WAIT, async || {
        let found = metric(node, prefix).await;
        if is_wanted(found) { Ok(()) } else { Err(format!("it is {found:?}")) }
    })
    .await;
}

async fn probe(node: &Node, path: &str, status: u16) -> String {
    eventually(path, MAX_WAIT, async || {
        let response = fetch(node.address(), path).await;
        if response.starts_with(&format!("HTTP/1.1 {status} ")) {
            Ok(response)
        } else {
            Err(response)
        }
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn every_metric_exists_from_the_start_with_its_help() {
    let folder = tempfile::tempdir().expect("a folder");
    let node = Node::builder().data_dir(folder.path()).start().await.expect("a node");
    becomes(&node, "esker_placement_is_leader ", |found| found == Some(1.0)).await;
    becomes(&node, "esker_log_disk_bytes{", |found| found.is_some()).await;
    let text = fetch(node.address(), "/metrics").await;
    assert!(text.contains("content-type: text/plain; version=0.0.4"), "{text}");
    for family in metrics::CATALOG {
        assert!(text.contains(&format!("# HELP {} {}\n", family.name, family.help)), "{family:?}");
        // Its labels name a replica, and other systems lack `/proc`.
        let may_be_empty = family.name == "esker_region_replicas_damaged_total"
            || (family.name.starts_with("process_") && !cfg!(target_os = "linux"));
        assert!(may_be_empty || sum(&text, family.name).is_some(), "{} is empty", family.name);
    }
    assert_eq!(sum(&text, PUTS), Some(0.0));
    assert_eq!(sum(&text, "esker_request_errors_total{method=\"RawPut\""), Some(0.0));
    assert!(probe(&node, "/version", 200).await.contains(esker::COMMIT));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn embedded_batched_and_unary_requests_count_at_their_own_node_only() {
    let folders = [(); 2].map(|()| tempfile::tempdir().expect("a folder"));
    // The oldest node of a process also gets what is counted outside any node.
    let idle = Node::builder().data_dir(folders[0].path()).start().await.expect("a node");
    let busy = Node::builder().data_dir(folders[1].path()).start().await.expect("a node");
    let embedded = busy.client().await.expect("a client");
    let remote = esker::KvClient::new(busy.placement().clone(), []);
    for client in [&embedded, &remote] {
        for number in 0..10 {
            client.put(format!("k{number}"), "v").await.expect("a write");
            assert!(client.get("k0").await.expect("a read").is_some());
        }
    }
    let mut unary =
        TikvClient::connect(format!("http://{}", busy.address())).await.expect("a port");
    let context = Some(Context { region_id: 987_654, ..Context::default() });
    let misdirected = RawGetRequest { context, key: "k0".into(), ..RawGetRequest::default() };
    let response = unary.raw_get(misdirected).await.expect("the status is OK").into_inner();
    assert!(response.region_error.is_some());

    let text = busy.metrics().await;
    let failed = sum(&text, "esker_request_errors_total{method=\"RawPut\"").expect("it exists");
    assert_eq!(sum(&text, PUTS), Some(20.0 + failed));
    let timed = "esker_request_duration_seconds_bucket{method=\"RawPut\",le=\"+Inf\"}";
    assert_eq!(sum(&text, timed), sum(&text, PUTS));
    let stale = "esker_request_errors_total{method=\"RawGet\",reason=\"stale_route\"}";
    assert!(sum(&text, stale) >= Some(1.0), "{text}");
    assert!(sum(&text, "esker_placement_requests_total{method=\"GetRegion\"}") > Some(0.0));
    for name in [PUTS, "esker_rpc_batch_commands_size_count"] {
        assert!(sum(&text, name) > Some(0.0), "{name}");
        assert_eq!(metric(&idle, name).await, Some(0.0), "{name}");
    }
    assert!(sum(&text, "esker_log_write_duration_seconds_count") >= Some(20.0));
    tokio::join!(idle.stop(), busy.stop());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_wait_beside_the_placement_leader_sends_no_request() {
    const COMMITS: u32 = 100;
    let folder = tempfile::tempdir().expect("a folder");
    let node = Node::builder().data_dir(folder.path()).start().await.expect("a node");
    let client = node.txn_client().await.expect("a client");
    for number in 0..COMMITS {
        // The store has not seen such a commit's start timestamp, so it must ask for a later one.
        let options = TxnOptions { causal: true, ..TxnOptions::default() };
        let mut transaction = client.begin(options).await.expect("a timestamp");
        transaction.put(format!("k{number}"), "v").await.expect("a write");
        transaction.commit().await.expect("a commit");
    }
    let text = node.metrics().await;
    let drawn = sum(&text, "esker_placement_requests_total{method=\"Tso\"}");
    assert!(drawn >= Some(f64::from(2 * COMMITS)), "{drawn:?}");
    // Only requests over the network are timed. The node's background work makes a few.
    let sent = sum(&text, "esker_placement_request_duration_seconds_count{method=\"Tso\"}");
    assert!(sent.expect("it exists") < f64::from(COMMITS / 2), "{sent:?}");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_programs_recorder_gets_what_its_node_counts() {
    in_own_process(async {
        let recorder = PrometheusBuilder::new().install_recorder().expect("the only recorder");
        check_recorder(|| recorder.render()).await;
    })
    .await;
}

/// Runs a node, and compares its metrics with the text that the program's recorder renders.
async fn check_recorder(render: impl Fn() -> String) {
    let folder = tempfile::tempdir().expect("a folder");
    let node = Node::builder().data_dir(folder.path()).start().await.expect("a node");
    node.client().await.expect("a client").put("k", "v").await.expect("a write");
    assert!(metric(&node, PUTS).await >= Some(1.0));
    assert_eq!(sum(&render(), PUTS), metric(&node, PUTS).await);
    assert!(render().contains("# HELP esker_log_write_duration_seconds "));
    let stores = || sum(&render(), "esker_placement_stores ");
    eventually("the leader publishes its gauges", MAX_WAIT, async || {
        if stores() == Some(1.0) { Ok(()) } else { Err(format!("{:?}", stores())) }
    })
    .await;
    node.stop().await;
    assert_eq!(stores(), Some(0.0), "it leads no more");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_oldest_lock_ages_until_its_transaction_ends() {
    const AGE: &str = "esker_txn_oldest_lock_age_seconds ";
    let folder = tempfile::tempdir().expect("a folder");
    let node = Node::builder().data_dir(folder.path()).start().await.expect("a node");
    assert_eq!(metric(&node, AGE).await, Some(0.0));
    let client = node.txn_client().await.expect("a client");
    let mut transaction = client.begin_pessimistic().await.expect("a transaction");
    transaction.lock(["held"]).await.expect("a lock");
    becomes(&node, AGE, |age| age > Some(0.2) && age < Some(60.0)).await;
    transaction.rollback().await.expect("a rollback");
    becomes(&node, AGE, |age| age == Some(0.0)).await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_without_a_quorum_drops_its_gauges_and_is_alive_but_not_ready() {
    let options = ClusterOptions { placements: 3, ..ClusterOptions::default() };
    let mut cluster = Cluster::start(options).await.expect("a cluster");
    let leader = eventually("one member exports the cluster's gauges", MAX_WAIT, async || {
        let mut stores = Vec::new();
        for node in cluster.nodes() {
            stores.push(metric(node, "esker_cluster_stores{state=\"up\"}").await);
        }
        let is_alone = stores.iter().flatten().count() == 1;
        let leader = stores.iter().position(|up| *up == Some(3.0));
        leader.filter(|_| is_alone).ok_or(format!("{stores:?}"))
    })
    .await;
    let leader = cluster.take_node(leader);
    probe(&leader, "/readyz", 200).await;
    cluster.stop().await;

    becomes(&leader, "esker_placement_has_leader ", |found| found == Some(0.0)).await;
    becomes(&leader, "esker_regions_without_leader ", |found| found > Some(0.0)).await;
    let text = leader.metrics().await;
    for name in ["esker_placement_regions", "esker_placement_stores", "esker_cluster_", "esker_gc_"]
    {
        assert_eq!(sum(&text, name), None, "{name}");
    }
    assert_eq!(sum(&text, "esker_node_ready "), Some(0.0));
    assert!(probe(&leader, "/readyz", 503).await.contains("knows no leader"));
    probe(&leader, "/healthz", 200).await;
    leader.stop().await;
}
