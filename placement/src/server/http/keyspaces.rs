//! The endpoints for key spaces, under `/pd/api/v2`.

use std::collections::HashMap;
use std::sync::Arc;

use axum::routing::{get, patch, put};
use axum::{Extension, Json, Router};
use esker_rpc::proto::keyspacepb::KeyspaceState;
use serde::Deserialize;
use serde_json::json;

use super::body::{JsonBody, Object};
use super::error::ApiError;
use super::input::{InPath, MAX_LIMIT, NoQuery, Query};
use super::json::keyspace_json;
use super::{JsonResult, LeaderExtension};
use crate::keyspaces::{DEFAULT_ID, KeyspaceError, MAX_KEYSPACE_ID, Settings};
use crate::server::grpc::keyspace;
use crate::server::{Refusal, Shared};

/// How many keyspaces a response lists without a `limit`.
const DEFAULT_LIMIT: u64 = 100;

pub fn routes() -> Router<Arc<Shared>> {
    Router::new()
        .route("/pd/api/v2/keyspaces", get(list).post(create))
        .route("/pd/api/v2/keyspaces/{name}", get(by_name))
        .route("/pd/api/v2/keyspaces/id/{id}", get(by_id))
        .route("/pd/api/v2/keyspaces/{name}/config", patch(configure))
        .route("/pd/api/v2/keyspaces/{name}/state", put(set_state))
}

/// A keyspace's settings by name. `null` stands for a setting that is absent.
type SettingsJson = Option<Object<Option<String>>>;

fn settings(sent: SettingsJson) -> Settings {
    sent.into_iter().flat_map(|object| object.0).collect()
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct CreateBody {
    name: String,
    id: Option<u64>,
    config: SettingsJson,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ConfigBody {
    config: SettingsJson,
    preconditions: SettingsJson,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct StateBody {
    state: String,
}

async fn create(
    _: NoQuery,
    Extension(leader_state): LeaderExtension,
    JsonBody(sent): JsonBody<CreateBody>,
) -> JsonResult {
    let config = settings(sent.config).into_iter();
    let config: HashMap<_, _> = config.filter_map(|(name, value)| Some((name, value?))).collect();
    let keyspace = keyspace::create(&leader_state, &sent.name, sent.id, config).await?;
    Ok(Json(keyspace_json(&keyspace)))
}

/// One page of keyspaces. The token for the next page is the id of that page's first keyspace.
async fn list(Extension(leader_state): LeaderExtension, query: Query) -> JsonResult {
    query.only(&["page_token", "limit"])?;
    let from = query.number("page_token", 0..=u64::from(MAX_KEYSPACE_ID))?.unwrap_or_default();
    let limit = query.number("limit", 1..=MAX_LIMIT)?.unwrap_or(DEFAULT_LIMIT) as usize;
    let from = u32::try_from(from).unwrap_or(MAX_KEYSPACE_ID);
    let mut keyspaces = keyspace::page(&leader_state, from, limit + 1).await;
    let next = keyspaces.get(limit).map(|next| next.id.unwrap_or(DEFAULT_ID).to_string());
    keyspaces.truncate(limit);
    let keyspaces: Vec<_> = keyspaces.iter().map(keyspace_json).collect();
    Ok(Json(json!({ "keyspaces": keyspaces, "next_page_token": next.unwrap_or_default() })))
}

async fn by_name(Extension(leader_state): LeaderExtension, InPath(name): InPath) -> JsonResult {
    Ok(Json(keyspace_json(leader_state.facts.lock().await.keyspaces.find_named(&name)?)))
}

async fn by_id(Extension(leader_state): LeaderExtension, id: InPath) -> JsonResult {
    let id = id.keyspace()?;
    Ok(Json(keyspace_json(leader_state.facts.lock().await.keyspaces.find(id)?)))
}

/// Changes the settings in `config`, if those in `preconditions` have the given values.
async fn configure(
    _: NoQuery,
    Extension(leader_state): LeaderExtension,
    InPath(name): InPath,
    JsonBody(sent): JsonBody<ConfigBody>,
) -> JsonResult {
    let (changes, expected) = (settings(sent.config), settings(sent.preconditions));
    if changes.is_empty() {
        return Err(ApiError::invalid("`config` names no setting"));
    }
    let keyspace = keyspace::set_settings(&leader_state, &name, changes, &expected).await?;
    Ok(Json(keyspace_json(&keyspace)))
}

async fn set_state(
    _: NoQuery,
    Extension(leader_state): LeaderExtension,
    InPath(name): InPath,
    JsonBody(StateBody { state: text }): JsonBody<StateBody>,
) -> JsonResult {
    let state = KeyspaceState::from_str_name(&text.to_ascii_uppercase()).ok_or_else(|| {
        ApiError::invalid(format!(
            "`{text}` is not a keyspace state: choose enabled, disabled, archived or tombstone"
        ))
    })?;
    let id = leader_state.facts.lock().await.keyspaces.find_named(&name)?.id;
    let keyspace = keyspace::set_state(&leader_state, id.unwrap_or(DEFAULT_ID), state).await?;
    Ok(Json(keyspace_json(&keyspace)))
}

impl From<KeyspaceError> for ApiError {
    fn from(error: KeyspaceError) -> Self {
        Refusal::from(error).into()
    }
}
