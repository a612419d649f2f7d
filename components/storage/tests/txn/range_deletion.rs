//! Transactions that delete ranges.

mod locks;
mod model;

use esker_rpc::proto::bulkpb::{Entry, IngestRequest};

use crate::harness::*;

/// A mutation of a range such as `a..c` or `a..`.
fn ranged(op: Op, range: &str) -> RangeMutation {
    let (start, end) = range.split_once("..").expect("a range");
    RangeMutation { start_key: bytes(start), end_key: bytes(end), op: op.into() }
}

fn deleting(range: &str, request: PrewriteRequest) -> PrewriteRequest {
    PrewriteRequest { ranges: vec![ranged(Op::Del, range)], ..request }
}

/// Ends the transaction's range locks in a region. A `commit_ts` of 0 rolls them back.
fn end_ranges(t: &Txn, commit_ts: u64) -> ResolveLockRequest {
    ResolveLockRequest { ranges: vec![KeyRange::default()], ..t.resolve(commit_ts) }
}

/// Deletes a range of one region in one phase, and returns the commit timestamp.
fn delete(c: &Stores, range: &str) -> u64 {
    let primary = format!("{}!", range.split_once("..").expect("a range").0);
    let request = deleting(range, c.begin(&primary).one_phase(&[op(Op::Lock, &primary)]));
    let commit_ts = c.at(&primary).ok(request).one_pc_commit_ts;
    assert_ne!(commit_ts, 0, "it commits in one phase");
    commit_ts
}

/// Prewrites the deletion of a range, with the primary `0`, which lies outside.
fn prewrite_deletion(c: &Stores, range: &str) -> Txn {
    let t = c.begin("0");
    c.at("0").ok(deleting(range, t.prewrite(&[op(Op::Lock, "0")])));
    t
}

fn fill(c: &Stores, keys: &str) -> u64 {
    c.commit(&keys.split(' ').map(|key| put(key, "1")).collect::<Vec<_>>())
}

/// The rows of a region, which must be the same in both directions.
#[track_caller]
fn rows(at: &Endpoint, ts: u64) -> String {
    let forward = at.ok(scan(ts)).pairs;
    let start_key = at.region.range.end().map(|end| esker_model::memcomparable::decode(end));
    let start_key = start_key.flatten().unwrap_or_default().into();
    let mut backward = at.ok(ScanRequest { reverse: true, start_key, ..scan(ts) }).pairs;
    backward.reverse();
    assert_eq!(forward, backward);
    shown(&forward)
}

#[test]
fn a_deletion_hides_its_rows_from_its_timestamp_on_and_writes_no_version_for_them() {
    let (c, s) = Stores::one();
    fill(&c, "a b c d");
    let deleted = delete(&c, "b..d");
    assert_eq!(rows(&s, deleted - 1), "a=1 b=1 c=1 d=1");
    for ts in [deleted, MAX] {
        assert_eq!(rows(&s, ts), "a=1 d=1");
        assert_eq!(shown(&s.ok(batch_get(&["a", "b", "c", "d"], ts)).pairs), "a=1 d=1");
        assert_eq!(s.value("c", ts), NONE);
    }
    assert_eq!(c.stored(1, Cf::Write).len(), 5, "the rows and the primary");
    let shown = &s.show("c").writes[0];
    assert_eq!(
        (shown.r#type(), shown.commit_ts, shown.is_range_deletion),
        (Op::Del, deleted, true)
    );

    s.ok(c.begin("c").one_phase(&[Mutation { value: bytes("2"), ..op(Op::Insert, "c") }]));
    assert_eq!(rows(&s, c.ts()), "a=1 c=2 d=1");
}

#[test]
fn the_puts_of_the_deleting_transaction_survive_whichever_commits_first() {
    for keys_go_first in [true, false] {
        let (c, s) = Stores::one();
        fill(&c, "a b c");
        let t = c.begin("b");
        s.ok(deleting("a..", t.prewrite(&[put("b", "own"), op(Op::Lock, "c")])));
        let commit_ts = c.ts();
        if keys_go_first {
            s.ok(t.commit(&["b", "c"], commit_ts));
        }
        s.ok(end_ranges(&t, commit_ts));
        s.ok(t.commit(&["b", "c"], commit_ts));
        assert_eq!(rows(&s, commit_ts), "b=own");
        assert_eq!([s.value("b", commit_ts), s.value("c", commit_ts)], ["own", NONE]);
    }
}

#[test]
fn a_writer_or_validator_that_began_before_a_deletion_conflicts_with_it() {
    let (c, s) = Stores::one();
    fill(&c, "b x");
    let (t, locker, importer) = (c.begin("b"), c.pessimistic("b"), c.ts());
    let deleted = delete(&c, "b..d");
    s.conflicts(t.one_phase(&[put("b", "2")]), Reason::Optimistic);
    s.conflicts(t.prewrite(&[put("c", "2")]), Reason::Optimistic);
    s.conflicts(locker.lock(&["b"]), Reason::PessimisticRetry);
    for read in ["b", "a..c", "c..z"] {
        s.conflicts(t.validate(&[read], c.ts()), Reason::ReadChanged);
    }
    s.ok(t.validate(&["x", "d..z"], c.ts()));
    s.ok(c.begin("x").validate(&["b", "a..z"], c.ts()));

    let entries = vec![Entry { key: bytes("c"), value: bytes("3"), ..Entry::default() }];
    s.ok(IngestRequest { entries, start_ts: importer, ..Default::default() });
    assert!(s.records("c")[0].1 > deleted);
    let asked =
        PessimisticLockRequest { return_values: true, ..locker.at(c.ts()).lock(&["b", "c"]) };
    assert_eq!(s.ok(asked).not_founds, [true, false]);
}

#[test]
fn a_deletion_commits_above_every_version_in_its_range_also_under_a_new_leader() {
    for has_bound in [false, true] {
        let (c, s) = Stores::three();
        if has_bound {
            // The stores then rely on what they have applied, and do not read the versions.
            c.put("a", "1");
            c.start_background_tasks();
            let began = std::time::Instant::now();
            c.until("a round has passed", || began.elapsed().as_millis() > 1_200);
            c.env.pass_ms(4_000);
        }
        let (early, writer) = (c.begin("0"), c.begin("k"));
        s.ok(writer.prewrite(&[put("k", "1")]));
        let ahead = c.ts() + 2_000;
        s.ok(writer.commit(&["k"], ahead));
        let s = c.transfer("k", 2);
        let done = s.ok(deleting("a..z", early.one_phase(&[op(Op::Lock, "0")])));
        assert!(done.one_pc_commit_ts > ahead);
        assert_eq!(s.value("k", MAX), NONE);
    }
}

#[test]
fn a_late_duplicate_of_a_prewrite_deletes_nothing() {
    let (c, s) = Stores::one();
    fill(&c, "a b");
    // The second deletion finds nothing to delete, and so leaves no tombstone.
    delete(&c, "a..c");
    let t = prewrite_deletion(&c, "a..c");
    let commit_ts = c.ts();
    s.ok(t.resolve(commit_ts));
    c.put("b", "2");
    s.ok(deleting("a..c", t.prewrite(&[])));
    let committed = s.with(|context| context.committed_locks = vec![t.start]);
    committed.fails(get("b", c.ts()), "locked");
    s.ok(t.resolve(commit_ts));
    assert_eq!(rows(&s, c.ts()), "b=2");

    let once = deleting("a..c", c.begin("0").one_phase(&[op(Op::Lock, "0")]));
    let first = s.ok(once.clone()).one_pc_commit_ts;
    c.put("b", "3");
    assert_eq!(s.idle(once).one_pc_commit_ts, first);
    assert_eq!(rows(&s, c.ts()), "b=3");
}

#[test]
fn no_write_commits_below_a_deletion_that_found_nothing_to_delete() {
    let (c, s) = Stores::one();
    delete(&c, "a..z");
    let (writer, exact_ts) = (c.begin("k"), c.ts());
    let deleted = delete(&c, "a..z");
    assert_eq!(s.ok(writer.exactly_at(exact_ts, &[put("k", "1")])).one_pc_commit_ts, 0);
    s.ok(writer.rollback(&["k"]));
    assert!(s.ok(c.begin("l").one_phase(&[put("l", "1")])).one_pc_commit_ts > deleted);

    // A read from the future would take the deletion there, so it needs a timestamp of placement.
    delete(&c, "a..z");
    s.ok(get("k", c.ts() + 1_000));
    let done = s.ok(deleting("a..z", c.begin("0").one_phase(&[op(Op::Lock, "0")])));
    assert_eq!((done.one_pc_commit_ts, s.locked()), (0, "0 a".into()));
}

#[test]
fn a_scan_does_not_read_the_rows_of_a_deleted_range() {
    let (c, s) = Stores::one();
    fill(&c, "a b c z");
    let key = esker_model::memcomparable::encode(b"c");
    let record = [&key[..], &(!1u64).to_be_bytes()].concat();
    c.plant(&s, Cf::Write, record.into(), bytes("unreadable"));
    let deleted = delete(&c, "b..y");
    assert_eq!(rows(&s, deleted), "a=1 z=1");
}

#[test]
fn trimming_a_growing_prefix_keeps_one_tombstone_over_each_key() {
    let (c, s) = Stores::one();
    for number in 0..5 {
        c.put(&format!("q/{number}"), "1");
        delete(&c, &format!("q/..q/{}", number + 1));
    }
    assert_eq!(s.records("q/0").iter().filter(|(op, _)| *op == Op::Del).count(), 1);
    assert_eq!(rows(&s, c.ts()), "");
}

#[test]
fn locks_and_tombstones_outlast_splits_merges_leaders_and_restarts() {
    let (c, _) = Stores::three();
    fill(&c, "a c e g");
    delete(&c, "a..d");
    let t = prewrite_deletion(&c, "d..");
    c.split("b");
    c.split("f");
    let last = c.transfer("g", 2);
    c.await_followers(&last);
    c.kill(3);
    c.restart(3);
    let middle = c.transfer("c", 3);
    assert_eq!(middle.value("c", c.ts()), NONE);
    assert_eq!([middle.locked(), last.locked()], ["d", "f"]);
    let commit_ts = c.ts();
    c.at("0").ok(t.commit(&["0"], commit_ts));
    last.ok(ResolveLockRequest { keys: keys(&["g"]), ..t.resolve(commit_ts) });
    let merged = c.merge("c", "g");
    merged.fails(get("e", c.ts()), "locked");
    merged.ok(t.resolve(commit_ts));
    assert_eq!([rows(&merged, commit_ts - 1), rows(&merged, commit_ts)], ["e=1 g=1", ""]);
}

#[test]
fn a_follower_shows_a_range_as_deleted_only_once_it_has_the_commit() {
    let (c, s) = Stores::three();
    fill(&c, "a b");
    let t = prewrite_deletion(&c, "b..");
    let commit_ts = c.ts();
    c.await_followers(&s);
    c.close(&[1, 2]);
    assert!(s.stale(2).refuses(get("b", commit_ts)).data_is_not_ready.is_some());
    assert!(s.stale(2).refuses(scan(commit_ts)).data_is_not_ready.is_some());
    assert_eq!(s.on(2).safe_ts(), t.start - 1);
    s.replica(2).start(scan(commit_ts)).fails("locked");
    s.ok(t.resolve(commit_ts));
    assert_eq!(shown(&s.replica(2).ok(scan(commit_ts)).pairs), "a=1");
    assert_eq!(shown(&s.stale(2).ok(scan(commit_ts)).pairs), "a=1");
}

#[test]
fn garbage_collection_removes_the_rows_and_then_the_tombstone_of_an_idle_region() {
    let (c, s) = Stores::three();
    c.commit(&(0..300).map(|number| put(&format!("k{number}"), &long("1"))).collect::<Vec<_>>());
    let before = c.ts();
    let t = prewrite_deletion(&c, "k..l");
    s.ok(t.resolve(c.ts()));
    c.put("k7", "new");
    c.env.set_safe_point(before);
    c.start_background_tasks();
    c.until("the released lock is collected", || c.stored(1, Cf::RangeLock).is_empty());
    assert_eq!(s.value("k8", before), long("1"));
    c.env.set_safe_point(c.ts());
    let left =
        |store| [Cf::Write, Cf::Value, Cf::RangeTombstone].map(|cf| c.stored(store, cf).len());
    c.until("it is collected", || (1..=3).all(|store| left(store) == [1, 0, 0]));
    assert_eq!(rows(&s, c.ts()), "k7=new");
}

#[test]
fn a_deleted_key_may_become_a_raw_key() {
    let (c, s) = Stores::one();
    fill(&c, "k");
    s.aborts(raw_put("k", 0), "belongs to transactions");
    delete(&c, "a..z");
    s.ok(raw_put("k", 0));
}

#[test]
fn a_malformed_range_is_refused() {
    let (c, _) = Stores::one();
    let (s, _) = c.split("m");
    let t = c.begin("0");
    let base = t.prewrite(&[op(Op::Lock, "0")]);
    s.aborts(deleting("c..a", base.clone()), "its end is not above its start");
    s.aborts(deleting(&format!("a..{}", "b".repeat(9_000)), base.clone()), "longer than");
    s.aborts(PrewriteRequest { ranges: vec![ranged(Op::Put, "a..c")], ..base.clone() }, "only be");
    s.aborts(deleting("a..c", t.prewrite_async(&[put("0", "1")], &[])), "asynchronously");
    assert!(s.refuses(deleting("a..n", base)).key_not_in_region.is_some());
    assert_eq!(s.locked(), "");
}

#[test]
fn a_new_leader_deletes_a_large_range_once_placement_has_passed_what_it_inherited() {
    let (c, s) = Stores::one();
    for part in 0..17 {
        let rows = (0..1_000).map(|row| put(&format!("k{part}/{row}"), "1"));
        c.commit(&rows.collect::<Vec<_>>());
    }
    let request = deleting("a..z", c.begin("0").one_phase(&[op(Op::Lock, "0")]));
    assert!(s.refuses(request.clone()).server_is_busy.is_some());
    c.env.pass_ms(5_000);
    // This read tells the store the time.
    assert_eq!(s.value("k0/0", c.ts()), "1");
    assert_ne!(s.ok(request).one_pc_commit_ts, 0);
    assert_eq!(s.value("k0/0", MAX), NONE);
}
