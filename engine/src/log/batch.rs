//! A batch of changes to the log, as plain data before it is written.

use super::{FAMILY, entries_end, entry_key, journal_key, state_key};
use crate::operations::Operations;

/// The most entries that are deleted one by one. A range deletion is a single record, however long
/// the range, but it slows down every later read of its memtable.
pub(super) const MAX_POINT_DELETES: u64 = 32;

/// Changes to the logs of any number of groups, which become durable together. A later change wins
/// over an earlier one. A batch is plain data in memory, and its caller bounds it by
/// [`bytes`](Self::bytes).
#[derive(Clone, Debug, Default)]
pub struct LogBatch(pub(super) Operations);

impl LogBatch {
    pub fn new() -> LogBatch {
        LogBatch::default()
    }

    /// Writes an entry, in place of one with the same index.
    pub fn append(&mut self, group: u64, index: u64, entry: &[u8]) {
        self.append_with(group, index, |value| value.extend_from_slice(entry));
    }

    /// Like [`append`](Self::append), for an entry that `write` encodes in place.
    pub fn append_with(&mut self, group: u64, index: u64, write: impl FnOnce(&mut Vec<u8>)) {
        self.0.put_with(FAMILY, &entry_key(group, index), write);
    }

    /// Deletes the entries `[from, to)`: a conflicting tail, or a prefix that was applied long ago.
    pub fn delete_entries(&mut self, group: u64, from: u64, to: u64) {
        self.delete_numbers(from, to, |index| entry_key(group, index));
    }

    /// Deletes the keys of the numbers `[from, to)`.
    pub(super) fn delete_numbers<const N: usize>(
        &mut self,
        from: u64,
        to: u64,
        key: impl Fn(u64) -> [u8; N],
    ) {
        if to.saturating_sub(from) > MAX_POINT_DELETES {
            self.0.delete_range(FAMILY, &key(from), &key(to));
            return;
        }
        for number in from..to {
            self.0.delete(FAMILY, &key(number));
        }
    }

    /// Writes a record of the store's journal. Numbers ascend, and none is used twice.
    pub fn put_journal_record(&mut self, number: u64, record: &[u8]) {
        self.0.put(FAMILY, &journal_key(number), record);
    }

    pub fn put_state(&mut self, group: u64, state: &[u8]) {
        self.0.put(FAMILY, &state_key(group), state);
    }

    /// Deletes a group: its state and all its entries.
    pub fn remove(&mut self, group: u64) {
        self.0.delete(FAMILY, &state_key(group));
        self.0.delete_range(FAMILY, &entry_key(group, 0), &entries_end(group));
    }

    /// Adds the changes of `other` after these.
    pub fn merge(&mut self, other: &LogBatch) {
        self.0.append(&other.0);
    }

    /// The number of changes; a deleted range is one.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The approximate size of the batch in the WAL.
    pub fn bytes(&self) -> usize {
        self.0.bytes()
    }

    /// Empties the batch and keeps its memory for the next one.
    pub fn clear(&mut self) {
        self.0.clear();
    }
}
