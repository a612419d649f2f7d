//! The last step of a migration. Newer clusters start with an empty region above all keys, and this
//! step splits that region off in a cluster of format 1.

use std::time::Duration;

use bytes::Bytes;
use esker_client::PlacementClient;
use esker_model::limits::KEYS_TOP;
use esker_model::{Region, RegionId};
use esker_raftstore::StoreHandle;
use esker_rpc::proto::pdpb::SplitReason;
use tokio::time::{sleep, timeout};

use crate::store::split_checker::SplitChecker;

const RETRY_INTERVAL: Duration = Duration::from_millis(100);
const LOOKUP_INTERVAL: Duration = Duration::from_secs(1);
/// A region that has lost its quorum does not respond.
const SPLIT_TIMEOUT: Duration = Duration::from_secs(10);

fn is_top(region: &Region) -> bool {
    **region.range.start() >= KEYS_TOP[..]
}

fn spans_top(region: &Region) -> bool {
    region.is_initialized() && region.range.end().is_none() && !is_top(region)
}

/// Splits the last region at [`KEYS_TOP`] if this store becomes its leader. Returns when the
/// cluster has that boundary, which a cluster that was never migrated has from the start.
pub(crate) async fn split_off(
    store: StoreHandle,
    placement: PlacementClient,
    split_checker: SplitChecker,
) {
    while !store.is_stopped() {
        let regions = store.delegates().descriptors();
        if regions.iter().any(|region| is_top(region)) {
            return;
        }
        if let Some(last) = regions.iter().find(|region| spans_top(region)) {
            // The rightmost part of a split keeps the id.
            split_when_leading(&store, &split_checker, last.id).await;
        } else {
            // Keep checking until the split is made, because a replica of the last region may still
            // move here.
            let found = placement.calls().region_by_key(Bytes::from_static(&KEYS_TOP)).await;
            if matches!(found, Ok(Some(last)) if is_top(&last.region)) {
                return;
            }
        }
        sleep(LOOKUP_INTERVAL).await;
    }
}

/// Returns when the region is split, or has left this store.
async fn split_when_leading(store: &StoreHandle, split_checker: &SplitChecker, id: RegionId) {
    while let Some(replica) = store.delegates().get(id) {
        let region = replica.descriptor();
        if !spans_top(&region) || store.is_stopped() {
            return;
        }
        if replica.leads() {
            let keys = vec![Bytes::from_static(&KEYS_TOP)];
            let split = split_checker.split(id, region.epoch, keys, SplitReason::Admin);
            if let Ok(Err(error)) = timeout(SPLIT_TIMEOUT, split).await {
                tracing::debug!(region = %id, ?error, "the top region is not split off yet");
            }
        }
        sleep(RETRY_INTERVAL).await;
    }
}
