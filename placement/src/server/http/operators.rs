//! The endpoints for operators, by which regions are changed.

use std::sync::Arc;

use axum::routing::get;
use axum::{Extension, Json, Router};
use esker_common::setting::canonical_name;
use esker_model::{NewReplica, Region, ReplicaChanges, ReplicaKind, StoreId};
use esker_rpc::proto::pdpb;
use serde_json::Value;

use super::body::{Field, Kind, NUMBER, is_spelling};
use super::error::ApiError;
use super::input::{InPath, JsonObject, NoQuery, Query};
use super::json::time;
use super::regions::spread;
use super::{DONE, JsonResult, LeaderExtension};
use crate::leader::LeaderState;
use crate::operator::{Finished, Operator, OperatorKind, Status};
use crate::server::{Refusal, Shared, control, regions};

/// The kinds of operators that a request may name, by the words that tools have for them.
const KINDS: [&str; 3] = ["admin", "leader", "region"];
/// Operators that have ended, in one response.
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
        return Err(ApiError::invalid(format!("`{other}` is no kind of operators, but {known}")));
    }
    let is_listed = |operator: &&Operator| {
        kinds.is_empty() || kinds.iter().any(|wanted| wanted == kind(operator))
    };
    let cluster = leader_state.cluster.read();
    let operators = cluster.operators.iter().filter(is_listed);
    Ok(Json(operators.map(Operator::to_string).collect()))
}

/// Makes durable what operators have changed permanently. Who hears that one succeeded may rely on it.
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

/// The last operators that ended, or those that ended after a time in seconds.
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

/// The changes after which a region has its replicas on these stores.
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

/// What a body asks to change of a region's replicas. `None` for an operator of another name.
fn changes(
    leader_state: &LeaderState,
    name: &str,
    sent: &JsonObject,
) -> Result<Option<ReplicaChanges>, ApiError> {
    let mut changes = ReplicaChanges::default();
    let new = |kind| Ok::<_, ApiError>(vec![NewReplica { store: sent.store("store_id")?, kind }]);
    match name {
        "transfer-leader" => changes.leader = Some(sent.store("to_store_id")?),
        "transfer-peer" => {
            changes.moved = vec![(sent.store("from_store_id")?, sent.store("to_store_id")?)];
        }
        "transfer-region" => {
            let id = sent.region("region_id")?;
            let stores: Vec<_> = sent.ids("to_store_ids")?.into_iter().map(StoreId).collect();
            if stores.is_empty() || sent.0.contains_key("peer_roles") {
                let why = "`to_store_ids` names where the replicas go, and no roles are taken";
                return Err(ApiError::invalid(why));
            }
            let cluster = leader_state.cluster.read();
            let known = cluster.regions.get(id);
            let known =
                known.ok_or_else(|| ApiError::unknown(format!("region {id} is not known")))?;
            changes = onto(&known.region, &stores);
        }
        "add-peer" => changes.added = new(ReplicaKind::Voter)?,
        "add-learner" => changes.added = new(ReplicaKind::Learner)?,
        "remove-peer" => changes.removed = vec![sent.store("store_id")?],
        _ => return Ok(None),
    }
    Ok(Some(changes))
}

/// The fields of a request for an operator, besides its name.
fn fields(name: &str) -> Option<&'static [Field]> {
    const REGION: Field = ("region_id", NUMBER);
    let fields: &[Field] = match name {
        "transfer-leader" => &[REGION, ("to_store_id", NUMBER)],
        "transfer-peer" => &[REGION, ("from_store_id", NUMBER), ("to_store_id", NUMBER)],
        "transfer-region" => &[REGION, ("to_store_ids", Kind::Ids), ("peer_roles", Kind::Any)],
        "add-peer" | "add-learner" | "remove-peer" => &[REGION, ("store_id", NUMBER)],
        "merge-region" => &[("source_region_id", NUMBER), ("target_region_id", NUMBER)],
        "split-region" => &[
            REGION,
            ("policy", Kind::Word),
            ("keys", Kind::Any),
            // Some builds of pd-ctl always send these. Only the policy `ratio`, which is refused, uses them.
            ("dim_id", Kind::Any),
            ("ratio", Kind::Any),
        ],
        "scatter-region" => &[REGION, ("group", Kind::Any)],
        _ => return None,
    };
    Some(fields)
}

/// Begins the operator that the body names.
async fn begin(
    _: NoQuery,
    Extension(leader_state): LeaderExtension,
    mut sent: JsonObject,
) -> JsonResult {
    let field = sent.0.keys().find(|field| is_spelling(field, "name")).cloned();
    let field = field.as_deref().unwrap_or("name");
    let name = canonical_name(sent.text(field)?);
    sent.0.remove(field);
    if name == "scatter-regions" {
        return spread(&leader_state, sent, "region_ids").await;
    }
    let unknown = || ApiError::invalid(format!("there is no operator `{name}`"));
    let sent = sent.only(fields(&name).ok_or_else(unknown)?)?;
    if let Some(changes) = changes(&leader_state, &name, &sent)? {
        control::change_replicas(&leader_state, sent.region("region_id")?, changes).await?;
        return Ok(DONE);
    }
    match name.as_str() {
        "merge-region" => {
            let (from, into) = ("source_region_id", "target_region_id");
            control::merge(&leader_state, sent.region(from)?, sent.region(into)?)?;
        }
        "split-region" => {
            let keys = match sent.text("policy")? {
                "scan" | "approximate" if sent.lists("keys") => {
                    return Err(ApiError::invalid("`keys` needs the policy usekey"));
                }
                "scan" | "approximate" => Vec::new(),
                "usekey" => sent.keys("keys")?,
                other => {
                    let known = "it is scan, approximate or usekey";
                    return Err(ApiError::invalid(format!("`{other}` is no policy: {known}")));
                }
            };
            control::split(&leader_state, sent.region("region_id")?, keys)?;
        }
        "scatter-region" => {
            regions::bootstrapped(&leader_state)?;
            let region = sent.region("region_id")?;
            if let Some((_, why)) = regions::scatter(&leader_state, &[region]).failed.first() {
                return Err(ApiError::invalid(why.as_str()));
            }
        }
        _ => return Err(unknown()),
    }
    Ok(DONE)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::report;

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
