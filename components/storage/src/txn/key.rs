//! The stored keys of a transactional key's records.
//!
//! | family | key | holds |
//! |---|---|---|
//! | `lock` | the key's memcomparable form | its lock |
//! | `write` | that form, and the commit timestamp | a version; a rollback has its start timestamp |
//! | `value` | that form, and the start timestamp | a long value |
//!
//! Timestamps are inverted, so that the newest record of a key comes first.

use bytes::Bytes;
use esker_common::text::display_key;
use esker_engine::VERSION_BYTES;
use esker_model::{KeyRange, Region, Timestamp, memcomparable};
use esker_rpc::convert::bound;

use crate::StorageError;
use crate::keys::KeyLayout;
use crate::target::{Target, check_key};

/// The first byte of raw keys in API version 2.
const RAW_SPACE: u8 = b'r';

/// A transactional key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Key {
    /// The key in the client's form.
    pub plain: Bytes,
    pub stored: Bytes,
}

impl Key {
    /// Copies a key from a request, so that it does not keep the incoming message in memory.
    ///
    /// # Errors
    /// If the key is empty, too long, or a raw key.
    pub fn new(target: &Target, plain: &Bytes) -> Result<Key, StorageError> {
        Key::check(target, plain)?;
        Ok(Key { plain: Bytes::copy_from_slice(plain), stored: memcomparable::encode(plain) })
    }

    /// Checks that a transaction can lock this key. Fails as [`new`](Self::new) does.
    pub fn check(target: &Target, plain: &Bytes) -> Result<(), StorageError> {
        check_transactional_space(target.layout, plain)?;
        Ok(KeyLayout::Plain.stored(plain).map(drop)?)
    }

    /// The keys of a request that releases locks, sorted and without duplicates. Keys that cannot
    /// be locked are left out: the transaction has failed on them, and its other locks must still
    /// be released.
    pub fn lockable(target: &Target, plain: &[Bytes]) -> Vec<Key> {
        let mut keys: Vec<Key> =
            plain.iter().filter_map(|key| Key::new(target, key).ok()).collect();
        keys.sort_unstable();
        keys.dedup();
        keys
    }

    /// The keys of a request, sorted and without duplicates.
    pub fn sorted(target: &Target, plain: &[Bytes]) -> Result<Vec<Key>, StorageError> {
        plain.iter().try_for_each(|key| Key::check(target, key))?;
        Ok(Key::lockable(target, plain))
    }

    /// Decodes a stored key that has no timestamp.
    pub fn of_stored(stored: &[u8]) -> Result<Key, StorageError> {
        let plain = memcomparable::decode(stored).ok_or_else(|| no_key(stored))?;
        Ok(Key { plain: plain.into(), stored: Bytes::copy_from_slice(stored) })
    }

    pub fn at(&self, ts: Timestamp) -> Vec<u8> {
        at(&self.stored, ts)
    }

    /// Whether the region's end lies within the span of this key's records. Such a key has no
    /// records, and gets none: see `straddling`.
    pub fn straddles_end_of(&self, region: &Region) -> bool {
        region.range.end().is_some_and(|end| end.starts_with(&self.stored))
    }

    /// Checks that the region has all records of this key.
    pub fn check_in(&self, region: &Region) -> Result<(), StorageError> {
        check_key(region, &self.stored)?;
        if self.straddles_end_of(region) {
            Err(StorageError::Refused(format!(
                "region {} was split for raw keys in the middle of key {}: merge it with the next one",
                region.id,
                display_key(&self.plain)
            )))
        } else {
            Ok(())
        }
    }
}

/// The key of the record at `ts`. No record has [`Timestamp::ZERO`], so that key sorts after all of
/// the key's records.
pub(super) fn at(stored: &[u8], ts: Timestamp) -> Vec<u8> {
    [stored, &(!ts.0).to_be_bytes()].concat()
}

/// Splits a record's key into the stored key and the timestamp.
pub(super) fn parts(record: &[u8]) -> Result<(&[u8], Timestamp), StorageError> {
    let (stored, ts) = record.split_last_chunk::<VERSION_BYTES>().ok_or_else(|| no_key(record))?;
    Ok((stored, Timestamp(!u64::from_be_bytes(*ts))))
}

/// The stored form of a client's range, or `None` if it is empty. An empty key means unbounded.
pub(super) fn range(lower: &Bytes, upper: &Bytes) -> Option<KeyRange> {
    let layout = KeyLayout::Memcomparable;
    KeyRange::new(layout.bound(lower), bound(layout.bound(upper))).ok()
}

pub(super) fn no_key(stored: &[u8]) -> StorageError {
    StorageError::Corrupt(format!("{} is not a transactional key", display_key(stored)))
}

pub(super) fn raw_key_error(key: &[u8]) -> StorageError {
    StorageError::Refused(format!("key {} is a raw key: use a raw client for it", display_key(key)))
}

fn check_transactional_space(layout: KeyLayout, key: &[u8]) -> Result<(), StorageError> {
    if layout == KeyLayout::Memcomparable && key.first() == Some(&RAW_SPACE) {
        Err(raw_key_error(key))
    } else {
        Ok(())
    }
}
