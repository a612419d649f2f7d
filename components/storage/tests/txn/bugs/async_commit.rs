//! Computed commit timestamps, and the reads that they must exceed.

use std::sync::atomic::Ordering::SeqCst;

use esker_model::Timestamp;

use crate::harness::*;

/// Commits a key in one phase, and returns the commit timestamp.
#[track_caller]
fn commit_at(leader: &Endpoint, t: &Txn, key: &str) -> u64 {
    leader.ok(t.with_primary(key).one_phase(&[put(key, "1")])).one_pc_commit_ts
}

#[test]
fn tikv_8589_a_read_of_the_newest_version_does_not_pass_the_primary_of_an_async_commit() {
    let (c, s) = Stores::one();
    s.ok(c.begin("async").prewrite_async(&[put("async", "1")], &[]));
    s.fails(get("async", MAX), "locked");
    s.ok(c.begin("primary").prewrite(&[put("primary", "1"), put("secondary", "1")]));
    assert_eq!(s.value("primary", MAX), NONE);
    s.fails(get("secondary", MAX), "locked");
    assert!(commit_at(&s, &c.begin(""), "k") < c.ts(), "such a read raises nothing");
}

#[test]
fn tikv_8468_a_new_leader_commits_after_the_reads_of_the_old_one() {
    let (c, s) = Stores::three();
    commit_at(&s, &c.begin(""), "before");
    let t = c.begin("");
    let commits_after_read = |key: &str, change: &dyn Fn()| {
        let read = c.ts();
        assert_eq!(c.at(key).value(key, read), NONE);
        change();
        assert!(commit_at(&c.at(key), &t, key) > read, "{key}");
    };
    commits_after_read("transfer", &|| drop(c.transfer("", 2)));
    commits_after_read("back", &|| drop(c.transfer("", 1)));
    commits_after_read("election", &|| {
        c.env.partition(1);
        c.elect();
    });
    c.env.heal();
    commits_after_read("restart", &|| {
        (1..=3).for_each(|store| c.kill(store));
        (1..=3).for_each(|store| c.restart(store));
        c.elect();
    });
}

#[test]
fn tikv_8508_a_region_commits_after_the_reads_of_one_that_it_has_taken_over() {
    let (c, _) = Stores::three();
    let (left, _) = c.split("m");
    let (right, t) = (c.transfer("z", left.store % 3 + 1), c.begin(""));
    commit_at(&left, &t, "a");
    let read = c.ts();
    assert_eq!(right.value("z", read), NONE);
    assert!(commit_at(&c.merge("z", "a"), &t, "z") > read);
}

#[test]
fn a_new_leader_without_placement_commits_in_two_phases_only() {
    let (c, s) = Stores::one();
    let t = c.begin("k");
    s.value("k", t.start);
    c.env.placement_is_down.store(true, SeqCst);
    assert!(s.refuses(t.one_phase(&[put("k", "1")])).max_timestamp_not_synced.is_some());
    assert!(s.refuses(t.prewrite_async(&[put("k", "1")], &[])).max_timestamp_not_synced.is_some());
    c.put("k", "2");
}

#[test]
fn tikv_8669_a_read_on_a_follower_is_known_to_the_leader() {
    let (c, s) = Stores::three();
    let t = c.begin("");
    commit_at(&s, &t, "before");
    let read = c.ts();
    assert_eq!(s.replica(2).value("k", read), NONE);
    assert!(commit_at(&s, &t, "k") > read);
    let read = c.ts();
    s.replica(3).ok(scan(read));
    assert!(commit_at(&s, &t, "l") > read);
}

#[test]
fn tikv_8926_9721_a_follower_read_is_blocked_by_the_leaders_lock_table() {
    let (c, s) = Stores::three();
    let t = c.begin("k");
    c.env.hold(1);
    let prewrite = s.propose(t.one_phase(&[put("k", "1")]));
    let ranges = vec![KeyRange { start_key: bytes("a"), end_key: bytes("z") }];
    let index = s.start(ReadIndexRequest { start_ts: c.ts(), ranges, context: None });
    let (got, scanned) = (s.replica(2).start(get("k", c.ts())), s.replica(3).start(scan(c.ts())));
    assert_eq!(got.fails("locked").locked.unwrap().lock_version, t.start);
    scanned.fails("locked");
    assert_eq!(index.ok().locked.unwrap().key, "k");
    let again = s.replica(2).start(get("k", c.ts()));
    c.env.heal();
    assert_eq!(again.ok().value, "1");
    prewrite.ok();
}

#[test]
fn tikv_9069_a_memory_lock_makes_no_key_go_missing() {
    let (c, s) = Stores::three();
    c.commit(&[put("a", "0"), put("b", "0"), put("c", "0")]);
    let t = c.begin("b");
    c.env.hold(1);
    let prewrite = s.propose(t.prewrite_async(&[put("b", "1")], &[]));
    let now = c.ts();
    let (batch, scanned) = (s.start(batch_get(&["a", "b", "c"], now)), s.start(scan(now)));
    let locks = s.start(ScanLockRequest { max_version: now, ..Default::default() });
    assert_eq!(s.value("a", now), "0");
    assert_eq!(s.value("b", t.start), "0", "it commits after that");
    let (batch, scanned) = (batch.response(), scanned.response());
    for (error, pairs) in [(batch.error, batch.pairs), (scanned.error, scanned.pairs)] {
        assert_eq!(error.as_deref().map(kind), Some("locked"));
        assert_eq!(shown(&pairs), "b:locked", "for clients that look at the pairs alone");
    }
    locks.fails("locked");
    c.env.heal();
    prewrite.ok();
    assert_eq!(shown(&s.ok(batch_get(&["a", "b", "c"], now)).pairs), "a=0 b:locked c=0");
}

#[test]
fn tidb_24384_a_transaction_of_which_a_part_fell_back_can_be_resolved() {
    let (c, s) = Stores::one();
    let falling_back = |request| PrewriteRequest { max_commit_ts: 1, ..request };
    let t = c.begin("a");
    s.ok(falling_back(t.prewrite_async(&[put("a", "1")], &["b"])));
    assert_ne!(s.ok(t.prewrite_async(&[put("b", "1")], &[])).min_commit_ts, 0);
    assert_eq!(s.ok(t.status(MAX)).action(), Action::TtlExpireRollback);
    s.ok(t.resolve(0));

    // Repeat with the key as a secondary.
    let t = c.begin("a");
    s.ok(t.prewrite_async(&[put("a", "1")], &["b"]));
    s.ok(falling_back(t.prewrite_async(&[put("b", "1")], &[])));
    assert_eq!(s.idle(t.status(MAX)).lock_info.unwrap().secondaries, ["b"]);
    assert!(!s.idle(t.secondaries(&["b"])).locks[0].use_async_commit);
    let forced = CheckTxnStatusRequest { force_sync_commit: true, ..t.status(MAX) };
    assert_eq!(s.ok(forced).action(), Action::TtlExpireRollback);
    s.ok(t.resolve(0));
    assert_eq!(shown(&s.ok(scan(c.ts())).pairs), "");
}

#[test]
fn tidb_21900_a_reader_sees_all_of_a_transfer_in_one_phase_or_nothing() {
    let (c, s) = Stores::three();
    s.ok(c.begin("a").one_phase(&[put("a", "50"), put("b", "50")]));
    // The transaction commits between the reader's two reads.
    let (t, read) = (c.begin("a"), c.ts());
    assert_eq!(s.value("a", read), "50");
    s.ok(t.one_phase(&[put("a", "40"), put("b", "60")]));
    assert_eq!(s.value("b", read), "50");

    // The transaction gets its timestamp before the first read, and is applied after that read has
    // begun.
    c.env.hold(1);
    let transfer = s.propose(c.begin("a").one_phase(&[put("a", "30"), put("b", "70")]));
    let read = c.ts();
    let first = s.start(get("a", read));
    s.value("other", read);
    c.env.heal();
    assert!(transfer.ok().one_pc_commit_ts < read);
    assert_eq!((text(&first.ok().value), s.value("b", read)), ("30".into(), "70".into()));
}

#[test]
fn tidb_25680_a_read_in_the_future_takes_no_commit_along() {
    let (c, s) = Stores::one();
    s.aborts(get("k", c.ts() + Timestamp::new(60_000, 0).0), "ahead of placement's clock");
    commit_at(&s, &c.begin(""), "k");
    assert_eq!(s.value("k", c.ts()), "1");
}

#[test]
fn a_secondary_that_was_never_written_cannot_be_once_it_was_missed() {
    let (c, s) = Stores::one();
    let t = c.pessimistic("p");
    s.ok(t.lock(&["p", "locked"]));
    s.ok(t.prewrite_async(&[put("p", "1")], &["locked", "missing"]));
    for key in ["locked", "missing"] {
        let checked = s.ok(t.secondaries(&[key]));
        assert_eq!((checked.locks.len(), checked.commit_ts), (0, 0));
        s.ok(c.begin("x").rollback(&[key]));
        let late = t.prewrite_by(PessimisticAction::SkipPessimisticCheck, &[put(key, "1")]);
        s.conflicts(PrewriteRequest { use_async_commit: true, ..late }, Reason::SelfRolledBack);
    }
    assert_eq!(s.locked(), "p");
}

#[test]
fn a_commit_is_acknowledged_only_when_new_transactions_see_it() {
    let (c, s) = Stores::one();
    // Placement's time falls behind the store's clock, as it does after a restart.
    s.value("k", c.ts());
    c.env.clock.skip(std::time::Duration::from_secs(2));
    s.aborts(get("other", c.ts() + Timestamp::new(1_500, 0).0), "ahead of placement's clock");

    // This read is ahead of placement, within the same millisecond.
    s.value("other", c.ts() + 1_000);
    s.ok(c.begin("k").one_phase(&[put("k", "1")]));
    assert_eq!(s.value("k", c.ts()), "1");

    // The store has seen the time advance, and admits a read on a wrong estimate.
    c.env.pass_ms(1);
    s.value("k", c.ts());
    c.env.clock.skip(std::time::Duration::from_secs(1));
    s.value("other", c.ts() + Timestamp::new(70, 0).0);
    let t = c.begin("k");
    let first = s.propose(t.one_phase(&[put("k", "2")]));
    c.until("it is applied", || s.records("k").len() == 2);
    let again = s.start(t.one_phase(&[put("k", "2")]));
    assert_eq!(s.value("k", c.ts()), "1");
    assert!(!first.is_finished() && !again.is_finished());
    c.env.pass_ms(70);
    assert_eq!(first.ok().one_pc_commit_ts, again.ok().one_pc_commit_ts);
    assert_eq!(s.value("k", c.ts()), "2");
}

#[test]
fn a_commit_that_is_applied_while_placement_is_down_gets_no_error() {
    let (c, s) = Stores::one();
    s.ok(c.begin("k").one_phase(&[put("k", "1")]));
    let t = c.begin("k");
    c.env.placement_is_down.store(true, SeqCst);
    let commit = s.start(t.one_phase(&[put("k", "2")]));
    c.until("it is applied", || s.records("k").len() == 2);
    assert!(!commit.is_finished());
    c.env.placement_is_down.store(false, SeqCst);
    assert!(commit.ok().one_pc_commit_ts > t.start);
}
