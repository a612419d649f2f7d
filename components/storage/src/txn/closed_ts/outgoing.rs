//! The closed timestamps that a store publishes for the regions that it leads, with the changes of
//! its last rounds.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use esker_model::{LogIndex, Region, RegionId, StoreId, Timestamp};
use esker_raftstore::LeaderPosition;
use esker_rpc::proto::kvrpcpb::{ClosedRegion, ClosedTimestampsResponse};

/// A store that has missed more than this many rounds receives all regions, not only the changes.
const MAX_ROUNDS_KEPT: usize = 8;

#[derive(Default)]
pub(super) struct Outgoing {
    ts: Timestamp,
    /// The regions for which `ts` is closed, each with the log index that a replica must have
    /// applied.
    regions: HashMap<RegionId, LeaderPosition>,
    /// For each recent round: the timestamp of the previous round, and the changes since.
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
    /// Closes `ts` for the regions of the last round, modified by `updates`.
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

    /// The response to a store whose last known round has the timestamp `known`. Rounds have unique
    /// timestamps, even across restarts.
    pub fn since(&self, known: Timestamp, requester: StoreId) -> ClosedTimestampsResponse {
        let has_requester = |region: &Region| region.peer_on(requester).is_some();
        let first = self.rounds.iter().position(|(before, _)| *before == known);
        let first = first
            .or((known == self.ts).then_some(self.rounds.len()))
            .filter(|_| known != Timestamp::ZERO);
        let update = |change: &Change| match (&change.before, &change.after) {
            (_, Some(led)) if has_requester(&led.0) => Some(message(led)),
            // Withdraw the region even if the requester's replica was removed. That replica may not
            // know it, and receives no more entries.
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
