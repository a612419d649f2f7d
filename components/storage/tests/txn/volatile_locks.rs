//! Pessimistic locks that are only in their leader's memory.

use crate::harness::*;

fn enable(c: &Stores, stores: u64) {
    (1..=stores).for_each(|store| drop(c.storage(store).with_volatile_locks(true)));
}

/// The request as client-go and Esker's client send it.
fn tolerant(request: PessimisticLockRequest) -> PessimisticLockRequest {
    PessimisticLockRequest { min_commit_ts: request.for_update_ts + 1, ..request }
}

#[test]
fn a_lock_excludes_others_and_is_released_without_an_entry() {
    let (c, s) = Stores::one();
    enable(&c, 1);
    let (t, other) = (c.pessimistic("a"), c.pessimistic("a"));
    s.idle(tolerant(t.lock(&["a", "b"])));
    s.fails(tolerant(other.lock(&["b"])), "locked");
    s.fails(c.begin("b").prewrite(&[put("b", "1")]), "locked");
    let waiting = s.queue(tolerant(other.wait_for("a")));
    let last = s.last();
    s.ok(t.unlock(&["a", "b"]));
    waiting.ok();
    assert_eq!(s.last(), last);
    s.ok(other.one_phase(&[put("a", "other")]));
    assert_eq!((s.value("a", c.ts()), s.locked()), ("other".into(), String::new()));
}

#[test]
fn a_prewritten_lock_takes_the_place_of_the_one_in_memory() {
    let (c, s) = Stores::one();
    enable(&c, 1);
    let t = c.pessimistic("a");
    s.idle(tolerant(t.lock(&["a"])));
    s.ok(t.prewrite(&[put("a", "1")]));
    s.ok(t.commit(&["a"], c.ts()));
    assert_eq!((s.value("a", c.ts()), s.locked()), ("1".into(), String::new()));
}

#[test]
fn a_lost_lock_fails_its_prewrite_also_where_the_leader_returns() {
    let changes: [fn(&Stores); 4] = [
        |c| drop(c.transfer("k", 2)),
        |c| drop([c.transfer("k", 2), c.transfer("k", 1)]),
        |c| drop(c.split("m")),
        |c| drop((c.split("m"), c.merge("m", "k"))),
    ];
    for change in changes {
        let (c, s) = Stores::three();
        enable(&c, 3);
        let t = c.pessimistic("k");
        s.idle(tolerant(t.lock(&["k"])));
        change(&c);
        c.put("k", "other");
        c.at("k").aborts(t.one_phase(&[put("k", "late")]), "PessimisticLockNotFound");
        assert_eq!(c.at("k").value("k", c.ts()), "other");
    }
}

#[test]
fn a_heartbeat_and_a_scan_of_locks_move_a_lock_to_the_log() {
    let (c, s) = Stores::three();
    enable(&c, 3);
    let t = c.pessimistic("a");
    s.idle(tolerant(t.lock(&["a", "b"])));
    s.ok(t.heart_beat(2 * TTL));
    assert_eq!(c.stored(1, Cf::Lock).len(), 1);
    assert_eq!(s.locked(), "a b");
    c.transfer("a", 2).ok(t.one_phase(&[put("a", "1"), put("b", "1")]));
    assert_eq!(c.at("a").locked(), "");
}

#[test]
fn a_lock_is_in_the_log_by_default_and_for_a_client_that_locks_keys_again() {
    let (c, s) = Stores::one();
    s.ok(tolerant(c.pessimistic("a").lock(&["a"])));
    enable(&c, 1);
    s.ok(c.pessimistic("b").lock(&["b"]));
    assert_eq!(c.stored(1, Cf::Lock).len(), 2);
}
