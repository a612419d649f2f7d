//! The closed timestamps that a store publishes for the regions that it leads, with the changes of
//! its last rounds.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use esker_model::{LogIndex, Region, RegionId, StoreId, Timestamp};
use esker_raftstore::LeaderPosition;
use esker_rpc::proto::kvrpcpb::{ClosedRegion, ClosedTimestampsResponse};

/// A store that has not asked for more rounds receives all regions.
const MAX_ROUNDS_KEPT: usize = 8;

#[derive(Default)]
pub(super) struct Outgoing {
    ts: Timestamp,
    /// Those for which `ts` is closed, each with the entry that a replica must have.
    regions: HashMap<RegionId, LeaderPosition>,
    /// For each of the last rounds: the timestamp of the one before, and what changed.
    rounds: VecDeque<(Timestamp, Vec<Change>)>,
}

struct Change {
    before: Option<Arc<Region>>,
    after: Option<LeaderPosition>,
}

fn message((region, index): &LeaderPosition) -> ClosedRegion {
    ClosedRegion { region_id: region.id.0, version: region.epoch.version, index: index.0 }
}

impl Outgoing {
    /// The timestamp is closed for the regions of the last round, with these differences.
    pub fn close(&mut self, ts: Timestamp, updates: Vec<(RegionId, Option<LeaderPosition>)>) {
        let mut changes = Vec::new();
        for (region, after) in updates {
            debug_assert!(after.as_ref().is_none_or(|(led, _)| led.id == region));
            let before = match &after {
                Some(led) => self.regions.insert(region, led.clone()),
                None => self.regions.remove(&region),
            };
            let same = |led: &LeaderPosition| (Arc::as_ptr(&led.0), led.1);
            if before.as_ref().map(same) != after.as_ref().map(same) {
                changes.push(Change { before: before.map(|(region, _)| region), after });
            }
        }
        if self.rounds.len() == MAX_ROUNDS_KEPT {
            self.rounds.pop_front();
        }
        self.rounds.push_back((std::mem::replace(&mut self.ts, ts), changes));
        assert!(self.rounds.len() <= MAX_ROUNDS_KEPT);
    }

    /// The response to a store that knows the round of this timestamp. No two rounds have the same,
    /// also across restarts.
    pub fn since(&self, known: Timestamp, requester: StoreId) -> ClosedTimestampsResponse {
        let has_requester = |region: &Region| region.peer_on(requester).is_some();
        let first = self.rounds.iter().position(|(before, _)| *before == known);
        let first = first
            .or((known == self.ts).then_some(self.rounds.len()))
            .filter(|_| known != Timestamp::ZERO);
        let update = |change: &Change| match (&change.before, &change.after) {
            (_, Some(led)) if has_requester(&led.0) => Some(message(led)),
            // Also where the asker's replica was removed: it may not know that, and gets no more entries.
            (Some(region), _) if has_requester(region) => {
                Some(message(&(region.clone(), LogIndex(0))))
            }
            _ => None,
        };
        let regions = match first {
            Some(first) => self
                .rounds
                .range(first..)
                .flat_map(|(_, changes)| changes)
                .filter_map(update)
                .collect(),
            None => {
                self.regions.values().filter(|led| has_requester(&led.0)).map(message).collect()
            }
        };
        ClosedTimestampsResponse {
            closed_ts: self.ts.0,
            is_whole: first.is_none(),
            regions,
            region_error: None,
        }
    }
}
