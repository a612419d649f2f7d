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
    /// What a replica needs for the store's latest timestamp; nothing once the store has ceased to close them.
    latest: Option<ReadState>,
    /// An earlier one, for a replica that is not so far yet.
    earlier: Option<(Timestamp, ReadState)>,
}

#[derive(Clone, Copy)]
struct ReadState {
    version: u64,
    index: LogIndex,
}

impl RegionState {
    /// The store's timestamp `ts` is the last one for which the latest read state holds.
    fn end_latest(&mut self, ts: Timestamp, applied: Option<LogIndex>) {
        let Some(state) = self.latest.take() else { return };
        // A replica that lags keeps the read state that it has.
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

    /// Takes the response to a request that named [`ts`](Self::ts). `applied` says how far a
    /// replica here is.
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

    /// The latest timestamp that is closed for a replica, with the entry that it needs for that.
    pub fn reached(&self, region: &Region, applied: LogIndex) -> Option<(Timestamp, LogIndex)> {
        let known = self.regions.get(&region.id)?;
        let mut states =
            known.latest.map(|state| (self.ts, state)).into_iter().chain(known.earlier);
        let is_reached = |state: &ReadState| state.index <= applied;
        let (ts, state) =
            states.find(|(_, state)| state.version == region.epoch.version && is_reached(state))?;
        Some((ts, state.index.min(applied)))
    }

    /// Forgets regions that are not here, unless the store still speaks of them. Returns whether any are left.
    pub fn prune(&mut self, is_here: impl Fn(RegionId) -> bool) -> bool {
        self.regions.retain(|id, known| known.latest.is_some() || is_here(*id));
        !self.regions.is_empty()
    }
}
