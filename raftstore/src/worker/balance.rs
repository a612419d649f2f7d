//! Load balancing between a store's workers: regions move so that no worker is much busier than
//! another.
//!
//! A region moves only while none of its entries is being applied, so that nothing whose order
//! matters is in flight. Its log writes may still be in flight. The old worker remembers the new
//! owner, and forwards later inputs and events, which arrive after the region itself. The new
//! worker publishes the new location (`routing.rs`).
//!
//! A region that is busier than all the worker's other regions together stays, and the others move
//! away.

use std::time::Duration;

use esker_model::RegionId;
use esker_raft::{PeerId, Progress, ProgressState, Time};

use super::Worker;
use super::interest::AwaitsSync;
use crate::message::{Adopted, ApplyTask, Event, Input};
use crate::peer::{Lifecycle, Peer};
use crate::store::id_hash::IdMap;

/// How often a worker compares its load with the other workers'.
const BALANCE_INTERVAL: Duration = Duration::from_secs(1);

/// How long a worker's published load stays valid. A worker that has not updated it for longer
/// counts as idle.
const LOAD_TTL_NANOS: u64 = 3 * BALANCE_INTERVAL.as_nanos() as u64;

/// The maximum number of regions that a worker moves at once.
const MAX_MOVED_REGIONS: usize = 64;

/// How soon a moved region sends a heartbeat to placement. It may have missed a request for one
/// while it moved.
const REPORT_WITHIN: Duration = Duration::from_secs(1);

/// The load that one peer puts on its worker.
#[derive(Default)]
pub struct PeerLoad {
    /// Whether the peer will move to another worker once its current apply has finished. It starts
    /// no new apply until then.
    is_moving: bool,
    /// The number of turns, requests and messages since the worker's last check, up to the peer's
    /// last turn.
    work: usize,
    /// The number of requests and messages since the peer's last turn.
    arrived: usize,
    /// The peer's work per interval when it was last chosen to move.
    rate: f64,
}

impl PeerLoad {
    /// Whether the peer is about to move to another worker.
    pub fn is_moving(&self) -> bool {
        self.is_moving
    }

    fn set_moving(&mut self, is_moving: bool) {
        self.is_moving = is_moving;
    }

    /// Counts a request or a message.
    pub fn count_input(&mut self) {
        self.arrived += 1;
    }

    /// Returns the work since the last call, and resets it.
    fn take(&mut self) -> usize {
        std::mem::take(&mut self.work)
    }
}

/// One worker's state for load balancing.
#[derive(Default)]
pub struct Balancer {
    /// The new worker of each region that has moved away and not returned.
    moved: IdMap<RegionId, usize>,
    /// The regions that will move once their current apply has finished, each with its destination.
    leaving: Vec<(RegionId, usize)>,
    /// The regions that have had work since the last check of the workers' loads.
    worked: Vec<RegionId>,
    /// The times of the last check and of the next.
    checked_at: Time,
    balance_at: Time,
    /// Present for a while after regions have left, because their syncs may still be reported here
    /// and must be forwarded promptly.
    awaits_sync: Option<AwaitsSync>,
}

impl Balancer {
    /// Counts a turn of the region whose peer has this `load`.
    pub fn count_turn(&mut self, region: RegionId, load: &mut PeerLoad) {
        if load.work == 0 {
            self.worked.push(region);
        }
        load.work += 1 + std::mem::take(&mut load.arrived);
    }

    fn intervals_since_check(&self, now: Time) -> f64 {
        (now - self.checked_at).div_duration_f64(BALANCE_INTERVAL)
    }
}

impl Peer {
    /// Whether this peer may move to another worker once its current apply has finished.
    pub fn may_move(&self) -> bool {
        let waits_for_snapshot =
            |(_, progress): (PeerId, Progress)| progress.state == ProgressState::Snapshot;
        self.is_initialized()
            && self.lifecycle == Lifecycle::Serving
            && !self.is_installing()
            && !self.group.progress().any(waits_for_snapshot)
    }

    /// Whether no entries are being applied, so that nothing whose order matters is in flight.
    pub fn is_apply_idle(&self) -> bool {
        !self.group.is_applying()
    }
}

impl Worker {
    /// Moves regions to the idlest worker, if that one has had much less work.
    pub(crate) fn balance(&mut self, now: Time) {
        let is_due = now >= self.balancer.balance_at;
        if is_due {
            // Clear this before any move of this turn, which needs the next syncs to wake this
            // worker.
            self.balancer.awaits_sync = None;
        }
        self.move_idle_regions(now);
        if !is_due {
            return;
        }
        self.balancer.balance_at = now + BALANCE_INTERVAL;
        for (region, _) in std::mem::take(&mut self.balancer.leaving) {
            // The region did not finish applying within the interval, so it stays.
            self.keep(now, region);
        }
        // Checks are not evenly spaced, so normalise the work to one interval.
        let intervals = self.balancer.intervals_since_check(now).max(1.0);
        let load_of = |work: usize| (work as f64 / intervals) as usize;
        self.balancer.checked_at = now;
        let mut works: Vec<(usize, RegionId)> = Vec::with_capacity(self.balancer.worked.len());
        for region in self.balancer.worked.drain(..) {
            if let Some(peer) = self.peers.get_mut(&region) {
                works.push((peer.load.take(), region));
            }
        }
        let own = load_of(works.iter().map(|(work, _)| work).sum());
        let routing = &self.shared.routing;
        routing.count(self.number, own, now);
        let (idlest, least) = routing.idlest(Time(now.0.saturating_sub(LOAD_TTL_NANOS)));
        let excess = own.saturating_sub(least);
        if idlest == self.number || excess < self.shared.config.worker_excess.max(own / 4) {
            return;
        }
        // Move only half of the excess, or the other worker would become the busier one.
        let half = (excess as f64 * intervals / 2.0) as usize;
        let mut left = half;
        works.sort_unstable_by(|one, other| other.cmp(one));
        for (work, region) in works {
            if work <= left
                && self.balancer.leaving.len() < MAX_MOVED_REGIONS
                && let Some(peer) = self.peers.get_mut(&region)
                && peer.may_move()
            {
                peer.load.set_moving(true);
                peer.load.rate = work as f64 / intervals;
                self.balancer.leaving.push((region, idlest));
                left -= work;
            }
        }
        if !self.balancer.leaving.is_empty() {
            // Publish the expected loads at once, or all busy workers would choose the same
            // destination.
            let given = load_of(half - left);
            routing.count(self.number, own - given, now);
            routing.count(idlest, least + given, now);
            // Skip an interval, so that the other worker can measure its new load first.
            self.balancer.balance_at = now + 2 * BALANCE_INTERVAL;
        }
        self.move_idle_regions(now);
    }

    /// Moves the regions that have finished applying.
    fn move_idle_regions(&mut self, now: Time) {
        if self.balancer.leaving.is_empty() {
            return;
        }
        let mut gone = 0;
        let mut leaving = std::mem::take(&mut self.balancer.leaving);
        leaving.retain(|&(region, worker)| {
            if self.peers.get(&region).is_some_and(Peer::may_move) {
                let went = self.move_to(worker, region);
                gone += u64::from(went);
                return !went;
            }
            self.keep(now, region);
            false
        });
        self.balancer.leaving = leaving;
        metrics::counter!("esker_regions_moved_between_workers_total").increment(gone);
    }

    /// Cancels the move of a region, if the region still exists.
    fn keep(&mut self, now: Time, region: RegionId) {
        if let Some(peer) = self.peers.get_mut(&region) {
            peer.load.set_moving(false);
            self.touched.insert(region);
            // Schedule it now, so that a turn follows.
            self.deadlines.schedule_by(peer, now);
        }
    }

    /// Moves a region to another worker. Returns false if it cannot move yet.
    fn move_to(&mut self, worker: usize, region: RegionId) -> bool {
        let may_go = |peer: &Peer| peer.may_move() && peer.is_apply_idle();
        if !self.peers.get(&region).is_some_and(may_go) {
            return false;
        }
        let Some(mut peer) = self.peers.remove(&region) else { return false };
        peer.awaits_sync = None;
        self.balancer.awaits_sync =
            Some(AwaitsSync::begin(self.shared.routing.interest(self.number)));
        self.deadlines.cancel(&mut peer);
        self.backpressure.release(region);
        let shared = &self.shared;
        let applier = |worker| shared.routing.applier_of(worker, region);
        let (from, to) = (applier(self.number), applier(worker));
        if from != to {
            let (registration, generation) = (peer.registration(), peer.generation());
            let _ =
                shared.apply.senders()[from].send(vec![ApplyTask::Leave { region, generation }]);
            let _ = shared.apply.senders()[to].send(vec![registration]);
        }
        let _ = shared.events[worker].send(Event::Adopt(Adopted(peer)));
        self.balancer.moved.insert(region, worker);
        true
    }

    /// Takes over a region from another worker.
    pub(crate) fn adopt(&mut self, now: Time, mut peer: Box<Peer>) {
        let region = peer.id();
        self.balancer.moved.remove(&region);
        self.shared.routing.put(region, self.number);
        peer.load.set_moving(false);
        // Credit its work as if it had been here since the last check, or the next check would
        // understate the load.
        peer.load.work = (peer.load.rate * self.balancer.intervals_since_check(now)) as usize;
        if peer.load.work > 0 {
            self.balancer.worked.push(region);
        }
        if self.is_corrupt {
            peer.mark_corrupt(now);
        } else {
            peer.yield_elections(self.shedding.is_some());
        }
        if self.stopping {
            peer.stop();
        }
        peer.report_by(now + REPORT_WITHIN);
        if peer.is_quiescent() {
            // Support may have been withdrawn while the peer was in transit.
            peer.tick(now);
        }
        self.insert_peer(peer);
    }

    /// The worker to which this one has moved the region, unless it has returned.
    pub(crate) fn elsewhere(&self, region: RegionId) -> Option<usize> {
        self.balancer.moved.get(&region).copied()
    }

    /// Forwards an input whose region has moved to another worker. Returns the input if it belongs
    /// here.
    pub(crate) fn pass_on_input(&self, input: Input) -> Option<Input> {
        match input.region().and_then(|region| self.elsewhere(region)) {
            Some(worker) => {
                let _ = self.shared.events[worker].send(Event::PassedOn(Box::new(input)));
                None
            }
            None => Some(input),
        }
    }

    /// Forwards an event whose region has moved to another worker. Returns the event if it belongs
    /// here.
    pub(crate) fn pass_on(&self, event: Event) -> Option<Event> {
        match event.region().and_then(|region| self.elsewhere(region)) {
            Some(worker) => {
                let _ = self.shared.events[worker].send(event);
                None
            }
            None => Some(event),
        }
    }
}
