//! The Raft logs of a store: writing, reading back, truncating and reclaiming.
//!
//! The inputs are each worker's appends, and requests for entries that are no longer cached. The
//! outputs are durability events and fetched entries. Entries are truncated only once their effects
//! are durable in the key-value engine.

pub(crate) mod fetcher;
pub(crate) mod flusher;
pub(crate) mod quota;
pub(crate) mod reader;
pub(crate) mod reclaimer;
pub(crate) mod stored_log;
pub(crate) mod writer;

use std::sync::Arc;

use crossbeam_channel::{Receiver, Sender};
use esker_engine::LogBatch;

use self::fetcher::FetchTask;
use self::flusher::Watermarks;
use self::quota::LogQuota;
use crate::config::StoreConfig;
use crate::message::LogTask;
use crate::worker::backlog::Backlog;
use crate::worker::wakeup::{Wakeup, WorkerSender};

/// The workers' handle on the logs of all regions.
pub(crate) struct RaftLogs {
    tasks: WorkerSender<LogTask>,
    /// Empty batches that the log writer has returned for reuse.
    spare: Receiver<LogBatch>,
    fetches: Sender<FetchTask>,
    backlog: Arc<Backlog>,
    watermarks: Arc<Watermarks>,
    disk_quota: Arc<LogQuota>,
    cache_quota: Arc<LogQuota>,
}

impl RaftLogs {
    pub fn new(
        config: &StoreConfig,
        tasks: WorkerSender<LogTask>,
        spare: Receiver<LogBatch>,
        fetches: Sender<FetchTask>,
        backlog: Arc<Backlog>,
        watermarks: Arc<Watermarks>,
    ) -> Self {
        let disk_quota = LogQuota::new(config.log_bytes);
        let cache_quota = LogQuota::new(config.log_cache as u64);
        RaftLogs { tasks, spare, fetches, backlog, watermarks, disk_quota, cache_quota }
    }

    /// Queues one turn's appends for the log writer, and leaves `pending` empty.
    pub fn append(&self, pending: &mut LogTask) {
        let batch = self.spare.try_recv().unwrap_or_default();
        let task = std::mem::replace(pending, LogTask { batch, ..LogTask::default() });
        self.backlog.add(task.batch.bytes());
        // This fails only while the store is shutting down.
        let _ = self.tasks.send(task);
    }

    /// Queues a read for the fetcher.
    pub fn fetch(&self, task: FetchTask) {
        // This fails only while the store is shutting down.
        let _ = self.fetches.send(task);
    }

    /// The wakeup on which the log writer's thread sleeps.
    pub fn writer_wakeup(&self) -> &Arc<Wakeup> {
        self.tasks.wakeup()
    }

    /// The bytes queued for the log writer.
    pub fn backlog(&self) -> &Arc<Backlog> {
        &self.backlog
    }

    /// How much of the key-value engine is durable.
    pub fn watermarks(&self) -> &Arc<Watermarks> {
        &self.watermarks
    }

    /// The size of all logs on disk.
    pub fn disk_quota(&self) -> &Arc<LogQuota> {
        &self.disk_quota
    }

    /// The size of all cached entries.
    pub fn cache_quota(&self) -> &Arc<LogQuota> {
        &self.cache_quota
    }
}
