//! The endpoints for stores: their statistics, states, labels, weights and limits.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::routing::{delete, get, post};
use axum::{Extension, Json, Router};
use esker_model::labels::is_same;
use serde::Deserialize;
use serde_json::{Value, json};

use super::body::{JsonBody, Object, Real};
use super::error::ApiError;
use super::input::{InPath, NoQuery, Query};
use super::json::{store_json, store_state};
use super::{DONE, JsonResult, LeaderExtension};
use crate::leader::LeaderState;
use crate::map::{Label, Store, StoreState};
use crate::server::control::{self, Copies};
use crate::server::{Shared, drain, stores};

/// The store states that a request may filter by. PD's numbers give only the administrative state,
/// so a disconnected or down store still has the number 0, for up.
const STATES: [&str; 8] = ["0", "1", "2", "Up", "Disconnected", "Down", "Offline", "Tombstone"];

pub fn routes() -> Router<Arc<Shared>> {
    Router::new()
        .route("/pd/api/v1/stores", get(all))
        .route("/pd/api/v1/stores/check", get(all))
        .route("/pd/api/v1/stores/limit", get(limits).post(limit_all))
        .route("/pd/api/v1/stores/remove-tombstone", delete(prune))
        .route("/pd/api/v1/store/{id}", get(one).delete(remove))
        .route("/pd/api/v1/store/{id}/state", post(set_state))
        .route("/pd/api/v1/store/{id}/label", post(label).delete(unlabel))
        .route("/pd/api/v1/store/{id}/weight", post(weigh))
        .route("/pd/api/v1/store/{id}/limit", post(limit))
        .route("/pd/api/v1/labels", get(labels))
        .route("/pd/api/v1/labels/stores", get(labelled))
}

/// The stores that pass a filter, which also gets the name of each store's state.
fn listed(leader_state: &LeaderState, is_listed: impl Fn(&Store, &str) -> bool) -> Json<Value> {
    let cluster = leader_state.cluster.read();
    let stores = cluster.stores.listed();
    let stores: Vec<_> = stores
        .filter(|store| is_listed(store, store_state(leader_state, &cluster, store).1))
        .map(|store| store_json(leader_state, &cluster, store))
        .collect();
    Json(json!({ "count": stores.len(), "stores": stores }))
}

/// The stores in the requested states. By default, all but tombstones.
async fn all(Extension(leader_state): LeaderExtension, query: Query) -> JsonResult {
    query.only(&["state"])?;
    let wanted = query.texts("state");
    let is_state = |text: &&String| STATES.iter().any(|state| state.eq_ignore_ascii_case(text));
    if let Some(odd) = wanted.iter().find(|text| !is_state(text)) {
        let known = STATES.join(", ");
        return Err(ApiError::invalid(format!(
            "`{odd}` is not a store state: choose one of {known}"
        )));
    }
    let is_listed = |store: &Store, name: &str| {
        let number = match store.descriptor.state {
            StoreState::Up => "0",
            StoreState::Offline => "1",
            StoreState::Tombstone => "2",
        };
        let is_wanted = |text: &String| text == number || text.eq_ignore_ascii_case(name);
        if wanted.is_empty() {
            store.descriptor.state != StoreState::Tombstone
        } else {
            wanted.iter().any(is_wanted)
        }
    };
    Ok(listed(&leader_state, is_listed))
}

async fn one(Extension(leader_state): LeaderExtension, id: InPath) -> JsonResult {
    let id = id.store()?;
    let cluster = leader_state.cluster.read();
    let store = cluster.stores.get(id).filter(|store| !store.settings.is_pruned);
    let store = store.ok_or_else(|| stores::unknown_store(id))?;
    Ok(Json(store_json(&leader_state, &cluster, store)))
}

/// Starts to drain a store. With `force`, its disk counts as lost, and it is removed at once.
async fn remove(Extension(leader_state): LeaderExtension, id: InPath, query: Query) -> JsonResult {
    let id = id.store()?;
    query.only(&["force"])?;
    if query.flag("force")? {
        control::force_remove_store(&leader_state, id).await?;
    } else {
        control::remove_store(&leader_state, id).await?;
    }
    Ok(DONE)
}

async fn set_state(
    Extension(leader_state): LeaderExtension,
    id: InPath,
    query: Query,
) -> JsonResult {
    query.only(&["state"])?;
    let (id, state) = (id.store()?, query.text("state"));
    match state.to_ascii_lowercase().as_str() {
        "up" => control::keep_store(&leader_state, id).await?,
        "offline" => control::remove_store(&leader_state, id).await?,
        _ => {
            let why = "choose Up or Offline";
            return Err(ApiError::invalid(format!(
                "`{state}` is not a state that can be set: {why}"
            )));
        }
    }
    Ok(DONE)
}

/// Adds the labels in the body to a store. With `force` they replace all that were set before.
async fn label(
    Extension(leader_state): LeaderExtension,
    id: InPath,
    query: Query,
    JsonBody(Object(sent)): JsonBody<Object<String>>,
) -> JsonResult {
    let id = id.store()?;
    query.only(&["force"])?;
    let labels = sent.into_iter().map(|(key, value)| Label { key, value }).collect();
    control::label_store(&leader_state, id, labels, query.flag("force")?).await?;
    Ok(DONE)
}

/// Removes the label that the body names.
async fn unlabel(
    _: NoQuery,
    Extension(leader_state): LeaderExtension,
    id: InPath,
    JsonBody(key): JsonBody<String>,
) -> JsonResult {
    let id = id.store()?;
    let label = Label { key, value: String::new() };
    control::label_store(&leader_state, id, vec![label], false).await?;
    Ok(DONE)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct WeightBody {
    leader: Real,
    region: Real,
}

async fn weigh(
    _: NoQuery,
    Extension(leader_state): LeaderExtension,
    id: InPath,
    JsonBody(sent): JsonBody<WeightBody>,
) -> JsonResult {
    control::weigh_store(&leader_state, id.store()?, sent.leader.0, sent.region.0).await?;
    Ok(DONE)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct LimitBody {
    rate: Real,
    /// Without it, the limit applies in both directions.
    #[serde(rename = "type")]
    direction: Option<Direction>,
    /// Selects the stores, on the route for all stores.
    labels: Option<Object<String>>,
}

#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Direction {
    AddPeer,
    RemovePeer,
}

impl LimitBody {
    fn copies(&self) -> Copies {
        match self.direction {
            None => Copies::All,
            Some(Direction::AddPeer) => Copies::Incoming,
            Some(Direction::RemovePeer) => Copies::Outgoing,
        }
    }
}

async fn limit(
    _: NoQuery,
    Extension(leader_state): LeaderExtension,
    id: InPath,
    JsonBody(sent): JsonBody<LimitBody>,
) -> JsonResult {
    if sent.labels.is_some() {
        return Err(ApiError::invalid("`labels` selects stores: post it to `stores/limit`"));
    }
    control::limit_store(&leader_state, id.store()?, sent.copies(), sent.rate.0).await?;
    Ok(DONE)
}

async fn limit_all(
    _: NoQuery,
    Extension(leader_state): LeaderExtension,
    JsonBody(sent): JsonBody<LimitBody>,
) -> JsonResult {
    let (copies, rate) = (sent.copies(), sent.rate.0);
    let Some(Object(labels)) = sent.labels else {
        control::limit_stores(&leader_state, copies, rate).await?;
        return Ok(DONE);
    };
    let is_meant = |store: &&Store| {
        let has = |key: &str, value: &str| {
            store
                .labels
                .iter()
                .any(|label| is_same(&label.key, key) && is_same(&label.value, value))
        };
        store.descriptor.state != StoreState::Tombstone
            && labels.iter().all(|(key, value)| has(key, value))
    };
    let meant: Vec<_> = leader_state
        .cluster
        .read()
        .stores
        .iter()
        .filter(is_meant)
        .map(|store| store.descriptor.id)
        .collect();
    if meant.is_empty() {
        return Err(ApiError::unknown("no store has these labels"));
    }
    for store in meant {
        control::limit_store(&leader_state, store, copies, rate).await?;
    }
    Ok(DONE)
}

async fn limits(Extension(leader_state): LeaderExtension) -> Json<Value> {
    Json(control::store_limits(&leader_state))
}

async fn prune(_: NoQuery, Extension(leader_state): LeaderExtension) -> JsonResult {
    drain::prune_tombstones(&leader_state).await?;
    Ok(DONE)
}

/// All labels that stores have.
async fn labels(Extension(leader_state): LeaderExtension) -> Json<Value> {
    let cluster = leader_state.cluster.read();
    let labels = cluster.stores.listed().flat_map(|store| &store.labels);
    let labels: BTreeSet<_> = labels.map(|label| (&label.key, &label.value)).collect();
    let labels = labels.into_iter();
    Json(labels.map(|(key, value)| json!({ "key": key, "value": value })).collect())
}

/// The stores with a label whose name and value contain the given texts.
async fn labelled(Extension(leader_state): LeaderExtension, query: Query) -> JsonResult {
    query.only(&["name", "value"])?;
    let [name, value] = ["name", "value"].map(|part| query.text(part).to_lowercase());
    let is_meant = |label: &Label| {
        label.key.to_lowercase().contains(&name) && label.value.to_lowercase().contains(&value)
    };
    let is_listed = |store: &Store, _: &str| store.labels.iter().any(is_meant);
    Ok(listed(&leader_state, is_listed))
}
