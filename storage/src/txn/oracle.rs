//! What a store knows of placement's time and of its safe point, and when it has to ask.

use std::collections::HashMap;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use esker_model::{Region, RegionId, Term, Timestamp};
use esker_mutants::broken;
use esker_raftstore::RequestError;
use esker_raftstore::config::HOLD_PATIENCE;
use parking_lot::RwLock;
use tokio::time::{Instant, sleep, timeout};

use super::key_error::abort;
use crate::cluster::Asked;
use crate::{Storage, StorageError};

/// For so many milliseconds after its last timestamp, a store believes that placement's time goes on as its
/// own does.
const ESTIMATE_MS: u64 = 3_000;

/// Both clocks are rounded to milliseconds.
const ROUNDING_MS: u64 = 2;

/// No timestamp that a store has taken or computed was further ahead of placement's. A computed one is a few
/// steps above one that was taken, which may be in the next millisecond.
const MAX_AHEAD_MS: u64 = ESTIMATE_MS + ROUNDING_MS + 100;

/// A term, and the version of a region's range.
type Reign = (Term, u64);

#[derive(Default)]
pub(super) struct Oracle {
    /// The milliseconds of the last timestamp, and how far they were ahead of the store's monotonic clock
    /// when it was asked for.
    last_ms: AtomicU64,
    offset_ms: AtomicI64,
    /// Regions for which `max_ts` covers the reads of other stores: in this reign, by this timestamp.
    synced: RwLock<HashMap<RegionId, (Reign, Timestamp)>>,
    safe_point: AtomicU64,
    /// One more than the snapshots that had come when the safe point was asked for; 0 before it was.
    safe_point_covers: AtomicU64,
    asking: tokio::sync::Mutex<()>,
}

/// Placement's answer, if it comes while a client can be let wait. Otherwise an error after which
/// clients try again.
async fn in_time<T>(region: RegionId, asked: Asked<'_, T>) -> Result<T, StorageError> {
    match timeout(HOLD_PATIENCE, asked).await {
        Ok(Ok(answer)) => Ok(answer),
        Ok(Err(_)) | Err(_) => {
            metrics::counter!("esker_txn_placement_failures_total").increment(1);
            Err(RequestError::ReadIndexNotReady(region).into())
        }
    }
}

fn reign(region: &Region, term: Term) -> Reign {
    (term, if broken!(MergeSyncsMaxTs) { 0 } else { region.epoch.version })
}

impl Storage {
    fn monotonic_ms(&self) -> i64 {
        (self.store().clock().now().0 / 1_000_000).cast_signed()
    }

    /// A timestamp after all that were handed out before this call.
    pub(super) async fn fresh_timestamp(
        &self,
        region: RegionId,
    ) -> Result<Timestamp, StorageError> {
        let (oracle, asked_at) = (&self.txn().oracle, self.monotonic_ms());
        let ts = in_time(region, self.shared.cluster.timestamp()).await?;
        oracle.offset_ms.store(ts.physical().cast_signed() - asked_at, SeqCst);
        oracle.last_ms.fetch_max(ts.physical(), SeqCst);
        Ok(ts)
    }

    /// A timestamp of a request, which placement may have handed out. One from the future would take all
    /// computed commits along, and hide them from the transactions that follow (tidb#25680).
    pub(super) async fn checked(
        &self,
        region: RegionId,
        ts: u64,
    ) -> Result<Timestamp, StorageError> {
        self.txn().set_used();
        let (oracle, ts) = (&self.txn().oracle, Timestamp(ts));
        if ts == Timestamp::ZERO {
            return Err(abort("a timestamp is 0: get one from placement".into()).into());
        }
        let last = oracle.last_ms.load(SeqCst);
        let estimate = || {
            let now = (self.monotonic_ms() + oracle.offset_ms.load(SeqCst)).cast_unsigned();
            now.min(last + ESTIMATE_MS) + ROUNDING_MS
        };
        if ts.physical() > last && ts.physical() > estimate() && !broken!(FutureIsRefused) {
            Box::pin(self.await_time(region, ts)).await?;
        }
        Ok(ts)
    }

    /// The same for a timestamp that is only raised to, where 0 and [`Timestamp::MAX`] have a meaning.
    pub(super) async fn checked_bound(
        &self,
        region: RegionId,
        ts: u64,
    ) -> Result<Timestamp, StorageError> {
        match Timestamp(ts) {
            ts @ (Timestamp::ZERO | Timestamp::MAX) => Ok(ts),
            _ => self.checked(region, ts).await,
        }
    }

    /// Returns when placement's time is at `ts`, if that is soon.
    async fn await_time(&self, region: RegionId, ts: Timestamp) -> Result<(), StorageError> {
        let until = Instant::now() + HOLD_PATIENCE;
        loop {
            let now = self.fresh_timestamp(region).await?;
            let ahead = Duration::from_millis(ts.physical().saturating_sub(now.physical()));
            if ahead.is_zero() {
                return Ok(());
            }
            if ahead > until.saturating_duration_since(Instant::now()) {
                return Err(abort(format!(
                    "timestamp {} is {ahead:?} ahead of placement's clock: get one from placement",
                    ts.0
                ))
                .into());
            }
            sleep(ahead).await;
        }
    }

    /// Makes `max_ts` cover what other stores have let read of this leader's keys: its predecessors
    /// (tikv#8468), and the leader of a region that it has taken over (tikv#8508). They ceased before
    /// the view was taken, so a timestamp from after that is above all their reads.
    pub(super) async fn sync_max_ts(
        &self,
        region: &Region,
        term: Term,
    ) -> Result<(), StorageError> {
        if broken!(LeaderSyncsMaxTs) {
            return Ok(());
        }
        let ts = self.fresh_timestamp(region.id).await;
        let ts = ts.map_err(|_| RequestError::MaxTimestampNotSynced(region.id))?;
        self.txn().memory.raise(ts);
        self.txn().oracle.synced.write().insert(region.id, (reign(region, term), ts));
        Ok(())
    }

    /// A timestamp that no record exceeds which the region had before this term and this range. `None` until
    /// [`sync_max_ts`](Self::sync_max_ts) was called for them.
    pub(super) fn inherited(&self, region: &Region, term: Term) -> Option<Timestamp> {
        let (synced, ts) = *self.txn().oracle.synced.read().get(&region.id)?;
        let bound = Timestamp(ts.0.saturating_add(Timestamp::new(MAX_AHEAD_MS, 0).0));
        (synced == reign(region, term)).then_some(bound)
    }

    /// Forgets the regions that are led here no longer.
    pub(super) fn forget_synced(&self) {
        let delegates = self.store().delegates();
        let is_led = |region: &RegionId| delegates.get(*region).is_some_and(|known| known.leads());
        self.txn().oracle.synced.write().retain(|region, _| is_led(region));
    }

    /// Asks placement for the safe point.
    pub(super) async fn learn_safe_point(
        &self,
        region: RegionId,
    ) -> Result<Timestamp, StorageError> {
        let (oracle, snapshots) = (&self.txn().oracle, self.store().delegates().snapshots());
        let safe_point = in_time(region, self.shared.cluster.safe_point()).await?;
        oracle.safe_point.fetch_max(safe_point.0, SeqCst);
        oracle.safe_point_covers.fetch_max(snapshots + 1, SeqCst);
        Ok(safe_point)
    }

    /// A safe point for which no view that was taken before this call lacks anything.
    ///
    /// Versions go by this store's log, which names the safe point, or they were gone in the data that the
    /// store began with or got by a snapshot. Placement knew the safe point of these before.
    pub(super) async fn safe_point(&self, region: RegionId) -> Result<Timestamp, StorageError> {
        let (oracle, delegates) = (&self.txn().oracle, self.store().delegates());
        let snapshots = delegates.snapshots();
        let is_known = || oracle.safe_point_covers.load(SeqCst) > snapshots;
        if !is_known() {
            let learn = async {
                let _alone = oracle.asking.lock().await;
                if !is_known() {
                    self.learn_safe_point(region).await?;
                }
                Ok::<(), StorageError>(())
            };
            let learnt = Box::pin(timeout(HOLD_PATIENCE, learn)).await;
            learnt.map_err(|_| RequestError::ReadIndexNotReady(region))??;
        }
        let by_log =
            if broken!(LogNamesSafePoint) { Timestamp::ZERO } else { delegates.collected() };
        Ok(Timestamp(oracle.safe_point.load(SeqCst)).max(by_log))
    }
}
