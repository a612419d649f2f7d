//! The clients' history: a record for each transaction, and for each read of a snapshot.
//!
//! Every value names the transaction that wrote it. So a read says which write it saw.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use esker_model::Timestamp;

use crate::workload::Workload;

/// A place in the order in which clients began and ended things. It stands for real time.
pub type Moment = u64;

/// One of so many transactions writes long values.
const LONG_OF: u64 = 8;
/// A store keeps a value of more than 2 KiB apart from its version.
const LONG_BYTES: usize = 2_100;

/// What a key holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Value {
    /// The id of the transaction that wrote it.
    pub writer: u64,
    /// A balance, a counter, or a list.
    pub numbers: Vec<i64>,
}

impl Value {
    /// The bytes that stand for it. Their length differs from writer to writer.
    pub fn encode(&self) -> Vec<u8> {
        let padding = match self.writer % LONG_OF {
            0 => LONG_BYTES,
            rest => rest as usize,
        };
        format!("{self}:{}", "x".repeat(padding)).into()
    }

    /// The value that bytes stand for, if they stand for one.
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

/// What became of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// It was a read of a snapshot, and has its response.
    Read,
    Committed(Timestamp),
    /// It has not committed, and never will.
    Failed,
    /// It may have committed, or may commit yet.
    Unknown,
}

/// One transaction, or one read of a snapshot.
#[derive(Clone, Debug)]
pub struct Record {
    /// No other record has it.
    pub id: u64,
    pub workload: Workload,
    /// Before its timestamp was asked for. For a read of the past, that is long before the read.
    pub began: Moment,
    pub ended: Moment,
    pub start_ts: Timestamp,
    /// It locks each key as it reads it. So it reads the newest values, and not those of `start_ts`.
    pub is_pessimistic: bool,
    /// What it found, before it wrote anything.
    pub reads: Values,
    /// No value is a delete.
    pub writes: Values,
    /// Keys that it locked and did not write.
    pub locks: BTreeSet<String>,
    pub outcome: Outcome,
}

impl Record {
    /// One that has done nothing yet.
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

    /// The timestamp of the snapshot that its reads must fit. The locks of a pessimistic transaction
    /// keep what it read until it commits. If it does not, nobody knows for how long they did.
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
        match self.outcome {
            Outcome::Read => Ok(()),
            Outcome::Committed(commit_ts) => write!(f, ": committed at {commit_ts}"),
            Outcome::Failed => f.write_str(": failed"),
            Outcome::Unknown => f.write_str(": unknown"),
        }
    }
}

/// All that the clients of one cluster saw.
#[derive(Default)]
pub struct History {
    /// In the order in which they ended.
    pub records: Vec<Record>,
    /// Responses that fit no history, whatever else happened.
    pub nonsense: Vec<String>,
    /// How often things happened. A run in which they do not would find nothing wrong with them.
    pub counts: BTreeMap<String, u64>,
    /// The greatest timestamp that placement is known to have given out.
    pub(crate) newest: Timestamp,
    /// The greatest safe point that anybody has asked for.
    pub(crate) safe_point: Timestamp,
    /// For how long the cluster keeps versions, if it collects by itself within the run.
    pub gc_life_time: Option<Duration>,
    /// Secondary keys that were left locked on purpose, with the commit of their primary.
    pub abandoned: Vec<(Bytes, Timestamp)>,
    /// Transactions that set out to append.
    pub(crate) appends: u64,
    now: Moment,
    ids: u64,
}

impl History {
    /// To be called before a safe point is asked for.
    pub fn record_safe_point(&mut self, point: Timestamp) {
        self.safe_point = self.safe_point.max(point);
    }

    /// The greatest safe point that anybody has asked for.
    pub fn requested_safe_point(&self) -> Timestamp {
        self.safe_point
    }

    /// A moment after all that were returned before.
    pub fn now(&mut self) -> Moment {
        self.now += 1;
        self.now
    }

    /// An id for a record.
    pub fn fresh_id(&mut self) -> u64 {
        self.ids += 1;
        self.ids
    }

    /// Adds a record that ends now.
    pub fn end(&mut self, mut record: Record) {
        record.ended = self.now();
        self.records.push(record);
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
