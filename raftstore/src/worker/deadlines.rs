//! The timer queue of a worker: when each peer is checked next.

use std::collections::BTreeSet;

use esker_model::RegionId;
use esker_raft::Time;

use super::peers::Peers;
use crate::peer::Peer;

/// The times at which a peer is queued. The peer keeps them, because most calls only compare them,
/// and a table of thousands of regions would cost a cache miss for each.
#[derive(Default)]
pub struct Timer {
    /// Before `quiescent`, if there are both.
    awake: Option<Time>,
    /// It stays queued while a write wakes the peer, because it is mostly the same afterwards.
    quiescent: Option<Time>,
}

/// Holds exactly the [`Timer`]s of the worker's peers, so a peer is cancelled before it leaves.
#[derive(Default)]
pub struct Deadlines(BTreeSet<(Time, RegionId)>);

impl Deadlines {
    /// The earliest deadline.
    pub fn first(&self) -> Option<Time> {
        self.0.first().map(|(time, _)| *time)
    }

    /// The regions whose deadlines have come, the earliest first.
    pub fn due(&self, now: Time) -> impl Iterator<Item = RegionId> {
        self.0.iter().take_while(move |(time, _)| *time <= now).map(|(_, region)| *region)
    }

    /// Takes the earliest deadline, if that has come, and returns its peer.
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

    /// Checks the peer at its deadline. While it is awake, that may be sooner: most deadlines move
    /// away all the time, as a follower's does with every message of its leader. They are checked when
    /// the former one has come.
    pub fn schedule(&mut self, peer: &mut Peer) {
        match peer.next_deadline() {
            Some(deadline) if !peer.is_quiescent() => self.schedule_by(peer, deadline),
            // Its last election timeout or heartbeat would wake the worker for nothing.
            deadline => self.reset(peer, deadline),
        }
    }

    /// Checks the peer at this time, or before.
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
