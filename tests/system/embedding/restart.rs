//! Tests of restarts: a cluster starts again from its directory, whatever an operator did to it.

use esker::{AdminClient, Cluster, ClusterOptions, Node};
use esker_model::{NewReplica, RegionId, ReplicaChanges, ReplicaKind, StoreId};
use esker_rpc::proto::esker::Retirement;

use super::MAX_WAIT;
use crate::common::eventually;

/// Starts a cluster of four stores, lets `change` change it, and returns how many stores it has when it is
/// started again.
async fn stores_after(placements: u32, change: impl AsyncFnOnce(&Cluster, &AdminClient)) -> usize {
    let folder = tempfile::tempdir().expect("a folder");
    let data_dir = Some(folder.path().to_owned());
    let options = ClusterOptions { stores: 4, placements, data_dir, ..ClusterOptions::default() };
    let cluster = Cluster::start(options.clone()).await.expect("a new cluster");
    cluster.client().await.expect("a client").put("kept", "value").await.expect("a write");
    change(&cluster, &AdminClient::new(cluster.placement().clone())).await;
    cluster.stop().await;

    let cluster = Cluster::start(options).await.expect("it starts again");
    let kept = cluster.client().await.expect("a client").get("kept").await.expect("a read");
    assert_eq!(kept.as_deref(), Some(&b"value"[..]));
    cluster.ready().await.expect("it has the replicas that it is to have");
    let stores = cluster.nodes().iter().filter_map(Node::store_id).count();
    cluster.stop().await;
    stores
}

/// Changes the replicas of the first region. `plan` gets the stores of its followers and the store without it.
async fn change_replicas(
    cluster: &Cluster,
    admin: &AdminClient,
    plan: impl Fn(&[StoreId], StoreId) -> ReplicaChanges,
) {
    // Placement may be moving a replica of the region meanwhile.
    eventually("the replicas are changed", MAX_WAIT, async || {
        let first = admin.regions().await.map_err(|error| error.to_string())?.remove(0);
        let region: RegionId = first.region.id;
        let holders: Vec<StoreId> = first.region.peers.iter().map(|peer| peer.store).collect();
        let mut stores = cluster.nodes().iter().filter_map(Node::store_id);
        let free = stores.find(|store| !holders.contains(store)).ok_or("a replica is moving")?;
        let leader = first.leader.ok_or("no leader")?.store;
        let followers: Vec<StoreId> =
            holders.into_iter().filter(|store| *store != leader).collect();
        let changed = admin.change_replicas(region, &plan(&followers, free), MAX_WAIT).await;
        changed.map(drop).map_err(|error| error.to_string())
    })
    .await;
}

async fn drain(cluster: &Cluster, admin: &AdminClient, node: usize) {
    let store = cluster.nodes()[node].store_id().expect("a store");
    admin.decommission_store(store, Retirement::Drain, None).await.expect("it may leave");
    eventually("the store has left", MAX_WAIT, async || {
        let stores =
            admin.placement().calls().get_stores(true).await.map_err(|error| error.to_string())?;
        if stores.iter().any(|other| other.id == store.0) {
            Err("it is there".into())
        } else {
            Ok(())
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_with_a_learner_starts_again() {
    let learner = |_: &[StoreId], store| ReplicaChanges {
        added: vec![NewReplica { store, kind: ReplicaKind::Learner }],
        ..ReplicaChanges::default()
    };
    let stores =
        stores_after(1, async |cluster, admin| change_replicas(cluster, admin, learner).await);
    assert_eq!(stores.await, 4);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_with_a_removed_replica_starts_again() {
    let fewer = |followers: &[StoreId], _| ReplicaChanges {
        removed: vec![followers[0]],
        force: true,
        ..ReplicaChanges::default()
    };
    let stores =
        stores_after(1, async |cluster, admin| change_replicas(cluster, admin, fewer).await);
    assert_eq!(stores.await, 4);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_starts_again_without_its_drained_store() {
    assert_eq!(stores_after(1, async |cluster, admin| drain(cluster, admin, 3).await).await, 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_store_that_is_corrupt_keeps_no_cluster_from_starting() {
    let folder = tempfile::tempdir().expect("a folder");
    let data_dir = Some(folder.path().to_owned());
    let options = ClusterOptions { stores: 4, data_dir, ..ClusterOptions::default() };
    let cluster = Cluster::start(options.clone()).await.expect("a new cluster");
    drain(&cluster, &AdminClient::new(cluster.placement().clone()), 3).await;
    cluster.stop().await;
    std::fs::remove_dir_all(folder.path().join("node-4/store/log")).expect("it had a log");
    let cluster = Cluster::start(options).await.expect("it starts again");
    assert_eq!(cluster.nodes().len(), 3);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_placement_member_starts_again_without_its_drained_store() {
    assert_eq!(stores_after(1, async |cluster, admin| drain(cluster, admin, 0).await).await, 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_starts_again_after_its_first_placement_member_was_removed() {
    let stores = stores_after(3, async |_, admin| {
        admin.remove_member("placement-1").await.expect("two others are left");
    });
    assert_eq!(stores.await, 4);
}
