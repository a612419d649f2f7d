//! Region snapshots: sending, receiving and installing.

pub(crate) mod incoming;
pub(crate) mod installation;
pub(crate) mod installer;
pub(crate) mod limiter;
mod stream;
pub(crate) mod targets;

pub use stream::{
    ReceivedSnapshot, RegionSnapshotSource, SnapshotBlock, SnapshotReceiver, SourceError,
};
