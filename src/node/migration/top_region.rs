//! Gives a cluster of format 1 the empty region above all keys, with which later clusters begin.

use std::time::Duration;

use bytes::Bytes;
use esker_model::Region;
use esker_model::limits::KEYS_TOP;
use esker_raftstore::StoreHandle;
use esker_rpc::proto::pdpb::SplitReason;
use tokio::time::{sleep, timeout};

use crate::server::cutter::Cutter;

const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// A region that has lost its quorum does not respond.
const SPLIT_TIMEOUT: Duration = Duration::from_secs(10);

fn spans_top(region: &Region) -> bool {
    region.is_initialized() && region.range.end().is_none() && **region.range.start() < KEYS_TOP[..]
}

/// Splits the last region at [`KEYS_TOP`] when this store leads it. Returns when the store has no
/// replica that spans that key, which is at once in any other cluster.
pub(crate) async fn split_off(store: StoreHandle, cutter: Cutter) {
    let regions = store.delegates().descriptors();
    // The rightmost part of a split keeps the id.
    let Some(id) = regions.into_iter().find(|it| spans_top(it)).map(|it| it.id) else { return };
    while let Some(replica) = store.delegates().get(id) {
        let region = replica.descriptor();
        if !spans_top(&region) || store.is_stopped() {
            return;
        }
        if replica.leads() {
            let keys = vec![Bytes::from_static(&KEYS_TOP)];
            let split = cutter.split(id, region.epoch, keys, SplitReason::Admin);
            if let Ok(Err(error)) = timeout(SPLIT_TIMEOUT, split).await {
                tracing::debug!(region = %id, ?error, "the top region is not split off yet");
            }
        }
        sleep(RETRY_INTERVAL).await;
    }
}
