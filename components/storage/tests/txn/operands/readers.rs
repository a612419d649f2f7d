//! What readers, validators, followers and exports make of a shared lock.

use esker_rpc::proto::bulkpb::{ExportRequest, TxnId};

use super::{add, apply, operand, undecided};
use crate::harness::*;

/// A counter of 1 with an undecided `add(10)`, behind which an `add(100)` has committed.
fn behind_an_undecided(c: &Stores) -> (Txn, u64) {
    c.put("k", "1");
    let blocker = undecided(c, add("k", 10));
    (blocker, apply(c, add("k", 100)))
}

#[test]
fn a_read_folds_committed_operands_once_it_has_pushed_the_undecided_ones() {
    let (c, s) = Stores::one();
    let ((blocker, commit_ts), ts) = (behind_an_undecided(&c), c.ts());
    assert_eq!(s.fails(get("k", ts), "locked").locked.unwrap().lock_version, blocker.start);
    assert_eq!(shown(&s.ok(scan(ts)).pairs), "k:locked");
    let informed = s.with(|context| context.resolved_locks = vec![blocker.start]);
    assert_eq!([commit_ts - 1, commit_ts].map(|ts| informed.value("k", ts)), ["1", "101"]);
    assert_eq!(shown(&informed.ok(scan(ts)).pairs), "k=101");
    assert_eq!(shown(&informed.ok(batch_get(&["k"], ts)).pairs), "k=101");
    s.ok(blocker.commit(&["k"], c.ts()));
    assert_eq!([ts, c.ts()].map(|ts| s.value("k", ts)), ["101", "111"]);
}

#[test]
fn a_read_takes_an_operand_for_committed_only_if_its_place_in_the_order_does_not_matter() {
    let (c, s) = Stores::one();
    let (blocker, _) = behind_an_undecided(&c);
    let informed = s.with(|context| context.committed_locks = vec![blocker.start]);
    assert_eq!(informed.value("k", c.ts()), "111");
    apply(&c, operand(Op::Min, "k", 50));
    informed.fails(get("k", c.ts()), "locked");
}

#[test]
fn a_read_of_the_newest_value_skips_no_operand_that_its_client_has_not_checked() {
    let (c, s) = Stores::one();
    let t = c.begin("p");
    s.ok(t.prewrite(&[put("p", "1"), add("k", 1)]));
    s.ok(t.commit(&["p"], c.ts()));
    let guessing = s.with(|context| context.resolved_locks = vec![t.start]);
    guessing.fails(get("k", MAX), "locked");
    assert_eq!(shown(&guessing.ok(batch_get(&["k"], MAX)).pairs), "k:locked");
    s.ok(t.resolve(c.ts()));
    assert_eq!(s.value("k", MAX), "1");
}

#[test]
fn no_operand_commits_at_or_below_a_read_that_has_missed_it() {
    let (c, s) = Stores::one();
    apply(&c, add("k", 1));
    let (t, ts) = (c.begin("k"), c.ts());
    assert_eq!(s.value("k", ts), "1");
    assert_eq!(s.ok(t.exactly_at(ts, &[add("k", 1)])).one_pc_commit_ts, 0);
    s.ok(t.commit(&["k"], c.ts()));
    assert_eq!(s.value("k", ts), "1");
}

#[test]
fn a_validation_sees_other_transactions_operands_beside_its_own() {
    let (c, s) = Stores::one();
    let (t, other) = (undecided(&c, add("k", 1)), undecided(&c, add("k", 10)));
    let before = c.ts();
    for read in ["k", "a..z"] {
        let error = s.fails(t.validate(&[read], before), "locked");
        assert_eq!(error.locked.unwrap().lock_version, other.start);
    }
    s.ok(other.commit(&["k"], c.ts()));
    for read in ["k", "a..z"] {
        s.idle(t.validate(&[read], before));
        s.conflicts(t.validate(&[read], c.ts()), Reason::ReadChanged);
    }
}

#[test]
fn a_commit_with_reads_of_other_keys_passes_a_busy_counter() {
    let (c, s) = Stores::one();
    let (t, exact_ts) = (c.begin("k"), c.ts());
    let newest = [(); 2].map(|()| apply(&c, add("k", 1)))[1];
    let reads = Some(Box::new(t.reads(&["catalog"])));
    let request = PrewriteRequest { reads, ..t.exactly_at(exact_ts, &[add("k", 1)]) };
    assert!(s.ok(request).one_pc_commit_ts > newest);
    assert_eq!(s.value("k", c.ts()), "3");
}

#[test]
fn a_follower_serves_no_stale_read_that_an_undecided_operand_could_change() {
    let (c, s) = Stores::three();
    let ((blocker, _), ts) = (behind_an_undecided(&c), c.ts());
    c.await_followers(&s);
    c.close(&[1, 2]);
    assert_eq!(s.stale(2).value("k", blocker.start), "1");
    assert!(s.stale(2).refuses(get("k", ts)).data_is_not_ready.is_some());
    s.ok(blocker.status(ts));
    c.await_followers(&s);
    assert_eq!(s.stale(2).value("k", ts), "101");
}

#[test]
fn an_export_waits_until_committed_operands_are_versions() {
    let (c, s) = Stores::one();
    let ((blocker, commit_ts), until_ts) = (behind_an_undecided(&c), c.ts());
    let passed = vec![TxnId { start_ts: blocker.start, primary: blocker.primary.clone() }];
    let export = ExportRequest { until_ts, passed, max_bytes: 1 << 20, ..Default::default() };
    let blocked = s.ok(export.clone());
    assert_eq!((blocked.entries.len(), blocked.locks[0].lock_version), (0, blocker.start));
    s.ok(blocker.commit(&["k"], c.ts()));
    let entries = s.ok(export).entries;
    assert_eq!((entries[0].commit_ts, text(&entries[0].value)), (commit_ts, "101".into()));
}
