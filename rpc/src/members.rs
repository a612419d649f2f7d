//! Clients for the calls between placement members, and the keepalive interval of the leader's streams
//! to stores. Every call has a timeout.

use std::time::Duration;

use axum::body::Body;
use axum::http::{Request, Response};
use tonic::transport::Channel;
use tower::ServiceExt;

use crate::address::AddressError;
use crate::channel::{self, Dialer};
use crate::proto::esker::founding_client::FoundingClient;
use crate::proto::esker::members_client::MembersClient;
use crate::proto::esker::{
    HandOverRequest, MemberStatusRequest, MemberStatusResponse, RemoveMemberRequest,
};

/// How often a leader sends a keepalive on each stream of heartbeats: a message about no region.
pub const STREAM_KEEPALIVE_INTERVAL: Duration = Duration::from_millis(300);

/// A connection to one member, opened when it is first used and again when it breaks.
#[derive(Clone)]
pub struct MemberClient {
    dialer: Dialer,
    address: String,
    client: MembersClient<Channel>,
}

impl MemberClient {
    /// A client that has not connected yet. Must be called within a runtime.
    ///
    /// # Errors
    /// Only for a text that is not `host:port`.
    pub fn new(dialer: &Dialer, address: &str) -> Result<Self, AddressError> {
        let channel = dialer.connect_lazy(address)?;
        Ok(MemberClient {
            dialer: dialer.clone(),
            address: address.to_owned(),
            client: MembersClient::new(channel),
        })
    }

    /// A client of the same member on a connection of its own, for when this one seems to be dead.
    pub fn reopened(&self) -> Self {
        MemberClient::new(&self.dialer, &self.address).unwrap_or_else(|_| self.clone())
    }

    /// The address as it was given.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// What the member reports of itself, or one line about why there is no response.
    pub async fn status(&self, within: Duration) -> Result<MemberStatusResponse, String> {
        let mut client = self.client.clone();
        response(&self.address, within, client.member_status(MemberStatusRequest {})).await
    }
}

/// Asks the leading member, at `address`, to transfer leadership to the member `name`, or to any other
/// if `name` is empty. Returns the reason for a refusal, or an empty string if the transfer has begun.
/// Must be called within a runtime.
///
/// # Errors
/// One line about why there is no response.
pub async fn transfer_leader(
    dialer: &Dialer,
    address: &str,
    name: String,
    within: Duration,
) -> Result<String, String> {
    let mut leader = bootstrap_client(dialer, address)?;
    Ok(response(address, within, leader.hand_over(HandOverRequest { name })).await?.refusal)
}

/// Asks the leading member, at `address`, to remove the member of this name permanently.
///
/// # Errors
/// One line about why there is no response.
pub async fn remove(
    dialer: &Dialer,
    address: &str,
    name: String,
    within: Duration,
) -> Result<String, String> {
    let mut leader = bootstrap_client(dialer, address)?;
    Ok(response(address, within, leader.remove(RemoveMemberRequest { name })).await?.refusal)
}

fn bootstrap_client(dialer: &Dialer, address: &str) -> Result<FoundingClient<Channel>, String> {
    let channel = dialer.connect_lazy(address).map_err(|error| error.to_string())?;
    Ok(FoundingClient::new(channel))
}

async fn response<T>(
    address: &str,
    within: Duration,
    asked: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
) -> Result<T, String> {
    match tokio::time::timeout(within, asked).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(format!("{address}: {}", channel::describe(&status))),
        Err(_) => Err(format!("{address}: no response within {within:?}")),
    }
}

/// Forwards an HTTP request to the member at `address`, and returns its response. The body of
/// either is read as it comes, and never held as a whole. Must be called within a runtime.
///
/// # Errors
/// One line that names the member and says why there is no response.
pub async fn forward_http(
    dialer: &Dialer,
    address: &str,
    request: Request<Body>,
    within: Duration,
) -> Result<Response<Body>, String> {
    let channel = dialer.connect_lazy(address).map_err(|error| error.to_string())?;
    let forwarded = channel.oneshot(request.map(tonic::body::Body::new));
    match tokio::time::timeout(within, forwarded).await {
        Ok(Ok(response)) => Ok(response.map(Body::new)),
        Ok(Err(error)) => Err(format!("{address}: {}", channel::root_cause(&error))),
        Err(_) => Err(format!("{address}: no response within {within:?}")),
    }
}
