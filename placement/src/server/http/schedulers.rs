//! The endpoints for the schedulers, which keep the cluster in balance.
//!
//! Tools evict a store's leaders by adding `evict-leader-scheduler`, and remove it afterwards. So
//! that scheduler is listed only while some store is evicted.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::routing::{delete, get, post};
use axum::{Extension, Json, Router};
use esker_common::setting::Unit;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::body::{self, Amount, Id, JsonBody, Object};
use super::error::ApiError;
use super::input::{InPath, NoQuery, Query};
use super::{DONE, JsonResult, LeaderExtension};
use crate::leader::LeaderState;
use crate::schedule::registry::{SUFFIX, Scheduler};
use crate::server::Shared;
use crate::server::control::{self, Activity};

/// The longest pause of a scheduler, in seconds: a day.
const MAX_PAUSE_S: u64 = 24 * 60 * 60;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct AddBody {
    name: String,
    store_id: Option<Id>,
}

/// A further store for `evict-leader-scheduler`. `pd-ctl` repeats the scheduler's name here.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct EvictBody {
    #[serde(rename = "name")]
    _name: Option<String>,
    store_id: Id,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PauseBody {
    delay: Amount,
}

pub fn routes() -> Router<Arc<Shared>> {
    Router::new()
        .route("/pd/api/v1/schedulers", get(schedulers).post(add))
        .route("/pd/api/v1/schedulers/{name}", post(pause).delete(remove))
        .route("/pd/api/v1/scheduler-config", get(settings))
        .route("/pd/api/v1/scheduler-config/{name}/list", get(settings_of))
        .route("/pd/api/v1/scheduler-config/{name}/config", post(configure))
        .route("/pd/api/v1/scheduler-config/{name}/delete/{id}", delete(allow))
}

async fn schedulers(Extension(leader_state): LeaderExtension, query: Query) -> JsonResult {
    query.only(&["status", "timestamp"])?;
    let is_meant: fn(Activity) -> bool = match query.text("status").as_str() {
        "" => |activity| activity != Activity::Removed,
        "paused" => |activity| activity == Activity::Paused,
        "disabled" => |activity| activity == Activity::Removed,
        other => {
            let why = "choose paused or disabled";
            return Err(ApiError::invalid(format!("`{other}` is not a scheduler status: {why}")));
        }
    };
    let schedulers = control::schedulers(&leader_state).into_iter();
    let schedulers = schedulers.filter(|(_, activity)| is_meant(*activity));
    Ok(Json(schedulers.map(|(known, _)| format!("{known}{SUFFIX}")).collect()))
}

async fn add(
    _: NoQuery,
    Extension(leader_state): LeaderExtension,
    JsonBody(Object(mut sent)): JsonBody<Object<Value>>,
) -> JsonResult {
    // An unknown scheduler is reported as such, not by the fields that only PD's version of it has.
    let name = sent.get("name").and_then(Value::as_str);
    if name.is_some_and(|name| Scheduler::named(name).is_none()) {
        sent.retain(|field, _| field == "name");
    }
    let sent: AddBody = body::from_value(json!(sent))?;
    control::add_scheduler(&leader_state, &sent.name, sent.store_id.map(Id::store)).await?;
    Ok(DONE)
}

async fn remove(
    _: NoQuery,
    Extension(leader_state): LeaderExtension,
    InPath(name): InPath,
) -> JsonResult {
    control::remove_scheduler(&leader_state, &name).await?;
    Ok(DONE)
}

/// Pauses a scheduler, or all, for the body's `delay` in seconds.
async fn pause(
    _: NoQuery,
    Extension(leader_state): LeaderExtension,
    InPath(name): InPath,
    JsonBody(sent): JsonBody<PauseBody>,
) -> JsonResult {
    let seconds = sent.delay.in_unit("delay", Unit::Seconds)?;
    if seconds > MAX_PAUSE_S {
        return Err(ApiError::invalid(format!(
            "a delay of {seconds} seconds is too long: a pause lasts at most {MAX_PAUSE_S}"
        )));
    }
    control::pause_scheduler(&leader_state, &name, seconds).await?;
    Ok(DONE)
}

/// The settings of one scheduler. Every scheduler works on all keys.
fn shown(leader_state: &LeaderState, scheduler: Scheduler) -> Value {
    let mut shown = Value::Object(control::scheduler_settings(leader_state, scheduler));
    let all_keys = json!([{ "start-key": "", "end-key": "" }]);
    shown["name"] = format!("{scheduler}{SUFFIX}").into();
    match scheduler {
        Scheduler::BalanceLeader | Scheduler::BalanceRegion => shown["ranges"] = all_keys,
        Scheduler::EvictLeader => {
            let stores = control::evicted(leader_state).into_iter();
            let stores: BTreeMap<_, _> = stores.map(|store| (store.0, &all_keys)).collect();
            shown["store-id-ranges"] = json!(stores);
        }
        _ => {}
    }
    shown
}

/// The schedulers that tools see.
fn present(leader_state: &LeaderState) -> impl Iterator<Item = Scheduler> + use<> {
    let all = control::schedulers(leader_state).into_iter();
    // Evicted stores are listed even if the scheduler that moves their leaders was removed.
    let evicts = !control::evicted(leader_state).is_empty();
    all.filter(move |(scheduler, activity)| {
        *activity != Activity::Removed || evicts && *scheduler == Scheduler::EvictLeader
    })
    .map(|(scheduler, _)| scheduler)
}

fn named(leader_state: &LeaderState, name: &str) -> Result<Scheduler, ApiError> {
    let found = present(leader_state).find(|known| Some(*known) == Scheduler::named(name));
    found.ok_or_else(|| ApiError::unknown(format!("scheduler not found: `{name}` does not run")))
}

async fn settings(Extension(leader_state): LeaderExtension) -> Json<Value> {
    let all = present(&leader_state)
        .map(|known| (format!("{known}{SUFFIX}"), shown(&leader_state, known)));
    Json(Value::Object(all.collect()))
}

async fn settings_of(Extension(leader_state): LeaderExtension, InPath(name): InPath) -> JsonResult {
    Ok(Json(shown(&leader_state, named(&leader_state, &name)?)))
}

/// Changes settings of a scheduler, or adds a store to those whose leaders are evicted.
async fn configure(
    _: NoQuery,
    Extension(leader_state): LeaderExtension,
    InPath(name): InPath,
    JsonBody(Object(sent)): JsonBody<Object<Value>>,
) -> JsonResult {
    if Scheduler::named(&name) == Some(Scheduler::EvictLeader) && sent.contains_key("store_id") {
        let sent: EvictBody = body::from_value(json!(sent))?;
        control::lead_nothing(&leader_state, sent.store_id.store()).await?;
        return Ok(DONE);
    }
    let scheduler = named(&leader_state, &name)?;
    // A tool may send the listed settings back with its change. The unchanged ones are ignored.
    let listed = shown(&leader_state, scheduler);
    let changed: Map<_, _> =
        sent.into_iter().filter(|(name, value)| listed.get(name) != Some(value)).collect();
    control::change_scheduler_settings(&leader_state, scheduler, &changed).await?;
    Ok(DONE)
}

async fn allow(
    _: NoQuery,
    Extension(leader_state): LeaderExtension,
    InPath((name, id)): InPath<(String, String)>,
) -> JsonResult {
    if Scheduler::named(&name) != Some(Scheduler::EvictLeader) {
        return Err(ApiError::unknown(format!("scheduler not found: `{name}` has no stores")));
    }
    control::lead_again(&leader_state, InPath(id).store()?).await?;
    Ok(DONE)
}
