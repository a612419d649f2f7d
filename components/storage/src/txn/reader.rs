//! The MVCC reader: the lock, versions and values of one key, as a view has them. A range tombstone
//! appears among the versions of each key that it covers, as a delete.

use std::sync::Arc;

use bytes::Bytes;
use esker_common::text::display_key;
use esker_engine::{Cf, KvIter, KvSnapshot};
use esker_model::{KeyRange, Timestamp};
use esker_raftstore::RegionSnapshot;
use esker_raftstore::fragment::{Fragment, Fragments};
use esker_raftstore::state::bounds;

use super::key::{self, Key};
use super::operands::{EditedLocks, SharedLock};
use super::ranges::Stack;
use super::record::{Lock, Write, WriteKind};
use super::volatile_locks::RegionLocks;
use crate::StorageError;

/// Reads records of keys that the caller knows to be in the view's region.
#[derive(Clone, Copy)]
pub(super) struct Reader<'a>(
    pub &'a KvSnapshot,
    Option<&'a RegionLocks>,
    Option<FragmentsFrom<'a>>,
    Option<&'a EditedLocks>,
);

/// The lowest key at which the reader's fragments may begin.
type FragmentsFrom<'a> = &'a [u8];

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
    /// Positioned at the fragment that may contain the key.
    tombstones: Option<Fragments>,
    /// The tombstones above this timestamp have been passed.
    tombstones_from: Timestamp,
}

impl<'a> Reader<'a> {
    pub fn new(view: &'a KvSnapshot) -> Self {
        let has_fragments = Cf::FRAGMENTS.into_iter().any(|cf| view.has_family(cf));
        Reader(view, None, has_fragments.then_some(&[]), None)
    }

    /// A reader for one region. If the region has no fragments, its keys are not looked up in them.
    pub fn of(view: &'a RegionSnapshot) -> Self {
        let (data, (start, end)) = (view.uncounted(), bounds(&view.descriptor().range));
        let has_fragments = Cf::FRAGMENTS.into_iter().filter(|cf| data.has_family(*cf)).any(|cf| {
            let mut fragments = data.iter_skip_limited(cf, start, end);
            fragments.seek_to_first();
            fragments.valid().unwrap_or(true)
        });
        Reader(data, None, has_fragments.then_some(start), None)
    }

    /// A reader that sees neither range locks nor range tombstones.
    pub fn without_fragments(self) -> Self {
        Reader(self.0, self.1, None, self.3)
    }

    pub fn may_have_fragments(self) -> bool {
        self.2.is_some()
    }

    /// A cursor over a family of fragments, or `None` if it is known to be empty.
    pub fn fragments(self, cf: Cf) -> Option<Fragments> {
        self.2.filter(|_| self.0.has_family(cf)).map(|lowest| Fragments::new(self.0, cf, lowest))
    }

    /// Visits the fragments that overlap a stored range, in order, for as long as `visit` returns true.
    pub fn visit_fragments(
        self,
        cf: Cf,
        range: &KeyRange,
        mut visit: impl FnMut(Fragment<'_>) -> Result<bool, StorageError>,
    ) -> Result<(), StorageError> {
        let Some(mut fragments) = self.fragments(cf) else { return Ok(()) };
        fragments.seek(range.start())?;
        while let Some(fragment) = fragments.here()?.filter(|it| range.is_above(it.start))
            && visit(fragment)?
        {
            fragments.advance();
        }
        Ok(())
    }

    /// Makes the reader also see in-memory pessimistic locks. Only commands need them.
    pub fn with_volatile_locks(self, locks: Option<&'a RegionLocks>) -> Self {
        Reader(self.0, locks, self.2, self.3)
    }

    /// Makes the reader see the shared locks as the earlier commands of a batch have left them.
    pub fn with_edited_locks(self, locks: &'a EditedLocks) -> Self {
        Reader(self.0, self.1, self.2, Some(locks))
    }

    /// The stored keys and the records of the locks in a range that are only in memory, in order.
    pub fn volatile_locks_in(self, range: &KeyRange) -> Vec<(Bytes, Bytes)> {
        self.1.map(|locks| locks.within(range)).unwrap_or_default()
    }

    /// The lock, if it is only in memory.
    pub fn volatile_lock(self, key: &Key) -> Result<Option<Lock>, StorageError> {
        let record = self.1.and_then(|locks| locks.get(&key.stored));
        record.map(|record| Lock::decode(&key.stored, &record)).transpose()
    }

    pub fn lock(self, key: &Key) -> Result<Option<Lock>, StorageError> {
        if let Some(shared) = self.3.and_then(|edited| edited.get(&key.stored)) {
            return Ok(shared.clone().into_lock());
        }
        if let Some(lock) = self.volatile_lock(key)? {
            return Ok(Some(lock));
        }
        self.0.get_with(Cf::Lock, &key.stored, |lock| Lock::decode(&key.stored, lock))?.transpose()
    }

    pub fn shared_lock(self, key: &Key) -> Result<Option<Arc<SharedLock>>, StorageError> {
        match self.3.and_then(|edited| edited.get(&key.stored)) {
            Some(shared) => Ok(Some(shared.clone())),
            None => Ok(self.lock(key)?.and_then(|lock| lock.shared)),
        }
    }

    /// This transaction's lock on the key, which may be its undecided entry in a shared lock.
    pub fn own_lock(self, key: &Key, start_ts: Timestamp) -> Result<Option<Lock>, StorageError> {
        let is_own = |lock: &Lock| lock.start_ts == start_ts;
        Ok(match self.lock(key)? {
            Some(Lock { shared: Some(shared), .. }) => {
                shared.holders().find(|it| is_own(it)).cloned()
            }
            lock => lock.filter(is_own),
        })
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
        let mut tombstones = self.fragments(Cf::RangeTombstone);
        tombstones.iter_mut().for_each(|tombstones| tombstones.seek_for(&key.stored));
        Versions { reader: self, key, records, tombstones, tombstones_from: from }
    }

    pub fn outcome(self, key: &'a Key, start_ts: Timestamp) -> Result<Outcome, StorageError> {
        if let Some(shared) = self.shared_lock(key)?
            && let Some((_, ts)) = shared.commits().find(|(lock, _)| lock.start_ts == start_ts)
        {
            return Ok(Outcome::Committed(ts));
        }
        // Search past newer commits of other transactions, which must not hide this one's
        // (tikv#12369).
        // A tombstone says nothing about the transaction's lock on this key, which may outlast it.
        let mut versions = self.without_fragments().versions(key, Timestamp::MAX);
        while let Some(Version { ts, write }) =
            versions.here()?.filter(|found| found.ts >= start_ts)
        {
            if ts == start_ts && write.rolls_back() {
                return Ok(Outcome::RolledBack);
            }
            if Write::is_of(versions.records.value(), start_ts) {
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
        if let Some(tombstone) = self.tombstone()? {
            return Ok(Some(tombstone));
        }
        if !self.records.valid()? {
            return Ok(None);
        }
        let (stored, ts) = key::parts(self.records.key())?;
        Ok(Some(Version { ts, write: Write::decode(stored, self.records.value())?.0 }))
    }

    /// The current record, if that is a range tombstone. A tombstone comes after the
    /// key's own record at the same timestamp, which it does not hide.
    pub fn tombstone(&self) -> Result<Option<Version>, StorageError> {
        let Some(fragments) = &self.tombstones else { return Ok(None) };
        let Some(over) = fragments.here()?.filter(|it| it.is_above(&self.key.stored)) else {
            return Ok(None);
        };
        let own = self.records.valid()?.then(|| key::parts(self.records.key())).transpose()?;
        let deleted = Stack::of(over)?.up_to(self.tombstones_from);
        Ok(deleted.filter(|deleted| own.is_none_or(|(_, own)| own < deleted.ts)))
    }

    /// The short value of the current record.
    pub fn short_value(&self) -> Result<Option<&[u8]>, StorageError> {
        if self.tombstone()?.is_some() {
            return Ok(None);
        }
        Ok(Write::decode(&self.key.stored, self.records.value())?.1)
    }

    /// The value of the current record, which is `put`.
    pub fn value(&self, put: Version) -> Result<Bytes, StorageError> {
        let (stored, start_ts) = (&self.key.stored, put.write.start_ts);
        self.reader.with_value(stored, start_ts, self.short_value()?, Bytes::copy_from_slice)
    }

    /// Moves to the next older record. [`here`](Self::here) must have found one.
    pub fn advance(&mut self) {
        match self.tombstone() {
            Ok(Some(tombstone)) => self.tombstones_from = tombstone.ts.previous(),
            _ => self.records.next(),
        }
    }

    /// Leaves out all further range tombstones.
    pub fn skip_tombstones(&mut self) {
        self.tombstones = None;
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

    /// Like `next_change`, but returns only a put that has not expired at `now`. `None` means that the
    /// key has no value.
    pub fn next_put(&mut self, now: Timestamp) -> Result<Option<Version>, StorageError> {
        Ok(self.next_change()?.filter(|found| found.write.has_value_at(now)))
    }
}
