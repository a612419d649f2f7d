//! Commands that wait for one counter, and share a log entry.

use super::{add, apply, undecided, versions};
use crate::harness::*;

/// Holds the leader's messages while one addition is in flight, so that what `send` starts waits for
/// the counter "k". Also returns a count of the log entries that those requests then take.
fn behind_a_write<T>(c: &Stores, s: &Endpoint, send: impl FnOnce() -> T) -> (T, impl Fn() -> u64) {
    apply(c, add("k", 0));
    c.env.hold(1);
    let first = s.propose(c.begin("k").one_phase(&[add("k", 0)]));
    let (before, sent) = (s.last(), send());
    // Requests run on the test's thread, so each has joined its batch before this one responds.
    s.waits();
    assert_eq!(s.last(), before);
    c.env.heal();
    first.ok();
    let s = s.clone();
    (sent, move || s.last().0 - before.0)
}

#[test]
fn waiting_commands_of_all_phases_share_one_entry() {
    let (c, s) = Stores::three();
    let (earlier, commit_ts) = (undecided(&c, add("k", 1_000)), c.ts());
    let ((commit, locks, adds), entries) = behind_a_write(&c, &s, || {
        let add_with_row = |number: usize| {
            s.start(c.begin("k").one_phase(&[add("k", 1), put(&format!("row{number}"), "v")]))
        };
        let t = c.begin("k");
        (
            s.start(earlier.commit(&["k"], commit_ts)),
            (s.start(t.prewrite(&[add("k", 100)])), t),
            (0..40).map(add_with_row).collect::<Vec<_>>(),
        )
    });
    commit.ok();
    locks.0.ok();
    adds.into_iter().for_each(|pending| drop(pending.ok()));
    assert_eq!(entries(), 1);
    s.ok(locks.1.commit(&["k"], c.ts()));
    assert_eq!(s.value("k", c.ts()), "1140");
    assert_eq!(s.ok(scan(c.ts())).pairs.len(), 41);
}

#[test]
fn a_failed_member_and_a_repeated_one_leave_the_others_of_their_batch_alone() {
    let (c, s) = Stores::three();
    c.put("text", "one");
    let (twice, old) = (c.begin("k").one_phase(&[add("k", 1)]), c.begin("k"));
    c.put("taken", "new");
    let (pending, entries) = behind_a_write(&c, &s, || {
        [
            twice.clone(),
            c.begin("k").one_phase(&[add("k", 10), add("text", 1)]),
            old.one_phase(&[add("k", 100), put("taken", "old")]),
            twice,
            c.begin("k").one_phase(&[add("k", 1_000)]),
        ]
        .map(|request| s.start(request))
    });
    let [first, not_an_integer, conflicting, again, last] = pending;
    not_an_integer.fails("not_an_integer");
    conflicting.fails("conflict");
    assert_eq!(first.ok().one_pc_commit_ts, again.ok().one_pc_commit_ts);
    last.ok();
    assert_eq!((entries(), s.value("k", c.ts())), (1, "1001".into()));
}

#[test]
fn members_that_write_the_same_other_key_do_not_share_a_view() {
    let (c, s) = Stores::three();
    let ([winner, loser], _) = behind_a_write(&c, &s, || {
        let (older, younger) = (c.begin("k"), c.begin("k"));
        [younger, older]
            .map(|t| s.start(t.one_phase(&[add("k", 1), put("row", &t.start.to_string())])))
    });
    winner.ok();
    loser.fails("conflict");
    assert_eq!(s.value("k", c.ts()), "1");
}

#[test]
fn a_prewrite_sees_the_rollback_that_precedes_it_in_its_batch() {
    let (c, s) = Stores::three();
    let t = c.begin("k");
    let ((check, late), _) = behind_a_write(&c, &s, || {
        (s.start(t.secondaries(&["k"])), s.start(t.one_phase(&[add("k", 1)])))
    });
    let has_committed = check.ok().commit_ts != 0;
    assert_eq!(late.response().is_ok(), has_committed);
    assert_eq!(s.value("k", c.ts()), u8::from(has_committed).to_string());
}

#[test]
fn the_members_of_a_deposed_leaders_batch_fail_together_and_can_be_repeated() {
    let (c, s) = Stores::three();
    apply(&c, add("k", 0));
    c.env.partition(1);
    let requests = [(); 5].map(|()| c.begin("k").one_phase(&[add("k", 1)]));
    let (first, others) = requests.split_first().unwrap();
    let mut pending = vec![s.propose(first.clone())];
    pending.extend(others.iter().map(|request| s.start(request.clone())));
    c.elect();
    c.env.heal();
    pending.into_iter().for_each(|request| drop(request.refused()));
    let leader = c.at("k");
    requests.into_iter().for_each(|request| drop(leader.ok(request)));
    assert_eq!(versions(&leader, "k").pop().unwrap().1, "5");
}
