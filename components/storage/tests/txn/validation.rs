//! `KvValidate`: which changes and locks fail a read set.

use esker_rpc::limits::MAX_READ_SET_ENTRIES;

use crate::harness::*;

/// The key whose change fails the validation.
#[track_caller]
fn changed(leader: &Endpoint, request: ValidateRequest) -> String {
    let conflict = leader.fails(request, "conflict").conflict.unwrap();
    assert_eq!(conflict.reason(), Reason::ReadChanged);
    text(&conflict.key)
}

#[test]
fn a_put_or_delete_between_the_read_and_the_commit_is_a_conflict() {
    let (c, s) = Stores::one();
    c.commit(&[put("deleted", "1"), put("kept", "1"), put("updated", "1")]);
    let t = c.begin("");
    let at = c.commit(&[op(Op::Del, "deleted"), put("inserted", "1"), put("updated", "2")]);
    for key in ["deleted", "inserted", "updated"] {
        for read in [key, &format!("{key}..{key}!")] {
            s.idle(t.validate(&[read], at - 1));
            assert_eq!(changed(&s, t.validate(&["kept", read], at)), key);
            s.idle(Txn { start: at, ..t.clone() }.validate(&[read], c.ts()));
        }
    }
    s.idle(t.validate(&["absent", "kept", "..deleted", "e..inserted", "j..u", "v.."], c.ts()));
    assert_eq!(changed(&s, t.validate(&["f..h", "e..", "g..i"], c.ts())), "inserted");
}

#[test]
fn a_key_that_came_and_went_is_a_conflict() {
    let (c, s) = Stores::one();
    let t = c.begin("");
    c.put("k", "1");
    c.commit(&[op(Op::Del, "k")]);
    assert_eq!(changed(&s, t.validate(&[".."], c.ts())), "k");
}

#[test]
fn records_without_data_are_no_change_and_hide_none() {
    let (c, s) = Stores::one();
    let before = c.begin("");
    c.put("k", "1");
    let after = c.begin("");
    for _ in 0..12 {
        c.commit(&[op(Op::Lock, "k")]);
        s.ok(c.begin("k").rollback(&["k"]));
    }
    let at = c.ts();
    for _ in 0..12 {
        c.put("k", "later");
    }
    for read in ["k", ".."] {
        s.idle(after.validate(&[read], at));
        assert_eq!(changed(&s, before.validate(&[read], at)), "k");
    }
}

#[test]
fn only_a_lock_that_may_commit_a_change_in_time_is_reported() {
    let (c, s) = Stores::one();
    let (t, other) = (c.begin("own"), c.begin("put"));
    s.ok(t.prewrite(&[put("own", "1")]));
    s.ok(other.prewrite(&[op(Op::Del, "delete"), op(Op::Lock, "lock"), put("put", "1")]));
    s.ok(c.pessimistic("pessimistic").lock(&["pessimistic"]));
    let at = c.ts();
    s.ok(c.begin("younger").prewrite(&[put("younger", "1")]));
    let all = ["delete", "lock", "own", "pessimistic", "put", "younger"];
    for read in [&all[..], &[".."]] {
        let locked = |s: &Endpoint| -> Vec<String> {
            let errors = s.send(t.validate(read, at)).errors;
            errors.into_iter().map(|error| text(&error.locked.unwrap().key)).collect()
        };
        assert_eq!(locked(&s), ["delete", "put"]);
        assert_eq!(locked(&s.with(|it| it.committed_locks = vec![other.start])).len(), 2);
        assert_eq!(locked(&s.with(|it| it.set_isolation_level(IsolationLevel::Rc))).len(), 2);
        assert_eq!(locked(&s.with(|it| it.resolved_locks = vec![other.start])).len(), 0);
    }
}

#[test]
fn a_validation_waits_for_a_commit_that_is_not_applied_yet() {
    let (c, s) = Stores::three();
    let t = c.begin("");
    c.env.hold(1);
    let commit = s.propose(c.begin("k").one_phase(&[put("k", "1")]));
    let validations = ["k", "a..z"].map(|read| s.start(t.validate(&[read], c.ts())));
    s.ok(t.validate(&["other"], c.ts()));
    c.env.release();
    commit.ok();
    validations.into_iter().for_each(|validation| drop(validation.fails("conflict")));
}

#[test]
fn later_commits_of_what_was_validated_lie_above_it() {
    let (c, s) = Stores::one();
    s.ok(c.begin("first").one_phase(&[put("first", "1")]));
    let (writer, t, at) = (c.begin("k"), c.begin(""), c.ts());
    s.idle(t.validate(&["a..z"], at));
    assert!(s.ok(writer.one_phase(&[put("k", "1")])).one_pc_commit_ts > at);
}

#[test]
fn a_change_or_lock_at_the_end_of_a_long_range_is_found() {
    let (c, s) = Stores::one();
    let rows: Vec<_> = (0..6_000).map(|row| put(&format!("k{row:04}"), "1")).collect();
    c.commit(&rows);
    let (t, last) = (c.begin("k0000"), c.begin("k5999"));
    s.ok(t.prewrite(&rows[..5_999]));
    s.idle(t.validate(&["k..l"], c.ts()));
    s.ok(last.prewrite(&rows[5_999..]));
    assert_eq!(s.fails(t.validate(&["k..l"], c.ts()), "locked").locked.unwrap().key, "k5999");
    s.ok(last.commit(&["k5999"], c.ts()));
    assert_eq!(changed(&s, t.validate(&["k..l"], c.ts())), "k5999");
}

#[test]
fn reads_beyond_the_region_are_refused_and_never_clipped() {
    let (c, _) = Stores::one();
    let ((left, right), t) = (c.split("m"), c.begin(""));
    for (leader, read) in [(&left, "m"), (&left, "a..m!"), (&left, "a.."), (&right, "l..n")] {
        assert!(leader.refuses(t.validate(&[read], c.ts())).key_not_in_region.is_some(), "{read}");
    }
    left.idle(t.validate(&["..m"], c.ts()));
    right.idle(t.validate(&["m.."], c.ts()));
}

#[test]
fn only_the_leader_validates() {
    let (c, s) = Stores::three();
    let (t, at) = (c.begin(""), c.put("other", "1"));
    c.await_followers(&s);
    c.close(&[1, 2]);
    for follower in [s.replica(2), s.stale(2)] {
        assert!(follower.refuses(t.validate(&["k"], at)).not_leader.is_some());
    }
}

#[test]
fn reads_below_the_safe_point_cannot_be_validated() {
    let (c, s) = Stores::one();
    c.put("k", "1");
    let t = c.begin("");
    c.commit(&[op(Op::Del, "k")]);
    c.collect("k", c.ts());
    s.aborts(t.validate(&["k"], c.ts()), "too old");
}

#[test]
fn a_malformed_read_set_is_refused() {
    let (c, s) = Stores::one();
    let (t, at) = (c.begin(""), c.ts());
    s.aborts(ValidateRequest { reads: None, ..t.validate(&[], at) }, "missing");
    s.aborts(t.validate(&["z..a"], at), "ends before its start");
    s.aborts(t.validate(&[""], at), "empty");
    s.aborts(t.validate(&vec!["k"; MAX_READ_SET_ENTRIES + 1], at), "merge them into ranges");
    s.idle(t.validate(&vec![".."; MAX_READ_SET_ENTRIES], at));
    s.aborts(Txn { start: 0, ..t.clone() }.validate(&["k"], at), "a timestamp is 0");
    for commit_ts in [0, t.start, MAX] {
        s.aborts(t.validate(&["k"], commit_ts), "cannot commit at");
    }
    s.aborts(t.validate(&["k"], at + (60_000 << 18)), "ahead of placement");
}
