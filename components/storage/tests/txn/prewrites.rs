//! `KvPrewrite`.

use prewrite_request::ForUpdateTsConstraint;

use crate::harness::*;

#[test]
fn a_prewrite_locks_its_keys_and_a_duplicate_changes_nothing() {
    let (c, s) = Stores::one();
    let t = c.begin("a");
    let mutations =
        [put("a", ""), op(Op::Del, "b"), op(Op::Lock, "c"), op(Op::CheckNotExists, "d")];
    let prewrite = PrewriteRequest { txn_size: 4, ..t.prewrite(&mutations) };
    assert_eq!(s.ok(prewrite.clone()), PrewriteResponse::default());
    assert_eq!(s.idle(prewrite), PrewriteResponse::default());
    let lock = |key, kind: Op| LockInfo {
        key: bytes(key),
        lock_type: kind.into(),
        primary_lock: bytes("a"),
        lock_version: t.start,
        lock_ttl: TTL,
        txn_size: 4,
        ..LockInfo::default()
    };
    assert_eq!(s.locks(), [lock("a", Op::Put), lock("b", Op::Del), lock("c", Op::Lock)]);
    assert_eq!(shown(&s.ok(scan(c.ts())).pairs), "a:locked b:locked");
    assert_eq!(s.value("a", t.start - 1), NONE);
    s.ok(t.commit(&["a", "b", "c"], c.ts()));
    assert_eq!(s.value("a", c.ts()), "", "an empty value is one");
}

#[test]
fn a_blocked_prewrite_reports_all_locks_and_takes_none() {
    let (c, s) = Stores::one();
    s.ok(c.begin("a").prewrite(&[put("a", "1")]));
    s.ok(c.pessimistic("c").lock(&["c"]));
    let all = [put("a", "2"), put("b", "2"), put("c", "2")];
    let met = |request| {
        let locks = s
            .send::<PrewriteRequest>(request)
            .errors
            .into_iter()
            .map(|error| error.locked.unwrap());
        locks.map(|lock| (text(&lock.key), lock.lock_ttl)).collect::<Vec<_>>()
    };
    assert_eq!(met(c.begin("b").prewrite(&all)), [("a".into(), TTL), ("c".into(), TTL)]);
    let t = c.pessimistic("b");
    for action in [PessimisticAction::SkipPessimisticCheck, PessimisticAction::DoConstraintCheck] {
        assert_eq!(met(t.prewrite_by(action, &all)), [("a".into(), 0), ("c".into(), 0)]);
    }
    s.aborts(t.prewrite(&all), "PessimisticLockNotFound");
    assert_eq!(s.locked(), "a c");
}

#[test]
fn a_prewrite_conflicts_with_every_record_after_its_start() {
    let (c, s) = Stores::one();
    let (t, other) = (c.begin("free"), c.begin("put"));
    s.ok(other.prewrite(&[put("put", "1"), op(Op::Del, "deleted"), op(Op::Lock, "locked")]));
    let commit_ts = s.ok(other.commit(&["put", "deleted", "locked"], c.ts())).commit_version;
    for key in ["put", "deleted", "locked"] {
        let error = s.fails(t.prewrite(&[put("free", "2"), put(key, "2")]), "conflict");
        let conflict = WriteConflict {
            start_ts: t.start,
            conflict_ts: other.start,
            conflict_commit_ts: commit_ts,
            key: bytes(key),
            primary: bytes("free"),
            reason: Reason::Optimistic.into(),
        };
        assert_eq!(error.conflict, Some(conflict));
        assert!(!error.retryable.is_empty());
    }
    s.ok(c.begin("").rollback(&["rolled back"]));
    s.conflicts(t.prewrite(&[put("rolled back", "2")]), Reason::Optimistic);
    // A commit at exactly the transaction's start timestamp is in its snapshot.
    s.ok(Txn { start: commit_ts, ..t }.prewrite(&[put("put", "2")]));
}

#[test]
fn a_prewrite_that_comes_after_its_rollback_fails() {
    let (c, s) = Stores::one();
    let (t, late) = (c.pessimistic("k"), [put("k", "1")]);
    s.ok(t.rollback(&["k"]));
    s.conflicts(t.at(0).prewrite(&late), Reason::SelfRolledBack);
    s.conflicts(t.at(0).one_phase(&late), Reason::SelfRolledBack);
    s.conflicts(
        t.prewrite_by(PessimisticAction::SkipPessimisticCheck, &late),
        Reason::SelfRolledBack,
    );
    s.aborts(t.prewrite(&late), "PessimisticLockNotFound");
}

#[test]
fn a_key_without_a_check_conflicts_only_with_commits_after_its_statement() {
    let (c, s) = Stores::one();
    let t = c.pessimistic("row");
    c.put("before", "1");
    let t = t.at(c.ts());
    c.put("after", "1");
    s.ok(c.begin("").rollback(&["before"]));
    let unchecked =
        |key| PrewriteRequest { pessimistic_actions: vec![], ..t.prewrite(&[put(key, "2")]) };
    s.aborts(unchecked("after"), "PessimisticLockNotFound");
    s.ok(unchecked("before"));
}

#[test]
fn a_prewrite_replaces_its_pessimistic_lock_and_keeps_the_larger_fields() {
    let (c, s) = Stores::one();
    let t = c.pessimistic("k");
    c.put("k", "1");
    let (later, min_commit_ts) = (t.at(c.ts()), c.ts());
    s.ok(PessimisticLockRequest { lock_ttl: 2 * TTL, min_commit_ts, ..later.lock(&["k"]) });
    s.aborts(t.at(0).prewrite(&[put("k", "2")]), "is optimistic");
    let expecting = |expected_for_update_ts| PrewriteRequest {
        for_update_ts_constraints: vec![ForUpdateTsConstraint { index: 0, expected_for_update_ts }],
        ..t.prewrite(&[put("k", "2")])
    };
    s.aborts(expecting(t.for_update), "PessimisticLockNotFound");
    s.ok(expecting(later.for_update));
    let lock = &s.locks()[0];
    assert_eq!((lock.lock_type(), lock.lock_ttl), (Op::Put, 2 * TTL));
    assert_eq!((lock.lock_for_update_ts, lock.min_commit_ts), (later.for_update, min_commit_ts));
}

#[test]
fn an_insert_needs_a_key_without_a_value_and_is_a_read() {
    let (c, s) = Stores::one();
    let early = c.begin("free");
    s.ok(c.begin("there").one_phase(&[put("there", "1"), put("gone", "1")]));
    c.commit(&[op(Op::Lock, "there"), op(Op::Del, "gone")]);
    let t = c.begin("gone");
    for kind in [Op::Insert, Op::CheckNotExists] {
        let error = s.fails(t.prewrite(&[op(kind, "there")]), "already_exist");
        assert_eq!(error.already_exist.unwrap().key, "there");
    }
    s.idle(t.prewrite(&[op(Op::CheckNotExists, "free")]));
    assert!(s.ok(early.one_phase(&[put("free", "1")])).one_pc_commit_ts > t.start);
    s.ok(t.prewrite(&[op(Op::Insert, "gone")]));
}

#[test]
fn assertions_are_checked_as_far_as_their_level_says() {
    let (c, s) = Stores::one();
    let commit_ts = c.put("there", "1");
    let asserted =
        |key, assertion: Assertion| Mutation { assertion: assertion.into(), ..put(key, "2") };
    let at = |level: AssertionLevel, request| PrewriteRequest {
        assertion_level: level.into(),
        ..request
    };
    let (t, wrong) = (c.begin("there"), [asserted("there", Assertion::NotExist)]);
    let failed = s.fails(at(AssertionLevel::Fast, t.prewrite(&wrong)), "assertion_failed");
    assert_eq!(failed.assertion_failed.unwrap().existing_commit_ts, commit_ts);
    let missing = [asserted("missing", Assertion::Exist)];
    s.fails(at(AssertionLevel::Strict, t.prewrite(&missing)), "assertion_failed");
    c.put("newer", "1");
    s.fails(
        at(AssertionLevel::Strict, t.prewrite(&[missing[0].clone(), put("newer", "2")])),
        "conflict",
    );
    s.ok(at(AssertionLevel::Off, t.prewrite(&missing)));

    let t = c.pessimistic("there");
    s.ok(t.lock(&["there"]));
    s.fails(at(AssertionLevel::Strict, t.prewrite(&wrong)), "assertion_failed");
    s.ok(at(AssertionLevel::Fast, t.prewrite(&wrong)));
    s.ok(at(
        AssertionLevel::Strict,
        c.begin("newer").prewrite(&[asserted("newer", Assertion::Exist)]),
    ));
}

#[test]
fn a_computed_commit_comes_after_every_kind_of_read() {
    let (c, s) = Stores::one();
    let t = c.begin("first");
    s.ok(t.prewrite_async(&[put("first", "1")], &[]));
    let txn = |start| Txn { start, for_update: start, primary: bytes("read") };
    let reads: [(&str, &dyn Fn(u64)); 8] = [
        ("get", &|ts| drop(s.ok(get("read", ts)))),
        ("batch get", &|ts| drop(s.ok(batch_get(&["read"], ts)))),
        ("scan", &|ts| drop(s.ok(scan(ts)))),
        ("scan lock", &|ts| drop(s.ok(ScanLockRequest { max_version: ts, ..Default::default() }))),
        ("read index", &|ts| drop(s.ok(ReadIndexRequest { start_ts: ts, ..Default::default() }))),
        ("status", &|ts| drop(s.ok(t.status(ts)))),
        ("secondaries", &|ts| drop(s.ok(txn(ts).secondaries(&["read"])))),
        ("lock", &|ts| {
            drop(s.ok(PessimisticLockRequest { check_existence: true, ..txn(ts).lock(&["read"]) }))
        }),
    ];
    for (name, read) in reads {
        let ts = c.ts();
        read(ts);
        assert_eq!(s.ok(t.prewrite_async(&[put(name, "1")], &[])).min_commit_ts, ts + 1, "{name}");
    }
    let min_commit_ts = c.ts();
    let asked = PrewriteRequest { min_commit_ts, ..t.prewrite_async(&[put("last", "1")], &[]) };
    assert_eq!(s.ok(asked).min_commit_ts, min_commit_ts);
}

#[test]
fn one_phase_leaves_versions_and_no_locks_unless_it_is_too_late() {
    let (c, s) = Stores::one();
    let t = c.pessimistic("a");
    s.ok(t.lock(&["a", "b"]));
    let commit_ts = s.ok(t.one_phase(&[put("a", &long("1")), op(Op::Lock, "b")])).one_pc_commit_ts;
    assert_eq!((s.locked(), s.records("b")), (String::new(), vec![(Op::Lock, commit_ts)]));
    assert_eq!((s.value("a", commit_ts - 1), s.value("a", commit_ts)), (NONE.into(), long("1")));

    let t = c.begin("a");
    let late = PrewriteRequest {
        max_commit_ts: t.start,
        use_async_commit: true,
        ..t.one_phase(&[put("a", "2")])
    };
    assert_eq!(s.ok(late), PrewriteResponse::default());
    assert!(!s.locks()[0].use_async_commit);
    s.ok(t.commit(&["a"], c.ts()));
}

/// Lets this leader lead for so long that it searches only the keys that it has written itself.
fn lead_for_long(c: &Stores, leader: &Endpoint) {
    leader.ok(c.begin("first").one_phase(&[put("first", "1")]));
    c.env.pass_ms(10_000);
}

#[test]
fn a_leader_of_long_standing_finds_the_records_since_a_start() {
    let (c, s) = Stores::one();
    lead_for_long(&c, &s);
    let (loser, late) = (c.begin("a"), c.begin("b"));
    c.put("a", "1");
    s.conflicts(loser.one_phase(&[put("a", "2")]), Reason::Optimistic);
    s.ok(late.rollback(&["b"]));
    s.conflicts(late.one_phase(&[put("b", "2")]), Reason::SelfRolledBack);

    // A commit at the timestamp of a rollback keeps it.
    let t = c.begin("c");
    s.ok(t.prewrite(&[put("c", "1")]));
    let overlapped = c.begin("c");
    s.ok(overlapped.rollback(&["c"]));
    s.ok(t.commit(&["c"], overlapped.start));
    s.conflicts(overlapped.prewrite(&[put("c", "2")]), Reason::SelfRolledBack);

    let again = c.begin("a").one_phase(&[put("a", "3")]);
    assert_eq!(s.ok(again.clone()).one_pc_commit_ts, s.idle(again).one_pc_commit_ts);
}

#[test]
fn a_new_leader_finds_the_records_of_the_one_before() {
    let (c, s) = Stores::three();
    // The store has led before, and knows nothing of the writes in between.
    lead_for_long(&c, &s);
    let between = c.transfer("a", 2);
    let loser = c.begin("a");
    c.put("a", "1");
    // A store accepts a timestamp that its own clock has reached, although placement's has stalled.
    c.env.pass_ms(1);
    c.close(&[2]);
    c.env.clock.skip(std::time::Duration::from_secs(2));
    let ahead = Txn { start: c.ts() + (2_000 << 18), ..c.begin("b") };
    between.ok(ahead.rollback(&["b"]));

    let s = c.transfer("a", 1);
    lead_for_long(&c, &s);
    s.conflicts(loser.one_phase(&[put("a", "2")]), Reason::Optimistic);
    s.conflicts(ahead.one_phase(&[put("b", "2")]), Reason::SelfRolledBack);
}

#[test]
fn a_leader_finds_the_records_of_a_region_that_it_took_over_and_those_from_before_its_start() {
    let (c, _) = Stores::three();
    c.split("m");
    let (left, _) = (c.transfer("a", 1), c.transfer("z", 2));
    lead_for_long(&c, &left);
    let loser = c.begin("z");
    c.put("z", "1");
    let merged = c.merge("z", "a");
    lead_for_long(&c, &merged);
    merged.conflicts(loser.one_phase(&[put("z", "2")]), Reason::Optimistic);

    let (c, s) = Stores::one();
    lead_for_long(&c, &s);
    let loser = c.begin("a");
    c.put("a", "1");
    c.kill(1);
    c.restart(1);
    c.elect();
    lead_for_long(&c, &c.at("a"));
    c.at("a").conflicts(loser.one_phase(&[put("a", "2")]), Reason::Optimistic);
}

#[test]
fn a_leader_commits_in_the_last_second_that_timestamps_have() {
    let (c, s) = Stores::one();
    let now = esker_model::Timestamp(c.ts()).physical();
    c.env.pass_ms(esker_model::timestamp::MAX_PHYSICAL - now - 1_000);
    for value in ["1", "2"] {
        s.ok(c.begin("a").one_phase(&[put("a", value)]));
    }
    assert_eq!(s.value("a", c.ts()), "2");
}

#[test]
fn a_checked_key_is_locked_where_the_commit_depends_on_it_and_nowhere_else() {
    let (c, s) = Stores::one();
    let check = |key| op(Op::CheckNotExists, key);
    let locked_by = |t: &Txn, request: PrewriteRequest| {
        s.ok(request);
        let locked = s.locked();
        s.ok(t.resolve(0));
        locked
    };
    let t = c.begin("a");
    assert_eq!(locked_by(&t, t.prewrite_async(&[put("a", "1"), check("b")], &["b"])), "a b");
    let t = c.begin("a");
    assert_eq!(locked_by(&t, t.prewrite(&[check("a")])), "a");
    // `tikv-client` repeats a request without its list of secondaries.
    let t = c.begin("a");
    let repeated = PrewriteRequest { txn_size: MAX, ..t.prewrite_async(&[check("b")], &[]) };
    assert_eq!(locked_by(&t, repeated), "b");

    // client-go commits no checked key, also where it repeats a request or writes nothing.
    let of_go = |t: &Txn, mutations: &[Mutation]| PrewriteRequest {
        min_commit_ts: t.start + 1,
        txn_size: MAX,
        ..t.prewrite_async(mutations, &[])
    };
    let t = c.begin("a");
    assert_eq!(locked_by(&t, of_go(&t, &[put("a", "1"), check("b")])), "a");
    let t = c.begin("a");
    assert_eq!(locked_by(&t, of_go(&t, &[check("a"), check("b")])), "");
}
