//! The clients' history: a record for each transaction, and for each read of a snapshot.
//!
//! Every value names the transaction that wrote it, so each read identifies the write that it saw.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use esker_client::txn::Snapshot;
use esker_model::Timestamp;

use crate::attempt::Attempt;
use crate::workload::Workload;

/// A logical time that orders the starts and ends of all clients' operations. It stands for real
/// time.
pub type Moment = u64;

/// One transaction in this many writes long values.
const LONG_OF: u64 = 8;
/// The padding of a long value. A store keeps a value above 2 KiB apart from its version record,
/// and that path must be tested too.
const LONG_BYTES: usize = 2_100;

/// The decoded value of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Value {
    /// The id of the transaction that wrote it.
    pub writer: u64,
    /// A balance, a counter, or a list.
    pub numbers: Vec<i64>,
}

impl Value {
    /// The stored form of the value. Its length depends on the writer.
    pub fn encode(&self) -> Vec<u8> {
        let padding = match self.writer % LONG_OF {
            0 => LONG_BYTES,
            rest => rest as usize,
        };
        format!("{self}:{}", "x".repeat(padding)).into()
    }

    /// The inverse of `encode`. Returns `None` for any bytes that `encode` cannot produce.
    pub fn decode(bytes: &[u8]) -> Option<Value> {
        let (value, _) = std::str::from_utf8(bytes).ok()?.split_once(':')?;
        let (numbers, writer) = value.split_once(" by T")?;
        let numbers = numbers.split(',').map(|number| number.parse().ok());
        let value =
            Value { writer: writer.parse().ok()?, numbers: numbers.collect::<Option<_>>()? };
        (value.encode() == bytes).then_some(value)
    }
}

impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let numbers: Vec<String> = self.numbers.iter().map(i64::to_string).collect();
        write!(f, "{} by T{}", numbers.join(","), self.writer)
    }
}

/// Keys, each with its value or with none.
pub type Values = BTreeMap<String, Option<Value>>;

/// The outcome of a transaction, as its client knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The record is a snapshot read that completed.
    Read,
    Committed(Timestamp),
    /// The transaction has not committed, and never will.
    Failed,
    /// The transaction may have committed, or may still commit.
    Unknown,
}

/// One transaction, or one read of a snapshot.
#[derive(Clone, Debug)]
pub struct Record {
    /// Unique within the history.
    pub id: u64,
    pub workload: Workload,
    /// A moment before `start_ts` was requested. For a read at an old timestamp, this is long
    /// before the read.
    pub began: Moment,
    pub ended: Moment,
    pub start_ts: Timestamp,
    /// A pessimistic transaction locks each key as it reads it, so it reads the newest values and
    /// not those at `start_ts`.
    pub is_pessimistic: bool,
    /// The values that the transaction read before its first write.
    pub reads: Values,
    /// The values that it wrote. `None` is a delete.
    pub writes: Values,
    /// Keys that it locked and did not write.
    pub locks: BTreeSet<String>,
    pub outcome: Outcome,
}

impl Record {
    /// The record of a transaction that has just begun.
    pub fn new(id: u64, workload: Workload, began: Moment, start_ts: Timestamp) -> Record {
        Record {
            id,
            workload,
            began,
            ended: began,
            start_ts,
            is_pessimistic: false,
            reads: Values::new(),
            writes: Values::new(),
            locks: BTreeSet::new(),
            outcome: Outcome::Failed,
        }
    }

    /// The timestamp of the snapshot that the record's reads must match. A pessimistic
    /// transaction's locks keep its reads valid until it commits. If it does not commit, it is
    /// unknown how long the locks held, and the result is `None`.
    pub fn read_ts(&self) -> Option<Timestamp> {
        match (self.is_pessimistic, self.outcome) {
            (false, _) => Some(self.start_ts),
            (true, Outcome::Committed(commit_ts)) => Some(commit_ts.previous()),
            (true, _) => None,
        }
    }
}

impl fmt::Display for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = if self.is_pessimistic { " pessimistic" } else { "" };
        write!(f, "T{}{kind} at {}", self.id, self.start_ts)?;
        for (verb, values) in [("read", &self.reads), ("wrote", &self.writes)] {
            for (key, value) in values {
                match value {
                    Some(value) => write!(f, ", {verb} {key} = {value}")?,
                    None => write!(f, ", {verb} {key} = nothing")?,
                }
            }
        }
        self.locks.iter().try_for_each(|key| write!(f, ", locked {key}"))?;
        self.outcome.fmt(f)
    }
}

/// The end of a record's line.
impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Outcome::Read => Ok(()),
            Outcome::Committed(commit_ts) => write!(f, ": committed at {commit_ts}"),
            Outcome::Failed => f.write_str(": failed"),
            Outcome::Unknown => f.write_str(": unknown"),
        }
    }
}

/// An attempt that is committing, or whose outcome is still to be found out.
pub(crate) struct Unsettled {
    /// The key by which it can be settled, once its client has stopped waiting for the commit.
    pub key: Option<Bytes>,
    /// The snapshot at its start, which keeps garbage collection from removing its records.
    pub hold: Snapshot,
}

/// The observations of all clients of one cluster.
#[derive(Default)]
pub struct History {
    /// The records, in the order in which they ended.
    pub records: Vec<Record>,
    /// The attempts at programs.
    pub attempts: Vec<Attempt>,
    /// The attempts without an outcome, by their indexes.
    pub(crate) unsettled: BTreeMap<usize, Unsettled>,
    /// Whether the stores have the [function](crate::program::FUNCTION) of the programs.
    pub has_function: bool,
    /// Responses that are wrong in any history, such as a scan that is out of order.
    pub nonsense: Vec<String>,
    /// How often each kind of event occurred. Tests check these counts, because a run proves
    /// nothing about an event that never occurred.
    pub counts: BTreeMap<String, u64>,
    /// The greatest timestamp that placement is known to have given out.
    pub(crate) newest: Timestamp,
    /// The greatest safe point that any client has requested.
    pub(crate) safe_point: Timestamp,
    /// How long the cluster keeps old versions, if automatic garbage collection can occur within
    /// the run.
    pub gc_life_time: Option<Duration>,
    /// Secondary keys that were left locked on purpose, each with the commit timestamp of its
    /// primary.
    pub abandoned: Vec<(Bytes, Timestamp)>,
    /// The number of append transactions that have begun.
    pub(crate) appends: u64,
    now: Moment,
    ids: u64,
}

impl History {
    /// Call this before requesting a safe point.
    pub fn record_safe_point(&mut self, point: Timestamp) {
        self.safe_point = self.safe_point.max(point);
    }

    /// Lowers a safe point, so that every unknown outcome can still be settled.
    pub fn limit_safe_point(&self, point: Timestamp) -> Timestamp {
        self.unsettled.values().map(|it| it.hold.timestamp().previous()).fold(point, Timestamp::min)
    }

    /// The greatest safe point that any client has requested.
    pub fn requested_safe_point(&self) -> Timestamp {
        self.safe_point
    }

    /// Returns a moment later than all earlier ones.
    pub fn now(&mut self) -> Moment {
        self.now += 1;
        self.now
    }

    /// Returns an unused id for a record.
    pub fn fresh_id(&mut self) -> u64 {
        self.ids += 1;
        self.ids
    }

    /// Adds a record that ends now.
    pub fn end(&mut self, mut record: Record) {
        record.ended = self.now();
        self.records.push(record);
    }

    /// Adds an attempt that ends now.
    pub fn end_attempt(&mut self, mut attempt: Attempt) {
        attempt.ended = self.now();
        self.attempts.push(attempt);
    }

    pub(crate) fn count(&mut self, what: impl Into<String>) {
        *self.counts.entry(what.into()).or_default() += 1;
    }

    /// The records of one workload. No other workload has its keys.
    pub fn of(&self, workload: Workload) -> impl Iterator<Item = &Record> {
        self.records.iter().filter(move |record| record.workload == workload)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_read_back_and_some_are_long_and_no_part_of_one_is_a_value() {
        for (writer, is_long) in [(7, false), (8, true)] {
            let value = Value { writer, numbers: vec![-3, 14] };
            let bytes = value.encode();
            assert_eq!(bytes.len() > 2 << 10, is_long);
            assert_eq!(Value::decode(&bytes[..bytes.len() - 1]), None);
            assert_eq!(Value::decode(&bytes), Some(value));
        }
    }
}
