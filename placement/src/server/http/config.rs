//! The endpoints for the cluster as a whole and for its settings, under the names that tools know.

use std::sync::Arc;

use axum::routing::get;
use axum::{Extension, Json, Router};
use esker_common::setting::Unit;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Number, Value, json};

use super::body::{JsonBody, Object};
use super::input::Query;
use super::{DONE, JsonResult, LeaderExtension};
use crate::server::{Shared, control};

/// The longest temporary change of settings, in seconds: a day.
const MAX_CHANGED_S: u64 = 24 * 60 * 60;

pub fn routes() -> Router<Arc<Shared>> {
    Router::new()
        .route("/pd/api/v1/cluster", get(cluster))
        .route("/pd/api/v1/cluster/status", get(status))
        .route("/pd/api/v1/config", get(all).post(change))
        .route("/pd/api/v1/config/schedule", get(schedule).post(change))
        .route("/pd/api/v1/config/replicate", get(replicate).post(change))
        .route("/pd/api/v1/config/pd-server", get(server))
        // During a rolling update, `tiup` sends schedule limits here, as `{"set": {NAME: VALUE}}`.
        .route("/pd/api/v1/config/replication-mode", get(mode).post(change))
        .route("/pd/api/v1/config/cluster-version", get(version))
        .route("/pd/api/v1/config/region-label/rules", get(region_labels))
}

async fn cluster(Extension(leader_state): LeaderExtension) -> Json<Value> {
    let max_replicas = leader_state.cluster.read().config.max_replicas;
    Json(json!({ "id": leader_state.cluster_id, "max_peer_count": max_replicas }))
}

async fn status(Extension(leader_state): LeaderExtension) -> Json<Value> {
    let is_initialized =
        leader_state.is_bootstrapped() && leader_state.cluster.read().regions.covers_all_keys();
    Json(json!({ "is_initialized": is_initialized, "replication_status": "" }))
}

async fn all(Extension(leader_state): LeaderExtension) -> Json<Value> {
    Json(json!({
        "schedule": control::schedule_settings(&leader_state),
        "replication": control::replication_settings(&leader_state),
        "pd-server": server().await.0,
        "replication-mode": mode().await.0,
        "cluster-version": leader_state.features.version().to_string(),
    }))
}

/// The value of a setting, or a group of settings such as `schedule`.
#[derive(Deserialize, Serialize)]
#[serde(
    untagged,
    expecting = "expected a setting's value, or a group that names each setting once"
)]
enum SettingJson {
    Group(Object<Value>),
    Text(String),
    Number(Number),
    Bool(bool),
    List(Vec<String>),
}

/// Changes the settings that the body names: permanently, or for as long as the request says.
async fn change(
    Extension(leader_state): LeaderExtension,
    query: Query,
    JsonBody(Object(sent)): JsonBody<Object<SettingJson>>,
) -> JsonResult {
    query.only(&["ttlSecond"])?;
    let mut sent: Map<_, _> = sent.into_iter().map(|(name, value)| (name, json!(value))).collect();
    // A fetched configuration includes the cluster version, so an unchanged one is ignored.
    let version = leader_state.features.version().to_string();
    sent.retain(|name, value| name != "cluster-version" || *value != version);
    match query.amount("ttlSecond", Unit::Seconds, 0..=MAX_CHANGED_S)? {
        Some(seconds) => control::change_settings_for(&leader_state, &sent, seconds).await?,
        None => control::change_settings(&leader_state, &sent).await?,
    }
    Ok(DONE)
}

async fn schedule(Extension(leader_state): LeaderExtension) -> Json<Value> {
    Json(control::schedule_settings(&leader_state))
}

async fn replicate(Extension(leader_state): LeaderExtension) -> Json<Value> {
    Json(control::replication_settings(&leader_state))
}

/// `tiup` asks for PD's dashboard, which Esker does not have.
async fn server() -> Json<Value> {
    Json(json!({ "dashboard-address": "none" }))
}

async fn mode() -> Json<Value> {
    Json(json!({ "replication-mode": "majority" }))
}

async fn version(Extension(leader_state): LeaderExtension) -> Json<Value> {
    Json(leader_state.features.version().to_string().into())
}

/// Regions have no labels.
async fn region_labels() -> Json<Value> {
    Json(json!([]))
}
