//! Requests that wait for locks, and deadlocks.

use std::time::{Duration, Instant};

use crate::harness::*;

/// Three transactions, the oldest first, and the holder of the lock of "k".
fn contenders(c: &Stores) -> ([Txn; 3], Txn) {
    let (waiters, holder) = ([(); 3].map(|()| c.pessimistic("k")), c.pessimistic("k"));
    c.at("k").ok(holder.lock(&["k"]));
    (waiters, holder)
}

/// Asserts that waiters that arrive youngest first get the lock oldest first.
#[track_caller]
fn take_turns(s: &Endpoint, waiters: &[Txn], mut holder: Txn) {
    let mut queue: Vec<_> = waiters.iter().rev().map(|t| (t, s.queue(t.wait_for("k")))).collect();
    while let Some((t, request)) = queue.pop() {
        s.ok(holder.unlock(&["k"]));
        request.ok();
        let mut waits = s.waits();
        waits.sort_unstable_by(|one, other| other.cmp(one));
        assert_eq!(waits, queue.iter().map(|(next, _)| (next.start, t.start)).collect::<Vec<_>>());
        holder = t.clone();
    }
}

#[test]
fn the_oldest_waiter_gets_the_lock_first() {
    let (c, s) = Stores::one();
    let (waiters, holder) = contenders(&c);
    take_turns(&s, &waiters, holder);
}

#[test]
fn waiters_are_sent_on_by_a_transfer_and_by_a_split_and_keep_their_order() {
    let (c, _) = Stores::three();
    let (waiters, holder) = contenders(&c);
    let queue = || waiters.each_ref().map(|t| c.at("k").queue(t.wait_for("k")));
    let waiting = queue();
    c.transfer("k", 2);
    for request in waiting {
        assert_eq!(request.refused().not_leader.unwrap().leader.unwrap().store_id, 2);
    }
    let waiting = queue();
    let (left, right) = c.split("c");
    for request in waiting {
        let error = request.refused();
        assert!(error.epoch_not_match.is_some(), "{error:?}");
    }
    assert_eq!((left.on(1).waits(), left.on(2).waits()), (vec![], vec![]));
    take_turns(&right, &waiters, holder);
}

#[test]
fn every_end_of_a_lock_wakes_its_waiter() {
    let (c, s) = Stores::one();
    let endings: [&dyn Fn(&Txn); 5] = [
        &|t| drop(s.ok(t.rollback(&["k"]))),
        &|t| drop(s.ok(t.resolve(0))),
        &|t| drop(s.ok(t.status(MAX))),
        &|t| drop(s.ok(t.cleanup("k", 0))),
        &|t| drop(s.ok(t.secondaries(&["k"]))),
    ];
    for end in endings {
        let ([t, ..], holder) = contenders(&c);
        let (waiting, began) = (s.queue(t.wait_for("k")), Instant::now());
        end(&holder);
        waiting.ok();
        assert!(began.elapsed() < Duration::from_millis(900), "it has waited for its limit");
        s.ok(t.unlock(&["k"]));
    }
}

#[test]
fn a_repeated_request_does_not_wait_for_the_lock_that_the_first_one_has_got() {
    let (c, s) = Stores::one();
    let ([t, ..], holder) = contenders(&c);
    let (waiting, began) = ([(); 2].map(|()| s.start(t.wait_for("k"))), Instant::now());
    c.until("both wait", || s.waits().len() == 2);
    s.ok(holder.unlock(&["k"]));
    for request in waiting {
        request.ok();
    }
    assert!(began.elapsed() < Duration::from_millis(900), "one has waited for its limit");
}

#[test]
fn after_a_commit_the_waiters_hear_of_the_conflict_or_force_the_lock() {
    let (c, s) = Stores::one();
    let ([first, second, third], holder) = contenders(&c);
    let waiting = [first.wait_for("k"), second.force("k"), third.wait_for("k")];
    let [first, forced, last] = waiting.map(|request| s.queue(request));
    let commit_ts = s.ok(holder.one_phase(&[put("k", "1")])).one_pc_commit_ts;
    first.fails("conflict");
    assert_eq!(forced.ok().results[0].locked_with_conflict_ts, commit_ts);
    assert_eq!(s.waits(), [(third.start, second.start)]);
    s.ok(second.at(commit_ts).unlock(&["k"]));
    last.fails("conflict");
}

#[test]
fn a_deadlock_over_three_stores_has_one_victim() {
    let (c, _) = Stores::three();
    c.split("b");
    c.split("c");
    let keys = ["a", "b", "c"];
    let leaders = [0, 1, 2].map(|at| c.transfer(keys[at], at as u64 + 1));
    let txns = keys.map(|key| c.pessimistic(key));
    (0..3).for_each(|at| drop(leaders[at].ok(txns[at].lock(&[keys[at]]))));
    c.start_background_tasks();
    let [first, second] = [0, 1].map(|at| leaders[at + 1].queue(txns[at].wait_for(keys[at + 1])));
    let deadlock = leaders[0].start(txns[2].wait_for("a")).fails("deadlock").deadlock.unwrap();
    assert_eq!((deadlock.lock_ts, text(&deadlock.lock_key)), (txns[0].start, "a".into()));
    assert_eq!(deadlock.deadlock_key, "c");
    let chain: Vec<u64> = deadlock.wait_chain.iter().map(|wait| wait.txn).collect();
    assert_eq!(chain, txns.each_ref().map(|t| t.start));
    leaders[2].ok(txns[2].rollback(&["c"]));
    second.ok();
    leaders[1].ok(txns[1].rollback(&["b"]));
    first.ok();
}

#[test]
fn a_deadlock_that_nobody_can_see_ends_with_its_waits() {
    let (c, _) = Stores::three();
    c.split("m");
    let (a, z) = (c.transfer("a", 1), c.transfer("z", 2));
    let (one, other) = (c.pessimistic("a"), c.pessimistic("z"));
    a.ok(one.lock(&["a"]));
    z.ok(other.lock(&["z"]));
    c.env.spares_confirmations.store(true, std::sync::atomic::Ordering::SeqCst);
    c.env.partition(2);
    c.start_background_tasks();
    for waiting in [z.queue(one.wait_for("z")), a.queue(other.wait_for("a"))] {
        waiting.fails("locked");
    }
}

#[test]
fn a_read_for_update_of_tikv_client_keeps_its_place_when_the_holder_commits() {
    let (c, s) = Stores::one();
    let (s, (waiters, mut holder)) = (s.of_version_0_4(), contenders(&c));
    let read = |t: &Txn| PessimisticLockRequest { return_values: true, ..t.wait_for("k") };
    let (first, mut last_commit) = (holder.clone(), 0);
    let queue = waiters.each_ref().map(|t| (t, s.queue(read(t))));
    for (number, (t, request)) in queue.into_iter().enumerate() {
        let commit = s.ok(holder.one_phase(&[put("k", &number.to_string())])).one_pc_commit_ts;
        assert!(commit > last_commit);
        assert_eq!(request.ok().values, [number.to_string()]);
        (holder, last_commit) = (t.clone(), commit);
    }
    // The timestamp that the client knows releases the lock.
    s.ok(holder.unlock(&["k"]));
    assert_eq!(s.locked(), "");

    // A lock without a read may protect a value from the snapshot, so it conflicts. A late
    // duplicate gets no lock.
    s.fails(holder.lock(&["k"]), "conflict");
    s.aborts(read(&first), "has ended");
    c.env.pass_ms(TTL + 1);
    s.fails(read(&holder), "conflict");
}
