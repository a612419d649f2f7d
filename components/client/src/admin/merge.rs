//! Region merges. Placement plans them, because the replicas of both regions must first be on the
//! same stores, and the stores carry them out. A merge whose end is not known returns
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
    /// Merges a region into a neighbour, which takes over its keys, and returns that one when it has
    /// them. It may take minutes if the region is on other stores than its neighbour, because its data is
    /// copied first. Where something else is being done to one of the two, placement is asked up to
    /// [`CHANGE_ATTEMPTS`] times.
    ///
    /// # Errors
    /// `Refused` with the reason, if nothing was done or the merge was aborted,
    /// `NotFound`, and `OutcomeUnknown` when `max_wait` has ended,
    /// or when it cannot be learnt what became of the merge. Then it may happen yet.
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
            let response = self.placement.merge_region(region, into).await?;
            if response.refusal.is_empty() {
                break;
            }
            if !response.is_passing || attempts == CHANGE_ATTEMPTS {
                // The call is repeated where its response is lost, and the region may be gone by
                // then.
                let found = self.placement.region_by_id(into).await?.filter(covers_source);
                return found.ok_or_else(|| not_merged(region, into, &response.refusal));
            }
            attempts += 1;
            sleep(POLL_INTERVAL).await;
        }
        loop {
            // Asked before the map is read, which then shows what a merge that has ended did.
            let progress = self.placement.merge_progress(region).await?;
            let found = self.placement.region_by_id(into).await?;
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
