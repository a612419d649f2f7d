//! Tombstones: a worker's record of regions that have no peer here. It covers removed peers, and
//! the votes of empty peers that a restart dropped from memory.
//!
//! Both are on disk, because they must outlive the process. They are needed for every message to a
//! region that is not here. But a worker must not wait for the disk, since it maintains its
//! regions' leases, so it keeps a copy in memory. The copy is loaded when the store opens. After
//! that, only the worker itself creates and removes its peers, and it mirrors each change here.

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

/// The part of a removed peer's record that is needed to handle messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tombstone {
    /// The removed peer. Successive peers of a region on one store have increasing ids.
    pub peer: PeerId,
    pub applied: Applied,
    /// The peer's last term. It is not stored on disk, so after a restart it is the term of
    /// `applied`.
    pub term: Term,
    pub epoch: Epoch,
    /// The members as of that epoch. Empty if they are unknown.
    pub members: Box<[PeerId]>,
}

impl Tombstone {
    pub fn new(last: &Region, peer: PeerId, applied: Applied) -> Tombstone {
        let members = last.peers.iter().map(|member| member.id).collect();
        Tombstone { peer, applied, term: applied.term, epoch: last.epoch, members }
    }

    /// Whether the region itself was merged away. That is the case if the peer was still a member
    /// when it was removed.
    pub fn is_over(&self) -> bool {
        self.members.contains(&self.peer)
    }

    /// The tombstone in a stored region state, if it is one.
    fn of(state: &RegionState) -> Option<Tombstone> {
        match state {
            RegionState::Tombstone { region, peer, applied } => {
                Some(Tombstone::new(region, *peer, *applied))
            }
            RegionState::Normal(_) => None,
        }
    }

    /// Whether the apply worker has written exactly this tombstone. It reads the disk, so it is
    /// only for debug assertions.
    pub fn is_written(&self, kv: &KvEngine, region: RegionId) -> bool {
        match region_state(kv, region) {
            Ok(state) => state
                .as_ref()
                .and_then(Tombstone::of)
                .is_some_and(|written| Tombstone { term: self.term, ..written } == *self),
            // Other code will notice the disk failure.
            Err(_) => true,
        }
    }
}

/// A worker's in-memory copy of its tombstones and leftover Raft states.
#[derive(Debug, Default)]
pub struct Tombstones {
    /// At most [`MAX_TOMBSTONES`].
    tombstones: HashMap<RegionId, Tombstone>,
    /// Tombstones of peers with ids up to this one may have been evicted from `tombstones`.
    forgotten: PeerId,
    /// The Raft states in the log whose regions have no peer here. They belong to peers that were
    /// still empty when the process ended, so each restart leaves at most [`MAX_EMPTY_PEERS`].
    ///
    /// [`MAX_EMPTY_PEERS`]: crate::config::MAX_EMPTY_PEERS
    raft_states: HashMap<RegionId, RaftState>,
}

impl Tombstones {
    /// Records a removed peer.
    pub fn insert(&mut self, region: RegionId, tombstone: Tombstone) {
        self.tombstones.insert(region, tombstone);
        if self.tombstones.len() > MAX_TOMBSTONES {
            self.forget_oldest();
        }
    }

    /// Evicts the quarter of the tombstones that have the lowest peer ids.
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

    /// Whether a peer that is not here, and whose region has no tombstone in memory, may have been
    /// removed. Ids are allocated in increasing order and never reused. So a peer as old as those
    /// whose tombstones were evicted is very unlikely to be new, and if it is, placement replaces
    /// it.
    pub fn may_have_left(&self, peer: PeerId) -> bool {
        peer <= self.forgotten
    }

    /// The Raft state, including the vote, that an earlier peer of the region left in this store's
    /// log.
    pub fn raft_state_of(&self, region: RegionId) -> Option<&RaftState> {
        self.raft_states.get(&region)
    }

    /// Takes the region's leftover Raft state, for a new peer that inherits it.
    pub fn take_raft_state(&mut self, region: RegionId) -> Option<RaftState> {
        self.raft_states.remove(&region)
    }

    /// Records that the log still holds the Raft state of a peer that is gone.
    pub fn keep_raft_state(&mut self, region: RegionId, state: RaftState) {
        self.raft_states.insert(region, state);
    }
}

/// Loads the workers' tombstones and leftover Raft states. The workers must already have their
/// peers.
///
/// # Errors
/// If the disk fails, or a record cannot be read.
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

    /// The tombstone of a peer that left a region of three members.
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
