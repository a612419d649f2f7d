//! What a store has closed for the regions that it leads, and what has changed of that in its last rounds.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use esker_model::{LogIndex, Region, RegionId, StoreId, Timestamp};
use esker_rpc::proto::kvrpcpb::{ClosedRegion, ClosedTimestampsResponse};

/// A store that has not asked for more rounds is told of all regions.
const MAX_ROUNDS_KEPT: usize = 8;

/// A region, and the entry that a replica must have.
type Led = (Arc<Region>, LogIndex);

#[derive(Default)]
pub(super) struct Announced {
    ts: Timestamp,
    /// Those for which `ts` is closed, each with the timestamp of the last round that found it so.
    regions: HashMap<RegionId, (Led, Timestamp)>,
    /// For each of the last rounds: the timestamp of the one before, and what changed.
    rounds: VecDeque<(Timestamp, Vec<Change>)>,
}

struct Change {
    before: Option<Arc<Region>>,
    after: Option<Led>,
}

fn message((region, index): &Led) -> ClosedRegion {
    ClosedRegion { region_id: region.id.0, version: region.epoch.version, index: index.0 }
}

impl Announced {
    /// The timestamp is closed for these regions, and for no others.
    pub fn close(&mut self, ts: Timestamp, all: Vec<Led>) {
        let (mut changes, count) = (Vec::new(), all.len());
        for led in all {
            match self.regions.get_mut(&led.0.id) {
                Some((known, seen)) if known.1 == led.1 && Arc::ptr_eq(&known.0, &led.0) => {
                    *seen = ts
                }
                _ => {
                    let before = self.regions.insert(led.0.id, (led.clone(), ts));
                    changes.push(Change {
                        before: before.map(|(before, _)| before.0),
                        after: Some(led),
                    });
                }
            }
        }
        if self.regions.len() > count {
            let gone = self.regions.extract_if(|_, (_, seen)| *seen != ts);
            changes.extend(gone.map(|(_, (led, _))| Change { before: Some(led.0), after: None }));
        }
        if self.rounds.len() == MAX_ROUNDS_KEPT {
            self.rounds.pop_front();
        }
        self.rounds.push_back((std::mem::replace(&mut self.ts, ts), changes));
    }

    /// The answer to a store that knows the round of this timestamp. No two rounds have the same, also across
    /// restarts.
    pub fn since(&self, known: Timestamp, asker: StoreId) -> ClosedTimestampsResponse {
        let is_asker = |region: &Region| region.peer_on(asker).is_some();
        let first = self.rounds.iter().position(|(before, _)| *before == known);
        let first = first
            .or((known == self.ts).then_some(self.rounds.len()))
            .filter(|_| known != Timestamp::ZERO);
        let told = |change: &Change| match (&change.before, &change.after) {
            (_, Some(led)) if is_asker(&led.0) => Some(message(led)),
            // Also where the asker's replica was removed: it may not know that, and gets no more entries.
            (Some(region), _) if is_asker(region) => Some(message(&(region.clone(), LogIndex(0)))),
            _ => None,
        };
        let regions = match first {
            Some(first) => self
                .rounds
                .range(first..)
                .flat_map(|(_, changes)| changes)
                .filter_map(told)
                .collect(),
            None => self
                .regions
                .values()
                .filter(|(led, _)| is_asker(&led.0))
                .map(|(led, _)| message(led))
                .collect(),
        };
        ClosedTimestampsResponse {
            closed_ts: self.ts.0,
            is_whole: first.is_none(),
            regions,
            region_error: None,
        }
    }
}
