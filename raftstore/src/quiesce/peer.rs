//! A peer's side of quiescence: entering it, staying in it, and waking.
//!
//! The Raft group decides when it quiesces. The peer tracks that after each turn, and withholds
//! ticks that would wake a leader needlessly.

use std::sync::Arc;

use esker_model::{Peer as PeerMeta, StoreId};
use esker_raft::{PeerId, Time};

use super::count::{QuiesceCounts, QuiescentGuard};
use super::liveness::StoreLiveness;
use crate::peer::Peer;

impl Peer {
    /// Records at the end of a turn that the group has quiesced, or has woken.
    pub(crate) fn track_quiescence(&mut self, now: Time, counts: &Arc<QuiesceCounts>) {
        let is_quiescent = self.group.is_quiescent();
        if is_quiescent != self.quiescent.is_some() {
            self.quiescent = is_quiescent.then(|| QuiescentGuard::begin(counts));
            self.reads.shrink();
            if is_quiescent {
                self.reports.on_quiesced(now);
            }
        }
    }

    /// Whether this peer is quiescent, so that it neither sends nor expects Raft messages.
    pub fn is_quiescent(&self) -> bool {
        self.group.is_quiescent()
    }

    /// Whether this peer is a quiescent voter, which only rarely asks whether it is still a member.
    /// Learners ask more often: they never campaign, even when awake, and they are few and more
    /// often removed.
    pub(crate) fn is_quiescent_voter(&self) -> bool {
        self.group.is_quiescent() && !self.is_learner()
    }

    /// Ticks a peer that has a turn anyway. A quiescent leader that has no reason to wake only
    /// advances its clock.
    pub fn tick_unless_quiescent(&mut self, now: Time, liveness: &StoreLiveness) {
        if self.stays_quiescent(now, liveness) {
            self.group.advance_clock(now)
        } else {
            self.tick(now)
        }
    }

    /// Whether this leader can stay quiescent: a majority supports it, and every follower that does
    /// not is on a silent store. Waking would then achieve nothing.
    pub fn stays_quiescent(&self, now: Time, liveness: &StoreLiveness) -> bool {
        let Some(quiescent_lease) = self.group.quiescent_lease() else { return false };
        let is_away = |peer: PeerId| {
            self.meta_of(peer).is_some_and(|peer| liveness.is_silent(now, peer.store))
        };
        quiescent_lease.lease_until() > now
            && self.group.followers_without_support(now).into_iter().all(is_away)
    }

    /// Whether this follower may be supporting a leader on `store`.
    pub fn may_support(&self, store: StoreId) -> bool {
        self.leader().is_none_or(|leader| leader.store == store)
    }

    /// Makes a quiescent follower check whether it still supports its leader. If its support has
    /// ended, its election timer runs again. Returns whether this peer was a quiescent follower.
    pub fn check_support(&mut self, now: Time) -> bool {
        let supports_leader = self.is_quiescent() && !self.is_leader() && !self.is_destroying();
        if supports_leader {
            self.group.advance_clock(now);
        }
        supports_leader
    }

    /// The number of the region's replicas that would campaign at once if `store` were lost. It is
    /// at least one.
    pub fn rivals_without(&self, store: StoreId) -> usize {
        let members = self.group.configuration();
        let may_lead =
            |peer: &&PeerMeta| peer.store != store && !peer.witness && members.is_voter(peer.id);
        self.descriptor.peers.iter().filter(may_lead).count().max(1)
    }
}
