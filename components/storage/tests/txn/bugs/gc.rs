//! Garbage collection, the engine, and lost updates.

use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use esker_model::memcomparable;
use tokio::sync::oneshot;

use crate::harness::*;

#[test]
fn tikv_8339_a_delete_goes_after_all_that_it_hides() {
    let (c, s) = Stores::one();
    // This many versions of such a long key take several commands.
    let key = "k".repeat(8_000);
    for _ in 0..50 {
        c.put(&key, "deleted");
    }
    let (deleted, before) = (c.commit(&[op(Op::Del, &key)]), s.last());
    c.env.set_safe_point(deleted);
    let collection = s.start(GcRequest { safe_point: deleted, context: None });
    while !collection.is_finished() {
        assert_eq!(s.value(&key, deleted), NONE);
    }
    collection.ok();
    assert!(s.last().0 > before.0 + 2);
    assert_eq!(s.records(&key), []);
}

#[test]
fn tikv_19891_a_lock_beside_its_own_commit_costs_no_value_and_can_be_resolved() {
    let (c, s) = Stores::one();
    let t = c.begin("k");
    s.ok(t.prewrite(&[put("k", &long("1"))]));
    let commit_ts = c.with_lock_back("k", || s.ok(t.commit(&["k"], c.ts())).commit_version);

    s.aborts(t.rollback(&["k"]), "is committed");
    s.aborts(t.resolve(0), "is committed");
    assert_eq!(s.idle(t.status(MAX)).commit_version, commit_ts);
    s.ok(t.resolve(commit_ts));
    assert_eq!((s.value("k", c.ts()), s.records("k")), (long("1"), vec![(Op::Put, commit_ts)]));
}

#[test]
fn tikv_17018_no_view_has_a_commit_and_still_its_lock() {
    let (c, s) = Stores::one();
    for _ in 0..100 {
        let t = c.begin("k");
        s.ok(t.prewrite(&[put("k", "1")]));
        let commit = s.start(t.commit(&["k"], c.ts()));
        while !commit.is_finished() {
            let seen = s.show("k");
            let is_committed = seen.writes.first().is_some_and(|write| write.start_ts == t.start);
            assert_ne!(is_committed, seen.lock.is_some());
        }
        commit.ok();
    }
}

#[test]
fn tikv_17127_a_replica_that_is_filled_by_a_snapshot_has_the_locks_and_the_safe_point_of_now() {
    let (c, s) = Stores::with(3, |config| {
        (config.log_gc_threshold, config.log_gc_max_lag) = (2, 4);
        config.log_gc_interval = Duration::from_millis(10);
        config.flush_after = Duration::ZERO;
    });
    let (old, t) = (c.put("a", "0"), c.begin("a"));
    s.ok(t.prewrite(&[put("a", &long("1"))]));
    assert_eq!(s.replica(3).value("a", old), "0");
    c.env.partition(3);
    let commit_ts = s.ok(t.commit(&["a"], c.ts())).commit_version;
    c.collect("a", commit_ts);
    s.ok(c.begin("b").prewrite(&[put("b", "1")]));
    c.until("the log is too short for store 3", || {
        c.put("c", "1");
        s.status().unwrap().first.0 > s.on(3).last().0 + 4
    });
    c.env.heal();
    c.await_followers(&s);
    assert!(c.env.snapshots.load(SeqCst) > 0);
    assert_eq!(c.stored(3, Cf::Lock), [memcomparable::encode(b"b")]);
    assert_eq!(s.replica(3).value("a", c.ts()), long("1"));
    assert!(s.replica(3).start(get("a", old)).fails("abort").abort.contains("too old"));
}

#[test]
fn tikv_10552_of_two_updates_of_one_version_one_fails() {
    let (c, s) = Stores::three();
    let [first, second, third] = [(); 3].map(|()| c.begin("k"));
    c.env.hold(1);
    let proposed = s.propose(first.one_phase(&[put("k", "first")]));
    let behind = s.start(second.one_phase(&[put("k", "second")]));
    s.value("other", c.ts());
    c.env.heal();
    proposed.ok();
    behind.fails("conflict");
    s.conflicts(third.prewrite(&[put("k", "third")]), Reason::Optimistic);
}

#[test]
fn tikv_10468_what_was_decided_before_another_store_led_is_not_written_afterwards() {
    let (c, s) = Stores::three();
    let t = c.begin("list");
    assert_eq!(s.value("list", t.start), NONE);
    // The request has taken its view, and waits for placement.
    let (sender, delay) = oneshot::channel();
    *c.env.delay.lock() = Some(delay);
    let append = s.start(t.one_phase(&[put("list", "first")]));
    c.until("it asks", || c.env.delay.lock().is_none());
    c.transfer("list", 2);
    c.put("list", "second");
    c.transfer("list", 1);
    drop(sender);
    append.refused();
    assert_eq!(s.records("list").len(), 1);
}

#[test]
fn tidb_58441_a_deposed_leader_writes_nothing_of_what_it_has_proposed_and_holds_nothing() {
    let (c, s) = Stores::three();
    let t = c.begin("list");
    c.env.partition(1);
    let append = s.propose(t.one_phase(&[put("list", "first")]));
    c.elect();
    c.put("list", "second");
    c.env.heal();
    append.refused();
    let s = c.transfer("list", 1);
    assert_eq!(s.value("list", c.ts()), "second");
    s.conflicts(t.one_phase(&[put("list", "first")]), Reason::Optimistic);
}
