//! Admin entries and tasks, which change a region itself rather than its data. Each is synced to
//! the [journal](crate::store::journal) before anything acts on it. So a crash can undo data, which
//! the log restores, but never a region's metadata. Splits are applied in [`crate::split`], merges
//! in [`crate::merge`].

use esker_model::{Epoch, PeerChange, Region, RegionId};
use esker_raft::{ConfChange, PeerId, SnapshotMeta};
use esker_rpc::proto::esker::command::RegionSnapshot as SnapshotData;

use super::{Applier, PendingResponse, Progress};
use crate::command::{Body, Command};
use crate::consistency::ChecksumTask;
use crate::error::{RequestError, StoreError};
use crate::message::{AdminResult, ApplyResult, Effect, Event, Returned, Waiters};
use crate::region;
use crate::snapshot::ReceivedSnapshot;
use crate::snapshot::installer::{Destroy, Install, Job};
use crate::state::{self, Applied, RegionState};
use crate::store::journal::JournalRecord;

impl Applier {
    pub(crate) fn respond_admin(
        &mut self,
        waiters: Option<Waiters>,
        result: Result<AdminResult, RequestError>,
    ) {
        if let Some(Waiters::Admin(reply)) = waiters {
            self.responses.push(PendingResponse::Admin(reply, result));
        }
    }

    pub(crate) fn apply_admin(
        &mut self,
        progress: &mut Progress,
        at: Applied,
        epoch: Epoch,
        admin: Body,
        waiters: Option<Waiters>,
        outcome: &mut ApplyResult,
    ) -> Result<(), StoreError> {
        let id = progress.region.id;
        match admin {
            Body::Split(split) => self.apply_split(progress, at, epoch, &split, waiters, outcome),
            Body::Compact { index, term } => {
                outcome.effects.push(Effect::MayTruncate { index, term });
                Ok(())
            }
            Body::Checksum => self.ask_for_checksum(progress, at),
            Body::Merge(step) => self.apply_merge(progress, at, epoch, step, waiters, outcome),
            Body::ChangePeers(_) | Body::Write(_) => Err(StoreError::Corrupt {
                what: format!("entry {} of region {id}", at.index),
                why: "its command is not valid for an entry of its kind".into(),
            }),
        }
    }

    /// Gives the checker a view of the region as of this entry.
    fn ask_for_checksum(&mut self, progress: &mut Progress, at: Applied) -> Result<(), StoreError> {
        // Write the batch first. Otherwise the view would lack the batched entries, which differ
        // from store to store.
        self.write_batch_with(progress)?;
        let task = ChecksumTask {
            region: progress.region.clone(),
            generation: progress.generation,
            index: at.index,
            view: self.kv.snapshot(),
        };
        // If the checker's queue is full, this replica counts as one that did not respond.
        let _ = self.checksums.try_send(task);
        Ok(())
    }

    pub(crate) fn apply_change(
        &mut self,
        progress: &mut Progress,
        at: Applied,
        change: ConfChange,
        waiters: Option<Waiters>,
        outcome: &mut ApplyResult,
    ) -> Result<(), StoreError> {
        let is_over = self.is_over(progress)?;
        let next = if change.steps.is_empty() {
            let left = region::left_joint(&progress.region);
            (left.epoch != progress.region.epoch).then_some(left)
        } else {
            let wished = decode_change(progress.region.id, at, &change)?;
            match wished {
                (epoch, changes) if epoch == progress.region.epoch => {
                    region::changed(&progress.region, &changes).ok()
                }
                _ => None,
            }
        };
        let Some(next) = next.filter(|_| !is_over) else {
            let error = RequestError::epoch_not_match(&progress.region);
            self.respond_admin(waiters, Err(error));
            outcome.effects.push(Effect::ChangeRefused { change });
            return Ok(());
        };
        state::put_region(&mut self.batch, next.id, &RegionState::Normal(next.clone()));
        self.journal_entry(progress, at)?;
        progress.region = next.clone();
        self.respond_admin(waiters, Ok(AdminResult { regions: vec![next.clone()] }));
        outcome.effects.push(Effect::Changed { change, descriptor: next });
        Ok(())
    }

    /// Writes the batch with this entry's applied index, and queues a journal record. The record is
    /// synced before anyone learns of the entry.
    pub(crate) fn journal_entry(
        &mut self,
        progress: &mut Progress,
        at: Applied,
    ) -> Result<(), StoreError> {
        progress.applied = at;
        progress.dirty = true;
        self.write_batch_with(progress)?;
        self.records.push(JournalRecord::Committed { region: progress.region.id, index: at.index });
        Ok(())
    }

    /// Hands a region to the installer, which replaces its data by a snapshot. Everything applied
    /// here must already be written.
    pub(crate) fn begin_installing(
        &mut self,
        generation: u64,
        meta: SnapshotMeta,
        descriptor: Region,
        dedup: Box<SnapshotData>,
        files: ReceivedSnapshot,
    ) {
        let region = descriptor.id;
        let is_current = |progress: &Progress| progress.generation == generation;
        if !self.regions.get(&region).is_some_and(is_current) {
            files.discard();
            return;
        }
        let Some(before) = self.hand_over(region) else { return };
        self.tap.lose(&descriptor.range);
        let (applier, before) = (self.number, before.region);
        let install = Install { applier, generation, before, meta, descriptor, dedup, files };
        self.give(Job::Install(Box::new(install)));
    }

    /// Hands a region to the installer, which deletes its data because its peer is leaving the
    /// store.
    pub(crate) fn begin_destroying(
        &mut self,
        region: RegionId,
        generation: u64,
        peer: PeerId,
        tombstone_conf_ver: u64,
    ) {
        let Some(Progress { region: last, generation: present, applied, .. }) =
            self.hand_over(region)
        else {
            panic!("region {region} is destroyed but was never registered");
        };
        assert_eq!(present, generation, "region {region} is destroyed by the peer that is there");
        let applier = self.number;
        let destroy = Destroy { applier, generation, peer, tombstone_conf_ver, last, applied };
        self.give(Job::Destroy(Box::new(destroy)));
    }

    /// Takes a region out of this apply worker. Its tasks are queued until the installer returns
    /// it.
    fn hand_over(&mut self, region: RegionId) -> Option<Progress> {
        let mut progress = self.regions.remove(&region)?;
        self.dedup_bytes -= progress.dedup.take().map_or(0, |known| known.bytes());
        self.away.insert(region, Vec::new());
        if progress.region.is_initialized() {
            self.tap.lose(&progress.region.range);
        }
        Some(progress)
    }

    pub(crate) fn give(&self, job: Job) {
        // This fails only while the store is shutting down.
        let _ = self.installs.send(job);
    }

    /// Takes a region back from the installer, and runs the tasks that were queued for it
    /// meanwhile.
    pub(crate) fn take_back(&mut self, returned: Returned) -> Result<(), StoreError> {
        let region = returned.region();
        let waiting = self.away.remove(&region).unwrap_or_default();
        match returned {
            Returned::Installed { generation, descriptor, meta, merged_sources } => {
                let applied = Applied { index: meta.index, term: meta.term };
                self.register(descriptor.clone(), generation, applied)?;
                let outcome =
                    Event::Installed { region, generation, descriptor, meta, merged_sources };
                self.notify(region, outcome);
            }
            Returned::Destroyed { region, generation } => {
                self.notify(region, Event::Destroyed { region, generation });
            }
        }
        for task in waiting {
            self.take(task)?;
        }
        Ok(())
    }
}

fn decode_change(
    region: RegionId,
    at: Applied,
    change: &ConfChange,
) -> Result<(Epoch, Vec<PeerChange>), StoreError> {
    let Command { epoch, body } = super::decode(region, at, change.context.clone())?;
    match body {
        Body::ChangePeers(changes) => Ok((epoch, changes)),
        _ => Err(StoreError::Corrupt {
            what: format!("entry {} of region {region}", at.index),
            why: "its change of members is unreadable".into(),
        }),
    }
}
