//! The oldest locks on a store, for metrics and operators.
//!
//! They are read from the engine, whatever the store's role in their regions. So no region is woken
//! and no quorum is needed, but a follower may show a lock that its leader has removed.

use bytes::Bytes;
use esker_engine::Cf;
use esker_model::Timestamp;

use super::key::Key;
use super::record::Lock;
use crate::{Storage, StorageError};

/// The locks that one search examines, in the order of their keys.
const MAX_EXAMINED_LOCKS: usize = 1 << 20;

/// A lock of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OldLock {
    /// As its client names it.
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
        let view = self.store().engine().snapshot();
        let mut locks = view.iter_uncached(Cf::Lock, b"", None);
        locks.seek_to_first();
        let mut oldest: Vec<OldLock> = Vec::new();
        for _ in 0..MAX_EXAMINED_LOCKS {
            if !locks.valid()? {
                break;
            }
            let lock = Lock::decode(locks.key(), locks.value())?;
            let rank = oldest.partition_point(|known| known.start_ts <= lock.start_ts);
            if rank < limit {
                let found = OldLock {
                    key: Key::of_stored(locks.key())?.plain,
                    primary: lock.primary.clone(),
                    start_ts: lock.start_ts,
                    ttl_ms: lock.ttl_ms,
                };
                oldest.insert(rank, found);
                oldest.truncate(limit);
            }
            locks.next();
        }
        Ok(oldest)
    }
}
