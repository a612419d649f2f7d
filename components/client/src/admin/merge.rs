//! Region merges. Placement plans them, because the replicas of both regions must first be on the
//! same stores, and the stores carry them out. A merge whose outcome is unknown fails with
//! `OutcomeUnknown`.

use std::time::Duration;

use esker_model::{KeyRange, RegionId};
use esker_rpc::proto::esker::MergeState;
use tokio::time::{sleep, timeout};

use super::AdminClient;
use super::region::{CHANGE_ATTEMPTS, POLL_INTERVAL};
use crate::error::ClientError;
use crate::placement::RegionInfo;

impl AdminClient {
    /// Merges a region into a neighbour, and returns the merged region. If the two are on different
    /// stores, the region's data is copied first, which may take minutes. While either region has
    /// another change in progress, the client tries up to [`CHANGE_ATTEMPTS`] times.
    ///
    /// # Errors
    /// `NotFound` if a region does not exist. `Refused` if placement refused or aborted the merge.
    /// `OutcomeUnknown` if `max_wait` has passed or placement's leader has changed; the merge may
    /// still happen then.
    pub async fn merge_region(
        &self,
        region: RegionId,
        into: RegionId,
        max_wait: Duration,
    ) -> Result<RegionInfo, ClientError> {
        if region == into {
            return Err(not_merged(region, into, "that is the same region; name a neighbour"));
        }
        let range = self.region(region).await?.region.range;
        self.region(into).await?;
        match timeout(max_wait, self.merge(region, into, &range)).await {
            // The merge may have begun.
            Ok(Err(lost @ ClientError::PlacementUnreachable { .. })) => {
                Err(unknown(region, lost.to_string()))
            }
            Ok(ended) => ended,
            Err(_) => Err(unknown(region, format!("it was not done within {max_wait:?}"))),
        }
    }

    async fn merge(
        &self,
        region: RegionId,
        into: RegionId,
        range: &KeyRange,
    ) -> Result<RegionInfo, ClientError> {
        let covers_source = |found: &RegionInfo| found.region.range.contains_range(range);
        let mut attempts = 1;
        loop {
            let response = self.placement.calls().merge_region(region, into).await?;
            if response.refusal.is_empty() {
                break;
            }
            if !response.is_passing || attempts == CHANGE_ATTEMPTS {
                // A call whose response was lost is retried, so the first attempt may have merged
                // the region already.
                let found = self.placement.calls().region_by_id(into).await?.filter(covers_source);
                return found.ok_or_else(|| not_merged(region, into, &response.refusal));
            }
            attempts += 1;
            sleep(POLL_INTERVAL).await;
        }
        loop {
            // Fetch the progress first, so that the region lookup reflects a merge that has ended.
            let progress = self.placement.calls().merge_progress(region).await?;
            let found = self.placement.calls().region_by_id(into).await?;
            match (progress.state(), found) {
                (MergeState::Done, Some(found)) => return Ok(found),
                (_, Some(found)) if covers_source(&found) => return Ok(found),
                (MergeState::GivenUp, _) => {
                    return Err(not_merged(region, into, &progress.reason));
                }
                (MergeState::Unknown, Some(_)) => {
                    let reason = "placement's leader has changed since it was requested".to_owned();
                    return Err(unknown(region, reason));
                }
                _ => sleep(POLL_INTERVAL).await,
            }
        }
    }
}

fn unknown(region: RegionId, reason: String) -> ClientError {
    ClientError::change_unknown("the merge", region, &reason)
}

fn not_merged(region: RegionId, into: RegionId, reason: &str) -> ClientError {
    ClientError::refused(format!("region {region} was not merged into region {into}"), reason)
}
