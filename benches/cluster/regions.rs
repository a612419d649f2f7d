//! The regions of a measured cluster: their splits, replicas and leaders.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use esker::{AdminClient, Bytes, PlacementClient};
use esker_client::RegionInfo;
use esker_client::admin::SplitAt;
use esker_model::{KeyRange, RegionId, StoreId, memcomparable};
use esker_ycsb as ycsb;
use futures_util::{StreamExt, stream};

use crate::cases::{Data, RECORDS};
use crate::driver::{ACCOUNTS, Outcome, POLL_INTERVAL, TIMEOUT};
use crate::systems::NODES;

/// The maximum number of split keys in one request.
const MAX_SPLIT_KEYS: usize = 256;
const MAX_CONCURRENT_TRANSFERS: usize = 64;
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);

/// The keys that divide the records evenly among this many regions.
fn split_keys(regions: usize) -> Vec<Bytes> {
    let mut keys: Vec<_> = (0..RECORDS).map(ycsb::record_key).collect();
    keys.sort();
    (1..regions).map(|number| keys[number * keys.len() / regions].clone()).collect()
}

/// Splits the one region of the records as `data` says.
pub async fn split(placement: &PlacementClient, data: Data) -> Outcome<()> {
    let keys: Vec<Bytes> = match data {
        Data::Accounts => vec![memcomparable::encode(ACCOUNTS[1])],
        Data::Records(regions) => split_keys(regions as usize),
    };
    let admin = AdminClient::new(placement.clone());
    for part in keys.chunks(MAX_SPLIT_KEYS) {
        let found = placement.calls().region_by_key(part[0].clone()).await?;
        let region = found.ok_or("no region has the key of a split")?.region.id;
        admin.split_region(region, &SplitAt::Keys(part.to_vec())).await?;
    }
    Ok(())
}

/// Waits until there are at least `count` regions for data, each with all replicas and a leader, and no
/// store leads more than 110 % of its share.
pub async fn settle(placement: &PlacementClient, count: usize) -> Outcome<()> {
    let is_complete = |info: &RegionInfo| {
        info.region.peers.len() == NODES && info.leader.is_some() && info.pending.is_empty()
    };
    let began = Instant::now();
    while began.elapsed() < TIMEOUT {
        let mut regions =
            placement.calls().scan_regions(&KeyRange::all(), 0).await.unwrap_or_default();
        // The last region of a cluster lies above all keys.
        regions.pop();
        if regions.len() >= count && regions.iter().all(is_complete) {
            let transfers = plan_transfers(&regions);
            if transfers.is_empty() {
                return Ok(());
            }
            let admin = &AdminClient::new(placement.clone());
            let transfer = |(region, to)| async move {
                // A failed transfer is planned again in the next iteration.
                let _ = admin.transfer_leader(region, to, TRANSFER_TIMEOUT).await;
            };
            stream::iter(transfers).for_each_concurrent(MAX_CONCURRENT_TRANSFERS, transfer).await;
        }
        // A scan of many regions is itself a load.
        tokio::time::sleep(POLL_INTERVAL * (1 + count as u32 / 1_000)).await;
    }
    Err(format!("the cluster has not settled on {count} regions within {TIMEOUT:?}").into())
}

/// The leader transfers that balance the stores: each region with its target store.
fn plan_transfers(regions: &[RegionInfo]) -> Vec<(RegionId, StoreId)> {
    let most = regions.len().div_ceil(NODES) * 11 / 10;
    let mut led: BTreeMap<StoreId, usize> =
        regions[0].region.peers.iter().map(|peer| (peer.store, 0)).collect();
    let leaders = || regions.iter().filter_map(|info| Some((info.region.id, info.leader?.store)));
    for (_, store) in leaders() {
        *led.entry(store).or_default() += 1;
    }
    let mut transfers = Vec::new();
    for (region, from) in leaders() {
        if led[&from] > most
            && let Some((&to, _)) = led.iter().min_by_key(|(_, count)| **count)
        {
            led.entry(from).and_modify(|count| *count -= 1);
            led.entry(to).and_modify(|count| *count += 1);
            transfers.push((region, to));
        }
    }
    transfers
}
