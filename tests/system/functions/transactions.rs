//! Counts and calls within a transaction.

use esker::{ClientError, ErrorKind, Isolation, TxnOptions, prefix};

use super::{key, split, start, write, written};

#[tokio::test(flavor = "multi_thread")]
async fn a_phantom_in_a_counted_or_called_range_fails_a_serializable_commit() {
    let (cluster, db) = start(1, |_, node| node).await;
    split(&cluster, [3]).await;
    let mut rows = 0;
    for isolation in [Isolation::Serializable, Isolation::Snapshot] {
        for (pessimistic, counts) in [(false, false), (false, true), (true, false), (true, true)] {
            let options = TxnOptions { isolation, pessimistic, ..TxnOptions::default() };
            let mut txn = db.begin(options).await.unwrap();
            if counts {
                assert_eq!(txn.count(prefix("k/")).await.unwrap(), rows as u64);
            } else {
                let results = txn.call("rows", prefix("k/"), "").to_vec().await.unwrap();
                assert_eq!(results, written(0..rows, "v"));
            }
            write(&db, [rows], "v").await;
            txn.put("total", rows.to_string()).await.unwrap();
            match (isolation, txn.commit().await) {
                (Isolation::Serializable, Err(ClientError::Conflict { .. })) => {}
                (Isolation::Snapshot, Ok(_)) => {}
                other => panic!("{options:?}: {other:?}"),
            }
            rows += 1;
        }
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_count_includes_own_writes_and_a_function_refuses_to_miss_them() {
    let (cluster, db) = start(1, |_, node| node).await;
    write(&db, 0..40, "v").await;
    let mut txn = db.begin_optimistic().await.unwrap();
    txn.delete(key(5)).await.unwrap();
    txn.delete_range(key(12)..key(15)).await.unwrap();
    txn.put(format!("{}/new", key(25)), "v").await.unwrap();
    for (first, count) in [(0, 9), (10, 7), (20, 11)] {
        let range = key(first)..key(first + 10);
        assert_eq!(txn.count(&range).await.unwrap(), count);
        let error = txn.call("rows", range, "").next().await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidInput, "{error}");
    }
    assert_eq!(txn.call("rows", key(30).., "").to_vec().await.unwrap(), written(30..40, "v"));
    txn.commit().await.unwrap();

    // The deleted range may still be locked.
    let txn = db.begin_optimistic().await.unwrap();
    assert_eq!(txn.count(..).await.unwrap(), 37);
    let results = txn.call("rows", key(10)..key(20), "").to_vec().await.unwrap();
    assert_eq!(results, written((10..12).chain(15..20), "v"));
    cluster.stop().await;
}
