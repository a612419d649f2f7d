//! The views of regions: a bounded list with the faulty and the busiest ones first, a search by key
//! or id, and one region with the progress of its replicas.

use std::cmp::Reverse;
use std::sync::Arc;

use axum::http::StatusCode;
use esker_model::limits::KEYS_TOP;
use esker_model::{KeyRange, Peer, RegionId, RegionReport, Role, StoreId, Time, memcomparable};
use esker_placement::cluster::Cluster;
use esker_placement::map::Measurement;
use esker_rpc::channel::Dialer;
use esker_rpc::proto::esker::admin_client::AdminClient;
use esker_rpc::proto::esker::{RegionDetailRequest, RegionDetailResponse};
use futures_util::future::join_all;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::api::{Query, ViewResult, invalid};
use super::census::{self, Fault, Suspects};
use super::peers::PEER_TIMEOUT;
use super::{Leader, activity, printable};

/// The default and the largest number of regions in a list.
const DEFAULT_LIMIT: u64 = 50;
const MAX_LIMIT: u64 = 500;
/// How many of the busiest regions are listed.
const MAX_BUSIEST: usize = 10;
/// The most bytes of a key that are shown in a list, and in the view of one region.
pub const MAX_LISTED_KEY_BYTES: usize = 96;
const MAX_DETAILED_KEY_BYTES: usize = 1_024;

/// A key as text of bounded length. A long key keeps both ends, because neighbouring keys often differ
/// only in their last bytes.
pub fn key_text(key: &[u8], max_bytes: usize) -> String {
    if key.len() <= max_bytes {
        return printable(key);
    }
    let half = max_bytes / 2;
    format!("{}…{}", printable(&key[..half]), printable(&key[key.len() - half..]))
}

/// A range's bound as JSON, where `None` is the end of all keys. A bound in the transactional
/// encoding is shown as the user's key.
pub fn bound(bound: Option<&[u8]>, max_bytes: usize) -> Value {
    let (kind, text) = match bound {
        None => ("max", String::new()),
        Some([]) => ("min", String::new()),
        Some(top) if *top == KEYS_TOP => ("top", String::new()),
        Some(bound) => match memcomparable::decode(bound) {
            Some(key) => ("txn", key_text(&key, max_bytes)),
            None => ("raw", key_text(bound, max_bytes)),
        },
    };
    json!({ "kind": kind, "text": text })
}

/// The data of one row. It is copied under the map's lock, and formatted afterwards.
struct Row {
    report: Arc<RegionReport>,
    measurement: Option<Measurement>,
    now: Time,
    fault: Option<Fault>,
    /// The stores of its replicas that do not respond.
    silent: Vec<StoreId>,
}

impl Row {
    fn of(cluster: &Cluster, id: RegionId, suspects: &Suspects, now: Time) -> Option<Row> {
        let dead = &suspects.unreachable;
        let (report, view) = (cluster.regions.get(id)?, cluster.view(now));
        let stores = report.region.peers.iter().map(|peer| peer.store);
        Some(Row {
            report: Arc::clone(report),
            measurement: cluster.flows.measured().last(id),
            now,
            fault: census::fault(&view, report, suspects),
            silent: stores.filter(|it| dead.contains(it) || view.is_silent(*it)).collect(),
        })
    }

    fn replica(&self, peer: &Peer) -> Value {
        let report = &self.report;
        let is_down = report.down.iter().any(|down| down.peer == peer.id);
        let state = if is_down || self.silent.contains(&peer.store) {
            "down"
        } else if report.pending.contains(&peer.id) {
            "pending"
        } else {
            "up"
        };
        let role = match peer.role {
            _ if peer.id == report.leader.id => "leader",
            _ if peer.witness => "witness",
            Role::Learner => "learner",
            Role::Voter | Role::IncomingVoter | Role::DemotingVoter => "voter",
        };
        json!({ "id": peer.id.0, "store": peer.store.0, "role": role, "state": state })
    }

    fn json(&self, max_key_bytes: usize) -> Value {
        let region = &self.report.region;
        let mut peers: Vec<_> = region.peers.iter().collect();
        peers.sort_unstable_by_key(|peer| peer.store);
        let flow = self.measurement.map(Measurement::flow).unwrap_or_default();
        let measured = self.measurement.map(
            |it| json!({ "interval_ms": it.interval_ms, "age_ms": self.now.millis_since(it.at) }),
        );
        json!({
            "id": region.id.0,
            "start": bound(Some(region.range.start()), max_key_bytes),
            "end": bound(region.range.end().map(|end| &end[..]), max_key_bytes),
            "epoch": format!("{}.{}", region.epoch.version, region.epoch.conf_ver),
            "replicas": peers.into_iter().map(|peer| self.replica(peer)).collect::<Value>(),
            "fault": self.fault,
            "is_quiescent": self.report.rests,
            "bytes": self.report.approximate_size,
            "keys": self.report.approximate_keys,
            "requests": flow.requests,
            "read_bytes": flow.bytes_read,
            "written_bytes": flow.bytes_written,
            "measured": measured,
        })
    }
}

fn unknown(id: RegionId) -> (StatusCode, String) {
    (StatusCode::NOT_FOUND, format!("there is no region {id}; it may have been merged"))
}

/// The regions that match a search, read as a region id, as a raw key, and as a transactional key.
fn matches(cluster: &Cluster, key: &[u8]) -> Vec<(&'static str, RegionId)> {
    let id = std::str::from_utf8(key).ok().and_then(|digits| digits.parse().ok());
    let found = [
        ("id", id.and_then(|id| cluster.regions.get(RegionId(id)))),
        ("raw", cluster.regions.by_key(key)),
        ("txn", cluster.regions.by_key(&memcomparable::encode(key))),
    ];
    found.into_iter().filter_map(|(how, report)| Some((how, report?.region.id))).collect()
}

fn busiest(cluster: &Cluster) -> Vec<RegionId> {
    let stores = cluster.stores.iter().map(|store| store.descriptor.id);
    let measured = cluster.flows.measured();
    let mut regions: Vec<_> = stores.flat_map(|store| measured.busiest_led(store)).collect();
    regions.retain(|region| measured.of(*region).requests > 0);
    regions.sort_by_cached_key(|region| Reverse(measured.of(*region).requests));
    regions.truncate(MAX_BUSIEST);
    regions
}

/// The view `regions`. The list begins at the region `from`, or else at the region of `key`. It is
/// sorted by key, or by id if a `store` is given.
pub(super) async fn list(leader: &Leader, query: &Query) -> ViewResult {
    let limit = query.number("limit")?.unwrap_or(DEFAULT_LIMIT).clamp(1, MAX_LIMIT) as usize;
    let (from, store) = (query.number("from")?.map(RegionId), query.number("store")?.map(StoreId));
    let key = query.bytes("key").filter(|key| !key.is_empty());
    let is_first = from.is_none() && store.is_none() && key.is_none();
    let census = census::get(leader, None).await;
    let cluster = leader.state.cluster.read();
    let now = leader.state.clock.awake();
    let found = key.map(|key| matches(&cluster, key)).unwrap_or_default();
    let (total, mut ids): (usize, Vec<RegionId>) = if let Some(store) = store {
        let replicas = cluster.regions.load(store).into_iter();
        let ids = replicas.flat_map(|load| load.replicas.range(from.unwrap_or(RegionId(0))..));
        (cluster.regions.replica_count(store), ids.take(limit + 1).copied().collect())
    } else {
        let start = match from {
            Some(id) => cluster.regions.get(id).ok_or(unknown(id))?.region.range.start().clone(),
            None => key.unwrap_or_default().to_vec().into(),
        };
        let reports = cluster.regions.scan(&KeyRange::from(start), limit + 1);
        (cluster.regions.len(), reports.iter().map(|report| report.region.id).collect())
    };
    let next = ids.get(limit).map(|id| id.0);
    ids.truncate(limit);
    let rows = |ids: &[RegionId]| -> Vec<Row> {
        ids.iter().filter_map(|id| Row::of(&cluster, *id, &census.suspects, now)).collect()
    };
    let (mut faulty, busiest) = if is_first {
        (rows(&census.faulty), rows(&busiest(&cluster)))
    } else {
        Default::default()
    };
    faulty.retain(|row| row.fault.is_some());
    let (how, found): (Vec<_>, Vec<_>) = found.into_iter().unzip();
    let (found, listed) = (rows(&found), rows(&ids));
    drop(cluster);
    let json =
        |rows: &[Row]| rows.iter().map(|row| row.json(MAX_LISTED_KEY_BYTES)).collect::<Value>();
    Ok(json!({
        "total": total,
        "limit": limit,
        "next": next,
        "faulty_count": census.faulty_count,
        "faulty": json(&faulty),
        "busiest": json(&busiest),
        "matches": json(&found),
        "matched_as": how,
        "regions": json(&listed),
    }))
}

/// Asks the store at `address` for the state of its replica.
async fn ask_replica(
    dialer: &Dialer,
    address: String,
    id: RegionId,
) -> Option<RegionDetailResponse> {
    let mut client = AdminClient::new(dialer.connect_lazy(&address).ok()?);
    let request = RegionDetailRequest { region_id: id.0, with_checksum: false };
    let response = timeout(PEER_TIMEOUT, client.region_detail(request)).await.ok()?.ok()?;
    Some(response.into_inner()).filter(|response| response.region_error.is_none())
}

/// The view `region`.
pub(super) async fn detail(leader: &Leader, query: &Query) -> ViewResult {
    let id = RegionId(query.number("id")?.ok_or_else(|| invalid("`id` is missing".to_owned()))?);
    let census = census::get(leader, None).await;
    let (row, mut peers, mut view) = {
        let (cluster, now) = (leader.state.cluster.read(), leader.state.clock.awake());
        let row = Row::of(&cluster, id, &census.suspects, now).ok_or_else(|| unknown(id))?;
        let address = |store| cluster.stores.get(store).map(|it| it.descriptor.address.clone());
        let peers = row.report.region.peers.iter();
        let peers: Vec<_> = peers.map(|it| (*it, address(it.store).unwrap_or_default())).collect();
        let range = &row.report.region.range;
        let after = range.end().and_then(|end| cluster.regions.by_key(end));
        let operators = &cluster.operators;
        let view = json!({
            "previous": cluster.regions.ending_at(range.start()).map(|it| it.region.id.0),
            "next": after.map(|it| it.region.id.0),
            "reported_ms": cluster.regions.history(id).map(|it| now.millis_since(it.heard)),
            "operator": operators.concerning(id).map(|it| activity::running(it, now)),
            "last_operator": operators.last_finished(id).map(|it| activity::finished(it, now)),
        });
        (row, peers, view)
    };
    peers.sort_unstable_by_key(|(peer, _)| peer.store);
    let mut calls = Vec::new();
    for (_, address) in &peers {
        calls.push(ask_replica(&leader.dialer, address.clone(), id));
    }
    let responses = join_all(calls).await;
    // A deposed leader may still report progress, so take that of the highest term.
    let leading = responses.iter().flatten().filter(|it| !it.progress.is_empty());
    let progress = leading.max_by_key(|it| it.term).map_or(&[][..], |it| &it.progress);
    let replicas = peers.iter().zip(&responses).map(|((peer, address), response)| {
        let mut replica = row.replica(peer);
        replica["address"] = printable(address).into();
        replica["log"] = json!(response.as_ref().map(|own| json!({
            "term": own.term,
            "last": own.last_index,
            "committed": own.commit_index,
            "applied": own.applied_index,
        })));
        let tracked =
            progress.iter().find(|it| it.peer.as_ref().is_some_and(|it| it.id == peer.id.0));
        replica["progress"] = json!(tracked.map(|tracked| json!({
            "matched": tracked.match_index,
            "flow": printable(&tracked.state),
            "snapshot_sent": tracked.snapshot_sent,
            "snapshot_total": tracked.snapshot_total,
        })));
        replica
    });
    view["region"] = row.json(MAX_DETAILED_KEY_BYTES);
    view["region"]["replicas"] = replicas.collect();
    Ok(view)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bound_is_short_text_and_the_top_is_not_spelled_out() {
        assert_eq!(bound(Some(&KEYS_TOP[..]), 8), json!({ "kind": "top", "text": "" }));
        let encoded = memcomparable::encode(b"a\x1b");
        assert_eq!(bound(Some(&encoded), 8), json!({ "kind": "txn", "text": "a\\x1B" }));
        assert_eq!(bound(Some(&[&[b'k'; 10_000][..], b"7"].concat()), 4)["text"], "kk…k7");
    }
}
