//! A client that prepares a table: it splits one region into many, and has them scattered.

use esker_model::{PeerId, RegionId};
use esker_placement::cluster::Cluster;
use esker_placement::operator::OperatorKind;

use super::{BEGIN, Event, World, next_id, split_keys};
use crate::event_queue::Millis;

/// The pause before the client repeats its request.
const SCATTER_RETRY_MS: Millis = 1_000;

fn is_scattering(cluster: &Cluster) -> bool {
    cluster.operators.iter().any(|operator| operator.kind == OperatorKind::Scatter)
}

impl World {
    /// Splits the least used region into `parts` regions, which all start on that region's stores.
    pub(super) fn split_table(&mut self, parts: u64) {
        let quiet = self.regions.iter().min_by_key(|region| region.load.requests());
        let Some(region) = quiet else { return };
        let (id, last_id) = (region.descriptor.id, self.ids);
        let keys = split_keys(&region.descriptor.range, parts);
        let sizes = vec![region.bytes / parts; keys.len()];
        self.split(id, &keys, &sizes);
        let all = self.regions.iter().map(|region| region.descriptor.id);
        let is_part = |part: &RegionId| *part == id || part.0 > last_id;
        self.table = all.filter(is_part).collect();
        self.events.add(self.now + SCATTER_RETRY_MS, Event::Scatter);
    }

    /// Placement starts only as many moves as the stores' limits allow. The client therefore waits
    /// for those moves and repeats its request for the whole table, until no move is started or
    /// refused.
    pub(super) fn scatter(&mut self) {
        if !is_scattering(&self.cluster) {
            let (ids, time) = (&mut self.ids, BEGIN.plus_millis(self.now));
            let (commands, refused) =
                self.cluster.scatter(&self.table, time, &mut || Some(PeerId(next_id(ids))));
            self.send(commands);
            if refused.is_empty() && !is_scattering(&self.cluster) {
                return;
            }
        }
        self.events.add(self.now + SCATTER_RETRY_MS, Event::Scatter);
    }

    /// The fewest bytes that must be copied until each store has its share of the table.
    pub(super) fn to_scatter(&self) -> u64 {
        let Some(region) = self.table.last().and_then(|id| self.regions.get(*id)) else {
            return 0;
        };
        let part = self.stores.values().filter(|store| store.takes_part());
        let held: Vec<u64> = part.map(|store| store.tally.of_table).collect();
        let share = held.iter().sum::<u64>() / held.len().max(1) as u64;
        held.iter().map(|held| share.saturating_sub(*held) * region.bytes).sum()
    }
}
