//! The snapshot that a transaction reads, which it shares with its scans.
//!
//! All reads of a transaction are consistent with one snapshot. A pessimistic transaction may lock
//! a key that has a commit newer than its start, and must then see all of that commit. So its
//! snapshot can still move while it has read only keys that it holds locked, which nobody else can
//! change. The first read of another key fixes the snapshot, after all commits that its locks have
//! seen. From then on it cannot lock a key that has changed since.

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;

use super::Snapshot;
use super::pessimistic::Newer;
use super::read_set::ReadSet;
use crate::error::ClientError;

pub(super) struct Shared {
    /// The snapshot at the transaction's start.
    pub(super) start: Snapshot,
    /// Set by the first read of a key that is not locked: the snapshot of all reads from then on, or
    /// `None` for the one at the start.
    fixed: OnceLock<Option<Snapshot>>,
    /// Whether a scan or a read conflict has been created. A scan may begin to read at any time, so
    /// the snapshot must be fixed before the next lock is taken.
    pub(super) is_needed: AtomicBool,
    pub(super) reads: Mutex<ReadSet>,
}

impl Shared {
    pub(super) fn new(start: Snapshot) -> Arc<Self> {
        let (fixed, is_needed, reads) = Default::default();
        Arc::new(Shared { start, fixed, is_needed, reads })
    }

    pub(super) fn fixed(&self) -> Option<&Snapshot> {
        self.fixed.get().map(|fixed| fixed.as_ref().unwrap_or(&self.start))
    }

    /// The snapshot of the transaction's reads. Unless it is fixed already, this call fixes it after
    /// the commits that `newer` describes.
    pub(super) async fn fix(
        &self,
        newer: impl FnOnce() -> Result<Option<Newer>, ClientError>,
    ) -> Result<&Snapshot, ClientError> {
        if self.fixed.get().is_none() {
            let snapshot = match newer()? {
                Some(newer) => Some(Box::pin(newer.snapshot(&self.start.client)).await?),
                None => None,
            };
            self.fixed.get_or_init(|| snapshot);
        }
        Ok(self.fixed().expect("the snapshot is fixed"))
    }
}

/// What a scan needs to find its transaction's snapshot.
pub(super) struct View {
    pub(super) shared: Arc<Shared>,
    /// What the transaction's locks had seen when the scan was created.
    pub(super) newer: Result<Option<Newer>, ClientError>,
}

impl View {
    pub(super) async fn snapshot(&self) -> Result<&Snapshot, ClientError> {
        self.shared.fix(|| self.newer.clone()).await
    }
}
