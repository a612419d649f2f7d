//! Watches of transactional keys.

use std::time::Duration;

use esker::watch::{self, ChangeKind, Event, Watch, WatchOptions};
use esker::{Bytes, ClusterOptions, ErrorKind, NodeSettings, TxnClient};
use esker_model::{KeyRange, Timestamp, memcomparable};
use esker_rpc::proto::bulkpb::Bypass;
use esker_rpc::proto::kvrpcpb::{Context, Mutation, PrewriteRequest};
use esker_rpc::service::Reply;
use futures_util::future::join_all;
use tokio::time::timeout;

use super::{await_metric, merge, move_leader, next, next_change, range, start};
use crate::common::cluster::{Cluster, Nodes};
use crate::common::process::MAX_WAIT;

/// A commit timestamp, a key and its value.
type Version = (Timestamp, Bytes, Option<Bytes>);

/// Commits one value under these keys.
async fn write(client: &TxnClient, keys: &[&str], value: impl Into<Bytes>) -> Vec<Version> {
    let (mut txn, value) = (client.begin_optimistic().await.unwrap(), value.into());
    let keys: Vec<Bytes> = keys.iter().map(|key| Bytes::from((*key).to_owned())).collect();
    for key in &keys {
        txn.put(key.clone(), value.clone()).await.unwrap();
    }
    let at = txn.commit().await.unwrap();
    keys.into_iter().map(|key| (at, key, Some(value.clone()))).collect()
}

/// The changes until this timestamp is resolved, as they came.
async fn collect(watch: &mut Watch, until: Timestamp) -> Vec<Version> {
    let (mut versions, mut resolved) = (Vec::new(), Timestamp::ZERO);
    while resolved < until {
        let changes = match next(watch).await {
            Event::Change(change) => vec![change],
            Event::Transaction(commit) => commit.changes,
            Event::Resolved(at) => {
                assert!(std::mem::replace(&mut resolved, at) < at);
                continue;
            }
            other => panic!("{other:?} was not due"),
        };
        for change in changes {
            assert!(change.commit_ts > Some(resolved), "{change:?} after {resolved}");
            versions.push((change.commit_ts.unwrap(), change.key, change.value));
        }
    }
    versions
}

/// Keeps the order of each key's versions.
fn by_key(mut versions: Vec<Version>) -> Vec<Version> {
    versions.sort_by(|a, b| a.1.cmp(&b.1));
    versions
}

/// Locks a key as a client would that then dies.
async fn abandon_lock(client: &TxnClient, key: &'static str, lock_ttl: u64) -> Timestamp {
    let (kv, start) = (client.kv(), client.timestamp().await.unwrap());
    let found = kv.placement().calls().region_by_key(memcomparable::encode(key.as_bytes())).await;
    let found = found.unwrap().unwrap();
    let (region_id, region_epoch) = (found.region.id.0, Some(found.region.epoch.into()));
    let prewrite = PrewriteRequest {
        context: Some(Context { region_id, region_epoch, ..Context::default() }),
        mutations: vec![Mutation { key: key.into(), value: "never".into(), ..Default::default() }],
        primary_lock: key.into(),
        start_version: start.0,
        lock_ttl,
        ..Default::default()
    };
    let reply = kv.send_to_store(found.leader.unwrap().store, prewrite.into()).await.unwrap();
    let is_done =
        matches!(&reply, Reply::Prewrite(it) if it.region_error.is_none() && it.errors.is_empty());
    assert!(is_done, "{reply:?}");
    start
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_is_followed_by_commits_with_their_previous_values() {
    let cluster = start(1).await;
    let long = Bytes::from(vec![b'v'; 100 << 10]);
    for client in [cluster.txn_client().await.unwrap(), cluster.local_txn_client().await.unwrap()] {
        write(&client, &["k/a", "l"], long.clone()).await;
        let options = WatchOptions::new().snapshot(true).previous_values(true);
        let mut watch = client.watch_with(watch::prefix("k/"), options).await.unwrap();
        let existing = next_change(&mut watch).await;
        assert_eq!((existing.kind, &existing.value), (ChangeKind::Existing, &Some(long.clone())));
        assert_eq!(Some(next(&mut watch).await), existing.commit_ts.map(Event::Resolved));

        let mut undone = client.begin_pessimistic().await.unwrap();
        undone.put("k/a", "rolled back").await.unwrap();
        undone.rollback().await.unwrap();
        let steps = [("k/a", Some(Bytes::new())), ("k/a", None), ("k/a", Some(long.clone()))];
        let mut previous = Some(long.clone());
        for (key, value) in steps {
            let at = match value.clone() {
                Some(value) => client.put(key, value).await.unwrap(),
                None => client.delete(key).await.unwrap(),
            };
            let change = next_change(&mut watch).await;
            assert_eq!((change.commit_ts, &change.value), (Some(at), &value));
            assert_eq!(change.previous, std::mem::replace(&mut previous, value));
        }
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_scan_and_a_snapshot_may_be_larger_than_the_largest_response() {
    const SMALL: usize = 8;
    const LARGE: usize = 48;
    let mut settings = NodeSettings::default();
    settings.set("response-quota-mib", "64").unwrap();
    let options = ClusterOptions { stores: 1, ..ClusterOptions::default() };
    let cluster = esker::Cluster::start_with(options, |_, node| node.settings(settings.clone()));
    let cluster = cluster.await.unwrap();
    let client = cluster.txn_client().await.unwrap();
    let mut written = Vec::new();
    for number in 0..SMALL + LARGE {
        let (key, bytes) = (format!("k{number:02}"), if number < SMALL { 1 } else { 1 << 20 });
        client.put(key.clone(), vec![b'v'; bytes]).await.unwrap();
        written.push((Bytes::from(key), bytes));
    }
    let whole = client.snapshot(client.timestamp().await.unwrap()).scan("k", "l", 64).await;
    assert_eq!(whole.unwrap().len(), written.len());

    let options = WatchOptions::new().snapshot(true);
    let mut watch = client.watch_with(watch::prefix("k"), options).await.unwrap();
    let mut existing = Vec::new();
    while let Event::Change(change) = next(&mut watch).await {
        existing.push((change.key, change.value.unwrap().len()));
    }
    assert_eq!(existing, written);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_consumer_whose_queue_was_dropped_gets_every_commit_once() {
    let cluster = start(1).await;
    let (client, address) = (cluster.txn_client().await.unwrap(), cluster.placement_address());
    let mut stalled = client.watch(KeyRange::all()).await.unwrap();
    // The queue has commit records, which hold only short values: long keys fill it.
    let keys: Vec<String> = (0..200).map(|number| format!("{number:07000}")).collect();
    let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
    let mut written = Vec::new();
    for round in 0..16 {
        written.extend(write(&client, &keys, round.to_string()).await);
    }
    await_metric(address, "esker_feed_overflows_total", |count| count >= 1.0).await;
    let now = client.timestamp().await.unwrap();
    assert!(by_key(collect(&mut stalled, now).await) == by_key(written));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_destroyed_range_is_reported_in_the_clients_keys() {
    let cluster = start(1).await;
    let client = cluster.txn_client().await.unwrap();
    let mut watch = client.watch(range("b", "y")).await.unwrap();
    let written = write(&client, &["c"], "1").await;
    assert_eq!(collect(&mut watch, written[0].0).await, written);
    let other = tikv_client::TransactionClient::new(vec![cluster.placement_address()]).await;
    other.unwrap().unsafe_destroy_range("a".to_owned().."m".to_owned()).await.unwrap();
    let event = loop {
        match next(&mut watch).await {
            Event::Resolved(_) => {}
            event => break event,
        }
    };
    assert_eq!(event, Event::RangeDeleted(range("b", "m")));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_resumed_watch_reports_a_range_deletion_before_the_commits_that_followed_it() {
    let cluster = start(1).await;
    let client = cluster.txn_client().await.unwrap();
    let since = write(&client, &["c", "x"], "1").await[0].0;
    let other = tikv_client::TransactionClient::new(vec![cluster.placement_address()]).await;
    other.unwrap().unsafe_destroy_range("a".to_owned().."m".to_owned()).await.unwrap();
    let later = write(&client, &["d"], "2").await;
    let options = WatchOptions::new().since(since);
    let mut watch = client.watch_with(range("b", "y"), options).await.unwrap();
    assert_eq!(next(&mut watch).await, Event::RangeDeleted(range("b", "m")));
    assert_eq!(collect(&mut watch, later[0].0).await, later);

    // A record that is wider than its deletion: some versions may be lost, and others are there.
    let (began_ts, range_of_all) = (client.timestamp().await.unwrap().0, Some(Default::default()));
    let unknown = Bypass { range: range_of_all, began_ts, ..Default::default() };
    client.kv().placement().calls().record_bypass(unknown).await.unwrap();
    let options = WatchOptions::new().since(later[0].0);
    let mut watch = client.watch_with(range("b", "y"), options).await.unwrap();
    let error = timeout(MAX_WAIT, watch.next()).await.unwrap().unwrap_err();
    assert!(error.to_string().contains("watch again with a snapshot"), "{error}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_commit_comes_once_through_splits_merges_transfers_and_a_kill() {
    let mut cluster = Cluster::of(Nodes::new(3, 3)).await;
    let client = TxnClient::new(cluster.operator.kv().clone());
    let placement = client.kv().placement();
    let [a, m, n] = [b"a", b"m", b"n"].map(|key| memcomparable::encode(key));
    let mut plain = client.watch(range("a", "z")).await.unwrap();
    let options = WatchOptions::new().commit_order(true);
    let mut ordered = client.watch_with(range("a", "z"), options).await.unwrap();
    let writing = async {
        let mut written = Vec::new();
        for step in 0..5 {
            match step {
                1 => _ = cluster.operator.split(vec![m.clone()], 3, MAX_WAIT).await,
                2 => move_leader(placement, n.clone()).await,
                3 => merge(placement, a.clone(), n.clone()).await,
                4 => {
                    let (_, leader) = cluster.region_of("b").await;
                    let node = cluster.stores.iter().position(|store| *store == leader).unwrap();
                    cluster.nodes[node].kill().await;
                }
                _ => {}
            }
            for count in 0..10 {
                written.extend(write(&client, &["b", "n"], format!("{step}.{count}")).await);
            }
        }
        written.extend(write(&client, &["y"], "last").await);
        written
    };
    let read = async |watch: &mut Watch| {
        let mut versions: Vec<Version> = Vec::new();
        while versions.iter().all(|version| version.1 != "y") {
            versions.extend(collect(watch, Timestamp(1)).await);
        }
        versions
    };
    let (written, mut unordered, in_order) =
        tokio::join!(writing, read(&mut plain), read(&mut ordered));
    assert_eq!(in_order, written);
    unordered.extend(collect(&mut plain, client.timestamp().await.unwrap()).await);
    assert_eq!(by_key(unordered), by_key(written));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_history_larger_than_the_buffer_is_replayed_in_commit_order() {
    let cluster = start(1).await;
    let client = cluster.txn_client().await.unwrap();
    client.kv().split_region(vec![memcomparable::encode(b"m")]).await.unwrap();
    let since = write(&client, &["b"], "before").await[0].0;
    let mut written = Vec::new();
    for count in 0..40 {
        // More than one response holds of one key.
        written
            .extend(write(&client, &["b", "n"], format!("{count}{}", " ".repeat(40 << 10))).await);
    }
    let (last, options) = (written[written.len() - 1].0, WatchOptions::new().since(since));
    let mut watch = client.watch_with(KeyRange::all(), options).await.unwrap();
    assert!(by_key(collect(&mut watch, last).await) == by_key(written.clone()));

    let ordered = options.commit_order(true);
    let mut watch =
        client.watch_with(KeyRange::all(), ordered.buffer_bytes(1 << 20)).await.unwrap();
    assert!(collect(&mut watch, last).await == written);

    let mut watch =
        client.watch_with(KeyRange::all(), ordered.buffer_bytes(1 << 10)).await.unwrap();
    let error = timeout(MAX_WAIT, watch.next()).await.unwrap().unwrap_err();
    assert!(error.to_string().contains("exceeds the watch's buffer of 1024 bytes"), "{error}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_abandoned_lock_is_resolved_and_a_full_buffer_loses_nothing_meanwhile() {
    let cluster = start(1).await;
    let client = cluster.txn_client().await.unwrap();
    let options = WatchOptions::new().buffer_bytes(1 << 10);
    let mut watch = client.watch_with(KeyRange::all(), options).await.unwrap();
    abandon_lock(&client, "locked", 2_000).await;
    let keys: Vec<String> = (0..30).map(|number| format!("k{number:02}")).collect();
    let mut written = Vec::new();
    for round in ["first", "second"] {
        let writes = keys.iter().map(async |key| write(&client, &[key.as_str()], round).await);
        written.extend(join_all(writes).await.into_iter().flatten());
    }
    let now = client.timestamp().await.unwrap();
    assert_eq!(by_key(collect(&mut watch, now).await), by_key(written));
    assert_eq!(client.history("locked").await.unwrap().lock, None);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_live_lock_holds_the_resolved_timestamp_back_and_no_change() {
    let cluster = start(1).await;
    let client = cluster.txn_client().await.unwrap();
    let locked_at = abandon_lock(&client, "locked", 600_000).await;
    let mut watch = client.watch(KeyRange::all()).await.unwrap();
    let at = client.put("other", "1").await.unwrap();
    assert_eq!(next_change(&mut watch).await.commit_ts, Some(at));
    let event = timeout(Duration::from_millis(1_500), watch.next()).await;
    assert!(event.is_err(), "{event:?} passes the lock of {locked_at}");
    assert_eq!(client.resolve_outcome(locked_at, "locked").await.unwrap(), None);
    assert_eq!(collect(&mut watch, at).await, []);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_start_below_the_safe_point_or_in_the_future_is_refused() {
    let cluster = start(1).await;
    let client = cluster.txn_client().await.unwrap();
    let old = client.put("k", "1").await.unwrap();
    let safe_point = client.put("k", "2").await.unwrap();
    let written = write(&client, &["k"], "3").await;
    client.gc(safe_point).await.unwrap();
    let since = async |at| client.watch_with(KeyRange::all(), WatchOptions::new().since(at)).await;
    let error = since(old).await.unwrap_err();
    let expected = format!("timestamp {} is below the GC safe point {}", old.0, safe_point.0);
    assert!(error.kind() == ErrorKind::Refused && error.to_string().contains(&expected), "{error}");
    assert_eq!(since(Timestamp::MAX).await.unwrap_err().kind(), ErrorKind::InvalidInput);
    assert_eq!(collect(&mut since(safe_point).await.unwrap(), written[0].0).await, written);

    let of_raw = client.kv().watch_with(KeyRange::all(), WatchOptions::new().since(old)).await;
    assert_eq!(of_raw.unwrap_err().kind(), ErrorKind::InvalidInput);
    let too_long = client.watch(watch::key(vec![b'k'; 9_000])).await;
    assert_eq!(too_long.unwrap_err().kind(), ErrorKind::InvalidInput);
    cluster.stop().await;
}
