//! Lookups of regions, ids for splits, scatter and operators.
//!
//! A key whose region's leader has not reported yet is in a gap. A lookup of such a key waits for
//! the heartbeat that closes the gap, and returns an error only after that wait. Clients retry
//! after an error, whereas a response without a region would make them give up or poll in a tight
//! loop.

use std::sync::Arc;
use std::time::Duration;

use esker_model::{KeyRange, Region, RegionId, RegionReport};
use esker_rpc::convert::{bound, down_messages, pending_messages};
use esker_rpc::proto::pdpb;

use super::lookup::{Client, View};
use super::{Refusal, convert, stores, validation};
use crate::cluster::Cluster;
use crate::leader::{LeaderState, REQUEST_TIMEOUT};
use crate::operator::{OperatorKind, Status};

/// How long a lookup waits for an unknown region id. Unlike a key, the id may well not exist at
/// all.
const UNKNOWN_ID_TIMEOUT: Duration = Duration::from_millis(300);
/// The most regions that one scan returns.
const MAX_SCAN_REGIONS: usize = 16_384;
/// The most ranges in one batch scan.
const MAX_RANGES: usize = 16_384;
/// The most new regions that one request may allocate ids for.
const MAX_SPLIT_REGIONS: u32 = 1_024;
/// The most regions that one request may scatter, and how many of them are planned under one hold
/// of the map's lock.
pub(super) const MAX_SCATTER_REGIONS: usize = 16_384;
const SCATTER_BATCH_REGIONS: usize = 1_024;
/// The operator name that published clients wait for after a scatter request.
const SCATTER: &str = "scatter-region";

/// Polls until `poll` finds something or `max_wait` ends.
async fn poll_until<T>(
    leader_state: &LeaderState,
    max_wait: Duration,
    mut poll: impl FnMut(&Cluster) -> Option<T>,
) -> Option<T> {
    let deadline = tokio::time::Instant::now() + max_wait;
    let mut changes = leader_state.map_changes();
    loop {
        changes.mark_unchanged();
        if let Some(found) = poll(&leader_state.cluster.read()) {
            return Some(found);
        }
        tokio::select! {
            changed = tokio::time::timeout_at(deadline, changes.changed()) => {
                if !matches!(changed, Ok(Ok(()))) {
                    return None;
                }
            }
            () = leader_state.ended() => return None,
        }
    }
}

pub(super) fn bootstrapped(leader_state: &LeaderState) -> Result<(), Refusal> {
    if leader_state.is_bootstrapped() { Ok(()) } else { Err(stores::not_bootstrapped()) }
}

fn not_found(what: &str) -> Refusal {
    Refusal::header(
        pdpb::ErrorType::RegionNotFound,
        format!("{what}: no leader has reported such a region yet; ask again"),
    )
}

fn found(report: &RegionReport) -> pdpb::GetRegionResponse {
    pdpb::GetRegionResponse {
        region: Some((&report.region).into()),
        leader: Some(report.leader.into()),
        down_peers: down_messages(&report.region, &report.down),
        pending_peers: pending_messages(&report.region, &report.pending),
        ..Default::default()
    }
}

pub async fn get_region(
    leader_state: Arc<LeaderState>,
    request: pdpb::GetRegionRequest,
    client: Client,
) -> Result<pdpb::GetRegionResponse, Refusal> {
    bootstrapped(&leader_state)?;
    let key = request.region_key;
    let view = client.view_of_key(&key);
    let report =
        poll_until(&leader_state, REQUEST_TIMEOUT, |cluster| view.show(cluster.region_of(&key)?))
            .await
            .ok_or_else(|| not_found(&format!("key {}", esker_common::text::display_key(&key))))?;
    Ok(found(&report))
}

/// The region before the one that holds the key; `None` before the first.
pub async fn get_prev_region(
    leader_state: Arc<LeaderState>,
    request: pdpb::GetRegionRequest,
    client: Client,
) -> Result<pdpb::GetRegionResponse, Refusal> {
    bootstrapped(&leader_state)?;
    let key = request.region_key;
    let view = client.view_of_key(&key);
    let report = poll_until(&leader_state, REQUEST_TIMEOUT, |cluster| view.previous(cluster, &key))
        .await
        .ok_or_else(|| {
            not_found(&format!("the region before key {}", esker_common::text::display_key(&key)))
        })?;
    Ok(report.as_deref().map(found).unwrap_or_default())
}

/// As in PD, a response without a region means that it does not exist, and Go clients take that as
/// final. While the map has a gap, the region may be in it, so they get an error instead, which
/// they retry.
pub async fn get_region_by_id(
    leader_state: Arc<LeaderState>,
    request: pdpb::GetRegionByIdRequest,
    client: Client,
) -> Result<pdpb::GetRegionResponse, Refusal> {
    bootstrapped(&leader_state)?;
    let id = RegionId(request.region_id);
    poll_until(&leader_state, UNKNOWN_ID_TIMEOUT, |cluster| cluster.region(id).cloned()).await;
    let view = client.view_without_key();
    let cluster = leader_state.cluster.read();
    match cluster.region(id) {
        // A client that decodes boundaries never learns the id of a region that its view leaves out.
        Some(report) => Ok(found(view.show(report).as_ref().unwrap_or(report))),
        None if cluster.regions.covers_all_keys() => Ok(pdpb::GetRegionResponse::default()),
        None => Err(not_found(&format!("region {id}"))),
    }
}

/// Converts a scan's limit, where zero or less means all regions. The result allows one region more
/// than a response may hold, so that an overflow can be detected.
fn limit_of(limit: i32) -> usize {
    match usize::try_from(limit) {
        Ok(limit) if limit > 0 => limit.min(MAX_SCAN_REGIONS + 1),
        _ => MAX_SCAN_REGIONS + 1,
    }
}

/// Scans once the ranges have no gap, or after a timeout with the regions known by then. Refuses a
/// result that exceeds one response, because a caller would take a truncated list for a complete
/// one.
async fn scan(
    leader_state: &LeaderState,
    view: View,
    ranges: &[KeyRange],
    limit: usize,
) -> Result<Vec<Arc<RegionReport>>, Refusal> {
    let whole = poll_until(leader_state, REQUEST_TIMEOUT, |cluster| {
        view.scan(cluster, ranges, limit, true).ok()
    })
    .await;
    let found = match whole {
        Some(whole) => whole,
        None => view.scan(&leader_state.cluster.read(), ranges, limit, false).unwrap_or_default(),
    };
    if found.len() > MAX_SCAN_REGIONS {
        let why = format!(
            "there are more than {MAX_SCAN_REGIONS} regions for one response: ask for at most that many at a time"
        );
        validation::log_refused(&why);
        return Err(Refusal::invalid(why));
    }
    Ok(found)
}

pub async fn scan_regions(
    leader_state: Arc<LeaderState>,
    request: pdpb::ScanRegionsRequest,
    client: Client,
) -> Result<pdpb::ScanRegionsResponse, Refusal> {
    bootstrapped(&leader_state)?;
    let Ok(range) = KeyRange::new(request.start_key, bound(request.end_key)) else {
        // An empty range holds no region. Clients do ask for one.
        return Ok(pdpb::ScanRegionsResponse::default());
    };
    let view = client.view_of_scan(range.start());
    let reports = scan(&leader_state, view, &[range], limit_of(request.limit)).await?;
    Ok(pdpb::ScanRegionsResponse {
        region_metas: reports.iter().map(|report| (&report.region).into()).collect(),
        leaders: reports.iter().map(|report| report.leader.into()).collect(),
        regions: reports.iter().map(|report| convert::report_message(report)).collect(),
        ..Default::default()
    })
}

pub async fn batch_scan_regions(
    leader_state: Arc<LeaderState>,
    request: pdpb::BatchScanRegionsRequest,
    client: Client,
) -> Result<pdpb::BatchScanRegionsResponse, Refusal> {
    bootstrapped(&leader_state)?;
    if request.ranges.len() > MAX_RANGES {
        return Err(Refusal::invalid(format!(
            "{} ranges in one request: at most {MAX_RANGES} are served",
            request.ranges.len()
        )));
    }
    let ranges = request
        .ranges
        .into_iter()
        .map(|range| KeyRange::new(range.start_key, bound(range.end_key)))
        .collect::<Result<Vec<_>, _>>()
        .map_err(|error| Refusal::invalid(error.to_string()))?;
    let is_in_order = ranges.windows(2).all(|pair| !pair[0].is_above(pair[1].start()));
    if !is_in_order {
        return Err(Refusal::invalid("the ranges overlap or are not in key order"));
    }
    let limit = limit_of(request.limit);
    let view = client.view_of_scan(ranges.first().map_or(&[], |first| first.start()));
    let reports = scan(&leader_state, view, &ranges, limit).await?;
    if request.contain_all_key_range {
        let cluster = leader_state.cluster.read();
        if let Err(gap) = view.scan(&cluster, &ranges, limit, true) {
            return Err(Refusal::header(
                pdpb::ErrorType::RegionsNotContainAllKeyRange,
                gap.to_string(),
            ));
        }
    }
    Ok(pdpb::BatchScanRegionsResponse {
        regions: reports.iter().map(|report| convert::report_message(report)).collect(),
        ..Default::default()
    })
}

/// Checks that the leader that asks to split a region has its current epoch.
fn may_split(
    leader_state: &LeaderState,
    region: Option<esker_rpc::proto::metapb::Region>,
) -> Result<Region, Refusal> {
    bootstrapped(leader_state)?;
    let region = convert::region(region).map_err(|error| Refusal::invalid(error.to_string()))?;
    // A new placement leader may not know the region yet. The split is still allowed, because the
    // region's epoch guards it and ids cost nothing.
    let cluster = leader_state.cluster.read();
    validation::belongs(leader_state, &cluster, &region)?;
    if let Some(known) = cluster.regions.get(region.id) {
        let (known, asked) = (known.region.epoch, region.epoch);
        if asked.version < known.version || asked.conf_ver < known.conf_ver {
            return Err(Refusal::invalid(format!(
                "region {} asks with epoch {asked}, but is known with {known}",
                region.id
            )));
        }
    }
    Ok(region)
}

/// Allocates ids for `count` new regions, each with as many peers as `region`.
async fn split_ids(
    leader_state: &LeaderState,
    region: &Region,
    count: u32,
) -> Result<Vec<pdpb::SplitId>, Refusal> {
    let replicas = u32::try_from(region.peers.len()).unwrap_or(u32::MAX);
    let total = replicas
        .checked_add(1)
        .and_then(|each| each.checked_mul(count))
        .ok_or_else(|| Refusal::invalid("more ids than there are"))?;
    let last = leader_state.ids(total).await?;
    let mut next = last - u64::from(total) + 1..=last;
    Ok((0..count)
        .map(|_| pdpb::SplitId {
            new_region_id: next.next().unwrap_or_default(),
            new_peer_ids: next.by_ref().take(replicas as usize).collect(),
        })
        .collect())
}

pub async fn ask_split(
    leader_state: Arc<LeaderState>,
    request: pdpb::AskSplitRequest,
) -> Result<pdpb::AskSplitResponse, Refusal> {
    let region = may_split(&leader_state, request.region)?;
    let ids = split_ids(&leader_state, &region, 1).await?.remove(0);
    Ok(pdpb::AskSplitResponse {
        new_region_id: ids.new_region_id,
        new_peer_ids: ids.new_peer_ids,
        ..Default::default()
    })
}

pub async fn ask_batch_split(
    leader_state: Arc<LeaderState>,
    request: pdpb::AskBatchSplitRequest,
) -> Result<pdpb::AskBatchSplitResponse, Refusal> {
    if !(1..=MAX_SPLIT_REGIONS).contains(&request.split_count) {
        return Err(Refusal::invalid(format!(
            "a split into {} new regions: ask for 1 to {MAX_SPLIT_REGIONS}",
            request.split_count
        )));
    }
    let region = may_split(&leader_state, request.region)?;
    Ok(pdpb::AskBatchSplitResponse {
        ids: split_ids(&leader_state, &region, request.split_count).await?,
        ..Default::default()
    })
}

pub async fn report_batch_split(
    leader_state: Arc<LeaderState>,
    request: pdpb::ReportBatchSplitRequest,
) -> Result<pdpb::ReportBatchSplitResponse, Refusal> {
    bootstrapped(&leader_state)?;
    let parts = request.regions.len();
    if parts > validation::MAX_PARTS {
        return Err(Refusal::invalid(format!(
            "{parts} regions after one split: at most {} are possible",
            validation::MAX_PARTS
        )));
    }
    let regions = request.regions.into_iter().map(|region| convert::region(Some(region)));
    let regions = regions.collect::<Result<Vec<_>, _>>()?;
    for region in &regions {
        validation::belongs(&leader_state, &leader_state.cluster.read(), region)?;
    }
    let now = leader_state.clock.awake();
    leader_state.cluster.write().split_happened(regions, now);
    leader_state.map_changed();
    Ok(pdpb::ReportBatchSplitResponse::default())
}

/// The outcome of a scatter request.
pub(super) struct Scattered {
    /// The share of the regions that are already scattered, or have an operator for it.
    pub percentage: u64,
    /// The other regions, each with the reason.
    pub failed: Vec<(RegionId, String)>,
}

/// Starts to scatter regions over the stores.
pub(super) fn scatter(leader_state: &LeaderState, regions: &[RegionId]) -> Scattered {
    let now = leader_state.clock.awake();
    let mut failed = Vec::new();
    for group in regions.chunks(SCATTER_BATCH_REGIONS) {
        let (commands, refused) =
            leader_state.cluster.write().scatter(group, now, &mut || leader_state.fresh_peer());
        leader_state.send_commands(commands);
        failed.extend(refused.into_iter().map(|why| (why.region(), why.to_string())));
    }
    let done = regions.len().saturating_sub(failed.len()) * 100;
    let percentage = done.checked_div(regions.len()).unwrap_or(0) as u64;
    Scattered { percentage, failed }
}

/// Checks the number of regions to scatter, and removes duplicates.
pub(super) fn to_scatter(ids: Vec<u64>) -> Result<Vec<RegionId>, Refusal> {
    if ids.is_empty() || ids.len() > MAX_SCATTER_REGIONS {
        let count = ids.len();
        return Err(Refusal::invalid(format!(
            "{count} regions in one request: 1 to {MAX_SCATTER_REGIONS} are scattered"
        )));
    }
    let mut regions: Vec<_> = ids.into_iter().map(RegionId).collect();
    regions.sort_unstable();
    regions.dedup();
    Ok(regions)
}

/// Starts to scatter the requested regions. The response lists those for which that failed.
pub async fn scatter_region(
    leader_state: Arc<LeaderState>,
    request: pdpb::ScatterRegionRequest,
) -> Result<pdpb::ScatterRegionResponse, Refusal> {
    bootstrapped(&leader_state)?;
    let mut ids = request.regions_id;
    if ids.is_empty() {
        ids.push(request.region_id);
    }
    let regions = to_scatter(ids)?;
    let Scattered { percentage, failed } = scatter(&leader_state, &regions);
    if failed.len() == regions.len()
        && let Some((_, why)) = failed.first()
    {
        return Err(Refusal::header(
            pdpb::ErrorType::Unknown,
            format!("nothing was scattered: {why}"),
        ));
    }
    Ok(pdpb::ScatterRegionResponse {
        finished_percentage: percentage,
        failed_regions_id: failed.into_iter().map(|(region, _)| region.0).collect(),
        ..Default::default()
    })
}

/// The running operator of a region, or otherwise the last one that ended.
pub async fn get_operator(
    leader_state: Arc<LeaderState>,
    request: pdpb::GetOperatorRequest,
) -> Result<pdpb::GetOperatorResponse, Refusal> {
    let id = RegionId(request.region_id);
    let cluster = leader_state.cluster.read();
    let (operator, status) = match cluster.operators.get(id) {
        Some(running) => (running, &Status::Running),
        None => {
            let finished = cluster.operators.last_finished(id).ok_or_else(|| {
                Refusal::header(
                    pdpb::ErrorType::RegionNotFound,
                    format!("region {id} has and had no operator"),
                )
            })?;
            (&finished.operator, &finished.status)
        }
    };
    // Clients that scatter regions wait for an operator with exactly this name.
    let text = match status {
        _ if operator.kind == OperatorKind::Scatter => SCATTER.to_owned(),
        Status::Cancelled(why) => format!("{operator} (cancelled: {why})"),
        _ => operator.to_string(),
    };
    let code = match status {
        Status::Running => pdpb::OperatorStatus::Running,
        Status::Success => pdpb::OperatorStatus::Success,
        Status::Timeout => pdpb::OperatorStatus::Timeout,
        Status::Cancelled(_) => pdpb::OperatorStatus::Cancel,
    };
    Ok(pdpb::GetOperatorResponse {
        region_id: id.0,
        desc: text.into(),
        status: code.into(),
        kind: operator.kind.to_string().into(),
        ..Default::default()
    })
}
