//! The shared lock of a counter: the operands that have not become versions yet.
//!
//! Operands apply in the order of their commit timestamps, and then of their start timestamps. That
//! order is the same on every key. A committed entry stays until no undecided one can precede it or
//! share its timestamp, so a version is written once and never changes.

use std::sync::Arc;

use esker_common::text::display_key;
use esker_model::Timestamp;
use esker_model::operand::{Operand, parse_integer};
use esker_mutants::bug;
use prost::Message;

use crate::StorageError;
use crate::txn::key::Key;
use crate::txn::key_error::not_an_integer;
use crate::txn::reader::Reader;
use crate::txn::record::{Lock, StoredLock, WriteKind};

/// A counter's value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::txn) struct Value {
    pub integer: Option<i64>,
    pub expires_at: Option<Timestamp>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::txn) struct SharedLock {
    /// The value of the key's newest version. Nothing else can change it while the lock exists.
    pub(super) base: Value,
    /// Every entry commits above this timestamp, and no version lies above it.
    pub(super) floor: Timestamp,
    /// One for each transaction, sorted by start timestamp.
    pub(super) entries: Vec<Entry>,
}

/// The operands of one transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Entry {
    pub lock: Lock,
    /// `None` while the key does not know the transaction's outcome.
    pub commit_ts: Option<Timestamp>,
}

/// A change to one transaction's entry.
pub(in crate::txn) enum Edit {
    Hold(Lock),
    Commit(Lock, Timestamp),
    Remove(Timestamp),
}

/// The version of all transactions that commit at one timestamp.
pub(super) struct Folded {
    pub commit_ts: Timestamp,
    pub start_timestamps: Vec<Timestamp>,
    pub value: Value,
}

impl Value {
    pub fn has_expired(self, now: Timestamp) -> bool {
        self.expires_at.is_some_and(|expiry| expiry <= now)
    }

    /// The value after these operands commit at `ts`, or `None` if it overflows. A value keeps its
    /// expiry, unless it has expired by then and so counts as absent.
    pub(super) fn after(self, operands: &[Operand], ts: Timestamp) -> Option<Value> {
        let mut value = if self.has_expired(ts) { Value::default() } else { self };
        for operand in operands {
            value.integer = Some(operand.apply(value.integer)?);
        }
        Some(value)
    }
}

impl SharedLock {
    /// When the key's newest version expires. Operands keep that.
    pub fn expires_at(&self) -> Option<Timestamp> {
        self.base.expires_at
    }

    /// The key's shared lock, or an empty one over its newest version. `entry` is about to join it.
    ///
    /// # Errors
    /// If the key's value is not an integer.
    pub fn of(reader: Reader<'_>, key: &Key, entry: &Lock) -> Result<Arc<Self>, StorageError> {
        if let Some(shared) = reader.shared_lock(key)? {
            return Ok(shared);
        }
        let (mut shared, mut versions) =
            (SharedLock::default(), reader.versions(key, Timestamp::MAX));
        shared.floor = versions.next_commit()?.map_or(Timestamp::ZERO, |newest| newest.ts);
        let put = versions.next_change()?.filter(|last| last.write.kind == WriteKind::Put);
        match put.map(|put| put.write.expires_at) {
            None => {}
            // The value counts as absent, so no entry may commit before it has expired.
            Some(Some(expiry)) if expiry <= entry.lowest_commit_ts() => {
                shared.floor = shared.floor.max(expiry.previous());
            }
            Some(expires_at) => {
                let integer = versions.short_value()?.and_then(parse_integer);
                let integer = Some(integer.ok_or_else(|| not_an_integer(key))?);
                shared.base = Value { integer, expires_at };
            }
        }
        Ok(Arc::new(shared))
    }

    /// The lock as seen by code that knows only one holder: it has the fields of the oldest
    /// undecided entry. Every entry commits after that one's start, or it would have been folded.
    ///
    /// Only within a batch can all entries be committed. The oldest then stands for them.
    pub fn into_lock(self: Arc<Self>) -> Option<Lock> {
        let oldest = self.holders().next().or(self.entries.first().map(|entry| &entry.lock));
        let oldest = oldest?.clone();
        Some(Lock { shared: Some(self), ..oldest })
    }

    /// The locks of the undecided transactions, oldest first.
    pub fn holders(&self) -> impl Iterator<Item = &Lock> {
        self.entries.iter().filter(|entry| entry.commit_ts.is_none()).map(|entry| &entry.lock)
    }

    /// The locks of the committed transactions, each with its commit timestamp.
    pub fn commits(&self) -> impl Iterator<Item = (&Lock, Timestamp)> {
        self.entries.iter().filter_map(|entry| Some((&entry.lock, entry.commit_ts?)))
    }

    /// Whether a transaction has added under its pessimistic lock. It may have read the value, so
    /// no other operand may come before its own.
    pub fn is_exclusive(&self) -> bool {
        self.entries.iter().any(|entry| entry.lock.is_exclusive)
    }

    /// Whether the entries give the same value in every order, and at whatever timestamps.
    pub fn commutes(&self) -> bool {
        let operands = self.entries.iter().flat_map(|entry| &entry.lock.operands);
        let mut kinds = operands.map(std::mem::discriminant);
        self.base.expires_at.is_none()
            && kinds.next().is_none_or(|first| kinds.all(|kind| kind == first))
    }

    /// The value after these entries, which are given with their commit timestamps.
    pub fn value_after(
        &self,
        key: &[u8],
        mut commits: Vec<(&Lock, Timestamp)>,
    ) -> Result<Value, StorageError> {
        commits.sort_unstable_by_key(|(lock, commit_ts)| (*commit_ts, lock.start_ts));
        let apply = |value: Value, (lock, ts): &(&Lock, _)| value.after(&lock.operands, *ts);
        commits.iter().try_fold(self.base, apply).ok_or_else(|| overflowed(key))
    }

    pub(super) fn edit(&mut self, edit: Edit) {
        let (start_ts, entry) = match edit {
            Edit::Hold(lock) => (lock.start_ts, Some(Entry { lock, commit_ts: None })),
            Edit::Commit(lock, ts) => (lock.start_ts, Some(Entry { lock, commit_ts: Some(ts) })),
            Edit::Remove(start_ts) => (start_ts, None),
        };
        debug_assert!(
            entry.as_ref().is_none_or(|entry| {
                let lowest = entry.commit_ts.unwrap_or(entry.lock.lowest_commit_ts());
                entry.lock.shared.is_none() && (lowest > self.floor || bug!(FoldPastUndecided))
            }),
            "{entry:?} cannot follow the version at {:?}",
            self.floor
        );
        let place = self.entries.binary_search_by_key(&start_ts, |entry| entry.lock.start_ts);
        let replaced = place.map_or_else(|at| at..at, |at| at..at + 1);
        self.entries.splice(replaced, entry);
    }

    /// Removes the committed entries that no undecided one can precede, and returns their versions.
    pub(super) fn fold(&mut self, key: &[u8]) -> Result<Vec<Folded>, StorageError> {
        let horizon = self.holders().map(Lock::lowest_commit_ts).min().unwrap_or(Timestamp::MAX);
        bug!(FoldPastUndecided, horizon = Timestamp::MAX);
        let is_due = |entry: &mut Entry| entry.commit_ts.is_some_and(|ts| ts < horizon);
        let mut due: Vec<Entry> = self.entries.extract_if(.., is_due).collect();
        due.sort_unstable_by_key(|entry| (entry.commit_ts, entry.lock.start_ts));
        let mut versions = Vec::new();
        for together in due.chunk_by(|a, b| a.commit_ts == b.commit_ts) {
            let commit_ts = together[0].commit_ts.expect("only committed entries are due");
            let commits = together.iter().map(|entry| (&entry.lock, commit_ts)).collect();
            (self.base, self.floor) = (self.value_after(key, commits)?, commit_ts);
            let start_timestamps = together.iter().map(|entry| entry.lock.start_ts).collect();
            versions.push(Folded { commit_ts, start_timestamps, value: self.base });
        }
        Ok(versions)
    }

    pub fn into_stored(self) -> StoredSharedLock {
        let stored = |Entry { lock, commit_ts }| StoredEntry {
            lock: Some(lock.into_stored()),
            commit_ts: commit_ts.map(|ts: Timestamp| ts.0),
        };
        StoredSharedLock {
            base: self.base.integer,
            expires_at: self.base.expires_at.map(|ts| ts.0),
            floor: self.floor.0,
            entries: self.entries.into_iter().map(stored).collect(),
        }
    }

    /// `None` if the stored lock is malformed.
    pub fn from_stored(stored: StoredSharedLock) -> Option<SharedLock> {
        let entry = |StoredEntry { lock, commit_ts }| {
            Some(Entry { lock: Lock::from_stored(lock?)?, commit_ts: commit_ts.map(Timestamp) })
        };
        Some(SharedLock {
            base: Value { integer: stored.base, expires_at: stored.expires_at.map(Timestamp) },
            floor: Timestamp(stored.floor),
            entries: stored.entries.into_iter().map(entry).collect::<Option<_>>()?,
        })
    }
}

/// Admission rules an overflow out, so this means that the lock's record was damaged.
fn overflowed(key: &[u8]) -> StorageError {
    StorageError::Corrupt(format!("the operands in the lock of key {} overflow", display_key(key)))
}

/// The stored form of a [`SharedLock`]. It evolves only by adding fields.
#[derive(Message)]
pub(in crate::txn) struct StoredSharedLock {
    #[prost(sint64, optional, tag = "1")]
    base: Option<i64>,
    #[prost(fixed64, optional, tag = "2")]
    expires_at: Option<u64>,
    #[prost(fixed64, tag = "3")]
    floor: u64,
    #[prost(message, repeated, tag = "4")]
    entries: Vec<StoredEntry>,
}

#[derive(Message)]
struct StoredEntry {
    #[prost(message, optional, tag = "1")]
    lock: Option<StoredLock>,
    #[prost(fixed64, optional, tag = "2")]
    commit_ts: Option<u64>,
}

#[derive(Message)]
pub(in crate::txn) struct StoredOperand {
    #[prost(uint32, tag = "1")]
    kind: u32,
    #[prost(sint64, tag = "2")]
    number: i64,
}

impl StoredOperand {
    pub fn of(operand: Operand) -> StoredOperand {
        let kind = match operand {
            Operand::Add(_) => 1,
            Operand::Min(_) => 2,
            Operand::Max(_) => 3,
        };
        StoredOperand { kind, number: operand.number() }
    }

    /// `None` if the kind is unknown.
    pub fn operand(&self) -> Option<Operand> {
        match self.kind {
            1 => Some(Operand::Add(self.number)),
            2 => Some(Operand::Min(self.number)),
            3 => Some(Operand::Max(self.number)),
            _ => None,
        }
    }
}
