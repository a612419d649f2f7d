//! Rollback fences, for a key whose versions straddle a boundary among raw keys.
//!
//! Such a key is never locked, but its transaction must be able to finish, or its other locks would
//! remain. A rollback must make the key refuse a late prewrite, even after a merge has made the key
//! whole again. But the rollback record's position may lie in another region. So the key gets a
//! *rollback fence* instead: the latest start timestamp that was rolled back. No transaction that
//! began at or before it can lock the key.
//!
//! The fence is stored in the family `value` under the encoded key without a timestamp, which is always in the
//! key's own region. It is a format byte and the timestamp. Only a deletion of the key's range removes it.

use bytes::Bytes;
use esker_common::text::display_key;
use esker_engine::Cf;
use esker_model::Timestamp;
use esker_raftstore::Mutation;

use super::key::{self, Key};
use super::key_error::rolled_back;
use super::reader::Reader;
use crate::StorageError;

const FORMAT: u8 = 1;

/// Zero for a key without a fence.
fn fence(reader: Reader<'_>, key: &Key) -> Result<Timestamp, StorageError> {
    let decode = |stored: &[u8]| match stored {
        [FORMAT, ts @ ..] => ts.try_into().ok().map(|ts| Timestamp(u64::from_be_bytes(ts))),
        _ => None,
    };
    let found = reader.0.get_with(Cf::Value, &key.stored, decode)?;
    found.unwrap_or(Some(Timestamp::ZERO)).ok_or_else(|| {
        let key = display_key(&key.plain);
        StorageError::Corrupt(format!("the rollback fence of key {key} cannot be read"))
    })
}

/// Removes a straddling key's changes from a command, and raises the key's fence to the latest
/// rollback among them.
pub(super) fn fence_rollbacks(
    reader: Reader<'_>,
    straddling: &Key,
    mutations: &mut Vec<Mutation>,
) -> Result<(), StorageError> {
    let is_of_key = |mutation: &mut Mutation| match mutation {
        Mutation::Put { key, .. } | Mutation::Delete { key, .. } => {
            key.starts_with(&straddling.stored)
        }
        _ => false,
    };
    let mut latest = Timestamp::ZERO;
    for mutation in mutations.extract_if(.., is_of_key) {
        // Every write record is a rollback, because a key that cannot be locked cannot be
        // committed.
        if let Mutation::Put { cf: Cf::Write, key: rollback, .. } = mutation {
            latest = latest.max(key::parts(&rollback)?.1);
        }
    }
    if latest > fence(reader, straddling)? {
        let value = Bytes::from([&[FORMAT][..], &latest.0.to_be_bytes()[..]].concat());
        mutations.push(Mutation::Put { cf: Cf::Value, key: straddling.stored.clone(), value });
    }
    Ok(())
}

/// Checks that the key's fence lets the transaction of `start_ts` lock it.
pub(super) fn check_fence(
    reader: Reader<'_>,
    key: &Key,
    start_ts: Timestamp,
) -> Result<(), StorageError> {
    if start_ts > fence(reader, key)? {
        return Ok(());
    }
    Err(rolled_back(
        start_ts,
        key,
        "is rolled back, because a region boundary lay among the versions",
    )
    .into())
}
