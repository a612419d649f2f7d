//! The closed timestamps received from one store, and the read state that follows for each replica
//! here.

use std::collections::HashMap;

use esker_model::{LogIndex, Region, RegionId, Timestamp};
use esker_rpc::proto::kvrpcpb::ClosedTimestampsResponse;

#[derive(Default)]
pub(super) struct Incoming {
    ts: Timestamp,
    regions: HashMap<RegionId, RegionState>,
}

#[derive(Default)]
struct RegionState {
    /// The state that a replica needs for the store's latest timestamp. It is `None` once the store
    /// has stopped closing timestamps for the region.
    latest: Option<ReadState>,
    /// An earlier timestamp and its state, for a replica that has not applied that far yet.
    earlier: Option<(Timestamp, ReadState)>,
}

#[derive(Clone, Copy)]
struct ReadState {
    version: u64,
    index: LogIndex,
}

impl RegionState {
    /// Retires the latest read state. `ts` is the last timestamp for which it holds.
    fn end_latest(&mut self, ts: Timestamp, applied: Option<LogIndex>) {
        let Some(state) = self.latest.take() else { return };
        // A lagging replica keeps the earlier read state, which it can reach sooner.
        let has_reached = |state: ReadState| applied.is_some_and(|applied| state.index <= applied);
        if has_reached(state) || self.earlier.is_none() {
            self.earlier = Some((ts, state));
        }
    }
}

impl Incoming {
    pub fn ts(&self) -> Timestamp {
        self.ts
    }

    /// Applies the response to a request that named [`ts`](Self::ts). `applied` returns the applied
    /// index of a local replica.
    pub fn take(
        &mut self,
        response: ClosedTimestampsResponse,
        applied: impl Fn(RegionId) -> Option<LogIndex>,
    ) {
        if response.is_whole {
            self.regions.iter_mut().for_each(|(id, known)| known.end_latest(self.ts, applied(*id)));
        }
        for update in response.regions {
            let id = RegionId(update.region_id);
            let known = self.regions.entry(id).or_default();

            known.end_latest(self.ts, applied(id));
            known.latest = (update.index != 0)
                .then_some(ReadState { version: update.version, index: LogIndex(update.index) });
        }
        self.ts = Timestamp(response.closed_ts);
    }

    /// The latest timestamp that is closed for a replica, with the log index that it requires.
    pub fn reached(&self, region: &Region, applied: LogIndex) -> Option<(Timestamp, LogIndex)> {
        let known = self.regions.get(&region.id)?;
        let mut states =
            known.latest.map(|state| (self.ts, state)).into_iter().chain(known.earlier);
        let is_reached = |state: &ReadState| state.index <= applied;
        let (ts, state) =
            states.find(|(_, state)| state.version == region.epoch.version && is_reached(state))?;
        Some((ts, state.index.min(applied)))
    }

    /// Forgets regions that are not on this store, unless the other store still reports them.
    /// Returns whether any regions are left.
    pub fn prune(&mut self, is_here: impl Fn(RegionId) -> bool) -> bool {
        self.regions.retain(|id, known| known.latest.is_some() || is_here(*id));
        !self.regions.is_empty()
    }
}
