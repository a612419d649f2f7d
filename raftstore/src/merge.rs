//! The merge protocol: one region takes over the range of its neighbour.
//!
//! The *source* disappears, and the *target* takes over its range. Both have their replicas on the
//! same stores, so no data is copied. Each region has its own log, and the two must agree on one
//! outcome despite any crash or partition. So only one of them decides: **the first change of the
//! target's epoch after the merge was prepared.** If that change takes the source over, the source
//! is gone. If it is any other change, the source stays, and no later entry can take it over.
//!
//! 1. The source's leader proposes [`MergeStep::Prepare`] with the target's epoch. From that entry
//!    on, the source serves no requests, and its leader has no lease.
//! 2. Every replica tells the leader when it has applied the entry. It keeps the entries that led
//!    up to it.
//! 3. When all have done so, the source's leader asks the target's leader, which is on the same
//!    store, to propose [`MergeStep::Commit`] for the epoch of step 1. If the target's epoch has
//!    changed by the time that entry is applied, it has no effect.
//! 4. Each store applies that entry when it reaches it. By then its replica of the source has all
//!    its data, and is destroyed.
//!
//! If a replica of either region does not respond, the source's leader gives up after
//! [`MERGE_TIMEOUT`]. It asks the target to propose [`MergeStep::Refuse`], which changes the
//! target's epoch and nothing else. When the source's leader finds that a change other than the
//! commit has decided, it proposes [`MergeStep::RollBack`], and the source serves requests again.
//!
//! **Who may conclude that the merge was refused?** Only a store whose replica of the target moved
//! from the old epoch to the new one by applying its log, because it would have seen the source
//! being taken over. A replica that got there by a snapshot may have skipped that entry
//! ([`Merge::is_refused`]). The source's leader then transfers leadership to another store. If all
//! stores have skipped it, the source stays frozen, because resuming could give its keys to two
//! regions.
//!
//! Other systems copy the tail of the source's log into the target's, for replicas that lack it.
//! Here the merge waits until no replica does. So a store needs only its own data to commit a
//! merge, and an unresponsive store costs the source two seconds. Placement does not merge regions
//! that lack a replica anyway.
//!
//! [`MergeStep::Prepare`]: crate::command::MergeStep::Prepare
//! [`MergeStep::Commit`]: crate::command::MergeStep::Commit
//! [`MergeStep::Refuse`]: crate::command::MergeStep::Refuse
//! [`MergeStep::RollBack`]: crate::command::MergeStep::RollBack
//! [`MERGE_TIMEOUT`]: crate::config::MERGE_TIMEOUT

pub(crate) mod apply;
pub(crate) mod cleanup;
pub(crate) mod leader;

use esker_engine::KvEngine;
use esker_model::{Epoch, RegionId};
use esker_raft::LogIndex;

use crate::error::StoreError;
use crate::state::{self, RegionState};

/// A source replica's record of the merge that its region is waiting for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Merge {
    /// The target.
    pub into: RegionId,
    /// The target's epoch when the merge was prepared. Its first change decides the merge.
    pub epoch: Epoch,
    /// The source's entry that prepared the merge.
    pub prepared: LogIndex,
    /// A lower bound on the target's applied index on this store when that entry was applied here.
    pub target_applied: LogIndex,
}

/// Whether one epoch of a region is later than another of the same region.
pub fn is_later(epoch: Epoch, than: Epoch) -> bool {
    epoch.version > than.version || epoch.conf_ver > than.conf_ver
}

impl Merge {
    /// Whether this store can prove that the target will never take over the source, which must
    /// still exist here. Reads the disk.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn is_refused(&self, kv: &KvEngine) -> Result<bool, StoreError> {
        let epoch = match state::region_state(kv, self.into)? {
            Some(RegionState::Normal(target)) => target.epoch,
            // The target was itself merged away, so its epoch will never change.
            Some(RegionState::Tombstone { region, peer, .. })
                if region.peer(peer).is_some() && region.epoch == self.epoch =>
            {
                return Ok(true);
            }
            // A tombstone without peers records what other stores reported, not what was applied
            // here, and so proves nothing.
            Some(RegionState::Tombstone { region, .. }) if region.is_initialized() => region.epoch,
            Some(RegionState::Tombstone { .. }) | None => return Ok(false),
        };
        let brought = state::brought(kv, self.into)?;
        let skipped = brought.is_some_and(|index| index > self.target_applied);
        Ok(is_later(epoch, self.epoch) && !skipped)
    }
}
