//! The installer: it replaces regions' data by snapshots, and deletes the data of removed replicas.
//!
//! Both may take long: files are taken in and deleted, memtables are flushed for them, and each
//! step is noted durably before. So an apply worker passes such a region to the installer, after it
//! has written what it had of it, and goes on with its other regions. What comes for the region
//! meanwhile waits there, in its order, until the region is back.
//!
//! Nobody else touches the keys in question: the store's [`RangeIndex`] keep them for the region until its
//! worker has heard that all is done. In: [`Job`]s of the apply workers. Out: the regions, back to them.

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

/// What an apply worker leaves to the installer.
#[derive(Debug)]
pub(crate) enum Job {
    Install(Box<Install>),
    Destroy(Box<Destroy>),
    /// Removes what a split of the region left to no region of the store, and flushes. The region itself goes on.
    Clear {
        region: RegionId,
        range: KeyRange,
    },
    /// The store ends.
    Stop,
}

/// A snapshot for a region.
#[derive(Debug)]
pub(crate) struct Install {
    /// The apply worker that has the region.
    pub applier: usize,
    pub generation: u64,
    /// The region as it was, without a range where it had no data.
    pub before: Region,
    pub meta: SnapshotMeta,
    pub descriptor: Region,
    /// The tagged commands in the region's deduplication table.
    pub dedup: Box<SnapshotData>,
    pub files: ReceivedSnapshot,
}

/// A region whose peer leaves.
#[derive(Debug)]
pub(crate) struct Destroy {
    pub applier: usize,
    pub generation: u64,
    pub peer: PeerId,
    /// The tombstone refuses messages of this membership and all before it.
    pub tombstone_conf_ver: u64,
    /// The region as it was last.
    pub last: Region,
    pub applied: Applied,
}

/// See the module.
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

    /// Does what comes next. Returns whether there was anything.
    ///
    /// # Errors
    /// When the disk fails, or the regions contradict each other: the store must stop.
    pub fn turn(&mut self) -> Result<bool, StoreError> {
        match self.jobs.try_recv() {
            Ok(job) => self.carry_out(job),
            Err(_) => Ok(false),
        }
    }

    /// The same when there is something. Returns whether more can come.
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
                // The split must be durable before another region takes the range. Its replay would not know of a
                // later peer that was only in memory, and would create the child.
                self.kv.persist()?;
                self.notify(region, Event::Cleared { range });
            }
            Job::Stop => return Ok(false),
        }
        Ok(true)
    }

    fn notify(&self, region: RegionId, event: Event) {
        // A worker that is gone is stopping, and so is this one.
        let _ = self.events[self.routing.of(region)].send(event);
    }

    /// The region's apply worker tells its worker, and goes on with the region.
    fn give_back(&self, applier: usize, returned: Returned) {
        let _ = self.appliers[applier].send(vec![ApplyTask::Return(Box::new(returned))]);
    }

    fn install(&self, install: Install) -> Result<(), StoreError> {
        let Install { applier, generation, before, meta, descriptor, dedup, files } = install;
        let region = descriptor.id;
        // The region's worker lets nobody begin to read here since it gave the order.
        let unread_since = self.kv.sequence();
        self.require_durable_splits(&before)?;
        // Others need not wait where no region is about to be taken over.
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
        // Its readers see that it has left.
        let unread_since = self.kv.sequence();
        // This may take long, and apply workers wait where regions are merged meanwhile.
        self.require_durable_splits(&last)?;
        let _alone = self.merges.lock();
        // A neighbour may have taken the region over meanwhile. Then the data is the neighbour's.
        let range = match state::region_state(&self.kv, region)? {
            Some(RegionState::Tombstone { .. }) => Region::uninitialized(region),
            _ => last.clone(),
        };
        // The region goes on without it.
        last.peers.retain(|member| member.id != peer);
        if last.epoch.conf_ver < tombstone_conf_ver {
            // Others said so; which members there were then is not known here.
            last.epoch.conf_ver = tombstone_conf_ver;
            last.peers.clear();
        }
        // Before anything is removed: a crash does not bring files back.
        let (ranged, tombstone) = (range.clone(), last.clone());
        let record = JournalRecord::Removed { region: ranged, peer, tombstone, applied };
        let intent = self.journal.intend(record)?;
        write_tombstone(&self.kv, &range, peer, last, applied, unread_since)?;
        self.journal.done(intent, None);
        self.give_back(applier, Returned::Destroyed { region, generation });
        Ok(())
    }

    /// A region's log is about to go. The regions that were split off it begin with data that came
    /// from there, so the splits must be durable in the key-value engine.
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

    /// Regions that were displaced by a snapshot of this one must still wait to be merged into it,
    /// because their data goes.
    fn require_merging_into(
        &self,
        target: RegionId,
        displaced: Vec<RegionId>,
    ) -> Result<(), StoreError> {
        for source in displaced {
            // The entries before the snapshot may have taken it over already.
            let is_here =
                matches!(state::region_state(&self.kv, source)?, Some(RegionState::Normal(_)));
            if is_here && state::merge(&self.kv, source)?.is_none_or(|merge| merge.into != target) {
                return Err(StoreError::Corrupt {
                    what: format!("region {source}"),
                    why: format!("it goes on, and a snapshot of region {target} has its keys"),
                });
            }
        }
        Ok(())
    }
}
