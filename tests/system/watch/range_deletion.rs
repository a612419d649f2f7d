//! Watches of ranges that transactions delete, and of values that expire.

use std::collections::BTreeMap;
use std::time::Duration;

use esker::watch::{Change, ChangeKind, Event, Watch, WatchOptions};
use esker::{Bytes, ClientError, TxnClient};
use esker_model::{Timestamp, memcomparable};

use super::{next, start};

async fn commit(
    db: &TxnClient,
    deleted: Option<(&str, &str)>,
    puts: impl IntoIterator<Item = (String, &str)>,
) -> Result<Timestamp, ClientError> {
    let mut txn = db.begin_optimistic().await?;
    if let Some((start, end)) = deleted {
        txn.delete_range(start..end).await?;
    }
    for (key, value) in puts {
        txn.put(key, value).await?;
    }
    txn.commit().await
}

/// All changes up to a timestamp.
async fn changes(watch: &mut Watch, until: Timestamp) -> Vec<Change> {
    let mut changes = Vec::new();
    loop {
        match next(watch).await {
            Event::Change(change) => changes.push(change),
            Event::Transaction(commit) => changes.extend(commit.changes),
            Event::Resolved(at) if at >= until => return changes,
            Event::Resolved(_) => {}
            other => panic!("{other:?}"),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_gets_one_delete_for_each_row_live_in_a_catch_up_and_in_commit_order() {
    let cluster = start(1).await;
    let db = cluster.txn_client().await.unwrap();
    db.kv().split_region([memcomparable::encode(b"k/5")]).await.unwrap();
    let since = db.timestamp().await.unwrap();
    let plain = WatchOptions::new().previous_values(true);
    let mut watches = Vec::new();
    for options in [plain, plain.commit_order(true)] {
        watches.push(db.watch_with("k/".."l", options).await.unwrap());
    }

    // The deletes of these rows need several responses.
    let long = "v".repeat(4_000);
    let rows = (0..800).map(|number| (format!("k/{number:03}"), &long[..]));
    commit(&db, None, rows).await.unwrap();
    let own =
        |keys: &[&str], value| keys.iter().map(|key| (key.to_string(), value)).collect::<Vec<_>>();
    commit(&db, Some(("k/1", "k/7")), own(&["k/100", "k/600", "k/65"], "own")).await.unwrap();
    commit(&db, None, own(&["k/200"], "again")).await.unwrap();
    commit(&db, Some(("k/0", "k/3")), own(&["k/001"], "own")).await.unwrap();
    let last = commit(&db, Some(("k/25", "k/3")), []).await.unwrap();

    for options in [plain, plain.commit_order(true)] {
        watches.push(db.watch_with("k/".."l", options.since(since)).await.unwrap());
    }
    let expected: BTreeMap<Bytes, Bytes> =
        db.snapshot(last).range("k/".."l").to_vec().await.unwrap().into_iter().collect();
    assert_eq!(expected.len(), 103);
    for mut watch in watches {
        let mut view = BTreeMap::new();
        for change in changes(&mut watch, last).await {
            assert!(change.start_ts.is_some() && change.commit_ts.is_some(), "{change:?}");
            assert!(change.kind == ChangeKind::Put || change.previous.is_some(), "{change:?}");
            let replaced = match change.value {
                Some(value) => view.insert(change.key.clone(), value),
                None => view.remove(&change.key),
            };
            assert!(replaced == change.previous, "{:?} had another value", change.key);
        }
        assert!(view.keys().eq(expected.keys()) && view == expected, "{:?}", view.keys());
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn puts_and_snapshots_tell_when_their_values_expire() {
    let cluster = start(1).await;
    let db = cluster.txn_client().await.unwrap();
    let mut live = db.watch("k/".."l").await.unwrap();
    let mut txn = db.begin_optimistic().await.unwrap();
    txn.put("k/kept", "1").await.unwrap();
    txn.put_with_ttl("k/session", "1", Duration::from_secs(600)).await.unwrap();
    let committed = txn.commit().await.unwrap();
    let mut later = db.watch_with("k/".."l", WatchOptions::new().snapshot(true)).await.unwrap();
    for watch in [&mut live, &mut later] {
        let mut changes = changes(watch, committed).await;
        changes.sort_by(|one, other| one.key.cmp(&other.key));
        let expiries: Vec<_> = changes.iter().map(|change| change.expires_ts).collect();
        assert_eq!(expiries, [None, Some(Timestamp::new(committed.physical() + 600_000, 0))]);
    }
    cluster.stop().await;
}
