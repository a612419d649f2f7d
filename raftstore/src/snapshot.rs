//! Region snapshots: a region's whole data, for a follower that the log cannot bring up to date.
//!
//! A leader tracks its [`targets`], and streams the data as the [`limiter`] permits. The follower's
//! [`installer`] installs it, and repeats that after a crash.

pub(crate) mod incoming;
pub(crate) mod installation;
pub(crate) mod installer;
pub(crate) mod limiter;
mod stream;
pub(crate) mod targets;

pub use stream::{
    ReceivedSnapshot, RegionSnapshotSource, SnapshotBlock, SnapshotReceiver, SourceError,
};

use std::sync::Arc;

use crossbeam_channel::Sender;

use self::installer::Job;
use self::limiter::SnapshotLimiter;

/// The workers' handle on incoming and outgoing snapshots.
pub(crate) struct StoreSnapshots {
    installs: Sender<Job>,
    limiter: Arc<SnapshotLimiter>,
}

impl StoreSnapshots {
    pub fn new(installs: Sender<Job>) -> Self {
        StoreSnapshots { installs, limiter: Arc::default() }
    }

    /// The installer's queue.
    pub fn installs(&self) -> &Sender<Job> {
        &self.installs
    }

    /// The limit on outgoing snapshots.
    pub fn limiter(&self) -> &Arc<SnapshotLimiter> {
        &self.limiter
    }
}
