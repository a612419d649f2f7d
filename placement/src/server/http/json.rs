//! Regions, stores and members as JSON, in the formats that tools of the placement driver read.
//!
//! Keys are in upper-case hexadecimal. Sizes of regions are in MiB, at least 1 for one that is not empty.

use std::sync::Arc;

use esker_model::{Peer, RegionReport, Role};
use esker_rpc::convert::end_key;
use esker_rpc::proto::keyspacepb::KeyspaceMeta;
use esker_rpc::proto::metapb;
use prost_types::Timestamp;
use serde_json::{Value, json};

use crate::cluster::Cluster;
use crate::leader::LeaderState;
use crate::map::{Liveness, Store, StoreMap, StoreState};
use crate::state::MemberInfo;

const GIB: f64 = (1u64 << 30) as f64;
pub const MIB: u64 = 1 << 20;
/// What a weight of 0 counts as in a score, because JSON has no infinity.
const MIN_SCORED_WEIGHT: f64 = 1e-6;
const MILLIS: u64 = 1_000;
const NANOS_PER_MS: u64 = 1_000_000;

/// A time in the text form that PD's tools read.
pub fn time(wall_ms: u64) -> String {
    let seconds = i64::try_from(wall_ms / MILLIS).unwrap_or_default();
    let nanos = i32::try_from(wall_ms % MILLIS * NANOS_PER_MS).unwrap_or_default();
    Timestamp { seconds, nanos }.to_string()
}

pub fn hex(key: &[u8]) -> String {
    hex::encode_upper(key)
}

fn peer_json(peer: &Peer) -> Value {
    let role = match peer.role {
        Role::Voter => "Voter",
        Role::Learner => "Learner",
        Role::IncomingVoter => "IncomingVoter",
        Role::DemotingVoter => "DemotingVoter",
    };
    let mut json = json!({ "id": peer.id.0, "store_id": peer.store.0, "role_name": role });
    if peer.role == Role::Learner {
        json["is_learner"] = Value::Bool(true);
    }
    if peer.witness {
        json["is_witness"] = Value::Bool(true);
    }
    json
}

pub fn region_json(report: &RegionReport) -> Value {
    let region = &report.region;
    let size = report.approximate_size.div_ceil(MIB);
    let mut json = json!({
        "id": region.id.0,
        "start_key": hex(region.range.start()),
        "end_key": hex(&end_key(&region.range)),
        "epoch": { "conf_ver": region.epoch.conf_ver, "version": region.epoch.version },
        "peers": region.peers.iter().map(peer_json).collect::<Vec<_>>(),
        "leader": peer_json(&report.leader),
        // Stores do not report it.
        "cpu_usage": 0,
        "written_bytes": report.traffic.bytes_written,
        "read_bytes": report.traffic.bytes_read,
        "written_keys": report.traffic.keys_written,
        "read_keys": report.traffic.keys_read,
        "approximate_size": size,
        "approximate_keys": report.approximate_keys,
        "approximate_kv_size": size,
    });
    let down: Vec<_> = report
        .down
        .iter()
        .filter_map(|down| {
            let peer = peer_json(region.peer(down.peer)?);
            Some(json!({ "peer": peer, "down_seconds": down.seconds }))
        })
        .collect();
    if !down.is_empty() {
        json["down_peers"] = down.into();
    }
    let pending: Vec<_> =
        report.pending.iter().filter_map(|id| region.peer(*id).map(peer_json)).collect();
    if !pending.is_empty() {
        json["pending_peers"] = pending.into();
    }
    json
}

/// A list of regions.
pub fn regions_json(reports: &[Arc<RegionReport>]) -> Value {
    let regions: Vec<_> = reports.iter().map(|report| region_json(report)).collect();
    json!({ "count": regions.len(), "regions": regions })
}

fn gib(bytes: u64) -> String {
    format!("{:.4}GiB", bytes as f64 / GIB)
}

/// A store's administrative state, and the name that users see, which also reflects its liveness.
pub fn store_state(
    leader_state: &LeaderState,
    cluster: &Cluster,
    store: &Store,
) -> (StoreState, &'static str) {
    let liveness = StoreMap::liveness(store, &cluster.config.stores, leader_state.clock.awake());
    let state = store.descriptor.state;
    let name = match (state, liveness) {
        (StoreState::Up, Liveness::Alive) => "Up",
        (StoreState::Up, Liveness::Disconnected) => "Disconnected",
        (StoreState::Up, Liveness::Down) => "Down",
        (StoreState::Offline, _) => "Offline",
        (StoreState::Tombstone, _) => "Tombstone",
    };
    (state, name)
}

/// A store.
pub fn store_json(leader_state: &LeaderState, cluster: &Cluster, store: &Store) -> Value {
    let descriptor = &store.descriptor;
    let (state, name) = store_state(leader_state, cluster, store);
    let (state, node_state) = match state {
        StoreState::Up => (metapb::StoreState::Up, metapb::NodeState::Serving),
        StoreState::Offline => (metapb::StoreState::Offline, metapb::NodeState::Removing),
        StoreState::Tombstone => (metapb::StoreState::Tombstone, metapb::NodeState::Removed),
    };
    let labels: Vec<_> = store
        .labels
        .iter()
        .map(|label| json!({ "key": label.key, "value": label.value }))
        .collect();
    let load = cluster.regions.load(descriptor.id);
    let leaders = load.map_or(0, |load| load.leaders.len());
    let region_size = load.map_or(0, |load| load.size.div_ceil(MIB));
    let policy = cluster.config.tuning.store(descriptor.id);
    // In hundredths.
    let weight = |weight: u32| f64::from(weight) / 100.0;
    let score = |has: f64, hundredths: u32| has / weight(hundredths).max(MIN_SCORED_WEIGHT);
    let stats = &store.stats;
    let uptime_s = (store.last_heartbeat_ms / MILLIS).saturating_sub(u64::from(stats.start_time));
    json!({
        "store": {
            "id": descriptor.id.0,
            "address": descriptor.address,
            "labels": labels,
            "version": descriptor.version,
            "peer_address": descriptor.peer_address,
            "status_address": descriptor.status_address,
            "git_hash": descriptor.git_hash,
            "start_timestamp": descriptor.start_timestamp,
            "deploy_path": descriptor.deploy_path,
            "last_heartbeat": store.last_heartbeat_ms.saturating_mul(NANOS_PER_MS),
            "node_state": i32::from(node_state),
            "state": i32::from(state),
            "state_name": name,
        },
        "status": {
            "capacity": gib(stats.capacity),
            "available": gib(stats.available),
            "used_size": gib(stats.used_size),
            "leader_count": leaders,
            "leader_weight": weight(policy.leader_weight),
            "leader_score": score(leaders as f64, policy.leader_weight),
            "leader_size": load.map_or(0, |load| load.led_size.div_ceil(MIB)),
            "region_count": load.map_or(0, |load| load.replicas.len()),
            "region_weight": weight(policy.data_weight),
            "region_score": score(region_size as f64, policy.data_weight),
            "region_size": region_size,
            "sending_snap_count": stats.sending_snapshots,
            "receiving_snap_count": stats.receiving_snapshots,
            "applying_snap_count": stats.applying_snapshots,
            "is_busy": stats.is_busy,
            "start_ts": time(u64::from(stats.start_time) * MILLIS),
            "last_heartbeat_ts": time(store.last_heartbeat_ms),
            "uptime": format!("{uptime_s}s"),
            // Not a field of `pd-ctl`: how long the store has been silent, by this member's clock.
            "silent_ms": store.silent_ms(leader_state.clock.awake()),
        },
    })
}

pub fn member_json(scheme: &str, member: &MemberInfo) -> Value {
    let url = format!("{scheme}://{}", member.address);
    json!({
        "name": member.name,
        "member_id": member.id.0,
        "peer_urls": [url],
        "client_urls": [url],
        "binary_version": env!("CARGO_PKG_VERSION"),
    })
}

pub fn keyspace_json(keyspace: &KeyspaceMeta) -> Value {
    json!({
        "id": keyspace.id.unwrap_or_default(),
        "name": keyspace.name,
        "state": keyspace.state().as_str_name(),
        "created_at": keyspace.created_at,
        "state_changed_at": keyspace.state_changed_at,
        "config": keyspace.config,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::report;

    #[test]
    fn a_region_has_the_json_format_that_tools_read() {
        let mut known = report(7, "b", "").voters(&[1, 2, 3]).with(4, Role::Learner).witness(3);
        known = known.pending(4).down(2, 60).size(3 * MIB + 1).version(5).conf_ver(9);
        let mut known = known.build();
        known.traffic.bytes_written = 11;
        known.traffic.keys_read = 12;
        let peer =
            |store: u64| json!({ "id": 700 + store, "store_id": store, "role_name": "Voter" });
        let mut witness = peer(3);
        witness["is_witness"] = true.into();
        let learner =
            json!({ "id": 704, "store_id": 4, "role_name": "Learner", "is_learner": true });
        let expected = json!({
            "id": 7,
            "start_key": "62",
            "end_key": "",
            "epoch": { "conf_ver": 9, "version": 5 },
            "peers": [peer(1), peer(2), witness, learner],
            "leader": peer(1),
            "down_peers": [{ "peer": peer(2), "down_seconds": 60 }],
            "pending_peers": [learner],
            "cpu_usage": 0,
            "written_bytes": 11,
            "read_bytes": 0,
            "written_keys": 0,
            "read_keys": 12,
            "approximate_size": 4,
            "approximate_keys": 1,
            "approximate_kv_size": 4,
        });
        assert_eq!(region_json(&known), expected);
    }

    #[test]
    fn times_and_keys_are_written_as_tools_read_them() {
        assert_eq!(time(0), "1970-01-01T00:00:00Z");
        assert_eq!(time(1_700_000_000_000), "2023-11-14T22:13:20Z");
        assert_eq!(time(1_700_000_000_120), "2023-11-14T22:13:20.120Z");
        assert_eq!(hex(b"\0k\xff"), "006BFF");
    }
}
