//! Lists of regions: all of them, those of a store or a keyspace, those that fail a check, and the
//! top ones by some measure.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use axum::response::Response;
use axum::routing::get;
use axum::{Extension, Json, Router};
use bytes::Bytes;
use esker_common::setting::Unit;
use esker_model::limits::MAX_ID;
use esker_model::{KeyRange, RegionReport, ReplicaCounts, Role, StoreId};
use serde_json::{Value, json};

use super::error::ApiError;
use super::hotspots::requests_for;
use super::input::{InPath, Query, range};
use super::json::{MIB, hex, regions_json};
use super::region_scan::{Filter, RegionScan, listed};
use super::{JsonResult, LeaderExtension};
use crate::leader::LeaderState;
use crate::map::{Store, StoreState, bounds};
use crate::schedule::View;
use crate::server::Shared;

/// The default bucket width of the histogram of regions by number of keys.
const DEFAULT_HISTOGRAM_STEP_KEYS: u64 = 1_000;

pub fn routes() -> Router<Arc<Shared>> {
    Router::new()
        .route("/pd/api/v1/regions", get(all))
        .route("/pd/api/v1/regions/{order}", get(top))
        .route("/pd/api/v1/regions/count", get(count))
        .route("/pd/api/v1/regions/store/{id}", get(of_store))
        .route("/pd/api/v1/regions/keyspace/id/{id}", get(of_keyspace))
        .route("/pd/api/v1/regions/check/{what}", get(check))
        .route("/pd/api/v1/regions/check/hist-size", get(sizes))
        .route("/pd/api/v1/regions/check/hist-keys", get(key_counts))
        .route("/pd/api/v1/regions/range-holes", get(holes))
        .route("/pd/api/v1/regions/replicated", get(replicated))
        .route("/pd/api/v1/stats/region", get(stats))
}

async fn all(Extension(leader_state): LeaderExtension) -> Response {
    listed(&leader_state, KeyRange::all(), Box::new(|_| true)).await
}

async fn count(Extension(leader_state): LeaderExtension) -> Json<Value> {
    Json(json!({ "count": leader_state.cluster.read().regions.len() }))
}

async fn of_store(
    Extension(leader_state): LeaderExtension,
    id: InPath,
    query: Query,
) -> Result<Response, ApiError> {
    let store = id.store()?;
    query.only(&["type"])?;
    let is_listed: Filter = match query.text("type").as_str() {
        "" | "all" => Box::new(move |report| report.region.peer_on(store).is_some()),
        "leader" => Box::new(move |report| report.leader.store == store),
        "learner" => Box::new(move |report| {
            report.region.peer_on(store).is_some_and(|peer| peer.role == Role::Learner)
        }),
        "pending" => Box::new(move |report| {
            report.region.peer_on(store).is_some_and(|peer| report.pending.contains(&peer.id))
        }),
        other => {
            return Err(ApiError::invalid(format!(
                "`{other}` is not a kind of replica: choose all, leader, learner or pending"
            )));
        }
    };
    Ok(listed(&leader_state, KeyRange::all(), is_listed).await)
}

async fn of_keyspace(
    Extension(leader_state): LeaderExtension,
    id: InPath,
) -> Result<Response, ApiError> {
    let id = id.keyspace()?;
    let [raw, raw_end, transactional, transactional_end] = bounds::of_keyspace(id);
    let ranges = [range(raw, raw_end)?, range(transactional, transactional_end)?];
    let is_listed = move |report: &RegionReport| {
        ranges.iter().any(|range| range.overlaps(&report.region.range))
    };
    Ok(listed(&leader_state, KeyRange::all(), Box::new(is_listed)).await)
}

/// A region's actual and desired numbers of replicas.
fn replicas(wanted: ReplicaCounts, report: &RegionReport) -> [usize; 2] {
    let ReplicaCounts { voters, learners, witnesses } = wanted;
    [report.region.peers.len(), voters + learners + witnesses]
}

async fn check(
    Extension(leader_state): LeaderExtension,
    InPath(what): InPath,
) -> Result<Response, ApiError> {
    let (config, offline) = {
        let cluster = leader_state.cluster.read();
        let offline = |store: &&Store| store.descriptor.state == StoreState::Offline;
        let offline = cluster.stores.iter().filter(offline).map(|store| store.descriptor.id);
        (cluster.config.clone(), offline.collect::<Vec<StoreId>>())
    };
    let is_listed: Filter = match what.as_str() {
        "miss-peer" => Box::new(move |report| {
            let [has, wanted] = replicas(config.wanted(&report.region.range), report);
            has < wanted
        }),
        "extra-peer" => Box::new(move |report| {
            let [has, wanted] = replicas(config.wanted(&report.region.range), report);
            has > wanted
        }),
        "down-peer" => Box::new(|report| !report.down.is_empty()),
        "pending-peer" => Box::new(|report| !report.pending.is_empty()),
        "learner-peer" => {
            Box::new(|report| report.region.peers.iter().any(|peer| peer.role == Role::Learner))
        }
        "offline-peer" => Box::new(move |report| {
            report.region.peers.iter().any(|peer| offline.contains(&peer.store))
        }),
        "empty-region" => Box::new(|report| report.approximate_size <= MIB),
        "oversized-region" => Box::new(move |report| report.approximate_size >= config.region_max),
        "undersized-region" => Box::new(move |report| report.approximate_size < config.merge_below),
        _ => return Err(ApiError::unknown(format!("there is no check `{what}`"))),
    };
    Ok(listed(&leader_state, KeyRange::all(), is_listed).await)
}

/// A histogram of the regions by some measure, with buckets of width `step`.
async fn histogram(
    leader_state: &Arc<LeaderState>,
    step: u64,
    measure: fn(&RegionReport) -> u64,
) -> Value {
    let mut steps: BTreeMap<u64, u64> = BTreeMap::new();
    let mut walk = RegionScan::new(leader_state, KeyRange::all());
    while let Some(part) = walk.next().await {
        for report in part {
            *steps.entry(measure(&report) / step * step).or_default() += 1;
        }
    }
    let steps = steps.into_iter();
    steps
        .map(|(start, count)| json!({ "start": start, "end": start + step - 1, "count": count }))
        .collect()
}

async fn sizes(Extension(leader_state): LeaderExtension, query: Query) -> JsonResult {
    query.only(&["bound"])?;
    let step = query.amount("bound", Unit::Mib, 1..=MAX_ID)?.unwrap_or(1);
    Ok(Json(histogram(&leader_state, step, |report| report.approximate_size.div_ceil(MIB)).await))
}

async fn key_counts(Extension(leader_state): LeaderExtension, query: Query) -> JsonResult {
    query.only(&["bound"])?;
    let step = query.number("bound", 1..=MAX_ID)?.unwrap_or(DEFAULT_HISTOGRAM_STEP_KEYS);
    Ok(Json(histogram(&leader_state, step, |report| report.approximate_keys).await))
}

/// The key ranges that no known region covers.
async fn holes(Extension(leader_state): LeaderExtension) -> Json<Value> {
    let mut holes = Vec::new();
    // The end of the keys covered so far. `None` once the last region is reached.
    let mut known = Some(Bytes::new());
    let mut walk = RegionScan::new(&leader_state, KeyRange::all());
    while let Some(part) = walk.next().await {
        for report in part {
            let (start, end) = (report.region.range.start(), report.region.range.end());
            let Some(from) = known else { break };
            if from < *start {
                holes.push([hex(&from), hex(start)]);
            }
            known = end.map(|end| end.clone().max(from));
        }
    }
    if let Some(from) = known {
        holes.push([hex(&from), String::new()]);
    }
    Json(json!(holes))
}

/// Whether a region meets its rule, has no membership change in progress, and no lagging peer.
fn is_replicated(view: &View<'_>, report: &RegionReport) -> bool {
    let region = &report.region;
    crate::schedule::replicas::meets_rule(view, report)
        && !region.in_joint()
        && region.peers.iter().all(|peer| report.is_caught_up(peer.id))
}

/// Whether all regions of a range are fully replicated. The range's keys are hexadecimal.
async fn replicated(Extension(leader_state): LeaderExtension, query: Query) -> JsonResult {
    query.only(&["startKey", "endKey"])?;
    let range = range(query.hex_key("startKey")?, query.hex_key("endKey")?)?;
    let (mut is_known, mut is_done) = (false, true);
    // The scan skips regions that have not reported, and those may be the ones without a quorum.
    let has_hole = || leader_state.cluster.read().regions.holes().any(|hole| hole.overlaps(&range));
    let had_hole = has_hole();
    let mut walk = RegionScan::new(&leader_state, range.clone());
    while let Some(part) = walk.next().await {
        let cluster = leader_state.cluster.read();
        let view = cluster.view(leader_state.clock.awake());
        is_known = true;
        is_done &= part.iter().all(|report| is_replicated(&view, report));
    }
    Ok(Json(Value::from(match (is_known && !had_hole && !has_hole(), is_done) {
        (false, _) => "PENDING",
        (true, false) => "INPROGRESS",
        (true, true) => "REPLICATED",
    })))
}

/// A region's read or write requests per second.
fn queries(report: &RegionReport, are_writes: bool) -> u64 {
    let traffic = &report.traffic;
    let (keys, others) = if are_writes {
        (traffic.keys_written, traffic.keys_read)
    } else {
        (traffic.keys_read, traffic.keys_written)
    };
    requests_for(traffic.requests_per_second.unwrap_or(0), keys, others)
}

/// The top regions by a measure, in descending order.
async fn greatest(
    leader_state: &Arc<LeaderState>,
    limit: usize,
    measure: impl Fn(&RegionReport) -> u64,
) -> Vec<Arc<RegionReport>> {
    let mut greatest: Vec<Arc<RegionReport>> = Vec::new();
    let mut walk = RegionScan::new(leader_state, KeyRange::all());
    while let Some(part) = walk.next().await {
        greatest.extend(part);
        greatest.sort_by_key(|report| Reverse(measure(report)));
        greatest.truncate(limit);
    }
    greatest
}

async fn top(
    Extension(leader_state): LeaderExtension,
    InPath(sort_by): InPath,
    query: Query,
) -> JsonResult {
    let measure: fn(&RegionReport) -> u64 = match sort_by.as_str() {
        "writeflow" => |report| report.traffic.bytes_written,
        "readflow" => |report| report.traffic.bytes_read,
        "writequery" => |report| queries(report, true),
        "readquery" => |report| queries(report, false),
        "size" => |report| report.approximate_size,
        "keys" => |report| report.approximate_keys,
        "confver" => |report| report.region.epoch.conf_ver,
        "version" => |report| report.region.epoch.version,
        "cpu" => {
            return Err(ApiError::unsupported("stores do not report the CPU usage of regions"));
        }
        _ => return Err(ApiError::unknown(format!("there is no list of regions by `{sort_by}`"))),
    };
    query.only(&["limit"])?;
    let reports = greatest(&leader_state, query.limit()?, measure).await;
    Ok(Json(regions_json(&reports)))
}

/// One store's share of a range.
#[derive(Default)]
struct Share {
    leaders: u64,
    peers: u64,
    /// In MiB.
    led_size: u64,
    size: u64,
    led_keys: u64,
    keys: u64,
}

/// How many regions a range has, how large they are, and which stores have them.
async fn stats(Extension(leader_state): LeaderExtension, query: Query) -> JsonResult {
    // PD's Go client sends `use_hot` and `engine` for the distribution of a range.
    query.only(&["start_key", "end_key", "format", "count", "use_hot", "engine"])?;
    if !matches!(query.text("engine").as_str(), "" | "tikv") {
        return Err(ApiError::unsupported("`engine` is tikv for every store: leave it out"));
    }
    let range = range(query.key("start_key")?, query.key("end_key")?)?;
    let (mut count, mut empty, mut size, mut keys) = (0u64, 0u64, 0u64, 0u64);
    let mut shares: BTreeMap<u64, Share> = BTreeMap::new();
    let mut walk = RegionScan::new(&leader_state, range);
    while let Some(part) = walk.next().await {
        for report in part {
            let region_size = report.approximate_size.div_ceil(MIB);
            let region_keys = report.approximate_keys;
            count += 1;
            empty += u64::from(report.approximate_size <= MIB);
            size += region_size;
            keys = region_keys.saturating_add(keys);
            for peer in &report.region.peers {
                let share = shares.entry(peer.store.0).or_default();
                share.peers += 1;
                share.size += region_size;
                share.keys = share.keys.saturating_add(region_keys);
                if *peer == report.leader {
                    share.leaders += 1;
                    share.led_size += region_size;
                    share.led_keys = share.led_keys.saturating_add(region_keys);
                }
            }
        }
    }
    if query.has("count") {
        return Ok(Json(json!({ "count": count })));
    }
    let by_store = |of: fn(&Share) -> u64| -> BTreeMap<u64, u64> {
        shares.iter().map(|(store, share)| (*store, of(share))).collect()
    };
    Ok(Json(json!({
        "count": count,
        "empty_count": empty,
        "storage_size": size,
        "user_storage_size": size,
        "storage_keys": keys,
        "store_leader_count": by_store(|share| share.leaders),
        "store_peer_count": by_store(|share| share.peers),
        "store_leader_size": by_store(|share| share.led_size),
        "store_leader_keys": by_store(|share| share.led_keys),
        "store_peer_size": by_store(|share| share.size),
        "store_peer_keys": by_store(|share| share.keys),
    })))
}
