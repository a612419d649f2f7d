//! No key is both raw and transactional.
//!
//! The two kinds share no column family, so neither can damage the other. But a client that mixes them up
//! would find nothing, or write a value that its readers never see. So it is told.
//!
//! In API version 2 the first byte of a key says which kind it is. In version 1 only the data does, and a
//! store looks at what it holds itself. The two forms of a key lie in the same region as a rule.

use bytes::Bytes;
use esker_engine::Cf;
use esker_model::{Timestamp, memcomparable};
use esker_raftstore::raw_value::StoredValue;
use esker_rpc::display_key;

use super::key::Key;
use super::reader::Reader;
use crate::keys::KeyLayout;
use crate::{Storage, StorageError};

/// The first byte of keys in API version 2.
const RAW_SPACE: u8 = b'r';
const TRANSACTIONAL_SPACE: u8 = b'x';

/// Of a raw request only so many keys are looked up. A client that is mistaken is so in all of them.
const MAX_KEYS_LOOKED_UP: usize = 16;

fn is_raw(key: &[u8]) -> StorageError {
    StorageError::Refused(format!("key {} is a raw key: use a raw client for it", display_key(key)))
}

fn is_transactional(key: &[u8]) -> StorageError {
    StorageError::Refused(format!(
        "key {} belongs to transactions: use a transaction for it",
        display_key(key)
    ))
}

pub(super) fn check_transactional_space(layout: KeyLayout, key: &[u8]) -> Result<(), StorageError> {
    match layout == KeyLayout::Memcomparable && key.first() == Some(&RAW_SPACE) {
        true => Err(is_raw(key)),
        false => Ok(()),
    }
}

/// Checks that a key of a transaction has no raw value.
pub(super) fn check_not_raw(reader: Reader<'_>, key: &Key, now_s: u64) -> Result<(), StorageError> {
    let is_live = |stored: &[u8]| StoredValue::read(stored).is_ok_and(|value| value.is_live(now_s));
    match reader.0.get_with(Cf::Default, &key.plain, is_live)? {
        Some(true) => Err(is_raw(&key.plain)),
        Some(false) | None => Ok(()),
    }
}

impl Storage {
    /// Checks that no transaction has locked these keys of a raw request, or given them a value.
    pub(crate) fn check_raw_keys<'a>(
        &self,
        layout: KeyLayout,
        mut keys: impl Iterator<Item = &'a Bytes>,
    ) -> Result<(), StorageError> {
        if layout == KeyLayout::Memcomparable {
            let other = keys.find(|key| key.first() == Some(&TRANSACTIONAL_SPACE));
            return other.map_or(Ok(()), |key| Err(is_transactional(key)));
        }
        if !self.txn().is_used() {
            return Ok(());
        }
        let view = self.store().engine().snapshot();
        for plain in keys.take(MAX_KEYS_LOOKED_UP) {
            let (reader, key) =
                (Reader(&view), Key { plain: plain.clone(), stored: memcomparable::encode(plain) });
            if reader.lock(&key)?.is_some()
                || reader.versions(&key, Timestamp::MAX).next_put()?.is_some()
            {
                return Err(is_transactional(plain));
            }
        }
        Ok(())
    }
}
