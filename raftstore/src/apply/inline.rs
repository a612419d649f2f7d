//! Inline apply: a worker applies small writes and log truncations itself while their apply worker is idle.
//!
//! Waking another thread takes longer than applying a small write. But a worker maintains leases,
//! and must not block. So it applies nothing that may read the disk, and if the engine stalls
//! writes, it leaves the rest to the apply worker. It queries a deduplication table only under the
//! same conditions.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use crossbeam_channel::{Receiver, TryRecvError};
use esker_model::RegionId;
use esker_mutants::bug;
use esker_raft::{LogIndex, Payload};
use parking_lot::Mutex;

use super::Applier;
use crate::command::{Body, Command, PlainWrite};
use crate::error::StoreError;
use crate::message::{ApplyTask, WriteTag};
use crate::worker::wakeup::Wakeup;

/// The maximum size of a truncation command. Longer commands need not be decoded.
const MAX_TRUNCATION_BYTES: usize = 64;

/// An apply worker's state, shared between its own thread and the store's workers.
#[derive(Clone)]
pub struct SharedApplier {
    applier: Arc<Mutex<Applier>>,
    tasks: Receiver<Vec<ApplyTask>>,
    /// Whether the apply worker has failed, so that nothing drains its queue.
    has_ended: Arc<AtomicBool>,
    /// Set under the lock for the duration of each batch. It stays set after an error or a panic,
    /// so that no other thread writes a half-finished batch.
    is_poisoned: Arc<AtomicBool>,
}

impl SharedApplier {
    pub(crate) fn new(applier: Applier) -> SharedApplier {
        let tasks = applier.tasks.clone();
        let (has_ended, is_poisoned) = Default::default();
        SharedApplier { applier: Arc::new(Mutex::new(applier)), tasks, has_ended, is_poisoned }
    }

    /// Applies the queued tasks. Returns whether there were any.
    ///
    /// # Errors
    /// If the disk fails, or an entry cannot be decoded. The store must then stop.
    pub fn turn(&self) -> Result<bool, StoreError> {
        self.applier.lock().turn()
    }

    /// Applies the queued tasks, or sleeps until woken if there are none. Returns false once no
    /// more tasks can come.
    pub(crate) fn wait(&self, wakeup: &Wakeup) -> Result<bool, StoreError> {
        // Take tasks from the queue under the lock, so that a worker's inline apply cannot overtake
        // them.
        let mut applier = self.applier.lock();
        let first = match self.tasks.try_recv() {
            Ok(first) => first,
            Err(TryRecvError::Empty) => {
                drop(applier);
                wakeup.park();
                return Ok(true);
            }
            Err(TryRecvError::Disconnected) => return Ok(false),
        };
        let applied = self.unless_poisoned(|| applier.apply_with(first));
        if !matches!(applied, Ok(Some(()))) {
            // Drop the queued tasks, so that their callers learn that no response will come.
            self.has_ended.store(true, Ordering::Release);
            self.tasks.try_iter().for_each(drop);
        }
        Ok(applied?.is_some())
    }

    /// Applies a batch, unless an earlier one was left unfinished. The caller holds the lock.
    fn unless_poisoned<T>(
        &self,
        apply: impl FnOnce() -> Result<T, StoreError>,
    ) -> Result<Option<T>, StoreError> {
        if self.is_poisoned.swap(true, Ordering::Relaxed) {
            return Ok(None);
        }
        let applied = apply()?;
        self.is_poisoned.store(false, Ordering::Relaxed);
        Ok(Some(applied))
    }

    /// The region's applied index, if its deduplication table has forgotten this tag. Also `None`
    /// if finding out would mean waiting for the apply worker or the disk.
    pub(crate) fn forgotten_at(
        &self,
        region: RegionId,
        generation: u64,
        tag: &WriteTag,
    ) -> Option<LogIndex> {
        let applier = self.applier.try_lock()?;
        let progress = applier.regions.get(&region).filter(|it| it.generation == generation)?;
        progress.dedup.as_ref()?.has_forgotten(tag).then_some(progress.applied.index)
    }

    /// Applies the tasks at once, if they have at most `limit` bytes and can be applied without
    /// blocking. Returns the tasks to send to the apply worker: all of them, or none. An empty list
    /// must be sent too, because it makes the apply worker finish an incomplete flush.
    pub(crate) fn apply_inline(
        &self,
        tasks: Vec<ApplyTask>,
        limit: usize,
    ) -> Result<Option<Vec<ApplyTask>>, StoreError> {
        if self.has_ended.load(Ordering::Acquire) {
            return Ok(None);
        }
        if limit == 0 || !are_small(&tasks, limit) {
            return Ok(Some(tasks));
        }
        let Some(mut applier) = self.applier.try_lock() else { return Ok(Some(tasks)) };
        let is_idle = self.tasks.is_empty();
        bug!(ApplyInlineOutOfOrder, is_idle = true);
        if !is_idle || !applier.batch.is_empty() {
            return Ok(Some(tasks));
        }
        applier.prefetch(&tasks);
        if !tasks.iter().all(|task| applier.is_quick(task)) {
            return Ok(Some(tasks));
        }
        let is_written = self.unless_poisoned(|| {
            tasks.into_iter().try_for_each(|task| applier.take(task))?;
            Ok(applier.flush_quickly())
        })?;
        Ok((is_written == Some(false)).then(Vec::new))
    }
}

fn are_small(tasks: &[ApplyTask], limit: usize) -> bool {
    let mut bytes = 0;
    tasks.iter().all(|task| match task {
        ApplyTask::Entries { entries, .. } => {
            bytes += entries.bytes();
            bytes <= limit
        }
        _ => false,
    })
}

/// Whether the command truncates the log. With thousands of regions, many turns have one.
fn is_truncation(command: &Bytes) -> bool {
    command.len() <= MAX_TRUNCATION_BYTES
        && matches!(
            Command::decode(command.clone()),
            Ok(Command { body: Body::Compact { .. }, .. })
        )
}

impl Applier {
    /// Whether the task can be applied without reading the disk or writing the journal.
    fn is_quick(&self, task: &ApplyTask) -> bool {
        let ApplyTask::Entries { region, entries, .. } = task else { return false };
        let Some(progress) = self.regions.get(region) else { return false };
        let is_witness = progress.region.has_witness_on(self.store);
        entries.iter().all(|entry| {
            let command = match &entry.payload {
                Payload::Noop => return true,
                Payload::Change(_) => return false,
                Payload::Command(command) => command,
            };
            let Some(write) = PlainWrite::of(command) else { return is_truncation(command) };
            let has_table = match &progress.dedup {
                Some(known) => known.forgets_little(write.now_s, self.dedup_capacity),
                None => progress.is_dedup_empty,
            };
            is_witness || !write.is_tagged() || has_table
        })
    }
}

#[cfg(test)]
mod tests {
    use esker_model::limits::MAX_EPOCH;
    use esker_model::{Epoch, LogIndex, Term};

    use super::*;

    #[test]
    fn the_longest_truncation_is_recognised_and_no_other_command() {
        let epoch = Epoch { conf_ver: MAX_EPOCH, version: MAX_EPOCH };
        let longest = Body::Compact { index: LogIndex(u64::MAX), term: Term(u64::MAX) };
        assert!(is_truncation(&Command { epoch, body: longest }.encode()));
        assert!(!is_truncation(&Command { epoch, body: Body::Checksum }.encode()));
    }
}
