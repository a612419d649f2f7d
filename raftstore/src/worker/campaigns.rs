//! Admission of campaigns: at most [`MAX_CONCURRENT_CAMPAIGNS`] of a worker's election timeouts are
//! acted on at a time.
//!
//! After a restart of all stores, or a long partition, every region's election timeout passes at
//! once. If all campaigned together, the replies to the winners would wait for longer than an
//! election timeout. Those would step down, and the elections would repeat. With a bound, elections
//! go at the speed of the stores. A region that a client asks for goes first.
//!
//! Waiting delays a peer's timers and nothing else, so it is safe. The peer still votes, and follows
//! a leader.

use std::collections::VecDeque;

use esker_model::RegionId;
use esker_raft::{RoleKind, Time};

use super::Worker;
use crate::config::{ELECTION_STEP_INTERVAL, MAX_CONCURRENT_CAMPAIGNS};
use crate::peer::Peer;
use crate::quiesce::liveness::StoreLiveness;
use crate::store::id_hash::IdMap;

/// The campaigns of one worker. Each collection holds a region at most once.
#[derive(Default)]
pub(crate) struct Campaigns {
    /// Regions whose election timeout has passed, the earliest first. Their timers may be unset, and
    /// some may have campaigned since.
    waiting: RegionQueue,
    /// Those of them that a client has asked for.
    requested: RegionQueue,
    /// Admitted campaigns, and until when each counts at most. Some may be over.
    in_flight: IdMap<RegionId, Time>,
    /// When to look again for those that are over.
    check_at: Time,
}

/// Regions in the order in which they came.
#[derive(Default)]
struct RegionQueue {
    order: VecDeque<RegionId>,
    members: IdMap<RegionId, ()>,
}

impl RegionQueue {
    /// A region that is queued keeps its place.
    fn push(&mut self, region: RegionId) {
        if self.members.insert(region, ()).is_none() {
            self.order.push_back(region);
        }
    }

    fn pop(&mut self) -> Option<RegionId> {
        self.order.pop_front().inspect(|region| _ = self.members.remove(region))
    }
}

impl Campaigns {
    pub fn deadline(&self) -> Option<Time> {
        self.waiting.order.front().map(|_| self.check_at)
    }

    /// Has the peer wait if its election timeout has passed, unless it retries an admitted campaign.
    /// Returns whether it waits.
    pub fn enqueue_if_due(&mut self, now: Time, peer: &Peer) -> bool {
        let is_admitted = || self.in_flight.get(&peer.id()).is_some_and(|until| now < *until);
        let must_wait = peer.is_election_due(now) && !is_admitted();
        if must_wait {
            self.waiting.push(peer.id());
        }
        must_wait
    }

    /// A client asks for the peer's region, which goes first if it needs a leader.
    pub fn prioritize(&mut self, now: Time, peer: &mut Peer) {
        peer.check_support(now);
        if self.enqueue_if_due(now, peer) {
            self.requested.push(peer.id());
        }
    }

    /// Takes the next region that waits, if there is capacity for its campaign.
    fn pop(&mut self) -> Option<RegionId> {
        if self.in_flight.len() >= MAX_CONCURRENT_CAMPAIGNS {
            return None;
        }
        self.requested.pop().or_else(|| self.waiting.pop())
    }
}

impl Worker {
    /// Lets regions that wait campaign, as far as earlier campaigns are over.
    pub(super) fn admit_campaigns(&mut self, now: Time) {
        let Some(check_at) = self.campaigns.deadline() else { return };
        if now >= check_at && self.campaigns.in_flight.len() >= MAX_CONCURRENT_CAMPAIGNS {
            self.campaigns.check_at = now + ELECTION_STEP_INTERVAL;
            let liveness = self.shared.quiescence.liveness();
            // Regions that have lost their majority must not hold up the others. Without store
            // liveness, that may be any of them.
            let has_liveness = self.shared.config.quiesce_idle_regions;
            let is_in_flight = |peer: &Peer| {
                has_liveness && peer.is_electing() && peer.has_live_majority(now, liveness)
            };
            self.campaigns.in_flight.retain(|region, until| {
                now < *until && self.peers.get(region).is_some_and(is_in_flight)
            });
        }
        while let Some(region) = self.campaigns.pop() {
            let Some(peer) = self.peers.get_mut(&region) else { continue };
            if peer.is_election_due(now) {
                self.campaigns.in_flight.insert(region, now + self.shared.config.election_timeout);
                self.on_timer(now, region);
            } else {
                self.deadlines.schedule(peer);
            }
        }
    }
}

impl Peer {
    /// Whether a tick would have this peer campaign, if it may.
    fn is_election_due(&self, now: Time) -> bool {
        !self.is_destroying() && self.group.election_due().is_some_and(|due| due <= now)
    }

    /// Whether this peer campaigns, or has won and not yet applied an entry of its term.
    fn is_electing(&self) -> bool {
        !self.is_destroying()
            && match self.group.role() {
                RoleKind::Follower => false,
                RoleKind::PreCandidate | RoleKind::Candidate => true,
                RoleKind::Leader => self.applied.term != self.group.term(),
            }
    }

    /// Whether most voters are on stores that are not known to be silent.
    fn has_live_majority(&self, now: Time, liveness: &StoreLiveness) -> bool {
        let voters = &self.group.configuration().voters;
        let stores = voters.iter().filter_map(|voter| self.meta_of(*voter)).map(|peer| peer.store);
        let live =
            stores.filter(|store| *store == self.me.store || !liveness.is_silent(now, *store));
        live.count() > voters.len() / 2
    }
}
