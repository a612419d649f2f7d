//! The cleanup after a merge: the source's peer ends, and its log goes when the merged data is
//! durable.

use std::collections::VecDeque;

use esker_model::RegionId;

use crate::message::{ApplyTask, Event};
use crate::worker::Worker;

/// Logs of regions that were merged, and the watermarks that must be durable before they go. In the
/// order of the watermarks.
#[derive(Default)]
pub struct MergedLogs(VecDeque<(u64, RegionId)>);

impl MergedLogs {
    /// Whether the log of this region is still to be dropped.
    pub(crate) fn has(&self, region: RegionId) -> bool {
        self.0.iter().any(|(_, kept)| *kept == region)
    }
}

impl Worker {
    /// A neighbour has taken over these regions, with their data.
    pub(crate) fn notify_merged(&self, regions: &[RegionId]) {
        for &region in regions {
            let owner = self.shared.routing.of(region);
            let _ = self.shared.events[owner].send(Event::MergeCommitted { region });
        }
    }

    /// Ends the peer of such a region.
    pub(crate) fn destroy_merged(&mut self, region: RegionId) {
        let Some(peer) = self.peers.get_mut(&region).filter(|peer| !peer.is_destroying()) else {
            return;
        };
        let (generation, last) = (peer.generation(), peer.leader_term());
        peer.begin_destroy_merged();
        self.deadlines.cancel(peer);
        self.withdraw(region, last);
        self.out.apply.push(ApplyTask::DestroyMerged { region, generation });
    }

    /// The region's log leads to data that a neighbour has now, and that a crash may still take back. So it
    /// stays until that data is durable.
    pub(crate) fn keep_merged_log(&mut self, region: RegionId) {
        let watermark = self.shared.logs.watermarks().next();
        self.merged_logs.0.push_back((watermark, region));
    }

    /// Drops the logs that were kept and are not needed any more.
    pub(crate) fn drop_merged_logs(&mut self) {
        let watermarks = self.shared.logs.watermarks();
        while let Some((_, region)) =
            self.merged_logs.0.pop_front_if(|(watermark, _)| watermarks.is_durable(*watermark))
        {
            self.out.log.batch.remove(region.0);
        }
    }
}
