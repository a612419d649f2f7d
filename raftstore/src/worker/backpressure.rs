//! Backpressure within a worker: the regions that hold work back because a backlog is full.
//!
//! Such a region gets a turn when the backlog has capacity again. The first that was blocked goes
//! first, so that none starves.

use std::collections::BTreeMap;

use esker_model::RegionId;

use super::Worker;
use super::backlog::Backlog;

/// What a region holds back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Held {
    /// Writes, for which the log writer has no capacity.
    pub for_log: bool,
    /// Committed entries, for which the apply worker has no capacity.
    pub for_apply: bool,
}

#[derive(Default)]
pub struct Backpressure {
    /// Regions that keep something until there is capacity for it, and their places in the line for apply.
    held: BTreeMap<RegionId, (Held, u64)>,
    /// The last place that was given.
    last_place: u64,
    /// The region that comes first when there is capacity: the first that found none for any of
    /// its writes.
    begin_with: Option<RegionId>,
    /// Bytes of other stores' entries that were taken in this turn.
    appended: usize,
}

impl Backpressure {
    /// Begins to collect the `touched` regions, which are sorted. Returns the id from which they take
    /// their turns, if one waits for the log.
    pub fn first_in_line(&mut self, touched: &[RegionId]) -> Option<RegionId> {
        let first = self.begin_with?;
        // A turn without capacity does not touch the region, and does not cost it its priority.
        if touched.binary_search(&first).is_ok() || !self.held.contains_key(&first) {
            self.begin_with = None;
        }
        Some(first)
    }

    /// Records what a region holds back after its turn. One that `has_proposed` lets the others go first.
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

    /// The region holds nothing back on this worker.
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

    /// The turn's appends go to the log writer, whose backlog counts them from now on.
    pub fn end_turn(&mut self) {
        self.appended = 0;
    }
}

impl Worker {
    /// Lets regions go on that had to keep something for which there is capacity now.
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
            // With what it holds afterwards, it goes to the end of the line.
            held.for_apply = false;
            region
        });
    }

    /// Asks to be woken when there is capacity for what is held. Returns whether there is already.
    pub(crate) fn wait_for_capacity(&mut self) -> bool {
        // A region that is gone holds nothing.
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
