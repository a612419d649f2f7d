//! The reclaimer: frees the disk space of truncated log entries.
//!
//! A truncated entry stays in RocksDB's files until they are compacted. RocksDB compacts when
//! enough new files have accumulated, so after a burst of writes it may not do so for days. It is
//! the files that use disk space. So when they are much larger than the live entries, the reclaimer
//! rewrites them, concurrently with other writes.
//!
//! It also flushes a log that has become idle, which frees its memtables and their WALs, and
//! deletes the spare WAL.

use std::sync::Arc;
use std::time::Duration;

use esker_engine::LogEngine;
use esker_model::StoreId;
use esker_raft::Time;

use crate::config::RECLAIM_CHECK_INTERVAL;
use crate::error::StoreError;
use crate::log::quota::LogQuota;

/// The log is flushed after this long without a write. By then the key-value engine has been
/// flushed, and most entries are truncated.
const IDLE_FLUSH_AFTER: Duration = Duration::from_secs(30);
/// An idle log is flushed only if its memtables hold this much, so that occasional writes do not
/// create small files.
const IDLE_FLUSH_BYTES: u64 = 16 << 20;

/// Rewrites the log's files when they hold too many truncated entries, and flushes an idle log.
pub struct Reclaimer {
    store: StoreId,
    log: LogEngine,
    space: Arc<LogQuota>,
    next_check: Time,
    /// The log's size on disk just after the last rewrite. It is not rewritten again until it has
    /// grown, because the estimate of live entries may be wrong, and a reader may still pin
    /// truncated ones.
    rewritten: u64,
    /// The total bytes written to the log at the last check.
    written: u64,
    /// When to flush the log, unless it is written to before then.
    flush_at: Option<Time>,
}

impl Reclaimer {
    pub(crate) fn new(store: StoreId, log: LogEngine, space: Arc<LogQuota>) -> Reclaimer {
        Reclaimer {
            store,
            log,
            space,
            next_check: Time(0),
            rewritten: 0,
            written: 0,
            flush_at: None,
        }
    }

    /// Runs the periodic check if it is due, and rewrites the log if necessary. Returns whether it
    /// did.
    ///
    /// # Errors
    /// If the log cannot report its size. The store must then stop.
    pub fn turn(&mut self, now: Time) -> Result<bool, StoreError> {
        if now < self.next_check {
            return Ok(false);
        }
        self.next_check = now + RECLAIM_CHECK_INTERVAL;
        self.flush_if_idle(now)?;
        let taken = self.poll()?;
        let needed = self.space.bytes().max(self.rewritten);
        if taken <= needed + self.space.waste() {
            self.rewritten = self.rewritten.min(taken);
            return Ok(false);
        }
        self.log.reclaim();
        self.rewritten = self.poll()?;
        tracing::debug!(
            store = %self.store, before = taken, after = self.rewritten, "rewrote the Raft log"
        );
        metrics::counter!("esker_log_rewrites_total").increment(1);
        Ok(true)
    }

    fn flush_if_idle(&mut self, now: Time) -> Result<(), StoreError> {
        let written = self.log.written_bytes();
        if std::mem::replace(&mut self.written, written) != written {
            self.flush_at = Some(now + IDLE_FLUSH_AFTER);
        }
        if self.flush_at.is_some_and(|at| now < at) {
            return Ok(());
        }
        // Delete the spare WAL before the flush, whose new WAL would recycle it. The next check
        // deletes the one that the flush leaves.
        self.log.delete_spare_wal();
        if self.flush_at.take().is_some()
            && self.log.statistics()?.memtable_bytes >= IDLE_FLUSH_BYTES
        {
            match self.log.begin_flush() {
                // RocksDB flushes by itself when it recovers from a full disk.
                Err(error) if error.is_no_space() => {}
                outcome => outcome?,
            }
        }
        Ok(())
    }

    fn poll(&self) -> Result<u64, StoreError> {
        let taken = self.log.disk_bytes()?;
        // Label the gauge by store, because one process may run several.
        let gauge = metrics::gauge!("esker_log_disk_bytes", "store" => self.store.to_string());
        gauge.set(taken as f64);
        Ok(taken)
    }
}

#[cfg(test)]
mod tests {
    use esker_engine::{DataDir, EngineOptions, Kind, LogBatch};

    use super::*;

    #[test]
    fn only_a_log_that_is_written_keeps_its_spare_wal() {
        let folder = tempfile::tempdir().unwrap();
        let directory = DataDir::open(folder.path(), Kind::Store).unwrap();
        let log = directory.open_engines(&EngineOptions::default()).unwrap().log;
        let wals = || {
            let files = folder.path().join("log").read_dir().unwrap();
            files
                .filter(|file| file.as_ref().unwrap().path().extension() == Some("log".as_ref()))
                .count()
        };
        let mut batch = LogBatch::new();
        batch.append(1, 1, b"entry");
        log.write(&batch).unwrap();
        log.reclaim();
        let mut reclaimer = Reclaimer::new(StoreId(1), log, LogQuota::new(1 << 30));
        for (after, left) in [(Duration::ZERO, 2), (IDLE_FLUSH_AFTER / 2, 2), (IDLE_FLUSH_AFTER, 1)]
        {
            reclaimer.turn(Time(0) + after).unwrap();
            assert_eq!(wals(), left, "after {after:?}");
        }
    }
}
