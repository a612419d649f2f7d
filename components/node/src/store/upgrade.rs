//! A store's part in an upgrade: it reports to placement, seals its directory against older
//! releases, and advances its feature gate.
//!
//! The gate opens only after the directory is sealed, so no older release reads what a feature has
//! written.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use esker_client::PlacementClient;
use esker_common::repeat::Repeated;
use esker_model::{ClusterVersion, FeatureGate, StoreId};
use parking_lot::Mutex;

use crate::error::{Error, ErrorKind};

/// How often a store reports during an upgrade.
const REPORT_INTERVAL: Duration = Duration::from_millis(500);

/// How often it reports at other times. After an unsafe recovery, placement may have to advance the
/// cluster version again.
const IDLE_REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// For each cluster version, the directory format that no older release reads. Oldest first.
const SEALED_FORMATS: [(ClusterVersion, u64); 2] =
    [(ClusterVersion::V0_2, 3), (ClusterVersion::V0_3, 4)];
const _: () = assert!(
    SEALED_FORMATS[SEALED_FORMATS.len() - 1].0.to_bits() == ClusterVersion::LATEST.to_bits(),
    "a new cluster version needs a directory format"
);

/// Keeps the gate of one store at the cluster version.
pub struct VersionFollower {
    store: StoreId,
    placement: PlacementClient,
    directory: PathBuf,
    sealed: ClusterVersion,
    /// The cluster version that placement last reported.
    version: ClusterVersion,
    gate: FeatureGate,
}

impl VersionFollower {
    /// Asks for the cluster version once, so that the store serves with it from the start. Placement
    /// must know the store.
    ///
    /// # Errors
    /// When the cluster version is still 0.1.0. This release always uses the features of 0.2.0.
    pub async fn start(
        store: StoreId,
        placement: PlacementClient,
        directory: PathBuf,
    ) -> Result<Self, Error> {
        let oldest = ClusterVersion::V0_1;
        let gate = FeatureGate::new(oldest);
        let mut follower =
            VersionFollower { store, placement, directory, sealed: oldest, version: oldest, gate };
        if follower.sync().await == Some(oldest) {
            return Err(Error::new(
                ErrorKind::InvalidInput,
                "the cluster version is still 0.1.0: run release 0.2.0 on this node until \
                 `esker cluster-version` shows 0.2.0, or stop all nodes and upgrade them together",
            ));
        }
        Ok(follower)
    }

    /// The gate for the store's configuration.
    pub fn gate(&self) -> FeatureGate {
        self.gate.clone()
    }

    /// Follows the cluster version. It never completes.
    pub async fn run(mut self) {
        loop {
            let is_idle = self.version.min(self.sealed) >= ClusterVersion::LATEST;
            tokio::time::sleep(if is_idle { IDLE_REPORT_INTERVAL } else { REPORT_INTERVAL }).await;
            self.sync().await;
        }
    }

    /// Returns the cluster version, if placement has responded.
    async fn sync(&mut self) -> Option<ClusterVersion> {
        // A failure is not logged here, because the store's heartbeats already log an unreachable
        // placement.
        let synced = self.placement.calls().sync_cluster_version(self.store, self.sealed).await;
        let (version, floor) = synced.ok()?;
        if floor > self.sealed && seal(&self.directory, floor) {
            self.sealed = floor;
        }
        self.version = version;
        self.gate.advance(version.min(self.sealed));
        debug_assert!(self.gate.version() <= self.sealed, "the gate never opens beyond the seal");
        Some(version)
    }
}

/// Makes releases below `floor` refuse a directory, and returns whether that is durable. It blocks its
/// caller, because it writes only one small file in an upgrade.
pub(crate) fn seal(directory: &Path, floor: ClusterVersion) -> bool {
    static FAILURES: Mutex<Repeated> = Mutex::new(Repeated::new());
    let Some((_, format)) = SEALED_FORMATS.into_iter().find(|(version, _)| *version == floor)
    else {
        return false;
    };
    let Err(error) = esker_engine::forbid_rollback(directory, format) else { return true };
    if let Some(times) = FAILURES.lock().failed(Instant::now()) {
        tracing::warn!(times, "the directory cannot be sealed for the cluster version: {error}");
    }
    false
}
