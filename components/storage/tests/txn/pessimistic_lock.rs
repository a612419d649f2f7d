//! `KvPessimisticLock` without waits, and `KVPessimisticRollback`.

use crate::harness::*;

#[test]
fn all_keys_are_locked_or_none_and_readers_pass() {
    let (c, s) = Stores::one();
    let (t, other) = (c.pessimistic("a"), c.pessimistic("b"));
    assert_eq!(s.ok(other.lock(&["b"])), PessimisticLockResponse::default());
    s.idle(other.lock(&["b"]));
    assert_eq!(s.fails(t.lock(&["a", "b"]), "locked").locked.unwrap().lock_version, other.start);
    c.put("c", "1");
    s.conflicts(t.lock(&["a", "c"]), Reason::PessimisticRetry);
    assert_eq!(s.value("b", c.ts()), NONE);
    s.ok(other.prewrite(&[put("b", "1")]));
    s.aborts(other.lock(&["b"]), "prewritten");
    s.idle(other.unlock(&["b"]));
    s.ok(other.rollback(&["b"]));
    s.ok(t.lock(&["a", "b"]));
}

#[test]
fn a_lock_returns_values_or_existence_in_the_order_of_its_keys() {
    let (c, s) = Stores::one();
    c.commit(&[put("long", &long("1")), put("empty", ""), put("gone", "1")]);
    c.commit(&[op(Op::Del, "gone"), op(Op::Lock, "long")]);
    let t = c.pessimistic("long");
    let all = t.lock(&["long", "gone", "empty"]);
    let existence = s.ok(PessimisticLockRequest { check_existence: true, ..all.clone() });
    assert_eq!((existence.not_founds, existence.values), (vec![false, true, false], vec![]));
    let values = s.idle(PessimisticLockRequest { return_values: true, ..all.clone() });
    assert_eq!(
        (values.not_founds, values.values),
        (vec![false, true, false], keys(&[&long("1"), "", ""]))
    );
    s.ok(t.unlock(&[]));

    s.ok(PessimisticLockRequest { return_values: true, lock_only_if_exists: true, ..all });
    assert_eq!(s.locked(), "empty long");
    let insert = |key| {
        let mutation =
            Mutation { assertion: Assertion::NotExist.into(), ..op(Op::PessimisticLock, key) };
        PessimisticLockRequest { mutations: vec![mutation], ..t.lock(&[]) }
    };
    s.fails(insert("empty"), "already_exist");
    s.ok(insert("gone"));
}

#[test]
fn a_forced_lock_is_taken_at_the_commit_that_it_conflicts_with() {
    let (c, s) = Stores::one();
    let (t, other) = (c.pessimistic("k"), c.pessimistic("k"));
    let commit_ts = c.put("k", "new");
    let result = PessimisticLockKeyResult {
        r#type: PessimisticLockKeyResultType::LockResultLockedWithConflict.into(),
        value: bytes("new"),
        existence: true,
        locked_with_conflict_ts: commit_ts,
        skip_resolving_lock: false,
    };
    let results = [result];
    assert_eq!(s.ok(t.force("k")).results, results);
    assert_eq!(s.idle(t.force("k")).results, results);
    let failed = s.send(PessimisticLockRequest { wait_timeout: -1, ..other.force("k") });
    assert_eq!(failed.results[0].r#type(), PessimisticLockKeyResultType::LockResultFailed);
    assert_eq!(kind(&failed.errors[0]), "locked");
    s.ok(t.prewrite(&[put("k", "own")]));
    s.fails(t.commit(&["k"], commit_ts), "commit_ts_expired");
}

#[test]
fn a_pessimistic_rollback_releases_what_its_statement_or_an_earlier_one_has_locked() {
    let (c, s) = Stores::one();
    let t = c.pessimistic("a");
    let later = t.at(c.ts());
    s.ok(t.lock(&["a", "b", "c"]));
    s.ok(later.lock(&["b"]));
    s.ok(c.pessimistic("d").lock(&["d"]));
    s.ok(t.unlock(&["a", "b", "d"]));
    assert_eq!(s.locked(), "b c d");
    s.ok(later.unlock(&[]));
    assert_eq!((s.locked(), c.stored(1, Cf::Write)), ("d".into(), vec![]));
}
