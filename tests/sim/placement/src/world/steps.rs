//! The steps of a scenario: traffic shifts, and stores that come and go.

use esker_model::StoreId;
use esker_placement::map::StoreState;
use esker_placement::schedule::tuning::StorePolicy;
use rand::RngExt as _;

use super::{DOWN_AFTER, ELECTION, Event, MINUTE, REPLICAS, World};
use crate::region::Load;
use crate::scenario::{Size, Step};
use crate::store::Store;

impl World {
    /// Redistributes the clients' load over the regions.
    pub(super) fn shift(&mut self) {
        let traffic = self.scenario.traffic;
        let regions = self.regions.iter().map(|region| &region.descriptor);
        let mut regions: Vec<_> =
            regions.map(|region| (region.range.start().clone(), region.id)).collect();
        regions.sort_unstable();
        let regions: Vec<_> = regions.into_iter().map(|(_, region)| region).collect();
        for (id, load) in traffic.spread(&regions, self.stores.len() as u64, self.phase) {
            let Some(region) = self.regions.get_mut(id) else { continue };
            region.pass(self.now);
            let was_idle = std::mem::replace(&mut region.load, load) == Load::default();
            if was_idle && load != Load::default() {
                region.heartbeat_timer.on_use(self.now, id);
                self.events.add(region.heartbeat_timer.next(), Event::Report(id));
            }
        }
        self.phase += 1;
        if traffic.moves_after > 0 {
            self.events.add(self.now + traffic.moves_after * MINUTE, Event::Shift);
        }
    }

    /// Executes step number `at` of the scenario.
    pub(super) fn step(&mut self, at: usize) {
        let (_, step) = self.scenario.steps[at];
        match step {
            Step::Lose => {
                if let Some((id, _)) = self.victim() {
                    self.lose(id);
                }
            }
            Step::Return => self.come_back(),
            Step::Drain => {
                if let Some((id, store)) = self.victim() {
                    store.drains = true;
                    self.register(id, StoreState::Offline);
                }
            }
            Step::Add { one_for } => {
                let size =
                    Size { stores: self.stores.len() as u64, regions: self.regions.count() as u64 };
                for _ in 0..size.stores.div_ceil(one_for.max(1)) {
                    self.add_store(size, 1);
                }
            }
            Step::Evict => {
                if let Some((id, store)) = self.victim() {
                    store.leads_nothing = true;
                    let tuning = &mut self.cluster.config.tuning;
                    let known = tuning.store(id);
                    tuning.decide(id, StorePolicy { leads_nothing: true, ..known });
                }
            }
            Step::SlowDown => {
                if let Some((_, store)) = self.victim() {
                    store.is_slow = true;
                }
            }
            Step::Recover => {
                for store in self.stores.values_mut() {
                    store.is_slow = false;
                }
            }
            Step::Scatter { for_each_store } => {
                self.split_table(for_each_store * self.stores.len() as u64);
            }
        }
        self.tally();
        self.record.disturbed = self.now;
        self.record.least_copied = self.to_copy() + self.to_scatter();
    }

    /// The store that the next step affects: the last one that is alive and not draining.
    fn victim(&mut self) -> Option<(StoreId, &mut Store)> {
        let found = self.stores.iter_mut().rev().find(|(_, store)| store.takes_part());
        found.map(|(id, store)| (*id, store))
    }

    /// The fewest bytes that must be copied until the live stores hold all replicas, in proportion
    /// to their capacity.
    pub(super) fn to_copy(&self) -> u64 {
        let all: u64 = self.regions.iter().map(|region| region.bytes * REPLICAS).sum();
        let part = self.stores.values().filter(|store| store.takes_part());
        let capacity: u64 = part.clone().map(|store| store.capacity).sum();
        let share = |store: &Store| all as f64 * store.capacity as f64 / capacity as f64;
        part.map(|store| (share(store) as u64).saturating_sub(store.tally.bytes)).sum()
    }

    fn lose(&mut self, lost: StoreId) {
        if let Some(store) = self.stores.get_mut(&lost) {
            store.dead_since = Some(self.now);
        }
        for region in self.regions.iter_mut() {
            let id = region.descriptor.id;
            if region.descriptor.peer_on(lost).is_none() {
                continue;
            }
            if region.leader.is_some_and(|leader| leader.store == lost) {
                region.leader = None;
                let elected = ELECTION + self.random.random_range(0..ELECTION / 2);
                self.events.add(self.now + elected, Event::Elect(id));
            }
            let missed = self.now + DOWN_AFTER;
            region.heartbeat_timer.report_change_by(missed);
            self.events.add(missed, Event::Report(id));
        }
    }

    fn come_back(&mut self) {
        let dead = self.stores.iter_mut().filter(|(_, store)| !store.is_alive());
        let mut back = Vec::new();
        for (id, store) in dead {
            store.dead_since = None;
            back.push(*id);
        }
        let soon = self.now + ELECTION;
        for region in self.regions.iter_mut() {
            let id = region.descriptor.id;
            if back.iter().any(|store| region.descriptor.peer_on(*store).is_some()) {
                region.heartbeat_timer.report_change_by(soon);
                self.events.add(soon, Event::Report(id));
            }
        }
    }
}
