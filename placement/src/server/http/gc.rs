//! The endpoints by which backup tools read and change garbage collection.

use std::sync::Arc;

use axum::routing::{delete, get, post};
use axum::{Extension, Json, Router};
use esker_common::setting::Unit;
use esker_rpc::proto::pdpb;
use serde::Deserialize;
use serde_json::{Value, json};

use super::body::{Amount, JsonBody};
use super::error::ApiError;
use super::input::{InPath, NoQuery};
use super::{DONE, JsonResult, LeaderExtension};
use crate::server::{Shared, control, stores};

pub fn routes() -> Router<Arc<Shared>> {
    Router::new()
        .route("/pd/api/v1/gc/safepoint", get(safe_points))
        .route("/pd/api/v1/gc/safepoint/{service}", delete(remove_safe_point))
        .route("/pd/api/v1/min-resolved-ts", get(resolved))
        .route("/pd/api/v1/admin/reset-ts", post(raise_timestamps))
        .route("/pd/api/v1/admin/base-alloc-id", post(raise_ids))
        .route(
            "/pd/api/v1/admin/cluster/markers/snapshot-recovering",
            get(recovering).post(recover).delete(recover),
        )
}

/// The safe points of all services, and the one up to which versions may be removed.
async fn safe_points(Extension(leader_state): LeaderExtension) -> Json<Value> {
    let now_s = leader_state.time_s();
    let facts = leader_state.facts.lock().await;
    let mut points: Vec<_> =
        facts.services.iter().filter(|(_, point)| point.expires_at_s > now_s).collect();
    points.sort_unstable_by_key(|(service, _)| *service);
    let least = points.iter().map(|(_, point)| point.safe_point).min();
    let points = points.into_iter().map(|(service, point)| {
        json!({
            "service_id": String::from_utf8_lossy(service),
            "expired_at": point.expires_at_s,
            "safe_point": point.safe_point,
        })
    });
    Json(json!({
        "service_gc_safe_points": points.collect::<Vec<_>>(),
        "min_service_gc_safe_point": least.unwrap_or(facts.gc_safe_point),
        "gc_safe_point": facts.gc_safe_point,
    }))
}

/// Removes the safe point of a service.
async fn remove_safe_point(
    _: NoQuery,
    Extension(leader_state): LeaderExtension,
    InPath(service): InPath,
) -> JsonResult {
    let service_id = service.into_bytes().into();
    let request = pdpb::UpdateServiceGcSafePointRequest { service_id, ..Default::default() };
    stores::update_service_gc_safe_point(leader_state, request).await?;
    Ok(DONE)
}

/// Stores do not report a resolved timestamp. This is PD's response when that feature is off.
async fn resolved() -> Json<Value> {
    Json(json!({ "min_resolved_ts": 0, "is_real_time": false, "persist_interval": "0s" }))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
struct ResetTsBody {
    tso: Amount,
    #[serde(default)]
    force_use_larger: bool,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct BaseIdBody {
    id: Amount,
}

/// Tools expect status 403 when this is refused.
async fn raise_timestamps(
    _: NoQuery,
    Extension(leader_state): LeaderExtension,
    JsonBody(sent): JsonBody<ResetTsBody>,
) -> JsonResult {
    let tso = sent.tso.in_unit("tso", Unit::Count)?;
    let raised = control::raise_timestamps(&leader_state, tso, sent.force_use_larger).await;
    raised.map_err(|refused| ApiError::from(refused).forbidden())?;
    Ok(DONE)
}

async fn raise_ids(
    _: NoQuery,
    Extension(leader_state): LeaderExtension,
    JsonBody(sent): JsonBody<BaseIdBody>,
) -> JsonResult {
    let raised = control::raise_ids(&leader_state, sent.id.in_unit("id", Unit::Count)?).await;
    raised.map_err(|refused| ApiError::from(refused).forbidden())?;
    Ok(DONE)
}

async fn recovering() -> Json<Value> {
    Json(json!({ "marked": false }))
}

async fn recover() -> JsonResult {
    control::recover_from_snapshots()?;
    Ok(DONE)
}
