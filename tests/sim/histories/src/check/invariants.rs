//! The invariants of each workload. These checks compare numbers, and ignore who wrote them or at
//! which timestamp.

use std::collections::BTreeMap;

use super::Violation;
use crate::history::{History, Moment, Outcome, Record};
use crate::workload::{OFF_CALL, OPENING_BALANCE, Workload};

/// Checks the invariant of one workload, if it has one.
///
/// # Errors
/// The first records that break it.
pub fn check(history: &History, workload: Workload) -> Result<(), Violation> {
    let (invariant, broken) = match workload {
        Workload::Bank => ("the sum of all accounts stays", wrong_sum(history)),
        Workload::LongFork => ("all readers see one order of commits", fork(history)),
        Workload::Monotonic => ("a counter never goes back", step_back(history)),
        Workload::LockedSkew => {
            ("a lock prevents write skew", skews(history, workload).next().map(Record::to_string))
        }
        // The other checkers cover all guarantees of these workloads.
        Workload::Append | Workload::Register | Workload::Insert | Workload::WriteSkew => {
            return Ok(());
        }
    };
    broken.map_or(Ok(()), |what| Err(Violation { invariant, what }))
}

/// The records that found no doctor on call.
pub fn skews(history: &History, workload: Workload) -> impl Iterator<Item = &Record> {
    let nobody = |doctors: &[i64]| doctors.iter().all(|doctor| *doctor == OFF_CALL);
    states(history, workload).filter(move |(_, doctors)| nobody(doctors)).map(|(record, _)| record)
}

/// The records that read all keys of a workload in one snapshot, with the numbers that they found.
fn states(history: &History, workload: Workload) -> impl Iterator<Item = (&Record, Vec<i64>)> {
    let is_whole = move |record: &&Record| {
        record.read_ts().is_some() && record.reads.len() == workload.width()
    };
    history.of(workload).filter(is_whole).map(move |record| {
        (record, record.reads.values().map(|value| workload.number(value.as_ref())).collect())
    })
}

fn wrong_sum(history: &History) -> Option<String> {
    states(history, Workload::Bank).find_map(|(record, balances)| {
        let gain: i64 = balances.iter().map(|balance| balance - OPENING_BALANCE).sum();
        (gain != 0).then(|| format!("it is off by {gain}\n{record}"))
    })
}

/// Finds two snapshots of which each contains a commit that the other lacks.
fn fork(history: &History) -> Option<String> {
    let mut states: Vec<_> = states(history, Workload::LongFork).collect();
    states.sort_by_key(|(_, counters)| counters.iter().sum::<i64>());
    let forks = |earlier: &[i64], later: &[i64]| earlier.iter().zip(later).any(|(a, b)| a > b);
    let pair = states.windows(2).find(|pair| forks(&pair[0].1, &pair[1].1))?;
    Some(format!("{}\n{}", pair[0].0, pair[1].0))
}

/// Finds a read of a counter that is lower than a value read or committed before that read began.
fn step_back(history: &History) -> Option<String> {
    let workload = Workload::Monotonic;
    // For each key, its successive highest values: the moment from which each is known, the value,
    // and the record that shows it.
    let mut peaks: BTreeMap<&str, Vec<(Moment, i64, &Record)>> = BTreeMap::new();
    for record in history.of(workload) {
        for (key, found) in &record.reads {
            let peaks = peaks.get(key.as_str()).map_or(&[][..], Vec::as_slice);
            let before = &peaks[..peaks.partition_point(|(since, ..)| *since < record.began)];
            let found = workload.number(found.as_ref());
            if let Some((.., peak)) = before.last().filter(|(_, high, _)| *high > found) {
                return Some(format!("{key}\n{record}\n{peak}"));
            }
        }
        let has_committed = matches!(record.outcome, Outcome::Committed(_));
        for (key, value) in
            record.reads.iter().chain(record.writes.iter().filter(|_| has_committed))
        {
            let (peaks, number) = (peaks.entry(key).or_default(), workload.number(value.as_ref()));
            if peaks.last().is_none_or(|(_, high, _)| *high < number) {
                peaks.push((record.ended, number, record));
            }
        }
    }
    None
}
