//! Where a function runs, and where a snapshot says that its partitions are.

use esker::{Bytes, Cluster, KeyRange, Partition, Snapshot, TxnClient, prefix};

use super::{key, now, split, start, write, written};
use crate::common::eventually;
use crate::common::process::MAX_WAIT;

/// Three regions of ten rows, each led by the node of its number. The function `node` emits that number.
async fn spread() -> (Cluster, TxnClient) {
    let (cluster, db) = start(3, |number, node| {
        node.function("node", move |call| {
            call.emit(number.to_string());
            Ok(())
        })
    })
    .await;
    write(&db, 0..30, "v").await;
    split(&cluster, [10, 20]).await;
    let admin = cluster.placement().admin_client();
    for (number, node) in cluster.nodes().iter().enumerate() {
        let region = db.region_by_key(key(10 * number)).await.unwrap().unwrap().region.id;
        admin.transfer_leader(region, node.store_id().unwrap(), MAX_WAIT).await.unwrap();
    }
    (cluster, db)
}

/// Waits until the function `node` runs on these nodes. A replica that lags is not asked.
async fn runs_on(snapshot: &Snapshot, is_expected: impl Fn(&[Bytes]) -> bool) {
    eventually("it runs where it should", MAX_WAIT, async || {
        let nodes = snapshot.call("node", prefix("k/"), "").to_vec().await.unwrap();
        if is_expected(&nodes) { Ok(()) } else { Err(format!("{nodes:?}")) }
    })
    .await;
    assert_eq!(snapshot.call("rows", .., "").to_vec().await.unwrap(), written(0..30, "v"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_function_runs_on_the_replicas_that_its_snapshot_reads() {
    let (cluster, db) = spread().await;
    let leaders = ["0", "1", "2"];
    runs_on(&now(&db).await, |nodes| nodes == leaders).await;
    let are_followers =
        |nodes: &[Bytes]| nodes.iter().zip(leaders).all(|(ran, leader)| ran != leader);
    runs_on(&now(&db).await.on_followers(), are_followers).await;
    let embedded = cluster.nodes()[1].txn_client().await.unwrap();
    runs_on(&now(&embedded).await.stale(), |nodes| nodes == ["1"; 3]).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn partitions_cover_their_range_and_name_their_replicas() {
    let (cluster, db) = spread().await;
    let embedded = now(&cluster.nodes()[1].txn_client().await.unwrap()).await;
    let addresses: Vec<&str> = cluster.nodes().iter().map(|node| node.address()).collect();
    let parts = eventually("placement knows the leaders", MAX_WAIT, async || {
        let parts = embedded.partitions(key(5)..key(25)).await.unwrap();
        let leaders = parts.iter().filter_map(Partition::leader).map(|leader| leader.address());
        if leaders.eq(addresses.iter().copied()) { Ok(parts) } else { Err(format!("{parts:?}")) }
    })
    .await;
    for (number, (part, (start, end))) in
        parts.iter().zip([(5, 10), (10, 20), (20, 25)]).enumerate()
    {
        let range = KeyRange::new(key(start).into(), Some(key(end).into())).unwrap();
        assert_eq!((part.range(), part.is_local()), (&range, number == 1));
        assert_eq!(part.replicas().len(), 3);
        let local = part.replicas().iter().filter(|replica| replica.is_local());
        let local: Vec<_> = local.map(|replica| Some(replica.store())).collect();
        assert_eq!(local, [cluster.nodes()[1].store_id()]);
    }

    // These boundaries are no transactional keys, and no such key lies between them.
    db.kv().split_region(["l", "l\0"]).await.unwrap();
    let parts = eventually("placement knows the split", MAX_WAIT, async || {
        let parts = now(&db).await.partitions(..).await.unwrap();
        if parts.len() == 4 { Ok(parts) } else { Err(format!("{parts:?}")) }
    })
    .await;
    assert!(parts.iter().all(|part| !part.is_local()));
    assert!(parts[0].range().start().is_empty() && parts[3].range().end().is_none());
    assert!(parts.is_sorted_by(|one, next| one.range().end() == Some(next.range().start())));
    assert_eq!(now(&db).await.count(..).await.unwrap(), 30);
    cluster.stop().await;
}
