//! The catch-up scan, which reads a span's data from before the span began. For raw keys it returns
//! the current values. For transactional keys it returns the versions after a timestamp, oldest
//! first, and among them a delete for each range tombstone that removed a value.
//!
//! A scan proceeds in bounded steps, each on a new view. So a slow client pins no data, and changes
//! to keys that the scan has passed are delivered while it continues.

use bytes::Bytes;
use esker_common::text::display_key;
use esker_engine::{Cf, KvIter, KvSnapshot};
use esker_model::{KeyRange, Timestamp};
use esker_raftstore::raw_value::StoredValue;
use esker_raftstore::state::bounds;
use esker_rpc::feed::Keys;
use esker_rpc::proto::bulkpb::Bypass;
use esker_rpc::proto::feedpb::{Change, ChangeKind};

use super::deletions;
use crate::StorageError;
use crate::time::is_live;
use crate::txn::key::{self, Key};
use crate::txn::ranges::Tombstones;
use crate::txn::reader::{Reader, Version};
use crate::txn::record::{Write, WriteKind};

/// A response accepts no further change once it has this many bytes.
pub(super) const MAX_RESPONSE_BYTES: usize = 1 << 20;

/// The maximum number of records that one poll scans, which takes a few milliseconds.
const MAX_SCANNED_RECORDS: usize = 16 << 10;

/// How many versions of a key are skipped one by one before a seek skips the rest.
const MAX_STEPS_BEFORE_SEEK: usize = 8;

/// The position at which a scan continues.
#[derive(Clone, Debug)]
pub(super) struct Cursor {
    /// A stored key, without a timestamp.
    pub key: Bytes,
    /// The key's versions up to this timestamp have been sent.
    pub after: Timestamp,
}

/// The part of a span that is left to scan.
pub(super) struct Scan {
    pub span: u64,
    pub range: KeyRange,
    pub since: Timestamp,
    pub cursor: Cursor,
}

impl Scan {
    /// Whether nothing of the span has been sent yet.
    pub fn is_new(&self) -> bool {
        self.cursor.key == self.range.start() && self.cursor.after == self.since
    }
}

/// One step of a scan.
pub(super) struct Scanned {
    pub span: u64,
    pub changes: Vec<Change>,
    /// `None` at the end of the span.
    pub cursor: Option<Cursor>,
}

/// Builds the changes of one response, and tracks when the response is full.
pub(super) struct Decoder {
    pub keys: Keys,
    pub wants_previous: bool,
    /// Later versions are left out.
    pub until: Timestamp,
    /// The cluster's time in seconds, if it is known.
    pub now_s: Option<u64>,
    pub bytes: usize,
    pub records: usize,
}

/// The change that sets a raw key to this stored value.
pub(super) fn raw_change(
    kind: ChangeKind,
    key: Bytes,
    stored: &Bytes,
) -> Result<Change, StorageError> {
    let StoredValue { value, expires_at } = StoredValue::read(stored)
        .map_err(|error| StorageError::Corrupt(format!("key {}: {error}", display_key(&key))))?;
    let (value, expires_at) = (stored.slice(stored.len() - value.len()..), expires_at.unwrap_or(0));
    Ok(Change { kind: kind.into(), key, value, expires_at, ..Change::default() })
}

impl Decoder {
    pub fn is_full(&self) -> bool {
        self.bytes >= MAX_RESPONSE_BYTES || self.records >= MAX_SCANNED_RECORDS
    }

    /// Counts a change of the response.
    pub fn count(&mut self, change: &Change) {
        let previous = change.previous.as_ref().map_or(0, Bytes::len);
        self.bytes += size_of::<Change>() + change.key.len() + change.value.len() + previous;
    }

    /// Whether [`version`](Self::version) needs a view for this record.
    pub fn needs_view(&self, record: &[u8], stored: &[u8]) -> bool {
        Write::decode(record, stored).is_ok_and(|(write, short)| {
            write.changes_data()
                && (self.wants_previous || write.kind == WriteKind::Put && short.is_none())
        })
    }

    /// The change that a write record represents. A rollback or a lock has none. Neither has a
    /// version that a range deletion has removed together with its long value: that deletion
    /// follows in the feed.
    pub fn version(
        &self,
        view: Option<&KvSnapshot>,
        record: &[u8],
        stored: &[u8],
    ) -> Result<Option<Change>, StorageError> {
        let (key, commit_ts) = key::parts(record)?;
        let (write, short) = Write::decode(record, stored)?;
        if !write.changes_data() || commit_ts > self.until {
            return Ok(None);
        }
        let key = Key::of_stored(key)?;
        let reader = || Reader::new(view.expect("the caller has asked whether it is needed"));
        let (kind, value) = match (write.kind, short) {
            (WriteKind::Put, Some(value)) => (ChangeKind::Put, Bytes::copy_from_slice(value)),
            (WriteKind::Put, None) if reader().write_at(&key, commit_ts)?.is_none() => {
                return Ok(None);
            }
            (WriteKind::Put, None) => {
                let own = Bytes::copy_from_slice;
                (ChangeKind::Put, reader().with_value(&key.stored, write.start_ts, None, own)?)
            }
            _ => (ChangeKind::Delete, Bytes::new()),
        };
        let mut previous = None;
        if self.wants_previous {
            let mut older = reader().versions(&key, commit_ts.previous());
            previous = older.next_put(commit_ts)?.map(|put| older.value(put)).transpose()?;
        }
        let (kind, start_ts, commit_ts) = (kind.into(), write.start_ts.0, commit_ts.0);
        Ok(Some(Change {
            kind,
            key: key.plain,
            value,
            previous,
            start_ts,
            commit_ts,
            expires_at: 0,
            expires_ts: write.expires_at.map_or(0, |ts| ts.0),
        }))
    }

    /// Adds the delete that a range tombstone means for a key. There is none if the key had no value,
    /// or if the same transaction has written it: that version is a change of its own.
    fn deleted_row(
        &mut self,
        reader: Reader<'_>,
        stored: &[u8],
        tombstone: Version,
        changes: &mut Vec<Change>,
    ) -> Result<(), StorageError> {
        let (key, (start_ts, commit_ts)) = (Key::of_stored(stored)?, tombstone.span());
        let mut older = reader.versions(&key, commit_ts.previous());
        let Some(put) = older.next_put(commit_ts)? else { return Ok(()) };
        if reader.write_at(&key, commit_ts)?.is_some_and(|(write, _)| write.changes_data())
            || reader.own_lock(&key, start_ts)?.is_some_and(|lock| lock.changes_data())
        {
            return Ok(());
        }
        let change = Change {
            kind: ChangeKind::Delete.into(),
            key: key.plain.clone(),
            previous: self.wants_previous.then(|| older.value(put)).transpose()?,
            start_ts: start_ts.0,
            commit_ts: commit_ts.0,
            ..Change::default()
        };
        self.count(&change);
        changes.push(change);
        Ok(())
    }

    /// Adds the deletes of the rows that a tombstone has removed from a range, until the response is
    /// full. Returns the rest of the range.
    pub fn deleted_rows(
        &mut self,
        view: &KvSnapshot,
        range: &KeyRange,
        tombstone: Version,
        changes: &mut Vec<Change>,
    ) -> Result<Option<KeyRange>, StorageError> {
        let (start, end) = bounds(range);
        let mut keys = view.iter_uncached(Cf::Write, start, end);
        keys.seek_to_first();
        while tombstone.ts <= self.until && keys.valid()? {
            let stored = Bytes::copy_from_slice(key::parts(keys.key())?.0);
            if self.is_full() {
                return Ok(range.intersection(&KeyRange::from(stored)));
            }
            self.records += 1;
            self.deleted_row(Reader::new(view), &stored, tombstone, changes)?;
            pass_versions(&mut keys, &stored)?;
        }
        Ok(None)
    }

    /// Continues these scans in turn, until the response is full. A new scan begins with the range
    /// deletions in `recorded` that it has missed.
    pub fn scan(
        &mut self,
        view: &KvSnapshot,
        scans: Vec<Scan>,
        recorded: &[Bypass],
    ) -> Result<Vec<Scanned>, StorageError> {
        let mut steps = Vec::new();
        for scan in scans {
            if self.is_full() {
                break;
            }
            let recorded = if scan.is_new() { recorded } else { &[] };
            let mut changes = deletions::missed(view, &scan, recorded)?;
            let cursor = match self.keys {
                Keys::Raw => self.scan_values(view, &scan, &mut changes)?,
                Keys::Transactional => self.scan_versions(view, &scan, &mut changes)?,
            };
            steps.push(Scanned { span: scan.span, changes, cursor });
        }
        Ok(steps)
    }

    fn scan_values(
        &mut self,
        view: &KvSnapshot,
        scan: &Scan,
        changes: &mut Vec<Change>,
    ) -> Result<Option<Cursor>, StorageError> {
        let (start, end) = bounds(&scan.range);
        let mut pairs = view.iter_uncached(Cf::Default, start, end);
        pairs.seek(&scan.cursor.key);
        while pairs.valid()? {
            let key = Bytes::copy_from_slice(pairs.key());
            if self.is_full() {
                return Ok(Some(Cursor { key, after: scan.since }));
            }
            self.records += 1;
            let stored = Bytes::copy_from_slice(pairs.value());
            let change = raw_change(ChangeKind::Existing, key, &stored)?;
            if is_live(Some(change.expires_at).filter(|at_s| *at_s != 0), self.now_s)? {
                self.count(&change);
                changes.push(change);
            }
            pairs.next();
        }
        Ok(None)
    }

    fn scan_versions(
        &mut self,
        view: &KvSnapshot,
        scan: &Scan,
        changes: &mut Vec<Change>,
    ) -> Result<Option<Cursor>, StorageError> {
        let (start, end) = bounds(&scan.range);
        // `keys` moves from key to key. `records` moves backwards through one key's records, which
        // are sorted newest first.
        let mut keys = view.iter_uncached(Cf::Write, start, end);
        let mut records = view.iter(Cf::Write, start, end);
        let mut tombstones = Tombstones::new(Reader::new(view));
        keys.seek(&scan.cursor.key);
        while keys.valid()? {
            let (stored, newest) = key::parts(keys.key())?;
            let key = Bytes::copy_from_slice(stored);
            let mut after = if key == scan.cursor.key { scan.cursor.after } else { scan.since };
            let stack = tombstones.of(&key)?;
            let (mut is_positioned, mut may_stop) = (false, true);
            loop {
                // Do not stop at a record without data: an older lock, or a range lock, may still commit
                // at or below it, and the next step would begin above that commit.
                if self.is_full() && may_stop {
                    return Ok(Some(Cursor { key, after }));
                }
                self.records += 1;
                let mut next = None;
                if after < newest.min(self.until) {
                    if std::mem::replace(&mut is_positioned, true) {
                        records.prev();
                    } else {
                        records.seek_for_prev(&key::at(&key, after.next()));
                    }
                    let is_there = records.valid()?;
                    assert!(is_there, "both iterators have the key's newest record");
                    next = Some(key::parts(records.key())?.1);
                }
                // Of the tombstones up to the next record, only the first can find a value.
                let limit = next.unwrap_or(Timestamp::MAX).min(self.until);
                if let Some(tombstone) = stack.first_above(after).filter(|it| it.ts <= limit) {
                    self.deleted_row(Reader::new(view), &key, tombstone, changes)?;
                }
                let Some(next) = next else { break };
                after = next;
                may_stop = Write::decode(records.key(), records.value())?.0.changes_data();
                if let Some(change) = self.version(Some(view), records.key(), records.value())? {
                    self.count(&change);
                    changes.push(change);
                }
            }
            pass_versions(&mut keys, &key)?;
        }
        Ok(None)
    }
}

/// Moves from a record of this stored key to the first record of the next key.
fn pass_versions(records: &mut KvIter, stored: &[u8]) -> Result<(), StorageError> {
    for _ in 0..MAX_STEPS_BEFORE_SEEK {
        records.next();
        if !records.valid()? || !records.key().starts_with(stored) {
            return Ok(());
        }
    }
    records.seek(&key::at(stored, Timestamp::ZERO));
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use esker_engine::{EngineOptions, KvBatch, KvEngine, MemoryEnv};
    use esker_model::memcomparable;

    use super::*;

    /// The scan must not miss the commit, because queued versions of a key that it has not passed
    /// are dropped.
    #[test]
    fn a_step_that_ends_at_a_rollback_misses_no_later_commit_below_it() {
        let options = EngineOptions::in_memory(MemoryEnv::new());
        let engine = KvEngine::open(Path::new("/kv"), &options).unwrap();
        let write = |stored: &[u8], kind, start, at| {
            let record = Write::new(kind, Timestamp(start));
            let mut batch = KvBatch::new();
            batch.put(Cf::Write, &key::at(stored, Timestamp(at)), &record.encode(None));
            engine.write(&batch).unwrap();
        };
        let step = |cursor, records| {
            let (keys, until) = (Keys::Transactional, Timestamp::MAX);
            let mut decoder =
                Decoder { keys, wants_previous: false, until, now_s: None, bytes: 0, records };
            let scan = Scan { span: 1, range: KeyRange::all(), since: Timestamp::ZERO, cursor };
            decoder.scan(&engine.snapshot(), vec![scan], &[]).unwrap().remove(0)
        };
        let (locked, next) = (memcomparable::encode(b"k"), memcomparable::encode(b"l"));
        write(
            &locked,
            WriteKind::Rollback { is_protected: true, collapsed: 0, last_commit: None },
            20,
            20,
        );
        write(&next, WriteKind::Delete, 1, 2);
        let first = Cursor { key: Bytes::new(), after: Timestamp::ZERO };
        let cursor = step(first, MAX_SCANNED_RECORDS - 1).cursor.expect("a key is left");

        write(&locked, WriteKind::Delete, 10, 15);
        let is_queued = locked < cursor.key;
        let is_scanned = step(cursor, 0).changes.iter().any(|change| change.commit_ts == 15);
        assert!(is_queued != is_scanned, "queued: {is_queued}, scanned: {is_scanned}");
    }
}
