//! The checkers that decide whether snapshot isolation allows a history. Three checkers say so,
//! each in its own way.
//!
//! | checker | what it goes by |
//! |---|---|
//! | [`timestamps`] | the timestamps that the cluster gave: each read has the newest commit at its own |
//! | [`cycles`] | the published crate `adya`, which sees no timestamp: dependencies must form no forbidden cycle |
//! | [`invariants`] | what each workload means: a sum stays, a counter never goes back |
//!
//! `tests/anomalies.rs` shows them histories that are wrong.

pub mod cycles;
pub mod invariants;
pub mod timestamps;

use crate::history::History;
use crate::workload::Workload;
use cycles::Level;

/// Something that no client may see.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{invariant}: {what}")]
pub struct Violation {
    /// Which invariant, in a few words that are the same whenever it is broken.
    pub invariant: &'static str,
    pub what: String,
}

/// Asks all checkers. To be called when every client has ended.
///
/// # Errors
/// The first violation that is found.
pub fn all(history: &History) -> Result<(), Violation> {
    if let Some(what) = history.nonsense.first() {
        return Err(Violation { invariant: "a response fits its question", what: what.clone() });
    }
    timestamps::check(history)?;
    for workload in Workload::ALL {
        invariants::check(history, workload)?;
        match workload {
            // A read that finds nothing does not say which delete it saw, and the method needs that.
            Workload::Insert => {}
            Workload::LockedSkew => cycles::check(history, workload, Level::Serializable)?,
            _ => cycles::check(history, workload, Level::SnapshotIsolation)?,
        }
    }
    Ok(())
}
