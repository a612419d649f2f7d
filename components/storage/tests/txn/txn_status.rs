//! `KvCheckTxnStatus`, `KvCheckSecondaryLocks`, `KvTxnHeartBeat` and `KvScanLock`.

use crate::harness::*;

/// The fields that clients check. They also need the lock of a live transaction.
#[track_caller]
fn summary(response: CheckTxnStatusResponse) -> (u64, u64, Action) {
    assert_eq!(response.lock_ttl != 0, response.lock_info.is_some());
    (response.lock_ttl, response.commit_version, response.action())
}

fn met_pessimistic(request: CheckTxnStatusRequest) -> CheckTxnStatusRequest {
    CheckTxnStatusRequest { resolving_pessimistic_lock: true, ..request }
}

#[test]
fn a_lock_lives_for_its_ttl_and_heartbeats_extend_it() {
    let (c, s) = Stores::one();
    let t = c.begin("p");
    s.fails(t.heart_beat(TTL), "txn_not_found");
    s.ok(t.prewrite(&[put("p", &long("1"))]));
    s.fails(c.begin("p").heart_beat(TTL), "txn_not_found");
    c.env.pass_ms(TTL);
    assert_eq!(summary(s.idle(t.status(c.ts()))), (TTL, 0, Action::NoAction));
    assert_eq!(s.ok(t.heart_beat(2 * TTL)).lock_ttl, 2 * TTL);
    assert_eq!(s.idle(t.heart_beat(TTL)).lock_ttl, 2 * TTL);
    c.env.pass_ms(TTL);
    assert_eq!(summary(s.idle(t.status(c.ts()))), (2 * TTL, 0, Action::NoAction));
    c.env.pass_ms(1);
    assert_eq!(summary(s.ok(t.status(c.ts()))), (0, 0, Action::TtlExpireRollback));
    assert_eq!(summary(s.idle(t.status(c.ts()))), (0, 0, Action::NoAction));
    assert!(c.stored(1, Cf::Value).is_empty());
    s.fails(t.heart_beat(3 * TTL), "txn_not_found");
}

#[test]
fn a_reader_pushes_a_commit_behind_itself() {
    let (c, s) = Stores::one();
    let t = c.begin("p");
    s.ok(PrewriteRequest {
        min_commit_ts: t.start + 1,
        ..t.prewrite(&[put("p", "1"), put("s", "1")])
    });
    let (commit_ts, read) = (c.ts(), c.ts());
    assert_eq!(summary(s.ok(t.status(read))), (TTL, 0, Action::MinCommitTsPushed));
    for caller_start_ts in [read, commit_ts, MAX] {
        let again = CheckTxnStatusRequest { caller_start_ts, ..t.status(read) };
        assert_eq!(summary(s.idle(again)), (TTL, 0, Action::MinCommitTsPushed));
    }
    assert_eq!(s.value("p", read), NONE);
    assert_eq!(s.with(|context| context.resolved_locks = vec![t.start]).value("s", read), NONE);
    let expired =
        s.fails(t.commit(&["p"], commit_ts), "commit_ts_expired").commit_ts_expired.unwrap();
    assert_eq!((expired.key, expired.min_commit_ts), (bytes("p"), read + 1));
    s.ok(t.commit(&["p"], read + 1));
    assert_eq!(summary(s.idle(t.status(MAX))), (0, read + 1, Action::NoAction));
}

#[test]
fn a_primary_that_has_nothing_is_rolled_back_only_where_that_is_asked_for() {
    let (c, s) = Stores::one();
    let t = c.begin("p");
    let without_rollback =
        CheckTxnStatusRequest { rollback_if_not_exist: false, ..t.status(c.ts()) };
    let missing = s.fails(without_rollback, "txn_not_found").txn_not_found;
    assert_eq!(missing, Some(TxnNotFound { start_ts: t.start, primary_key: bytes("p") }));
    assert_eq!(
        summary(s.idle(met_pessimistic(t.status(MAX)))),
        (0, 0, Action::LockNotExistDoNothing)
    );
    assert_eq!(summary(s.ok(t.status(c.ts()))), (0, 0, Action::LockNotExistRollback));
    s.conflicts(t.prewrite(&[put("p", "1")]), Reason::SelfRolledBack);
}

#[test]
fn an_expired_pessimistic_primary_leaves_a_record_only_if_its_transaction_has_prewritten() {
    let (c, s) = Stores::one();
    let t = c.pessimistic("p");
    s.ok(t.lock(&["p"]));
    assert_eq!(s.ok(t.heart_beat(2 * TTL)).lock_ttl, 2 * TTL);
    assert_eq!(
        summary(s.ok(met_pessimistic(t.status(MAX)))),
        (0, 0, Action::TtlExpirePessimisticRollback)
    );
    s.ok(t.lock(&["p"]));
    assert_eq!(summary(s.ok(t.status(MAX))), (0, 0, Action::TtlExpireRollback));
    s.aborts(t.lock(&["p"]), "is rolled back");
}

#[test]
fn a_pessimistic_lock_that_names_another_primary_is_stale_beside_a_prewritten_one() {
    let (c, s) = Stores::one();
    let t = c.pessimistic("p");
    s.ok(t.with_primary("other").lock(&["p"]));
    s.fails(met_pessimistic(t.status(c.ts())), "primary_mismatch");
    assert_eq!(summary(s.ok(t.status(c.ts()))), (0, 0, Action::LockNotExistRollback));
    assert_eq!((s.locked(), s.records("p")), (String::new(), vec![(Op::Rollback, t.start)]));
}

#[test]
fn a_lock_that_was_taken_with_a_conflict_does_not_hide_how_its_transaction_ended() {
    let (c, s) = Stores::one();
    for commits in [true, false] {
        let t = c.pessimistic("p");
        let newer = c.put("p", "other");
        assert_eq!(s.ok(t.force("p")).results[0].locked_with_conflict_ts, newer);
        assert_eq!(summary(s.ok(t.status(c.ts()))).0, TTL, "it has not ended");
        let commit_ts = c.with_lock_back("p", || {
            if commits {
                return s.ok(t.at(newer).one_phase(&[put("p", "own")])).one_pc_commit_ts;
            }
            s.ok(t.rollback(&["p"]));
            0
        });
        assert_eq!(s.locked(), "p");
        assert_eq!(summary(s.ok(t.status(c.ts()))), (0, commit_ts, Action::NoAction));
        assert_eq!(s.locked(), "");
    }
}

#[test]
fn an_async_commit_does_not_expire_and_its_locks_say_when_it_is_committed() {
    let (c, s) = Stores::one();
    let t = c.begin("p");
    let first = s.ok(t.prewrite_async(&[put("p", "1"), put("a", "1")], &["a", "b"])).min_commit_ts;
    s.value("other", c.ts());
    let second = s.ok(t.prewrite_async(&[put("b", "1")], &[])).min_commit_ts;
    assert!(first < second);
    for now in [c.ts(), MAX] {
        let status = s.idle(t.status(now));
        let lock = status.lock_info.clone().unwrap();
        assert_eq!((lock.min_commit_ts, lock.secondaries), (first, keys(&["a", "b"])));
        assert_eq!(summary(status), (TTL, 0, Action::NoAction));
    }
    let locks = s.idle(t.secondaries(&["b", "a"])).locks;
    assert!(locks.iter().all(|lock| lock.use_async_commit && lock.secondaries.is_empty()));
    assert_eq!(locks.iter().map(|lock| lock.min_commit_ts).collect::<Vec<_>>(), [first, second]);
    s.ok(t.commit(&["b"], second));
    let checked = s.idle(t.secondaries(&["a", "b"]));
    assert_eq!((checked.locks.len(), checked.commit_ts), (0, second));
}

#[test]
fn locks_of_every_kind_are_listed_by_range_age_and_limit() {
    let (c, s) = Stores::one();
    s.ok(c.begin("a").prewrite(&[put("a", "1"), op(Op::Lock, "c")]));
    let t = c.pessimistic("d");
    s.ok(t.lock(&["d", "e"]));
    s.ok(c.begin("b").prewrite(&[put("b", "1")]));
    let listed = |start: &str, end: &str, limit| {
        let (start_key, end_key) = (bytes(start), bytes(end));
        let request =
            ScanLockRequest { max_version: t.start, start_key, end_key, limit, context: None };
        s.ok(request).locks.iter().map(|lock| text(&lock.key)).collect::<String>()
    };
    assert_eq!([listed("", "", 0), listed("b", "e", 0), listed("", "", 2)], ["acde", "cd", "ac"]);
}

/// Acts as the store's own client, which finds all locks and commits them. Returns the commit
/// timestamp.
fn end_async_commit(c: &Stores, t: &Txn) -> u64 {
    c.until("the store asks", || c.env.to_end.lock().is_some());
    let (lock, done) = c.env.to_end.lock().take().unwrap();
    assert_eq!((lock.lock_version, &lock.key), (t.start, &t.primary));
    c.at("").ok(t.resolve(lock.min_commit_ts));
    done.send(()).unwrap();
    lock.min_commit_ts
}

#[test]
fn a_cleanup_does_not_roll_back_an_async_commit_that_may_have_been_acknowledged() {
    let (c, s) = Stores::one();
    let t = c.begin("p");
    s.ok(t.prewrite_async(&[put("p", "1"), put("s", "1")], &["s"]));
    let cleanup = s.start(t.cleanup("p", 0));
    c.until("it is decided", || cleanup.is_finished() || c.env.to_end.lock().is_some());
    assert_eq!(s.locked(), "p s");
    assert_eq!(end_async_commit(&c, &t), cleanup.ok().commit_version);
}

#[test]
fn a_store_ends_an_expired_async_commit_for_a_client_that_cannot() {
    let (c, s) = Stores::one();
    let (t, s) = (c.begin("p"), s.of_version_0_4());
    s.ok(t.prewrite_async(&[put("p", "1"), put("s", "1")], &["s"]));
    assert_eq!(summary(s.idle(t.status(c.ts()))), (TTL, 0, Action::NoAction));
    c.env.pass_ms(TTL + 1);
    let status = s.start(t.status(c.ts()));
    c.until("it is decided", || status.is_finished() || c.env.to_end.lock().is_some());
    assert!(!status.is_finished());
    assert_eq!((0, end_async_commit(&c, &t), Action::NoAction), summary(status.ok()));
}
