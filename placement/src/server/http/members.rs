//! The endpoints for placement's members. Every member serves them itself, so they also work
//! without a leader.

use std::sync::Arc;

use axum::extract::State;
use axum::http::Extensions;
use axum::routing::{delete, get, post};
use axum::{Json, Router};
use esker_rpc::server::scheme;
use serde_json::{Value, json};

use super::error::ApiError;
use super::input::InPath;
use super::json::member_json;
use super::{DONE, JsonResult};
use crate::server::{Shared, control};
use crate::state::MemberInfo;

pub fn routes() -> Router<Arc<Shared>> {
    Router::new()
        .route("/pd/api/v1/members", get(members))
        .route("/pd/api/v1/leader", get(leader))
        .route("/pd/api/v1/health", get(health))
        .route("/pd/api/v1/version", get(version))
        .route("/pd/api/v1/status", get(version))
        .route("/pd/api/v1/ping", get(|| async {}))
        .route("/pd/api/v2/ready", get(ready))
        .route("/pd/health", get(health))
        .route("/pd/ping", get(|| async {}))
}

/// The routes for membership changes. They are not tied to a lease, because the change itself may
/// replace the leader.
pub fn changes() -> Router<Arc<Shared>> {
    Router::new()
        .route("/pd/api/v1/leader/resign", post(resign))
        .route("/pd/api/v1/leader/transfer/{name}", post(transfer))
        .route("/pd/api/v1/members/name/{name}", delete(remove))
        .route("/pd/api/v1/members/id/{id}", delete(remove_by_id))
}

async fn members(State(shared): State<Arc<Shared>>, call: Extensions) -> Json<Value> {
    let member_json = |member: &MemberInfo| member_json(scheme(&call), member);
    let probe = shared.probe_members().await;
    let members: Vec<_> = probe.members.iter().map(member_json).collect();
    let mut json = json!({
        "header": { "cluster_id": shared.cluster_id().unwrap_or(0) },
        "members": members,
    });
    if let Some(leader) = probe.leader.as_ref().map(member_json) {
        json["leader"] = leader.clone();
        json["etcd_leader"] = leader;
    }
    Json(json)
}

async fn leader(State(shared): State<Arc<Shared>>, call: Extensions) -> JsonResult {
    match &shared.probe_members().await.leader {
        Some(leader) => Ok(Json(member_json(scheme(&call), leader))),
        None => Err(ApiError::no_leader("no member leads")),
    }
}

/// This member counts as healthy if it knows a leader, and any other member if it responds.
async fn health(State(shared): State<Arc<Shared>>, call: Extensions) -> Json<Value> {
    let probe = shared.probe_members().await;
    let me = shared.state.me();
    let healths = probe.members.iter().map(|member| {
        let is_healthy = if member.id == me {
            probe.leader.is_some()
        } else {
            probe.present.contains(&member.id)
        };
        json!({
            "name": member.name,
            "member_id": member.id.0,
            "client_urls": [format!("{}://{}", scheme(&call), member.address)],
            "health": is_healthy,
        })
    });
    Json(healths.collect())
}

/// Succeeds when this member knows a leader. A rolling update then moves on to the next member.
async fn ready(state: State<Arc<Shared>>, call: Extensions) -> JsonResult {
    leader(state, call).await.map(|_| DONE)
}

async fn version() -> Json<Value> {
    Json(json!({ "version": env!("CARGO_PKG_VERSION") }))
}

async fn resign(State(shared): State<Arc<Shared>>) -> JsonResult {
    control::transfer_leadership(&shared, None).await?;
    Ok(DONE)
}

async fn transfer(State(shared): State<Arc<Shared>>, InPath(name): InPath) -> JsonResult {
    control::transfer_leadership(&shared, Some(&name)).await?;
    Ok(DONE)
}

async fn remove(State(shared): State<Arc<Shared>>, InPath(name): InPath) -> JsonResult {
    control::remove_member(&shared, &name).await?;
    Ok(DONE)
}

async fn remove_by_id(State(shared): State<Arc<Shared>>, id: InPath) -> JsonResult {
    let name = control::member_name(&shared, id.member()?)?;
    control::remove_member(&shared, &name).await?;
    Ok(DONE)
}
