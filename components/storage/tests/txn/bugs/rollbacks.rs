//! Rollbacks that get lost, and rollbacks that corrupt a commit.

use crate::harness::*;

#[test]
fn tikv_7364_the_rollback_that_decided_a_transaction_is_not_collapsed() {
    let (c, s) = Stores::one();
    let t = c.pessimistic("p");
    assert_eq!(s.ok(t.status(c.ts())).action(), Action::LockNotExistRollback);
    s.ok(c.begin("x").rollback(&["p"]));
    // With this lock, the transaction would commit its primary although its other keys are rolled
    // back.
    s.aborts(t.lock(&["p"]), "is rolled back");

    // Repeat with a rollback that existed before anyone relied on it.
    let t = c.pessimistic("q");
    s.ok(t.rollback(&["q"]));
    assert_eq!(s.ok(t.status(c.ts())).action(), Action::NoAction);
    s.ok(c.begin("x").rollback(&["q"]));
    s.aborts(t.lock(&["q"]), "is rolled back");
}

#[test]
fn tikv_5575_the_rollback_of_a_primary_is_not_collapsed_and_that_of_a_secondary_is() {
    let (c, s) = Stores::one();
    let (t, later) = (c.pessimistic("p"), c.begin("x"));
    s.ok(t.lock(&["p", "s"]));
    s.ok(t.rollback(&["p", "s"]));
    s.ok(later.rollback(&["p", "s"]));
    s.aborts(t.lock(&["p"]), "is rolled back");
    assert_eq!(s.records("s"), [(Op::Rollback, later.start)]);
}

#[test]
fn tikv_8349_a_commit_keeps_the_rollback_that_has_its_timestamp() {
    let (c, s) = Stores::one();
    let (t, failed) = (c.begin("k"), c.pessimistic("k"));
    s.ok(t.prewrite(&[put("k", "1")]));
    s.ok(failed.status(c.ts()));
    s.ok(t.commit(&["k"], failed.start));
    assert_eq!(s.value("k", c.ts()), "1");
    s.aborts(failed.lock(&["k"]), "is rolled back");
    s.conflicts(failed.at(0).prewrite(&[put("k", "2")]), Reason::SelfRolledBack);
    assert_eq!(s.idle(t.status(c.ts())).commit_version, failed.start);
    assert_eq!(s.idle(failed.status(c.ts())).commit_version, 0);
}

#[test]
fn tikv_16634_a_rollback_keeps_the_commit_that_has_its_timestamp_and_time_goes_on() {
    let (c, s) = Stores::three();
    for (key, value) in [("short", "1".to_owned()), ("long", long("1"))] {
        let failed = Txn { start: c.put(key, &value), ..c.begin(key) };
        assert_eq!(s.ok(failed.status(c.ts())).action(), Action::LockNotExistRollback);
        assert_eq!(s.value(key, c.ts()), value);
        s.conflicts(failed.prewrite(&[put(key, "2")]), Reason::SelfRolledBack);
    }
    let now = c.ts();
    c.await_followers(&s);
    c.close(&[1, 2]);
    assert!(s.on(2).safe_ts() > now);
    assert_eq!(s.stale(2).value("short", now), "1");
}

#[test]
fn gc_fence_a_rollback_at_a_collected_commit_revives_no_value() {
    let (c, s) = Stores::three();
    let failed = Txn { start: c.put("k", "deleted"), ..c.begin("k") };
    let deleted = c.commit(&[op(Op::Del, "k")]);
    // The rollback has read the put, and is not yet applied when collection starts.
    c.env.hold(1);
    let rollback = s.propose(failed.status(c.ts()));
    c.env.set_safe_point(deleted);
    let collection = s.start(GcRequest { safe_point: deleted, context: None });
    s.value("k", c.ts());
    c.env.heal();
    rollback.ok();
    collection.ok();
    // Another rollback arrives after the collection.
    s.ok(failed.status(c.ts()));
    for store in 1..=3 {
        assert_eq!(s.replica(store).value("k", c.ts()), NONE);
    }
    assert_eq!(s.records("k"), [(Op::Rollback, failed.start)]);
}

#[test]
fn tikv_7989_a_read_jumps_over_the_rollbacks_of_a_contended_key() {
    for are_protected in [false, true] {
        let (c, s) = Stores::one();
        c.put("k", "1");
        let starts: Vec<u64> = (0..200)
            .map(|_| {
                let t = c.begin("k");
                if are_protected {
                    s.ok(t.status(c.ts()));
                } else {
                    s.ok(t.rollback(&["k"]));
                }
                t.start
            })
            .collect();
        // A reader that went through the records would fail at this one.
        let (_, oldest) = *s.records("k").iter().rev().nth(1).unwrap();
        let record =
            [&esker_model::memcomparable::encode(b"k")[..], &(!(oldest + 1)).to_be_bytes()];
        c.plant(&s, Cf::Write, record.concat().into(), bytes("unreadable"));
        for ts in [starts[100], c.ts()] {
            let (values, deleted) =
                esker_engine::counting_deleted(|| (s.value("k", ts), shown(&s.ok(scan(ts)).pairs)));
            assert_eq!(values, ("1".into(), "k=1".into()));
            assert!(deleted < 100, "{deleted} tombstones");
        }
    }
}

#[test]
fn no_rollback_hides_a_version_that_is_committed_later() {
    let (c, s) = Stores::one();
    let all_read = |value: &str| {
        assert_eq!(s.value("k", c.ts()), value);
        for reverse in [false, true] {
            let pairs = s.ok(ScanRequest { reverse, ..scan(c.ts()) }).pairs;
            assert_eq!(shown(&pairs), format!("k={value}"));
        }
    };
    s.ok(c.begin("k").one_phase(&[put("k", "old")]));
    // The lock is older than the rollback, and so is its commit timestamp.
    let (t, commit_ts) = (c.begin("k"), c.ts());
    s.ok(t.prewrite(&[put("k", "locked before")]));
    s.ok(c.begin("k").rollback(&["k"]));
    s.ok(t.commit(&["k"], commit_ts));
    s.ok(c.begin("k").rollback(&["k"]));
    all_read("locked before");

    // A pessimistic transaction passes the rollback, and the store computes its timestamp.
    let t = c.pessimistic("k");
    s.ok(c.begin("k").rollback(&["k"]));
    s.ok(t.lock(&["k"]));
    s.ok(t.one_phase(&[put("k", "locked after")]));
    all_read("locked after");

    // The rollback is ahead of placement.
    let t = c.pessimistic("k");
    s.ok(Txn { start: c.ts() + 1_000, ..c.begin("k") }.rollback(&["k"]));
    s.ok(t.lock(&["k"]));
    s.ok(t.prewrite(&[put("k", "below")]));
    s.ok(t.commit(&["k"], c.ts()));
    c.env.pass_ms(1);
    all_read("below");
}
