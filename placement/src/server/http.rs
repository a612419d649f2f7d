//! The HTTP API, by which tools read and change the cluster. It has the paths and JSON formats of
//! PD, which `pd-ctl` expects.
//!
//! Only the leader serves most endpoints. A follower forwards such a request to the leader, at most
//! once, and relays the response, so a tool may contact any member. A response is sent only while
//! the lease under which it was computed still holds.
//!
//! The modules below only translate. Every change goes through the functions that the gRPC methods
//! use, or through `server/control.rs`, so it is validated and persisted in the same way.

mod body;
mod config;
mod error;
mod gc;
mod hotspots;
mod input;
mod json;
mod keyspaces;
mod lists;
mod members;
mod operators;
pub(super) mod region_scan;
mod regions;
mod rules;
mod schedulers;
mod stores;

use std::sync::Arc;

use axum::body::Body;
use axum::extract::{DefaultBodyLimit, Request, State};
use axum::http::header::CONTENT_TYPE;
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json, Router};
use esker_rpc::auth::Access;
use esker_rpc::members::forward_http;
use serde_json::Value;

use self::error::ApiError;
use super::grpc::pd;
use super::{FORWARD_TIMEOUT, FORWARDED_HEADER, Refusal, Shared};
use crate::leader::LeaderState;
use crate::state::MemberInfo;

/// The most bytes of a request's body.
const MAX_BODY_BYTES: usize = 1 << 20;

/// The leader state, for an endpoint that only the leader serves.
type LeaderExtension = Extension<Arc<LeaderState>>;
/// A response, or why there is none.
type JsonResult = Result<Json<Value>, ApiError>;

/// The response after a change that has nothing to return.
const DONE: Json<Value> = Json(Value::Null);

pub(super) fn router(shared: Arc<Shared>) -> Router {
    let of_the_leader = regions::routes()
        .merge(config::routes())
        .merge(gc::routes())
        .merge(hotspots::routes())
        .merge(keyspaces::routes())
        .merge(lists::routes())
        .merge(operators::routes())
        .merge(rules::routes())
        .merge(schedulers::routes())
        .merge(stores::routes())
        .route_layer(from_fn_with_state(Arc::clone(&shared), on_leader));
    members::routes()
        .merge(members::changes())
        .merge(of_the_leader)
        .layer(DefaultBodyLimit::max(MAX_BODY_BYTES))
        .with_state(shared)
}

/// Middleware that runs the endpoint with this member's leader state, or forwards the request to
/// the leader.
async fn on_leader(
    State(shared): State<Arc<Shared>>,
    mut request: Request,
    next: Next,
) -> Response {
    if let Some(leader) = shared.other_leader() {
        return forward_to_leader(&shared, leader, request).await;
    }
    let made = pd::on_leader(&shared, |leader_state| {
        request.extensions_mut().insert(leader_state);
        next.run(request)
    });
    match made.await {
        Ok(response) => response,
        Err(status) => ApiError::from(Refusal::Status(status)).into_response(),
    }
}

/// Forwards a request to the leader, and relays its response.
async fn forward_to_leader(shared: &Shared, leader: MemberInfo, request: Request) -> Response {
    if request.headers().contains_key(FORWARDED_HEADER) {
        // The members do not agree yet on which of them leads.
        return ApiError::from(Refusal::Status(shared.not_leader())).into_response();
    }
    let (head, body) = request.into_parts();
    let target = head.uri.path_and_query().map_or("/", |target| target.as_str());
    let mut forwarded =
        Request::builder().method(head.method).uri(target).header(FORWARDED_HEADER, "1");
    if let Some(kind) = head.headers.get(CONTENT_TYPE) {
        forwarded = forwarded.header(CONTENT_TYPE, kind);
    }
    let Ok(mut forwarded) = forwarded.body(body) else {
        return ApiError::invalid("the request cannot be passed on to the leader").into_response();
    };
    Access::of(&head.extensions).forward(forwarded.headers_mut());
    let dialer = &shared.config.dialer;
    match forward_http(dialer, &leader.address, forwarded, FORWARD_TIMEOUT).await {
        // Only the content type is relayed. The other headers describe the connection between the
        // members.
        Ok(response) => {
            let kind = response.headers().get(CONTENT_TYPE).cloned();
            let mut relayed = Response::new(Body::empty());
            *relayed.status_mut() = response.status();
            relayed.headers_mut().extend(kind.map(|kind| (CONTENT_TYPE, kind)));
            *relayed.body_mut() = response.into_body();
            relayed
        }
        Err(why) => {
            ApiError::no_leader(format!("the leader does not respond: {why}")).into_response()
        }
    }
}
