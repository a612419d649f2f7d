//! Applies a split entry.
//!
//! The input is a committed [`Split`]. The outputs are the descriptors of the parent and its
//! children, written together with the applied index, and an [`Effect::Split`] from which the
//! worker creates the new peers. No data moves, but [fragments](crate::fragment) that cross a
//! new boundary are divided. Every replica accepts or refuses a split alike.

use esker_model::{Epoch, Peer, Region};
use esker_mutants::bug;

use crate::apply::{Applier, Progress};
use crate::command::Split;
use crate::error::{RequestError, StoreError};
use crate::fragment;
use crate::message::{AdminResult, ApplyResult, Effect, Waiters};
use crate::router::validation::split_fits;
use crate::state::{self, Applied, RegionState};

impl Applier {
    /// Applies a split that was proposed at `epoch`.
    pub(crate) fn apply_split(
        &mut self,
        progress: &mut Progress,
        at: Applied,
        epoch: Epoch,
        split: &Split,
        waiters: Option<Waiters>,
        outcome: &mut ApplyResult,
    ) -> Result<(), StoreError> {
        if epoch != progress.region.epoch {
            outcome.effects.push(Effect::SplitRefused { index: at.index });
            let error = RequestError::epoch_not_match(&progress.region);
            self.respond_admin(waiters, Err(error));
            return Ok(());
        }
        // The split was validated when it was proposed. Should that check ever miss something,
        // every replica refuses a split that would leave regions overlapping or without peers.
        if !split_fits(&progress.region, split) {
            outcome.effects.push(Effect::SplitRefused { index: at.index });
            let reason = "its keys or its new ids do not fit the region".into();
            self.respond_admin(
                waiters,
                Err(RequestError::Split { region: progress.region.id, reason }),
            );
            return Ok(());
        }

        // The view must include the earlier entries, which may have written fragments.
        self.write_batch_with(progress)?;
        if !bug!(SplitKeepsFragmentsWhole) {
            fragment::divide(
                &self.kv.snapshot(),
                &progress.region.range,
                &split.keys,
                &mut self.batch,
            )?;
        }
        let (parent, children) = split_descriptors(&progress.region, split);
        let mut regions = children.clone();
        regions.push(parent.clone());
        regions.sort_by(|a, b| a.range.start().cmp(b.range.start()));
        let (mut here, mut left) = (Vec::new(), Vec::new());
        for child in children {
            let list = if self.claim_child(&child)? { &mut here } else { &mut left };
            list.push(child);
        }
        let id = parent.id;
        state::put_region(&mut self.batch, id, &RegionState::Normal(parent.clone()));
        for child in &here {
            let child_id = child.id;
            state::put_region(&mut self.batch, child_id, &RegionState::Normal(child.clone()));
            state::put_applied(&mut self.batch, child_id, Applied::INITIAL);
        }
        self.journal_entry(progress, at)?;
        progress.region = parent.clone();
        self.respond_admin(waiters, Ok(AdminResult { regions }));
        outcome.effects.push(Effect::Split { index: at.index, parent, children: here, left });
        Ok(())
    }

    /// Decides whether a split's child gets its peer on this store. A store that received the
    /// parent in a snapshot from before the split may already have had the child: created by a
    /// message, initialized by its leader, and then removed or replaced by a later peer.
    fn claim_child(&self, child: &Region) -> Result<bool, StoreError> {
        let Some(me) = child.peer_on(self.store) else { return Ok(false) };
        self.ranges.fill(child.id, me.id, || {
            let has_left = match state::region_state(&self.kv, child.id)? {
                Some(RegionState::Tombstone { peer, .. }) => peer >= me.id,
                Some(RegionState::Normal(_)) => false,
                None => state::collected(&self.kv)? >= me.id,
            };
            // The log may hold the vote of a later, still empty peer that a restart dropped from
            // memory.
            let promised = state::raft_state(&self.log, child.id)?;
            Ok(has_left || promised.is_some_and(|later| later.peer > me.id))
        })
    }
}

/// The descriptors of the parent, and of its children in key order. The keys were validated at
/// proposal, against the epoch that was just compared.
fn split_descriptors(region: &Region, split: &Split) -> (Region, Vec<Region>) {
    let mut epoch = region.epoch;
    epoch.version += split.keys.len() as u64;
    let mut parts = region.range.split_at(&split.keys).expect("the keys lie inside the region");
    let own = if split.right_derive { parts.len() - 1 } else { 0 };
    let range = parts.remove(own);
    bug!(KeepParentRangeOnSplit, range = region.range.clone());
    let parent = Region { range, epoch, ..region.clone() };
    let children = parts
        .into_iter()
        .zip(&split.regions)
        .map(|(range, new)| Region {
            id: new.id,
            range,
            epoch,
            peers: region
                .peers
                .iter()
                .zip(&new.peers)
                .map(|(peer, id)| Peer { id: *id, ..*peer })
                .collect(),
        })
        .collect();
    (parent, children)
}
