//! The checker of [programs](crate::program), in which serializable and snapshot-isolated
//! transactions share keys.
//!
//! The commit timestamps give each key's order of versions. The checker replays the committed
//! writes in that order, finds the snapshot that explains each transaction's reads, and then
//! searches the dependencies for a cycle. `tests/serializable.rs` shows what it rejects.
//!
//! If garbage collection has made a transaction's outcome unknowable, the keys that it wrote are
//! not checked.

mod graph;
mod versions;

use esker_model::Timestamp;

use self::versions::{Node, Versions};
use super::Violation;
use crate::attempt::{Attempt, Op, show};
use crate::history::Outcome;

pub const SNAPSHOT: &str = "a transaction's reads show one snapshot";
pub const NO_CYCLE: &str = "dependencies form no cycle";
pub const CURRENT: &str = "a protected read is current at the commit";
pub const ONE_WRITER: &str = "of two writers of a key at a time, one fails";
pub const OPERANDS: &str = "a committed operand has an integer result";
pub const STAMPS: &str = "a versionstamp is unique, and begins with its commit timestamp";

/// Checks all attempts. The last of them must have read all keys.
///
/// # Errors
/// The first violation that is found.
pub fn check(attempts: &[Attempt]) -> Result<(), Violation> {
    let versions = Versions::replay(attempts)?;
    let mut completed = Vec::new();
    for attempt in attempts {
        let snapshot = find_snapshot(&versions, attempt)?;
        completed.extend(snapshot.map(|snapshot| (attempt, snapshot)));
    }
    for (attempt, snapshot) in &completed {
        writes_alone(&versions, attempt, *snapshot)?;
    }
    graph::check(&versions, &completed)
}

/// Checks an attempt's reads. Returns their snapshot if the attempt has a place in the serial order.
fn find_snapshot(
    versions: &Versions<'_>,
    attempt: &Attempt,
) -> Result<Option<Timestamp>, Violation> {
    let (start, positions) = (attempt.start_ts, 0..attempt.ops.len());
    let mismatch = |at| positions.clone().find_map(|nth| versions.mismatch(attempt, nth, at));
    let violation = |what: Option<String>| Violation {
        invariant: SNAPSHOT,
        what: format!("{}\n{attempt}", what.unwrap_or_default()),
    };
    if !attempt.is_pessimistic {
        let is_complete = matches!(attempt.outcome, Outcome::Read | Outcome::Committed(_));
        return match mismatch(start) {
            None => Ok(is_complete.then_some(start)),
            what => Err(violation(what)),
        };
    }
    if let Some(commit_ts) = attempt.commit_ts() {
        // The client does not tell how far its locks moved the snapshot. The latest snapshot that
        // fits has the fewest conflicts, so it raises no false alarm.
        let last = commit_ts.previous();
        let snapshot = versions.states(start, last).rfind(|at| mismatch(*at).is_none());
        return snapshot.map(Some).ok_or_else(|| violation(mismatch(last)));
    }
    // It may have lost its locks, and then its reads need not agree with each other.
    for nth in positions.clone() {
        let fits = |at| versions.mismatch(attempt, nth, at).is_none();
        if !versions.states(start, Timestamp::MAX).any(fits) {
            return Err(violation(versions.mismatch(attempt, nth, start)));
        }
    }
    Ok(None)
}

/// Checks that nobody changed a key between the snapshot and the commit of a transaction that put
/// or deleted it. This holds at both isolation levels. Operands and range deletions are blind.
fn writes_alone(
    versions: &Versions<'_>,
    attempt: &Attempt,
    snapshot: Timestamp,
) -> Result<(), Violation> {
    let Some(commit_ts) = attempt.commit_ts() else { return Ok(()) };
    for op in &attempt.ops {
        let (Op::Put { key, .. } | Op::Delete(key)) = op else { continue };
        if attempt.deletes_range_of(key) {
            continue;
        }
        let (_, later) = versions.around(key, snapshot);
        let mut between = later.iter().take_while(|version| version.at < commit_ts);
        if let Some(other) = between.find(|it| it.is_change && matches!(it.by, Node::Attempt(_))) {
            let what = format!("{}\n{attempt}\n{}", show(key), versions.describe(other.by));
            return Err(Violation { invariant: ONE_WRITER, what });
        }
    }
    Ok(())
}
