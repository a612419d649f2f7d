//! Range locks: whom they block, and how they end.

use esker_model::{Timestamp, anchor};

use super::*;

/// A request for a range lock that does not wait.
fn lock_range(t: &Txn, range: &str) -> PessimisticLockRequest {
    PessimisticLockRequest { ranges: vec![ranged(Op::Lock, range)], ..t.lock(&[]) }
}

fn wait_for_range(t: &Txn, range: &str) -> PessimisticLockRequest {
    PessimisticLockRequest { wait_timeout: 0, ..lock_range(t, range) }
}

#[test]
fn the_lock_of_a_deletion_looks_like_a_lock_on_each_of_its_keys() {
    let (c, s) = Stores::one();
    fill(&c, "a c x");
    let t = prewrite_deletion(&c, "b..e");
    let lock = s.fails(get("d", c.ts()), "locked").locked.unwrap();
    assert_eq!((&lock.key[..], lock.lock_version, lock.lock_type()), (&b"d"[..], t.start, Op::Del));
    assert_eq!(shown(&s.ok(batch_get(&["a", "c"], c.ts())).pairs), "a=1 c:locked");
    s.fails(scan(c.ts()), "locked");
    s.fails(c.begin("c").prewrite(&[put("c", "2")]), "locked");
    s.fails(c.pessimistic("d").lock(&["d"]), "locked");
    s.fails(deleting("d..z", c.begin("z").prewrite(&[])), "locked");
    for read in ["c", "a..c"] {
        s.fails(c.begin("x").validate(&[read], c.ts()), "locked");
        s.ok(t.validate(&[read], c.ts()));
    }
    assert_eq!(s.locks()[1].range_end, Some(bytes("e")));

    assert_eq!(rows(&s, t.start - 1), "a=1 c=1 x=1");
    assert_eq!(shown(&s.ok(ScanRequest { limit: 1, ..scan(c.ts()) }).pairs), "a=1");
    let pushed = s.with(|context| context.resolved_locks = vec![t.start]);
    assert_eq!(rows(&pushed, c.ts()), "a=1 c=1 x=1");

    // Its transaction's requests for single keys leave it alone.
    s.ok(t.rollback(&["0", "c"]));
    assert_eq!(s.locked(), "b");
    s.ok(ResolveLockRequest { keys: keys(&["d"]), ..t.resolve(0) });
    assert_eq!((s.locked(), rows(&s, c.ts())), (String::new(), "a=1 c=1 x=1".into()));
}

#[test]
fn a_deletion_waits_for_every_lock_in_its_range_but_for_anchors() {
    let (c, s) = Stores::one();
    drop(c.storage(1).with_volatile_locks(true));
    let (writer, locker, producer) = (c.begin("b"), c.pessimistic("c"), c.begin(""));
    s.ok(writer.prewrite(&[put("b", "1")]));
    s.idle(PessimisticLockRequest { min_commit_ts: locker.start + 1, ..locker.lock(&["c"]) });
    let key = anchor::key(b"d", Timestamp(producer.start));
    let producer = Txn { primary: key.clone(), ..producer };
    let anchored = producer.prewrite(&[Mutation { key, ..op(Op::Lock, "") }]);
    s.ok(anchored);
    let deletion = deleting("a..z", c.begin("0").prewrite(&[]));
    let errors = s.send(deletion.clone()).errors;
    let blockers: Vec<_> = errors.iter().map(|it| text(&it.locked.as_ref().unwrap().key)).collect();
    assert_eq!(blockers, ["b", "c"]);
    s.ok(writer.rollback(&["b"]));
    s.ok(locker.unlock(&["c"]));
    s.ok(deletion);
}

#[test]
fn an_anchor_conflicts_with_no_deletion_of_its_range() {
    let (c, s) = Stores::one();
    let t = c.begin("");
    let key = anchor::key(b"q/", Timestamp(t.start));
    delete(&c, "q..r");
    prewrite_deletion(&c, "q..r");
    s.ok(Txn { primary: key.clone(), ..t }.prewrite(&[Mutation { key, ..op(Op::Lock, "") }]));
}

#[test]
fn a_pessimistic_range_lock_keeps_out_writers_and_leaves_nothing() {
    let (c, s) = Stores::one();
    fill(&c, "b");
    let (t, other) = (c.pessimistic("0"), c.pessimistic("c"));
    s.ok(t.lock(&["0"]));
    s.ok(lock_range(&t, "a..e"));
    s.idle(lock_range(&t, "b..c"));
    assert_eq!(rows(&s, c.ts()), "b=1");
    s.fails(c.begin("c").one_phase(&[put("c", "1")]), "locked");
    s.fails(lock_range(&other, "d..z"), "locked");
    let waiting = s.queue(other.wait_for("c"));
    s.ok(t.lock(&["b"]));
    let ranges = vec![ranged(Op::Lock, "a..e")];
    s.ok(PrewriteRequest { ranges, ..t.one_phase(&[op(Op::Lock, "0"), put("b", "2")]) });
    waiting.ok();
    assert_eq!((s.locked(), rows(&s, c.ts())), ("c".into(), "b=2".into()));
    assert_eq!(c.stored(1, Cf::RangeTombstone).len(), 0);
}

#[test]
fn a_range_is_locked_first_and_then_waits_for_the_writers_in_it() {
    let (c, s) = Stores::one();
    let (writer, t) = (c.pessimistic("b"), c.pessimistic("0"));
    s.ok(writer.lock(&["b"]));
    let waiting = s.queue(wait_for_range(&t, "a..e"));
    assert_eq!(s.waits(), [(t.start, writer.start)]);
    s.start(c.begin("c").prewrite(&[put("c", "1")])).fails("locked");
    s.ok(writer.one_phase(&[put("b", "1")]));
    waiting.ok();
    assert_eq!(s.locks()[0].lock_type(), Op::PessimisticLock);
    // This is how client-go removes an abandoned pessimistic lock that it has met.
    s.ok(t.unlock(&["c"]));
    assert_eq!(s.locked(), "");
}

#[test]
fn a_cycle_through_a_range_lock_is_a_deadlock_also_if_both_wait_at_one_key() {
    for wants_range in [false, true] {
        let (c, s) = Stores::one();
        c.start_background_tasks();
        let (writer, t) = (c.pessimistic("b"), c.pessimistic("0"));
        s.ok(writer.lock(&["b"]));
        let for_writer = s.queue(wait_for_range(&t, "a..e"));
        let wanted =
            if wants_range { wait_for_range(&writer, "b..c") } else { writer.wait_for("c") };
        let for_range = s.start(wanted);
        c.until("one has failed", || for_writer.is_finished() || for_range.is_finished());
        let failed = if for_writer.is_finished() { for_writer } else { for_range };
        failed.fails("deadlock");
    }
}

#[test]
fn the_oldest_waiter_gets_a_range_next_and_its_holder_waits_for_none_of_them() {
    let (c, s) = Stores::one();
    let (old, young, t) = (c.pessimistic("0"), c.pessimistic("1"), c.pessimistic("2"));
    s.ok(lock_range(&t, "a..e"));
    let second = s.queue(wait_for_range(&young, "a..e"));
    let first = s.queue(wait_for_range(&old, "a..e"));
    s.ok(t.wait_for("a"));
    // A new lock on their key wakes both waiters, which find the range still locked.
    c.until("both wait again", || s.waits().len() == 2);
    s.ok(t.resolve(0));
    first.ok();
    s.ok(old.resolve(0));
    second.ok();
}

#[test]
fn a_deletion_replaces_a_part_of_its_own_pessimistic_lock() {
    let (c, s) = Stores::one();
    fill(&c, "a c e");
    let t = c.pessimistic("0");
    s.ok(lock_range(&t, "a..z"));
    s.ok(deleting("b..d", t.prewrite(&[])));
    s.idle(lock_range(&t, "a..z"));
    let kinds: Vec<_> = s.locks().iter().map(LockInfo::lock_type).collect();
    assert_eq!(kinds, [Op::PessimisticLock, Op::Del, Op::PessimisticLock]);
    s.ok(end_ranges(&t, c.ts()));
    assert_eq!((s.locked(), rows(&s, c.ts())), (String::new(), "a=1 e=1".into()));
}
