//! Region operations for bulk work: partitioning a range for parallel work, and splitting before a
//! load.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use esker_common::backoff::Backoff;
use esker_model::{KeyRange, RegionId, memcomparable};
use tokio::time::{sleep, timeout};

use super::{BulkClient, BulkError, Renewal, Space, bounds, inner_bound};
use crate::AdminClient;
use crate::error::{ClientError, ErrorKind};

/// The most regions that one call lists.
const MAX_PARTS: u32 = 4_096;

/// The most keys in one split request, and the most regions that are scattered together.
const MAX_SPLIT_KEYS: usize = 64;

/// The most attempts of a split whose outcome is unknown.
const MAX_SPLIT_ATTEMPTS: usize = 3;

/// How long to wait for a group of new regions to scatter. A load can begin while they still move.
const SCATTER_TIMEOUT: Duration = Duration::from_secs(15);

/// The backoff while placement has not heard of new regions.
const REPORT_BACKOFF: (Duration, Duration) =
    (Duration::from_millis(10), Duration::from_millis(200));

/// Keeps small regions from being merged until it is dropped, or for a minute after its process has died.
pub struct MergeHold {
    _renewal: Renewal,
}

impl BulkClient {
    /// Divides the beginning of a range into at most `limit` parts, about one for each region. The
    /// parts have no gaps, even if placement's map does. Call again from the end of the last part.
    pub async fn partition(
        &self,
        space: Space,
        range: KeyRange,
        limit: u32,
    ) -> Result<Vec<KeyRange>, BulkError> {
        let (stored, limit) = (space.stored_range(&range), limit.clamp(1, MAX_PARTS));
        let regions = self.placement().calls().scan_regions(&stored, limit).await?;
        let (mut parts, mut start) = (Vec::new(), range.start().clone());
        let mut reaches_end = false;
        for found in &regions {
            let end = found.region.range.end().and_then(inner_bound).map(|end| match space {
                Space::Txn => memcomparable::first_key_from(end),
                Space::Raw(_) => end.clone(),
            });
            let Some(end) = end.filter(|end| range.end().is_none_or(|last| end < last)) else {
                reaches_end = true;
                break;
            };
            if let Ok(part) = KeyRange::new(start.clone(), Some(end.clone())) {
                parts.push(part);
                start = end;
            }
        }
        if reaches_end || parts.is_empty() {
            parts.extend(KeyRange::new(start, range.end().cloned()));
        }
        Ok(parts)
    }

    /// Splits regions at keys, and spreads the new regions over the stores. The call is safe to
    /// repeat. A load also works without it, so a refused split is skipped, and regions that are
    /// slow to move finish in the background.
    pub async fn split_and_scatter(&self, space: Space, keys: Vec<Bytes>) -> Result<(), BulkError> {
        let mut keys: Vec<Bytes> = keys.iter().map(|key| boundary(space, key)).collect();
        keys.sort_unstable();
        keys.dedup();
        // The new regions by start key, because the next request splits the last region of this one
        // again.
        let mut made = BTreeMap::new();
        for part in keys.chunks(MAX_SPLIT_KEYS) {
            let mut attempts = 1;
            let regions = loop {
                match self.kv().split_region(part.to_vec()).await {
                    Ok(regions) => break regions,
                    Err(ClientError::OutcomeUnknown { .. }) if attempts < MAX_SPLIT_ATTEMPTS => {
                        attempts += 1;
                    }
                    Err(
                        error @ (ClientError::Other {
                            kind: ErrorKind::Refused, key: Some(_), ..
                        }
                        | ClientError::OutcomeUnknown { .. }),
                    ) => {
                        tracing::warn!(%error, "regions were not split before a load");
                        break Vec::new();
                    }
                    Err(error) => return Err(error.into()),
                }
            };
            made.extend(
                regions.into_iter().map(|region| (region.range.start().clone(), region.id)),
            );
        }
        made.retain(|start, _| keys.binary_search(start).is_ok());
        let made: Vec<RegionId> = made.into_values().collect();
        for group in made.chunks(MAX_SPLIT_KEYS) {
            match timeout(SCATTER_TIMEOUT, self.scatter(group)).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => tracing::warn!(%error, "new regions were not scattered"),
                // Later groups would be as slow, so leave them to the balancer.
                Err(_) => break,
            }
        }
        Ok(())
    }

    async fn scatter(&self, regions: &[RegionId]) -> Result<(), ClientError> {
        let admin = AdminClient::new(self.placement().clone());
        let mut backoff = Backoff::new(REPORT_BACKOFF.0, REPORT_BACKOFF.1);
        loop {
            match admin.scatter_regions(regions, false, SCATTER_TIMEOUT).await {
                Err(ClientError::NoSuchRegion { .. }) => sleep(backoff.step()).await,
                scattered => return scattered.map(drop),
            }
        }
    }

    /// Keeps placement from merging small regions in these ranges, such as those that wait for their data.
    pub async fn hold_merges(
        &self,
        ranges: Vec<(Space, KeyRange)>,
    ) -> Result<MergeHold, BulkError> {
        let stored = |(space, range): (Space, KeyRange)| bounds(&space.stored_range(&range));
        let ranges: Vec<_> = ranges.into_iter().map(stored).collect();
        let (placement, id) = (self.placement().clone(), rand::random());
        placement.calls().hold_merges(id, ranges.clone()).await?;
        let _renewal = Renewal::spawn(move |is_dropped| {
            let (placement, ranges) =
                (placement.clone(), if is_dropped { Vec::new() } else { ranges.clone() });
            async move {
                if let Err(error) = placement.calls().hold_merges(id, ranges).await {
                    tracing::debug!(%error, "a hold on merges was not renewed or released");
                }
            }
        });
        Ok(MergeHold { _renewal })
    }
}

/// The region boundary for a key. A boundary that extends an encoded key would fall among that
/// key's versions, and keep transactions from writing it.
fn boundary(space: Space, key: &Bytes) -> Bytes {
    let stored = space.stored(key);
    stored.slice(..memcomparable::length(&stored).unwrap_or(stored.len()))
}
