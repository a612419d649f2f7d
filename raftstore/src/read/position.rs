//! A replica's log position, for reads that do not contact the leader.
//!
//! Such a read has learned elsewhere which entry it must see. It is not linearizable.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use esker_engine::KvEngine;
use esker_model::{LogIndex, Time};

use super::{LeaderPosition, ReadDelegate, RegionSnapshot};

/// A replica's commit and applied indexes. Only the region's worker changes them.
#[derive(Debug, Default)]
pub struct Position {
    committed: AtomicU64,
    /// The applied index, or zero while the data must not be read.
    applied: AtomicU64,
    /// How many times the data has become unreadable. Readers compare this, because one may stall
    /// for as long as it takes to replace all the data.
    withdrawals: AtomicU64,
}

impl Position {
    /// The commit index. No write that this replica has acknowledged is in a later entry.
    pub fn committed(&self) -> LogIndex {
        LogIndex(self.committed.load(SeqCst))
    }

    /// An entry that the data is known to include. Zero if the data must not be read.
    pub fn applied(&self) -> LogIndex {
        LogIndex(self.applied.load(SeqCst))
    }

    pub(crate) fn set_applied(&self, index: LogIndex) {
        self.applied.store(index.0, SeqCst);
    }

    /// Marks the data as unreadable. Call this before it is replaced or removed, and when it is
    /// found to be corrupt.
    pub(crate) fn withdraw(&self) {
        self.applied.store(0, SeqCst);
        self.withdrawals.fetch_add(1, SeqCst);
    }
}

impl ReadDelegate {
    /// Publishes the commit index. Call this before those entries are submitted for apply.
    pub(crate) fn set_committed(&self, index: LogIndex) {
        if self.position.committed.swap(index.0, SeqCst) != index.0 {
            self.notifier.changed();
        }
    }

    /// The region, and an index that covers every write acknowledged before `now`, if the region is
    /// led here under a lease at that time.
    pub(super) fn leader_position(&self, now: Time) -> Option<LeaderPosition> {
        self.led(now, None, |region| (region.clone(), self.position.committed()))
    }

    /// A view of this replica's data, whatever its role, and an entry that the view is known to
    /// include. `None` if the replica has no readable data.
    pub fn view_here(self: &Arc<Self>, kv: &KvEngine) -> Option<(RegionSnapshot, LogIndex)> {
        let withdrawals = self.position.withdrawals.load(SeqCst);
        let (applied, region) = (self.position.applied(), self.descriptor());
        let view = kv.snapshot();
        let is_whole = applied.0 != 0
            && self.position.withdrawals.load(SeqCst) == withdrawals
            && self.descriptor.load().epoch.is_same_range(region.epoch);
        is_whole.then(|| (RegionSnapshot::new(view, region, self.clone()), applied))
    }
}
