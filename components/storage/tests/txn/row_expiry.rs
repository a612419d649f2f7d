//! Transactional values that expire.

use esker_model::Timestamp;
use esker_rpc::proto::bulkpb::{Entry, IngestRequest};

use crate::harness::*;

fn expiring(key: &str, value: &str, ttl_ms: u64) -> Mutation {
    Mutation { ttl_ms, ..put(key, value) }
}

fn after(ts: u64, ms: u64) -> u64 {
    Timestamp::new(Timestamp(ts).physical() + ms, 0).0
}

#[test]
fn a_value_is_gone_for_reads_from_its_time_to_live_after_the_commit() {
    let (c, s) = Stores::one();
    c.put("k", "old");
    let t = c.begin("k");
    s.ok(t.prewrite(&[expiring("k", "1", 100), expiring("l", &long("1"), 100)]));
    c.env.pass_ms(500);
    let commit_ts = c.ts();
    s.ok(t.commit(&["k", "l"], commit_ts));
    let end = after(commit_ts, 100);
    assert_eq!((s.value("k", MAX), s.show("k").writes[0].expires_at), ("1".into(), end));
    c.env.pass_ms(100);
    assert_eq!(s.value("k", MAX), NONE);
    assert_eq!([s.value("k", end - 1), s.value("l", end - 1)], ["1".into(), long("1")]);
    assert_eq!([s.value("k", end), s.value("l", end)], [NONE, NONE]);
    assert_eq!(s.ok(scan(end - 1)).pairs[0].expires_at, end);
    assert_eq!(s.ok(scan(end)).pairs, []);
    assert_eq!(s.ok(ScanRequest { reverse: true, ..scan(end) }).pairs, []);
}

#[test]
fn inserts_assertions_and_locks_find_no_expired_value() {
    let (c, s) = Stores::one();
    c.commit(&[expiring("a", "1", 100), expiring("b", "1", 100), expiring("c", "1", 100)]);
    s.fails(c.begin("a").prewrite(&[op(Op::Insert, "a")]), "already_exist");
    c.env.pass_ms(100);
    s.ok(c.begin("a").one_phase(&[op(Op::Insert, "a")]));
    let asserted = Mutation { assertion: Assertion::Exist.into(), ..put("b", "2") };
    let strict = AssertionLevel::Strict.into();
    let request = PrewriteRequest { assertion_level: strict, ..c.begin("b").prewrite(&[asserted]) };
    s.fails(request, "assertion_failed");
    let asked = PessimisticLockRequest { return_values: true, ..c.pessimistic("c").lock(&["c"]) };
    assert_eq!(s.ok(asked).not_founds, [true]);
}

#[test]
fn a_value_that_expires_between_a_read_and_its_commit_is_a_conflict() {
    let (c, s) = Stores::one();
    c.commit(&[expiring("k", "1", 100)]);
    let t = c.begin("x");
    s.ok(t.validate(&["k", "a..z"], c.ts()));
    c.env.pass_ms(100);
    for read in ["k", "a..z"] {
        s.conflicts(t.validate(&[read], c.ts()), Reason::ReadChanged);
        s.ok(c.begin("x").validate(&[read], c.ts()));
    }
}

#[test]
fn a_read_does_not_take_an_expiring_value_from_its_lock() {
    let (c, s) = Stores::one();
    let t = c.begin("k");
    s.ok(t.prewrite(&[expiring("k", "1", 100)]));
    c.env.pass_ms(200);
    s.with(|context| context.committed_locks = vec![t.start]).fails(get("k", c.ts()), "locked");
}

#[test]
fn an_ingest_keeps_the_time_at_which_a_value_expires() {
    let (c, s) = Stores::one();
    let (start_ts, end) = (c.ts(), after(c.ts(), 100));
    let entry = |key, expires_at_ms| Entry { key: bytes(key), expires_at_ms, ..Entry::default() };
    let entries = vec![entry("future", Timestamp(end).physical()), entry("past", 1)];
    s.ok(IngestRequest { entries, start_ts, ..Default::default() });
    let pairs = s.ok(scan(c.ts())).pairs;
    assert_eq!((shown(&pairs), pairs[0].expires_at), ("future=".into(), end));
}

#[test]
fn garbage_collection_removes_a_value_that_expires_in_an_idle_region() {
    let (c, _) = Stores::three();
    c.put("k", "old");
    c.commit(&[expiring("k", &long("1"), 100)]);
    c.env.set_safe_point(c.ts());
    c.start_background_tasks();
    let left = |store| [Cf::Write, Cf::Value].map(|cf| c.stored(store, cf).len());
    c.until("the old version is collected", || left(1) == [1, 1]);
    c.env.pass_ms(100);
    c.env.set_safe_point(c.ts());
    c.until("it is collected", || (1..=3).all(|store| left(store) == [0, 0]));
}

#[test]
fn only_a_put_can_expire_and_any_time_to_live_is_accepted() {
    let (c, s) = Stores::one();
    s.aborts(
        c.begin("k").prewrite(&[Mutation { ttl_ms: 1, ..op(Op::Del, "k") }]),
        "only the value",
    );
    c.commit(&[expiring("k", "1", u64::MAX)]);
    assert_eq!(s.value("k", c.ts()), "1");
}

#[test]
fn batches_and_scans_of_the_newest_versions_leave_out_an_expired_value() {
    let (c, s) = Stores::one();
    c.commit(&[expiring("a", "1", 1_000), expiring("b", "1", 2_000), put("c", "1")]);
    c.env.pass_ms(1_000);
    assert_eq!(shown(&s.ok(batch_get(&["a", "c"], MAX)).pairs), "c=1");
    c.env.pass_ms(1_000);
    assert_eq!(shown(&s.ok(ScanRequest { limit: 1, ..scan(MAX) }).pairs), "c=1");
}
