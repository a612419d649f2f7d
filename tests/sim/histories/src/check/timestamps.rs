//! Checks the definition of snapshot isolation against the timestamps that the cluster issued.
//!
//! - A read sees the newest commit at or before its timestamp.
//! - If a transaction writes or locks a key, no other transaction commits that key between its
//!   snapshot and its commit.
//! - A transaction that begins after a commit has returned has a timestamp that sees it.
//!
//! A transaction with an unknown outcome has committed if any client has read one of its values. It
//! has then committed as a whole, after its start and no later than the first such read.

use std::collections::BTreeMap;

use esker_model::Timestamp;

use super::Violation;
use crate::history::{History, Outcome, Record, Value};

/// A transaction that has committed or may have, and the bounds of its commit timestamp.
#[derive(Clone, Copy)]
struct Commit<'a> {
    record: &'a Record,
    earliest: Timestamp,
    /// [`Timestamp::MAX`] if it may never have committed.
    latest: Timestamp,
}

/// Checks the three rules.
///
/// # Errors
/// The first record that breaks one.
pub fn check(history: &History) -> Result<(), Violation> {
    let commits = commits(history);
    let mut versions: BTreeMap<&str, Vec<Commit<'_>>> = BTreeMap::new();
    for commit in commits.values() {
        for key in commit.record.writes.keys() {
            versions.entry(key).or_default().push(*commit);
        }
    }
    let of = |key: &str| versions.get(key).map_or(&[][..], Vec::as_slice);
    for record in &history.records {
        for (key, found) in &record.reads {
            is_newest(history, record, key, found.as_ref(), of(key))?;
        }
        for key in record.writes.keys().chain(&record.locks) {
            is_alone(record, key, of(key))?;
        }
    }
    follows_real_time(history)
}

/// The certain and the possible commits, by transaction id.
fn commits(history: &History) -> BTreeMap<u64, Commit<'_>> {
    let mut commits = BTreeMap::new();
    for record in &history.records {
        let (earliest, latest) = match record.outcome {
            Outcome::Committed(commit_ts) => (commit_ts, commit_ts),
            Outcome::Unknown => (record.start_ts.next(), Timestamp::MAX),
            Outcome::Read | Outcome::Failed => continue,
        };
        commits.insert(record.id, Commit { record, earliest, latest });
    }
    for record in &history.records {
        for value in record.reads.values().flatten() {
            let Some(seen) = commits.get_mut(&value.writer) else { continue };
            if let (Outcome::Unknown, Some(read_ts)) = (seen.record.outcome, record.read_ts()) {
                seen.latest = seen.latest.min(read_ts);
            }
            let after = seen.earliest.next();
            if let (Outcome::Unknown, Some(own)) = (record.outcome, commits.get_mut(&record.id)) {
                own.earliest = own.earliest.max(after);
            }
        }
    }
    commits
}

/// Whether `found` can be the newest version of the key for this reader.
fn is_newest(
    history: &History,
    reader: &Record,
    key: &str,
    found: Option<&Value>,
    versions: &[Commit<'_>],
) -> Result<(), Violation> {
    let others = || versions.iter().filter(|commit| commit.record.id != reader.id);
    let sources = || others().filter(|commit| commit.record.writes[key].as_ref() == found);
    if let Some(found) = found.filter(|_| sources().next().is_none()) {
        let writer = history.records.iter().find(|record| record.id == found.writer);
        let writer = writer.map_or_else(|| "nobody wrote it".to_owned(), Record::to_string);
        let what = format!("{key}\n{reader}\n{writer}");
        return Err(Violation { invariant: "what is read was committed", what });
    }
    // A pessimistic transaction sees at least what was committed at its start.
    let at_least = reader.read_ts().unwrap_or(reader.start_ts);
    let at_most = reader.read_ts().unwrap_or(Timestamp::MAX);
    let visible = others().filter(|commit| commit.latest <= at_least);
    let newest = visible.max_by_key(|commit| commit.earliest);
    // A transaction that read the key must directly follow the version that it read. Without this
    // rule, a delete with an unknown outcome would explain every later read that finds no value.
    let may_follow = |source: &Commit<'_>, newest: &Commit<'_>| {
        let read = source.record.reads.get(key).and_then(Option::as_ref);
        let read = read.and_then(|read| versions.iter().find(|it| it.record.id == read.writer));
        source.record.id == newest.record.id
            || source.latest >= newest.earliest
                && read.is_none_or(|read| read.latest >= newest.earliest)
    };
    let fits = |source: &Commit<'_>| {
        source.earliest <= at_most && newest.is_none_or(|newest| may_follow(source, newest))
    };
    if sources().any(fits) || found.is_none() && newest.is_none() {
        return Ok(());
    }
    let mut what = format!("{key}\n{reader}");
    for commit in sources().filter(|_| found.is_some()).chain(newest) {
        what += &format!("\n{} (by {})", commit.record, commit.latest);
    }
    Err(Violation { invariant: "a read has the newest commit at its timestamp", what })
}

/// Checks that no other transaction committed the key between this one's snapshot and its commit.
fn is_alone(record: &Record, key: &str, versions: &[Commit<'_>]) -> Result<(), Violation> {
    let (Outcome::Committed(commit_ts), Some(read_ts)) = (record.outcome, record.read_ts()) else {
        return Ok(());
    };
    if commit_ts <= record.start_ts {
        return Err(Violation {
            invariant: "a commit is after its start",
            what: record.to_string(),
        });
    }
    let is_between = |other: &&Commit<'_>| {
        other.record.id != record.id && other.earliest > read_ts && other.latest <= commit_ts
    };
    match versions.iter().find(is_between) {
        None => Ok(()),
        Some(other) => Err(Violation {
            invariant: "of two writers of a key at a time, one fails",
            what: format!("{key}\n{record}\n{}", other.record),
        }),
    }
}

fn follows_real_time(history: &History) -> Result<(), Violation> {
    // The records whose commit timestamp exceeds that of every record that ended earlier.
    let mut peaks: Vec<(&Record, Timestamp)> = Vec::new();
    for record in &history.records {
        let before = peaks.partition_point(|(peak, _)| peak.ended < record.began);
        if let Some((peak, _)) = peaks[..before].last().filter(|(_, at)| *at > record.start_ts) {
            let what = format!("{record}\n{peak}");
            return Err(Violation { invariant: "what begins after a commit sees it", what });
        }
        if let Outcome::Committed(commit_ts) = record.outcome
            && peaks.last().is_none_or(|(_, at)| *at < commit_ts)
        {
            peaks.push((record, commit_ts));
        }
    }
    Ok(())
}
