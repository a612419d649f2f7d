//! Single regions and their neighbours, regions of a range, and requests to split and to spread them.

use std::sync::Arc;

use axum::http::Uri;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Extension, Json, Router};
use esker_model::{KeyRange, RegionReport};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use super::body::{self, Id, JsonBody, Key, List};
use super::error::ApiError;
use super::input::{InPath, NoQuery, Query, range};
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

/// The regions of a range. A limit of -1 lists all of them.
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

/// A region's two neighbours.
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

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct SplitBody {
    split_keys: List<Key>,
    #[serde(rename = "retry_limit")]
    _retry_limit: Option<IgnoredAny>,
}

async fn split(
    _: NoQuery,
    Extension(leader_state): LeaderExtension,
    JsonBody(sent): JsonBody<SplitBody>,
) -> JsonResult {
    let outcome = splits::split_at_keys(&leader_state, body::keys(sent.split_keys)).await?;
    let regions: Vec<_> = outcome.regions.iter().map(|region| region.0).collect();
    Ok(Json(json!({ "processed-percentage": outcome.percentage, "regions-id": regions })))
}

/// The regions to scatter: a list of ids, or a key range.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ScatterBody {
    /// PD has one spelling on `regions/scatter`, and the other on `operators`.
    #[serde(alias = "region_ids")]
    regions_id: Option<List<Id>>,
    start_key: Option<Key>,
    end_key: Option<Key>,
    /// Ignored: the regions of one request form a group.
    #[serde(rename = "group")]
    _group: Option<IgnoredAny>,
    /// Ignored: nothing is retried.
    #[serde(rename = "retry_limit")]
    _retry_limit: Option<IgnoredAny>,
}

/// The ids of the regions that overlap a range.
async fn ids_in(leader_state: &Arc<LeaderState>, range: KeyRange) -> Vec<u64> {
    let mut ids = Vec::new();
    let mut walk = RegionScan::new(leader_state, range);
    // The scan stops just past the limit, which is enough for the caller to refuse the request.
    while ids.len() <= regions::MAX_SCATTER_REGIONS
        && let Some(part) = walk.next().await
    {
        ids.extend(part.iter().map(|report| report.region.id.0));
    }
    ids
}

/// Starts to scatter the regions that a body lists, or those of its range.
pub async fn spread(leader_state: &Arc<LeaderState>, sent: ScatterBody) -> JsonResult {
    regions::bootstrapped(leader_state)?;
    let ids = match (sent.regions_id, sent.start_key, sent.end_key) {
        (Some(ids), None, None) => ids.0.into_iter().map(|id| id.region().0).collect(),
        (ids, Some(start), Some(end)) if ids.as_ref().is_none_or(|ids| ids.0.is_empty()) => {
            ids_in(leader_state, range(start.0, end.0)?).await
        }
        _ => {
            return Err(ApiError::invalid(
                "give either `regions_id`, or both `start_key` and `end_key`, which may be empty",
            ));
        }
    };
    let regions = regions::to_scatter(ids)?;
    let percentage = regions::scatter(leader_state, &regions).percentage;
    Ok(Json(json!({ "processed-percentage": percentage })))
}

async fn scatter(
    _: NoQuery,
    Extension(leader_state): LeaderExtension,
    JsonBody(sent): JsonBody<ScatterBody>,
) -> JsonResult {
    spread(&leader_state, sent).await
}
