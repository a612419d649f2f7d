//! The flusher: decides when the key-value engine is flushed, and tracks how much of it is durable.
//!
//! RocksDB flushes a memtable only when it is full. A store with few writes would keep its data in
//! memory for a long time, and so would have to keep the Raft log that restores it after a crash.
//! The flusher therefore flushes when data has waited too long, when the log has grown too much, or
//! when an idle store holds much memory. One flush covers all regions.
//!
//! To learn what is durable, it writes a *watermark*, a numbered marker in the engine's sequence of
//! writes, and checks which watermarks would survive a crash. It writes one in every second that
//! has writes, and more often under load. So no other thread has to read the disk to find out.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use esker_engine::{KvEngine, LogEngine};
use esker_mutants::bug;
use esker_raft::Time;

use crate::config::{
    FLUSH_CHECK_INTERVAL, FLUSH_FULL_AFTER, FLUSH_QUIET_AFTER, FLUSH_QUIET_BYTES,
    MAX_PENDING_WATERMARKS, StoreConfig,
};
use crate::error::StoreError;
use crate::health::disk_full::DiskFullTracker;
use crate::store::journal::{Journal, MAX_JOURNAL_RECORDS};

/// While the log grows by this much between two checks, the shorter check interval applies. The
/// sooner a flush is noticed, the more entries are truncated before the log itself is flushed.
const BUSY_LOG_BYTES: u64 = 1 << 20;
const BUSY_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The watermarks in the key-value engine's sequence of writes.
#[derive(Debug)]
pub struct Watermarks {
    /// The newest watermark that was set, or is about to be.
    newest: AtomicU64,
    /// The newest watermark that is durable.
    durable: AtomicU64,
    /// The newest watermark that a log is waiting for while it uses up the other logs' quota.
    needed: AtomicU64,
}

impl Watermarks {
    pub fn open(kv: &KvEngine) -> Result<Watermarks, StoreError> {
        let durable = kv.durable_flush_watermark()?;
        let at = || AtomicU64::new(durable);
        Ok(Watermarks { newest: at(), durable: at(), needed: at() })
    }

    /// The next watermark. It follows all writes that returned before this call.
    pub fn next(&self) -> u64 {
        self.newest.load(Ordering::SeqCst) + 1
    }

    /// Asks the flusher to make `watermark` durable without waiting for the logs to grow further.
    /// They may not grow, because writes to a region whose log exceeds its quota are throttled.
    pub fn need(&self, watermark: u64) {
        self.needed.fetch_max(watermark, Ordering::SeqCst);
    }

    fn is_needed(&self) -> bool {
        !self.is_durable(self.needed.load(Ordering::SeqCst))
    }

    /// Whether everything written before the watermark is durable.
    pub fn is_durable(&self, watermark: u64) -> bool {
        watermark <= self.durable.load(Ordering::SeqCst)
    }
}

/// A watermark that is not durable yet.
struct Waiting {
    watermark: u64,
    since: Time,
    /// The total bytes written to the log when the watermark was set.
    log_bytes: u64,
    /// Journal records below this number describe writes that precede the watermark.
    covered: u64,
}

/// Flushes the key-value engine when necessary.
pub struct Flusher {
    kv: KvEngine,
    log: LogEngine,
    journal: Arc<Journal>,
    watermarks: Arc<Watermarks>,
    space: Arc<DiskFullTracker>,
    flush_after: Duration,
    flush_files_after: Duration,
    flush_log_bytes: u64,
    next_check: Time,
    /// The current check interval, and the total bytes written to the log at the last check.
    interval: Duration,
    checked_log_bytes: u64,
    /// When the engines' periodic maintenance is due. It does not run more often under load.
    next_maintenance: Time,
    /// The engine's sequence number just after the newest watermark.
    marked: u64,
    /// The watermarks that are not durable yet, oldest first.
    waiting: VecDeque<Waiting>,
    /// Since when snapshot files have been kept while they wait for a flush.
    files_since: Option<Time>,
}

impl Flusher {
    pub(crate) fn new(
        kv: KvEngine,
        log: LogEngine,
        journal: Arc<Journal>,
        watermarks: Arc<Watermarks>,
        space: Arc<DiskFullTracker>,
        config: &StoreConfig,
    ) -> Flusher {
        let StoreConfig { flush_after, flush_files_after, flush_log_bytes, .. } = *config;
        // Flush well before the log quota is reached, because logs are truncated only up to flushed
        // data.
        let flush_log_bytes = flush_log_bytes.min(config.log_bytes / 4);
        Flusher {
            kv,
            log,
            journal,
            watermarks,
            space,
            flush_after,
            flush_files_after,
            flush_log_bytes,
            next_check: Time(0),
            interval: FLUSH_CHECK_INTERVAL,
            checked_log_bytes: 0,
            next_maintenance: Time(0),
            marked: 0,
            waiting: VecDeque::new(),
            files_since: None,
        }
    }

    /// Runs the periodic check if it is due, and flushes if necessary. Returns whether it flushed.
    ///
    /// # Errors
    /// If the disk fails. The store must then stop.
    pub fn turn(&mut self, now: Time) -> Result<bool, StoreError> {
        if now < self.next_check {
            return Ok(false);
        }
        let log_bytes = self.log.written_bytes();
        let grown = log_bytes - std::mem::replace(&mut self.checked_log_bytes, log_bytes);
        // Prefault only under sustained load. At a lower rate, the memory would be trimmed again
        // before it was used.
        let stays_busy = grown >= BUSY_LOG_BYTES && self.interval == BUSY_CHECK_INTERVAL;
        self.interval =
            if grown >= BUSY_LOG_BYTES { BUSY_CHECK_INTERVAL } else { FLUSH_CHECK_INTERVAL };
        self.next_check = now + self.interval;
        if stays_busy {
            self.log.prefault_memory();
            self.kv.prefault_memory();
        }
        if now >= self.next_maintenance || grown < BUSY_LOG_BYTES {
            self.next_maintenance = now + FLUSH_CHECK_INTERVAL;
            self.log.sync_watermark();
            self.log.trim_memory();
            self.kv.trim_memory();
            // Skip this on a full disk: changing options would make RocksDB forget that it failed
            // to write its manifest.
            if !self.space.is_full() {
                self.kv.adapt_compression();
            }
        }
        // Compare with `marked`, so that the previous watermark's own write does not call for
        // another.
        if self.kv.sequence() > self.marked && self.waiting.len() < MAX_PENDING_WATERMARKS {
            self.set_watermark(now)?;
        }
        self.poll()?;
        let must = self.must_flush(now) || self.holds_memory_in_vain(now)?;
        if must {
            self.flush(now)?;
        }
        Ok(must)
    }

    /// The delay from one turn to the next.
    pub(crate) fn interval(&self) -> Duration {
        self.interval
    }

    fn set_watermark(&mut self, now: Time) -> Result<(), StoreError> {
        let covered = self.journal.covered();
        // Increment the number before writing the watermark. Any thread that read the old number
        // has then already finished its write.
        let watermark = self.watermarks.newest.fetch_add(1, Ordering::SeqCst) + 1;
        let log_bytes = self.log.written_bytes();
        let sequence = self.kv.sequence();
        // Record the log's position, so that the next start detects a log that was replaced by an
        // older copy.
        let noted = self.kv.record_log_sequence(self.log.sequence())?;
        self.kv.set_flush_watermark(watermark)?;
        // The watermark's own writes are the only ones that need no further watermark.
        self.marked = sequence + 1 + u64::from(noted);
        self.waiting.push_back(Waiting { watermark, since: now, log_bytes, covered });
        Ok(())
    }

    /// Checks which watermarks have become durable, and drops the journal records that they cover.
    fn poll(&mut self) -> Result<(), StoreError> {
        if self.waiting.is_empty() {
            return Ok(());
        }
        let durable = self.kv.durable_flush_watermark()?;
        bug!(DropJournalBeforeFlush, durable = self.watermarks.next() - 1);
        let mut covered = None;
        while let Some(first) = self.waiting.pop_front_if(|first| first.watermark <= durable) {
            covered = Some(first.covered);
        }
        if let Some(covered) = covered {
            self.watermarks.durable.fetch_max(durable, Ordering::SeqCst);
            self.journal.forget(covered)?;
        }
        Ok(())
    }

    fn must_flush(&mut self, now: Time) -> bool {
        let (records, files) = self.journal.waiting();
        self.files_since = files.then(|| self.files_since.unwrap_or(now));
        let flush_after = if self.space.is_full() {
            self.flush_after.min(FLUSH_FULL_AFTER)
        } else {
            self.flush_after
        };
        let old = |since: Time, limit: Duration| now - since >= limit;
        let oldest = self.waiting.front();
        oldest.is_some_and(|oldest| {
            old(oldest.since, flush_after)
                || self.log.written_bytes() - oldest.log_bytes >= self.flush_log_bytes
        }) || self.watermarks.is_needed()
            || records >= MAX_JOURNAL_RECORDS
            || self.files_since.is_some_and(|since| old(since, self.flush_files_after))
    }

    fn holds_memory_in_vain(&self, now: Time) -> Result<bool, StoreError> {
        let is_quiet =
            self.waiting.back().is_some_and(|last| now - last.since >= FLUSH_QUIET_AFTER);
        Ok(is_quiet && self.kv.statistics()?.memtable_bytes >= FLUSH_QUIET_BYTES)
    }

    fn flush(&mut self, now: Time) -> Result<(), StoreError> {
        self.files_since = None;
        self.set_watermark(now)?;
        self.kv.persist()?;
        metrics::counter!("esker_store_flushes_total").increment(1);
        self.poll()
    }
}
