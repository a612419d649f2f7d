//! The conversion of a store's engines from format 1, which the first release wrote.
//!
//! The inputs are the old log, and a copy of the key-value engine. The outputs are that copy,
//! converted, and a new log. The caller discards both after an error, so no step here has to
//! survive a crash.
//!
//! Every replica keeps its term, its vote and its entries, whether they are applied, committed or
//! neither. An entry is converted without regard to the replica's state, so all replicas convert it alike.
//!
//! | what | conversion |
//! |---|---|
//! | descriptors, applied indexes, Raft states, entries | their present encoding |
//! | an unfinished snapshot installation | is finished |
//! | raw keys in `lock` and `write`, and commands on them | move to [`Cf::RawLock`] and [`Cf::RawWrite`] |

mod format1;

use std::path::Path;

use esker_engine::{Cf, EngineError, Engines, KvBatch, KvEngine, LogBatch, LogEngine};
use esker_model::{Region, RegionId, StoreId};
use esker_raft::{LogIndex, PeerId};

use self::format1::{OldRegion, RAW_FAMILIES};
use crate::error::StoreError;
use crate::snapshot::ReceivedSnapshot;
use crate::state::{self, Applied, RaftState, RegionState};

/// The approximate size of each batch that is read or written.
const MAX_BATCH_BYTES: usize = 4 << 20;

/// The progress of a conversion.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Progress {
    /// The total number of replicas and tombstones.
    pub regions: usize,
    /// How many of them have been converted.
    pub regions_done: usize,
    /// The number of converted log entries.
    pub entries: u64,
    /// How many of those entries the key-value engine had not applied.
    pub unapplied_entries: u64,
    /// The number of raw keys moved out of the column families `lock` and `write`.
    pub moved_keys: u64,
}

/// Why a conversion did not finish.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConversionError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("it was interrupted")]
    Cancelled,
}

impl From<EngineError> for ConversionError {
    fn from(error: EngineError) -> Self {
        ConversionError::Store(error.into())
    }
}

/// Converts `staged.kv` in place, and fills `staged.log` from `old_log`. `snapshots` has the files
/// of unfinished installations. `report` is called after each batch, and returns whether to
/// continue.
///
/// # Errors
/// When the disk fails, a record cannot be read, or `report` returns `false`.
pub fn convert(
    store: StoreId,
    old_log: &LogEngine,
    staged: &Engines,
    snapshots: &Path,
    report: &mut dyn FnMut(&Progress) -> bool,
) -> Result<Progress, ConversionError> {
    let regions = format1::regions(&staged.kv)?;
    let mut conversion = Conversion {
        store,
        old_log,
        kv: &staged.kv,
        log: &staged.log,
        log_batch: LogBatch::new(),
        progress: Progress { regions: regions.len(), ..Progress::default() },
        report,
    };
    let mut states = format1::raft_states(old_log)?;
    for (id, region) in regions {
        let raft = states.remove(&id);
        match region {
            OldRegion::Normal(region) => {
                let applied = format1::applied(&staged.kv, id)?;
                conversion.replica(region, applied, raft)?;
            }
            OldRegion::Installing { region, applied, files } => {
                install(&staged.kv, &region, &ReceivedSnapshot::from_record(snapshots, &files)?)?;
                conversion.replica(region, applied, raft)?;
            }
            OldRegion::Tombstone { region, applied } => {
                conversion.tombstone(region, applied, raft)?
            }
        }
        conversion.progress.regions_done += 1;
        conversion.checkpoint()?;
    }
    for (id, raft) in states {
        conversion.promise(id, &raft);
    }
    staged.log.write(&conversion.log_batch)?;
    for (from, to) in RAW_FAMILIES {
        conversion.move_family(from, to)?;
    }
    Ok(conversion.progress)
}

/// Replaces the region's data by a snapshot's, regardless of where the first attempt was
/// interrupted.
fn install(kv: &KvEngine, region: &Region, files: &ReceivedSnapshot) -> Result<(), StoreError> {
    files.require(kv)?;
    let (start, end) = state::bounds(&region.range);
    let mut batch = KvBatch::new();
    for cf in Cf::DATA {
        batch.delete_range(cf, start, end);
    }
    kv.write(&batch)?;
    Ok(kv.ingest(files.files())?)
}

struct Conversion<'a> {
    store: StoreId,
    old_log: &'a LogEngine,
    kv: &'a KvEngine,
    log: &'a LogEngine,
    /// One batch serves many regions, because each write costs an fsync.
    log_batch: LogBatch,
    progress: Progress,
    report: &'a mut dyn FnMut(&Progress) -> bool,
}

impl Conversion<'_> {
    /// Writes the log's batch if it is full, and reports the progress.
    fn checkpoint(&mut self) -> Result<(), ConversionError> {
        if self.log_batch.bytes() >= MAX_BATCH_BYTES {
            self.log.write(&self.log_batch)?;
            self.log_batch.clear();
        }
        if (self.report)(&self.progress) { Ok(()) } else { Err(ConversionError::Cancelled) }
    }

    fn replica(
        &mut self,
        region: Region,
        applied: Applied,
        raft: Option<RaftState>,
    ) -> Result<(), ConversionError> {
        let id = region.id;
        let mut log_has_applied = false;
        // A region without a peer here has applied its own removal. The next start deletes its
        // data.
        if let Some((me, raft)) = region.peer_on(self.store).zip(raft) {
            log_has_applied = self.copy_log(id, &RaftState { peer: me.id, ..raft }, applied)?;
        }
        let mut batch = KvBatch::new();
        state::put_region(&mut batch, id, &RegionState::Normal(region));
        if log_has_applied || applied == Applied::INITIAL {
            state::put_applied(&mut batch, id, applied);
        } else {
            // The crash came between a snapshot's installation and the log's record of it. Format 1
            // did not note installations, and without the record the start would find a log that
            // lost entries.
            state::put_installed(&mut batch, id, applied);
        }
        Ok(self.kv.write(&batch)?)
    }

    /// Copies a region's log. Returns whether it contains the applied entry, or begins just after
    /// it.
    fn copy_log(
        &mut self,
        id: RegionId,
        raft: &RaftState,
        applied: Applied,
    ) -> Result<bool, ConversionError> {
        self.log_batch.put_state(id.0, &raft.encode());
        let mut has_applied = raft.truncated == (applied.index, applied.term);
        let (mut next, end) = (raft.truncated.0.0 + 1, raft.last.0 + 1);
        while next < end {
            for (index, stored) in self.old_log.entries(id.0, next, end, MAX_BATCH_BYTES)? {
                let entry = format1::entry(id, LogIndex(index), stored)?;
                self.log_batch.append_with(id.0, index, |out| {
                    state::encode_entry(&entry, raft.hard_state.commit, out);
                });
                has_applied |= (entry.index, entry.term) == (applied.index, applied.term);
                self.progress.entries += 1;
                self.progress.unapplied_entries += u64::from(entry.index > applied.index);
                next = index + 1;
            }
            self.checkpoint()?;
        }
        Ok(has_applied)
    }

    /// Converts a tombstone. Format 1 did not record which peer was removed, so the tombstone keeps
    /// that peer out by its epoch alone.
    fn tombstone(
        &mut self,
        mut region: Region,
        applied: Applied,
        raft: Option<RaftState>,
    ) -> Result<(), ConversionError> {
        let id = region.id;
        // Format 1 refused messages of the tombstone's own epoch, which are admitted now. So raise
        // the epoch if the removed peer may still have been a member at it.
        if region.peers.is_empty() || region.peer_on(self.store).is_some() {
            region.epoch.conf_ver += 1;
        }
        // A state without entries belongs to a later peer, which has no data yet.
        if let Some(raft) = raft.filter(|raft| raft.last == LogIndex(0)) {
            self.promise(id, &raft);
        }
        let mut batch = KvBatch::new();
        let tombstone = RegionState::Tombstone { region, peer: PeerId(0), applied };
        state::put_region(&mut batch, id, &tombstone);
        Ok(self.kv.write(&batch)?)
    }

    /// Keeps the term and the vote of a peer that has no data yet.
    fn promise(&mut self, id: RegionId, raft: &RaftState) {
        // The peer's id is unknown. The lowest id binds every future peer, and outlives a tombstone
        // of peer 0.
        let mut promise = RaftState::empty(PeerId(1));
        promise.hard_state.term = raft.hard_state.term;
        promise.hard_state.vote = raft.hard_state.vote;
        self.log_batch.put_state(id.0, &promise.encode());
    }

    fn move_family(&mut self, from: Cf, to: Cf) -> Result<(), ConversionError> {
        let moved_before = self.progress.moved_keys;
        let mut batch = KvBatch::new();
        let mut pairs = self.kv.snapshot().iter_uncached(from, b"", None);
        pairs.seek_to_first();
        while pairs.valid()? {
            batch.put(to, pairs.key(), pairs.value());
            self.progress.moved_keys += 1;
            if batch.bytes() >= MAX_BATCH_BYTES {
                self.kv.write(&batch)?;
                batch.clear();
                self.checkpoint()?;
            }
            pairs.next();
        }
        // Drop the iterator, whose snapshot would keep the old pairs through the compaction.
        drop(pairs);
        if self.progress.moved_keys > moved_before {
            batch.delete_range(from, b"", None);
            self.kv.write(&batch)?;
            // Compact now, so that transactions do not have to skip the deleted pairs.
            self.kv.compact(from, b"", None)?;
        }
        Ok(())
    }
}
