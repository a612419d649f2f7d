//! Store health: slow disks, full disks and stalls.

pub(crate) mod disk_full;
pub(crate) mod leader_count;
pub(crate) mod peer;
pub(crate) mod shed_leaders;
pub(crate) mod slow_disk;
pub(crate) mod stalls;

use std::sync::Arc;

use self::disk_full::Space;
use self::leader_count::LeaderCount;
use self::slow_disk::DiskWatch;

/// The health of one store, which all its workers share.
pub(crate) struct StoreHealth {
    disk: Arc<DiskWatch>,
    space: Arc<Space>,
    leaders: Arc<LeaderCount>,
}

impl StoreHealth {
    pub fn new(disk: Arc<DiskWatch>, space: Arc<Space>) -> Self {
        StoreHealth { disk, space, leaders: Arc::default() }
    }

    /// Whether the store is slow, and sheds its leaders.
    pub fn disk(&self) -> &Arc<DiskWatch> {
        &self.disk
    }

    /// Which stores have a full disk.
    pub fn space(&self) -> &Arc<Space> {
        &self.space
    }

    /// How many regions the store leads.
    pub fn leaders(&self) -> &Arc<LeaderCount> {
        &self.leaders
    }
}
