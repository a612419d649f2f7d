//! A store's part in an upgrade: it reports to placement, seals its directory, and opens its gate.
//!
//! The gate opens only after the directory is sealed, so no older release reads what a feature has
//! written. A store asks nothing more once the cluster version is the latest that it supports.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use esker_client::PlacementClient;
use esker_model::{ClusterVersion, FeatureGate, StoreId};
use esker_rpc::repeat::Repeated;
use parking_lot::Mutex;

/// How often a store reports during an upgrade.
const REPORT_INTERVAL: Duration = Duration::from_millis(500);

/// Keeps the gate of one store at the cluster version.
pub struct VersionFollower {
    store: StoreId,
    placement: PlacementClient,
    directory: PathBuf,
    sealed: ClusterVersion,
    gate: FeatureGate,
}

impl VersionFollower {
    /// Asks for the cluster version once, so that the store serves with it from the start. Placement
    /// must know the store.
    pub async fn start(store: StoreId, placement: PlacementClient, directory: PathBuf) -> Self {
        let oldest = ClusterVersion::V0_1;
        let gate = FeatureGate::new(oldest);
        let mut follower = VersionFollower { store, placement, directory, sealed: oldest, gate };
        follower.sync().await;
        follower
    }

    /// The gate for the store's configuration.
    pub fn gate(&self) -> FeatureGate {
        self.gate.clone()
    }

    /// Follows the cluster version until it is the latest.
    pub async fn run(mut self) {
        while self.gate.version() < ClusterVersion::LATEST {
            tokio::time::sleep(REPORT_INTERVAL).await;
            self.sync().await;
        }
    }

    async fn sync(&mut self) {
        // The store's heartbeats log it when placement cannot be reached.
        let synced = self.placement.sync_cluster_version(self.store, self.sealed).await;
        let Ok((version, floor)) = synced else { return };
        if floor > self.sealed && seal(&self.directory) {
            self.sealed = floor;
        }
        self.gate.advance(version.min(self.sealed));
    }
}

/// Makes older releases refuse a directory, and returns whether that is durable. It writes one small file
/// once in an upgrade, so it blocks its caller.
pub(super) fn seal(directory: &Path) -> bool {
    static FAILURES: Mutex<Repeated> = Mutex::new(Repeated::new());
    let Err(error) = esker_engine::forbid_rollback(directory) else { return true };
    if let Some(times) = FAILURES.lock().failed(Instant::now()) {
        tracing::warn!(times, "the directory cannot be sealed for the cluster version: {error}");
    }
    false
}
