//! Backpressure within a worker: the regions that hold work back because a backlog is full.
//!
//! Such a region gets a turn when the backlog has capacity again. The first that was blocked goes
//! first, so that none starves.

use std::collections::BTreeMap;

use esker_model::RegionId;

use super::Worker;
use super::backlog::Backlog;

/// The kinds of work that a region is holding back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Held {
    /// Whether writes are held back because the log writer's backlog is full.
    pub for_log: bool,
    /// Whether committed entries are held back because the apply worker's backlog is full.
    pub for_apply: bool,
}

#[derive(Default)]
pub struct Backpressure {
    /// The regions that are holding work back, each with its position in the queue for apply.
    held: BTreeMap<RegionId, (Held, u64)>,
    /// The last queue position that was assigned.
    last_place: u64,
    /// The region that goes first when the log has capacity again: the first that could propose
    /// none of its writes.
    begin_with: Option<RegionId>,
    /// The bytes of other stores' entries that this turn has accepted.
    appended: usize,
}

impl Backpressure {
    /// The region at which collection of the sorted `touched` regions should start, if one is
    /// waiting for the log.
    pub fn first_in_line(&mut self, touched: &[RegionId]) -> Option<RegionId> {
        let first = self.begin_with?;
        // The region keeps its priority through a turn that has no capacity, and so does not touch
        // it.
        if touched.binary_search(&first).is_ok() || !self.held.contains_key(&first) {
            self.begin_with = None;
        }
        Some(first)
    }

    /// Records what a region holds back after its turn. One that `has_proposed` gets no priority
    /// over the others.
    pub fn record(&mut self, region: RegionId, held: Held, has_proposed: bool) {
        if held == Held::default() {
            self.release(region);
            return;
        }
        self.last_place += 1;
        let waited = self.held.get(&region).filter(|(before, _)| before.for_apply);
        self.held.insert(region, (held, waited.map_or(self.last_place, |(_, place)| *place)));
        if held.for_log && !has_proposed {
            self.begin_with.get_or_insert(region);
        }
    }

    /// Records that the region holds nothing back on this worker.
    pub fn release(&mut self, region: RegionId) {
        self.held.remove(&region);
    }

    /// Bytes of other stores' entries that this turn has accepted.
    pub fn appended(&self) -> usize {
        self.appended
    }

    pub fn count_appended(&mut self, bytes: usize) {
        self.appended += bytes;
    }

    /// Resets the count, because the turn's appends now count in the log writer's backlog.
    pub fn end_turn(&mut self) {
        self.appended = 0;
    }
}

impl Worker {
    /// Touches the regions whose held work has capacity now.
    pub(crate) fn take_up_held(&mut self) {
        let mut first: Option<(RegionId, &mut Held, u64)> = None;
        for (&region, (held, place)) in &mut self.backpressure.held {
            let has_capacity = |backlog: &Backlog| backlog.has_capacity_for(0);
            let may_apply =
                held.for_apply && has_capacity(self.shared.apply_backlog(self.number, region));
            if may_apply || held.for_log && has_capacity(self.shared.logs.backlog()) {
                self.touched.insert(region);
            }
            if may_apply && first.as_ref().is_none_or(|(.., other)| *place < *other) {
                first = Some((region, held, *place));
            }
        }
        self.out.first_to_apply = first.map(|(region, held, _)| {
            // If it still holds work afterwards, it goes to the end of the queue.
            held.for_apply = false;
            region
        });
    }

    /// Asks to be woken when there is capacity for held work. Returns true if there is capacity
    /// already.
    pub(crate) fn wait_for_capacity(&mut self) -> bool {
        // Forget regions that have left this worker.
        self.backpressure.held.retain(|region, _| self.peers.contains_key(region));
        let mut has_capacity = false;
        if self.backpressure.held.values().any(|(held, _)| held.for_log) {
            has_capacity |= self.shared.logs.backlog().wait(self.number);
        }
        for (number, backlog) in self.shared.apply.backlogs().iter().enumerate() {
            let applier = |region| self.shared.routing.applier_of(self.number, region);
            let mut held = self.backpressure.held.iter().filter(|(_, (held, _))| held.for_apply);
            if held.any(|(region, _)| applier(*region) == number) {
                has_capacity |= backlog.wait(self.number);
            }
        }
        has_capacity
    }
}
