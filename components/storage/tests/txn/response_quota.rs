//! Responses with large locks, to clients that do not read them.

use std::sync::Arc;

use esker_rpc::admission::responses::{CONNECTION_SHARE_BYTES, SMALL_VALUE_BYTES};
use prost::Message as _;

use crate::harness::*;

/// The approximate size of the lock of [`large_lock`].
const LOCK_BYTES: usize = 4 << 20;
const SECONDARIES: usize = 1 << 10;

/// Locks `k` as the primary of an async commit with very long secondaries.
fn large_lock(c: &Stores, s: &Endpoint) -> Txn {
    let txn = c.begin("k");
    let secondary = |n| Bytes::from(format!("{n:0width$}", width = LOCK_BYTES / SECONDARIES));
    let secondaries = (0..SECONDARIES).map(secondary).collect();
    s.ok(PrewriteRequest { secondaries, ..txn.prewrite_async(&[put("k", "1")], &[]) });
    txn
}

#[test]
fn an_error_lists_few_secondaries_and_the_status_lists_all() {
    let (c, s) = Stores::one();
    let txn = large_lock(&c, &s);
    let errors = [
        s.fails(get("k", c.ts()), "locked"),
        s.fails(c.begin("k").prewrite(&[put("k", "2")]), "locked"),
        s.fails(c.pessimistic("k").lock(&["k"]), "locked"),
    ];
    assert!(errors.iter().all(|error| error.encoded_len() < SMALL_VALUE_BYTES));
    assert_eq!(s.ok(txn.status(c.ts())).lock_info.unwrap().secondaries.len(), SECONDARIES);

    s.ok(c.begin("p").prewrite_async(&[put("p", "1")], &["q"]));
    assert_eq!(s.fails(get("p", c.ts()), "locked").locked.unwrap().secondaries, ["q"]);
}

#[test]
fn unread_statuses_stay_within_the_share_of_their_connection() {
    let (c, s) = Stores::one();
    let (txn, connection) = (large_lock(&c, &s), Arc::default());
    let ask = || s.unread(txn.status(c.ts()), &connection);
    let unread: Vec<_> = (0..CONNECTION_SHARE_BYTES / LOCK_BYTES).map(|_| ask()).collect();
    let bytes: usize = unread.iter().map(|(response, _)| response.encoded_len()).sum();
    assert!((CONNECTION_SHARE_BYTES / 2..=CONNECTION_SHARE_BYTES).contains(&bytes), "{bytes}");
    let (last, _) = unread.last().unwrap();
    assert!(last.region_error.as_ref().unwrap().server_is_busy.is_some());
    drop(unread);
    assert!(ask().0.lock_info.is_some());
}

#[test]
fn a_status_waits_for_quota_without_holding_up_its_transaction() {
    let (c, s) = Stores::one();
    let (txn, connection) = (large_lock(&c, &s), Arc::default());
    let ask = |_| s.unread(txn.status(c.ts()), &connection);
    let unread: Vec<_> = (1..CONNECTION_SHARE_BYTES / LOCK_BYTES).map(ask).collect();
    let waiting = s.start_on(txn.status(c.ts()), Some(connection.clone()));
    s.ok(txn.heart_beat(2 * TTL));
    assert!(!waiting.is_finished());
    drop(unread);
    assert_eq!(waiting.ok().lock_info.unwrap().secondaries.len(), SECONDARIES);
}

#[test]
fn a_check_that_repeats_a_key_gets_no_response_above_the_limit() {
    let (c, s) = Stores::one();
    let txn = large_lock(&c, &s);
    let (response, permit) = s.unread(txn.secondaries(&["k"; 2]), &Arc::default());
    assert_eq!(response.locks.len(), 2);
    assert!(permit.bytes() >= response.encoded_len());
    let refused = s.refuses(txn.secondaries(&["k"; 64]));
    assert!(refused.message.contains("response-quota-mib"), "{refused:?}");
}

#[test]
fn a_prewrite_names_one_lock_when_the_quota_is_exhausted() {
    let (c, s) = Stores::one();
    let mutations: Vec<_> = (0..200).map(|n| put(&n.to_string(), "1")).collect();
    s.ok(c.begin(&"p".repeat(8_000)).prewrite(&mutations));
    let (request, connection) = (c.begin("0").prewrite(&mutations), Arc::default());
    let unread: Vec<_> = (0..64).map(|_| s.unread(request.clone(), &connection)).collect();
    let named = |at: usize| unread[at].0.errors.len();
    assert_eq!((named(0), named(63)), (200, 1));
    let permitted: usize = unread.iter().map(|(_, permit)| permit.bytes()).sum();
    assert!(permitted <= CONNECTION_SHARE_BYTES);
}
