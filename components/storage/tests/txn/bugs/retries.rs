//! Retried requests.

use crate::harness::*;

#[test]
fn tikv_10600_a_retried_prewrite_does_not_commit_twice() {
    let (c, s) = Stores::one();
    let t = c.begin("a");
    let prewrite = t.prewrite_async(&[put("a", "1"), put("b", "1")], &["b"]);
    let commit_ts = s.ok(prewrite.clone()).min_commit_ts;
    // Its response is lost, and a reader commits it.
    s.ok(t.resolve(commit_ts));
    s.value("a", c.ts());
    assert_eq!(s.idle(prewrite).min_commit_ts, commit_ts);

    let once = c.begin("c").one_phase(&[put("c", "1")]);
    let commit_ts = s.ok(once.clone()).one_pc_commit_ts;
    s.value("c", c.ts());
    assert_eq!(s.idle(once).one_pc_commit_ts, commit_ts);
    assert_eq!(s.records("c"), [(Op::Put, commit_ts)]);
}

#[test]
fn tikv_11187_a_retried_prewrite_without_a_pessimistic_lock_does_not_commit_twice() {
    let (c, s) = Stores::one();
    let t = c.pessimistic("row");
    let index = t.prewrite_by(PessimisticAction::SkipPessimisticCheck, &[put("index", "old")]);
    let index = PrewriteRequest { use_async_commit: true, ..index };
    let commit_ts = s.ok(index.clone()).min_commit_ts;
    s.ok(t.resolve(commit_ts));
    c.put("index", "new");
    // Not every client says that it retries.
    assert_eq!(s.idle(index).min_commit_ts, commit_ts);
    assert_eq!(s.value("index", c.ts()), "new");
}

#[test]
fn tikv_12615_a_retry_that_is_too_late_for_async_commit_does_not_fall_back_after_the_commit() {
    let (c, s) = Stores::one();
    let t = c.pessimistic("row");
    s.ok(c.begin("other").one_phase(&[put("other", "")]));
    let index = t.prewrite_by(PessimisticAction::SkipPessimisticCheck, &[put("index", "1")]);
    let max_commit_ts = c.ts() + 1_000;
    let index = PrewriteRequest { use_async_commit: true, max_commit_ts, ..index };
    let commit_ts = s.ok(index.clone()).min_commit_ts;
    assert_ne!(commit_ts, 0);
    c.env.pass_ms(1);
    s.value("other", c.ts());
    assert_eq!(s.idle(index.clone()).min_commit_ts, commit_ts, "while it is locked");
    s.ok(t.resolve(commit_ts));
    assert_eq!(s.idle(index).min_commit_ts, commit_ts, "when it is committed");
    assert_eq!(s.locked(), "");
}

#[test]
fn tikv_9884_a_duplicate_of_a_prewrite_that_fell_back_says_so_too() {
    let (c, s) = Stores::one();
    let t = c.begin("a");
    let prewrite = PrewriteRequest {
        min_commit_ts: t.start + 1,
        ..t.prewrite_async(&[put("a", "1")], &["b"])
    };
    assert_eq!(
        s.ok(PrewriteRequest { max_commit_ts: t.start + 1, ..prewrite.clone() }).min_commit_ts,
        0
    );
    assert_eq!(s.idle(prewrite.clone()).min_commit_ts, 0);
    let again = s.idle(PrewriteRequest { try_one_pc: true, ..prewrite });
    assert_eq!((again.min_commit_ts, again.one_pc_commit_ts), (0, 0));
    let lock = &s.locks()[0];
    assert!(!lock.use_async_commit && lock.secondaries.is_empty(), "{lock:?}");
}

#[test]
fn tikv_12369_newer_locks_and_commits_do_not_hide_its_own_commit_from_a_retry() {
    let (c, s) = Stores::one();
    for (key, t) in [("o", c.begin("o")), ("p", c.pessimistic("p"))] {
        if t.for_update != 0 {
            s.ok(t.lock(&[key]));
        }
        let prewrite = t.prewrite_async(&[put(key, "1")], &[]);
        let commit_ts = s.ok(prewrite.clone()).min_commit_ts;
        s.ok(t.resolve(commit_ts));
        c.put(key, "2");
        assert_eq!(s.idle(prewrite.clone()).min_commit_ts, commit_ts);
        s.ok(c.begin(key).prewrite(&[put(key, "3")]));
        assert_eq!(s.idle(prewrite).min_commit_ts, commit_ts);
    }
}

#[test]
fn tidb_34875_an_increment_retried_on_the_next_leader_succeeds_and_counts_once() {
    let (c, mut s) = Stores::three();
    c.put("n", "0");
    let (mut sent, mut last) = (Vec::new(), 0);
    for count in 0..4 {
        let t = c.begin("n");
        assert_eq!(s.value("n", t.start), count.to_string());
        let increment = t.one_phase(&[put("n", &(count + 1).to_string())]);
        let commit_ts = s.ok(increment.clone()).one_pc_commit_ts;
        assert!(commit_ts > last);
        last = commit_ts;
        sent.push((increment, commit_ts));
        s = c.transfer("n", s.store % 3 + 1);
        for (increment, commit_ts) in &sent {
            assert_eq!(s.idle(increment.clone()).one_pc_commit_ts, *commit_ts);
        }
    }
    assert_eq!(s.records("n").len(), 5);
}
