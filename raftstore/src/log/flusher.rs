//! The flusher: it decides when the key-value engine is flushed, and tracks how much of it is
//! durable.
//!
//! RocksDB flushes a memtable that is full. A store that is written little would keep its data in
//! memory for long, and with it the Raft log that brings it back after a crash. So the flusher
//! flushes what has waited for too long, has let the log grow too much, or takes memory in a store
//! that has become idle: once for all regions.
//!
//! To know what is durable it sets a *watermark* in the order of the engine's writes every second
//! in which there were any, more often under load, and checks which watermarks a crash would leave. So no
//! other thread has to read the disk for it.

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

/// While the log grows by so much from one check to the next, checks follow each other at the shorter interval.
/// The sooner a flush is known, the more entries are truncated before the log is flushed itself.
const BUSY_LOG_BYTES: u64 = 1 << 20;
const BUSY_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The watermarks in the order of the key-value engine's writes.
#[derive(Debug)]
pub struct Watermarks {
    /// The newest watermark that was set, or is about to be.
    newest: AtomicU64,
    /// The newest watermark that is durable.
    durable: AtomicU64,
    /// The newest watermark for which a log waits that leaves the others no quota.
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

    /// Has the flusher not wait until the logs have grown further. They may not: writes to a region
    /// whose log has no more quota are slowed.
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
    /// How much had been written to the log.
    log_bytes: u64,
    /// Records of the journal that speak of earlier writes are below this number.
    covered: u64,
}

/// Flushes the key-value engine when there is need.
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
    /// The time from the last check to the next, and how much had been written to the log at the last.
    interval: Duration,
    checked_log_bytes: u64,
    /// When the engines' own maintenance is due, which load does not hasten.
    next_maintenance: Time,
    /// The engine's sequence number behind the newest watermark.
    marked: u64,
    /// In their order.
    waiting: VecDeque<Waiting>,
    /// Since when files of snapshots are kept for a flush.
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
        // The logs are shortened only behind what is flushed.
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

    /// Checks whether it is time, and flushes if there is need. Returns whether it did.
    ///
    /// # Errors
    /// When the disk fails: the store must stop.
    pub fn turn(&mut self, now: Time) -> Result<bool, StoreError> {
        if now < self.next_check {
            return Ok(false);
        }
        let log_bytes = self.log.written_bytes();
        let grown = log_bytes - std::mem::replace(&mut self.checked_log_bytes, log_bytes);
        // A lower rate would not use the memory before it is trimmed.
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
            // A change of options would make RocksDB forget that it failed to write its list of files.
            if !self.space.is_full() {
                self.kv.adapt_compression();
            }
        }
        // A watermark that was set is a write, too.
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

    /// How long after a turn the next is due.
    pub(crate) fn interval(&self) -> Duration {
        self.interval
    }

    fn set_watermark(&mut self, now: Time) -> Result<(), StoreError> {
        let covered = self.journal.covered();
        // First the number, then the watermark: whoever saw the number before has written before.
        let watermark = self.watermarks.newest.fetch_add(1, Ordering::SeqCst) + 1;
        let log_bytes = self.log.written_bytes();
        let sequence = self.kv.sequence();
        // So that a log that is exchanged for an older copy is found out at the next start.
        let noted = self.kv.record_log_sequence(self.log.sequence())?;
        self.kv.set_flush_watermark(watermark)?;
        // These are the only changes that need no further watermark.
        self.marked = sequence + 1 + u64::from(noted);
        self.waiting.push_back(Waiting { watermark, since: now, log_bytes, covered });
        Ok(())
    }

    /// Checks which watermarks are durable, and drops what only they needed.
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
