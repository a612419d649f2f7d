//! The timer queue of a worker: when each peer is checked next.

use std::collections::BTreeSet;

use esker_model::RegionId;
use esker_raft::Time;

use super::peers::Peers;
use crate::peer::Peer;

/// The times at which a peer is in the timer queue. They are stored in the peer, because most calls
/// only compare them, and a lookup in a table of thousands of regions would cost a cache miss.
#[derive(Default)]
pub struct Timer {
    /// The deadline while the peer is awake. If both are set, this is the earlier one.
    awake: Option<Time>,
    /// The deadline while the peer is quiescent. It stays queued when a write wakes the peer,
    /// because it is usually unchanged afterwards.
    quiescent: Option<Time>,
}

/// The timer queue. It holds exactly the [`Timer`]s of the worker's peers, so a peer must be
/// cancelled before it leaves the worker.
#[derive(Default)]
pub struct Deadlines(BTreeSet<(Time, RegionId)>);

impl Deadlines {
    /// The earliest deadline.
    pub fn first(&self) -> Option<Time> {
        self.0.first().map(|(time, _)| *time)
    }

    /// The regions whose deadlines have passed, earliest first.
    pub fn due(&self, now: Time) -> impl Iterator<Item = RegionId> {
        self.0.iter().take_while(move |(time, _)| *time <= now).map(|(_, region)| *region)
    }

    /// Removes the earliest deadline if it has passed, and returns its peer.
    pub fn pop_due<'a>(&mut self, now: Time, peers: &'a mut Peers) -> Option<&'a mut Peer> {
        if self.first()? > now {
            return None;
        }
        let (time, region) = self.0.pop_first()?;
        let peer = peers.get_mut(&region).expect("a peer that leaves is cancelled");
        let queued = peer.timer.awake.take().or_else(|| peer.timer.quiescent.take());
        debug_assert_eq!(queued, Some(time), "region {region} was queued at another time");
        Some(peer)
    }

    /// Schedules the peer for its next deadline. An awake peer that is already queued for an
    /// earlier time stays so, and is rescheduled when that time comes. That is cheaper, because
    /// most deadlines are constantly postponed, as a follower's is by every message from its
    /// leader.
    pub fn schedule(&mut self, peer: &mut Peer) {
        match peer.next_deadline() {
            Some(deadline) if !peer.is_quiescent() => self.schedule_by(peer, deadline),
            // Reset a quiescent peer, or its old election timeout or heartbeat would wake the
            // worker for nothing.
            deadline => self.reset(peer, deadline),
        }
    }

    /// Schedules the peer for `time`, unless it is already queued for an earlier time.
    pub fn schedule_by(&mut self, peer: &mut Peer, time: Time) {
        if peer.timer.awake.or(peer.timer.quiescent).is_none_or(|queued| time < queued) {
            self.requeue(peer.id, &mut peer.timer.awake, Some(time));
        }
    }

    pub fn cancel(&mut self, peer: &mut Peer) {
        self.reset(peer, None);
    }

    fn reset(&mut self, peer: &mut Peer, deadline: Option<Time>) {
        self.requeue(peer.id, &mut peer.timer.awake, None);
        self.requeue(peer.id, &mut peer.timer.quiescent, deadline);
    }

    fn requeue(&mut self, region: RegionId, queued: &mut Option<Time>, time: Option<Time>) {
        let old = std::mem::replace(queued, time);
        if old == time {
            return;
        }
        if let Some(old) = old {
            self.0.remove(&(old, region));
        }
        if let Some(time) = time {
            self.0.insert((time, region));
        }
    }
}
