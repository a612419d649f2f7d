//! The executor of reads that may be long or large: scans, batch gets and checksums.
//!
//! Such a read implements `Read`, and runs in time slices. The first slice is short and runs on the
//! caller's thread, and most reads need no other. That thread also serves other clients and
//! heartbeats, so the rest of a read runs in slices of [`TIME_SLICE`] on a few shared blocking
//! threads. Between two slices, a read queues behind the others. Newly arrived reads have separate
//! threads, so that scans of whole regions do not delay a scan of a few thousand pairs.
//!
//! Each time slice tracks the time, and the memory quota of the response (see
//! [`esker_rpc::admission::responses`]). A read that exhausts the quota is dropped with its view.
//! It restarts once there is quota for a response several times as large.

#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::{Duration, Instant};

use esker_engine::{EngineError, counting_deleted};
use esker_model::RegionId;
use esker_raftstore::config::RETRY_TIMEOUT;
use esker_raftstore::{RegionSnapshot, RequestError, ScanMode};
use esker_rpc::admission::responses::{
    ConnectionQuota, DEFAULT_RESPONSE_QUOTA_BYTES, Reservation, ResponsePermit, ResponseQuota,
    SMALL_VALUE_BYTES,
};
use esker_rpc::proto::kvrpcpb::KvPair;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::task::{JoinError, spawn_blocking};
use tokio::time::timeout;

use crate::target::Target;
use crate::{Storage, StorageError};

/// This struct dominates the size of a response with many small pairs.
const _: () = assert!(size_of::<KvPair>() <= 96);

/// How long a read may run on its caller's thread.
const FIRST_TIME_SLICE: Duration = Duration::from_millis(1);

/// How long a long read runs before it yields its thread to others.
pub const TIME_SLICE: Duration = Duration::from_millis(10);

/// A time slice that runs for this long is stuck in one engine step, which skips very many deleted
/// pairs. Other reads then get a replacement thread.
const STUCK_AFTER: Duration = Duration::from_millis(50);

/// The maximum number of stuck time slices that get a replacement thread. Further ones delay the
/// reads behind them.
pub const MAX_STUCK_READS: usize = 16;

/// The maximum number of long reads in flight. Each holds an engine snapshot.
pub const MAX_LONG_READS: usize = 256;

/// The maximum number of reads that wait, without a view, to become long reads. Further ones are
/// refused at once.
pub const MAX_WAITING_READS: usize = 1 << 10;

/// The maximum number of concurrent scans of whole regions, which operators request. Further ones
/// wait.
pub const MAX_REGION_SCANS: usize = 2;

/// A response that has outgrown its reservation waits for this many times as much quota. With a
/// smaller factor, many concurrent large responses would outgrow their reservations repeatedly, and
/// none would finish. If each waited for the maximum response size, responses of a few megabytes
/// would wait for each other.
const RESPONSE_GROWTH_FACTOR: usize = 16;

/// The number of bytes read between two checks of the clock. Each pair counts as an extra kilobyte.
const CLOCK_CHECK_BYTES: usize = 64 << 10;

/// The limits that an operator can configure.
#[derive(Clone, Copy, Debug)]
pub struct ReadLimits {
    /// The number of threads for long reads. Newly arrived long reads have as many again.
    pub threads: usize,
    /// The quota for responses that clients have not read yet. One response may use about two
    /// thirds of it.
    pub response_bytes: usize,
    /// The quota for transaction commands in flight, and for their in-memory locks.
    pub transaction_bytes: usize,
    /// The quota for watches, and for the changes that wait for their clients.
    pub watch_bytes: usize,
}

impl Default for ReadLimits {
    fn default() -> Self {
        ReadLimits {
            threads: 2,
            response_bytes: DEFAULT_RESPONSE_QUOTA_BYTES,
            transaction_bytes: 64 << 20,
            watch_bytes: 96 << 20,
        }
    }
}

/// The quotas and threads that a store's reads share.
pub(crate) struct Reads {
    /// The configured number of threads.
    pub threads: usize,
    quota: Arc<ResponseQuota>,
    in_flight: Arc<Semaphore>,
    waiting: Semaphore,
    /// The threads for a long read's first time slice. `later` has those for all other slices.
    first: Semaphore,
    later: Semaphore,
    stuck: Semaphore,
    region_scans: Arc<Semaphore>,
}

impl Reads {
    pub fn new(limits: ReadLimits) -> Arc<Self> {
        Arc::new(Reads {
            threads: limits.threads,
            quota: ResponseQuota::new(limits.response_bytes, RETRY_TIMEOUT),
            in_flight: Arc::new(Semaphore::new(MAX_LONG_READS)),
            waiting: Semaphore::new(MAX_WAITING_READS),
            first: Semaphore::new(limits.threads),
            later: Semaphore::new(limits.threads),
            stuck: Semaphore::new(MAX_STUCK_READS),
            region_scans: Arc::new(Semaphore::new(MAX_REGION_SCANS)),
        })
    }

    /// Waits for a permit to run a long read.
    ///
    /// # Errors
    /// If no permit becomes free within the time for which a request may be held.
    async fn admit_long_read(&self) -> Result<OwnedSemaphorePermit, StorageError> {
        let permit = async {
            let _waiting = self.waiting.try_acquire().ok()?;
            let permit = Arc::clone(&self.in_flight).acquire_owned();
            timeout(RETRY_TIMEOUT, permit).await.ok()?.ok()
        };
        permit.await.ok_or_else(|| {
            metrics::counter!("esker_reads_refused_total", "reason" => "threads").increment(1);
            let reason = "this store has too many long reads in flight".to_owned();
            RequestError::ServerIsBusy { reason }.into()
        })
    }
}

/// A read that can pause after any step, and continue later on another thread.
pub(crate) trait Read: Send + 'static {
    type Output: Send + 'static;

    /// Whether the read is often short, and so begins on its caller's thread.
    const MAY_BE_SHORT: bool = true;

    /// Continues the read. Returns `None` if the time slice ends before the read is done.
    fn run_slice(&mut self, slice: &mut TimeSlice) -> Result<Option<Self::Output>, StorageError>;
}

/// A read's budget of time and response memory.
pub(crate) struct TimeSlice {
    reservation: Reservation,
    /// Bytes of the response so far.
    response_bytes: usize,
    /// The end of the time slice, or `None` if the read may run without a limit.
    until: Option<Instant>,
    /// Bytes since the last check of the clock.
    unchecked_bytes: usize,
    mode: ScanMode,
    /// The number of expired pairs that were skipped.
    expired: u64,
}

impl TimeSlice {
    pub fn new(reservation: Reservation) -> Self {
        let (until, mode) = (None, ScanMode::Unlimited);
        TimeSlice { reservation, response_bytes: 0, until, unchecked_bytes: 0, mode, expired: 0 }
    }

    pub fn begin(&mut self, length: Duration, mode: ScanMode) {
        self.until = Some(Instant::now() + length);
        self.unchecked_bytes = 0;
        self.mode = mode;
    }

    /// The scan mode for this time slice.
    pub fn mode(&self) -> ScanMode {
        self.mode
    }

    /// Counts the `bytes` of a step, and returns whether the time slice is used up. Call it between
    /// two steps.
    pub fn charge(&mut self, bytes: usize) -> bool {
        const PAIR_OVERHEAD_BYTES: usize = 1 << 10;
        self.unchecked_bytes += PAIR_OVERHEAD_BYTES + bytes;
        if self.unchecked_bytes < CLOCK_CHECK_BYTES {
            return false;
        }
        self.unchecked_bytes = 0;
        self.until.is_some_and(|until| until <= Instant::now())
    }

    /// Adds the pairs that this time slice skipped to the metrics.
    fn count(&mut self, deleted: u64) {
        for (reason, pairs) in
            [("expired", std::mem::take(&mut self.expired)), ("deleted", deleted)]
        {
            if pairs > 0 {
                metrics::counter!("esker_reads_passed_pairs_total", "reason" => reason)
                    .increment(pairs);
            }
        }
    }

    /// Counts an expired pair that was skipped.
    pub fn pass_expired(&mut self) {
        self.expired += 1;
    }

    /// Undoes `add_pair`, for a pair that is left out of the response after all.
    pub fn remove_pair(&mut self, key: usize, value: usize) {
        self.response_bytes -= size_of::<KvPair>() + key + value;
    }

    /// Reserves response quota for one more pair of these sizes. It includes the pair's fixed
    /// overhead, which far exceeds a short key without a value.
    ///
    /// # Errors
    /// If the response would be too large, or the quota is currently exhausted.
    pub fn add_pair(&mut self, key: usize, value: usize) -> Result<(), StorageError> {
        self.response_bytes += size_of::<KvPair>() + key + value;
        check_response_size(&self.reservation, self.response_bytes)?;
        if self.reservation.try_reserve(self.response_bytes) {
            Ok(())
        } else {
            Err(StorageError::QuotaExceeded)
        }
    }
}

/// Checks that the store's memory quota could ever hold a response of this size.
///
/// A larger response is refused and not truncated, because a client that gets fewer pairs than it
/// asked for concludes that there are no more.
pub(crate) fn check_response_size(
    reservation: &Reservation,
    bytes: usize,
) -> Result<(), StorageError> {
    if bytes <= reservation.max_bytes() {
        return Ok(());
    }
    Err(StorageError::Refused(format!(
        "the response is larger than {} MiB; ask for fewer keys at once, or raise the store's \
         response-quota-mib",
        reservation.max_bytes() >> 20
    )))
}

/// Grows the reservation of a command's response. A command holds latches, so it cannot wait for quota.
pub(crate) fn reserve_now(reservation: &mut Reservation, bytes: usize) -> Result<(), StorageError> {
    check_response_size(reservation, bytes)?;
    if bytes <= SMALL_VALUE_BYTES || reservation.try_reserve(bytes) {
        Ok(())
    } else {
        Err(StorageError::QuotaExceeded)
    }
}

/// The result of a time slice: the response, or `None` if the read is not done.
type Outcome<A> = Result<Option<A>, StorageError>;

impl Storage {
    /// A reservation for one response on this connection.
    pub(crate) fn reserve_response(&self, connection: Option<Arc<ConnectionQuota>>) -> Reservation {
        self.shared.reads.quota.reserve(connection)
    }

    /// Runs a read on one view of a region, and returns the response with its memory permit.
    /// `begin` gets the view, and the cluster's time in seconds. The time is read after the view is
    /// taken, so that the read cannot show a write together with a value that expired before it.
    pub(crate) async fn read<R: Read>(
        &self,
        target: Target,
        connection: Option<Arc<ConnectionQuota>>,
        begin: impl Fn(RegionSnapshot, Option<u64>) -> R + Send,
    ) -> Result<(R::Output, ResponsePermit), StorageError> {
        let mut slice = TimeSlice::new(self.reserve_response(connection));
        let mut permit = if R::MAY_BE_SHORT || !self.shared.has_other_threads {
            None
        } else {
            Some(self.shared.reads.admit_long_read().await?)
        };
        loop {
            slice.response_bytes = 0;
            let (view, holder) = self.unconfirmed_view(target).await?;
            let confirmation = self.begin_confirmation(&target, holder);
            let read = begin(view, self.time_s());
            let outcome;
            (slice, outcome) = self.attempt(target.region, read, slice, permit.take()).await?;
            // The read and its view have been dropped, so a read that waits below holds nothing
            // that others need.
            match outcome {
                Ok(Some(output)) => {
                    confirmation.wait(self.store()).await?;
                    return Ok((output, slice.reservation.finish(slice.response_bytes)));
                }
                Err(StorageError::QuotaExceeded) => {
                    let wanted = slice.response_bytes.saturating_mul(RESPONSE_GROWTH_FACTOR);
                    slice.reservation.wait_for(slice.response_bytes, wanted).await?;
                }
                Ok(None) | Err(StorageError::Engine(EngineError::TooManyDeleted)) => {
                    slice.reservation.release();
                    permit = Some(self.shared.reads.admit_long_read().await?);
                }
                Err(error) => {
                    confirmation.wait(self.store()).await?;
                    return Err(error);
                }
            }
        }
    }

    /// Runs a read until it has a response or an error. If it returns neither, or would skip too
    /// many deleted pairs, the caller must restart the read with a long-read permit.
    async fn attempt<R: Read>(
        &self,
        region: RegionId,
        mut read: R,
        mut slice: TimeSlice,
        permit: Option<OwnedSemaphorePermit>,
    ) -> Result<(TimeSlice, Outcome<R::Output>), StorageError> {
        let permit = match permit {
            Some(permit) => permit,
            None => {
                if self.shared.has_other_threads {
                    slice.begin(FIRST_TIME_SLICE, ScanMode::SkipLimited);
                }
                let outcome = read.run_slice(&mut slice);
                slice.count(0);
                if !matches!(outcome, Ok(None)) {
                    return Ok((slice, outcome));
                }
                match Arc::clone(&self.shared.reads.in_flight).try_acquire_owned() {
                    Ok(permit) => permit,
                    Err(_) => return Ok((slice, outcome)),
                }
            }
        };
        // A running time slice cannot be cancelled. So a separate task owns the read, and keeps its
        // permit, thread and reservation until the slice ends.
        let (done, ended) = oneshot::channel();
        tokio::spawn(metrics::scoped(self.clone().run_long_read(read, slice, permit, done)));
        let stopped = RequestError::Stopped { store: self.shared.store.store_id(), region };
        ended.await.map_err(|_| stopped.into())
    }

    /// Continues a read on the long-read threads, for as long as its caller is waiting.
    async fn run_long_read<R: Read>(
        self,
        mut read: R,
        mut slice: TimeSlice,
        _permit: OwnedSemaphorePermit,
        done: oneshot::Sender<(TimeSlice, Outcome<R::Output>)>,
    ) {
        metrics::counter!("esker_reads_long_total").increment(1);
        let mut threads = &self.shared.reads.first;
        loop {
            let thread = threads.acquire().await;
            if done.is_closed() || self.shared.store.is_stopped() {
                return;
            }
            let scope = metrics::Scope::current();
            let mut running = spawn_blocking(move || {
                slice.begin(TIME_SLICE, ScanMode::Unlimited);
                let (outcome, deleted) = counting_deleted(|| read.run_slice(&mut slice));
                scope.run(|| slice.count(deleted));
                (read, slice, outcome)
            });
            let ended = match timeout(STUCK_AFTER, &mut running).await {
                Ok(ended) => ended,
                Err(_) => {
                    let stuck = self.shared.reads.stuck.try_acquire();
                    if stuck.is_ok() {
                        drop(thread);
                    }
                    running.await
                }
            };
            // An error means that the read panicked, or that the runtime is shutting down.
            let Ok(ended) = ended else { return };
            let outcome;
            (read, slice, outcome) = ended;
            if !matches!(outcome, Ok(None)) {
                drop(read);
                let _ = done.send((slice, outcome));
                return;
            }
            threads = &self.shared.reads.later;
        }
    }

    /// Scans a whole region on a blocking thread.
    pub async fn scan_region<T: Send + 'static>(
        &self,
        region: RegionId,
        scan: impl FnOnce() -> Result<T, StorageError> + Send + 'static,
    ) -> Result<T, StorageError> {
        let permit = Arc::clone(&self.shared.reads.region_scans).acquire_owned().await;
        let scan = move || {
            let _permit = permit;
            scan()
        };
        self.read_long(region, scan).await
    }

    /// Reads a bounded part of a region on a blocking thread.
    pub(crate) async fn read_long<T: Send + 'static>(
        &self,
        region: RegionId,
        read: impl FnOnce() -> Result<T, StorageError> + Send + 'static,
    ) -> Result<T, StorageError> {
        let stopped = RequestError::Stopped { store: self.shared.store.store_id(), region };
        self.read_disk(read).await.unwrap_or_else(|_| Err(stopped.into()))
    }

    /// Reads from the disk on a blocking thread.
    ///
    /// # Errors
    /// If the read panics, or the runtime is shutting down.
    pub async fn read_disk<T: Send + 'static>(
        &self,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, JoinError> {
        if self.shared.has_other_threads { spawn_blocking(read).await } else { Ok(read()) }
    }
}
