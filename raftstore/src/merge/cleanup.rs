//! Regions that were merged into others: their peers here end, and their logs go when nothing needs them
//! any more.

use std::collections::VecDeque;

use esker_model::RegionId;

use crate::message::{ApplyTask, Notice};
use crate::worker::Worker;

/// Logs of regions that were merged, and the points that must be durable before they go. In the order
/// of the points.
#[derive(Default)]
pub struct AbsorbedLogs(VecDeque<(u64, RegionId)>);

impl Worker {
    /// A neighbour has taken over these regions, with their data.
    pub(crate) fn tell_absorbed(&self, regions: &[RegionId]) {
        for &region in regions {
            let owner = self.shared.places.of(region);
            let _ = self.shared.notices[owner].send(Notice::Absorbed { region });
        }
    }

    /// Ends the peer of such a region.
    pub(crate) fn end_absorbed(&mut self, region: RegionId) {
        let Some(peer) = self.peers.get_mut(&region).filter(|peer| !peer.is_destroying()) else {
            return;
        };
        let (generation, last) = (peer.generation(), peer.reign());
        peer.begin_absorbed();
        self.withdraw(region, last);
        self.out.apply.push((region, ApplyTask::EndAbsorbed { region, generation }));
        self.deadlines.schedule(region, None);
    }

    /// The region's log leads to data that a neighbour has now, and that a crash may still take back. So it
    /// stays until that data is durable.
    pub(crate) fn keep_absorbed_log(&mut self, region: RegionId) {
        let point = self.shared.logs.points().next();
        self.absorbed_logs.0.push_back((point, region));
    }

    /// Drops the logs that were kept and are not needed any more.
    pub(crate) fn drop_absorbed_logs(&mut self) {
        let points = self.shared.logs.points();
        while let Some((_, region)) =
            self.absorbed_logs.0.pop_front_if(|(point, _)| points.is_durable(*point))
        {
            self.out.log.batch.remove(region.0);
        }
    }
}
