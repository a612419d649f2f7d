//! The cleanup after a merge: the source's peer is destroyed, and its log is deleted once the
//! merged data is durable.

use std::collections::VecDeque;

use esker_model::RegionId;

use crate::message::{ApplyTask, Event};
use crate::worker::Worker;

/// The logs of merged regions, each with the watermark that must be durable before it is deleted.
/// Sorted by watermark.
#[derive(Default)]
pub struct MergedLogs(VecDeque<(u64, RegionId)>);

impl MergedLogs {
    /// Whether this region's log is still waiting to be deleted.
    pub(crate) fn has(&self, region: RegionId) -> bool {
        self.0.iter().any(|(_, kept)| *kept == region)
    }
}

impl Worker {
    /// Tells the workers of these regions that a neighbour has taken them over, with their data.
    pub(crate) fn notify_merged(&self, regions: &[RegionId]) {
        for &region in regions {
            let owner = self.shared.routing.of(region);
            let _ = self.shared.events[owner].send(Event::MergeCommitted { region });
        }
    }

    /// Destroys the peer of a region that has been merged.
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

    /// Keeps a merged region's log until its data is durable. The neighbour owns that data now, but
    /// after a crash only this log could restore it.
    pub(crate) fn keep_merged_log(&mut self, region: RegionId) {
        let watermark = self.shared.logs.watermarks().next();
        self.merged_logs.0.push_back((watermark, region));
    }

    /// Deletes the kept logs that are no longer needed.
    pub(crate) fn drop_merged_logs(&mut self) {
        let watermarks = self.shared.logs.watermarks();
        while let Some((_, region)) =
            self.merged_logs.0.pop_front_if(|(watermark, _)| watermarks.is_durable(*watermark))
        {
            self.out.log.batch.remove(region.0);
        }
    }
}
