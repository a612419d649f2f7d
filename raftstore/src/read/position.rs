//! A replica's log position, for reads that ask no leader.
//!
//! Such a read has learnt elsewhere which entry it must see. It is no linearizable one.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use esker_engine::KvEngine;
use esker_model::{LogIndex, Time};

use super::{LeaderPosition, ReadDelegate, RegionSnapshot};

/// Only the region's worker changes it.
#[derive(Debug, Default)]
pub struct Position {
    committed: AtomicU64,
    /// Zero while the data must not be read.
    applied: AtomicU64,
    /// How often the data ceased to be readable. A reader may be held up for as long as it takes to
    /// replace all of it.
    withdrawals: AtomicU64,
}

impl Position {
    /// No write that was acknowledged here is in a later entry.
    pub fn committed(&self) -> LogIndex {
        LogIndex(self.committed.load(SeqCst))
    }

    /// The data has this entry at least; zero where there is none to read.
    pub fn applied(&self) -> LogIndex {
        LogIndex(self.applied.load(SeqCst))
    }

    pub(crate) fn set_applied(&self, index: LogIndex) {
        self.applied.store(index.0, SeqCst);
    }

    /// Before the data is replaced or removed, and when it is found corrupt.
    pub(crate) fn withdraw(&self) {
        self.applied.store(0, SeqCst);
        self.withdrawals.fetch_add(1, SeqCst);
    }
}

impl ReadDelegate {
    /// Before these entries are given to be applied.
    pub(crate) fn set_committed(&self, index: LogIndex) {
        if self.position.committed.swap(index.0, SeqCst) != index.0 {
            self.notifier.changed();
        }
    }

    /// The region, and an entry up to which it has every write that was acknowledged before `now`,
    /// if it is led here under a lease at that time.
    pub(super) fn leader_position(&self, now: Time) -> Option<LeaderPosition> {
        self.led(now, None, |region| (region.clone(), self.position.committed()))
    }

    /// The data of this replica, whatever its role, and an entry that the view has at least. `None`
    /// where the replica has no data to read.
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
