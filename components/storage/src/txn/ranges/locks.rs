//! Range locks. Each looks like an ordinary lock on whichever of its keys a request meets, so every
//! client can wait for it and resolve it.
//!
//! | kind | keeps out | leaves |
//! |---|---|---|
//! | `Delete` | writers, and readers as the lock of a delete does | a tombstone |
//! | `Lock`, `Pessimistic` | writers that have no lock on their key yet | nothing |
//!
//! The payload of a fragment is `floor: u64 | the lock`. A released lock leaves an empty payload
//! until garbage collection. If it were deleted, every read of the keys after it would have to skip
//! the deletion.

use bytes::Bytes;
use esker_common::text::display_key;
use esker_engine::Cf;
use esker_model::{KeyRange, Timestamp, anchor};
use esker_mutants::bug;
use esker_raftstore::state::bounds;
use esker_rpc::proto::kvrpcpb::LockInfo;

use super::{first_key, plain_end};
use crate::StorageError;
use crate::txn::key::Key;
use crate::txn::reader::Reader;
use crate::txn::record::Lock;

/// The most locks that one response lists as obstacles to a range lock.
pub(super) const MAX_REPORTED_LOCKS: usize = 256;

/// The payload of a locked fragment.
pub(super) struct Held {
    pub lock: Lock,
    /// No put in the fragment is above this timestamp. It is the maximum once the transaction has
    /// committed a put of its own there.
    pub floor: Timestamp,
}

impl Held {
    pub fn encode(self) -> Bytes {
        [&self.floor.0.to_be_bytes()[..], &self.lock.encode()].concat().into()
    }

    /// The lock in the payload of the fragment at `start`, unless it is released.
    pub fn decode(start: &[u8], payload: &[u8]) -> Result<Option<Held>, StorageError> {
        if payload.is_empty() {
            return Ok(None);
        }
        let (floor, lock) = payload.split_first_chunk().ok_or_else(|| {
            StorageError::Corrupt(format!("the range lock at {} is malformed", display_key(start)))
        })?;
        let floor = Timestamp(u64::from_be_bytes(*floor));
        Ok(Some(Held { lock: Lock::decode(start, lock)?, floor }))
    }
}

/// The part of a range lock that lies in a searched range.
pub(in crate::txn) struct RangeLock {
    /// The first key of the part, under which clients see the lock.
    pub key: Key,
    pub range: KeyRange,
    pub lock: Lock,
}

impl RangeLock {
    /// The lock's wire form.
    pub fn info(&self) -> LockInfo {
        LockInfo { range_end: Some(plain_end(&self.range)), ..self.lock.info(&self.key.plain) }
    }
}

impl Reader<'_> {
    /// The range lock over a stored key.
    pub fn range_lock(self, stored: &[u8]) -> Result<Option<Lock>, StorageError> {
        let Some(mut fragments) = self.fragments(Cf::RangeLock) else { return Ok(None) };
        fragments.seek_for(stored);
        let Some(found) = fragments.here()?.filter(|it| it.is_above(stored)) else {
            return Ok(None);
        };
        Ok(Held::decode(found.start, found.payload)?.map(|held| held.lock))
    }

    /// The lock that the transaction of `start_ts` meets when it wants to write a key: the key's own,
    /// or else another transaction's range lock.
    pub fn lock_for_writer(
        self,
        key: &Key,
        start_ts: Timestamp,
    ) -> Result<Option<Lock>, StorageError> {
        match self.lock(key)? {
            None => self.foreign_range_lock(key, start_ts),
            own => Ok(own),
        }
    }

    /// The range lock that keeps the transaction of `start_ts` from locking this key.
    pub fn foreign_range_lock(
        self,
        key: &Key,
        start_ts: Timestamp,
    ) -> Result<Option<Lock>, StorageError> {
        let lock = self.range_lock(&key.stored)?.filter(|_| !bug!(WritePastRangeLocks));
        Ok(lock.filter(|lock| lock.start_ts != start_ts && !anchor::is_of(&key.plain, start_ts)))
    }

    /// The first `limit` range locks in a stored range that are `wanted`, in key order.
    pub fn range_locks(
        self,
        range: &KeyRange,
        limit: usize,
        wanted: impl Fn(&Lock) -> bool,
    ) -> Result<Vec<RangeLock>, StorageError> {
        let mut found = Vec::new();
        self.visit_fragments(Cf::RangeLock, range, |fragment| {
            if let Some(Held { lock, .. }) = Held::decode(fragment.start, fragment.payload)?
                && wanted(&lock)
                && let Some(range) = fragment.range().intersection(range)
                && let Some(key) = first_key(&range)
            {
                found.push(RangeLock { key, range, lock });
            }
            Ok(found.len() < limit)
        })?;
        Ok(found)
    }

    /// The first locks of other transactions on single keys of a stored range, apart from anchors.
    pub(super) fn foreign_key_locks(
        self,
        range: &KeyRange,
        start_ts: Timestamp,
    ) -> Result<Vec<(Key, Lock)>, StorageError> {
        let mut found = Vec::new();
        let mut add = |stored: &[u8], record: &[u8]| {
            let (key, lock) = (Key::of_stored(stored)?, Lock::decode(stored, record)?);
            let is_anchor = !lock.changes_data() && anchor::is_of(&key.plain, lock.start_ts);
            if !is_anchor {
                let other = lock.holders().find(|holder| holder.start_ts != start_ts);
                found.extend(other.map(|other| (key, other.clone())));
            }
            Ok::<bool, StorageError>(found.len() < MAX_REPORTED_LOCKS)
        };
        let (start, end) = bounds(range);
        let mut locks = self.0.iter(Cf::Lock, start, end);
        locks.seek_to_first();
        while locks.valid()? && add(locks.key(), locks.value())? {
            locks.next();
        }
        for (stored, record) in self.volatile_locks_in(range) {
            if !add(&stored, &record)? {
                break;
            }
        }
        Ok(found)
    }
}
