//! Stale-peer detection through placement. For a replica that has long been without a leader, it
//! finds further peers that the replica can ask whether it is still a member.
//!
//! A replica first asks the peers that it knows. If all of them were removed before it, none knows
//! of its removal, so it needs the current peers from placement. Placement decides nothing here,
//! because its information may be old. The replica is destroyed only on the word of a store that
//! has applied its removal.

use esker_client::{ClientError, PlacementClient};
use esker_model::RegionId;
use esker_raftstore::StoreHandle;
use tokio::sync::mpsc;

/// The capacity of the lookup queue. A replica that does not fit asks again later.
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
    let known = match placement.calls().region_by_id(region).await? {
        Some(known) => Some(known),
        // The region may have been merged. If so, the peers of the region that now has its keys
        // know of that.
        None => placement.calls().region_by_key(here.range.start().clone()).await?,
    };
    if let Some(mut known) = known {
        known.region.peers.retain(|peer| here.peer(peer.id).is_none());
        store.ask_for_membership(region, known.region.peers);
    }
    Ok(())
}
