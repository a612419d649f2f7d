//! Stale-peer detection through placement. A replica that has long had no leader flows in, and the
//! peers that it can ask whether it still is a member flow out.
//!
//! It asks the members that it knows. If all of them have left before it did, none knows of its removal.
//! Placement knows the members of today. It decides nothing here: what it knows may be old, and the replica
//! ends only on the word of a store that has applied its removal.

use esker_client::{ClientError, PlacementClient};
use esker_model::RegionId;
use esker_raftstore::StoreHandle;
use tokio::sync::mpsc;

/// Replicas that wait for their look-up. One that does not fit comes again later.
pub const MAX_WAITING_LOOKUPS: usize = 1 << 10;

/// Looks the regions up one at a time, so that a store with thousands of them does not storm placement.
pub async fn run(
    store: StoreHandle,
    placement: PlacementClient,
    mut lookups: mpsc::Receiver<RegionId>,
) {
    while let Some(region) = lookups.recv().await {
        if let Err(error) = resolve_members(&store, &placement, region).await {
            tracing::debug!(%region, %error, "the members of a region were not looked up");
        }
    }
}

async fn resolve_members(
    store: &StoreHandle,
    placement: &PlacementClient,
    region: RegionId,
) -> Result<(), ClientError> {
    let Some(here) = store.delegates().get(region).map(|here| here.descriptor()) else {
        return Ok(());
    };
    let known = match placement.region_by_id(region).await? {
        Some(known) => Some(known),
        // It may have been merged, on the stores of the region that has its keys now.
        None => placement.region_by_key(here.range.start().clone()).await?,
    };
    if let Some(mut known) = known {
        known.region.peers.retain(|peer| here.peer(peer.id).is_none());
        store.ask_for_membership(region, known.region.peers);
    }
    Ok(())
}
