//! The faults of `Cluster`: crashes, restarts, partitions and lost commits.

use std::time::Duration;

use esker::{
    Bytes, ClientError, Cluster, ClusterOptions, ErrorKind, Node, StoreId, TxnClient, TxnOptions,
};

use super::MAX_WAIT;
use crate::common::eventually;

async fn start() -> Cluster {
    let options = ClusterOptions { placements: 3, ..ClusterOptions::default() };
    Cluster::start(options).await.expect("the cluster starts")
}

async fn read(db: &TxnClient, key: &str) -> Option<Bytes> {
    db.run(async |txn| txn.get(key).await).await.expect("the key is read")
}

async fn write(db: &TxnClient, key: &str, value: &str) -> Result<(), ClientError> {
    db.run(async |txn| txn.put(key, value).await).await
}

/// Moves the leader of a key's region to a node.
async fn lead_on(cluster: &Cluster, key: &str, number: usize) -> StoreId {
    let store = cluster.nodes()[number].store_id().expect("a store");
    let found = cluster.placement().txn_client().region_by_key(key).await;
    let region = found.expect("placement responds").expect("a region").region.id;
    let admin = cluster.placement().admin_client();
    admin.transfer_leader(region, store, MAX_WAIT).await.expect("it leads");
    store
}

#[tokio::test(flavor = "multi_thread")]
async fn each_node_crashes_and_restarts_without_losing_a_write() {
    let mut cluster = start().await;
    let remote = cluster.txn_client().await.expect("a client");
    let local = cluster.local_txn_client().await.expect("a client");
    for number in 0..3 {
        let address = cluster.nodes()[number].address().to_owned();
        let (store, value) = (lead_on(&cluster, "k", number).await, number.to_string());
        write(&local, "k", &value).await.expect("it is written");
        cluster.crash(number).await;
        assert!(tokio::net::TcpStream::connect(&address).await.is_err());
        assert_eq!(read(&remote, "k").await, Some(value.clone().into()));

        cluster.restart(number).await.expect("it starts");
        cluster.ready().await.expect("it catches up");
        assert_eq!(cluster.nodes()[number].address(), address);
        assert_eq!(lead_on(&cluster, "k", number).await, store);
        assert_eq!(read(&local, "k").await, Some(value.into()));
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_whose_nodes_have_all_crashed_comes_back() {
    let mut cluster = start().await;
    let db = cluster.txn_client().await.expect("a client");
    write(&db, "k", "before").await.expect("it is written");
    for number in 0..3 {
        cluster.crash(number).await;
    }
    cluster.restart_crashed().await.expect("they start");
    assert_eq!(read(&db, "k").await, Some("before".into()));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_clients_of_a_crashed_node_die_with_it_and_their_locks_expire() {
    let mut cluster = start().await;
    let own = cluster.nodes()[2].txn_client().await.expect("a client");
    let lock_ttl = Duration::from_millis(500);
    let options = TxnOptions { pessimistic: true, lock_ttl, ..TxnOptions::default() };
    let mut orphan = own.with_deadline(lock_ttl * 4).begin(options).await.expect("it begins");
    orphan.put("k", "orphan").await.expect("it is locked");
    cluster.restart(2).await.expect("it starts");

    let db = cluster.txn_client().await.expect("a client");
    write(&db, "k", "survivor").await.expect("the lock expires");
    assert_eq!(orphan.commit().await.expect_err("it is dead").kind(), ErrorKind::Unavailable);
    assert_eq!(read(&db, "k").await, Some("survivor".into()));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_minority_of_a_partition_serves_nothing_until_it_is_healed() {
    let cluster = start().await;
    let minority = cluster.nodes()[0].txn_client().await.expect("a client");
    let majority = cluster.nodes()[1].txn_client().await.expect("a client");
    lead_on(&cluster, "k", 0).await;
    write(&minority, "k", "before").await.expect("it is written");

    cluster.partition(&[0], &[1, 2]);
    write(&majority, "k", "during").await.expect("the majority elects leaders");
    let hurried = minority.with_deadline(Duration::from_secs(1));
    let stale = hurried.run(async |txn| txn.get("k").await).await;
    assert_eq!(stale.expect_err("it has no quorum").kind(), ErrorKind::Unavailable);
    assert!(hurried.kv().put("raw", "minority").await.is_err());

    cluster.heal();
    assert_eq!(read(&minority, "k").await, Some("during".into()));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_commit_has_an_unknown_outcome_that_can_be_resolved() {
    let cluster = Cluster::start(ClusterOptions { stores: 1, ..ClusterOptions::default() }).await;
    let cluster = cluster.expect("the cluster starts");
    let of_node = cluster.nodes()[0].txn_client().await.expect("a client");
    for db in [cluster.txn_client().await.expect("a client"), of_node] {
        for takes_effect in [true, false] {
            db.put("k", "old").await.expect("no fault is left");
            if takes_effect {
                cluster.lose_next_commit_response();
            } else {
                cluster.lose_next_commit_request();
            }
            assert_eq!(read(&db, "k").await, Some("old".into()), "a reader does not use it up");
            let mut txn = db.begin_optimistic().await.expect("it begins");
            let start = txn.start_ts();
            txn.put("k", "new").await.expect("it is kept");
            let error = txn.commit().await.expect_err("the commit is lost");
            assert_eq!(error.kind(), ErrorKind::OutcomeUnknown);
            let outcome = db.resolve_outcome(start, "k").await.expect("it is settled");
            assert_eq!(outcome.is_some(), takes_effect);
            assert_eq!(read(&db, "k").await, Some(if takes_effect { "new" } else { "old" }.into()));
        }
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_stops_leaves_no_lock_of_its_clients_commits() {
    let folder = tempfile::tempdir().expect("a folder");
    let start = async || Node::builder().data_dir(folder.path()).start().await.expect("a node");
    let node = start().await;
    let db = node.txn_client().await.expect("a client");
    let keys: Vec<String> = (0..3_000).map(|n| format!("row/{n}")).collect();
    db.run(async |txn| {
        for key in &keys {
            txn.put(key, "v").await?;
        }
        Ok::<_, ClientError>(())
    })
    .await
    .expect("it commits");
    drop(db);
    node.stop().await;

    let node = start().await;
    let db = node.txn_client().await.expect("a client");
    let locks = async || db.locks(esker::prefix("row/"), 10).await.map_err(|it| it.to_string());
    assert_eq!(eventually("the region is served", MAX_WAIT, locks).await.len(), 0);
    node.stop().await;
}
