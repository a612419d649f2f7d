//! The oldest locks on a store, for metrics and operators.
//!
//! They are read from the engine and from memory, whatever the store's role in their regions. So no region is woken
//! and no quorum is needed, but a follower may show a lock that its leader has removed.

use bytes::Bytes;
use esker_engine::Cf;
use esker_model::{KeyRange, Timestamp};

use super::key::Key;
use super::reader::Reader;
use super::record::Lock;
use crate::{Storage, StorageError};

/// The maximum number of locks that one search examines, in key order.
const MAX_EXAMINED_LOCKS: usize = 1 << 20;

/// A lock of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OldLock {
    /// The key in the client's form.
    pub key: Bytes,
    pub primary: Bytes,
    pub start_ts: Timestamp,
    pub ttl_ms: u64,
}

impl Storage {
    /// At most `limit` locks, oldest first. Blocks while it scans the store's locks.
    ///
    /// # Errors
    /// When the engine fails, or a lock cannot be decoded.
    pub fn oldest_locks(&self, limit: usize) -> Result<Vec<OldLock>, StorageError> {
        let mut oldest: Vec<OldLock> = Vec::new();
        let mut examine = |stored: &[u8], record: &[u8]| {
            let Lock { primary, start_ts, ttl_ms, .. } = Lock::decode(stored, record)?;
            let rank = oldest.partition_point(|known| known.start_ts <= start_ts);
            if rank < limit {
                let key = Key::of_stored(stored)?.plain;
                oldest.insert(rank, OldLock { key, primary, start_ts, ttl_ms });
                oldest.truncate(limit);
            }
            Ok::<(), StorageError>(())
        };
        let view = self.store().engine().snapshot();
        let mut locks = view.iter_uncached(Cf::Lock, b"", None);
        locks.seek_to_first();
        for _ in 0..MAX_EXAMINED_LOCKS {
            if !locks.valid()? {
                break;
            }
            examine(locks.key(), locks.value())?;
            locks.next();
        }
        for found in
            Reader::new(&view).range_locks(&KeyRange::all(), MAX_EXAMINED_LOCKS, |_| true)?
        {
            examine(&found.key.stored, &found.lock.encode())?;
        }
        for (stored, record) in self.volatile_lock_records() {
            examine(&stored, &record)?;
        }
        Ok(oldest)
    }
}
