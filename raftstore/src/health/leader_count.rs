//! The number of regions that a store leads. It is updated on every change, so that reading it
//! needs no scan of all regions.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// One store's count of leaders.
#[derive(Debug, Default)]
pub struct LeaderCount {
    current: AtomicUsize,
    transfers: AtomicUsize,
}

impl LeaderCount {
    pub fn get(&self) -> usize {
        self.current.load(Relaxed)
    }

    /// How many leaderships have been transferred to the store since it started.
    pub fn transfers(&self) -> usize {
        self.transfers.load(Relaxed)
    }
}

/// Counts one replica as a leader until it is dropped.
#[derive(Debug)]
pub struct LeaderGuard(Arc<LeaderCount>);

impl LeaderGuard {
    pub fn begin(count: &Arc<LeaderCount>, was_transferred: bool) -> LeaderGuard {
        count.transfers.fetch_add(usize::from(was_transferred), Relaxed);
        count.current.fetch_add(1, Relaxed);
        metrics::counter!("esker_region_leader_changes_total").increment(1);
        LeaderGuard(count.clone())
    }
}

impl Drop for LeaderGuard {
    fn drop(&mut self) {
        self.0.current.fetch_sub(1, Relaxed);
    }
}
