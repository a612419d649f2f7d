//! Anchors: keys that a transaction locks only so that it has a primary key.
//!
//! A transaction is decided on one key, but one that deletes a range may write none. Its anchor lies
//! near that range, never gets a value, and belongs to no other transaction. So the lock of an anchor
//! neither blocks the range locks of others, nor is it blocked by them.

use bytes::Bytes;

use crate::Timestamp;
use crate::limits::MAX_KEY_BYTES;

const MARK: &[u8] = b"\0anchor";

/// The most bytes of a prefix that are kept. It leaves space for the suffix, and for a keyspace.
const MAX_PREFIX_BYTES: usize = MAX_KEY_BYTES - 32;

/// The anchor of the transaction of `start_ts`, among the first keys with this prefix.
pub fn key(prefix: &[u8], start_ts: Timestamp) -> Bytes {
    [&prefix[..prefix.len().min(MAX_PREFIX_BYTES)], MARK, &start_ts.0.to_be_bytes()].concat().into()
}

/// Whether `key` is an anchor of the transaction of `start_ts`.
pub fn is_of(key: &[u8], start_ts: Timestamp) -> bool {
    key.strip_suffix(&start_ts.0.to_be_bytes()).is_some_and(|key| key.ends_with(MARK))
}
