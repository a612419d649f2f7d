//! The leader's state of a cluster upgrade: the durable floor, and the versions that stores and members have sealed.

use std::collections::HashMap;

use esker_model::{ClusterVersion, MemberId, StoreId};
use parking_lot::Mutex;
use tokio::time::Instant;

/// A leader's state of an upgrade, apart from its feature gate.
pub(crate) struct UpgradeState {
    /// The durable floor. It is changed under a [`WriteGuard`](super::WriteGuard).
    pub floor: Mutex<ClusterVersion>,
    /// The last report of each store in this term.
    pub stores: Mutex<HashMap<StoreId, SealReport>>,
    /// The version for which each member is known to have sealed its directory.
    pub members: Mutex<HashMap<MemberId, ClusterVersion>>,
}

#[derive(Clone, Copy)]
pub(crate) struct SealReport {
    pub at: Instant,
    pub sealed: ClusterVersion,
}

impl UpgradeState {
    pub fn new(floor: ClusterVersion) -> UpgradeState {
        UpgradeState {
            floor: Mutex::new(floor),
            stores: Mutex::default(),
            members: Mutex::default(),
        }
    }

    pub fn floor(&self) -> ClusterVersion {
        *self.floor.lock()
    }
}
