//! The lifecycle of peers. A peer is created by a split, or created empty and then initialized by a
//! snapshot. When it is destroyed, it is dropped only after its data has been deleted.

use esker_model::{Peer as PeerMeta, Region, RegionId};
use esker_raft::{LogIndex, SnapshotMeta, Term, Time};

use super::Worker;
use crate::config::INITIAL_INDEX;
use crate::error::{RequestError, StoreError};
use crate::message::ApplyTask;
use crate::peer::{Peer, PeerSeed};
use crate::state::{Applied, RaftState};

impl Worker {
    /// Starts the peer of a region that a split created. Its data and descriptor are already on
    /// this store.
    pub(crate) fn create(
        &mut self,
        now: Time,
        descriptor: Region,
        campaign: bool,
    ) -> Result<(), StoreError> {
        let id = descriptor.id;
        let Some(me) = descriptor.peer_on(self.shared.store).copied() else { return Ok(()) };
        let earlier = match self.peers.get(&id) {
            Some(peer) if peer.is_initialized() || peer.is_installing() => return Ok(()),
            // A message arrived before the split and created an empty peer. That peer may have
            // voted, and the vote may not be on disk yet, so carry its state over from memory.
            Some(peer) => {
                assert!(
                    peer.me().id <= me.id && !peer.is_destroying(),
                    "a split filled peer {} of region {id}, whose place peer {} has or leaves",
                    me.id,
                    peer.me().id
                );
                Some(*peer.raft_state())
            }
            None => self.tombstones.take_raft_state(id),
        };
        if let Some(earlier) = earlier
            && earlier.peer == me.id
            && earlier.last.0 > INITIAL_INDEX
        {
            // The peer has run before. Creating it anew would lose the entries that it
            // acknowledged.
            return Err(StoreError::Corrupt {
                what: format!("the state of region {id}"),
                why: "a split would create it anew, but its log has entries; the data is an older \
                      copy"
                    .into(),
            });
        }
        let mut state = RaftState::initial(me.id);
        if let Some(earlier) = earlier
            && earlier.hard_state.term > state.hard_state.term
        {
            state.hard_state.term = earlier.hard_state.term;
            state.hard_state.vote = earlier.hard_state.vote;
        }
        self.out.log.batch.put_state(id.0, &state.encode());
        let seed = PeerSeed {
            descriptor,
            me,
            raft_state: state,
            last_term: Applied::INITIAL.term,
            applied: Applied::INITIAL,
            generation: 0,
            fresh: earlier.is_none(),
            merge: None,
        };
        self.add_peer(now, seed)?;
        self.shared.ranges.settle(id);
        if campaign && let Some(peer) = self.peers.get_mut(&id) {
            peer.campaign(now);
        }
        for message in self.shared.ranges.take_early(id) {
            self.on_raft(now, message)?;
        }
        Ok(())
    }

    /// Starts driving a peer. This also serves the regions that a store finds at start-up.
    pub(crate) fn add_peer(&mut self, now: Time, mut seed: PeerSeed) -> Result<(), StoreError> {
        seed.generation = self.peers.next_generation(self.shared.events.len());
        let mut peer = Box::new(Peer::new(seed, &self.shared, now)?);
        if self.is_corrupt {
            peer.mark_corrupt(now);
        } else if self.shedding.is_some() {
            peer.yield_elections(true);
        }
        let region = peer.id();
        if peer.is_initialized() {
            self.shared.delegates.insert(region, peer.delegate().clone());
        }
        self.out.apply.push(peer.registration());
        self.insert_peer(peer);
        Ok(())
    }

    /// Adds a peer to this worker, replacing any earlier peer of its region, and schedules its
    /// first turn.
    pub(super) fn insert_peer(&mut self, peer: Box<Peer>) {
        let region = peer.id();
        if let Some(mut replaced) = self.peers.insert(region, peer) {
            self.deadlines.cancel(&mut replaced);
            replaced.fail_all(&RequestError::StaleCommand(region));
        }
        self.touched.insert(region);
    }

    /// Adds an empty peer, which its leader will initialize.
    pub(crate) fn add_empty_peer(
        &mut self,
        now: Time,
        region: RegionId,
        me: PeerMeta,
    ) -> Result<(), StoreError> {
        let stored = self.tombstones.take_raft_state(region);
        let fresh = stored.is_none();
        let mut state = RaftState::empty(me.id);
        if let Some(stored) = stored {
            // A vote cast before a restart still binds the peer. It has no entries yet.
            state.hard_state.term = stored.hard_state.term;
            state.hard_state.vote = stored.hard_state.vote;
        }
        let seed = PeerSeed {
            descriptor: Region::uninitialized(region),
            me,
            raft_state: state,
            last_term: Term(0),
            applied: Applied { index: LogIndex(0), term: Term(0) },
            generation: 0,
            fresh,
            merge: None,
        };
        self.add_peer(now, seed)
    }

    pub(crate) fn on_installed(
        &mut self,
        now: Time,
        region: RegionId,
        descriptor: Region,
        meta: &SnapshotMeta,
    ) {
        let Some(peer) = self.peers.get_mut(&region) else { return };
        if peer.is_destroying() {
            peer.on_installed(now, descriptor, meta, &mut self.out);
            return;
        }
        let claimed = self.shared.ranges.claim(region, &descriptor.range);
        assert!(claimed.is_ok(), "region {region} was installed over the range of another region");
        self.shared.ranges.settle(region);
        self.shared.ranges.merges(region, None);
        peer.on_installed(now, descriptor, meta, &mut self.out);
        self.shared.delegates.insert(region, peer.delegate().clone());
        tracing::info!(%region, store = %self.shared.store, index = %meta.index, "snapshot installed");
        self.touched.insert(region);
    }

    /// Drops a destroyed peer, once its data is deleted and its tombstone is written.
    pub(crate) fn forget(&mut self, region: RegionId) {
        let Some(mut peer) = self.peers.remove(&region) else { return };
        self.deadlines.cancel(&mut peer);
        let tombstone = peer.tombstone();
        debug_assert!(
            tombstone.is_written(&self.shared.kv, region),
            "the tombstone of region {region} is another than {tombstone:?}"
        );
        self.tombstones.insert(region, tombstone);
        if peer.is_merged() {
            self.keep_merged_log(region);
        } else {
            self.out.log.batch.remove(region.0);
        }
    }

    /// Removes a peer from this store. Reads are stopped first, and then its data is deleted.
    pub(crate) fn destroy(&mut self, region: RegionId, tombstone_conf_ver: u64) {
        let Some(peer) = self.peers.get_mut(&region) else { return };
        // A peer that a split is initializing cannot leave yet. It is destroyed at the next
        // request.
        if peer.is_destroying() || !self.shared.ranges.leave(region) {
            return;
        }
        let (generation, id) = (peer.generation(), peer.me().id);
        let last = peer.leader_term();
        peer.begin_destroy(tombstone_conf_ver);
        self.deadlines.cancel(peer);
        self.withdraw(region, last);
        let task = ApplyTask::Destroy { region, generation, peer: id, tombstone_conf_ver };
        self.out.apply.push(task);
    }

    /// Unregisters the region's read delegate. If the peer was the leader in term `last`, also
    /// announces that it no longer leads, because it will be gone before it can learn of its
    /// successor.
    pub(crate) fn withdraw(&self, region: RegionId, last: Option<Term>) {
        self.shared.delegates.remove(region);
        if let Some(term) = last {
            self.shared.outbox.leadership(region, term, None, false);
        }
    }
}
