//! The endpoints for operators, by which regions are changed.

use std::sync::Arc;

use axum::routing::get;
use axum::{Extension, Json, Router};
use esker_model::{NewReplica, Region, ReplicaChanges, ReplicaKind, StoreId};
use esker_rpc::proto::pdpb;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use super::body::{self, Id, JsonBody, Key, List, Object};
use super::error::ApiError;
use super::input::{InPath, NoQuery, Query};
use super::json::time;
use super::regions::{ScatterBody, spread};
use super::{DONE, JsonResult, LeaderExtension};
use crate::leader::LeaderState;
use crate::operator::{Finished, Operator, OperatorKind, Status};
use crate::server::{Refusal, Shared, control, regions};

/// The kinds of operators that a request may filter by, under PD's names.
const KINDS: [&str; 3] = ["admin", "leader", "region"];
/// The most finished operators in one response.
const MAX_RECORDS: usize = 4_096;

pub fn routes() -> Router<Arc<Shared>> {
    Router::new()
        .route("/pd/api/v1/operators", get(running).post(begin).delete(cancel_all))
        .route("/pd/api/v1/operators/{region}", get(of_region).delete(cancel))
        .route("/pd/api/v1/operators/records", get(records))
}

fn kind(operator: &Operator) -> &'static str {
    match operator.kind {
        OperatorKind::Admin | OperatorKind::Scatter => "admin",
        OperatorKind::Leader => "leader",
        OperatorKind::Replica
        | OperatorKind::Place
        | OperatorKind::Merge
        | OperatorKind::Region
        | OperatorKind::Hot
        | OperatorKind::Split => "region",
    }
}

async fn running(Extension(leader_state): LeaderExtension, query: Query) -> JsonResult {
    query.only(&["kind", "object"])?;
    let kinds = query.texts("kind");
    if let Some(other) = kinds.iter().find(|kind| !KINDS.contains(&kind.as_str())) {
        let known = KINDS.join(", ");
        return Err(ApiError::invalid(format!(
            "`{other}` is not a kind of operator: choose one of {known}"
        )));
    }
    let is_listed = |operator: &&Operator| {
        kinds.is_empty() || kinds.iter().any(|wanted| wanted == kind(operator))
    };
    let cluster = leader_state.cluster.read();
    let operators = cluster.operators.iter().filter(is_listed);
    Ok(Json(operators.map(Operator::to_string).collect()))
}

/// Persists the replica counts that finished operators have changed, so that a caller can rely on a
/// reported success.
async fn persist_outcomes(leader_state: &LeaderState) -> Result<(), ApiError> {
    Ok(leader_state.save_chosen().await.map_err(Refusal::from)?)
}

async fn of_region(Extension(leader_state): LeaderExtension, id: InPath) -> JsonResult {
    let region_id = id.region()?.0;
    let request = pdpb::GetOperatorRequest { region_id, ..Default::default() };
    let found = regions::get_operator(Arc::clone(&leader_state), request).await?;
    persist_outcomes(&leader_state).await?;
    let (status, text) = (found.status().as_str_name(), String::from_utf8_lossy(&found.desc));
    Ok(Json(Value::from(format!("status: {status}, operator: {text}"))))
}

/// The most recently finished operators, optionally only those since the Unix time `from`.
async fn records(Extension(leader_state): LeaderExtension, query: Query) -> JsonResult {
    query.only(&["from"])?;
    let from_ms = query.number("from", 0..=1 << 40)?.unwrap_or(0) * 1_000;
    let (now, wall_ms) = (leader_state.clock.awake(), leader_state.clock.wall_ms());
    let record = |ended: &Finished| {
        let at = wall_ms.saturating_sub(now.millis_since(ended.at));
        let how = match &ended.status {
            Status::Running => "running",
            Status::Success => "success",
            Status::Timeout => "timeout",
            Status::Cancelled(why) => why.as_str(),
        };
        (at >= from_ms).then(|| format!("{} (ended at {}: {how})", ended.operator, time(at)))
    };
    let records: Value = {
        let cluster = leader_state.cluster.read();
        let older = cluster.operators.finished().count().saturating_sub(MAX_RECORDS);
        cluster.operators.finished().skip(older).filter_map(record).collect()
    };
    persist_outcomes(&leader_state).await?;
    Ok(Json(records))
}

async fn cancel(_: NoQuery, Extension(leader_state): LeaderExtension, id: InPath) -> JsonResult {
    control::cancel(&leader_state, id.region()?)?;
    Ok(DONE)
}

async fn cancel_all(_: NoQuery, Extension(leader_state): LeaderExtension) -> JsonResult {
    control::cancel_all(&leader_state);
    Ok(DONE)
}

/// The changes that put a region's replicas on exactly these stores.
fn onto(region: &Region, stores: &[StoreId]) -> ReplicaChanges {
    let mut new = stores.iter().copied().filter(|store| region.peer_on(*store).is_none());
    let old = region.peers.iter().map(|peer| peer.store).filter(|store| !stores.contains(store));
    let mut changes = ReplicaChanges::default();
    for from in old {
        match new.next() {
            Some(to) => changes.moved.push((from, to)),
            None => changes.removed.push(from),
        }
    }
    changes.added = new.map(|store| NewReplica { store, kind: ReplicaKind::Voter }).collect();
    changes
}

/// A request for an operator. The body's field `name` selects the variant.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
enum OperatorBody {
    TransferLeader {
        region_id: Id,
        to_store_id: Id,
    },
    TransferPeer {
        region_id: Id,
        from_store_id: Id,
        to_store_id: Id,
    },
    TransferRegion {
        region_id: Id,
        to_store_ids: List<Id>,
    },
    AddPeer {
        region_id: Id,
        store_id: Id,
    },
    AddLearner {
        region_id: Id,
        store_id: Id,
    },
    RemovePeer {
        region_id: Id,
        store_id: Id,
    },
    MergeRegion {
        source_region_id: Id,
        target_region_id: Id,
    },
    SplitRegion {
        region_id: Id,
        policy: SplitPolicy,
        keys: Option<List<Key>>,
        // Some builds of pd-ctl always send these two. Only the policy `ratio`, which is refused, uses them.
        #[serde(rename = "dim_id")]
        _dim_id: Option<IgnoredAny>,
        #[serde(rename = "ratio")]
        _ratio: Option<IgnoredAny>,
    },
    ScatterRegion {
        region_id: Id,
        #[serde(rename = "group")]
        _group: Option<IgnoredAny>,
    },
    ScatterRegions(ScatterBody),
}

#[derive(Deserialize, PartialEq)]
#[serde(rename_all = "lowercase")]
enum SplitPolicy {
    Scan,
    Approximate,
    UseKey,
}

impl OperatorBody {
    /// With serde's `tag = "name"`, an error would not name the field that caused it.
    fn read(Object(mut fields): Object<Value>) -> Result<Self, ApiError> {
        match fields.remove("name") {
            Some(Value::String(name)) => body::from_value(json!({ name: fields })),
            _ => Err(ApiError::invalid("the body needs the operator's `name`, as a string")),
        }
    }
}

/// Starts the operator that the body names.
async fn begin(
    _: NoQuery,
    Extension(leader_state): LeaderExtension,
    JsonBody(sent): JsonBody<Object<Value>>,
) -> JsonResult {
    let mut changes = ReplicaChanges::default();
    let region = match OperatorBody::read(sent)? {
        OperatorBody::TransferLeader { region_id, to_store_id } => {
            changes.leader = Some(to_store_id.store());
            region_id
        }
        OperatorBody::TransferPeer { region_id, from_store_id, to_store_id } => {
            changes.moved.push((from_store_id.store(), to_store_id.store()));
            region_id
        }
        OperatorBody::TransferRegion { region_id, to_store_ids } => {
            let stores: Vec<_> = to_store_ids.0.into_iter().map(Id::store).collect();
            if stores.is_empty() {
                return Err(ApiError::invalid(
                    "`to_store_ids` is empty: list the replicas' stores",
                ));
            }
            let (id, cluster) = (region_id.region(), leader_state.cluster.read());
            let unknown = || ApiError::unknown(format!("region {id} is not known"));
            changes = onto(&cluster.regions.get(id).ok_or_else(unknown)?.region, &stores);
            region_id
        }
        OperatorBody::AddPeer { region_id, store_id } => {
            changes.added.push(NewReplica { store: store_id.store(), kind: ReplicaKind::Voter });
            region_id
        }
        OperatorBody::AddLearner { region_id, store_id } => {
            changes.added.push(NewReplica { store: store_id.store(), kind: ReplicaKind::Learner });
            region_id
        }
        OperatorBody::RemovePeer { region_id, store_id } => {
            changes.removed.push(store_id.store());
            region_id
        }
        OperatorBody::MergeRegion { source_region_id, target_region_id } => {
            control::merge(&leader_state, source_region_id.region(), target_region_id.region())?;
            return Ok(DONE);
        }
        OperatorBody::SplitRegion { region_id, policy, keys, .. } => {
            let keys = keys.map(body::keys).unwrap_or_default();
            if keys.is_empty() == (policy == SplitPolicy::UseKey) {
                return Err(ApiError::invalid(
                    "the policy usekey needs `keys`, and no other takes any",
                ));
            }
            control::split(&leader_state, region_id.region(), keys)?;
            return Ok(DONE);
        }
        OperatorBody::ScatterRegion { region_id, .. } => {
            regions::bootstrapped(&leader_state)?;
            let outcome = regions::scatter(&leader_state, &[region_id.region()]);
            return match outcome.failed.first() {
                Some((_, why)) => Err(ApiError::invalid(why.as_str())),
                None => Ok(DONE),
            };
        }
        OperatorBody::ScatterRegions(sent) => return spread(&leader_state, sent).await,
    };
    control::change_replicas(&leader_state, region.region(), changes).await?;
    Ok(DONE)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::report;

    #[test]
    fn every_request_of_pd_ctl_is_read() {
        let read = |sent: Value| OperatorBody::read(serde_json::from_value(sent).unwrap());
        for sent in [
            json!({ "name": "transfer-leader", "region_id": 1, "to_store_id": 2 }),
            json!({ "name": "transfer-region", "region_id": 1, "to_store_ids": [2, 3] }),
            json!({ "name": "transfer-peer", "region_id": 1, "from_store_id": 2, "to_store_id": 3 }),
            json!({ "name": "add-peer", "region_id": 1, "store_id": 2 }),
            json!({ "name": "add-learner", "region_id": 1, "store_id": 2 }),
            json!({ "name": "remove-peer", "region_id": 1, "store_id": 2 }),
            json!({ "name": "merge-region", "source_region_id": 1, "target_region_id": 2 }),
            json!({ "name": "split-region", "region_id": 1, "policy": "scan", "dim_id": 0, "ratio": 0 }),
            json!({ "name": "split-region", "region_id": 1, "policy": "usekey", "keys": ["61"] }),
            json!({ "name": "scatter-region", "region_id": 1 }),
            json!({ "name": "scatter-regions", "region_ids": [1], "group": "", "retry_limit": 5 }),
        ] {
            assert_eq!(read(sent.clone()).err().map(|error| error.to_string()), None, "{sent}");
        }
        let misspelt = json!({ "name": "add-peer", "region_id": 1, "store_id": 2, "role": "a" });
        assert!(read(misspelt).is_err_and(|error| error.to_string().contains("`role`")));
    }

    #[test]
    fn replicas_move_to_the_stores_that_are_named() {
        let region = report(1, "", "").voters(&[1, 2, 3]).build().region;
        let onto = |stores: &[u64]| {
            let stores: Vec<_> = stores.iter().copied().map(StoreId).collect();
            onto(&region, &stores)
        };
        assert_eq!(onto(&[3, 2, 1]), ReplicaChanges::default());
        let moved = ReplicaChanges { moved: vec![(StoreId(2), StoreId(4))], ..Default::default() };
        assert_eq!(onto(&[4, 3, 1]), moved);
        let removed = ReplicaChanges { removed: vec![StoreId(3)], ..moved };
        assert_eq!(onto(&[4, 1]), removed);
        let new = NewReplica { store: StoreId(5), kind: ReplicaKind::Voter };
        assert_eq!(onto(&[1, 2, 3, 5]).added, [new]);
    }
}
