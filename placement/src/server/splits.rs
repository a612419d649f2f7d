//! Pre-splitting: a client has regions split at given keys before it loads data.
//!
//! Placement's leader asks the leader of each region that spans a key to split it, checks its map,
//! and asks again. It keeps no state for this, so a crash or a leader change, here or on a store,
//! only costs another round.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use esker_model::limits::{KEYS_TOP, MAX_SPLIT_KEYS, MAX_SPLIT_REQUEST_KEYS};
use esker_model::{RegionId, RegionReport};
use esker_rpc::proto::pdpb;
use tokio::time::Instant;

use super::Refusal;
use super::regions::{self, bootstrapped};
use crate::cluster::Cluster;
use crate::leader::{LeaderError, LeaderState};

/// The interval at which a split command is repeated until the split appears in the map.
const RESEND_INTERVAL: Duration = Duration::from_millis(250);
/// The minimum time between two checks of the map, which may change many times a second.
const MAP_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How long a request waits for its splits. It is below the three seconds after which published
/// clients give up. They ask again for the remaining keys.
const SPLIT_TIMEOUT: Duration = Duration::from_secs(2);

/// The keys at which no region begins yet, each with the region that contains it, if known.
fn pending_splits(cluster: &Cluster, keys: &[Bytes]) -> Vec<(Bytes, Option<Arc<RegionReport>>)> {
    let holders = keys.iter().map(|key| (key, cluster.regions.by_key(key)));
    let pending_splits = holders
        .filter(|(key, holder)| !holder.is_some_and(|holder| holder.region.range.start() == *key));
    pending_splits.map(|(key, holder)| (key.clone(), holder.cloned())).collect()
}

/// Requests splits at `keys`, which are in ascending order, and waits for them. Returns the keys at
/// which no region begins when the time is up.
pub async fn split_and_wait(
    leader_state: &LeaderState,
    keys: Vec<Bytes>,
    within: Duration,
) -> Result<Vec<Bytes>, LeaderError> {
    let deadline = Instant::now() + within;
    let (mut changes, mut left) = (leader_state.map_changes(), keys);
    loop {
        let missing = pending_splits(&leader_state.cluster.read(), &left);
        left = missing.iter().map(|(key, _)| key.clone()).collect();
        let now = Instant::now();
        if left.is_empty() || now >= deadline {
            return Ok(left);
        }
        let mut regions: BTreeMap<RegionId, (Arc<RegionReport>, Vec<Bytes>)> = BTreeMap::new();
        for (key, holder) in missing {
            let Some(holder) = holder else { continue };
            let (_, keys) = regions.entry(holder.region.id).or_insert_with(|| (holder, Vec::new()));
            // The remaining keys follow after these splits.
            if keys.len() < MAX_SPLIT_KEYS {
                keys.push(key);
            }
        }
        let mut asked = Vec::new();
        for (report, keys) in regions.into_values() {
            asked.extend(keys.iter().cloned());
            leader_state.ask_split(&report, keys);
        }
        asked.sort_unstable();
        // Waits until the map has the splits, or until it is time to ask again. A report of some
        // other region is no reason to ask again.
        let again = deadline.min(now + RESEND_INTERVAL);
        loop {
            changes.mark_unchanged();
            let missing = pending_splits(&leader_state.cluster.read(), &left);
            let is_next = |(key, holder): &(Bytes, Option<_>)| {
                holder.is_some() && asked.binary_search(key).is_err()
            };
            if missing.iter().all(is_next) {
                break;
            }
            tokio::select! {
                changed = tokio::time::timeout_at(again, changes.changed()) => {
                    if !matches!(changed, Ok(Ok(()))) {
                        break;
                    }
                }
                () = leader_state.ended() => return Err(leader_state.deposed()),
            }
            tokio::time::sleep(MAP_POLL_INTERVAL).await;
        }
    }
}

/// Validates split keys, sorts them and removes duplicates.
pub fn checked_keys(mut keys: Vec<Bytes>) -> Result<Vec<Bytes>, Refusal> {
    if keys.is_empty() || keys.len() > MAX_SPLIT_REQUEST_KEYS {
        let count = keys.len();
        return Err(Refusal::invalid(format!(
            "{count} keys to split at: give 1 to {MAX_SPLIT_REQUEST_KEYS}"
        )));
    }
    // Every storable key is below `KEYS_TOP`, so a region that began there would stay empty.
    let is_key = |key: &Bytes| !key.is_empty() && **key < KEYS_TOP[..];
    if let Some(key) = keys.iter().find(|key| !is_key(key)) {
        let key = esker_common::text::display_key(key);
        return Err(Refusal::invalid(format!("no region can be split at {key}")));
    }
    keys.sort_unstable();
    keys.dedup();
    Ok(keys)
}

/// The outcome of a split request.
pub struct SplitOutcome {
    /// The share of the keys at which a region now begins.
    pub percentage: u64,
    /// The regions that begin there.
    pub regions: Vec<RegionId>,
}

/// Splits regions at `keys`, as far as [`SPLIT_TIMEOUT`] allows.
pub async fn split_at_keys(
    leader_state: &LeaderState,
    keys: Vec<Bytes>,
) -> Result<SplitOutcome, Refusal> {
    bootstrapped(leader_state)?;
    let keys = checked_keys(keys)?;
    let left = split_and_wait(leader_state, keys.clone(), SPLIT_TIMEOUT).await?;
    let done = (keys.len() - left.len()) * 100 / keys.len();
    let cluster = leader_state.cluster.read();
    let regions = keys.iter().filter(|key| left.binary_search(key).is_err());
    let regions = regions.filter_map(|key| cluster.regions.by_key(key));
    let regions = regions.map(|report| report.region.id).collect();
    Ok(SplitOutcome { percentage: done as u64, regions })
}

pub async fn split_regions(
    leader_state: Arc<LeaderState>,
    request: pdpb::SplitRegionsRequest,
) -> Result<pdpb::SplitRegionsResponse, Refusal> {
    let outcome = split_at_keys(&leader_state, request.split_keys).await?;
    Ok(pdpb::SplitRegionsResponse {
        finished_percentage: outcome.percentage,
        regions_id: outcome.regions.iter().map(|region| region.0).collect(),
        ..Default::default()
    })
}

/// Splits regions at the keys, and starts to scatter the regions that begin there.
pub async fn split_and_scatter_regions(
    leader_state: Arc<LeaderState>,
    request: pdpb::SplitAndScatterRegionsRequest,
) -> Result<pdpb::SplitAndScatterRegionsResponse, Refusal> {
    let outcome = split_at_keys(&leader_state, request.split_keys).await?;
    let scattered = regions::scatter(&leader_state, &outcome.regions);
    Ok(pdpb::SplitAndScatterRegionsResponse {
        split_finished_percentage: outcome.percentage,
        scatter_finished_percentage: scattered.percentage,
        regions_id: outcome.regions.iter().map(|region| region.0).collect(),
        ..Default::default()
    })
}
