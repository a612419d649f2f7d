//! What one store has said of its closed timestamps, and what follows from that for a replica here.

use std::collections::HashMap;

use esker_model::{LogIndex, Region, RegionId, Timestamp};
use esker_rpc::proto::kvrpcpb::ClosedTimestampsResponse;

#[derive(Default)]
pub(super) struct Heard {
    ts: Timestamp,
    regions: HashMap<RegionId, Known>,
}

#[derive(Default)]
struct Known {
    /// What a replica needs for the store's latest timestamp; nothing once the store has ceased to close them.
    latest: Option<Point>,
    /// An earlier one, for a replica that is not so far yet.
    earlier: Option<(Timestamp, Point)>,
}

#[derive(Clone, Copy)]
struct Point {
    version: u64,
    index: LogIndex,
}

impl Known {
    /// The store's timestamp `ts` is the last one for which the latest point holds.
    fn end_latest(&mut self, ts: Timestamp, applied: Option<LogIndex>) {
        let Some(point) = self.latest.take() else { return };
        // A replica that lags keeps the point that it has.
        let has_reached = |point: Point| applied.is_some_and(|applied| point.index <= applied);
        if has_reached(point) || self.earlier.is_none() {
            self.earlier = Some((ts, point));
        }
    }
}

impl Heard {
    pub fn ts(&self) -> Timestamp {
        self.ts
    }

    /// Takes the answer to a request that named [`ts`](Self::ts). `applied` says how far a replica here is.
    pub fn take(
        &mut self,
        answer: ClosedTimestampsResponse,
        applied: impl Fn(RegionId) -> Option<LogIndex>,
    ) {
        if answer.is_whole {
            self.regions.iter_mut().for_each(|(id, known)| known.end_latest(self.ts, applied(*id)));
        }
        for told in answer.regions {
            let id = RegionId(told.region_id);
            let known = self.regions.entry(id).or_default();

            known.end_latest(self.ts, applied(id));
            known.latest = (told.index != 0)
                .then_some(Point { version: told.version, index: LogIndex(told.index) });
        }
        self.ts = Timestamp(answer.closed_ts);
    }

    /// The latest timestamp that is closed for a replica, with the entry that it needs for that.
    pub fn reached(&self, region: &Region, applied: LogIndex) -> Option<(Timestamp, LogIndex)> {
        let known = self.regions.get(&region.id)?;
        let mut points =
            known.latest.map(|point| (self.ts, point)).into_iter().chain(known.earlier);
        let is_reached = |point: &Point| point.index <= applied;
        let (ts, point) =
            points.find(|(_, point)| point.version == region.epoch.version && is_reached(point))?;
        Some((ts, point.index.min(applied)))
    }

    /// Forgets regions that are not here, unless the store still speaks of them. Returns whether any are left.
    pub fn tidy(&mut self, is_here: impl Fn(RegionId) -> bool) -> bool {
        self.regions.retain(|id, known| known.latest.is_some() || is_here(*id));
        !self.regions.is_empty()
    }
}
