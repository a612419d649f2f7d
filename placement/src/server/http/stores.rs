//! The endpoints for stores: their statistics, states, labels, weights and limits.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::routing::{delete, get, post};
use axum::{Extension, Json, Router};
use esker_model::labels::is_same;
use serde_json::{Value, json};

use super::body::{Kind, scalar};
use super::error::ApiError;
use super::input::{InPath, JsonBody, JsonObject, NoQuery, Query};
use super::json::{store_json, store_state};
use super::{DONE, JsonResult, LeaderExtension};
use crate::leader::LeaderState;
use crate::map::{Label, Store, StoreState};
use crate::server::control::{self, Copies};
use crate::server::{Shared, drain, stores};

/// The states of stores that a request may name. Users know the names. The numbers say only what is to become of
/// a store, so one that is silent has the number of one that is up.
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

/// The stores that a filter lets through. It gets the name of each store's state, too.
fn listed(leader_state: &LeaderState, is_listed: impl Fn(&Store, &str) -> bool) -> Json<Value> {
    let cluster = leader_state.cluster.read();
    let stores = cluster.stores.listed();
    let stores: Vec<_> = stores
        .filter(|store| is_listed(store, store_state(leader_state, &cluster, store).1))
        .map(|store| store_json(leader_state, &cluster, store))
        .collect();
    Json(json!({ "count": stores.len(), "stores": stores }))
}

/// The stores in the states that the request names. If it names none, all that have not left permanently.
async fn all(Extension(leader_state): LeaderExtension, query: Query) -> JsonResult {
    query.only(&["state"])?;
    let wanted = query.texts("state");
    let is_state = |text: &&String| STATES.iter().any(|state| state.eq_ignore_ascii_case(text));
    if let Some(odd) = wanted.iter().find(|text| !is_state(text)) {
        let known = STATES.join(", ");
        return Err(ApiError::invalid(format!(
            "`{odd}` is no state of a store: choose of {known}"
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

/// Begins to take a store out. With `force`, its disk is gone, and it leaves at once.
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
            let why = "it is set to Up or Offline";
            return Err(ApiError::invalid(format!("`{state}` is no state for a store: {why}")));
        }
    }
    Ok(DONE)
}

/// The body has the labels, by name. They are added, or with `force` they replace all others.
async fn label(
    Extension(leader_state): LeaderExtension,
    id: InPath,
    query: Query,
    sent: JsonObject,
) -> JsonResult {
    let id = id.store()?;
    query.only(&["force"])?;
    let labels = sent.0.iter().map(|(name, value)| {
        let wrong = || ApiError::invalid(format!("the value of the label `{name}` is no text"));
        Ok(Label { key: name.clone(), value: scalar(value).ok_or_else(wrong)? })
    });
    let labels = labels.collect::<Result<Vec<_>, ApiError>>()?;
    control::label_store(&leader_state, id, labels, query.flag("force")?).await?;
    Ok(DONE)
}

/// Takes away the label that the body names.
async fn unlabel(
    _: NoQuery,
    Extension(leader_state): LeaderExtension,
    id: InPath,
    sent: JsonBody,
) -> JsonResult {
    let id = id.store()?;
    let name =
        sent.0.as_str().ok_or_else(|| ApiError::invalid("the body is no name of a label"))?;
    let label = Label { key: name.to_owned(), value: String::new() };
    control::label_store(&leader_state, id, vec![label], false).await?;
    Ok(DONE)
}

async fn weigh(
    _: NoQuery,
    Extension(leader_state): LeaderExtension,
    id: InPath,
    sent: JsonObject,
) -> JsonResult {
    let id = id.store()?;
    let sent = sent.only(&[("leader", Kind::Real), ("region", Kind::Real)])?;
    control::weigh_store(&leader_state, id, sent.real("leader")?, sent.real("region")?).await?;
    Ok(DONE)
}

/// The copies that a limit is for, in the words of tools. All, if the body does not say.
fn copies(sent: &JsonObject) -> Result<Copies, ApiError> {
    match sent.0.get("type").map(|_| sent.text("type")).transpose()? {
        None => Ok(Copies::All),
        Some("add-peer") => Ok(Copies::Incoming),
        Some("remove-peer") => Ok(Copies::Outgoing),
        Some(other) => {
            let why = "it is add-peer or remove-peer";
            Err(ApiError::invalid(format!("`{other}` is no type of a limit: {why}")))
        }
    }
}

async fn limit(
    _: NoQuery,
    Extension(leader_state): LeaderExtension,
    id: InPath,
    sent: JsonObject,
) -> JsonResult {
    let id = id.store()?;
    let sent = sent.only(&[("rate", Kind::Real), ("type", Kind::Word)])?;
    control::limit_store(&leader_state, id, copies(&sent)?, sent.real("rate")?).await?;
    Ok(DONE)
}

async fn limit_all(
    _: NoQuery,
    Extension(leader_state): LeaderExtension,
    sent: JsonObject,
) -> JsonResult {
    let sent = sent.only(&[("rate", Kind::Real), ("type", Kind::Word), ("labels", Kind::Any)])?;
    let (copies, rate) = (copies(&sent)?, sent.real("rate")?);
    let Some(labels) = sent.0.get("labels") else {
        control::limit_stores(&leader_state, copies, rate).await?;
        return Ok(DONE);
    };
    let labels = labels.as_object().filter(|labels| labels.values().all(Value::is_string));
    let labels = labels.ok_or_else(|| ApiError::invalid("`labels` has a text for each name"))?;
    let is_meant = |store: &&Store| {
        let has = |key: &String, value: &Value| {
            let value = value.as_str().unwrap_or_default();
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

/// The stores with a label, of which parts of the name and the value may be given.
async fn labelled(Extension(leader_state): LeaderExtension, query: Query) -> JsonResult {
    query.only(&["name", "value"])?;
    let [name, value] = ["name", "value"].map(|part| query.text(part).to_lowercase());
    let is_meant = |label: &Label| {
        label.key.to_lowercase().contains(&name) && label.value.to_lowercase().contains(&value)
    };
    let is_listed = |store: &Store, _: &str| store.labels.iter().any(is_meant);
    Ok(listed(&leader_state, is_listed))
}
