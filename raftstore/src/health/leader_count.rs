//! The count of the regions that a store leads. It is kept as it changes, so that nobody has to
//! scan all regions.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// The count of one store.
#[derive(Debug, Default)]
pub struct LeaderCount(AtomicUsize);

impl LeaderCount {
    pub fn get(&self) -> usize {
        self.0.load(Relaxed)
    }
}

/// A replica that leads, until this is dropped.
#[derive(Debug)]
pub struct LeaderGuard(Arc<LeaderCount>);

impl LeaderGuard {
    pub fn begin(count: &Arc<LeaderCount>) -> LeaderGuard {
        count.0.fetch_add(1, Relaxed);
        metrics::counter!("esker_region_leader_changes_total").increment(1);
        LeaderGuard(count.clone())
    }
}

impl Drop for LeaderGuard {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Relaxed);
    }
}
