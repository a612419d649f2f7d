//! The apply workers: they turn committed entries into writes of the key-value engine, and into
//! responses.
//!
//! An apply worker takes the queued tasks of all its regions, and merges them into a few engine
//! writes. Each entry is applied exactly once, because the applied index is written in the same
//! batch as the entry's effects. A command's response is sent only after that batch is written.
//! Every command is validated again, against the region as it is at that entry.

mod admin;
pub(crate) mod dedup;
pub(crate) mod deferral;
mod inline;
pub mod raw_value;
pub(crate) mod tap;
pub(crate) mod untagged;
mod writes;

pub use inline::SharedApplier;

pub use dedup::records as dedup_records;
pub(crate) use dedup::{bounds as dedup_bounds, decode_snapshot, empty_snapshot};

use std::sync::{Arc, LazyLock};
use std::time::Instant;

use bytes::Bytes;
use crossbeam_channel::{Receiver, Sender};
use dedup::DedupTable;
use esker_engine::{KvBatch, KvEngine, LogEngine};
use esker_model::{Region, RegionId, StoreId};
use esker_mutants::bug;
use esker_raft::prefetch::Prefetch;
use esker_raft::{ConfChange, Entries, Entry, LogIndex, Payload, PeerId, SnapshotMeta};
use metrics::Histogram;
use parking_lot::Mutex;
use prost::Message as _;
use tap::TapWriter;
use writes::WriteReader;

use crate::command::{Body, Command, CommandError, PlainWrite, Write};
use crate::config::{APPLY_BATCH_BYTES, MAX_APPLY_TASKS_PER_TURN, StoreConfig};
use crate::consistency::ChecksumTask;
use crate::error::{RequestError, StoreError};
use crate::message::{
    AdminResult, ApplyResult, ApplyTask, Effect, Event, Proposal, Reply, Waiters, WriteResult,
};
use crate::read::ReadDelegates;
use crate::region::configuration;
use crate::snapshot::RegionSnapshotSource;
use crate::snapshot::installer::Job;
use crate::snapshot::limiter::TransferState;
use crate::state::{self, Applied, bounds};
use crate::store::id_hash::IdMap;
use crate::store::journal::{Journal, JournalRecord};
use crate::store::prefetch::{MAX_PREFETCHED_VISITS, prefetch_regions};
use crate::store::shared::Shared;
use crate::worker::backlog::Backlog;
use crate::worker::range_index::RangeIndex;
use crate::worker::routing::WorkerRouting;
use crate::worker::wakeup::WorkerSender;

static WRITE_SECONDS: LazyLock<Histogram> =
    LazyLock::new(|| metrics::histogram!("esker_apply_write_duration_seconds"));

/// A region's state as of its applied index.
pub(crate) struct Progress {
    pub(crate) region: Region,
    pub(crate) generation: u64,
    pub(crate) applied: Applied,
    /// The descriptor already reflects the entries up to this index: see
    /// [`state::put_descriptor_index`].
    pub(crate) descriptor_index: LogIndex,
    /// Whether the applied index has advanced, and is yet to be put in the batch.
    pub(crate) dirty: bool,
    /// The table of applied tagged commands, loaded when the next such command arrives. It is
    /// boxed, because most regions have had none recently.
    pub(crate) dedup: Option<Box<DedupTable>>,
    /// Whether the table is known to be empty, so that it need not be loaded.
    pub(crate) is_dedup_empty: bool,
    /// The turn in which the table was last used.
    pub(crate) dedup_used_in: u64,
    /// The turn of the region's latest result, and that result's index in `touched`.
    pub(crate) outcome: Option<(u64, usize)>,
}

esker_raft::impl_prefetch!(Progress: region, dedup);

/// A response that waits for the batch to be written.
pub(crate) enum PendingResponse {
    Write(Reply<WriteResult>, Result<WriteResult, RequestError>),
    Admin(Reply<AdminResult>, Result<AdminResult, RequestError>),
}

pub struct Applier {
    pub(crate) store: StoreId,
    /// This apply worker's index in its store.
    pub(crate) number: usize,
    pub(crate) kv: KvEngine,
    pub(crate) log: LogEngine,
    pub(crate) ranges: Arc<RangeIndex>,
    pub(crate) routing: Arc<WorkerRouting>,
    pub(crate) delegates: Arc<ReadDelegates>,
    pub(crate) tasks: Receiver<Vec<ApplyTask>>,
    pub(crate) events: Vec<WorkerSender<Event>>,
    /// The bytes that are queued in `tasks`, or taken from it but not yet written.
    pub(crate) backlog: Arc<Backlog>,
    pub(crate) taken: usize,
    pub(crate) regions: IdMap<RegionId, Progress>,
    /// The regions that have been handed to the installer, each with the tasks that arrived for it
    /// meanwhile. Those are few, because a region gets no entries while it is being installed or
    /// removed.
    pub(crate) away: IdMap<RegionId, Vec<ApplyTask>>,
    pub(crate) installs: Sender<Job>,
    pub(crate) batch: KvBatch,
    /// Every batch is written through this, so that the change feed sees it.
    pub(crate) tap: TapWriter,
    /// The queue to the checker, which computes checksums.
    pub(crate) checksums: Sender<ChecksumTask>,
    pub(crate) journal: Arc<Journal>,
    /// Serialises the decisions of merges, in which the apply workers of source and target could
    /// race.
    pub(crate) merges: Arc<Mutex<()>>,
    /// The records to journal before responses and events are sent. Their effects are already in
    /// the engine, or in the batch.
    pub(crate) records: Vec<JournalRecord>,
    pub(crate) responses: Vec<PendingResponse>,
    /// The results of the regions with entries in the batch, which their workers have yet to
    /// receive.
    pub(crate) touched: Vec<ApplyResult>,
    /// See [`crate::config::MAX_DEDUP_WRITES`].
    pub(crate) dedup_capacity: usize,
    /// See [`crate::config::MAX_DEDUP_CACHE_BYTES`].
    pub(crate) dedup_cache_bytes: usize,
    /// The memory used by the deduplication tables of all regions.
    pub(crate) dedup_bytes: usize,
    /// A reusable buffer, which is empty between entries.
    pub(crate) dedup_added: dedup::Added,
    pub(crate) turns: u64,
}

impl Applier {
    pub(crate) fn new(
        shared: &Shared,
        number: usize,
        tasks: Receiver<Vec<ApplyTask>>,
        backlog: Arc<Backlog>,
    ) -> Self {
        let StoreConfig { dedup_capacity, dedup_cache_bytes, .. } = shared.config;
        Applier {
            store: shared.store,
            number,
            kv: shared.kv.clone(),
            log: shared.log.clone(),
            ranges: shared.ranges.clone(),
            routing: shared.routing.clone(),
            delegates: shared.delegates.clone(),
            tasks,
            events: shared.events.clone(),
            backlog,
            taken: 0,
            regions: IdMap::default(),
            away: IdMap::default(),
            installs: shared.snapshots.installs().clone(),
            batch: KvBatch::new(),
            tap: TapWriter::new(shared.delegates.tap().clone()),
            checksums: shared.checksums.clone(),
            journal: shared.journal.clone(),
            merges: shared.merges.clone(),
            records: Vec::new(),
            responses: Vec::new(),
            touched: Vec::new(),
            dedup_capacity,
            dedup_cache_bytes,
            dedup_bytes: 0,
            dedup_added: dedup::Added::default(),
            turns: 0,
        }
    }

    /// Applies the queued tasks. Returns whether there were any.
    ///
    /// # Errors
    /// If the disk fails, or an entry cannot be decoded. The store must then stop.
    pub fn turn(&mut self) -> Result<bool, StoreError> {
        match self.tasks.try_recv() {
            Ok(first) => self.apply_with(first).map(|()| true),
            Err(_) => Ok(false),
        }
    }

    /// Applies `first` and the tasks queued behind it.
    pub fn apply_with(&mut self, first: Vec<ApplyTask>) -> Result<(), StoreError> {
        let mut taken = 0_usize;
        let mut next = Some(first);
        while let Some(tasks) = next {
            self.prefetch(&tasks);
            for task in tasks {
                self.take(task)?;
                taken += 1;
                if taken.is_multiple_of(MAX_APPLY_TASKS_PER_TURN) {
                    self.flush()?;
                }
            }
            next = if taken < MAX_APPLY_TASKS_PER_TURN { self.tasks.try_recv().ok() } else { None };
        }
        self.flush()
    }

    /// Prefetches the state of the tasks' regions, and the first command of each task.
    fn prefetch(&self, tasks: &[ApplyTask]) {
        for task in tasks.iter().take(MAX_PREFETCHED_VISITS) {
            if let ApplyTask::Entries { entries, .. } = task
                && let Some(Entry { payload: Payload::Command(command), .. }) = entries.first()
            {
                command.prefetch(0);
            }
        }
        let visits = tasks.iter().map(ApplyTask::region);
        prefetch_regions(self.regions.len(), visits, |region| self.regions.get(region));
    }

    fn register(
        &mut self,
        region: Region,
        generation: u64,
        applied: Applied,
    ) -> Result<(), StoreError> {
        let id = region.id;
        let descriptor_index = if region.has_witness_on(self.store) {
            state::descriptor_index(&self.kv, id)?
        } else {
            LogIndex(0)
        };
        let progress = Progress {
            region,
            generation,
            applied,
            descriptor_index,
            dirty: false,
            dedup: None,
            // A new region has applied no tagged commands.
            is_dedup_empty: applied == Applied::INITIAL,
            dedup_used_in: 0,
            outcome: None,
        };
        let former = self.regions.insert(id, progress).and_then(|p| p.dedup);
        self.dedup_bytes -= former.map_or(0, |known| known.bytes());
        Ok(())
    }

    fn take(&mut self, task: ApplyTask) -> Result<(), StoreError> {
        if !matches!(task, ApplyTask::Return(_))
            && let Some(waiting) = self.away.get_mut(&task.region())
        {
            waiting.push(task);
            return Ok(());
        }
        match task {
            ApplyTask::Register { region, generation, applied } => {
                self.register(region, generation, applied)?;
            }
            ApplyTask::Leave { region, generation } => {
                let is_its = |progress: &Progress| progress.generation == generation;
                if self.regions.get(&region).is_some_and(is_its) {
                    // Nothing needs flushing: a region moves only after its worker has heard that
                    // all its entries are written.
                    let former = self.regions.remove(&region).and_then(|p| p.dedup);
                    self.dedup_bytes -= former.map_or(0, |known| known.bytes());
                }
            }
            ApplyTask::Entries { region, generation, entries, proposals } => {
                self.taken += entries.bytes();
                self.apply_entries(region, generation, entries, proposals)?;
            }
            ApplyTask::TakeSnapshot { region, generation, to, transfer } => {
                self.flush()?;
                self.take_snapshot(region, generation, to, transfer)?;
            }
            ApplyTask::Install { generation, meta, descriptor, dedup, files, .. } => {
                // Flush first, or the batch would later overwrite the snapshot's data.
                self.flush()?;
                self.begin_installing(generation, meta, descriptor, dedup, files);
            }
            // The parent's worker has seen the split, so no reader looks for this data any more. If
            // a crash interrupts the deletion, the data stays, invisible, until a region is
            // installed over it.
            ApplyTask::Clear { region, range } => {
                self.flush()?;
                self.tap.lose(&range);
                self.give(Job::Clear { region, range });
            }
            ApplyTask::CheckMerge { region, generation } => {
                self.check_merge_outcome(region, generation)?;
            }
            ApplyTask::DestroyMerged { region, generation } => {
                self.flush()?;
                self.destroy_merged(region, generation)?;
            }
            ApplyTask::Destroy { region, generation, peer, tombstone_conf_ver } => {
                self.flush()?;
                self.begin_destroying(region, generation, peer, tombstone_conf_ver);
            }
            ApplyTask::Return(returned) => self.take_back(*returned)?,
        }
        Ok(())
    }

    pub(crate) fn notify(&self, region: RegionId, outcome: Event) {
        // This fails only if the worker has stopped, and then this thread is stopping too.
        let _ = self.events[self.routing.of(region)].send(outcome);
    }

    /// Writes the batch, and the journal if regions have changed. Then sends the responses, and
    /// notifies the workers.
    fn flush(&mut self) -> Result<(), StoreError> {
        self.write_batch()?;
        if !self.records.is_empty() {
            let records = std::mem::take(&mut self.records);
            self.journal.write(&records)?;
        }
        self.finish();
        if self.dedup_bytes > self.dedup_cache_bytes {
            self.unload();
        }
        Ok(())
    }

    /// Flushes without waiting for the engine, for a batch that has no journal records. Returns
    /// false if that was not enough, and a full flush is still due.
    fn flush_quickly(&mut self) -> bool {
        self.record_applied();
        if !self.batch.is_empty() {
            let began = Instant::now();
            // Ignore an error here. The full flush will fail in the same way, and report it.
            let written = self.tap.write(&self.batch, |batch| self.kv.try_write(batch));
            if !written.is_ok_and(|is_written| is_written) {
                return false;
            }
            WRITE_SECONDS.record(began.elapsed());
            self.batch.clear();
        }
        self.finish();
        self.dedup_bytes <= self.dedup_cache_bytes
    }

    /// Sends the responses and results once everything is written.
    fn finish(&mut self) {
        assert!(self.batch.is_empty(), "a response must not precede its write");
        for response in self.responses.drain(..) {
            // A caller that has gone needs no response.
            match response {
                PendingResponse::Write(reply, result) => {
                    let _ = reply.send(result);
                }
                PendingResponse::Admin(reply, result) => {
                    let _ = reply.send(result);
                }
            }
        }
        let events = &self.events;
        let mut applied: Vec<Vec<ApplyResult>> = events.iter().map(|_| Vec::new()).collect();
        for outcome in self.touched.drain(..) {
            applied[self.routing.of(outcome.region)].push(outcome);
        }
        for (worker, applied) in events.iter().zip(applied) {
            if !applied.is_empty() {
                let _ = worker.send(Event::Applied(applied));
            }
        }
        self.backlog.done(std::mem::take(&mut self.taken), |worker| {
            let _ = events[worker].send(Event::Wake);
        });
        self.turns += 1;
    }

    /// Evicts the least recently used deduplication tables. That loses nothing, because the batch
    /// has just been written.
    fn unload(&mut self) {
        let mut loaded: Vec<&mut Progress> =
            self.regions.values_mut().filter(|progress| progress.dedup.is_some()).collect();
        loaded.sort_unstable_by_key(|progress| progress.dedup_used_in);
        for progress in loaded {
            // Evict somewhat more than necessary, so that the next turns need not evict again.
            if self.dedup_bytes <= self.dedup_cache_bytes / 4 * 3 {
                break;
            }
            self.dedup_bytes -= progress.dedup.take().map_or(0, |known| known.bytes());
        }
    }

    /// Takes a region's deduplication table, loading it from the engine if it is not in memory.
    /// Return it with `put_dedup`.
    fn take_dedup(&mut self, progress: &mut Progress) -> Result<Box<DedupTable>, StoreError> {
        progress.dedup_used_in = self.turns;
        let known = match progress.dedup.take() {
            Some(known) => {
                self.dedup_bytes -= known.bytes();
                known
            }
            None if std::mem::take(&mut progress.is_dedup_empty) => Box::default(),
            None if bug!(ForgetDedupOnRestart) => Box::default(),
            None => {
                metrics::counter!("esker_apply_dedup_loads_total").increment(1);
                Box::new(DedupTable::load(&self.kv.snapshot(), progress.region.id)?)
            }
        };
        Ok(known)
    }

    fn put_dedup(&mut self, progress: &mut Progress, known: Box<DedupTable>) {
        self.dedup_bytes += known.bytes();
        progress.dedup = Some(known);
    }

    /// Puts the applied indexes of the touched regions into the batch.
    fn record_applied(&mut self) {
        for outcome in &self.touched {
            if let Some(progress) = self.regions.get_mut(&outcome.region)
                && progress.dirty
            {
                state::put_applied(&mut self.batch, outcome.region, progress.applied);
                progress.dirty = false;
            }
        }
    }

    fn write_batch(&mut self) -> Result<(), StoreError> {
        self.record_applied();
        if !self.batch.is_empty() {
            let began = Instant::now();
            self.tap.write(&self.batch, |batch| self.kv.write(batch).map(|()| true))?;
            WRITE_SECONDS.record(began.elapsed());
            self.batch.clear();
        }
        Ok(())
    }

    fn apply_entries(
        &mut self,
        region: RegionId,
        generation: u64,
        entries: Entries,
        proposals: Vec<Proposal>,
    ) -> Result<(), StoreError> {
        // Ignore late tasks from an earlier peer of this region.
        let is_current = |progress: &Progress| progress.generation == generation;
        if !self.regions.get(&region).is_some_and(is_current) {
            return Ok(());
        }
        let Some(mut progress) = self.regions.remove(&region) else { return Ok(()) };
        let mut outcome = ApplyResult {
            region,
            generation,
            applied: progress.applied,
            effects: Vec::new(),
            written_bytes: 0,
            written_keys: 0,
            min_horizon: LogIndex(0),
        };
        let mut proposals = proposals.into_iter().peekable();
        for entry in &entries {
            assert_eq!(
                entry.index,
                progress.applied.index.next(),
                "region {region} must apply its entries one after another"
            );
            debug_assert!(
                proposals.peek().is_none_or(|next| next.index >= entry.index),
                "proposals come in the order of their entries"
            );
            let waiters =
                proposals.next_if(|proposal| proposal.index == entry.index).map(|p| p.waiters);
            let at = Applied { index: entry.index, term: entry.term };
            match &entry.payload {
                Payload::Noop => {}
                _ if entry.index <= progress.descriptor_index => {}
                Payload::Command(command) => {
                    self.apply_command(&mut progress, at, command, waiters, &mut outcome)?;
                }
                Payload::Change(change) => {
                    self.apply_change(
                        &mut progress,
                        at,
                        ConfChange::clone(change),
                        waiters,
                        &mut outcome,
                    )?;
                }
            }
            progress.applied = at;
            progress.dirty = true;
            outcome.applied = at;
            if self.batch.bytes() >= APPLY_BATCH_BYTES {
                self.write_batch_with(&mut progress)?;
            }
        }
        let earlier = progress.outcome.filter(|(turn, _)| *turn == self.turns).map(|(_, at)| at);
        progress.outcome = Some((self.turns, earlier.unwrap_or(self.touched.len())));
        self.regions.insert(region, progress);
        match earlier.and_then(|at| self.touched.get_mut(at)) {
            Some(earlier) => {
                earlier.applied = outcome.applied;
                earlier.effects.append(&mut outcome.effects);
                earlier.written_bytes += outcome.written_bytes;
                earlier.written_keys += outcome.written_keys;
                earlier.min_horizon = earlier.min_horizon.max(outcome.min_horizon);
            }
            None => self.touched.push(outcome),
        }
        Ok(())
    }

    fn apply_command(
        &mut self,
        progress: &mut Progress,
        at: Applied,
        command: &Bytes,
        waiters: Option<Waiters>,
        outcome: &mut ApplyResult,
    ) -> Result<(), StoreError> {
        // A witness keeps only the log. It applies no data, and nothing that is derived from data.
        let is_witness = progress.region.has_witness_on(self.store);
        if let Some(plain) = PlainWrite::of(command) {
            if is_witness {
                return Ok(());
            }
            let (epoch, now_s) = (plain.epoch, plain.now_s);
            let (mutations, tagged) = (plain.mutations(), plain.tagged());
            let write = WriteReader { epoch, now_s, mutations, tagged };
            return self.apply_write(progress, at, write, waiters, outcome);
        }
        let Command { epoch, body } = decode(progress.region.id, at, command.clone())?;
        match body {
            Body::Write(_) | Body::Checksum if is_witness => Ok(()),
            Body::Write(Write { mutations, tagged, now_s }) => {
                let (mutations, tagged) = (mutations.iter().map(Into::into), tagged.into_iter());
                let write = WriteReader { epoch, now_s, mutations, tagged };
                self.apply_write(progress, at, write, waiters, outcome)
            }
            admin => self.apply_admin(progress, at, epoch, admin, waiters, outcome),
        }
    }

    /// Writes the batch, including the region's applied index, partway through the region's
    /// entries.
    pub(crate) fn write_batch_with(&mut self, progress: &mut Progress) -> Result<(), StoreError> {
        if progress.dirty {
            state::put_applied(&mut self.batch, progress.region.id, progress.applied);
            progress.dirty = false;
        }
        self.write_batch()
    }

    /// Reapplies entries that were applied before a crash, and returns their effects on region
    /// metadata. No caller waits for them, and they are already in the journal.
    pub(crate) fn replay(
        &mut self,
        region: &Region,
        applied: Applied,
        entries: Entries,
    ) -> Result<Vec<Effect>, StoreError> {
        let id = region.id;
        self.take(ApplyTask::Register { region: region.clone(), generation: 0, applied })?;
        self.apply_entries(id, 0, entries, Vec::new())?;
        self.write_batch()?;
        self.records.clear();
        Ok(self.touched.drain(..).flat_map(|outcome| outcome.effects).collect())
    }

    fn take_snapshot(
        &mut self,
        region: RegionId,
        generation: u64,
        to: PeerId,
        transfer: Arc<TransferState>,
    ) -> Result<(), StoreError> {
        let Some(progress) = self.regions.get(&region).filter(|p| p.generation == generation)
        else {
            return Ok(());
        };
        let view = self.kv.snapshot();
        let is_bare = progress.region.peer(to).is_some_and(|peer| peer.witness);
        let data = if is_bare {
            dedup::witness_snapshot(&progress.region, progress.applied.index)
        } else {
            dedup::snapshot_data(&view, &progress.region)?
        };
        let meta = SnapshotMeta {
            index: progress.applied.index,
            term: progress.applied.term,
            configuration: configuration(&progress.region),
        };
        let data = data.encode_to_vec().into();
        if !is_bare {
            let (start, end) = bounds(&progress.region.range);
            transfer.expect(self.kv.approximate_size(start, end)?);
        }
        let descriptor = progress.region.clone();
        let mut taken = RegionSnapshotSource::new(descriptor, meta, data, view, transfer);
        if is_bare {
            taken.leave_out_pairs();
        }
        self.notify(
            region,
            Event::SnapshotTaken { region, generation, to, taken: Box::new(taken) },
        );
        Ok(())
    }
}

fn decode(region: RegionId, at: Applied, command: Bytes) -> Result<Command, StoreError> {
    let what = || format!("entry {} of region {region}", at.index);
    Command::decode(command).map_err(|error| match error {
        CommandError::Format { found, known } => StoreError::Format { what: what(), found, known },
        error => StoreError::Corrupt { what: what(), why: error.to_string() },
    })
}

/// The queues of a store's apply workers, indexed by worker number.
pub(crate) struct ApplyQueues {
    senders: Vec<WorkerSender<Vec<ApplyTask>>>,
    backlogs: Vec<Arc<Backlog>>,
}

impl ApplyQueues {
    pub fn new(senders: Vec<WorkerSender<Vec<ApplyTask>>>, limit: usize, workers: usize) -> Self {
        let backlogs = senders.iter().map(|_| Arc::new(Backlog::new(limit, workers))).collect();
        ApplyQueues { senders, backlogs }
    }

    /// The task queue of each apply worker.
    pub fn senders(&self) -> &[WorkerSender<Vec<ApplyTask>>] {
        &self.senders
    }

    /// The backlog of each apply worker.
    pub fn backlogs(&self) -> &[Arc<Backlog>] {
        &self.backlogs
    }
}
