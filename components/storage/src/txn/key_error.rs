//! Key errors: the reasons for which a request fails on a key, in the terms that clients act on.

use bytes::Bytes;
use esker_common::text::display_key;
use esker_model::Timestamp;
use esker_rpc::proto::kvrpcpb::write_conflict::Reason;
use esker_rpc::proto::kvrpcpb::*;
use prost::Message as _;

use super::key::Key;
use super::record::Lock;
use crate::StorageError;
pub(super) use crate::error::abort;

impl From<KeyError> for StorageError {
    fn from(error: KeyError) -> Self {
        StorageError::Key(Box::new(error))
    }
}

pub(super) fn locked(key: &Bytes, lock: &Lock) -> KeyError {
    KeyError { locked: Some(Box::new(lock.brief_info(key))), ..KeyError::default() }
}

/// The approximate memory of a lock in a response.
pub(super) fn lock_bytes(lock: &LockInfo) -> usize {
    size_of::<LockInfo>() + size_of_val(&lock.secondaries[..]) + lock.encoded_len()
}

/// The transaction that loses a write conflict.
#[derive(Clone, Copy)]
pub(super) struct Loser<'a> {
    pub start_ts: Timestamp,
    pub primary: &'a Bytes,
}

impl Loser<'_> {
    /// A write conflict with the transaction that started at `start_ts`, and has a record at
    /// `commit_ts`.
    pub fn conflict(
        self,
        key: &Bytes,
        (start_ts, commit_ts): (Timestamp, Timestamp),
        reason: Reason,
    ) -> KeyError {
        metrics::counter!("esker_txn_conflicts_total").increment(1);
        let kind = if reason == Reason::ReadChanged { "read" } else { "write" };
        KeyError {
            retryable: format!(
                "{kind} conflict on key {} with transaction {}: run the transaction again",
                display_key(key),
                start_ts.0
            ),
            conflict: Some(WriteConflict {
                start_ts: self.start_ts.0,
                conflict_ts: start_ts.0,
                conflict_commit_ts: commit_ts.0,
                key: key.clone(),
                primary: self.primary.clone(),
                reason: reason.into(),
            }),
            ..KeyError::default()
        }
    }
}

pub(super) fn already_exists(key: &Key) -> KeyError {
    KeyError { already_exist: Some(AlreadyExist { key: key.plain.clone() }), ..KeyError::default() }
}

pub(super) fn commit_ts_unavailable() -> KeyError {
    KeyError {
        commit_ts_unavailable: Some(CommitTsUnavailable {}),
        ..abort("the keys cannot commit at the required timestamp: choose a later one".into())
    }
}

pub(super) fn not_an_integer(key: &Key) -> KeyError {
    let why =
        format!("the value of key {} is not a decimal 64-bit integer", display_key(&key.plain));
    KeyError { not_an_integer: Some(NotAnInteger { key: key.plain.clone() }), ..abort(why) }
}

pub(super) fn overflow(key: &Key) -> KeyError {
    let why = format!("the value of key {} would overflow 64 bits", display_key(&key.plain));
    KeyError { overflow: Some(Overflow { key: key.plain.clone() }), ..abort(why) }
}

pub(super) fn txn_not_found(start_ts: Timestamp, primary: &Key) -> KeyError {
    let not_found = TxnNotFound { start_ts: start_ts.0, primary_key: primary.plain.clone() };
    KeyError { txn_not_found: Some(not_found), ..KeyError::default() }
}

/// An abort error with the message "transaction N `what` on key K".
pub(super) fn aborted(start_ts: Timestamp, key: &Key, what: &str) -> KeyError {
    abort(format!("transaction {} {what} on key {}", start_ts.0, display_key(&key.plain)))
}

/// As [`aborted`], for a transaction that can no longer commit and may be run again.
pub(super) fn rolled_back(start_ts: Timestamp, key: &Key, what: &str) -> KeyError {
    KeyError { is_rolled_back: true, ..aborted(start_ts, key, what) }
}

pub(super) fn too_old(ts: Timestamp, safe_point: Timestamp) -> KeyError {
    abort(format!(
        "timestamp {} is too old: versions up to the GC safe point {} may be gone; begin a new transaction",
        ts.0, safe_point.0
    ))
}
