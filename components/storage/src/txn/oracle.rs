//! A store's cache of what placement knows: a bound on other stores' reads, and the GC safe point.
//! Each is fetched when a request depends on it and it may be stale.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use esker_model::{Region, RegionId, Term, Timestamp};
use esker_raftstore::RequestError;
use esker_raftstore::config::RETRY_TIMEOUT;
use parking_lot::RwLock;
use tokio::time::timeout;

use super::clock::{MAX_AHEAD_MS, with_placement_timeout};
use crate::{Storage, StorageError};

/// A term, and the version of a region's range.
pub(super) type LeaderEpoch = (Term, u64);

#[derive(Default)]
pub(super) struct Oracle {
    /// The regions for which `max_ts` covers other stores' reads, with the term and range for which
    /// it does, and the timestamp that was fetched.
    synced: RwLock<HashMap<RegionId, (LeaderEpoch, Timestamp)>>,
    safe_point: AtomicU64,
    /// One more than the number of snapshots that the store had received when it last fetched the
    /// safe point. It is 0 before the first fetch.
    safe_point_covers: AtomicU64,
    fetch_lock: tokio::sync::Mutex<()>,
}

pub(super) fn leader_epoch(region: &Region, term: Term) -> LeaderEpoch {
    (term, region.epoch.version)
}

impl Storage {
    /// Raises `max_ts` above the reads that other stores have served on this leader's keys. Those
    /// stores are its predecessors (tikv#8468), and the leader of a region that it has merged
    /// (tikv#8508). They stopped serving before the view was taken, so a later timestamp is above
    /// all their reads.
    pub(super) async fn sync_max_ts(
        &self,
        region: &Region,
        term: Term,
    ) -> Result<(), StorageError> {
        let ts = self.fresh_timestamp(region.id).await;
        let ts = ts.map_err(|_| RequestError::MaxTimestampNotSynced(region.id))?;
        self.txn().lock_table.raise(ts);
        self.txn().oracle.synced.write().insert(region.id, (leader_epoch(region, term), ts));
        Ok(())
    }

    /// An upper bound on the timestamps of the records that the region had before this term and
    /// range. It is `None` until [`sync_max_ts`](Self::sync_max_ts) has been called for them.
    pub(super) fn inherited(&self, region: &Region, term: Term) -> Option<Timestamp> {
        let (synced, ts) = *self.txn().oracle.synced.read().get(&region.id)?;
        let bound = Timestamp(ts.0.saturating_add(Timestamp::new(MAX_AHEAD_MS, 0).0));
        (synced == leader_epoch(region, term)).then_some(bound)
    }

    /// Forgets the regions that this store no longer leads.
    pub(super) fn forget_synced(&self) {
        let delegates = self.store().delegates();
        let is_led = |region: &RegionId| delegates.get(*region).is_some_and(|known| known.leads());
        self.txn().oracle.synced.write().retain(|region, _| is_led(region));
    }

    /// Asks placement for the safe point; `None` if it does not respond in time.
    pub(super) async fn fetch_safe_point(&self) -> Option<Timestamp> {
        let (oracle, snapshots) = (&self.txn().oracle, self.store().delegates().snapshots());
        let safe_point = with_placement_timeout(self.shared.cluster.safe_point()).await?;
        oracle.safe_point.fetch_max(safe_point.0, SeqCst);
        oracle.safe_point_covers.fetch_max(snapshots + 1, SeqCst);
        Some(safe_point)
    }

    /// A safe point at which every view taken before this call is complete.
    ///
    /// Versions are removed either through this store's log, which names the safe point, or before
    /// the store received its data at startup or in a snapshot. In those cases placement already
    /// knew the safe point.
    pub(super) async fn safe_point(&self, region: RegionId) -> Result<Timestamp, StorageError> {
        let (oracle, delegates) = (&self.txn().oracle, self.store().delegates());
        let snapshots = delegates.snapshots();
        let is_known = || oracle.safe_point_covers.load(SeqCst) > snapshots;
        if !is_known() {
            let learn = async {
                let _alone = oracle.fetch_lock.lock().await;
                if !is_known() {
                    self.fetch_safe_point().await.ok_or(RequestError::ReadIndexNotReady(region))?;
                }
                Ok::<(), StorageError>(())
            };
            let learnt = Box::pin(timeout(RETRY_TIMEOUT, learn)).await;
            learnt.map_err(|_| RequestError::ReadIndexNotReady(region))??;
        }
        Ok(self.known_safe_point())
    }

    /// The highest safe point that placement or the log has named.
    pub(super) fn known_safe_point(&self) -> Timestamp {
        let by_log = self.store().delegates().collected();
        Timestamp(self.txn().oracle.safe_point.load(SeqCst)).max(by_log)
    }

    /// Reports a safe point that placement has lost in an unsafe recovery. A store that receives
    /// collected data in a snapshot can learn the safe point only from placement.
    pub(super) async fn report_safe_point(&self, known: Timestamp) {
        with_placement_timeout(self.shared.cluster.request_safe_point(known)).await;
    }
}
