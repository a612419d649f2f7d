//! Reads that could return stale data.

use crate::harness::*;

/// Asserts that a read is either refused or returns `value`.
#[track_caller]
fn assert_refused_or(response: GetResponse, value: &str) {
    assert!(response.region_error.is_some() || response.value == value, "{response:?}");
}

#[test]
fn tikv_16069_a_follower_that_lags_shows_all_that_was_committed() {
    let (c, s) = Stores::three();
    c.put("k", "old");
    c.await_followers(&s);
    c.env.hold(3);
    c.put("k", "new");
    let read = s.replica(3).start(get("k", c.ts()));
    assert_eq!(s.replica(2).value("k", c.ts()), "new");
    assert!(!read.is_finished());
    c.env.heal();
    assert_eq!(read.ok().value, "new");
}

#[test]
fn tikv_8034_the_leader_of_a_region_that_is_merged_serves_nothing_old() {
    let (c, _) = Stores::three();
    c.put("z", "old");
    let (left, _) = c.split("m");
    let right = c.transfer("z", left.store);
    c.begin_merge(&right, &left);
    let during = right.start(get("z", c.ts()));
    c.until("they are merged", || c.at("a").region.range.end().is_none());
    assert_refused_or(during.response(), "old");
    c.transfer("z", left.store % 3 + 1);
    c.put("z", "new");
    right.refuses(get("z", c.ts()));
    right.refuses(c.begin("z").one_phase(&[put("z", "lost")]));
}

#[test]
fn tikv_9208_a_new_leader_serves_no_read_before_it_knows_what_is_committed() {
    let (c, s) = Stores::three();
    c.put("k", "old");
    c.await_followers(&s);
    // Store 2 gets the entry, and nobody hears that it is committed.
    c.env.set_fault(1, 3, LinkFault::Lost);
    c.env.set_fault(2, 1, LinkFault::Held);
    let write = s.propose(c.begin("k").one_phase(&[put("k", "new")]));
    c.until("store 2 has it", || s.on(2).last() == s.last());
    c.env.set_fault(1, 2, LinkFault::Lost);
    c.env.release();
    write.ok();
    let committed = s.last();
    c.env.partition(1);
    let early = [s.on(2), s.replica(2), s.replica(3)].map(|at| at.start(get("k", c.ts())));
    c.elect();
    let (index, read) =
        (s.on(2).start(ReadIndexRequest::default()), s.on(2).start(get("k", c.ts())));
    assert!(index.ok().read_index > committed.0);
    assert_eq!(read.ok().value, "new");
    early.into_iter().for_each(|read| assert_refused_or(read.response(), "new"));
}

#[test]
fn tikv_10570_a_statement_that_locks_gets_no_stale_value() {
    let (c, s) = Stores::one();
    let t = c.pessimistic("k");
    let reading = |t: &Txn| PessimisticLockRequest { return_values: true, ..t.lock(&["k"]) };
    c.put("k", "new");
    s.conflicts(reading(&t), Reason::PessimisticRetry);
    assert_eq!(s.ok(reading(&t.at(c.ts()))).values, ["new"]);
    // The first request again, which now finds the transaction's own lock.
    s.conflicts(reading(&t), Reason::PessimisticRetry);
}

#[test]
fn tidb_32800_a_follower_that_has_missed_a_merge_serves_nothing_old() {
    let (c, _) = Stores::three();
    c.put("z", "old");
    let (left, right) = c.split("m");
    c.transfer("a", 1);
    let merged = c.merge("z", "a");
    c.env.hold(3);
    c.put("z", "new");
    let reads = [&left, &right, &merged].map(|known| known.replica(3).start(get("z", c.ts())));
    assert_eq!(merged.value("z", c.ts()), "new");
    c.env.heal();
    reads.into_iter().for_each(|read| assert_refused_or(read.response(), "new"));
    c.await_followers(&merged);
    assert_eq!(merged.replica(3).value("z", c.ts()), "new");
}

#[test]
fn tikv_14122_a_stale_read_that_no_follower_can_serve_is_served_by_the_leader() {
    let (c, s) = Stores::three();
    c.put("k", "1");
    let now = c.ts();
    assert!(s.stale(2).refuses(get("k", now)).data_is_not_ready.is_some());
    assert_eq!(s.stale(1).value("k", now), "1");
    // There it learns of a lock, which it can resolve.
    s.ok(c.begin("k").prewrite(&[put("k", "2")]));
    let now = c.ts();
    c.await_followers(&s);
    c.close(&[1, 2]);
    assert!(s.stale(2).refuses(get("k", now)).data_is_not_ready.is_some());
    s.stale(1).fails(get("k", now), "locked");
}

#[test]
fn tidb_43583_a_read_of_the_newest_version_on_a_follower_passes_no_primary() {
    let (c, s) = Stores::three();
    s.ok(c.begin("k").prewrite(&[put("k", "1")]));
    assert_eq!(s.value("k", MAX), NONE);
    s.replica(2).start(get("k", MAX)).fails("locked");
}
