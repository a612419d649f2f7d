//! `add`, `min` and `max`: shared locks, their folding into versions, and the batches of a counter.

mod batches;
mod model;
mod readers;

use crate::harness::*;

fn operand(kind: Op, key: &str, number: i64) -> Mutation {
    Mutation { value: bytes(&number.to_string()), ..op(kind, key) }
}

fn add(key: &str, number: i64) -> Mutation {
    operand(Op::Add, key, number)
}

/// Commits one mutation in one phase, and returns the commit timestamp.
#[track_caller]
fn apply(c: &Stores, mutation: Mutation) -> u64 {
    let key = text(&mutation.key);
    c.at(&key).ok(c.begin(&key).one_phase(&[mutation])).one_pc_commit_ts
}

/// A transaction whose two-phase lock with this operand is on its primary.
#[track_caller]
fn undecided(c: &Stores, mutation: Mutation) -> Txn {
    let (key, t) = (text(&mutation.key), c.begin(&text(&mutation.key)));
    c.at(&key).ok(t.prewrite(&[mutation]));
    t
}

/// The commit timestamps and values of a key's puts, the oldest first.
#[track_caller]
fn versions(s: &Endpoint, key: &str) -> Vec<(u64, String)> {
    let writes = s.show(key).writes;
    let puts = writes.iter().rev().filter(|write| write.r#type() == Op::Put);
    puts.map(|put| (put.commit_ts, text(&put.short_value))).collect()
}

#[test]
fn operands_of_overlapping_transactions_do_not_conflict() {
    let (c, s) = Stores::one();
    let steps = [(Op::Max, 5, "5"), (Op::Add, -7, "-2"), (Op::Max, 3, "3"), (Op::Min, 1, "1")];
    let txns = steps.map(|_| c.begin("k"));
    for (t, (kind, number, value)) in txns.iter().rev().zip(steps) {
        let commit_ts = s.ok(t.one_phase(&[operand(kind, "k", number)])).one_pc_commit_ts;
        assert_eq!(versions(&s, "k").last(), Some(&(commit_ts, value.to_owned())));
    }
    assert_eq!(s.locked(), "");
}

#[test]
fn several_operands_on_one_key_apply_in_order() {
    let (c, s) = Stores::one();
    c.put("k", "2");
    let later_operands = vec![Operand { op: Op::Max.into(), value: 0 }];
    apply(&c, Mutation { later_operands, ..add("k", -5) });
    assert_eq!(s.value("k", c.ts()), "0");
}

#[test]
fn operands_become_versions_in_commit_order_whatever_the_order_of_their_requests() {
    let (c, s) = Stores::one();
    let [first, second, third] =
        [add("k", 10), operand(Op::Min, "k", 4), add("k", 1)].map(|it| undecided(&c, it));
    let [at_first, at_second, at_third] = [(); 3].map(|()| c.ts());
    s.ok(third.commit(&["k"], at_third));
    s.ok(second.resolve(at_second));
    assert_eq!((versions(&s, "k"), s.locks().len()), (vec![], 1));
    assert_eq!(s.idle(third.status(c.ts())).commit_version, at_third);
    s.ok(first.commit(&["k"], at_first));
    let expected = [(at_first, "10".into()), (at_second, "4".into()), (at_third, "5".into())];
    assert_eq!((versions(&s, "k"), s.locked()), (expected.into(), String::new()));
}

#[test]
fn transactions_with_one_commit_timestamp_share_a_version_and_each_is_known_as_committed() {
    let (c, s) = Stores::one();
    let txns = [add("k", 10), operand(Op::Min, "k", 4), add("k", 1)].map(|it| undecided(&c, it));
    let commit_ts = c.ts();
    txns.iter().rev().for_each(|t| drop(s.ok(t.commit(&["k"], commit_ts))));
    assert_eq!(versions(&s, "k"), [(commit_ts, "5".to_owned())]);
    // The rollback of a transaction that started at that timestamp rewrites the version.
    let overlapped = Txn { start: commit_ts, ..txns[0].clone() };
    s.ok(overlapped.rollback(&["k"]));
    s.conflicts(overlapped.one_phase(&[add("k", 1)]), Reason::SelfRolledBack);
    for t in &txns {
        assert_eq!(s.idle(t.secondaries(&["k"])).commit_ts, commit_ts);
        assert_eq!(s.idle(t.prewrite(&[add("k", 1)])).min_commit_ts, commit_ts);
        s.aborts(t.rollback(&["k"]), "is committed");
    }
    assert_eq!(s.value("k", c.ts()), "5");
}

#[test]
fn a_version_keeps_the_rollback_at_its_timestamp() {
    let (c, s) = Stores::one();
    let [early, late] = [add("k", 1), add("k", 2)].map(|it| undecided(&c, it));
    let blocker = undecided(&c, add("k", 4));
    s.ok(early.commit(&["k"], blocker.start));
    // One request rolls the last entry back, and so folds a version at that rollback's timestamp.
    let txn_infos = [&late, &blocker].map(|t| TxnInfo { txn: t.start, status: 0 }).into();
    s.ok(ResolveLockRequest { txn_infos, ..Default::default() });
    assert_eq!(versions(&s, "k"), [(blocker.start, "1".to_owned())]);
    s.conflicts(blocker.prewrite(&[add("k", 4)]), Reason::SelfRolledBack);
}

#[test]
fn a_repeated_one_phase_commit_adds_once_also_at_another_leader_and_after_a_split() {
    let (c, s) = Stores::three();
    let (blocker, t) = (undecided(&c, add("k", 100)), c.begin("k"));
    let request = t.one_phase(&[add("k", 1)]);
    let commit_ts = s.ok(request.clone()).one_pc_commit_ts;
    let repeat = || assert_eq!(c.at("k").idle(request.clone()).one_pc_commit_ts, commit_ts);
    repeat();
    c.transfer("k", 2);
    repeat();
    c.at("k").ok(blocker.rollback(&["k"]));
    apply(&c, add("k", 10));
    c.split("c");
    repeat();
    assert_eq!(c.at("k").value("k", c.ts()), "11");

    c.collect("k", c.ts());
    c.at("k").aborts(request, "too old");
    assert_eq!(c.at("k").value("k", c.ts()), "11");
}

#[test]
fn a_late_prewrite_fails_after_its_rollback_although_others_have_followed() {
    let (c, s) = Stores::one();
    let txns = [(); 3].map(|()| c.begin("p"));
    for t in &txns {
        s.ok(t.prewrite(&[add("k", 1)]));
        s.ok(t.resolve(0));
    }
    apply(&c, add("k", 5));
    for t in &txns {
        s.conflicts(t.prewrite(&[add("k", 1)]), Reason::SelfRolledBack);
    }
    assert_eq!(s.value("k", c.ts()), "5");
}

#[test]
fn each_entry_of_a_shared_lock_lives_and_ends_by_itself() {
    let (c, s) = Stores::one();
    let [dead, alive] = [add("k", 1), add("k", 2)].map(|it| undecided(&c, it));
    assert_eq!(s.ok(alive.heart_beat(10 * TTL)).lock_ttl, 10 * TTL);
    c.env.pass_ms(TTL + 1);
    assert_eq!(s.ok(alive.status(c.ts())).action(), Action::MinCommitTsPushed);
    // Garbage collection continues after the last key of a page, so a page has all of its locks.
    let page = ScanLockRequest { max_version: c.ts(), limit: 1, ..Default::default() };
    let holders: Vec<u64> = s.ok(page).locks.iter().map(|lock| lock.lock_version).collect();
    assert_eq!(holders, [dead.start, alive.start]);
    assert_eq!(s.ok(dead.status(c.ts())).action(), Action::TtlExpireRollback);
    s.fails(dead.commit(&["k"], c.ts()), "txn_lock_not_found");
    s.ok(alive.commit(&["k"], c.ts()));
    assert_eq!((s.value("k", c.ts()), s.locked()), ("2".into(), String::new()));
}

#[test]
fn a_two_phase_operand_can_commit_at_the_next_timestamp_although_a_version_is_ahead() {
    let (c, s) = Stores::one();
    let t = c.begin("k");
    let ahead = c.ts() + 500;
    let other = undecided(&c, add("k", 1));
    s.ok(other.commit(&["k"], ahead));
    s.ok(t.prewrite(&[add("k", 2)]));
    let commit_ts = c.ts();
    s.ok(t.commit(&["k"], commit_ts));
    assert_eq!(versions(&s, "k"), [(ahead, "1".into()), (commit_ts, "3".into())]);
}

#[test]
fn a_value_that_is_no_integer_is_refused_and_nothing_is_written() {
    let (c, s) = Stores::one();
    for value in ["", "seven", "1.5", " 1", "9223372036854775808", &long("1")] {
        c.put("k", value);
        let request = c.begin("a").one_phase(&[put("a", "1"), add("k", 1)]);
        assert_eq!(s.fails(request, "not_an_integer").not_an_integer.unwrap().key, "k");
        s.fails(c.begin("k").prewrite(&[operand(Op::Max, "k", 1)]), "not_an_integer");
    }
    c.commit(&[op(Op::Del, "k")]);
    apply(&c, add("k", 1));
    assert_eq!((s.value("a", c.ts()), s.value("k", c.ts())), (NONE.into(), "1".into()));
}

#[test]
fn malformed_operands_are_refused() {
    let (c, s) = Stores::one();
    let later = |op: Op, count| vec![Operand { op: op.into(), value: 1 }; count];
    for (mutation, words) in [
        (Mutation { value: bytes("one"), ..add("k", 1) }, "decimal"),
        (Mutation { later_operands: later(Op::Put, 1), ..add("k", 1) }, "not add, min or max"),
        (Mutation { later_operands: later(Op::Add, 1), ..put("k", "1") }, "not add, min or max"),
        (Mutation { later_operands: later(Op::Add, 16), ..add("k", 1) }, "more than 16"),
        (Mutation { ttl_ms: 5, ..add("k", 1) }, "time to live"),
    ] {
        s.aborts(c.begin("k").one_phase(&[mutation]), words);
    }
}

#[test]
fn an_overflow_is_refused_and_one_that_depends_on_undecided_operands_waits_for_them() {
    let (c, s) = Stores::one();
    for (limit, step) in [(i64::MAX, 1), (i64::MIN, -1)] {
        c.put("k", &(limit - 2 * step).to_string());
        let request = c.begin("a").one_phase(&[put("a", "1"), add("k", 3 * step)]);
        assert_eq!(s.fails(request, "overflow").overflow.unwrap().key, "k");
        let pending = undecided(&c, add("k", step));
        s.fails(c.begin("k").prewrite(&[add("k", 3 * step)]), "overflow");
        let depends = c.begin("k").one_phase(&[add("k", 2 * step)]);
        assert_eq!(s.fails(depends.clone(), "locked").locked.unwrap().lock_version, pending.start);
        s.ok(pending.rollback(&["k"]));
        s.ok(depends);
        assert_eq!(s.value("k", c.ts()), limit.to_string());
    }
    assert_eq!(s.value("a", c.ts()), NONE);
}

#[test]
fn a_full_shared_lock_makes_further_operands_wait_for_its_oldest_entry() {
    let (c, s) = Stores::one();
    // Long primaries fill the lock with few entries.
    let primary = "p".repeat(4_000);
    let txns = [(); 11].map(|()| c.begin(&primary));
    let (last, fitting) = txns.split_last().unwrap();
    fitting.iter().for_each(|t| drop(s.ok(t.prewrite(&[add("k", 1)]))));
    let error = s.fails(last.prewrite(&[add("k", 1)]), "locked");
    assert_eq!(error.locked.unwrap().lock_version, txns[0].start);
    s.ok(txns[0].resolve(0));
    s.ok(last.prewrite(&[add("k", 1)]));
}

#[test]
fn more_shared_locks_than_fit_into_an_entry_when_full_are_committed_in_parts() {
    let (c, s) = Stores::one();
    let (t, adds) = (c.begin("k0"), Vec::from_iter((0..200).map(|at| add(&format!("k{at}"), 1))));
    s.ok(t.prewrite(&adds));
    let (before, keys) = (s.last(), adds.into_iter().map(|mutation| mutation.key).collect());
    s.ok(CommitRequest { keys, ..t.commit(&[], c.ts()) });
    assert_eq!((s.last().0 - before.0, s.locked()), (2, String::new()));
    assert_eq!(s.ok(scan(c.ts())).pairs.len(), 200);
}

#[test]
fn other_writers_meet_a_shared_lock_as_an_ordinary_one_and_conflict_with_its_versions() {
    let (c, s) = Stores::one();
    let (writer, locker) = (c.begin("k"), c.pessimistic("k"));
    let [first, second] = [add("k", 1), add("k", 2)].map(|it| undecided(&c, it));
    for holder in [first, second] {
        let errors = [
            s.fails(writer.prewrite(&[put("k", "0")]), "locked"),
            s.fails(locker.lock(&["k"]), "locked"),
        ];
        for lock in errors.map(|error| error.locked.unwrap()) {
            assert_eq!((lock.lock_version, lock.lock_type()), (holder.start, Op::Put));
        }
        s.ok(holder.resolve(c.ts()));
    }
    s.conflicts(writer.prewrite(&[put("k", "0")]), Reason::Optimistic);
    s.conflicts(locker.lock(&["k"]), Reason::PessimisticRetry);
}

#[test]
fn an_operand_under_a_pessimistic_lock_keeps_other_operands_out() {
    let (c, s) = Stores::one();
    let (t, other) = (c.pessimistic("k"), c.begin("k"));
    s.ok(t.lock(&["k"]));
    s.ok(t.prewrite(&[add("k", 1)]));
    s.fails(other.one_phase(&[add("k", 10)]), "locked");
    s.ok(t.commit(&["k"], c.ts()));
    s.ok(other.one_phase(&[add("k", 10)]));
    // Without a lock on the key, a pessimistic transaction's operand is like any other.
    let (blind, _) = (c.pessimistic("k"), undecided(&c, add("k", 100)));
    apply(&c, add("k", 1_000));
    s.ok(blind.prewrite_by(PessimisticAction::DoConstraintCheck, &[add("k", 1)]));
    assert_eq!(s.locks().len(), 2);
}

#[test]
fn a_waiting_pessimistic_lock_goes_before_younger_adders() {
    let (c, s) = Stores::one();
    let (holder, locker) = (undecided(&c, add("k", 1)), c.pessimistic("k"));
    let (locking, adder) = (s.queue(locker.wait_for("k")), c.begin("k"));
    let adding = s.start(adder.one_phase(&[add("k", 10)]));
    c.until("the adder waits", || s.waits().contains(&(adder.start, holder.start)));
    s.ok(holder.rollback(&["k"]));
    locking.ok();
    s.ok(locker.one_phase(&[put("k", "5")]));
    adding.ok();
    assert_eq!(s.value("k", c.ts()), "15");
}

#[test]
fn an_adder_and_not_a_locker_is_the_victim_of_their_deadlock() {
    let (c, s) = Stores::one();
    c.start_background_tasks();
    let (locker, adder) = (c.pessimistic("a"), undecided(&c, add("z", 1)));
    s.ok(locker.lock(&["a"]));
    let adding = s.start(adder.prewrite(&[add("a", 1)]));
    c.until("the adder waits", || adding.is_finished() || !s.waits().is_empty());
    let locking = s.queue(locker.wait_for("z"));
    adding.fails("locked");
    s.ok(adder.resolve(0));
    locking.ok();
}

#[test]
fn a_counter_keeps_its_expiry_and_starts_again_once_it_has_expired() {
    let (c, s) = Stores::one();
    apply(&c, Mutation { ttl_ms: 1_000, ..put("k", "5") });
    apply(&c, Mutation { ttl_ms: 1_000, ..put("text", "five") });
    apply(&c, add("k", 1));
    let (late, before) = (undecided(&c, add("k", 10)), c.ts());
    c.env.pass_ms(1_000);
    let between = c.ts();
    s.ok(late.commit(&["k"], c.ts()));
    apply(&c, add("text", 2));
    c.env.pass_ms(1_000);
    assert_eq!([before, between, c.ts()].map(|ts| s.value("k", ts)), ["6", NONE, "10"]);
    assert_eq!(s.value("text", c.ts()), "2");
}

#[test]
fn a_range_deletion_waits_for_operands_and_resets_their_counter() {
    let (c, s) = Stores::one();
    let (early, holder, deleter) = (c.begin("k"), undecided(&c, add("k", 7)), c.begin("p"));
    let ranges =
        vec![RangeMutation { start_key: bytes("j"), end_key: bytes("l"), op: Op::Del.into() }];
    let deletion = PrewriteRequest { ranges, ..deleter.one_phase(&[op(Op::Lock, "p")]) };
    assert_eq!(s.fails(deletion.clone(), "locked").locked.unwrap().lock_version, holder.start);
    s.ok(holder.commit(&["k"], c.ts()));
    let deleted_at = s.ok(deletion).one_pc_commit_ts;
    assert!(s.ok(early.one_phase(&[add("k", 1)])).one_pc_commit_ts > deleted_at);
    assert_eq!(shown(&s.ok(scan(deleted_at)).pairs), "");
    assert_eq!(shown(&s.ok(scan(c.ts())).pairs), "k=1");
}

#[test]
fn a_range_lock_keeps_further_operands_out_of_a_shared_lock() {
    let (c, s) = Stores::one();
    let (holder, locker) = (undecided(&c, add("k", 7)), c.pessimistic("p"));
    let ranges =
        vec![RangeMutation { start_key: bytes("j"), end_key: bytes("l"), op: Op::Lock.into() }];
    let request = PessimisticLockRequest { ranges, ..locker.lock(&[]) };
    assert_eq!(s.start(request).fails("locked").locked.unwrap().lock_version, holder.start);
    let error = s.fails(c.begin("k").one_phase(&[add("k", 1)]), "locked");
    assert_eq!(error.locked.unwrap().lock_version, locker.start);
}
