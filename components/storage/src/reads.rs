//! The executor of reads that may take long or return much: scans, gets of many keys, checksums.
//!
//! Such a read is a `Read`, which goes on in time slices. The first time slice is a short one on
//! the thread of the caller, and most reads need no other. The thread serves other clients, too,
//! and heartbeats. So what is not done then goes on in time slices of [`TIME_SLICE`] on threads for
//! blocking work, of which the reads share a few. Between two time slices it waits in line behind
//! the others. Reads that have just come there have threads of their own, so that a scan of some
//! thousand pairs is not held up by those of whole regions.
//!
//! Each time slice watches two things: the time, and the memory quota that the response takes (see
//! [`esker_rpc::admission::responses`]). A read that exhausts the quota is dropped, with its view
//! of the data, and begins again when there is quota for a response that is several times as large.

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

/// A response of many small pairs is mostly this.
const _: () = assert!(size_of::<KvPair>() <= 96);

/// How long a read may keep the thread on which it begins.
const FIRST_TIME_SLICE: Duration = Duration::from_millis(1);

/// How long a read that takes long goes on before others get its thread.
pub const TIME_SLICE: Duration = Duration::from_millis(10);

/// A time slice that is not over after this long stands before very many deleted pairs, which is
/// one step of the engine. Others get another thread then.
const STUCK_AFTER: Duration = Duration::from_millis(50);

/// Time slices that may be stuck so at the same time. Further ones hold up the reads behind them.
pub const MAX_STUCK_READS: usize = 16;

/// Reads that take long and are in flight at the same time. Each keeps a view of the engine.
pub const MAX_LONG_READS: usize = 256;

/// Reads that wait to be among them, without a view. A further one is refused at once.
pub const MAX_WAITING_READS: usize = 1 << 10;

/// Scans of whole regions, for operators, at the same time. Others wait.
pub const MAX_REGION_SCANS: usize = 2;

/// A response that has outgrown its reservation waits for quota for one that is so many times as
/// large. Were it less, many large responses at once would outgrow their reservations again and
/// again, and none would be finished. Were it always quota for the largest response, those of a few
/// megabytes would wait for each other.
const RESPONSE_GROWTH_FACTOR: usize = 16;

/// Bytes that are read between two checks of the clock. A pair counts as a kilobyte more.
const CLOCK_CHECK_BYTES: usize = 64 << 10;

/// What an operator may set.
#[derive(Clone, Copy, Debug)]
pub struct ReadLimits {
    /// Threads for reads that take long. As many again are for those that have just come there.
    pub threads: usize,
    /// Bytes of responses that clients have not taken. One response may have about two thirds of
    /// them.
    pub response_bytes: usize,
    /// Bytes of transactions' commands that are in flight, and of their locks that are kept in memory.
    pub transaction_bytes: usize,
    /// Bytes of watches, and of the changes that wait for their clients.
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

/// What the reads of a store share.
pub(crate) struct Reads {
    quota: Arc<ResponseQuota>,
    in_flight: Arc<Semaphore>,
    waiting: Semaphore,
    /// Threads for the first time slice on such a thread, and for all later ones.
    first: Semaphore,
    later: Semaphore,
    stuck: Semaphore,
    region_scans: Arc<Semaphore>,
}

impl Reads {
    pub fn new(limits: ReadLimits) -> Arc<Self> {
        Arc::new(Reads {
            quota: ResponseQuota::new(limits.response_bytes, RETRY_TIMEOUT),
            in_flight: Arc::new(Semaphore::new(MAX_LONG_READS)),
            waiting: Semaphore::new(MAX_WAITING_READS),
            first: Semaphore::new(limits.threads),
            later: Semaphore::new(limits.threads),
            stuck: Semaphore::new(MAX_STUCK_READS),
            region_scans: Arc::new(Semaphore::new(MAX_REGION_SCANS)),
        })
    }

    /// A permit for one of the reads that take long.
    ///
    /// # Errors
    /// When there is none within the time that a client is let wait.
    async fn admit_long_read(&self) -> Result<OwnedSemaphorePermit, StorageError> {
        let permit = async {
            let _waiting = self.waiting.try_acquire().ok()?;
            let permit = Arc::clone(&self.in_flight).acquire_owned();
            timeout(RETRY_TIMEOUT, permit).await.ok()?.ok()
        };
        permit.await.ok_or_else(|| {
            metrics::counter!("esker_reads_refused_total", "reason" => "threads").increment(1);
            let reason = "too many reads of this store take long".to_owned();
            RequestError::ServerIsBusy { reason }.into()
        })
    }
}

/// A read that can stop after any step, and go on later on another thread.
pub(crate) trait Read: Send + 'static {
    type Output: Send + 'static;

    /// Whether the read begins on the thread of its caller, because it may well be short.
    const MAY_BE_SHORT: bool = true;

    /// Goes on until the read is done, or until its time slice is over: then this returns `None`.
    fn run_slice(&mut self, slice: &mut TimeSlice) -> Result<Option<Self::Output>, StorageError>;
}

/// What a read may do before others have theirs.
pub(crate) struct TimeSlice {
    reservation: Reservation,
    /// Bytes of the response so far.
    response_bytes: usize,
    /// The end of the time slice; `None` for a read that nobody has to wait for.
    until: Option<Instant>,
    /// Bytes since the last check of the clock.
    unchecked_bytes: usize,
    mode: ScanMode,
    /// Pairs that were passed over because their time to live was over.
    expired: u64,
}

impl TimeSlice {
    fn new(reservation: Reservation) -> Self {
        let (until, mode) = (None, ScanMode::Unlimited);
        TimeSlice { reservation, response_bytes: 0, until, unchecked_bytes: 0, mode, expired: 0 }
    }

    fn begin(&mut self, length: Duration, mode: ScanMode) {
        self.until = Some(Instant::now() + length);
        self.unchecked_bytes = 0;
        self.mode = mode;
    }

    /// How ranges are to be read in this time slice.
    pub fn mode(&self) -> ScanMode {
        self.mode
    }

    /// Counts the `bytes` of a step, and returns whether the time slice is used up. To be called
    /// between two steps.
    pub fn charge(&mut self, bytes: usize) -> bool {
        const PAIR_OVERHEAD_BYTES: usize = 1 << 10;
        self.unchecked_bytes += PAIR_OVERHEAD_BYTES + bytes;
        if self.unchecked_bytes < CLOCK_CHECK_BYTES {
            return false;
        }
        self.unchecked_bytes = 0;
        self.until.is_some_and(|until| until <= Instant::now())
    }

    /// Counts in metrics what the time slice passed over without a use for its client.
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

    /// Counts a pair that was passed over because its time to live was over.
    pub fn pass_expired(&mut self) {
        self.expired += 1;
    }

    /// A pair that was added is not in the response after all.
    pub fn remove_pair(&mut self, key: usize, value: usize) {
        self.response_bytes -= size_of::<KvPair>() + key + value;
    }

    /// Reserves quota for one more pair of these sizes in the response. A key of one byte without a
    /// value is no small thing.
    ///
    /// # Errors
    /// When the response would be too large, or the quota is exhausted now.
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

/// Checks that the store's memory quota can hold a response of so many bytes at all.
///
/// A larger one is refused as a whole. A client would take fewer pairs than it asked for to mean that there are
/// no more.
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

/// What comes of a time slice: the response, or nothing yet.
type Outcome<A> = Result<Option<A>, StorageError>;

impl Storage {
    /// A reservation for one response that leaves by this connection.
    pub(crate) fn reserve_response(&self, connection: Option<Arc<ConnectionQuota>>) -> Reservation {
        self.shared.reads.quota.reserve(connection)
    }

    /// Carries out a read of one view of a region, and returns its response with its memory permit.
    /// `begin` gets the view, and the cluster's time in seconds from after it was taken: what was dead
    /// before a write that the view shows is not alive beside it.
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
            // What was read is dropped, with its view. Whoever waits holds nothing that others wait
            // for.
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

    /// Reads until there is a response or an error. Without either, and where it would pass over
    /// too much that is deleted, the read must begin again with a permit for those that take long.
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
        // A time slice does not end when its client cancels. So it belongs to a task of its own,
        // which holds its permit, its thread and its reservation until then.
        let (done, ended) = oneshot::channel();
        tokio::spawn(metrics::scoped(self.clone().run_long_read(read, slice, permit, done)));
        let stopped = RequestError::Stopped { store: self.shared.store.store_id(), region };
        ended.await.map_err(|_| stopped.into())
    }

    /// Goes on with a read on threads for such reads, for as long as somebody waits for it.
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
            // Otherwise it panicked, or the process ends.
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

    /// Scans a whole region on a thread that may be blocked.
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

    /// Reads a bounded part of a region on such a thread.
    pub(crate) async fn read_long<T: Send + 'static>(
        &self,
        region: RegionId,
        read: impl FnOnce() -> Result<T, StorageError> + Send + 'static,
    ) -> Result<T, StorageError> {
        let stopped = RequestError::Stopped { store: self.shared.store.store_id(), region };
        self.read_disk(read).await.unwrap_or_else(|_| Err(stopped.into()))
    }

    /// Reads the disk on a thread that may be blocked.
    ///
    /// # Errors
    /// When the read panics, or the process ends.
    pub async fn read_disk<T: Send + 'static>(
        &self,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, JoinError> {
        if self.shared.has_other_threads { spawn_blocking(read).await } else { Ok(read()) }
    }
}
