//! The log writer: merges the appends of all regions and workers into one write with one fsync.
//!
//! The inputs are [`LogTask`]s. The outputs are the messages that may be sent only once the log is
//! durable (votes and acknowledgements), and an event for each region's worker. New tasks queue up
//! while a write is in progress, so batches grow with the load.

use std::sync::{Arc, LazyLock};
use std::time::Instant;

use crossbeam_channel::{Receiver, Sender};
use esker_engine::{LogBatch, LogEngine};
use esker_model::Clock;
use esker_mutants::bug;
use metrics::Histogram;

use crate::config::MAX_SPARE_LOG_BATCH_BYTES;
use crate::error::StoreError;
use crate::health::slow_disk::SlowDiskDetector;
use crate::message::{Event, LogTask};
use crate::router::outbox::Outbox;
use crate::worker::backlog::Backlog;
use crate::worker::routing::WorkerRouting;
use crate::worker::wakeup::WorkerSender;

static WRITE_SECONDS: LazyLock<Histogram> =
    LazyLock::new(|| metrics::histogram!("esker_log_write_duration_seconds"));
static WRITE_BYTES: LazyLock<Histogram> =
    LazyLock::new(|| metrics::histogram!("esker_log_write_bytes"));

/// No further task is merged into a write that has reached this size.
const MAX_WRITE_BYTES: usize = 16 << 20;

pub struct LogWriter {
    pub(crate) log: LogEngine,
    pub(crate) tasks: Receiver<LogTask>,
    /// Returns written batches to the workers for reuse.
    pub(crate) spare: Sender<LogBatch>,
    pub(crate) events: Vec<WorkerSender<Event>>,
    pub(crate) outbox: Arc<dyn Outbox>,
    pub(crate) routing: Arc<WorkerRouting>,
    /// The bytes that are queued in `tasks` or being written.
    pub(crate) backlog: Arc<Backlog>,
    pub(crate) disk: Arc<SlowDiskDetector>,
    pub(crate) clock: Arc<dyn Clock>,
}

impl LogWriter {
    /// Writes the queued tasks. Returns whether there were any.
    ///
    /// # Errors
    /// If the disk fails. No part of the batch may then be considered durable, and the store must
    /// stop.
    pub fn turn(&mut self) -> Result<bool, StoreError> {
        match self.tasks.try_recv() {
            Ok(first) => self.write_with(first).map(|()| true),
            Err(_) => Ok(false),
        }
    }

    /// Writes `first` together with the tasks queued behind it.
    pub fn write_with(&mut self, first: LogTask) -> Result<(), StoreError> {
        let LogTask { batch, mut durable, mut messages } = first;
        let mut bytes = batch.bytes();
        let mut batches = vec![batch];
        while bytes < MAX_WRITE_BYTES {
            let Ok(next) = self.tasks.try_recv() else { break };
            bytes += next.batch.bytes();
            batches.push(next.batch);
            durable.extend(next.durable);
            messages.extend(next.messages);
        }
        if bug!(SendBeforeLogSync) {
            self.outbox.send_all(&mut messages);
        }
        if bytes > 0 {
            let began = Instant::now();
            let written = self.log.write_all(&batches);
            bug!(IgnoreLogWriteError, written = Ok(()));
            written?;
            WRITE_SECONDS.record(began.elapsed());
            WRITE_BYTES.record(bytes as f64);
        }
        // Report an empty write too. It counts as having taken no time.
        self.disk.done(self.clock.now(), !self.tasks.is_empty());
        if !messages.is_empty() {
            self.outbox.send_all(&mut messages);
        }
        let mut by_worker = vec![Vec::new(); self.events.len()];
        for done in durable {
            by_worker[self.routing.of(done.region)].push(done);
        }
        for (worker, durable) in by_worker.into_iter().enumerate() {
            if !durable.is_empty() {
                // This fails only if the worker has stopped, and then the writer is stopping too.
                let _ = self.events[worker].send_quietly(Event::Persisted(durable));
                if self.routing.interest(worker).wants_sync() {
                    self.events[worker].wake();
                }
            }
        }
        for mut batch in batches {
            if batch.bytes() <= MAX_SPARE_LOG_BATCH_BYTES {
                batch.clear();
                let _ = self.spare.try_send(batch);
            }
        }
        self.backlog.done(bytes, |worker| {
            let _ = self.events[worker].send(Event::Wake);
        });
        Ok(())
    }
}
