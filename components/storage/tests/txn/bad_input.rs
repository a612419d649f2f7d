//! Invalid requests. Each must get an error that clients understand, write nothing, and leave
//! nothing held.

use std::time::{Duration, Instant};

use esker_model::Timestamp;
use esker_model::limits::{MAX_COMMAND_BYTES, MAX_KEY_BYTES};

use crate::harness::*;

/// Asserts that no lock, latch or memory lock is left on the key "k", and that its commit has an
/// ordinary timestamp.
#[track_caller]
fn assert_holds_nothing(c: &Stores, s: &Endpoint) {
    assert_eq!((s.locked(), s.waits(), s.value("k", c.ts())), (String::new(), vec![], NONE.into()));
    s.ok(c.begin("k").one_phase(&[put("k", "1")]));
    assert_eq!(s.value("k", c.ts()), "1");
}

#[test]
fn a_raw_key_is_refused_to_transactions_and_the_reverse() {
    let (c, s) = Stores::one();
    s.ok(raw_put("raw", 0));
    s.aborts(c.begin("k").one_phase(&[put("k", "1"), put("raw", "1")]), "use a raw client");
    s.aborts(c.pessimistic("k").lock(&["k", "raw"]), "use a raw client");
    s.aborts(get("raw", c.ts()), "use a raw client");
    assert_holds_nothing(&c, &s);
    s.aborts(raw_put("k", 0), "use a transaction");
    s.aborts(RawGetRequest { key: bytes("k"), ..Default::default() }, "use a transaction");
    let swap = RawCasRequest { key: bytes("k"), previous_not_exist: true, ..Default::default() };
    s.aborts(swap, "use a transaction");
    for cf in ["lock", "write"] {
        s.ok(RawPutRequest { cf: cf.into(), ..raw_put("k", 0) });
    }

    let v2 = s.with(|context| context.api_version = ApiVersion::V2.into());
    v2.aborts(c.begin("r\0\0\0k").prewrite(&[put("r\0\0\0k", "1")]), "use a raw client");
    v2.aborts(raw_put("x\0\0\0k", 0), "use a transaction");
    v2.ok(c.begin("x\0\0\0k").prewrite(&[put("x\0\0\0k", "1")]));
}

#[test]
fn a_transaction_waits_for_a_raw_write_in_flight_and_is_refused() {
    let (c, s) = Stores::three();
    c.env.hold(1);
    let swap = RawCasRequest { key: bytes("b"), previous_not_exist: true, ..Default::default() };
    let (raw, swap) = (s.propose(raw_put("a", 0)), s.propose(swap));
    // Raw writes do not wait for each other.
    let (first, second) = (s.propose(raw_put("d", 0)), s.propose(raw_put("d", 0)));
    let commit = s.start(c.begin("a").one_phase(&[put("a", "1")]));
    let lock = s.start(c.pessimistic("b").lock(&["b"]));
    // A transaction on another key does not wait.
    let other = s.propose(c.begin("c").one_phase(&[put("c", "1")]));
    c.env.release();
    assert!(swap.ok().succeed);
    other.ok();
    for put in [raw, first, second] {
        put.ok();
    }
    for refusal in [commit.fails("abort"), lock.fails("abort")] {
        assert!(refusal.abort.contains("use a raw client"), "{refusal:?}");
    }
}

#[test]
fn a_raw_write_waits_for_a_transaction_in_flight_and_is_refused() {
    let (c, s) = Stores::three();
    c.env.hold(1);
    let commit = s.propose(c.begin("k").one_phase(&[put("k", "1")]));
    let raw = s.start(raw_put("k", 0));
    let other = s.propose(raw_put("other", 0));
    c.env.release();
    commit.ok();
    other.ok();
    assert!(raw.fails("abort").abort.contains("use a transaction"));
    assert_eq!(c.stored(1, Cf::Default), ["other"]);
}

#[test]
fn a_raw_write_stops_waiting_for_a_transaction_that_cannot_commit() {
    let (c, s) = Stores::three();
    c.env.hold(1);
    let commit = s.propose(c.begin("k").one_phase(&[put("k", "1")]));
    assert!(s.refuses(raw_put("k", 0)).server_is_busy.is_some());
    c.env.release();
    commit.ok();
    c.put("k", "2");
    assert!(c.stored(1, Cf::Default).is_empty());
}

fn raw_delete(key: &str) -> RawDeleteRequest {
    RawDeleteRequest { key: bytes(key), ..Default::default() }
}

#[test]
fn a_delete_of_a_key_of_the_other_kind_is_refused() {
    let (c, s) = Stores::one();
    s.ok(raw_put("raw", 0));
    s.ok(c.begin("k").one_phase(&[put("k", "1")]));
    s.aborts(c.begin("raw").prewrite(&[op(Op::Del, "raw")]), "use a raw client");
    s.aborts(raw_delete("k"), "use a transaction");
    let batch = RawBatchDeleteRequest { keys: keys(&["raw", "k"]), ..Default::default() };
    s.aborts(batch, "use a transaction");
    let v2 = s.with(|context| context.api_version = ApiVersion::V2.into());
    v2.aborts(raw_delete("x\0\0\0k"), "use a transaction");

    // A key that was deleted is free for the other kind, and the delete stays committed.
    let delete = c.begin("k").one_phase(&[op(Op::Del, "k")]);
    let commit_ts = s.ok(delete.clone()).one_pc_commit_ts;
    s.ok(raw_delete("k"));
    s.ok(raw_put("k", 0));
    assert_eq!(s.idle(delete).one_pc_commit_ts, commit_ts);
}

#[test]
fn a_key_with_a_value_of_each_kind_is_deleted_by_either() {
    let (c, s) = Stores::one();
    s.ok(c.begin("a").one_phase(&[put("a", "1"), put("b", "1")]));
    // A store looks up only the first keys of a batch.
    let names = (0..100).map(|number| number.to_string()).chain(["a".into(), "b".into()]);
    let pair = |key: String| KvPair { key: key.into(), value: bytes("raw"), ..Default::default() };
    s.ok(RawBatchPutRequest { pairs: names.map(pair).collect(), ..Default::default() });
    s.ok(raw_delete("a"));
    s.aborts(raw_delete("a"), "use a transaction");
    s.ok(c.begin("b").one_phase(&[op(Op::Del, "b")]));
    s.aborts(get("b", c.ts()), "use a raw client");
}

#[test]
fn timestamps_of_zero_and_of_the_future_are_refused() {
    let (c, s) = Stores::one();
    let (good, future) = (c.pessimistic("k"), c.ts() + Timestamp::new(3_600_000, 0).0);
    for (ts, words) in [(0, "is 0"), (future, "ahead"), (MAX - 1, "ahead")] {
        let t = Txn { start: ts, for_update: ts, ..good.clone() };
        s.aborts(get("k", ts), words);
        s.aborts(batch_get(&["k"], ts), words);
        s.aborts(scan(ts), words);
        s.aborts(t.lock(&["k"]), words);
        s.aborts(good.at(ts).lock(&["k"]), words);
        s.aborts(t.prewrite(&[put("k", "1")]), words);
        s.aborts(t.one_phase(&[put("k", "1")]), words);
        s.aborts(t.unlock(&["k"]), words);
        s.aborts(t.rollback(&["k"]), words);
        s.aborts(t.cleanup("k", 0), words);
        s.aborts(t.status(c.ts()), words);
        assert!(s.refuses(t.secondaries(&["k"])).message.contains(words));
        s.aborts(ResolveLockRequest { keys: keys(&["k"]), ..t.resolve(0) }, words);
        s.fails(t.commit(&["k"], c.ts()), "abort");
        s.fails(t.heart_beat(TTL), "txn_not_found");
    }
    s.aborts(good.commit(&["k"], future), "ahead");
    s.aborts(good.commit(&["k"], MAX), "ahead");
    s.aborts(good.resolve(future), "ahead");
    s.aborts(good.status(future), "ahead");
    s.aborts(good.at(future).one_phase(&[put("k", "1")]), "ahead");
    s.aborts(
        PrewriteRequest { min_commit_ts: future, ..good.one_phase(&[put("k", "1")]) },
        "ahead",
    );
    s.aborts(PessimisticLockRequest { min_commit_ts: future, ..good.lock(&["k"]) }, "ahead");
    s.aborts(ScanLockRequest { max_version: future, ..Default::default() }, "ahead");
    assert_holds_nothing(&c, &s);
}

#[test]
fn a_commit_is_after_its_start() {
    let (c, s) = Stores::one();
    let t = c.begin("k");
    s.ok(t.prewrite(&[put("k", "1")]));
    for commit_ts in [t.start - 1, t.start] {
        s.aborts(t.commit(&["k"], commit_ts), "cannot start at");
        s.aborts(t.resolve(commit_ts), "cannot start at");
    }
    s.aborts(t.commit(&["k"], 0), "cannot start at");
    s.ok(t.rollback(&["k"]));
    assert_holds_nothing(&c, &s);
}

#[test]
fn a_request_that_contradicts_itself_is_refused() {
    let (c, s) = Stores::one();
    let (t, k) = (c.pessimistic("elsewhere"), || put("k", "1"));
    s.aborts(t.one_phase(&[k()]), "primary is not among its keys");
    s.aborts(t.with_primary("").prewrite(&[k()]), "empty");
    s.aborts(t.prewrite(&[k(), k()]), "twice");
    s.aborts(t.prewrite(&[k(), put("", "1")]), "empty");
    s.aborts(t.prewrite(&[op(Op::Rollback, "k")]), "cannot be prewritten");
    s.aborts(PessimisticLockRequest { mutations: vec![k()], ..t.lock(&[]) }, "another operation");
    s.aborts(t.at(t.start - 1).lock(&["k"]), "before its start");
    s.aborts(
        PessimisticLockRequest { lock_only_if_exists: true, ..t.lock(&["k"]) },
        "return_values",
    );
    assert_holds_nothing(&c, &s);
}

#[test]
fn what_is_too_large_is_refused_as_a_whole() {
    let (c, s) = Stores::one();
    let (t, before) = (c.begin("k"), s.last());
    let many = (1..100_000).map(|number| put(&number.to_string(), "1"));
    let many: Vec<_> = many.chain([put("k", "1")]).collect();
    let large = |size| [put("k", &"v".repeat(size))];
    // The last request is too large only with the overhead that the store adds.
    for mutations in [&many[..], &large(MAX_COMMAND_BYTES + 1), &large(MAX_COMMAND_BYTES - 16)] {
        for request in [t.prewrite(mutations), t.one_phase(mutations)] {
            let error = s.refuses(request);
            assert!(error.raft_entry_too_large.is_some(), "{error:?}");
        }
    }
    assert_eq!(s.last(), before);
    let key = "k".repeat(MAX_KEY_BYTES + 1);
    s.fails(t.prewrite(&[put("k", "1"), put(&key, "1")]), "abort");
    s.fails(get(&key, t.start), "abort");
    assert_holds_nothing(&c, &s);
    c.put(&key[1..], &"v".repeat(MAX_COMMAND_BYTES - (64 << 10)));
    assert_eq!(s.value(&key[1..], c.ts()).len(), MAX_COMMAND_BYTES - (64 << 10));
}

#[test]
fn a_wait_of_a_year_ends_after_a_second() {
    let (c, s) = Stores::one();
    let (holder, began) = (c.pessimistic("k"), Instant::now());
    s.ok(holder.lock(&["k"]));
    let wait = |wait_timeout| {
        s.queue(PessimisticLockRequest { wait_timeout, ..c.pessimistic("k").lock(&["k"]) })
    };
    for waiting in [wait(365 * 24 * 3_600_000), wait(i64::MAX)] {
        assert_eq!(waiting.fails("locked").locked.unwrap().lock_version, holder.start);
    }
    assert!(began.elapsed() >= Duration::from_secs(1));
    s.ok(holder.unlock(&["k"]));
    assert_holds_nothing(&c, &s);
}

#[test]
fn a_transaction_with_a_key_that_cannot_be_locked_leaves_no_lock() {
    let (c, s) = Stores::one();
    let too_long = "x".repeat(MAX_KEY_BYTES + 1);
    for (bad, words) in [(&too_long[..], "longer than"), ("", "empty")] {
        let t = c.begin("k");
        s.aborts(t.prewrite_async(&[put("k", "1")], &["l", bad]), words);
        s.aborts(t.with_primary(bad).prewrite(&[put("k", "1")]), words);
        s.aborts(c.pessimistic(bad).lock(&["k"]), words);
        s.aborts(c.pessimistic("k").lock(&["k", bad]), words);

        // Other requests of the transaction have taken locks, and its client releases all keys at once.
        s.ok(t.prewrite_async(&[put("l", "1"), put("m", "1")], &[]));
        assert_eq!(s.idle(t.secondaries(&["l", "l"])).locks.len(), 2);
        assert_eq!(s.idle(t.secondaries(&["l", bad])), CheckSecondaryLocksResponse::default());
        s.idle(ResolveLockRequest { keys: keys(&[bad]), ..t.resolve(0) });
        s.ok(ResolveLockRequest { keys: keys(&["m", bad]), ..t.resolve(0) });
        s.ok(t.rollback(&["k", "l", bad]));
        let t = c.pessimistic("k");
        s.ok(t.lock(&["k"]));
        s.ok(t.unlock(&["k", bad]));
    }
    assert_holds_nothing(&c, &s);
}

#[test]
fn a_lock_is_resolved_although_its_primary_was_committed_too_early() {
    let (c, s) = Stores::one();
    let (t, early, least) = (c.begin("p"), c.ts(), c.ts());
    s.ok(t.prewrite(&[put("p", "1")]));
    s.ok(PrewriteRequest { min_commit_ts: least, ..t.prewrite(&[put("s", "1")]) });
    s.ok(t.commit(&["p"], early));
    s.ok(t.resolve(early));
    assert_eq!((s.locked(), s.records("s")), (String::new(), vec![(Op::Put, least)]));
}
