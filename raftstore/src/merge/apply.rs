//! Applies the merge entries in the logs of both regions: see [`crate::merge`].

use esker_engine::KvEngine;
use esker_model::{Epoch, KeyRange, Region, RegionId, StoreId};
use esker_raft::LogIndex;

use crate::apply::{Applier, Progress, dedup};
use crate::command::MergeStep;
use crate::error::{RequestError, StoreError};
use crate::merge::Merge;
use crate::message::{AdminResult, ApplyResult, Effect, Event, Waiters};
use crate::region;
use crate::snapshot::installation::write_tombstone;
use crate::state::{self, Applied, RegionState};

/// A local merge source whose range overlaps a snapshot of its target. The overlap proves that the
/// target has taken it over.
pub(crate) struct MergedSource {
    pub region: Region,
    applied: Applied,
}

impl MergedSource {
    /// All local merge sources of `target` that overlap `range`.
    pub fn all(
        kv: &KvEngine,
        target: RegionId,
        range: &KeyRange,
    ) -> Result<Vec<MergedSource>, StoreError> {
        let mut merged_sources = Vec::new();
        for id in state::sources_of(kv, target)? {
            if let Some(RegionState::Normal(region)) = state::region_state(kv, id)?
                && region.range.overlaps(range)
            {
                let applied = state::applied(kv, id)?.unwrap_or(Applied::INITIAL);
                merged_sources.push(MergedSource { region, applied });
            }
        }
        Ok(merged_sources)
    }

    /// The tombstone that replaces the source on this store.
    pub fn tombstone(self, store: StoreId) -> RegionState {
        let MergedSource { region, applied } = self;
        // The source was applied here, so it has a peer on this store.
        let peer = region.peer_on(store).map_or(esker_raft::PeerId(0), |me| me.id);
        RegionState::Tombstone { region, peer, applied }
    }
}

impl Applier {
    pub(crate) fn apply_merge(
        &mut self,
        progress: &mut Progress,
        at: Applied,
        epoch: Epoch,
        step: MergeStep,
        waiters: Option<Waiters>,
        outcome: &mut ApplyResult,
    ) -> Result<(), StoreError> {
        let decided = epoch != progress.region.epoch;
        let effect = match step {
            _ if decided => None,
            MergeStep::Prepare { into, epoch } => {
                Some(self.prepare_merge(progress, at, into, epoch)?)
            }
            MergeStep::Commit(source) => self.commit_merge(progress, at, source)?,
            MergeStep::Refuse => {
                let mut next = progress.region.clone();
                next.epoch.conf_ver += 1;
                state::put_region(&mut self.batch, next.id, &RegionState::Normal(next.clone()));
                self.journal_entry(progress, at)?;
                Some(Effect::MergeRefused { descriptor: next })
            }
            MergeStep::RollBack => self.roll_back_merge(progress, at)?,
        };
        let Some(effect) = effect else {
            self.respond_admin(waiters, Err(RequestError::epoch_not_match(&progress.region)));
            return Ok(());
        };
        if let Effect::MergePrepared { descriptor, .. }
        | Effect::MergeCommitted { descriptor, .. }
        | Effect::MergeRefused { descriptor } = &effect
        {
            progress.region = descriptor.clone();
            self.respond_admin(waiters, Ok(AdminResult { regions: vec![descriptor.clone()] }));
        }
        outcome.effects.push(effect);
        Ok(())
    }

    fn prepare_merge(
        &mut self,
        progress: &mut Progress,
        at: Applied,
        into: RegionId,
        epoch: Epoch,
    ) -> Result<Effect, StoreError> {
        let descriptor = region::renewed(&progress.region);
        let target_applied = state::applied(&self.kv, into)?.map_or(LogIndex(0), |at| at.index);
        let merge = Merge { into, epoch, prepared: at.index, target_applied };
        let id = descriptor.id;
        state::put_region(&mut self.batch, id, &RegionState::Normal(descriptor.clone()));
        state::put_merge(&mut self.batch, id, &merge);
        self.journal_entry(progress, at)?;
        Ok(Effect::MergePrepared { descriptor, merge })
    }

    /// Takes over a neighbour whose data is on this store. Both regions change in one write.
    fn commit_merge(
        &mut self,
        progress: &mut Progress,
        at: Applied,
        source: Region,
    ) -> Result<Option<Effect>, StoreError> {
        let Some(descriptor) = region::merged_with(&progress.region, &source) else {
            return Ok(None);
        };
        let merges = self.merges.clone();
        let _alone = merges.lock();
        let id = source.id;
        // Compare only the range and its version, because the source's members may have changed:
        // see `is_over`.
        let here = match state::region_state(&self.kv, id)? {
            Some(RegionState::Normal(here)) => Some(here),
            _ => None,
        };
        let here = here
            .filter(|here| here.range == source.range && here.epoch.is_same_range(source.epoch));
        let merge = state::merge(&self.kv, id)?.filter(|merge| merge.into == descriptor.id);
        let applied = state::applied(&self.kv, id)?;
        let (Some(here), Some(_), Some(applied)) = (here, merge, applied) else {
            return Err(StoreError::Corrupt {
                what: format!("region {}", descriptor.id),
                why: format!("it takes over region {id}, which is incomplete on this store"),
            });
        };
        state::put_region(&mut self.batch, descriptor.id, &RegionState::Normal(descriptor.clone()));
        let tombstone = MergedSource { region: here, applied }.tombstone(self.store);
        state::put_region(&mut self.batch, id, &tombstone);
        state::delete_applied(&mut self.batch, id);
        state::delete_merge(&mut self.batch, id);
        dedup::delete(&mut self.batch, id);
        self.journal_entry(progress, at)?;
        Ok(Some(Effect::MergeCommitted { descriptor, source: id }))
    }

    /// Whether a neighbour has already taken over this region, whose last entries may still arrive.
    /// They can change its members, but only to remove permanently lost ones.
    pub(crate) fn is_over(&self, progress: &Progress) -> Result<bool, StoreError> {
        let state = state::region_state(&self.kv, progress.region.id)?;
        Ok(matches!(state, Some(RegionState::Tombstone { .. })))
    }

    fn roll_back_merge(
        &mut self,
        progress: &mut Progress,
        at: Applied,
    ) -> Result<Option<Effect>, StoreError> {
        let merges = self.merges.clone();
        let _alone = merges.lock();
        let id = progress.region.id;
        if state::merge(&self.kv, id)?.is_none() {
            // A snapshot of the target has replaced this replica, which is being destroyed.
            return Ok(None);
        }
        let descriptor = region::renewed(&progress.region);
        state::put_region(&mut self.batch, id, &RegionState::Normal(descriptor.clone()));
        state::delete_merge(&mut self.batch, id);
        self.journal_entry(progress, at)?;
        Ok(Some(Effect::MergeRefused { descriptor }))
    }

    /// Checks whether this store can prove that the region's merge was refused.
    pub(crate) fn check_merge_outcome(
        &self,
        region: RegionId,
        generation: u64,
    ) -> Result<(), StoreError> {
        // Hold the lock, because a commit between the two reads would look like a refusal.
        let _alone = self.merges.lock();
        if let Some(merge) = state::merge(&self.kv, region)? {
            let is_refused = merge.is_refused(&self.kv)?;
            self.notify(region, Event::MergeChecked { region, generation, is_refused });
        }
        Ok(())
    }

    /// Destroys the replica of a region whose data its neighbour has taken over.
    pub(crate) fn destroy_merged(
        &mut self,
        region: RegionId,
        generation: u64,
    ) -> Result<(), StoreError> {
        let Some(progress) = self.regions.remove(&region) else { return Ok(()) };
        self.dedup_bytes -= progress.dedup.as_deref().map_or(0, dedup::DedupTable::bytes);
        let Progress { region: last, applied, .. } = progress;
        let peer = last.peer_on(self.store).map_or(esker_raft::PeerId(0), |me| me.id);
        // Pass no range, so that no data is deleted: it now belongs to the neighbour.
        write_tombstone(&self.kv, &Region::uninitialized(region), peer, last, applied, 0)?;
        self.notify(region, Event::Destroyed { region, generation });
        Ok(())
    }
}
