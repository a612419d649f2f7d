//! The cycle check, by the published checker `adya`, which follows Elle (Kingsbury and Alvaro, VLDB
//! 2020).
//!
//! The checker gets the reads, the writes and their real-time order, but no timestamps.

use std::time::Duration;

use adya::history::{Interner, Mop, Op, OpType, ReadValue, Scalar};
use adya::{Opts, Valid};

use super::Violation;
use crate::history::{History, Moment, Outcome, Record};
use crate::workload::Workload;

/// How long the search for one cycle may take. A search that gives up is a violation.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(60);
/// The anomaly type that `adya` reports for a history in which no transaction depends on another.
const NO_DEPENDENCIES: &str = "empty-transaction-graph";

/// The isolation level to check. Both levels include real-time order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Level {
    SnapshotIsolation,
    Serializable,
}

/// Checks the records of one workload, which must delete nothing.
///
/// # Errors
/// The names of the anomalies, and the proof of one.
pub fn check(history: &History, workload: Workload, level: Level) -> Result<(), Violation> {
    let (model, invariant) = match level {
        Level::SnapshotIsolation => ("strong-snapshot-isolation", "snapshot isolation holds"),
        Level::Serializable => ("strict-serializable", "locks make transactions serializable"),
    };
    let options = Opts {
        models: vec![model.to_owned()],
        timeout: SEARCH_TIMEOUT,
        // A writer's version follows the version that it read. Blind writes are ordered by real
        // time.
        wfr_keys: true,
        linearizable_keys: workload == Workload::Register,
        ..Opts::default()
    };
    let kind = match workload {
        Workload::Append => adya::Workload::ListAppend,
        _ => adya::Workload::RwRegister,
    };
    let report = adya::check(&translate(history, workload), kind, &options);
    if report.valid == Valid::True || report.anomaly_types == [NO_DEPENDENCIES] {
        return Ok(());
    }
    let proof = report.anomalies.values().flatten().next();
    let proof = proof.map_or("", |anomaly| &anomaly.explanation);
    let what = format!("{}: {}\n{proof}", workload.name(), report.anomaly_types.join(", "));
    Err(Violation { invariant, what })
}

/// Converts a history for `adya`. Each record becomes a process whose number is the record's id.
fn translate(history: &History, workload: Workload) -> adya::History {
    let mut names = Interner::default();
    let mut events: Vec<(Moment, OpType, u64, Vec<Mop>)> = Vec::new();
    for record in history.of(workload) {
        let (ended, kind) = match record.outcome {
            Outcome::Read | Outcome::Committed(_) => (record.ended, OpType::Ok),
            Outcome::Failed => (record.ended, OpType::Fail),
            Outcome::Unknown => (Moment::MAX, OpType::Info),
        };
        let writes = writes(record, &mut names);
        let mut done = if kind == OpType::Ok { reads(record, &mut names) } else { Vec::new() };
        done.extend(writes.iter().cloned());
        events.push((record.began, OpType::Invoke, record.id, writes));
        events.push((ended, kind, record.id, done));
    }
    events.sort_by_key(|(at, ..)| *at);
    let ops = (0..).zip(events).map(|(index, (_, kind, id, value))| Op {
        index,
        kind,
        process: Some(id.cast_signed()),
        value,
        time: None,
    });
    adya::History::from_ops(ops.collect(), names)
}

fn reads(record: &Record, names: &mut Interner) -> Vec<Mop> {
    let mut reads = Vec::new();
    for (key, found) in &record.reads {
        let mut name = |number: i64| names.intern(Scalar::Int(number));
        let value = match (record.workload, found) {
            (Workload::Append, _) => {
                let list = found.iter().flat_map(|found| &found.numbers);
                ReadValue::List(list.copied().map(name).collect())
            }
            (_, Some(found)) => ReadValue::Scalar(name(found.writer.cast_signed())),
            (_, None) => ReadValue::Nil,
        };
        reads.push(Mop::Read { key: names.intern(Scalar::Str(key.clone())), value });
    }
    reads
}

/// A transaction's writes for `adya`. Each writes or appends the transaction's id.
fn writes(record: &Record, names: &mut Interner) -> Vec<Mop> {
    let value = names.intern(Scalar::Int(record.id.cast_signed()));
    let keys = record.writes.keys().map(|key| names.intern(Scalar::Str(key.clone())));
    keys.map(|key| match record.workload {
        Workload::Append => Mop::Append { key, value },
        _ => Mop::Write { key, value },
    })
    .collect()
}
