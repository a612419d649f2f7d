//! The record of one attempt at a [program](crate::program): its operations in order, and its outcome.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use esker_client::kv::Pair;
use esker_model::{KeyRange, Timestamp};

use crate::history::{Moment, Outcome};
use crate::program::queue;

/// A value is shown up to this length, which leaves out most of its padding.
const MAX_SHOWN_BYTES: usize = 24;

/// An operation on an integer that does not read it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operand {
    Add(i64),
    Min(i64),
    Max(i64),
}

impl Operand {
    /// The value after this operand. `None` if the old value is no integer. The result may exceed
    /// 64 bits, because a transaction may merge its additions, and then only their sum must fit.
    pub fn apply(self, old: Option<&Bytes>) -> Option<Bytes> {
        let old: Option<i128> = match old {
            Some(old) => Some(str::from_utf8(old).ok()?.parse().ok()?),
            None => None,
        };
        let new = match self {
            Operand::Add(number) => old.unwrap_or(0) + i128::from(number),
            Operand::Min(number) => old.unwrap_or(i128::MAX).min(number.into()),
            Operand::Max(number) => old.unwrap_or(i128::MIN).max(number.into()),
        };
        Some(new.to_string().into())
    }
}

/// The result of a read, in key order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Found {
    Rows(Vec<Pair>),
    Keys(Vec<Bytes>),
    Count(u64),
    /// The transaction has only declared that it depends on the range.
    Anything,
}

/// One operation that succeeded.
#[derive(Clone, Debug)]
pub enum Op {
    /// A get, or the part of a range that a scan covered. A read is protected if the transaction
    /// may commit only while its result is current: it is validated, or it is under a lock.
    Read {
        range: KeyRange,
        found: Found,
        is_protected: bool,
    },
    Lock(KeyRange),
    Put {
        key: Bytes,
        value: Bytes,
        ttl: Option<Duration>,
    },
    Delete(Bytes),
    Apply(Bytes, Operand),
    DeleteRange(KeyRange),
    /// A put of this unique value under a versionstamped key of the queue.
    Enqueue(Bytes),
}

impl Op {
    /// The kind of operation, for the counts of a history.
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Op::Read { is_protected: false, .. } => "unprotected reads",
            Op::Read { range, .. } if *range == point(range.start()) => "protected gets",
            Op::Read { .. } => "protected scans",
            Op::Lock(range) if *range == point(range.start()) => "key locks",
            Op::Lock(_) => "range locks",
            Op::Put { ttl: Some(_), .. } => "expiring puts",
            Op::Put { .. } | Op::Delete(_) => "puts and deletes",
            Op::Apply(..) => "operands",
            Op::DeleteRange(_) => "range deletions",
            Op::Enqueue(_) => "versionstamps",
        }
    }

    /// The one key that this operation writes, if the client knows it.
    pub fn written_key(&self) -> Option<&Bytes> {
        match self {
            Op::Put { key, .. } | Op::Delete(key) | Op::Apply(key, _) => Some(key),
            _ => None,
        }
    }

    /// A range that holds all keys that this operation writes.
    pub fn written_range(&self) -> Option<KeyRange> {
        match self {
            Op::DeleteRange(range) => Some(range.clone()),
            Op::Enqueue(_) => Some(queue()),
            _ => self.written_key().map(point),
        }
    }
}

/// The first key above `key`.
pub fn successor(key: &[u8]) -> Bytes {
    [key, b"\0"].concat().into()
}

/// The range of one key.
pub fn point(key: &Bytes) -> KeyRange {
    KeyRange::new(key.clone(), Some(successor(key))).expect("the end extends the start")
}

/// One transaction, or the reads of one snapshot.
#[derive(Clone, Debug)]
pub struct Attempt {
    /// Unique within the history.
    pub id: u64,
    /// A moment before `start_ts` was requested.
    pub began: Moment,
    /// A moment after the client had learned the outcome.
    pub ended: Moment,
    pub start_ts: Timestamp,
    /// The snapshot of a pessimistic transaction may be later than its start.
    pub is_pessimistic: bool,
    pub is_serializable: bool,
    /// Whether `TxnClient::run` may have locked keys for it.
    pub has_unrecorded_locks: bool,
    /// For a restored backup: the timestamp at which it was read. It lacks the rows that had expired
    /// by then.
    pub restored_at: Option<Timestamp>,
    pub ops: Vec<Op>,
    pub outcome: Outcome,
}

impl Attempt {
    /// The record of a transaction that has just begun.
    pub fn new(id: u64, began: Moment, start_ts: Timestamp) -> Attempt {
        Attempt {
            id,
            began,
            ended: began,
            start_ts,
            is_pessimistic: false,
            is_serializable: true,
            has_unrecorded_locks: false,
            restored_at: None,
            ops: Vec::new(),
            outcome: Outcome::Failed,
        }
    }

    pub fn commit_ts(&self) -> Option<Timestamp> {
        match self.outcome {
            Outcome::Committed(commit_ts) => Some(commit_ts),
            _ => None,
        }
    }

    /// Whether it has neither written nor locked anything.
    pub fn is_read_only(&self) -> bool {
        !self.has_unrecorded_locks && self.ops.iter().all(|op| matches!(op, Op::Read { .. }))
    }

    /// Whether it has locked all of a range.
    pub fn has_locked(&self, range: &KeyRange) -> bool {
        self.ops.iter().any(|op| matches!(op, Op::Lock(locked) if locked.contains_range(range)))
    }

    /// Whether it deletes a range that holds the key.
    pub fn deletes_range_of(&self, key: &[u8]) -> bool {
        self.ops.iter().any(|op| matches!(op, Op::DeleteRange(range) if range.contains(key)))
    }
}

pub(crate) fn show(bytes: &[u8]) -> impl fmt::Display {
    bytes[..bytes.len().min(MAX_SHOWN_BYTES)].escape_ascii()
}

fn show_range(range: &KeyRange) -> String {
    match range.end() {
        Some(end) if *end == successor(range.start()) => show(range.start()).to_string(),
        end => format!("[{}, {})", show(range.start()), show(end.map_or(&[], |end| end))),
    }
}

impl fmt::Display for Found {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let items: Vec<String> = match self {
            Found::Rows(rows) => {
                rows.iter().map(|(key, value)| format!("{}={}", show(key), show(value))).collect()
            }
            Found::Keys(keys) => keys.iter().map(|key| show(key).to_string()).collect(),
            Found::Count(count) => return write!(f, "{count} rows"),
            Found::Anything => return f.write_str("anything"),
        };
        write!(f, "{{{}}}", items.join(" "))
    }
}

impl fmt::Display for Op {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Op::Read { range, found, is_protected } => {
                let verb = if *is_protected { "read" } else { "peeked" };
                write!(f, "{verb} {} as {found}", show_range(range))
            }
            Op::Lock(range) => write!(f, "locked {}", show_range(range)),
            Op::Put { key, value, ttl } => {
                write!(f, "put {}={}", show(key), show(value))?;
                ttl.map_or(Ok(()), |ttl| write!(f, " for {ttl:?}"))
            }
            Op::Delete(key) => write!(f, "deleted {}", show(key)),
            Op::Apply(key, operand) => write!(f, "applied {operand:?} to {}", show(key)),
            Op::DeleteRange(range) => write!(f, "deleted {}", show_range(range)),
            Op::Enqueue(value) => write!(f, "enqueued {}", show(value)),
        }
    }
}

impl fmt::Display for Attempt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = if self.is_pessimistic { " pessimistic" } else { "" };
        let level = if self.is_serializable { "" } else { " snapshot-isolated" };
        write!(f, "T{}{kind}{level} at {}", self.id, self.start_ts)?;
        self.ops.iter().try_for_each(|op| write!(f, ", {op}"))?;
        write!(f, "{}", self.outcome)
    }
}
