//! The counters and samples by which a run is judged.

use super::{BEGIN, Event, SAMPLED_EVERY, SAMPLED_SELDOM, World};
use crate::outcome::{Sample, Spread};
use crate::store::{Store, Tally};

impl World {
    /// Counts the operators that have ended since the last round.
    pub(super) fn count_operators(&mut self) {
        let (since, now) = (BEGIN.plus_millis(self.record.counted), self.time());
        for ended in self.cluster.operators.finished().rev() {
            if ended.at < since {
                break;
            }
            // Operators that ended in this very millisecond are counted in the next round.
            if ended.at < now {
                let kind = ended.operator.kind.to_string();
                *self.record.operators.entry(kind).or_default() += 1;
            }
        }
        self.record.counted = self.now;
    }

    /// Recounts each store's leaders, replicas, bytes and requests.
    pub(super) fn tally(&mut self) {
        for store in self.stores.values_mut() {
            store.tally = Tally::default();
        }
        for region in self.regions.iter() {
            for peer in &region.descriptor.peers {
                let Some(store) = self.stores.get_mut(&peer.store) else { continue };
                store.tally.replicas += 1;
                if !peer.witness && !region.filling.contains(&peer.id) {
                    store.tally.bytes += region.bytes;
                }
            }
            let Some(leader) = region.leader else { continue };
            if let Some(store) = self.stores.get_mut(&leader.store) {
                store.tally.leaders += 1;
                store.tally.requests += region.load.requests();
            }
        }
        let table = self.table.iter().filter_map(|id| self.regions.get(*id));
        for peer in table.flat_map(|region| &region.descriptor.peers) {
            if let Some(store) = self.stores.get_mut(&peer.store) {
                store.tally.of_table += 1;
            }
        }
    }

    pub(super) fn sample(&mut self) {
        self.tally();
        let part = self.stores.values().filter(|store| store.takes_part());
        let spread = |of: fn(&Store) -> f64| Spread::of(part.clone().map(of));
        let led = |of: fn(&Store) -> f64| {
            let misplaced = part.clone().filter(|store| store.is_evicted()).map(of).sum();
            Spread::with_misplaced(
                part.clone().filter(|store| !store.is_evicted()).map(of),
                misplaced,
            )
        };
        let sample = Sample {
            second: self.now / 1_000,
            leaders: led(|store| store.tally.leaders as f64),
            data: spread(|store| store.tally.bytes as f64 / store.capacity as f64),
            replicas: spread(|store| store.tally.replicas as f64),
            load: led(|store| store.tally.requests as f64),
            table: spread(|store| store.tally.of_table as f64),
            operators: self.record.operators.values().sum(),
        };
        self.record.samples.push(sample);
        let (many, seldom) = SAMPLED_SELDOM;
        let pause = if self.regions.count() > many { seldom } else { SAMPLED_EVERY };
        self.events.add(self.now + pause, Event::Sample);
    }
}
