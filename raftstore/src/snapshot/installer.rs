//! The installer: replaces regions' data by snapshots, and deletes the data of removed replicas.
//!
//! Both may take long: files are ingested and deleted, memtables are flushed for them, and each
//! step is journalled first. So an apply worker writes what it has for such a region, hands the
//! region to the installer, and continues with its other regions. It queues the region's further
//! tasks, in order, until the region is returned.
//!
//! Nothing else touches the affected keys, because the store's [`RangeIndex`] reserves them for the
//! region until its worker has heard that the job is done. The inputs are the apply workers'
//! [`Job`]s, and the outputs are the regions that are returned to them.

use std::sync::Arc;

use crossbeam_channel::Receiver;
use esker_engine::KvEngine;
use esker_model::{KeyRange, Region, RegionId, StoreId};
use esker_raft::{PeerId, SnapshotMeta};
use esker_rpc::proto::esker::command::RegionSnapshot as SnapshotData;
use parking_lot::Mutex;
use prost::Message as _;

use crate::error::StoreError;
use crate::message::{ApplyTask, Event, Returned};
use crate::snapshot::ReceivedSnapshot;
use crate::snapshot::installation::{Installation, clear_range, write_tombstone};
use crate::state::{self, Applied, RegionState};
use crate::store::journal::{Journal, JournalRecord};
use crate::store::shared::Shared;
use crate::worker::range_index::RangeIndex;
use crate::worker::routing::WorkerRouting;
use crate::worker::wakeup::WorkerSender;

/// A job that an apply worker hands to the installer.
#[derive(Debug)]
pub(crate) enum Job {
    Install(Box<Install>),
    Destroy(Box<Destroy>),
    /// Deletes the data of a range that a split of the region left unowned, and flushes. The region
    /// itself keeps running.
    Clear {
        region: RegionId,
        range: KeyRange,
    },
    /// The store is stopping.
    Stop,
}

/// The job of installing a snapshot.
#[derive(Debug)]
pub(crate) struct Install {
    /// The apply worker that owns the region.
    pub applier: usize,
    pub generation: u64,
    /// The region before the snapshot. It is uninitialized if it had no data.
    pub before: Region,
    pub meta: SnapshotMeta,
    pub descriptor: Region,
    /// The tagged commands in the region's deduplication table.
    pub dedup: Box<SnapshotData>,
    pub files: ReceivedSnapshot,
}

/// The job of removing a peer and its data.
#[derive(Debug)]
pub(crate) struct Destroy {
    pub applier: usize,
    pub generation: u64,
    pub peer: PeerId,
    /// The tombstone refuses messages up to and including this membership version.
    pub tombstone_conf_ver: u64,
    /// The region's last descriptor.
    pub last: Region,
    pub applied: Applied,
}

/// Runs the apply workers' jobs, one at a time.
pub struct Installer {
    store: StoreId,
    kv: KvEngine,
    journal: Arc<Journal>,
    ranges: Arc<RangeIndex>,
    routing: Arc<WorkerRouting>,
    merges: Arc<Mutex<()>>,
    jobs: Receiver<Job>,
    appliers: Vec<WorkerSender<Vec<ApplyTask>>>,
    events: Vec<WorkerSender<Event>>,
}

impl Installer {
    pub(crate) fn new(shared: &Shared, jobs: Receiver<Job>) -> Installer {
        Installer {
            store: shared.store,
            kv: shared.kv.clone(),
            journal: shared.journal.clone(),
            ranges: shared.ranges.clone(),
            routing: shared.routing.clone(),
            merges: shared.merges.clone(),
            jobs,
            appliers: shared.apply.senders().to_vec(),
            events: shared.events.clone(),
        }
    }

    /// Runs the next job. Returns whether there was one.
    ///
    /// # Errors
    /// If the disk fails, or the regions contradict each other. The store must then stop.
    pub fn turn(&mut self) -> Result<bool, StoreError> {
        match self.jobs.try_recv() {
            Ok(job) => self.carry_out(job),
            Err(_) => Ok(false),
        }
    }

    /// Waits for the next job, and runs it. Returns false once no more jobs can come.
    pub(crate) fn wait(&self) -> Result<bool, StoreError> {
        match self.jobs.recv() {
            Ok(job) => self.carry_out(job),
            Err(_) => Ok(false),
        }
    }

    fn carry_out(&self, job: Job) -> Result<bool, StoreError> {
        match job {
            Job::Install(install) => self.install(*install)?,
            Job::Destroy(destroy) => self.destroy(*destroy)?,
            Job::Clear { region, range } => {
                clear_range(&self.kv, &range)?;
                // The split must be durable before another region takes the range. A replay of the
                // split would not know of a later peer that existed only in memory, and would
                // create the child.
                self.kv.persist()?;
                self.notify(region, Event::Cleared { range });
            }
            Job::Stop => return Ok(false),
        }
        Ok(true)
    }

    fn notify(&self, region: RegionId, event: Event) {
        // This fails only if the worker has stopped, and then the installer is stopping too.
        let _ = self.events[self.routing.of(region)].send(event);
    }

    /// Returns a region to its apply worker, which notifies the region's worker and resumes its
    /// tasks.
    fn give_back(&self, applier: usize, returned: Returned) {
        let _ = self.appliers[applier].send(vec![ApplyTask::Return(Box::new(returned))]);
    }

    fn install(&self, install: Install) -> Result<(), StoreError> {
        let Install { applier, generation, before, meta, descriptor, dedup, files } = install;
        let region = descriptor.id;
        // The region's worker has allowed no new reads since it submitted the job.
        let unread_since = self.kv.sequence();
        self.require_durable_splits(&before)?;
        // Take the merge lock only if the snapshot absorbs a region, so that others do not wait
        // needlessly.
        let displaced = self.ranges.displaced_by(region);
        let _alone = (!displaced.is_empty()).then(|| self.merges.lock());
        self.require_merging_into(region, displaced)?;
        let applied = Applied { index: meta.index, term: meta.term };
        let intent = self.journal.intend(JournalRecord::Installing {
            region: descriptor.clone(),
            applied,
            files: files.record(),
            dedup: dedup.encode_to_vec().into(),
        })?;
        let snapshot =
            Installation { descriptor: &descriptor, applied, dedup: &dedup, files: &files };
        let before = Some(&before).filter(|before| before.is_initialized());
        let merged_sources = snapshot.carry_out(&self.kv, self.store, before, unread_since)?;
        self.journal.done(intent, Some(files));
        let returned = Returned::Installed { generation, descriptor, meta, merged_sources };
        self.give_back(applier, returned);
        Ok(())
    }

    fn destroy(&self, destroy: Destroy) -> Result<(), StoreError> {
        let Destroy { applier, generation, peer, tombstone_conf_ver, mut last, applied } = destroy;
        let region = last.id;
        // New readers already see that the region has left.
        let unread_since = self.kv.sequence();
        // Flush before taking the lock. The flush may take long, and apply workers that merge
        // regions wait for the lock.
        self.require_durable_splits(&last)?;
        let _alone = self.merges.lock();
        // A neighbour may have taken the region over meanwhile, and then owns the data.
        let range = match state::region_state(&self.kv, region)? {
            Some(RegionState::Tombstone { .. }) => Region::uninitialized(region),
            _ => last.clone(),
        };
        // The region continues without this peer.
        last.peers.retain(|member| member.id != peer);
        if last.epoch.conf_ver < tombstone_conf_ver {
            // The removal was reported by other stores, so the members at that version are unknown
            // here.
            last.epoch.conf_ver = tombstone_conf_ver;
            last.peers.clear();
        }
        // Journal the removal before deleting anything, because a crash does not bring files back.
        let (ranged, tombstone) = (range.clone(), last.clone());
        let record = JournalRecord::Removed { region: ranged, peer, tombstone, applied };
        let intent = self.journal.intend(record)?;
        write_tombstone(&self.kv, &range, peer, last, applied, unread_since)?;
        self.journal.done(intent, None);
        self.give_back(applier, Returned::Destroyed { region, generation });
        Ok(())
    }

    /// Makes a region's splits durable in the key-value engine before its log is deleted. The
    /// regions that were split off it start with data that only this log could restore.
    fn require_durable_splits(&self, region: &Region) -> Result<(), StoreError> {
        let durable = match state::durable_region_state(&self.kv, region.id)? {
            Some(RegionState::Normal(durable)) => durable.epoch.version,
            Some(RegionState::Tombstone { .. }) | None => 0,
        };
        if durable != region.epoch.version && region.is_initialized() {
            self.kv.persist()?;
        }
        Ok(())
    }

    /// Checks that the regions displaced by a snapshot of `target` are still waiting to be merged
    /// into it, because their data is about to be deleted.
    fn require_merging_into(
        &self,
        target: RegionId,
        displaced: Vec<RegionId>,
    ) -> Result<(), StoreError> {
        for source in displaced {
            // The entries before the snapshot may already have merged it.
            let is_here =
                matches!(state::region_state(&self.kv, source)?, Some(RegionState::Normal(_)));
            if is_here && state::merge(&self.kv, source)?.is_none_or(|merge| merge.into != target) {
                return Err(StoreError::Corrupt {
                    what: format!("region {source}"),
                    why: format!(
                        "it still exists, but a snapshot of region {target} covers its keys"
                    ),
                });
            }
        }
        Ok(())
    }
}
