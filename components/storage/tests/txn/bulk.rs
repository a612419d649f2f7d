//! Exports, ingests, pins and the record of deleted ranges.

use std::sync::atomic::Ordering::SeqCst;

use esker_rpc::proto::bulkpb::raw_pin_request::Step;
use esker_rpc::proto::bulkpb::*;

use crate::harness::*;

fn export(after_ts: Option<u64>, until_ts: u64, max_bytes: u32) -> ExportRequest {
    ExportRequest { after_ts, until_ts, max_bytes, ..Default::default() }
}

/// Entries as `key=value` or `key deleted`, with the first characters of long values.
fn lines(entries: &[Entry]) -> Vec<String> {
    let line = |entry: &Entry| {
        let value = text(&entry.value[..entry.value.len().min(1)]);
        let what = if entry.is_deleted { " deleted".to_owned() } else { format!("={value}") };
        text(&entry.key) + &what
    };
    entries.iter().map(line).collect()
}

/// All chunks of an export that meets no lock.
fn exported(at: &Endpoint, mut request: ExportRequest) -> Vec<Entry> {
    let mut entries = Vec::new();
    loop {
        let response = at.ok(request.clone());
        assert_eq!((response.locks.len(), response.safe_point), (0, 0));
        entries.extend(response.entries);
        let Some(next) = response.next_key else { return entries };
        (request.start_key, request.resume_ts) = (next, response.resume_ts);
    }
}

fn entries(pairs: &[(&str, &str)]) -> Vec<Entry> {
    let entry = |(key, value): &(&str, &str)| Entry {
        key: bytes(key),
        value: bytes(value),
        ..Default::default()
    };
    pairs.iter().map(entry).collect()
}

fn ingest(start_ts: u64, pairs: &[(&str, &str)]) -> IngestRequest {
    IngestRequest { entries: entries(pairs), start_ts, ..Default::default() }
}

fn pin(step: Step) -> RawPinRequest {
    RawPinRequest { pin: 7, step: step.into(), ..Default::default() }
}

#[test]
fn an_export_has_the_same_versions_in_chunks_of_any_size() {
    let (c, s) = Stores::one();
    let first = c.commit(&[put("a", "1"), put("b", &"1".repeat(3_000)), put("c", "1")]);
    let commits: Vec<u64> = (2..=9).map(|n| c.put("b", &n.to_string().repeat(n * 400))).collect();
    s.ok(c.begin("b").rollback(&["b"]));
    c.commit(&[op(Op::Lock, "a"), op(Op::Del, "c")]);
    let last = c.put("d", "1");
    for _ in 0..10 {
        c.put("a", "too late");
    }
    for max_bytes in [1, 3_000, 1 << 20] {
        assert_eq!(lines(&exported(&s, export(None, first, max_bytes))), ["a=1", "b=1", "c=1"]);
        assert_eq!(lines(&exported(&s, export(None, last, max_bytes))), ["a=1", "b=9", "d=1"]);
        let between = exported(&s, export(Some(commits[4]), last, max_bytes));
        assert_eq!(lines(&between), ["b=9", "b=8", "b=7", "c deleted", "d=1"]);
        assert_eq!((between[0].commit_ts, between[0].value.len()), (commits[7], 3_600));
    }
}

#[test]
fn a_chunk_ends_before_a_lock_that_may_commit_within_it() {
    let (c, s) = Stores::one();
    c.commit(&[put("a", "1"), put("b", "1"), put("c", "1")]);
    let (early, at, late) = (c.begin("b"), c.ts(), c.begin("a"));
    s.ok(early.prewrite(&[put("b", "2")]));
    s.ok(late.prewrite(&[put("a", "2")]));
    let blocked = s.ok(export(None, at, 1 << 20));
    assert_eq!(lines(&blocked.entries), ["a=1"]);
    assert_eq!((blocked.next_key, blocked.locks[0].lock_version), (Some(bytes("b")), early.start));
    s.ok(early.commit(&["b"], early.start + 1));
    assert_eq!(lines(&exported(&s, export(None, at, 1))), ["a=1", "b=2", "c=1"]);
}

#[test]
fn an_export_passes_no_lock_of_another_primary_with_the_same_start() {
    let (c, s) = Stores::one();
    let (original, at) = (c.begin("b"), c.ts());
    let mut copy = original.clone();
    copy.primary = bytes("a");
    s.ok(original.prewrite(&[put("b", "1")]));
    s.ok(copy.prewrite(&[put("a", "1")]));
    let passed = vec![TxnId { start_ts: copy.start, primary: copy.primary }];
    let blocked = s.ok(ExportRequest { passed, ..export(None, at, 1 << 20) });
    assert_eq!((blocked.next_key, blocked.locks.len()), (Some(bytes("b")), 1));
}

#[test]
fn nothing_commits_at_or_below_the_timestamp_of_an_export() {
    let (c, s) = Stores::one();
    s.ok(c.begin("warm").one_phase(&[put("warm", "1")]));
    let (t, start_ts, at) = (c.begin("a"), c.ts(), c.ts());
    s.ok(export(None, at, 1));
    assert!(s.ok(t.one_phase(&[put("a", "1")])).one_pc_commit_ts > at);
    s.ok(ingest(start_ts, &[("b", "1")]));
    assert_eq!(lines(&exported(&s, export(None, at, 1))), ["warm=1"]);
}

#[test]
fn an_export_from_below_the_safe_point_is_refused() {
    let (c, s) = Stores::one();
    let (old, safe_point) = (c.put("a", "1"), c.put("a", "2"));
    c.collect("a", safe_point);
    for request in [export(None, old, 1), export(Some(old), c.ts(), 1)] {
        let refused = s.ok(request);
        assert_eq!((refused.safe_point, refused.entries.len()), (safe_point, 0));
    }
    assert_eq!(exported(&s, export(Some(safe_point), c.ts(), 1)), []);
    s.aborts(export(Some(c.ts()), old, 1), "the earlier one first");
}

#[test]
fn a_repeated_ingest_undoes_no_later_write() {
    let (c, s) = Stores::one();
    let request = ingest(c.ts(), &[("a", "1"), ("b", &long("1"))]);
    s.ok(request.clone());
    c.put("a", "2");
    s.idle(request);
    assert_eq!((s.value("a", c.ts()), s.value("b", c.ts())), ("2".to_owned(), long("1")));
}

#[test]
fn an_ingest_waits_for_locks_and_conflicts_with_earlier_transactions() {
    let (c, s) = Stores::one();
    let (holder, loser, start_ts) = (c.begin("a"), c.begin("b"), c.ts());
    let request = ingest(start_ts, &[("a", "ingested"), ("b", "ingested")]);
    s.ok(holder.prewrite(&[op(Op::Lock, "a")]));
    assert_eq!(s.idle(request.clone()).locks[0].lock_version, holder.start);
    // Readers jump from this record to the put before it, so the ingest must commit above it.
    s.ok(holder.commit(&["a"], c.ts()));
    assert_eq!(s.ok(request).locks, []);
    assert_eq!(s.value("a", c.ts()), "ingested");
    s.fails(loser.prewrite(&[put("b", "1")]), "conflict");
}

#[test]
fn an_ingest_checks_the_mode_of_every_key_unless_it_is_told_not_to() {
    let (c, s) = Stores::one();
    s.ok(raw_put("raw", 0));
    c.put("txn", "1");
    let request = ingest(c.ts(), &[("raw", "1")]);
    s.aborts(request.clone(), "is a raw key");
    s.ok(IngestRequest { ignores_key_modes: true, ..request });
    s.aborts(ingest(c.ts(), &[("b", "1"), ("a", "1")]), "in order");

    let keys: Vec<String> = (0..40).map(|n| format!("k{n}")).chain(["txn".into()]).collect();
    let pairs: Vec<_> = keys.iter().map(|key| (key.as_str(), "1")).collect();
    let request = RawIngestRequest { entries: entries(&pairs), ..Default::default() };
    s.aborts(request.clone(), "belongs to transactions");
    s.ok(RawIngestRequest { ignores_key_modes: true, ..request });
}

#[test]
fn a_pinned_view_outlives_writes_and_a_split_until_it_is_released() {
    let (c, s) = Stores::one();
    let mut pairs = entries(&[("a", "1"), ("expired", "1"), ("z", "1")]);
    (pairs[1].expires_at_s, pairs[2].expires_at_s) = (1, 1 << 40);
    s.ok(RawIngestRequest { entries: pairs, ..Default::default() });
    let mut request =
        RawExportRequest { pin: 7, is_first: true, max_bytes: 1, ..Default::default() };
    let first = s.ok(request.clone());
    assert_eq!(lines(&first.entries), ["a=1"]);
    s.ok(RawIngestRequest { entries: entries(&[("m", "2"), ("z", "2")]), ..Default::default() });
    let (left, _) = c.split("k");
    (request.is_first, request.from_key) = (false, first.next_key);
    let last = left.ok(request.clone());
    assert_eq!((lines(&last.entries), last.next_family), (vec!["z=1".to_owned()], None));
    assert_eq!(last.entries[0].expires_at_s, 1 << 40);
    left.ok(pin(Step::Release));
    assert!(left.ok(request).is_lost);
}

#[test]
fn a_write_that_a_pause_has_held_back_is_not_in_the_pinned_view() {
    let (c, s) = Stores::one();
    s.ok(raw_put("before", 0));
    // On a busy machine a pause may time out, and the store then reports that.
    c.until("a pause lasts until its pin", || {
        s.ok(RawDeleteRequest { key: bytes("during"), ..Default::default() });
        s.ok(pin(Step::Pause));
        let held = s.start(raw_put("during", 0));
        s.ok(RawGetRequest { key: bytes("before"), ..Default::default() });
        let pinned = s.ok(pin(Step::Pin));
        held.ok();
        let is_pinned = !pinned.ranges.is_empty();
        if !is_pinned {
            s.ok(pin(Step::Release));
        }
        is_pinned
    });
    let read = s.ok(RawExportRequest { pin: 7, max_bytes: 1 << 20, ..Default::default() });
    assert_eq!(read.entries.iter().map(|entry| text(&entry.key)).collect::<Vec<_>>(), ["before"]);
}

#[test]
fn a_range_is_deleted_only_after_placement_has_recorded_that() {
    let (c, s) = Stores::one();
    let newest = c.commit(&[put("a", "1"), put("b", "1")]);
    c.put("z", "1");
    let request =
        DeleteRangeRequest { start_key: bytes("a"), end_key: bytes("c"), ..Default::default() };
    c.env.placement_is_down.store(true, SeqCst);
    s.refuses(request.clone());
    c.env.placement_is_down.store(false, SeqCst);
    assert_eq!(s.value("a", c.ts()), "1");
    s.ok(request.clone());
    // There is nothing left to delete, or to record.
    s.idle(request);
    let reports = c.env.bypasses.lock().clone();
    assert_eq!(reports.iter().map(|report| report.is_open).collect::<Vec<_>>(), [true, false]);
    let range = reports[0].range.clone().unwrap();
    assert_eq!((range.start_key, range.end_key), (bytes("a"), bytes("c")));
    assert_eq!(reports[0].newest_lost_ts, newest);
}
