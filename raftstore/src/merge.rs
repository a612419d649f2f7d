//! The merge protocol: one region takes over the range of its neighbour.
//!
//! The *source* goes, and the *target* takes over its range. Both have their replicas on the same
//! stores, so no data is copied. Each region has a log of its own, and the two must agree on one
//! outcome whatever crashes or is cut off. So only one of them decides: **the first change of the
//! target's epoch after the merge was prepared.** If that change takes the source over, the source
//! is gone. If it is any other, the source stays, and no later entry can take it over.
//!
//! 1. The source's leader proposes [`MergeStep::Prepare`] with the target's epoch. From that entry on
//!    the source takes no requests, and its leader has no lease.
//! 2. Every replica tells the leader when it has applied the entry. It keeps what led there.
//! 3. When all have, the source's leader has the target's leader, which is on the same store, propose
//!    [`MergeStep::Commit`] for the epoch of step 1. Where the target has another epoch by the time this
//!    is applied, it has no effect.
//! 4. Each store applies that entry when it is there. Its replica of the source has everything by then,
//!    and ends.
//!
//! If a replica of either does not respond, the source's leader gives up after [`MERGE_TIMEOUT`]. It has the
//! target propose [`MergeStep::Refuse`], which changes the target's epoch and nothing else. When
//! the leader of the source finds that another change has decided, it proposes
//! [`MergeStep::RollBack`], and the source takes requests again.
//!
//! **Who may say that the merge was refused?** Only a store whose replica of the target went from the one
//! epoch to the other by its log. It would have seen the source being taken over. A replica that got
//! there by a snapshot may have skipped that ([`Merge::is_refused`]). Then the source's leader lets another
//! store lead. If all of them have skipped it, the source stays as it is, because to go on could
//! give its keys to two regions.
//!
//! Other systems carry the end of the source's log along in the target's, for replicas that lack
//! it. Here the merge waits until none does. So to take a region over needs nothing but what is on
//! the store, and a store that does not respond costs the source two seconds. Placement merges no
//! regions that lack a replica anyway.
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

/// What a replica knows of the merge that its region waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Merge {
    /// The target.
    pub into: RegionId,
    /// The target's epoch, whose first change decides.
    pub epoch: Epoch,
    /// The source's entry that prepared the merge.
    pub prepared: LogIndex,
    /// How far the target was applied on this store at least when that entry was applied here.
    pub target_applied: LogIndex,
}

/// Whether an epoch of a region is later than another one of the same region.
pub fn is_later(epoch: Epoch, than: Epoch) -> bool {
    epoch.version > than.version || epoch.conf_ver > than.conf_ver
}

impl Merge {
    /// Whether this store knows that the target will never take the source over, which is here. Reads
    /// the disk.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn is_refused(&self, kv: &KvEngine) -> Result<bool, StoreError> {
        let epoch = match state::region_state(kv, self.into)? {
            Some(RegionState::Normal(target)) => target.epoch,
            // It was merged itself, and its epoch does not change any more.
            Some(RegionState::Tombstone { region, peer, .. })
                if region.peer(peer).is_some() && region.epoch == self.epoch =>
            {
                return Ok(true);
            }
            // Without peers the tombstone says what others knew, and not what was applied here.
            Some(RegionState::Tombstone { region, .. }) if region.is_initialized() => region.epoch,
            Some(RegionState::Tombstone { .. }) | None => return Ok(false),
        };
        let brought = state::brought(kv, self.into)?;
        let skipped = brought.is_some_and(|index| index > self.target_applied);
        Ok(is_later(epoch, self.epoch) && !skipped)
    }
}
