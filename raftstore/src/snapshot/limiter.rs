//! The limiter of outgoing snapshots. It tracks how many are in flight, the progress of each, and
//! which are cancelled.
//!
//! A leader gets a permit here before its snapshot is taken. So no snapshot waits in a queue while
//! it holds a view of the engine, which would keep deleted data on disk while the log grew beyond
//! the snapshot's index.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use esker_model::StoreId;
use esker_rpc::transport::{MAX_CONCURRENT_SNAPSHOTS, MAX_CONCURRENT_SNAPSHOTS_PER_STORE};
use parking_lot::Mutex;

/// The permits for all snapshots that a store sends.
#[derive(Debug, Default)]
pub struct SnapshotLimiter {
    /// The number of snapshots in flight to each store. Stores with none have no entry.
    to_stores: Mutex<HashMap<StoreId, usize>>,
}

/// The permit of one snapshot in flight. Dropping it releases the permit, and cancels the snapshot.
#[derive(Debug)]
pub struct Transfer {
    all: Arc<SnapshotLimiter>,
    to: StoreId,
    state: Arc<TransferState>,
}

/// The state of a snapshot in flight, shared between its leader and the reader of its data.
#[derive(Debug, Default)]
pub struct TransferState {
    /// The bytes of keys and values that have been read for the receiver.
    sent: AtomicU64,
    /// The estimated total of those bytes.
    total: AtomicU64,
    is_over: AtomicBool,
}

/// The progress of a snapshot to a follower, in bytes of keys and values.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SnapshotProgress {
    pub sent: u64,
    /// The estimated total.
    pub total: u64,
}

impl SnapshotLimiter {
    /// A permit for a snapshot to this store, if one is free. No single store gets all permits.
    pub fn begin(self: &Arc<Self>, to: StoreId) -> Option<Transfer> {
        let mut to_stores = self.to_stores.lock();
        let all: usize = to_stores.values().sum();
        let its = to_stores.get(&to).copied().unwrap_or(0);
        if all >= MAX_CONCURRENT_SNAPSHOTS || its >= MAX_CONCURRENT_SNAPSHOTS_PER_STORE {
            return None;
        }
        to_stores.insert(to, its + 1);
        Some(Transfer { all: self.clone(), to, state: Arc::default() })
    }
}

impl Transfer {
    pub fn state(&self) -> &Arc<TransferState> {
        &self.state
    }
}

impl Drop for Transfer {
    fn drop(&mut self) {
        self.state.is_over.store(true, Ordering::Relaxed);
        let mut to_stores = self.all.to_stores.lock();
        if let Some(its) = to_stores.get_mut(&self.to) {
            *its -= 1;
            if *its == 0 {
                to_stores.remove(&self.to);
            }
        }
    }
}

impl TransferState {
    /// Whether the snapshot has ended or been cancelled, so that the rest is not needed.
    pub fn is_over(&self) -> bool {
        self.is_over.load(Ordering::Relaxed)
    }

    pub fn expect(&self, total: u64) {
        self.total.store(total, Ordering::Relaxed);
    }

    pub fn add_sent(&self, bytes: u64) {
        self.sent.fetch_add(bytes, Ordering::Relaxed);
    }

    pub fn progress(&self) -> SnapshotProgress {
        let sent = self.sent.load(Ordering::Relaxed);
        // The bytes sent may exceed the estimate, which is of compressed data.
        SnapshotProgress { sent, total: self.total.load(Ordering::Relaxed).max(sent) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_store_gets_all_permits_and_a_transfer_returns_its_permit() {
        let limiter = Arc::new(SnapshotLimiter::default());
        let all_to = |store| -> Vec<Transfer> {
            std::iter::from_fn(|| limiter.begin(StoreId(store))).collect()
        };
        let mut first = all_to(1);
        assert_eq!(first.len(), MAX_CONCURRENT_SNAPSHOTS_PER_STORE);
        let second = all_to(2);
        assert_eq!(first.len() + second.len(), MAX_CONCURRENT_SNAPSHOTS);
        assert!(limiter.begin(StoreId(3)).is_none());
        let ended = first.pop().unwrap();
        let state = ended.state().clone();
        assert!(!state.is_over());
        drop(ended);
        assert!(state.is_over(), "whoever reads it goes on");
        let _third = limiter.begin(StoreId(3)).expect("there is a permit again");
        assert!(limiter.begin(StoreId(1)).is_none());
        drop((first, second));
        assert_eq!(limiter.to_stores.lock().len(), 1, "stores without snapshots are forgotten");
    }
}
