//! Store health: the detection of slow disks, full disks and process pauses, and the responses to
//! them.
//!
//! The inputs are write latencies, free space and missed timers. The outputs are leader transfers,
//! refused writes and paused replication. Safety depends on none of it.

pub(crate) mod disk_full;
pub(crate) mod leader_count;
pub(crate) mod peer;
pub(crate) mod shed_leaders;
pub(crate) mod slow_disk;
pub(crate) mod stalls;

use std::sync::Arc;

use self::disk_full::DiskFullTracker;
use self::leader_count::LeaderCount;
use self::slow_disk::SlowDiskDetector;

/// The health of one store, which all its workers share.
pub(crate) struct StoreHealth {
    disk: Arc<SlowDiskDetector>,
    space: Arc<DiskFullTracker>,
    leaders: Arc<LeaderCount>,
}

impl StoreHealth {
    pub fn new(disk: Arc<SlowDiskDetector>, space: Arc<DiskFullTracker>) -> Self {
        StoreHealth { disk, space, leaders: Arc::default() }
    }

    /// Tracks whether the store is slow, and so sheds its leaders.
    pub fn disk(&self) -> &Arc<SlowDiskDetector> {
        &self.disk
    }

    /// Tracks which stores have a full disk.
    pub fn space(&self) -> &Arc<DiskFullTracker> {
        &self.space
    }

    /// How many regions the store leads.
    pub fn leaders(&self) -> &Arc<LeaderCount> {
        &self.leaders
    }
}
