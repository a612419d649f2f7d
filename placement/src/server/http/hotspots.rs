//! The endpoints for hot regions and the load that they put on stores: the rates in the regions'
//! last reports.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::routing::get;
use axum::{Extension, Json, Router};
use esker_model::{RegionId, StoreId};
use serde_json::{Value, json};

use super::LeaderExtension;
use crate::cluster::Cluster;
use crate::map::{Flow, Store};
use crate::server::Shared;

/// A region with fewer requests per second is not listed as hot.
const MIN_HOT_REQUESTS_PER_S: u64 = 1_000;

pub fn routes() -> Router<Arc<Shared>> {
    Router::new()
        .route("/pd/api/v1/hotspot/regions/write", get(written))
        .route("/pd/api/v1/hotspot/regions/read", get(read))
        .route("/pd/api/v1/hotspot/stores", get(stores))
        .route("/pd/api/v1/hotspot/buckets", get(buckets))
}

/// Estimates how many requests are reads, or writes. Stores count both together, so the total is
/// divided in the ratio of the keys.
pub fn requests_for(requests: u64, keys: u64, other_keys: u64) -> u64 {
    let all = keys.saturating_add(other_keys).max(1);
    let share = u128::from(requests) * u128::from(keys) / u128::from(all);
    u64::try_from(share).unwrap_or(u64::MAX)
}

/// Bytes, keys and requests a second.
fn rates(flow: Flow, are_writes: bool) -> [u64; 3] {
    let (bytes, keys, others) = if are_writes {
        (flow.bytes_written, flow.keys_written, flow.keys_read)
    } else {
        (flow.bytes_read, flow.keys_read, flow.keys_written)
    };
    [bytes, keys, requests_for(flow.requests, keys, others)]
}

/// The hot ones among a store's regions. `None` if there are none.
fn hot_regions(
    cluster: &Cluster,
    store: StoreId,
    regions: Vec<RegionId>,
    are_writes: bool,
) -> Option<Value> {
    let mut total = [0; 3];
    let mut hot = Vec::new();
    for region in regions {
        let Some(report) = cluster.regions.get(region) else { continue };
        let rates = rates(cluster.flows.measured().of(region), are_writes);
        let [bytes, keys, requests] = rates;
        if requests < MIN_HOT_REQUESTS_PER_S {
            continue;
        }
        total = std::array::from_fn(|at| rates[at].saturating_add(total[at]));
        let stores: Vec<_> = report.region.peers.iter().map(|peer| peer.store.0).collect();
        hot.push(json!({
            "store_id": store.0,
            "stores": stores,
            "is_leader": store == report.leader.store,
            "region_id": region.0,
            "flow_bytes": bytes,
            "flow_keys": keys,
            "flow_query": requests,
        }));
    }
    let [bytes, keys, requests] = total;
    (!hot.is_empty()).then(|| {
        json!({
            "total_flow_bytes": bytes,
            "total_flow_keys": keys,
            "total_flow_query": requests,
            "regions_count": hot.len(),
            "statistics": hot,
        })
    })
}

/// The hot regions by store. A write loads every replica's store, and a read only the leader's.
fn hot(Extension(leader_state): LeaderExtension, are_writes: bool) -> Json<Value> {
    let cluster = leader_state.cluster.read();
    let [mut peers, mut leaders]: [BTreeMap<u64, Value>; 2] = Default::default();
    for store in cluster.stores.iter().map(|store| store.descriptor.id) {
        let busiest = if are_writes {
            cluster.flows.measured().busiest_held(store)
        } else {
            cluster.flows.measured().busiest_led(store)
        };
        let leads = |region: &RegionId| {
            cluster.regions.get(*region).is_some_and(|report| report.leader.store == store)
        };
        let on_leader = busiest.iter().copied().filter(leads).collect();
        leaders
            .extend(hot_regions(&cluster, store, on_leader, are_writes).map(|hot| (store.0, hot)));
        peers.extend(hot_regions(&cluster, store, busiest, are_writes).map(|hot| (store.0, hot)));
    }
    Json(json!({ "as_peer": peers, "as_leader": leaders }))
}

async fn written(leader_state: LeaderExtension) -> Json<Value> {
    hot(leader_state, true)
}

async fn read(leader_state: LeaderExtension) -> Json<Value> {
    hot(leader_state, false)
}

/// The load on each store from all its regions, hot or not.
async fn stores(Extension(leader_state): LeaderExtension) -> Json<Value> {
    let cluster = leader_state.cluster.read();
    let all = |are_writes: bool, at: usize| -> BTreeMap<u64, u64> {
        let rate = |store: &Store| {
            let id = store.descriptor.id;
            let flow = if are_writes {
                cluster.flows.measured().held_by(id)
            } else {
                cluster.flows.measured().led_by(id)
            };
            (id.0, rates(flow, are_writes)[at])
        };
        cluster.stores.iter().map(rate).collect()
    };
    Json(json!({
        "bytes-write-rate": all(true, 0),
        "keys-write-rate": all(true, 1),
        "query-write-rate": all(true, 2),
        "bytes-read-rate": all(false, 0),
        "keys-read-rate": all(false, 1),
        "query-read-rate": all(false, 2),
    }))
}

/// Regions have no buckets.
async fn buckets() -> Json<Value> {
    Json(json!({}))
}
