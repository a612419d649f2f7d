//! A store's view of placement's clock: the timestamps that are known to be issued, and an estimate
//! of the current time.
//!
//! Requests are admitted by the estimate, so that a read needs no call to placement. No guarantee
//! depends on the estimate. If the store computes a commit timestamp, it acknowledges the commit
//! only after placement has issued the preceding timestamp (*commit wait*). So every transaction
//! that begins afterwards sees the commit.

use std::sync::atomic::{AtomicI64, AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use esker_model::{RegionId, Timestamp};
use esker_raftstore::RequestError;
use esker_raftstore::config::RETRY_TIMEOUT;
use esker_rpc::limits::MAX_COMMIT_LEAD_MS;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use super::key_error::abort;
use super::read_starts::ReadStarts;
use crate::cluster::ClusterFuture;
use crate::{Storage, StorageError};

/// For how many milliseconds after its last timestamp a store assumes that placement's clock
/// advances like its own.
const ESTIMATE_MS: u64 = 3_000;

/// Both clocks are rounded to milliseconds.
const ROUNDING_MS: u64 = 2;

/// An upper bound on how far ahead of placement's clock a store's accepted or computed timestamps
/// can be. A computed timestamp is a few steps above an accepted one, which may put it in the next
/// millisecond.
pub(super) const MAX_AHEAD_MS: u64 = ESTIMATE_MS + ROUNDING_MS + MAX_COMMIT_LEAD_MS + 100;

/// A timestamp at most this many steps above an issued one is admitted without an estimate.
const MAX_LOGICAL_LEAD: u64 = 1 << 12;

/// The pause of a commit wait after placement has failed to respond.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// How long a rollback waits to learn that its timestamp was issued. It proceeds either way.
const CONFIRM_TIMEOUT: Duration = Duration::from_millis(50);

/// The unit of placement's time.
const TICK: Duration = Duration::from_millis(1);

/// The offset before the first timestamp, with which the estimate admits nothing.
const NO_OFFSET_MS: i64 = i64::MIN / 2;

pub(super) struct PlacementClock {
    /// The largest timestamp that placement has returned to this store.
    issued: AtomicU64,
    /// The estimated lead of placement's time over the store's monotonic clock.
    offset_ms: AtomicI64,
    /// The offset measured from the latest timestamp that had a new millisecond.
    last_offset_ms: Mutex<i64>,
    pub read_starts: ReadStarts,
}

impl Default for PlacementClock {
    fn default() -> Self {
        PlacementClock {
            issued: AtomicU64::new(0),
            offset_ms: AtomicI64::new(NO_OFFSET_MS),
            last_offset_ms: Mutex::new(NO_OFFSET_MS),
            read_starts: ReadStarts::default(),
        }
    }
}

impl PlacementClock {
    /// Every timestamp that placement issues from now on is above this one.
    pub fn issued(&self) -> Timestamp {
        Timestamp(self.issued.load(SeqCst))
    }

    /// Updates the estimate from a timestamp that placement returned. A single offset may be far
    /// too high, because a new placement leader jumps ahead and a response may be slow. So the
    /// estimate uses the lower offset of the last two timestamps with different milliseconds. It
    /// still runs ahead while placement's time advances at half speed after such a jump, and the
    /// commit wait compensates for that.
    fn observe(&self, ts: Timestamp, asked_at_ms: i64) {
        let mut last = self.last_offset_ms.lock();
        if Timestamp(self.issued.fetch_max(ts.0, SeqCst)).physical() < ts.physical() {
            let offset = ts.physical().cast_signed() - asked_at_ms;
            self.offset_ms.store(offset.min(std::mem::replace(&mut last, offset)), SeqCst);
        }
    }

    fn is_near_issued(&self, ts: Timestamp) -> bool {
        ts.0 <= self.issued().0.saturating_add(MAX_LOGICAL_LEAD)
    }

    fn estimate_ms(&self, now_ms: i64) -> u64 {
        let now = u64::try_from(now_ms + self.offset_ms.load(SeqCst)).unwrap_or(0);
        now.min(self.issued().physical() + ESTIMATE_MS) + ROUNDING_MS
    }

    /// The time until placement reaches `ts`, judging by its last timestamp.
    fn time_until(&self, ts: Timestamp) -> Duration {
        Duration::from_millis(ts.physical().saturating_sub(self.issued().physical())).max(TICK)
    }
}

/// Placement's response, or `None` if the call fails or takes longer than a request may be held.
pub(super) async fn with_placement_timeout<T>(call: ClusterFuture<'_, T>) -> Option<T> {
    let response = timeout(RETRY_TIMEOUT, call).await.ok().and_then(Result::ok);
    if response.is_none() {
        metrics::counter!("esker_txn_placement_failures_total").increment(1);
    }
    response
}

impl Storage {
    fn monotonic_ms(&self) -> i64 {
        (self.store().clock().now().0 / 1_000_000).cast_signed()
    }

    /// A timestamp greater than all that were issued before this call.
    pub(super) async fn fresh_timestamp(
        &self,
        region: RegionId,
    ) -> Result<Timestamp, StorageError> {
        self.fresh_timestamps(1).await.ok_or_else(|| RequestError::ReadIndexNotReady(region).into())
    }

    /// The last of `count` fresh timestamps, or `None` if placement does not respond in time.
    pub(super) async fn fresh_timestamps(&self, count: u32) -> Option<Timestamp> {
        let asked_at = self.monotonic_ms();
        let ts = with_placement_timeout(self.shared.cluster.timestamps(count)).await?;
        self.txn().clock.observe(ts, asked_at);
        self.txn().clock.read_starts.on_issued(ts, self.store().read_start());
        Some(ts)
    }

    /// Checks that placement may have issued a request's timestamp. A timestamp from the future
    /// would raise all computed commit timestamps, and those commits would have to wait for it
    /// (tidb#25680).
    pub(super) async fn checked(
        &self,
        region: RegionId,
        ts: u64,
    ) -> Result<Timestamp, StorageError> {
        self.txn().set_used();
        let (clock, ts) = (&self.txn().clock, Timestamp(ts));
        if ts == Timestamp::ZERO {
            return Err(abort("a timestamp is 0: get one from placement".into()).into());
        }
        if !clock.is_near_issued(ts) && ts.physical() > clock.estimate_ms(self.monotonic_ms()) {
            Box::pin(self.await_time(region, ts)).await?;
        }
        Ok(ts)
    }

    /// Like `checked`, for a timestamp that is only a bound. It also allows 0 and
    /// [`Timestamp::MAX`], which have special meanings.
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

    /// Like `checked`, for a commit timestamp that its client may have chosen ahead of placement.
    pub(super) async fn checked_ahead(
        &self,
        region: RegionId,
        ts: u64,
    ) -> Result<(), StorageError> {
        let reached = ts.saturating_sub(Timestamp::new(MAX_COMMIT_LEAD_MS, 0).0);
        self.checked(region, reached.max(1)).await.map(drop)
    }

    /// Like `checked`, for the start timestamp of a transaction that may be rolled back. It also
    /// tries to confirm that the timestamp was issued, because only then can readers skip the
    /// rollback: see `Changes::write_rollback`.
    pub(super) async fn checked_for_rollback(
        &self,
        region: RegionId,
        ts: u64,
    ) -> Result<Timestamp, StorageError> {
        let ts = self.checked(region, ts).await?;
        if ts > self.txn().clock.issued() {
            let _ = Box::pin(timeout(CONFIRM_TIMEOUT, self.fresh_timestamp(region))).await;
        }
        Ok(ts)
    }

    /// Waits until placement's time reaches `ts`. Fails if that is not soon.
    async fn await_time(&self, region: RegionId, ts: Timestamp) -> Result<(), StorageError> {
        let (clock, until) = (&self.txn().clock, Instant::now() + RETRY_TIMEOUT);
        loop {
            self.fresh_timestamp(region).await?;
            if clock.is_near_issued(ts) {
                return Ok(());
            }
            let ahead = clock.time_until(ts);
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

    /// Waits until placement will issue no more timestamps below `commit_ts`.
    ///
    /// It has no timeout of its own, because the commit has happened. client-go treats every region
    /// error as a failure, but reports its own timeout as an unknown outcome.
    ///
    /// # Errors
    /// `Undetermined` if the store stops. A repeated request finds the commit at the next leader.
    pub(super) async fn commit_wait(
        &self,
        region: RegionId,
        commit_ts: Timestamp,
    ) -> Result<(), StorageError> {
        let clock = &self.txn().clock;
        let lead = || commit_ts.previous().0.saturating_sub(clock.issued().0);
        let mut count = 1;
        while lead() > 0 {
            if self.store().is_stopped() {
                return Err(RequestError::Undetermined(region).into());
            }
            let has_response = self.fresh_timestamps(count).await.is_some();
            count = 1;
            match lead() {
                0 => {}
                // Placement's time may stall, so request all the timestamps in between.
                lead if has_response && lead <= 2 * MAX_LOGICAL_LEAD => count = lead as u32,
                _ if has_response => sleep(clock.time_until(commit_ts)).await,
                _ => sleep(RETRY_PAUSE).await,
            }
        }
        Ok(())
    }
}
