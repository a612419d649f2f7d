//! Stale, leftover and lost pessimistic locks, and deadlock detection.

use std::sync::atomic::Ordering::SeqCst;
use std::time::Instant;

use crate::harness::*;

#[test]
fn tidb_42937_an_abandoned_primary_decides_nothing() {
    let (c, s) = Stores::one();
    let before = c.pessimistic("old");
    s.ok(before.lock(&["left"]));
    // The statement has failed, and the transaction goes on with another primary.
    let t = before.with_primary("new").at(c.ts());
    s.ok(t.lock(&["new", "old"]));
    s.ok(t.prewrite(&[put("new", "1"), put("old", "1")]));
    let commit_ts = s.ok(t.commit(&["new"], c.ts())).commit_version;

    let asked = CheckTxnStatusRequest { resolving_pessimistic_lock: true, ..before.status(MAX) };
    let mismatch = s.fails(asked, "primary_mismatch").primary_mismatch.unwrap();
    assert_eq!(mismatch.lock_info.unwrap().primary_lock, "new");
    s.ok(t.commit(&["old"], commit_ts));
    assert_eq!(shown(&s.ok(scan(c.ts())).pairs), "new=1 old=1");
}

#[test]
fn tidb_43243_an_abandoned_primary_decides_nothing_when_gc_resolves_locks() {
    let (c, s) = Stores::one();
    let before = c.pessimistic("old");
    s.ok(before.lock(&["left"]));
    let t = before.with_primary("new").at(c.ts());
    s.ok(t.lock(&["new", "old"]));
    s.ok(t.prewrite(&[put("new", "1"), put("old", "1")]));
    let status = s.ok(t.commit(&["new"], c.ts())).commit_version;

    // The collector meets the leftover lock first.
    assert_eq!(s.locks()[0].primary_lock, "old");
    s.fails(before.status(MAX), "primary_mismatch");
    assert_eq!(s.ok(t.status(MAX)).commit_version, status);
    s.ok(ResolveLockRequest {
        txn_infos: vec![TxnInfo { txn: t.start, status }],
        ..Default::default()
    });
    assert_eq!((s.locked(), s.records("left")), (String::new(), vec![]));
    assert_eq!(shown(&s.ok(scan(c.ts())).pairs), "new=1 old=1");
}

#[test]
fn tidb_43540_a_forced_lock_that_comes_after_its_commit_is_refused() {
    let (c, s) = Stores::one();
    let t = c.pessimistic("k");
    s.ok(t.force("k"));
    s.ok(t.prewrite(&[put("k", "1")]));
    let commit_ts = s.ok(t.commit(&["k"], c.ts())).commit_version;
    s.fails(t.force("k"), "conflict");
    assert_eq!(s.idle(t.status(MAX)).commit_version, commit_ts);
}

#[test]
fn tikv_14557_a_pessimistic_lock_is_not_committed_over_anothers_version() {
    let (c, s) = Stores::one();
    let t = c.pessimistic("p");
    // Computed commit timestamps are not unique: both transactions have this one.
    let commit_ts = c.put("k", "other");
    s.ok(t.at(c.ts()).lock(&["k"]));
    s.ok(t.resolve(commit_ts));
    assert_eq!((s.locked(), s.value("k", c.ts())), (String::new(), "other".into()));
}

#[test]
fn tidb_40114_a_lock_that_is_left_over_does_not_stand_for_a_check_of_uniqueness() {
    let (c, s) = Stores::one();
    let t = c.pessimistic("unique");
    c.put("unique", "other");
    let t = t.at(c.ts());
    s.ok(t.lock(&["unique"]));
    let lazy = t.prewrite_by(PessimisticAction::DoConstraintCheck, &[put("unique", "own")]);
    s.conflicts(lazy, Reason::LazyUniquenessCheck);
}

#[test]
fn tikv_7980_a_transaction_whose_lock_was_lost_aborts() {
    let (c, s) = Stores::one();
    let t = c.pessimistic("a");
    s.ok(t.lock(&["a", "b"]));
    s.ok(t.unlock(&["a", "b"]));
    c.put("a", "other");
    s.aborts(t.prewrite(&[put("a", "own")]), "PessimisticLockNotFound");
    // The prewrite fails even if a later statement has a timestamp after that write.
    s.aborts(t.at(c.ts()).prewrite(&[put("a", "own")]), "PessimisticLockNotFound");
    // It also fails if nobody has written the key, because whoever removed the lock may have rolled
    // back other keys.
    s.aborts(t.prewrite(&[put("b", "own")]), "PessimisticLockNotFound");
}

#[test]
fn rfcs_77_no_lock_is_lost_by_a_transfer_a_split_a_merge_or_a_restart() {
    let (c, s) = Stores::three();
    let (t, other) = (c.pessimistic("a"), c.pessimistic("a"));
    s.ok(t.lock(&["a", "z"]));
    let both_hold = || {
        for key in ["a", "z"] {
            c.at(key).start(other.lock(&[key])).fails("locked");
        }
    };
    c.transfer("a", 2);
    both_hold();
    c.split("m");
    both_hold();
    c.merge("a", "z");
    both_hold();
    (1..=3).for_each(|store| c.kill(store));
    (1..=3).for_each(|store| c.restart(store));
    c.elect();
    both_hold();
    c.at("a").ok(t.prewrite(&[put("a", "1"), put("z", "1")]));
}

#[test]
fn tikv_19864_an_older_request_does_not_take_the_place_of_a_newer_lock() {
    let (c, s) = Stores::one();
    let old = c.pessimistic("k");
    let new = old.at(c.ts());
    s.ok(new.lock(&["k"]));
    s.idle(old.lock(&["k"]));
    s.idle(old.unlock(&["k"]));
    assert_eq!(s.locks()[0].lock_for_update_ts, new.for_update);
}

#[test]
fn tikv_6126_deadlocks_are_found_wherever_the_first_region_has_gone() {
    let (c, _) = Stores::three();
    c.split("m");
    c.start_background_tasks();
    let is_found = || {
        let (one, other, a, z) = (c.pessimistic("a"), c.pessimistic("z"), c.at("a"), c.at("z"));
        a.ok(one.lock(&["a"]));
        z.ok(other.lock(&["z"]));
        let first = z.queue(one.wait_for("z"));
        a.start(other.wait_for("a")).fails("deadlock");
        z.ok(other.unlock(&["z"]));
        first.ok();
        a.ok(one.unlock(&["a"]));
        z.ok(one.unlock(&["z"]));
    };
    is_found();
    c.transfer("a", 2);
    is_found();
    c.split("0");
    c.transfer("", 3);
    is_found();
    c.merge("", "a");
    is_found();
}

#[test]
fn tikv_19846_the_messages_about_waits_do_not_grow_with_the_waiters() {
    const WAITERS: usize = 2_000;
    let (c, s) = Stores::three();
    s.ok(c.pessimistic("k").lock(&["k"]));
    c.start_background_tasks();
    let began = Instant::now();
    let brief = |_| {
        s.start(PessimisticLockRequest { wait_timeout: 300, ..c.pessimistic("k").wait_for("k") })
    };
    for waiter in (0..WAITERS).map(brief).collect::<Vec<_>>() {
        waiter.fails("locked");
    }
    // Two stores are asked every 20 ms, and two ask for closed timestamps once a second.
    let (asked, ms) = (c.env.asked.load(SeqCst), began.elapsed().as_millis() as u64);
    assert!(asked <= 2 * (ms / 20 + 1) + 2 * (ms / 1_000 + 1), "{asked} in {ms} ms");
    assert_eq!(s.waits(), []);
}
