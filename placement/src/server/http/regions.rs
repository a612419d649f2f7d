//! Single regions and their neighbours, regions of a range, and requests to split and to spread them.

use std::sync::Arc;

use axum::http::Uri;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Extension, Json, Router};
use esker_model::RegionReport;
use serde_json::{Value, json};

use super::body::Kind;
use super::error::ApiError;
use super::input::{InPath, JsonObject, NoQuery, Query, range};
use super::json::{region_json, regions_json};
use super::region_scan::{RegionScan, listed};
use super::{JsonResult, LeaderExtension};
use crate::leader::LeaderState;
use crate::server::{Shared, regions, splits};

pub fn routes() -> Router<Arc<Shared>> {
    Router::new()
        .route("/pd/api/v1/region/id/{id}", get(by_id))
        .route("/pd/api/v1/region/key/{key}", get(by_key))
        .route("/pd/api/v1/regions/key", get(of_range))
        .route("/pd/api/v1/regions/sibling/{id}", get(siblings))
        .route("/pd/api/v1/regions/split", post(split))
        .route("/pd/api/v1/regions/scatter", post(scatter))
}

/// Tools expect `null` for a region that is not known.
fn one(report: Option<&Arc<RegionReport>>) -> Json<Value> {
    Json(report.map_or(Value::Null, |report| region_json(report)))
}

async fn by_id(Extension(leader_state): LeaderExtension, id: InPath) -> JsonResult {
    let id = id.region()?;
    Ok(one(leader_state.cluster.read().regions.get(id)))
}

async fn by_key(Extension(leader_state): LeaderExtension, uri: Uri, query: Query) -> JsonResult {
    query.only(&["format"])?;
    let key = query.key_in_path(uri.path())?;
    Ok(one(leader_state.cluster.read().regions.by_key(&key)))
}

/// A limit of -1 stands for all of them.
async fn of_range(
    Extension(leader_state): LeaderExtension,
    query: Query,
) -> Result<Response, ApiError> {
    query.only(&["key", "end_key", "limit", "format"])?;
    let range = range(query.key("key")?, query.key("end_key")?)?;
    if query.text("limit") == "-1" {
        return Ok(listed(&leader_state, range, Box::new(|_| true)).await);
    }
    let limit = query.limit()?;
    let reports = leader_state.cluster.read().regions.scan(&range, limit);
    Ok(Json(regions_json(&reports)).into_response())
}

/// The regions before and after one.
async fn siblings(Extension(leader_state): LeaderExtension, id: InPath) -> JsonResult {
    let id = id.region()?;
    let cluster = leader_state.cluster.read();
    let report = cluster.regions.get(id);
    let range = match report {
        Some(report) => &report.region.range,
        None => return Err(ApiError::unknown(format!("region {id} is not known"))),
    };
    let before = cluster.regions.previous(range.start());
    let after = range.end().and_then(|end| cluster.regions.by_key(end));
    let siblings: Vec<_> = before.into_iter().chain(after).cloned().collect();
    Ok(Json(regions_json(&siblings)))
}

async fn split(
    _: NoQuery,
    Extension(leader_state): LeaderExtension,
    sent: JsonObject,
) -> JsonResult {
    let sent = sent.only(&[("split_keys", Kind::Any), ("retry_limit", Kind::Any)])?;
    let outcome = splits::split_at_keys(&leader_state, sent.keys("split_keys")?).await?;
    let regions: Vec<_> = outcome.regions.iter().map(|region| region.0).collect();
    Ok(Json(json!({ "processed-percentage": outcome.percentage, "regions-id": regions })))
}

/// The ids of the regions that a body is about: those that it names, or those of a range.
async fn named(
    leader_state: &Arc<LeaderState>,
    sent: &JsonObject,
    list: &str,
) -> Result<Vec<u64>, ApiError> {
    let Some(range) = sent.range()? else { return sent.ids(list) };
    if sent.lists(list) {
        return Err(ApiError::invalid(format!("give either `{list}` or a range, and not both")));
    }
    let mut ids = Vec::new();
    let mut walk = RegionScan::new(leader_state, range);
    // More are refused by the caller.
    while ids.len() <= regions::MAX_SCATTER_REGIONS
        && let Some(part) = walk.next().await
    {
        ids.extend(part.iter().map(|report| report.region.id.0));
    }
    Ok(ids)
}

/// Begins to spread the regions that a body names, or those of its range.
pub async fn spread(
    leader_state: &Arc<LeaderState>,
    sent: JsonObject,
    list: &'static str,
) -> JsonResult {
    let sent = &sent.only(&[
        (list, Kind::Ids),
        ("start_key", Kind::Text),
        ("end_key", Kind::Text),
        // The regions of one request are a group, and nothing is tried twice.
        ("group", Kind::Any),
        ("retry_limit", Kind::Any),
    ])?;
    regions::bootstrapped(leader_state)?;
    let regions = regions::to_scatter(named(leader_state, sent, list).await?)?;
    let percentage = regions::scatter(leader_state, &regions).percentage;
    Ok(Json(json!({ "processed-percentage": percentage })))
}

async fn scatter(
    _: NoQuery,
    Extension(leader_state): LeaderExtension,
    sent: JsonObject,
) -> JsonResult {
    spread(&leader_state, sent, "regions_id").await
}
