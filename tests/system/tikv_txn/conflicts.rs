//! Two transactions that want the same keys.

use std::time::Duration;

use tikv_client::transaction::{HeartbeatOption, ResolveLocksOptions};
use tikv_client::{Error, TimestampExt, TransactionClient};

use super::{Layout, Mode, Setting, causes, key, keys, locks, now, read, refusal, until_unlocked};
use crate::common::eventually;
use crate::common::process::MAX_WAIT;

#[tokio::test(flavor = "multi_thread")]
async fn of_two_transactions_that_want_the_same_keys_one_fails() {
    let setting = Setting::start(100, 10).await;
    for layout in Layout::ALL {
        let client = setting.client(layout).await;
        for mode in Mode::all().filter(|mode| !mode.pessimistic) {
            the_first_to_commit_wins(&client, mode).await;
            write_skew_is_allowed_unless_reads_are_locked(&client, mode).await;
        }
        a_read_for_update_sees_what_was_committed_after_the_start(&client).await;
        a_pessimistic_lock_stops_writers_and_no_readers(&client).await;
        one_of_two_in_a_deadlock_fails_and_the_other_goes_on(&client).await;
        heartbeats_prolong_a_lock(&client).await;
        a_transaction_that_lost_its_lock_does_not_overwrite_a_later_one(&client).await;
    }
    setting.stop().await;
}

async fn the_first_to_commit_wins(client: &TransactionClient, mode: Mode) {
    // In one region, and in two.
    for numbers in [[0, 1], [0, 10]] {
        let mut late = mode.begin(client).await;
        let committed = mode.write(client, &numbers[1..], "first").await;
        until_unlocked(client).await;
        for number in numbers {
            late.put(key(number), "late").await.expect("a put");
        }
        let conflict = refusal(late.commit().await).conflict.expect("a conflict");
        assert_eq!(conflict.start_ts, late.start_timestamp().version());
        assert_eq!(conflict.conflict_commit_ts, committed.version());
        assert!(conflict.key.ends_with(&key(numbers[1])), "{conflict:?}");
        late.rollback().await.expect("a rollback");
        assert_eq!(read(client, &numbers).await, ["-", "first"], "{mode:?}");
    }
}

async fn write_skew_is_allowed_unless_reads_are_locked(client: &TransactionClient, mode: Mode) {
    for locked in [false, true] {
        mode.write(client, &[20, 30], "on").await;
        let mut both = [mode.begin(client).await, mode.begin(client).await];
        for (txn, (own, other)) in both.iter_mut().zip([(20, 30), (30, 20)]) {
            assert_eq!(txn.get(key(other)).await.expect("a get"), Some("on".into()));
            if locked {
                txn.lock_keys([key(other)]).await.expect("a lock");
            }
            txn.put(key(own), "off").await.expect("a put");
        }
        both[0].commit().await.expect("the first commits");
        let second = both[1].commit().await;
        if locked {
            assert!(refusal(second).conflict.is_some());
            both[1].rollback().await.expect("a rollback");
            assert_eq!(read(client, &[20, 30]).await, ["off", "on"], "{mode:?}");
        } else {
            second.expect("the second commits");
            assert_eq!(read(client, &[20, 30]).await, ["off", "off"], "{mode:?}");
        }
    }
}

async fn a_read_for_update_sees_what_was_committed_after_the_start(client: &TransactionClient) {
    let mut txn = Mode::PESSIMISTIC.begin(client).await;
    Mode::OPTIMISTIC.write(client, &[40], "newer").await;
    assert_eq!(txn.get(key(40)).await.expect("a get"), None);
    assert_eq!(txn.get_for_update(key(40)).await.expect("a lock"), Some("newer".into()));
    txn.put(key(40), "newest").await.expect("a put");
    txn.commit().await.expect("a commit");
    assert_eq!(read(client, &[40]).await, ["newest"]);
}

async fn a_pessimistic_lock_stops_writers_and_no_readers(client: &TransactionClient) {
    let mut holder = Mode::PESSIMISTIC.begin(client).await;
    holder.put(key(50), "held").await.expect("a put");
    assert_eq!(read(client, &[50]).await, ["-"]);
    // The pessimistic one waits in the store until its time is over.
    for mode in [Mode::OPTIMISTIC, Mode::PESSIMISTIC] {
        let options = mode.options().no_resolve_locks();
        let mut txn = client.begin_with_options(options).await.expect("a transaction begins");
        let written = async {
            txn.put(key(50), "other").await?;
            txn.commit().await
        };
        let error = written.await.expect_err("the key is locked");
        let [Error::ResolveLockError(met)] = causes(&error)[..] else { panic!("{error:?}") };
        assert_eq!(met[0].lock_version, holder.start_timestamp().version());
    }
    holder.commit().await.expect("a commit");
    assert_eq!(read(client, &[50]).await, ["held"]);
}

async fn one_of_two_in_a_deadlock_fails_and_the_other_goes_on(client: &TransactionClient) {
    let hold = async |number, value| {
        let mut txn = Mode::PESSIMISTIC.begin(client).await;
        txn.put(key(number), value).await.expect("a put");
        txn
    };
    let (one, other) = (hold(60, "one").await, hold(70, "other").await);
    let go_on = async |mut txn: tikv_client::Transaction, number, value| {
        let put = txn.put(key(number), value).await;
        if put.is_ok() {
            txn.commit().await.expect("a commit");
            return Some(value);
        }
        let refused = refusal(put);
        assert!(refused.deadlock.is_some(), "{refused:?}");
        txn.rollback().await.expect("a rollback");
        None
    };
    match tokio::join!(go_on(one, 70, "one"), go_on(other, 60, "other")) {
        (Some(winner), None) | (None, Some(winner)) => {
            assert_eq!(read(client, &[60, 70]).await, [winner, winner]);
        }
        both => panic!("{both:?}"),
    }
}

async fn heartbeats_prolong_a_lock(client: &TransactionClient) {
    until_unlocked(client).await;
    let often = HeartbeatOption::FixedTime(Duration::from_millis(20));
    let options = Mode::PESSIMISTIC.options().heartbeat_option(often);
    let mut txn = client.begin_with_options(options).await.expect("a transaction begins");
    txn.put(key(80), "alive").await.expect("a put");
    let first = locks(client).await[0].lock_ttl;
    let later = eventually("the lock lives longer", MAX_WAIT, async || {
        let ttl = locks(client).await[0].lock_ttl;
        if ttl > first { Ok(ttl) } else { Err(format!("{ttl} ms")) }
    })
    .await;
    assert!(txn.send_heart_beat().await.expect("a heartbeat") >= later);
    txn.commit().await.expect("a commit");
}

async fn a_transaction_that_lost_its_lock_does_not_overwrite_a_later_one(
    client: &TransactionClient,
) {
    let mut slow = Mode::PESSIMISTIC.begin(client).await;
    slow.put(key(90), "slow").await.expect("a put");
    let options = ResolveLocksOptions::default();
    client.cleanup_locks(keys(90..91), &now(client).await, options).await.expect("a cleanup");
    Mode::OPTIMISTIC.write(client, &[90], "later").await;
    assert!(refusal(slow.send_heart_beat().await).txn_not_found.is_some());
    let refused = refusal(slow.commit().await);
    assert!(!refused.abort.is_empty(), "{refused:?}");
    assert_eq!(read(client, &[90]).await, ["later"]);
}
