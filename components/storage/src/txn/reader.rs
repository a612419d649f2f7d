//! The MVCC reader: the lock, versions and values of one key, as a view has them.

use bytes::Bytes;
use esker_common::text::display_key;
use esker_engine::{Cf, KvIter, KvSnapshot};
use esker_model::Timestamp;

use super::key::{self, Key};
use super::record::{Lock, Write, WriteKind};
use super::volatile_locks::RegionLocks;
use crate::StorageError;

/// Reads records of keys that the caller knows to be in the view's region.
#[derive(Clone, Copy)]
pub(super) struct Reader<'a>(pub &'a KvSnapshot, Option<&'a RegionLocks>);

/// A transaction's outcome, according to one key's records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Committed(Timestamp),
    RolledBack,
    Open,
}

/// A record, and the timestamp at which it is stored.
#[derive(Clone, Copy, Debug)]
pub(super) struct Version {
    pub ts: Timestamp,
    pub write: Write,
}

impl Version {
    /// The start and end timestamps of the record's transaction.
    pub fn span(self) -> (Timestamp, Timestamp) {
        (self.write.start_ts, self.ts)
    }
}

/// A cursor over the records of one key, which goes from newer ones to older ones.
pub(super) struct Versions<'a> {
    reader: Reader<'a>,
    key: &'a Key,
    records: KvIter,
}

impl<'a> Reader<'a> {
    pub fn new(view: &'a KvSnapshot) -> Self {
        Reader(view, None)
    }

    /// Makes the reader also see in-memory pessimistic locks. Only commands need them.
    pub fn with_volatile_locks(self, locks: Option<&'a RegionLocks>) -> Self {
        Reader(self.0, locks)
    }

    /// The lock, if it is only in memory.
    pub fn volatile_lock(self, key: &Key) -> Result<Option<Lock>, StorageError> {
        let record = self.1.and_then(|locks| locks.get(&key.stored));
        record.map(|record| Lock::decode(&key.stored, &record)).transpose()
    }

    pub fn lock(self, key: &Key) -> Result<Option<Lock>, StorageError> {
        if let Some(lock) = self.volatile_lock(key)? {
            return Ok(Some(lock));
        }
        self.0.get_with(Cf::Lock, &key.stored, |lock| Lock::decode(&key.stored, lock))?.transpose()
    }

    /// The key's lock, if it belongs to this transaction.
    pub fn own_lock(self, key: &Key, start_ts: Timestamp) -> Result<Option<Lock>, StorageError> {
        Ok(self.lock(key)?.filter(|lock| lock.start_ts == start_ts))
    }

    /// The record at exactly this timestamp, with its short value.
    pub fn write_at(
        self,
        key: &Key,
        ts: Timestamp,
    ) -> Result<Option<(Write, Option<Bytes>)>, StorageError> {
        let found = self.0.get_with(Cf::Write, &key.at(ts), |stored| {
            let (write, value) = Write::decode(&key.stored, stored)?;
            Ok((write, value.map(Bytes::copy_from_slice)))
        });
        found?.transpose()
    }

    pub fn is_rolled_back(self, key: &Key, start_ts: Timestamp) -> Result<bool, StorageError> {
        Ok(self.write_at(key, start_ts)?.is_some_and(|(write, _)| write.rolls_back()))
    }

    /// The records at or before `from`.
    pub fn versions(self, key: &'a Key, from: Timestamp) -> Versions<'a> {
        let mut records = self.0.iter_versions(&key.stored);
        records.seek(&key.at(from));
        Versions { reader: self, key, records }
    }

    pub fn outcome(self, key: &'a Key, start_ts: Timestamp) -> Result<Outcome, StorageError> {
        // Search past newer commits of other transactions, which must not hide this one's
        // (tikv#12369).
        let mut versions = self.versions(key, Timestamp::MAX);
        while let Some(Version { ts, write }) =
            versions.here()?.filter(|found| found.ts >= start_ts)
        {
            if ts == start_ts && write.rolls_back() {
                return Ok(Outcome::RolledBack);
            }
            if write.start_ts == start_ts {
                return Ok(Outcome::Committed(ts));
            }
            versions.advance();
        }
        Ok(Outcome::Open)
    }

    /// Calls `visit` with the value of a put: the short value if there is one, and otherwise the
    /// long one.
    pub fn with_value<T>(
        self,
        stored: &[u8],
        start_ts: Timestamp,
        short: Option<&[u8]>,
        visit: impl FnOnce(&[u8]) -> T,
    ) -> Result<T, StorageError> {
        match short {
            Some(value) => Ok(visit(value)),
            None => self.0.get_with(Cf::Value, &key::at(stored, start_ts), visit)?.ok_or_else(|| {
                StorageError::Corrupt(format!(
                    "the value that transaction {} wrote under {} is missing; was its range deleted meanwhile?",
                    start_ts.0,
                    display_key(stored)
                ))
            }),
        }
    }
}

impl Versions<'_> {
    /// The current record, or `None` after the last one.
    pub fn here(&self) -> Result<Option<Version>, StorageError> {
        if !self.records.valid()? {
            return Ok(None);
        }
        let (stored, ts) = key::parts(self.records.key())?;
        Ok(Some(Version { ts, write: Write::decode(stored, self.records.value())?.0 }))
    }

    /// The short value of the current record.
    pub fn short_value(&self) -> Result<Option<&[u8]>, StorageError> {
        Ok(Write::decode(&self.key.stored, self.records.value())?.1)
    }

    /// The value of the current record, which is `put`.
    pub fn value(&self, put: Version) -> Result<Bytes, StorageError> {
        let (stored, start_ts) = (&self.key.stored, put.write.start_ts);
        self.reader.with_value(stored, start_ts, self.short_value()?, Bytes::copy_from_slice)
    }

    /// Moves to the next older record.
    pub fn advance(&mut self) {
        self.records.next();
    }

    /// Skips rollbacks, and returns the first other record from the current one on.
    pub fn next_commit(&mut self) -> Result<Option<Version>, StorageError> {
        loop {
            match self.here()? {
                Some(Version {
                    ts,
                    write: Write { kind: WriteKind::Rollback { last_commit, .. }, .. },
                }) => match last_commit {
                    Some(last) => self.records.seek(&self.key.at(last.min(ts.previous()))),
                    None => self.advance(),
                },
                found => return Ok(found),
            }
        }
    }

    /// Skips to the first put or delete from the current record on.
    pub fn next_change(&mut self) -> Result<Option<Version>, StorageError> {
        loop {
            match self.next_commit()? {
                Some(Version {
                    ts,
                    write: Write { kind: WriteKind::Lock { last_change }, .. },
                }) => {
                    self.records.seek(&self.key.at(last_change.min(ts.previous())));
                }
                found => return Ok(found),
            }
        }
    }

    /// Like `next_change`, but returns only a put. `None` means that the key has no value.
    pub fn next_put(&mut self) -> Result<Option<Version>, StorageError> {
        Ok(self.next_change()?.filter(|found| found.write.kind == WriteKind::Put))
    }
}
