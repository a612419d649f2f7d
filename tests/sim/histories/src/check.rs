//! The checkers. [`serializable`] decides whether the history of programs is strictly serializable.
//! Three independent checkers decide whether snapshot isolation allows the history of the workloads:
//!
//! | checker | method |
//! |---|---|
//! | [`timestamps`] | uses the cluster's timestamps: each read must see the newest commit at or before its timestamp |
//! | [`cycles`] | uses the published crate `adya`, without timestamps: dependencies must form no forbidden cycle |
//! | [`invariants`] | checks each workload's own invariant, such as a constant sum or a counter that never decreases |
//!
//! `tests/anomalies.rs` checks that they reject histories with known anomalies.

pub mod cycles;
pub mod invariants;
pub mod serializable;
pub mod timestamps;

use crate::history::History;
use crate::workload::Workload;
use cycles::Level;

/// An observation that the isolation level forbids.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{invariant}: {what}")]
pub struct Violation {
    /// The name of the broken invariant. It is the same for every violation of that invariant.
    pub invariant: &'static str,
    pub what: String,
}

/// Runs all checkers. Call it after every client has finished.
///
/// # Errors
/// The first violation that is found.
pub fn all(history: &History) -> Result<(), Violation> {
    if let Some(what) = history.nonsense.first() {
        return Err(Violation { invariant: "a response fits its question", what: what.clone() });
    }
    serializable::check(&history.attempts)?;
    timestamps::check(history)?;
    for workload in Workload::ALL {
        invariants::check(history, workload)?;
        match workload {
            // The cycle check must know which write each read saw, and a read that finds no value
            // does not identify the delete.
            Workload::Insert => {}
            Workload::LockedSkew => cycles::check(history, workload, Level::Serializable)?,
            _ => cycles::check(history, workload, Level::SnapshotIsolation)?,
        }
    }
    Ok(())
}
