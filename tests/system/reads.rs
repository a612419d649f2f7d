//! Tests of what a leader relies on for reads and timestamps: a quorum by default, and its lease on request.

use std::time::Duration;

use esker_client::TxnClient;
use tokio::time::timeout;

use crate::common::cluster::{Cluster, Nodes, words};
use crate::common::eventually;
use crate::common::http::metric;
use crate::common::process::MAX_WAIT;

/// Shorter than the leases of stores and of placement, which would serve a request at once.
const WITHIN_LEASE: Duration = Duration::from_millis(200);

/// Whether `request` is served by this node while all others are paused.
async fn is_served_alone(
    cluster: &Cluster,
    node: usize,
    request: impl Future<Output = bool>,
) -> bool {
    let others = || cluster.nodes.iter().enumerate().filter(|(number, _)| *number != node);
    for (_, other) in others() {
        other.process().freeze().await;
    }
    let is_served = timeout(WITHIN_LEASE, request).await == Ok(true);
    for (_, other) in others() {
        other.process().thaw().await;
    }
    is_served
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_and_timestamps_need_a_quorum_unless_the_cluster_has_chosen_leases() {
    let cluster = Cluster::of(Nodes::new(3, 3)).await;
    let (kv, placement) = (cluster.operator.kv(), cluster.operator.placement());
    let txn = TxnClient::new(kv.clone());
    kv.put("raw", "1").await.unwrap();
    txn.put("row", "1").await.unwrap();
    let leader = async || {
        kv.get("raw").await.unwrap();
        let (_, store) = cluster.region_of("raw").await;
        cluster.stores.iter().position(|id| *id == store).unwrap()
    };
    let get = async || {
        is_served_alone(&cluster, leader().await, async { kv.get("raw").await.is_ok() }).await
    };
    let timestamp = async || {
        placement.tso(1).await.unwrap();
        let request = async { placement.tso(1).await.is_ok() };
        is_served_alone(&cluster, cluster.placement_leader(), request).await
    };
    assert!(!get().await && !timestamp().await);

    // A snapshot's first read is confirmed for its later ones.
    let snapshot = txn.snapshot(txn.timestamp().await.unwrap());
    eventually("a snapshot is read again without a round", MAX_WAIT, async || {
        snapshot.get("row").await.unwrap();
        let again = async { snapshot.get("row").await.is_ok() };
        is_served_alone(&cluster, leader().await, again).await.then_some(()).ok_or(String::new())
    })
    .await;

    cluster.nodes.json(&words("config set lease-reads on".to_owned())).await;
    eventually("leaders rely on their leases", MAX_WAIT, async || {
        let address = &cluster.nodes[leader().await].address;
        let rounds = async || metric(address, "esker_read_rounds_total").await;
        let before = rounds().await;
        kv.get("raw").await.unwrap();
        if rounds().await != before {
            return Err("a read has taken a round".to_owned());
        }
        (get().await && timestamp().await).then_some(()).ok_or("no response".to_owned())
    })
    .await;
}
