//! Snapshot metadata. The data itself belongs to the driver.

use crate::configuration::Configuration;
use crate::types::{LogIndex, Term};

/// The point in the log that a snapshot stands for.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SnapshotMeta {
    /// The last index whose effect the snapshot contains.
    pub index: LogIndex,
    /// The term of the entry at that index.
    pub term: Term,
    /// The members as of that index.
    pub configuration: Configuration,
}
