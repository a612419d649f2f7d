//! Range tombstones: the timestamps at which all keys of a fragment were deleted.
//!
//! A tombstone hides the versions below its timestamp. So the puts of the deleting transaction itself
//! survive. The payload of a fragment is a [`Stack`]:
//!
//! ```text
//! is_written: u8 | for each tombstone, newest first: commit_ts: u64 | start_ts: u64
//! ```

use bytes::Bytes;
use esker_common::text::display_key;
use esker_engine::Cf;
use esker_model::{KeyRange, Timestamp};
use esker_raftstore::fragment::{Fragment, Fragments};

use super::first_key;
use crate::StorageError;
use crate::txn::key::Key;
use crate::txn::reader::{Reader, Version};
use crate::txn::record::{Write, WriteKind};

/// The tombstones of one fragment. Each is shown as the delete that it stands for.
#[derive(Clone, Copy, Debug)]
pub(in crate::txn) struct Stack<'a> {
    /// Whether a key may have a put at or above the newest tombstone. If not, the fragment has no
    /// rows from that timestamp on: scans skip it, and a further deletion has nothing to do.
    pub is_written: bool,
    entries: &'a [[u8; 16]],
}

fn version(entry: &[u8; 16]) -> Version {
    let entry = u128::from_be_bytes(*entry);
    let write = Write::new(WriteKind::Delete, Timestamp(entry as u64));
    Version { ts: Timestamp((entry >> 64) as u64), write }
}

impl<'a> Stack<'a> {
    /// The stack in the payload of the fragment at `start`. An empty payload has no tombstones.
    pub fn decode(start: &[u8], payload: &'a [u8]) -> Result<Self, StorageError> {
        let Some((is_written, entries)) = payload.split_first() else {
            return Ok(Stack { is_written: true, entries: &[] });
        };
        let (entries, []) = entries.as_chunks() else {
            let at = display_key(start);
            return Err(StorageError::Corrupt(format!("the range tombstone at {at} is malformed")));
        };
        Ok(Stack { is_written: *is_written != 0, entries })
    }

    pub fn of(fragment: Fragment<'a>) -> Result<Self, StorageError> {
        Stack::decode(fragment.start, fragment.payload)
    }

    /// The payload, with one more tombstone on top if there is a `newest`.
    pub fn encode(self, newest: Option<Version>) -> Bytes {
        let mut payload = vec![self.is_written.into()];
        let timestamps = newest.iter().flat_map(|it| [it.ts, it.write.start_ts]);
        payload.extend(timestamps.flat_map(|ts| ts.0.to_be_bytes()));
        payload.extend(self.entries.as_flattened());
        payload.into()
    }

    pub fn depth(self) -> usize {
        self.entries.len()
    }

    /// The timestamp of the newest tombstone, or zero.
    pub fn newest(self) -> Timestamp {
        self.entries.first().map_or(Timestamp::ZERO, |entry| version(entry).ts)
    }

    /// The newest tombstone at or before `ts`.
    pub fn up_to(self, ts: Timestamp) -> Option<Version> {
        self.entries.get(self.above(ts).depth()).map(version)
    }

    /// The oldest tombstone after `ts`, which is the one that deleted a version at `ts`.
    pub fn first_above(self, ts: Timestamp) -> Option<Version> {
        self.above(ts).entries.last().map(version)
    }

    /// The tombstones after `ts`.
    pub fn above(self, ts: Timestamp) -> Self {
        let count = self.entries.partition_point(|entry| version(entry).ts > ts);
        Stack { entries: &self.entries[..count], ..self }
    }
}

/// The tombstones of the keys that a scan passes, in either direction. It seeks only when the scan
/// enters or leaves a fragment.
pub(in crate::txn) struct Tombstones {
    /// `None` if the reader has no tombstones.
    fragments: Option<Fragments>,
    /// The fragment, or the gap between two, that contains the last key.
    current: Option<KeyRange>,
    is_in_fragment: bool,
}

impl Tombstones {
    pub fn new(reader: Reader<'_>) -> Self {
        let fragments = reader.fragments(Cf::RangeTombstone);
        Tombstones { fragments, current: None, is_in_fragment: false }
    }

    /// The tombstones over a stored key.
    pub fn of(&mut self, stored: &[u8]) -> Result<Stack<'_>, StorageError> {
        let none = Stack { is_written: true, entries: &[] };
        let Some(fragments) = &mut self.fragments else { return Ok(none) };
        if !self.current.as_ref().is_some_and(|current| current.contains(stored)) {
            fragments.seek_for(stored);
            let below = fragments.here()?.map(|fragment| fragment.range());
            self.is_in_fragment = below.as_ref().is_some_and(|below| below.is_above(stored));
            self.current = if self.is_in_fragment {
                below
            } else {
                fragments.seek(stored)?;
                let start = below.and_then(|below| below.end().cloned()).unwrap_or_default();
                let end = fragments.here()?.map(|above| Bytes::copy_from_slice(above.start));
                KeyRange::new(start, end).ok()
            };
        }
        if !self.is_in_fragment {
            return Ok(none);
        }
        fragments.here()?.map_or(Ok(none), Stack::of)
    }

    /// Whether a read at `ts` finds the version of this key at `version` deleted.
    pub fn hides(
        &mut self,
        stored: &[u8],
        version: Timestamp,
        ts: Timestamp,
    ) -> Result<bool, StorageError> {
        Ok(self.of(stored)?.up_to(ts).is_some_and(|tombstone| tombstone.ts > version))
    }

    /// A range around this key that has no rows at `ts` or later, if one is known.
    pub fn dead_span(
        &mut self,
        stored: &[u8],
        ts: Timestamp,
    ) -> Result<Option<KeyRange>, StorageError> {
        let stack = self.of(stored)?;
        let is_dead = !stack.is_written && stack.newest() <= ts;
        Ok(if is_dead { self.current.clone() } else { None })
    }
}

impl Reader<'_> {
    /// Whether the key has a tombstone at or after `since`.
    pub fn is_deleted_since(self, stored: &[u8], since: Timestamp) -> Result<bool, StorageError> {
        let mut found = Tombstones::new(self);
        Ok(found.of(stored)?.above(since.previous()).depth() > 0)
    }

    /// The first key of a stored range that a tombstone has deleted after `after` and at or before `until`, with
    /// that tombstone.
    pub fn first_deletion(
        self,
        range: &KeyRange,
        (after, until): (Timestamp, Timestamp),
    ) -> Result<Option<(Key, Version)>, StorageError> {
        let mut found = None;
        self.visit_fragments(Cf::RangeTombstone, range, |fragment| {
            if let Some(tombstone) = Stack::of(fragment)?.above(after).up_to(until) {
                let part = fragment.range().intersection(range);
                found = part.as_ref().and_then(first_key).map(|key| (key, tombstone));
            }
            Ok(found.is_none())
        })?;
        Ok(found)
    }
}
