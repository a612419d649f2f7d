//! A worker's part in the beats of its store: see [`crate::quiesce::liveness`].
//!
//! A beat says that the leaders on this store live. So it is sent when each worker has taken a notice
//! since it began: the first begins it, and the last sends it.

use esker_model::{RegionId, StoreId};
use esker_raft::Time;

use crate::config::{
    DOWN_AFTER, LOOK_AFTER_RETURN, REPORT_ALL_WITHIN, REPORT_STEPS, REPORTS_AT_ONCE,
};
use crate::message::Notice;
use crate::peer::Peer;
use crate::worker::Worker;

/// The store-liveness timers. Only the first worker sets them.
#[derive(Default)]
pub struct LivenessTimer {
    /// When the next beat is due, which the first worker begins.
    beat_at: Option<Time>,
    /// When another store will have been silent for too long, if it says nothing until then.
    silent_at: Option<Time>,
}

impl LivenessTimer {
    /// When the next heartbeat is due; `None` before the first.
    pub fn next_heartbeat(&self) -> Option<Time> {
        self.beat_at
    }

    /// When the worker has something to do. The first heartbeat is due at once.
    pub fn deadline(&self) -> Time {
        let heartbeat = self.beat_at.unwrap_or_default();
        self.silent_at.map_or(heartbeat, |silent| silent.min(heartbeat))
    }
}

impl Worker {
    pub(crate) fn begins_beats(&self) -> bool {
        self.number == 0 && self.shared.config.quiesce_idle_regions
    }

    /// Begins a beat when it is time, and tells all workers of stores that fell silent or are back.
    pub(crate) fn beat(&mut self, now: Time) {
        if !self.begins_beats() || now < self.liveness_timer.deadline() {
            return;
        }
        let beats = self.shared.quiescence.liveness();
        for store in beats.look(now) {
            for worker in &self.shared.notices {
                let _ = worker.send(Notice::Changed(store));
            }
        }
        // When a store dies, its regions elect others as soon as that is safe, and not with the next beat.
        self.liveness_timer.silent_at = beats.next_look();
        if self.liveness_timer.beat_at.is_some_and(|due| now < due) {
            return;
        }
        self.liveness_timer.beat_at = Some(now + self.shared.config.heartbeat_interval);
        self.judge_stall(now);
        if self.shared.quiescence.liveness().begin() {
            self.pass_beat(now);
        }
    }

    pub(crate) fn pass_beat(&self, began: Time) {
        match self.shared.notices.get(self.number + 1) {
            Some(next) => drop(next.send(Notice::Beat(began))),
            _ => self.shared.quiescence.liveness().finish(began),
        }
    }

    /// Wakes the regions that rest with this store, unless they can still do so. Those that it only followed
    /// sleep on while it is away. Otherwise the loss of one store would wake all regions of the cluster.
    pub(crate) fn look_at_rest(&mut self, now: Time, store: StoreId) {
        let beats = self.shared.quiescence.liveness().clone();
        let (mut followers, mut share) = (Vec::new(), 0.0);
        for (region, peer) in self.peers.iter_mut() {
            if !peer.rests() || peer.descriptor().peer_on(store).is_none() {
                continue;
            }
            if !peer.is_leader() {
                if peer.may_be_bound_to(store) {
                    followers.push(*region);
                    share += 1.0 / peer.rivals_without(store) as f64;
                }
            } else if !peer.sleeps(now, &beats) {
                peer.tick(now);
                // It may have tried to take somebody along, and rest again.
                self.touched.insert(*region);
            }
        }
        self.begin_campaigns(now, store, followers, share);
        if beats.is_silent(now, store) {
            // Then its replicas count as down. A report may come before, and must not be the last for long.
            self.look_together(now + DOWN_AFTER, store, Peer::report_twice_by)
        } else {
            self.look_together(now + LOOK_AFTER_RETURN, store, Peer::look_by)
        }
    }

    /// Has the leaders of regions with a replica on that store look at what they tell placement, from this
    /// time on, and not all at once.
    fn look_together(&mut self, from: Time, store: StoreId, look: fn(&mut Peer, Time)) {
        let is_concerned =
            |peer: &Peer| peer.is_leader() && peer.descriptor().peer_on(store).is_some();
        self.spread(from, is_concerned, look);
    }

    /// Gives some peers something to do in steps, from this time on, within [`REPORT_ALL_WITHIN`].
    pub(crate) fn spread(
        &mut self,
        from: Time,
        is_concerned: impl Fn(&Peer) -> bool,
        give: fn(&mut Peer, Time),
    ) {
        let count = self.peers.values().filter(|peer| is_concerned(peer)).count();
        let at_once = count.div_ceil(REPORT_STEPS as usize).max(REPORTS_AT_ONCE);
        let (mut due, mut left) = (from, at_once);
        let mut deadlines: Vec<(RegionId, Option<Time>)> = Vec::with_capacity(count);
        for (region, peer) in self.peers.iter_mut().filter(|(_, peer)| is_concerned(peer)) {
            if left == 0 {
                (due, left) = (due + REPORT_ALL_WITHIN / REPORT_STEPS, at_once);
            }
            left -= 1;
            give(peer, due);
            deadlines.push((*region, peer.next_deadline()));
        }
        for (region, deadline) in deadlines {
            self.deadlines.schedule(region, deadline);
        }
    }
}
