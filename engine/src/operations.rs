//! The operations of a write batch, held as plain data before RocksDB sees them.
//!
//! RocksDB's own batch needs the open engine to name a column family. A batch of ours is plain
//! data, so it can be built, merged and reused anywhere. This costs one more copy of the bytes,
//! which is little beside the insertion into the memtable.

use rocksdb::{AsColumnFamilyRef, WriteBatch};

use crate::family::Cf;

/// An upper bound for every key, which stands for "no end" where RocksDB requires an end. It is
/// longer than any key (see [`MAX_KEY_BYTES`]).
pub(crate) static KEYS_END: [u8; MAX_KEY_BYTES + 1] = [0xff; MAX_KEY_BYTES + 1];

/// The longest key that an engine stores. The limit for users is lower: the key that is stored is
/// longer than the user's key, and the end of a range may be longer still.
pub const MAX_KEY_BYTES: usize = 10 << 10;

/// The most bytes that RocksDB's batch adds to an operation, for its kind, family and lengths.
const OVERHEAD_BYTES: usize = 16;

#[derive(Clone, Copy, Debug)]
enum Kind {
    Put,
    Delete,
    DeleteRange,
}

#[derive(Clone, Copy, Debug)]
struct Operation {
    kind: Kind,
    cf: Cf,
    /// Where the key starts in the arena; the value or range end follows it.
    at: usize,
    key_len: usize,
    tail_len: usize,
}

/// One change of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BatchChange<'a> {
    Put {
        key: &'a [u8],
        value: &'a [u8],
    },
    Delete {
        key: &'a [u8],
    },
    /// An end that is longer than any key means that the range has no end.
    DeleteRange {
        start: &'a [u8],
        end: &'a [u8],
    },
}

/// An ordered list of changes. A later change wins over an earlier one.
#[derive(Clone, Debug, Default)]
pub(crate) struct Operations {
    arena: Vec<u8>,
    list: Vec<Operation>,
}

impl Operations {
    pub fn put(&mut self, cf: Cf, key: &[u8], value: &[u8]) {
        self.push(Kind::Put, cf, key, value);
    }

    pub fn delete(&mut self, cf: Cf, key: &[u8]) {
        self.push(Kind::Delete, cf, key, &[]);
    }

    /// `end` is exclusive. An empty range is no operation: RocksDB would refuse
    /// the whole batch for a reversed one.
    pub fn delete_range(&mut self, cf: Cf, start: &[u8], end: &[u8]) {
        if start < end {
            self.push(Kind::DeleteRange, cf, start, end);
        }
    }

    fn push(&mut self, kind: Kind, cf: Cf, key: &[u8], tail: &[u8]) {
        self.push_with(kind, cf, key, |arena| arena.extend_from_slice(tail));
    }

    /// As [`put`](Self::put), with a value that `write` appends in place.
    pub fn put_with(&mut self, cf: Cf, key: &[u8], write: impl FnOnce(&mut Vec<u8>)) {
        self.push_with(Kind::Put, cf, key, write);
    }

    fn push_with(&mut self, kind: Kind, cf: Cf, key: &[u8], write: impl FnOnce(&mut Vec<u8>)) {
        assert!(
            key.len() <= MAX_KEY_BYTES,
            "a key of {} bytes reached the engine, which stores at most {MAX_KEY_BYTES}",
            key.len()
        );
        let at = self.arena.len();
        self.arena.extend_from_slice(key);
        write(&mut self.arena);
        let tail_len = self.arena.len() - at - key.len();
        self.list.push(Operation { kind, cf, at, key_len: key.len(), tail_len });
    }

    /// Adds the operations of `other` after these.
    pub fn append(&mut self, other: &Operations) {
        let shift = self.arena.len();
        self.arena.extend_from_slice(&other.arena);
        self.list.extend(
            other.list.iter().map(|operation| Operation { at: operation.at + shift, ..*operation }),
        );
    }

    pub fn len(&self) -> usize {
        self.list.len()
    }

    pub fn is_empty(&self) -> bool {
        self.list.is_empty()
    }

    /// The approximate size of the batch in RocksDB.
    pub fn bytes(&self) -> usize {
        self.arena.len() + self.list.len() * OVERHEAD_BYTES
    }

    /// Keeps the memory for the next batch.
    pub fn clear(&mut self) {
        self.arena.clear();
        self.list.clear();
    }

    /// Whether every operation is a deletion.
    pub fn only_deletes(&self) -> bool {
        self.list.iter().all(|operation| !matches!(operation.kind, Kind::Put))
    }

    pub fn range_deletions(&self) -> usize {
        self.list.iter().filter(|operation| matches!(operation.kind, Kind::DeleteRange)).count()
    }

    /// The optional family of each put that goes to one.
    pub fn optional_families(&self) -> impl Iterator<Item = Cf> {
        let puts = self.list.iter().filter(|operation| matches!(operation.kind, Kind::Put));
        puts.map(|operation| operation.cf).filter(|cf| cf.is_optional())
    }

    pub fn to_write_batch<'db, F: AsColumnFamilyRef + 'db>(
        &self,
        handle: impl Fn(Cf) -> Option<&'db F>,
    ) -> WriteBatch {
        let mut batch = WriteBatch::with_capacity_bytes(self.bytes());
        self.add_to(&mut batch, handle);
        batch
    }

    /// Appends these operations to `batch`. Deletions from a family without a handle are skipped,
    /// because that family is empty.
    pub fn add_to<'db, F: AsColumnFamilyRef + 'db>(
        &self,
        batch: &mut WriteBatch,
        handle: impl Fn(Cf) -> Option<&'db F>,
    ) {
        for (cf, change) in self.changes() {
            let Some(cf) = handle(cf) else {
                let is_put = matches!(change, BatchChange::Put { .. });
                assert!(!is_put, "a put to an absent column family");
                continue;
            };
            match change {
                BatchChange::Put { key, value } => batch.put_cf(cf, key, value),
                BatchChange::Delete { key } => batch.delete_cf(cf, key),
                BatchChange::DeleteRange { start, end } => batch.delete_range_cf(cf, start, end),
            }
        }
    }

    /// The operations in their order.
    pub fn changes(&self) -> impl Iterator<Item = (Cf, BatchChange<'_>)> {
        self.list.iter().map(|operation| {
            let bytes = &self.arena[operation.at..][..operation.key_len + operation.tail_len];
            let (key, tail) = bytes.split_at(operation.key_len);
            let change = match operation.kind {
                Kind::Put => BatchChange::Put { key, value: tail },
                Kind::Delete => BatchChange::Delete { key },
                Kind::DeleteRange => BatchChange::DeleteRange { start: key, end: tail },
            };
            (operation.cf, change)
        })
    }
}
