//! A function sees each row of its snapshot once, and no other.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use esker::{Bytes, ErrorKind, KeyRange, prefix};
use esker_client::bulk::{BulkClient, Space};
use esker_model::memcomparable::encode;
use esker_rpc::proto::etcdserverpb::PutRequest;
use esker_rpc::proto::etcdserverpb::kv_client::KvClient as EtcdClient;
use esker_rpc::proto::kvrpcpb::{CommitRequest, Context, Mutation, Op, PrewriteRequest};
use esker_rpc::proto::tikvpb::tikv_client::TikvClient;

use super::{key, now, split, start, write, written};
use crate::common::eventually;
use crate::common::moves::split_and_transfer;
use crate::common::process::MAX_WAIT;

#[tokio::test(flavor = "multi_thread")]
async fn results_arrive_in_key_order_from_the_snapshot_of_the_call() {
    let (cluster, db) = start(1, |_, node| node).await;
    write(&db, 0..4000, "old").await;
    // There are more regions than a call works on at once, and the last has several chunks of rows.
    split(&cluster, (1..=20).map(|region| region * 50)).await;
    let before = now(&db).await;
    write(&db, 10..20, "new").await;
    db.delete(key(20)).await.unwrap();

    for db in [db, cluster.local_txn_client().await.unwrap()] {
        let (before, after) = (db.snapshot(before.timestamp()), now(&db).await);
        assert_eq!(before.call("rows", .., "").to_vec().await.unwrap(), written(0..4000, "old"));
        assert_eq!((before.count(..).await.unwrap(), after.count(..).await.unwrap()), (4000, 3999));
        let some = after.call("rows", key(15)..=key(100), "").to_vec().await.unwrap();
        assert_eq!(some, [written(15..20, "new"), written(21..=100, "old")].concat());
        assert_eq!(after.count(prefix("k/001")).await.unwrap(), 100);
        assert_eq!(after.count(prefix("none")).await.unwrap(), 0);
        assert_eq!(after.call("rows", key(5)..key(5), "").next().await.unwrap(), None);
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_row_counts_once_through_splits_merges_and_changes_of_leader() {
    let (cluster, db) = start(3, |_, node| node).await;
    write(&db, 0..600, "v").await;
    let operator = split(&cluster, [300]).await;
    let (snapshot, is_done) = (now(&db).await, AtomicBool::new(false));
    let calls = async {
        while !is_done.load(SeqCst) {
            let results = snapshot.call("rows", .., "slow").to_vec().await.unwrap();
            assert_eq!(results, written(0..600, "v"));
            assert_eq!(snapshot.count(..).await.unwrap(), 600);
        }
    };
    let changes = async {
        let stored = KeyRange::new(encode(b"k/"), Some(encode(b"k0"))).unwrap();
        split_and_transfer(&operator, 4, 4, |random| {
            let number = rand::RngExt::random_range(random, 1..600);
            (encode(key(number).as_bytes()), stored.clone())
        })
        .await;
        write(&db, (0..700).step_by(7), "later").await;
        let admin = cluster.placement().admin_client();
        for _ in 0..3 {
            eventually("two regions merge", MAX_WAIT, async || {
                let regions = operator.regions_in(&stored).await;
                let merged =
                    admin.merge_region(regions[1].region.id, regions[0].region.id, MAX_WAIT);
                merged.await.map_err(|error| error.to_string())
            })
            .await;
        }
        is_done.store(true, SeqCst);
    };
    tokio::join!(calls, changes);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_call_continues_on_another_replica_when_its_node_crashes() {
    let (mut cluster, db) = start(3, |_, node| node).await;
    write(&db, 0..1000, "v").await;
    let snapshot = now(&db).await;
    let region = snapshot.partitions(prefix("k/")).await.unwrap()[0].region();
    let store = cluster.nodes()[2].store_id().unwrap();
    cluster.placement().admin_client().transfer_leader(region, store, MAX_WAIT).await.unwrap();

    let mut results = snapshot.call("rows", .., "slow");
    let first = results.next().await.unwrap().unwrap();
    cluster.crash(2).await;
    assert_eq!([vec![first], results.to_vec().await.unwrap()].concat(), written(0..1000, "v"));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_call_sees_the_locks_of_committed_transactions_and_passes_all_others() {
    let (cluster, db) = start(1, |_, node| node).await;
    write(&db, 0..9, "old").await;
    let region = db.region_by_key(key(0)).await.unwrap().unwrap().region;
    let context = Some(Context {
        region_id: region.id.0,
        region_epoch: Some(region.epoch.into()),
        ..Context::default()
    });
    let store =
        TikvClient::connect(format!("http://{}", cluster.placement_address())).await.unwrap();
    let prewrite = async |lock_ttl, changes: &[(usize, Op)]| {
        let mutation = |&(number, op): &(usize, Op)| Mutation {
            op: op.into(),
            key: key(number).into(),
            value: if op == Op::Put { "new" } else { "" }.into(),
            ..Mutation::default()
        };
        let start_version = db.timestamp().await.unwrap().0;
        let request = PrewriteRequest {
            context: context.clone(),
            mutations: changes.iter().map(mutation).collect(),
            primary_lock: key(changes[0].0).into(),
            start_version,
            min_commit_ts: start_version + 1,
            lock_ttl,
            ..PrewriteRequest::default()
        };
        assert_eq!(store.clone().kv_prewrite(request).await.unwrap().into_inner().errors, []);
        start_version
    };
    // One transaction is alive, one has died, and one has committed only its primary key.
    prewrite(600_000, &[(0, Op::Put), (5, Op::Del)]).await;
    prewrite(1, &[(2, Op::Put), (10, Op::Put)]).await;
    let start_version = prewrite(600_000, &[(3, Op::Put), (6, Op::Del), (9, Op::Put)]).await;
    let commit = CommitRequest {
        context: context.clone(),
        start_version,
        commit_version: db.timestamp().await.unwrap().0,
        keys: vec![key(3).into()],
        ..CommitRequest::default()
    };
    assert_eq!(store.clone().kv_commit(commit).await.unwrap().into_inner().error, None);

    let expected = [
        written(0..3, "old"),
        written([3], "new"),
        written([4, 5, 7, 8], "old"),
        written([9], "new"),
    ];
    assert_eq!(now(&db).await.call("rows", .., "").to_vec().await.unwrap(), expected.concat());
    assert_eq!(now(&db).await.count(..).await.unwrap(), 9);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_function_that_returns_early_skips_the_remaining_rows_of_its_region() {
    let (cluster, db) = start(1, |_, node| {
        node.function("first", |call| {
            if let Some((key, _)) = call.next_row() {
                call.emit(key);
            }
            Ok(())
        })
    })
    .await;
    write(&db, 0..30, "v").await;
    split(&cluster, [10, 20]).await;
    let firsts = now(&db).await.call("first", .., "").to_vec().await.unwrap();
    assert_eq!(firsts, [key(0), key(10), key(20)]);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_function_may_keep_its_rows_and_emit_as_much_as_it_has_read() {
    let (cluster, db) = start(1, |_, node| {
        node.function("keep", |call| {
            let rows: Vec<_> = std::iter::from_fn(|| call.next_row()).collect();
            rows.into_iter().for_each(|(_, value)| call.emit(value));
            Ok(())
        })
    })
    .await;
    // Together they exceed what one run may emit.
    let values: Vec<Bytes> = (0..200).map(|number| vec![number; 100 << 10].into()).collect();
    for (number, value) in values.iter().enumerate() {
        db.put(key(number), value.clone()).await.unwrap();
    }
    assert!(now(&db).await.call("keep", .., "").to_vec().await.unwrap() == values);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_call_runs_only_a_little_ahead_of_its_caller() {
    let seen = Arc::new(AtomicUsize::new(0));
    let (cluster, db) = start(1, |_, node| {
        let seen = Arc::clone(&seen);
        node.function("inflate", move |call| {
            while call.next_row().is_some() {
                seen.fetch_add(1, SeqCst);
                call.emit(vec![0; 1 << 20]);
            }
            Ok(())
        })
    })
    .await;
    write(&db, 0..100, "v").await;
    let mut results = now(&db).await.call("inflate", prefix("k/"), "");
    for taken in 1..=100 {
        assert_eq!(results.next().await.unwrap().unwrap().len(), 1 << 20);
        // One response waits in the buffer, and one waits for it.
        let ahead = (taken + 2).min(100);
        eventually("the call fills its buffer", MAX_WAIT, async || {
            if seen.load(SeqCst) >= ahead { Ok(()) } else { Err(format!("{seen:?}")) }
        })
        .await;
        assert_eq!(seen.load(SeqCst), ahead);
    }
    assert_eq!(results.next().await.unwrap(), None);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn regions_run_in_parallel() {
    let arrived = Arc::new(AtomicUsize::new(0));
    let (cluster, db) = start(1, |_, node| {
        let arrived = Arc::clone(&arrived);
        node.function("meet", move |call| {
            arrived.fetch_add(1, SeqCst);
            while arrived.load(SeqCst) < 3 {
                std::thread::sleep(Duration::from_millis(1));
            }
            call.emit("met");
            Ok(())
        })
    })
    .await;
    split(&cluster, [10, 20]).await;
    let results = now(&db).await.call("meet", prefix("k/"), "").to_vec().await.unwrap();
    assert_eq!(results, ["met"; 3]);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_function_sees_only_the_rows_of_its_callers_keyspace() {
    let (cluster, db) = start(1, |_, node| node).await;
    db.create_keyspace("shop").await.unwrap();
    db.create_keyspace("bank").await.unwrap();
    let (shop, bank) = (db.keyspace("shop").await.unwrap(), db.keyspace("bank").await.unwrap());
    let etcd = EtcdClient::connect(format!("http://{}", cluster.placement_address())).await;
    let put = PutRequest { key: "config".into(), value: "1".into(), lease: 0 };
    etcd.unwrap().put(put).await.unwrap();
    write(&db, 0..2, "plain").await;
    write(&shop, 0..300, "shop").await;
    write(&bank, 0..4, "bank").await;
    shop.split_region([key(250)]).await.unwrap();

    for (db, count, value) in [(db, 2, "plain"), (shop, 300, "shop"), (bank, 4, "bank")] {
        let snapshot = now(&db).await;
        let results = snapshot.call("rows", .., "slow").to_vec().await.unwrap();
        assert_eq!(results, written(0..count, value));
        let mut counted = 0;
        for part in snapshot.partitions(..).await.unwrap() {
            counted += snapshot.count(part.range()).await.unwrap();
        }
        assert_eq!(counted, count as u64);
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_call_is_refused_inside_the_fence_of_a_restore() {
    let (cluster, db) = start(1, |_, node| node).await;
    write(&db, 0..3, "v").await;
    let bulk = BulkClient::new(db.clone());
    bulk.begin_restore("first", "memory", &[(Space::Txn, prefix("m/"))]).await.unwrap();
    let snapshot = now(&db).await;
    let error = snapshot.call("rows", .., "").to_vec().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Refused);
    assert!(error.to_string().contains("the restore first is unfinished"), "{error}");
    assert_eq!(snapshot.count(prefix("k/")).await.unwrap(), 3);
    cluster.stop().await;
}
