//! A transaction's buffer: its writes and its locked reads.
//!
//! Its maps are persistent, so a scan takes a copy in constant time, and the transaction can go on
//! writing meanwhile.

mod overlay;

use std::ops::Bound::{self, Excluded, Included, Unbounded};
use std::sync::Arc;

use bytes::Bytes;
use esker_model::KeyRange;
use esker_model::operand::Operand;
use esker_rpc::proto::kvrpcpb::{Mutation, Op};
use parking_lot::Mutex;
use rpds::{RedBlackTreeMapSync, RedBlackTreeSetSync};

use super::integer;
use super::range_set::RangeSet;

pub(super) use overlay::Overlay;

/// What a transaction's reads of a key return.
pub(super) enum Value<'a> {
    /// The snapshot's value.
    Stored,
    /// The snapshot's value, changed by operands.
    Operands(&'a [Operand]),
    /// This value, or none.
    Known(Option<Bytes>),
}

/// What a transaction does to one key. Without a write or an operand, it only locks the key.
#[derive(Clone, Default)]
pub(super) struct Entry {
    /// The value that the transaction reads, after its operands. `None` if it depends on the snapshot.
    value: Option<Option<Bytes>>,
    /// Whether that value is written. Then there are no operands.
    is_written: bool,
    pub(super) operands: Vec<Operand>,
    /// Whether the commit has yet to check that the key had no value.
    pub(super) must_be_new: bool,
    /// The time to live of the written value.
    pub(super) ttl_ms: Option<u64>,
    /// Set if the key is a placeholder for a versionstamped one.
    pub(super) stamp: Option<Placeholder>,
}

/// The parts of a versionstamped key that are known before the commit.
#[derive(Clone, Copy)]
pub(super) struct Placeholder {
    pub(super) prefix_bytes: u32,
    /// The number of versionstamped keys that the transaction wrote before it.
    pub(super) index: u32,
}

impl Entry {
    /// Whether its mutation conflicts with another transaction's change of the key.
    pub(super) fn is_exclusive(&self) -> bool {
        self.operands.is_empty()
    }

    pub(super) fn is_deleted(&self) -> bool {
        self.value == Some(None)
    }

    pub(super) fn mutation(&self, key: Bytes) -> Mutation {
        if let [first, later @ ..] = &self.operands[..] {
            return integer::mutation(key, *first, later);
        }
        let (op, value) = match self.value.clone().flatten() {
            _ if !self.is_written => (Op::Lock, Bytes::new()),
            Some(value) if self.must_be_new => (Op::Insert, value),
            Some(value) => (Op::Put, value),
            None => (Op::Del, Bytes::new()),
        };
        let ttl_ms = self.ttl_ms.unwrap_or(0);
        Mutation { op: op.into(), key, value, ttl_ms, ..Default::default() }
    }
}

#[derive(Clone, Default)]
pub(super) struct Buffer {
    entries: RedBlackTreeMapSync<Bytes, Entry>,
    /// The keys whose entry has a value or an operand.
    present: RedBlackTreeSetSync<Bytes>,
    /// The deleted ranges. An entry that has a value in one was written after the deletion.
    deleted: RangeSet,
    /// Ranges in which the buffer hides every stored row: the deleted ones, and those that scans have
    /// found. They stay true, because the snapshot is fixed and a known value stays known.
    hidden: Arc<Mutex<RangeSet>>,
}

impl Buffer {
    pub(super) fn value(&self, key: &[u8]) -> Value<'_> {
        match self.entries.get(key) {
            Some(Entry { value: Some(value), .. }) => Value::Known(value.clone()),
            Some(entry) if !entry.operands.is_empty() => Value::Operands(&entry.operands),
            _ if self.deleted.contains(key) => Value::Known(None),
            _ => Value::Stored,
        }
    }

    /// Whether the transaction has replaced or deleted the key's stored value.
    pub(super) fn has_written(&self, key: &[u8]) -> bool {
        self.get(key).is_some_and(|entry| entry.is_written) || self.deleted.contains(key)
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<&Entry> {
        self.entries.get(key)
    }

    /// A key's entry. A new one only locks the key.
    pub(super) fn entry(&mut self, key: &Bytes) -> &mut Entry {
        if !self.entries.contains_key(key) {
            self.entries.insert_mut(key.clone(), Entry::default());
        }
        self.entries.get_mut(key).expect("the entry exists")
    }

    /// Sets what reads of a key return.
    pub(super) fn set(&mut self, key: &Bytes, value: Option<Bytes>) -> &mut Entry {
        if value.is_some() {
            self.present.insert_mut(key.clone());
        } else {
            self.present.remove_mut(key);
        }
        let entry = self.entry(key);
        entry.value = Some(value);
        entry
    }

    /// Replaces the operands of a key that is not written.
    pub(super) fn set_operands(&mut self, key: &Bytes, operands: Vec<Operand>) {
        self.present.insert_mut(key.clone());
        self.entry(key).operands = operands;
    }

    /// Writes a value that does not expire, or a deletion.
    pub(super) fn write(&mut self, key: &Bytes, value: Option<Bytes>) -> &mut Entry {
        let entry = self.set(key, value);
        (entry.is_written, entry.ttl_ms, entry.operands) = (true, None, Vec::new());
        entry
    }

    /// The entries in the range become deletions. They keep their checks for conflicts, on which
    /// earlier reads rely.
    pub(super) fn delete_range(&mut self, range: KeyRange) {
        let keys: Vec<Bytes> = self.present_in(&range).cloned().collect();
        for key in keys {
            self.write(&key, None);
        }
        self.hidden.lock().insert(range.clone());
        self.deleted.insert(range);
    }

    pub(super) fn deleted(&self) -> &RangeSet {
        &self.deleted
    }

    /// In key order.
    pub(super) fn entries(&self) -> impl Iterator<Item = (&Bytes, &Entry)> {
        self.entries.iter()
    }

    /// Whether a read of the range might differ from the snapshot's.
    pub(super) fn has_writes_in(&self, range: &KeyRange) -> bool {
        let mut entries = self.entries.range::<Bytes, _>(bounds(range));
        entries.any(|(_, entry)| entry.is_written || !entry.is_exclusive())
            || self.deleted.gaps(range) != std::slice::from_ref(range)
    }

    fn present_in<'a>(&'a self, range: &'a KeyRange) -> impl DoubleEndedIterator<Item = &'a Bytes> {
        self.present.range::<Bytes, _>(bounds(range))
    }
}

fn bounds(range: &KeyRange) -> (Bound<&Bytes>, Bound<&Bytes>) {
    (Included(range.start()), range.end().map_or(Unbounded, Excluded))
}
