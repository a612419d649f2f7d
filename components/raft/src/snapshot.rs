//! Snapshot metadata. The data itself belongs to the driver.

use crate::configuration::Configuration;
use crate::types::{LogIndex, Term};

/// The log position and the configuration that a snapshot represents.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SnapshotMeta {
    /// The last index whose effect the snapshot contains.
    pub index: LogIndex,
    /// The term of the entry at that index.
    pub term: Term,
    /// The members as of that index.
    pub configuration: Configuration,
}
