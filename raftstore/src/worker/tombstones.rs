//! Tombstones: a worker's record of regions that have no peer here. It has the peers that were
//! removed, and the votes of empty peers that a restart dropped from memory.
//!
//! Both are on the disk, because they must outlive the process. A message for a region that is not
//! here asks for them. But a worker does not wait for a disk, since it keeps the leases of its
//! regions. So it has them in memory, too. They are read when the store opens. From then on only the
//! worker itself lets its regions' peers come and go, and writes down here what the disk is told.

use std::collections::HashMap;

use esker_engine::KvEngine;
use esker_model::{Epoch, Region, RegionId};
use esker_raft::{PeerId, Term};

use super::Worker;
use crate::config::MAX_TOMBSTONES;
use crate::error::StoreError;
use crate::state::{
    Applied, RaftState, RegionState, collected, raft_state, region_state, region_states,
};
use crate::store::shared::Shared;

/// What is left of a peer that was removed: as much of its record as messages ask for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tombstone {
    /// The peer that was removed. A region's peers on one store have ever larger ids.
    pub peer: PeerId,
    pub applied: Applied,
    /// The peer's last term. It is not on the disk: after a restart this is the term of `applied`.
    pub term: Term,
    pub epoch: Epoch,
    /// The members as of that epoch; none where they are not known.
    pub members: Box<[PeerId]>,
}

impl Tombstone {
    pub fn new(last: &Region, peer: PeerId, applied: Applied) -> Tombstone {
        let members = last.peers.iter().map(|member| member.id).collect();
        Tombstone { peer, applied, term: applied.term, epoch: last.epoch, members }
    }

    /// Whether the region itself is over, because it was merged: the peer was still a member.
    pub fn is_over(&self) -> bool {
        self.members.contains(&self.peer)
    }

    /// As the disk has it.
    fn of(state: &RegionState) -> Option<Tombstone> {
        match state {
            RegionState::Tombstone { region, peer, applied } => {
                Some(Tombstone::new(region, *peer, *applied))
            }
            RegionState::Normal(_) => None,
        }
    }

    /// Whether the apply worker has written this very tombstone. For assertions in tests: it reads
    /// the disk.
    pub fn is_written(&self, kv: &KvEngine, region: RegionId) -> bool {
        match region_state(kv, region) {
            Ok(state) => state
                .as_ref()
                .and_then(Tombstone::of)
                .is_some_and(|written| Tombstone { term: self.term, ..written } == *self),
            // The disk fails, which others will see.
            Err(_) => true,
        }
    }
}

/// See the module.
#[derive(Debug, Default)]
pub struct Tombstones {
    /// At most [`MAX_TOMBSTONES`].
    tombstones: HashMap<RegionId, Tombstone>,
    /// Tombstones up to this peer may be missing above.
    forgotten: PeerId,
    /// The Raft states in the log whose regions have no peer here. They are left by peers that had no
    /// data when the process ended, which were at most [`MAX_EMPTY_PEERS`] each time.
    ///
    /// [`MAX_EMPTY_PEERS`]: crate::config::MAX_EMPTY_PEERS
    raft_states: HashMap<RegionId, RaftState>,
}

impl Tombstones {
    /// A peer has left.
    pub fn insert(&mut self, region: RegionId, tombstone: Tombstone) {
        self.tombstones.insert(region, tombstone);
        if self.tombstones.len() > MAX_TOMBSTONES {
            self.forget_oldest();
        }
    }

    /// Forgets a quarter of the tombstones: those of the peers that were made first.
    fn forget_oldest(&mut self) {
        let mut peers: Vec<PeerId> = self.tombstones.values().map(|left| left.peer).collect();
        let (_, last, _) = peers.select_nth_unstable(MAX_TOMBSTONES / 4);
        self.forgotten = self.forgotten.max(*last);
        let forgotten = self.forgotten;
        self.tombstones.retain(|_, left| left.peer > forgotten);
    }

    pub fn tombstone(&self, region: RegionId) -> Option<&Tombstone> {
        self.tombstones.get(&region)
    }

    /// Whether a peer that is not here, and whose region has no tombstone above, may have left. Ids
    /// are given once, one after another. So a peer that is as old as those whose tombstones were
    /// forgotten is not a new peer, and if it is one after all, placement replaces it.
    pub fn may_have_left(&self, peer: PeerId) -> bool {
        peer <= self.forgotten
    }

    /// What an earlier peer of the region has promised, in this store's log.
    pub fn raft_state_of(&self, region: RegionId) -> Option<&RaftState> {
        self.raft_states.get(&region)
    }

    /// The same, for a peer that comes and keeps it from now on.
    pub fn take_raft_state(&mut self, region: RegionId) -> Option<RaftState> {
        self.raft_states.remove(&region)
    }

    /// The log keeps the state of a peer that has left.
    pub fn keep_raft_state(&mut self, region: RegionId, state: RaftState) {
        self.raft_states.insert(region, state);
    }
}

/// Reads what the workers must know, when they have the peers that are here.
///
/// # Errors
/// When the disk fails, or a record cannot be read.
pub(crate) fn load_tombstones(shared: &Shared, workers: &mut [Worker]) -> Result<(), StoreError> {
    let Shared { kv, log, routing, .. } = shared;
    let forgotten = collected(kv)?;
    for worker in workers.iter_mut() {
        worker.tombstones.forgotten = forgotten;
    }
    for (region, state) in region_states(kv)? {
        if let Some(tombstone) = Tombstone::of(&state) {
            workers[routing.of(region)].tombstones.insert(region, tombstone);
        }
    }
    let mut left = Vec::new();
    log.states(|group, _| {
        let region = RegionId(group);
        if !workers[routing.of(region)].peers.contains_key(&region) {
            left.push(region);
        }
    })?;
    for region in left {
        if let Some(state) = raft_state(log, region)? {
            workers[routing.of(region)].tombstones.keep_raft_state(region, state);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use esker_model::StoreId;

    use super::*;

    /// Of a peer that left a region of three.
    fn tombstone(peer: u64) -> Tombstone {
        let member = |id| esker_model::Peer::voter(PeerId(id), StoreId(id));
        let peers = (1..=3).map(member).collect();
        let region = Region { peers, ..Region::uninitialized(RegionId(1)) };
        Tombstone::new(&region, PeerId(peer), Applied::INITIAL)
    }

    #[test]
    fn a_peer_that_left_is_known_or_as_old_as_one_that_was_forgotten() {
        let mut tombstones = Tombstones::default();
        let left = 3 * MAX_TOMBSTONES as u64;
        for number in 1..=left {
            tombstones.insert(RegionId(number), tombstone(number));
            assert!(tombstones.tombstones.len() <= MAX_TOMBSTONES);
        }
        for number in 1..=left {
            let is_known = tombstones.tombstone(RegionId(number)).is_some();
            assert!(is_known != tombstones.may_have_left(PeerId(number)), "peer {number}");
        }
        assert!(!tombstones.may_have_left(PeerId(left + 1)), "it is new");
        assert!(
            tombstones.tombstones.len() >= MAX_TOMBSTONES / 2,
            "more are forgotten than needed"
        );
    }
}
