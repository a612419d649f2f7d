//! A worker's side of store liveness: it relays the heartbeats, and wakes regions when support
//! changes. See [`super::liveness`].
//!
//! A store-liveness heartbeat asserts that the leaders on this store are alive. So it is sent only
//! after it has passed through every worker as an event: the first worker starts it, and the last
//! one sends it.

use esker_model::StoreId;
use esker_raft::Time;

use crate::config::{
    DOWN_AFTER, MAX_REPORT_STEPS, MIN_REPORTS_PER_STEP, REPORT_ALL_WITHIN,
    REPORT_DELAY_AFTER_RETURN,
};
use crate::message::Event;
use crate::peer::Peer;
use crate::worker::Worker;

/// The store-liveness timers. Only the first worker sets them.
#[derive(Default)]
pub struct LivenessTimer {
    /// When the first worker should start the next heartbeat.
    heartbeat_at: Option<Time>,
    /// When another store will count as silent, unless it sends something first.
    silent_at: Option<Time>,
}

impl LivenessTimer {
    /// When the next heartbeat is due; `None` before the first.
    pub fn next_heartbeat(&self) -> Option<Time> {
        self.heartbeat_at
    }

    /// When the next timer is due. The first heartbeat is due at once.
    pub fn deadline(&self) -> Time {
        let heartbeat = self.heartbeat_at.unwrap_or_default();
        self.silent_at.map_or(heartbeat, |silent| silent.min(heartbeat))
    }
}

impl Worker {
    pub(crate) fn begins_heartbeats(&self) -> bool {
        self.number == 0 && self.shared.config.quiesce_idle_regions
    }

    /// Starts a heartbeat when one is due, and tells all workers about stores that have fallen
    /// silent or returned.
    pub(crate) fn tick_liveness(&mut self, now: Time) {
        if !self.begins_heartbeats() || now < self.liveness_timer.deadline() {
            return;
        }
        let liveness = self.shared.quiescence.liveness();
        for store in liveness.poll(now) {
            for worker in &self.shared.events {
                let _ = worker.send(Event::SupportChanged(store));
            }
        }
        // Use a separate timer, so that a dead store's regions elect new leaders as soon as that is
        // safe, rather than at the next heartbeat.
        self.liveness_timer.silent_at = liveness.next_check();
        if self.liveness_timer.heartbeat_at.is_some_and(|due| now < due) {
            return;
        }
        self.liveness_timer.heartbeat_at = Some(now + self.shared.config.heartbeat_interval);
        self.evaluate_stall(now);
        if self.shared.quiescence.liveness().begin() {
            self.pass_heartbeat(now);
        }
    }

    pub(crate) fn pass_heartbeat(&self, began: Time) {
        match self.shared.events.get(self.number + 1) {
            Some(next) => drop(next.send(Event::LivenessHeartbeat(began))),
            _ => self.shared.quiescence.liveness().finish(began),
        }
    }

    /// Wakes the quiescent regions that have a replica on `store`, unless they can stay quiescent.
    /// A region in which that store was only a follower stays quiescent while it is away. Otherwise
    /// the loss of one store would wake all regions of the cluster.
    pub(crate) fn on_support_changed(&mut self, now: Time, store: StoreId) {
        let liveness = self.shared.quiescence.liveness().clone();
        let (mut followers, mut share) = (Vec::new(), 0.0);
        for (region, peer) in self.peers.iter_mut() {
            if !peer.is_quiescent() || peer.descriptor().peer_on(store).is_none() {
                continue;
            }
            if !peer.is_leader() {
                if peer.may_support(store) {
                    followers.push(*region);
                    share += 1.0 / peer.rivals_without(store) as f64;
                }
            } else if !peer.stays_quiescent(now, &liveness)
                && !self.campaigns.enqueue_if_due(now, peer, &liveness)
            {
                peer.tick(now);
                // The leader may have tried to catch up a follower, and may quiesce again.
                self.touched.insert(*region);
            }
        }
        self.begin_elections(now, store, followers, share);
        if liveness.is_silent(now, store) {
            // Report when its replicas begin to count as down. A report may be sent before then,
            // and must not be the last one for a long time.
            self.spread_reports(now + DOWN_AFTER, store, Peer::report_twice_by)
        } else {
            self.spread_reports(now + REPORT_DELAY_AFTER_RETURN, store, Peer::check_by)
        }
    }

    /// Schedules `check` for the leaders of all regions with a replica on `store`, in steps that
    /// begin at `from`.
    fn spread_reports(&mut self, from: Time, store: StoreId, check: fn(&mut Peer, Time)) {
        let is_concerned =
            |peer: &Peer| peer.is_leader() && peer.descriptor().peer_on(store).is_some();
        self.spread(from, is_concerned, check);
    }

    /// Calls `give` for each matching peer, with times that are spread in steps over
    /// [`REPORT_ALL_WITHIN`], beginning at `from`.
    pub(crate) fn spread(
        &mut self,
        from: Time,
        is_concerned: impl Fn(&Peer) -> bool,
        give: fn(&mut Peer, Time),
    ) {
        let count = self.peers.values().filter(|peer| is_concerned(peer)).count();
        let batch_size = count.div_ceil(MAX_REPORT_STEPS as usize).max(MIN_REPORTS_PER_STEP);
        let (mut due, mut left) = (from, batch_size);
        for peer in self.peers.values_mut().filter(|peer| is_concerned(peer)) {
            if left == 0 {
                (due, left) = (due + REPORT_ALL_WITHIN / MAX_REPORT_STEPS, batch_size);
            }
            left -= 1;
            give(peer, due);
            self.deadlines.schedule(peer);
        }
    }
}
