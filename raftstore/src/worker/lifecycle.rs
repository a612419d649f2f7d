//! The lifecycle of peers: created by a split, or empty and filled by a snapshot; destroyed, and
//! dropped when their data is gone.

use esker_model::{Peer as PeerMeta, Region, RegionId};
use esker_raft::{LogIndex, SnapshotMeta, Term, Time};

use super::Worker;
use crate::config::INITIAL_INDEX;
use crate::error::{RequestError, StoreError};
use crate::message::ApplyTask;
use crate::peer::{Peer, PeerSeed};
use crate::state::{Applied, RaftState};

impl Worker {
    /// A region that a split created; its data and descriptor are on this store already.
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
            // A message came before the split and made an empty peer. It may have
            // voted, and the vote may be on its way to the disk: what it promised
            // is carried over from memory.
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
            // It lived already: what it acknowledged would be forgotten.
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

    /// Begins to drive a peer. For regions found at the start of a store, too.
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

    /// Gives a peer its first turn here, in the place of an earlier one of its region.
    pub(super) fn insert_peer(&mut self, peer: Box<Peer>) {
        let region = peer.id();
        if let Some(mut replaced) = self.peers.insert(region, peer) {
            self.deadlines.cancel(&mut replaced);
            replaced.fail_all(&RequestError::StaleCommand(region));
        }
        self.touched.insert(region);
    }

    /// An empty peer, to be filled by its leader.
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
            // What it voted before a restart binds it; it has no entries yet.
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

    /// The data of a peer is gone, and its tombstone is written.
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

    /// Takes a peer off this store: first nobody reads it any more, then its data goes.
    pub(crate) fn destroy(&mut self, region: RegionId, tombstone_conf_ver: u64) {
        let Some(peer) = self.peers.get_mut(&region) else { return };
        // One that a split is filling goes when it is asked the next time.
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

    /// Nobody finds the region here any more. Who follows its leaders learns that this peer is none any more,
    /// if it led in `last`: it goes before it could hear of its successor.
    pub(crate) fn withdraw(&self, region: RegionId, last: Option<Term>) {
        self.shared.delegates.remove(region);
        if let Some(term) = last {
            self.shared.outbox.leadership(region, term, None, false);
        }
    }
}
