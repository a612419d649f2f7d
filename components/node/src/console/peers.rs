//! Requests to other nodes, each with a timeout and on a connection of its own, so that a console
//! that nobody has open costs no traffic.

use std::io::ErrorKind;
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::http::{Request, StatusCode};
use bytes::Bytes;
use esker_rpc::channel::Dialer;
use esker_rpc::members::{MemberClient, forward_http};
use esker_rpc::proto::esker::MemberStatusResponse;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, StreamExt, stream};
use serde::de::DeserializeOwned;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

/// How long a node may take to respond from its own state.
pub const PEER_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a request to all stores may take.
const FAN_OUT_TIMEOUT: Duration = Duration::from_secs(2);
/// The most nodes that are asked at once.
const MAX_CONCURRENT_PEERS: usize = 32;
/// The longest response that is read.
const MAX_RESPONSE_BYTES: usize = 32 << 20;

/// Sends a request to the node at `address`, and returns the whole response.
///
/// # Errors
/// One line that names the address and says why there is no response.
pub async fn exchange(
    dialer: &Dialer,
    address: &str,
    request: Request<Body>,
    within: Duration,
) -> Result<(StatusCode, Bytes), String> {
    let read = async {
        let response = forward_http(dialer, address, request, within).await?;
        // A port that requires TLS refuses plain HTTP/2 with a gRPC status.
        let call = tonic::Status::from_header_map(response.headers());
        if let Some(refusal) = call.filter(|it| it.code() == tonic::Code::Unauthenticated) {
            return Err(format!("{address}: {}", refusal.message()));
        }
        let status = response.status();
        let body = to_bytes(response.into_body(), MAX_RESPONSE_BYTES).await;
        Ok((status, body.map_err(|error| format!("{address}: {error}"))?))
    };
    let late = |_| format!("{address}: no response within {} s", within.as_secs());
    timeout(within, read).await.map_err(late)?
}

/// [`exchange`] for a `GET` of `path`.
pub async fn get(
    dialer: &Dialer,
    address: &str,
    path: &str,
    within: Duration,
) -> Result<(StatusCode, Bytes), String> {
    let request = Request::get(path).body(Body::empty()).map_err(|error| error.to_string())?;
    exchange(dialer, address, request, within).await
}

/// Fetches a view from the node at `address`.
pub(super) async fn view<T: DeserializeOwned>(
    dialer: &Dialer,
    address: &str,
    view: &str,
) -> Result<T, String> {
    let path = format!("/console/api/{view}");
    let (status, body) = get(dialer, address, &path, PEER_TIMEOUT).await?;
    if !status.is_success() {
        return Err(format!("{address}: {status}"));
    }
    serde_json::from_slice(&body).map_err(|error| format!("{address}: {error}"))
}

/// Fetches several views, and returns those that arrive in time. Each request is a tag for its
/// response, an address, and the view's name.
pub(super) async fn views<K, T>(dialer: &Dialer, requests: Vec<(K, String, String)>) -> Vec<(K, T)>
where
    K: Send + 'static,
    T: DeserializeOwned + Send + 'static,
{
    let mut calls: Vec<BoxFuture<'static, Option<(K, T)>>> = Vec::new();
    for (tag, address, name) in requests {
        let dialer = dialer.clone();
        calls.push(async move { Some((tag, view(&dialer, &address, &name).await.ok()?)) }.boxed());
    }
    fan_out(calls).await.into_iter().flatten().collect()
}

/// The results of the calls that end in time, in any order.
pub(super) fn fan_out<T: Send + 'static>(
    calls: Vec<BoxFuture<'static, T>>,
) -> BoxFuture<'static, Vec<T>> {
    let results = stream::iter(calls).buffer_unordered(MAX_CONCURRENT_PEERS);
    results.take_until(sleep(FAN_OUT_TIMEOUT)).collect().boxed()
}

/// The status of the placement member at `address`, or `None` if no member responds there.
pub async fn member_status(dialer: &Dialer, address: &str) -> Option<MemberStatusResponse> {
    MemberClient::new(dialer, address).ok()?.status(PEER_TIMEOUT).await.ok()
}

/// Whether no process listens at `address`. A node that is only slow does not count.
pub(super) async fn refuses_connections(address: &str) -> bool {
    let connected = timeout(PEER_TIMEOUT, TcpStream::connect(address)).await;
    matches!(connected, Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused)
}
