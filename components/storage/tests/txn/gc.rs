//! Background removal of old versions and of expired raw values.

use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use crate::harness::*;

#[test]
fn every_replica_follows_placements_safe_point_and_keeps_what_can_be_read() {
    let (c, _) = Stores::three();
    c.split("m");
    c.transfer("z", 2);
    for key in ["a", "z"] {
        c.put(key, &long("1"));
        c.put(key, &long("2"));
        c.commit(&[op(Op::Lock, key)]);
        c.at(key).ok(c.begin(key).status(MAX));
    }
    let many: Vec<_> = (0..500).map(|number| put(&format!("gone{number}"), &long("1"))).collect();
    c.commit(&many);
    c.commit(&many.iter().map(|one| op(Op::Del, &text(&one.key))).collect::<Vec<_>>());
    let safe_point = c.ts();
    c.put("a", "3");
    c.env.set_safe_point(safe_point);
    c.start_background_tasks();
    let left = |store| (c.stored(store, Cf::Write).len(), c.stored(store, Cf::Value).len());
    c.until("it is collected", || (1..=3).all(|store| left(store) == (3, 2)));
    for key in ["a", "z"] {
        assert_eq!(c.at(key).value(key, safe_point), long("2"));
    }
    // Even without a write, a later safe point lets more be removed.
    c.env.set_safe_point(c.ts());
    c.until("it is collected again", || (1..=3).all(|store| left(store) == (2, 1)));
}

#[test]
fn nothing_is_read_below_the_safe_point_and_nothing_is_locked() {
    let (c, s) = Stores::one();
    let (old, t) = (c.put("k", "old"), c.pessimistic("l"));
    let new = c.put("k", "new");
    s.aborts(GcRequest { safe_point: new, context: None }, "move it at placement first");
    c.collect("k", new);
    s.aborts(get("k", old), "too old");
    s.aborts(batch_get(&["k"], new - 1), "too old");
    s.aborts(scan(old), "too old");
    s.aborts(t.lock(&["l"]), "too old");
    assert_eq!(s.value("k", new), "new");
}

#[test]
fn a_transaction_whose_rollback_is_collected_does_not_come_back() {
    let (c, s) = Stores::one();
    let t = c.begin("k");
    s.ok(t.status(MAX));
    c.collect("k", t.start);
    assert_eq!(s.records("k"), []);
    s.aborts(t.prewrite(&[put("k", "1")]), "too old");
}

#[test]
fn a_follower_that_has_not_heard_of_the_safe_point_refuses_what_its_log_has_collected() {
    let (c, s) = Stores::three();
    let (old, new) = (c.put("k", "old"), c.put("k", "new"));
    c.await_followers(&s);
    c.close(&[1, 2]);
    assert_eq!(s.replica(2).value("k", old), "old");
    c.collect("k", new);
    c.await_followers(&s);
    for follower in [s.replica(2), s.stale(2)] {
        follower.aborts(get("k", old), "too old");
    }

    // After a restart, the store serves no read until it has fetched the safe point.
    c.storage(2).store().engine().persist().unwrap();
    c.kill(2);
    c.restart(2);
    c.await_followers(&s);
    c.env.placement_is_down.store(true, SeqCst);
    s.replica(2).refuses(get("k", old));
    c.env.placement_is_down.store(false, SeqCst);
    s.replica(2).aborts(get("k", old), "too old");
}

#[test]
fn a_restarted_store_keeps_the_safe_point_that_placement_has_lost_and_reports_it() {
    let (c, _) = Stores::one();
    let (old, new) = (c.put("k", "old"), c.put("k", "new"));
    c.collect("k", new);
    c.storage(1).store().engine().persist().unwrap();
    c.kill(1);
    c.env.set_safe_point(0);
    c.restart(1);
    c.elect();
    c.at("k").aborts(get("k", old), "too old");
    c.start_background_tasks();
    c.until("placement has it again", || c.env.safe_point() == new);
}

#[test]
fn gc_times_out_on_a_region_without_a_quorum() {
    let (c, s) = Stores::three();
    c.put("k", "old");
    let safe_point = c.put("k", "new");
    c.env.set_safe_point(safe_point);
    // The store leads for longer than the test waits, so only the timeout can end its write.
    c.env.hold(1);
    let error = s.refuses(GcRequest { safe_point, context: None });
    assert!(error.undetermined_result.is_some(), "{error:?}");
    c.env.heal();
    c.collect("k", safe_point);
    assert_eq!(s.records("k"), [(Op::Put, safe_point)]);
}

#[test]
fn raw_values_leave_every_replica_when_their_time_is_over() {
    let (c, s) = Stores::three();
    let brief: Vec<_> =
        (0..600).map(|number| s.start(raw_put(&format!("brief{number}"), 2))).collect();
    brief.into_iter().for_each(|write| drop(write.ok()));
    for (key, ttl) in [("for ever", 0), ("later", 3_600), ("renewed", 2), ("renewed", 0)] {
        s.ok(raw_put(key, ttl));
    }
    c.env.clock.skip(Duration::from_secs(3));
    c.start_background_tasks();
    let left = ["for ever", "later", "renewed"];
    c.until("they are gone", || (1..=3).all(|store| c.stored(store, Cf::Default) == left));
}
