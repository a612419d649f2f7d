//! Read-only clients get past the locks of dead clients, and decide no transaction themselves.

use esker_client::TxnClient;
use esker_model::Timestamp;
use esker_rpc::proto::kvrpcpb::*;
use tikv_client::{Config, TransactionClient, TransactionOptions};

use super::{Secure, assert_denied};
use crate::common::certs::ADMIN;
use crate::common::process::MAX_WAIT;

const READER: (&str, &str) = ("reader", "--role read-only");

async fn commit(secure: &Secure, start_version: u64, key: &'static str) {
    let (context, commit_version) = (secure.context(b"a").await, secure.now().await);
    let request = CommitRequest {
        context,
        start_version,
        commit_version,
        keys: vec![key.into()],
        ..Default::default()
    };
    let response = secure.store(ADMIN).await.kv_commit(request).await.expect("a response");
    assert_eq!(response.into_inner().error, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reader_finishes_the_transactions_of_dead_clients() {
    let secure = Secure::start(&[READER]).await;
    let (committed, abandoned) = (secure.now().await, secure.now().await);
    secure.prewrite(committed, &["a", "b", "c"], 1).await;
    commit(&secure, committed, "a").await;
    secure.prewrite(abandoned, &["d", "e", "f"], 1).await;

    let txns = TxnClient::new(secure.kv("reader").await);
    let snapshot = txns.snapshot(txns.timestamp().await.expect("a timestamp"));
    assert_eq!(snapshot.get("b").await.expect("a read").as_deref(), Some(&b"new"[..]));
    assert_eq!(snapshot.get("e").await.expect("a read"), None);
    assert_denied(txns.put("g", "v").await);

    let [ca, certificate, key] = secure.certs.files("reader");
    let config = Config::default().with_security(ca, certificate, key).with_timeout(MAX_WAIT);
    let published = TransactionClient::new_with_config(vec![secure.address()], config).await;
    let published = published.expect("a client");
    let now = published.current_timestamp().await.expect("a timestamp");
    let mut snapshot = published.snapshot(now, TransactionOptions::new_optimistic());
    assert_eq!(snapshot.get("c".to_owned()).await.expect("a read"), Some(b"new".to_vec()));
    assert_eq!(snapshot.get("f".to_owned()).await.expect("a read"), None);
    assert!(secure.locked_keys().await.is_empty());
    secure.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reader_neither_ends_a_live_transaction_nor_changes_an_outcome() {
    let secure = Secure::start(&[READER]).await;
    let (mut store, context) = (secure.store("reader").await, secure.context(b"a").await);
    let (live, committed) = (secure.now().await, secure.now().await);
    secure.prewrite(live, &["a", "b"], 60_000).await;
    secure.prewrite(committed, &["c", "d"], 1).await;
    commit(&secure, committed, "c").await;
    let resolve = |start_version, commit_version| ResolveLockRequest {
        context: context.clone(),
        start_version,
        commit_version,
        ..Default::default()
    };
    assert_denied(store.kv_resolve_lock(resolve(live, 0)).await);
    assert_denied(store.kv_resolve_lock(resolve(live, secure.now().await)).await);
    for (key, start_version) in [("a", live), ("b", live), ("d", committed)] {
        let check = CheckTxnStatusRequest {
            context: context.clone(),
            primary_key: key.into(),
            lock_ts: start_version,
            current_ts: u64::MAX,
            rollback_if_not_exist: true,
            ..Default::default()
        };
        store.kv_check_txn_status(check).await.expect("a response");
        let cleanup = CleanupRequest {
            context: context.clone(),
            key: key.into(),
            start_version,
            current_ts: 0,
        };
        assert!(store.kv_cleanup(cleanup).await.expect("a response").into_inner().error.is_some());
    }
    assert_eq!(secure.locked_keys().await, ["a", "b", "d"]);

    store.kv_resolve_lock(resolve(committed, 0)).await.expect("a response");
    assert_eq!(secure.locked_keys().await, ["a", "b"]);
    let get = GetRequest {
        context: context.clone(),
        key: "d".into(),
        version: secure.now().await,
        ..Default::default()
    };
    assert_eq!(store.kv_get(get).await.expect("a read").into_inner().value, "new");
    secure.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reader_removes_no_pessimistic_lock_of_a_live_transaction() {
    let secure = Secure::start(&[READER]).await;
    let (context, start_version) = (secure.context(b"a").await, secure.now().await);
    // The lock on `b` expires at once, and that of the primary keeps the transaction alive.
    for (key, lock_ttl) in [("a", 60_000), ("b", 1)] {
        let mutation =
            Mutation { op: Op::PessimisticLock.into(), key: key.into(), ..Default::default() };
        let lock = PessimisticLockRequest {
            context: context.clone(),
            mutations: vec![mutation],
            primary_lock: "a".into(),
            start_version,
            for_update_ts: start_version,
            lock_ttl,
            ..Default::default()
        };
        secure.store(ADMIN).await.kv_pessimistic_lock(lock).await.expect("a response");
    }
    let check = CheckTxnStatusRequest {
        context,
        primary_key: "b".into(),
        lock_ts: start_version,
        ..Default::default()
    };
    let status = secure.store("reader").await.kv_check_txn_status(check).await;
    assert_eq!(status.expect("a response").into_inner().lock_ttl, 60_000);
    assert_eq!(secure.locked_keys().await, ["a", "b"]);
    secure.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reader_bars_only_a_primary_that_an_expired_lock_names() {
    let secure = Secure::start(&[READER]).await;
    // Both began a minute ago, and neither has locked its primary.
    let live = secure.now().await - Timestamp::new(60_000, 0).0;
    let (dead, context) = (live + 1, secure.context(b"a").await);
    let check = CheckTxnStatusRequest {
        context: context.clone(),
        primary_key: "a".into(),
        lock_ts: live,
        current_ts: u64::MAX,
        rollback_if_not_exist: true,
        ..Default::default()
    };
    let mut store = secure.store("reader").await;
    assert_ne!(store.kv_check_txn_status(check).await.expect("a response").get_ref().lock_ttl, 0);
    let cleanup = CleanupRequest {
        context: context.clone(),
        key: "a".into(),
        start_version: live,
        current_ts: 0,
    };
    assert!(store.kv_cleanup(cleanup).await.expect("a response").into_inner().error.is_some());
    secure.prewrite(live, &["a"], 600_000).await;
    commit(&secure, live, "a").await;

    let secondary = PrewriteRequest {
        context,
        mutations: vec![Mutation { key: "d".into(), ..Default::default() }],
        primary_lock: "c".into(),
        start_version: dead,
        lock_ttl: 1,
        ..Default::default()
    };
    secure.store(ADMIN).await.kv_prewrite(secondary).await.expect("a response");
    assert_eq!(secure.locked_keys().await, ["d"]);
    let txns = TxnClient::new(secure.kv("reader").await);
    let snapshot = txns.snapshot(txns.timestamp().await.expect("a timestamp"));
    assert_eq!(snapshot.get("d").await.expect("a read"), None);
    assert!(secure.locked_keys().await.is_empty());
    secure.cluster.stop().await;
}
