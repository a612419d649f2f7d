//! Tests of large transactions, garbage collection and range destruction.

use tikv_client::transaction::Mutation;
use tikv_client::{BoundRange, Key, Timestamp, TimestampExt};

use super::{
    Layout, Mode, NO_LIMIT, STORES, Setting, key, keys, locks, now, pairs, read, refusal, snapshot,
    until_unlocked,
};
use crate::common::eventually;
use crate::common::process::MAX_WAIT;

/// Keys of the large transaction. The client sends those of a region in several requests.
const LARGE_TXN_KEYS: usize = 10_000;

/// Near the 4 MiB that the client takes in one message.
const LONG_VALUE_BYTES: usize = 3 << 20;

#[tokio::test(flavor = "multi_thread")]
async fn a_large_transaction_and_a_long_value_are_read_back() {
    let setting = Setting::start_alone(LARGE_TXN_KEYS, LARGE_TXN_KEYS / 10).await;
    for (layout, mode) in Layout::ALL.into_iter().zip([Mode::OPTIMISTIC, Mode::PESSIMISTIC]) {
        let client = setting.client(layout).await;
        let before = now(&client).await;
        let wanted: Vec<_> =
            (0..LARGE_TXN_KEYS).map(|at| (key(at), key(at).repeat(at % 50))).collect();
        let mut txn = mode.begin(&client).await;
        let puts = wanted.iter().cloned().map(|(key, value)| Mutation::Put(key.into(), value));
        txn.batch_mutate(puts).await.expect("the puts");
        txn.commit().await.expect("a commit");
        // The reader meets locks that the writer is still committing.
        let mut reader = snapshot(&client, now(&client).await);
        assert!(
            pairs(reader.scan(keys(0..LARGE_TXN_KEYS), NO_LIMIT).await.expect("a scan")) == wanted
        );
        let mut earlier = snapshot(&client, before);
        assert_eq!(
            earlier.scan_keys(keys(0..LARGE_TXN_KEYS), NO_LIMIT).await.expect("a scan").count(),
            0
        );

        for (number, mode) in Mode::all().enumerate() {
            let long: Vec<_> =
                (number..number + LONG_VALUE_BYTES).map(|at| (at % 251) as u8).collect();
            let mut txn = mode.begin(&client).await;
            txn.put(key(number), long.clone()).await.expect("a put");
            txn.commit().await.expect("a commit");
            let found = snapshot(&client, now(&client).await).get(key(number)).await;
            assert!(found.expect("a get") == Some(long), "{mode:?}");
        }
    }
    setting.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_scan_without_bounds_finds_every_key_and_ends() {
    let setting = Setting::start(100, 10).await;
    // A client without a key space would see the keys of the other as well, so it comes first.
    for layout in Layout::ALL {
        let client = setting.client(layout).await;
        let mut wanted = vec![vec![0], key(5), key(55), vec![0xff; 4_000]];
        let mut txn = Mode::OPTIMISTIC.begin(&client).await;
        for key in &wanted {
            txn.put(key.clone(), "v").await.expect("a put");
        }
        txn.commit().await.expect("a commit");
        let mut reader = snapshot(&client, now(&client).await);
        let all = || BoundRange::from(..);
        let found = reader.scan_keys(all(), NO_LIMIT).await.expect("a scan");
        assert_eq!(found.map(Vec::from).collect::<Vec<_>>(), wanted);
        wanted.reverse();
        let found = reader.scan_keys_reverse(all(), NO_LIMIT).await.expect("a scan");
        assert_eq!(found.map(Vec::from).collect::<Vec<_>>(), wanted);
        let found = reader.scan_keys(Key::from(key(0))..Key::from(key(0)), 1).await;
        assert_eq!(found.expect("an empty range").count(), 0);
    }
    setting.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn gc_removes_locks_and_old_versions_and_refuses_reads_of_them() {
    let setting = Setting::start(100, 10).await;
    for (round, layout) in Layout::ALL.into_iter().enumerate() {
        let client = setting.client(layout).await;
        let old = Mode::OPTIMISTIC.write(&client, &[0, 10, 20], &"old".repeat(100)).await;
        Mode::OPTIMISTIC.write(&client, &[0, 10], "kept").await;
        let mut txn = Mode::OPTIMISTIC.begin(&client).await;
        txn.delete(key(20)).await.expect("a delete");
        txn.commit().await.expect("a commit");
        let mut abandoned = Mode::PESSIMISTIC.begin(&client).await;
        abandoned.lock_keys([key(30), key(40)]).await.expect("locks");
        drop(abandoned);
        let safe_point = now(&client).await;
        Mode::OPTIMISTIC.write(&client, &[0], "new").await;

        assert!(client.gc(safe_point.clone()).await.expect("a collection"));
        assert!(!client.gc(old.clone()).await.unwrap_or(false), "the safe point went back");
        assert_eq!(locks(&client).await, []);
        eventually("the store knows the safe point", MAX_WAIT, async || {
            match snapshot(&client, old.clone()).get(key(0)).await {
                Ok(found) => {
                    assert_eq!(found, Some("old".repeat(100).into()));
                    Err("it is still read".to_owned())
                }
                refused => {
                    assert!(!refusal(refused).abort.is_empty());
                    Ok(())
                }
            }
        })
        .await;
        // Two versions of the first key are left, and one of the second.
        eventually("old versions are gone", MAX_WAIT, async || {
            let left = setting.operator.replicas_are_equal(STORES, MAX_WAIT).await;
            if left <= 3 + 2 * round as u64 { Ok(()) } else { Err(format!("{left} records")) }
        })
        .await;
        let mut oldest = snapshot(&client, Timestamp::from_version(safe_point.version()));
        let found = pairs(oldest.scan(keys(0..100), NO_LIMIT).await.expect("a scan"));
        assert_eq!(found, [(key(0), "kept".into()), (key(10), "kept".into())]);
        assert_eq!(read(&client, &[0, 10, 20]).await, ["new", "kept", "-"]);
    }
    setting.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_destroyed_range_has_no_version_and_no_lock_and_its_neighbours_stay() {
    let setting = Setting::start(100, 10).await;
    for layout in Layout::ALL {
        let client = setting.client(layout).await;
        let numbers = [14, 15, 30, 54, 55];
        let first = Mode::OPTIMISTIC.write(&client, &numbers, &"long".repeat(100)).await;
        Mode::OPTIMISTIC.write(&client, &numbers, "v").await;
        until_unlocked(&client).await;
        let mut abandoned = Mode::PESSIMISTIC.begin(&client).await;
        abandoned.lock_keys([key(31)]).await.expect("a lock");
        drop(abandoned);

        client.unsafe_destroy_range(keys(15..55)).await.expect("the range is destroyed");
        assert_eq!(read(&client, &numbers).await, ["v", "-", "-", "-", "v"]);
        let found = snapshot(&client, first).scan_keys(keys(0..100), 9).await.map(Vec::from_iter);
        assert_eq!(found.expect("a scan"), [key(14).into(), key(55).into()]);
        assert_eq!(locks(&client).await, []);
        Mode::OPTIMISTIC.write(&client, &[30], "again").await;
        assert_eq!(read(&client, &[30]).await, ["again"]);
    }
    setting.stop().await;
}
