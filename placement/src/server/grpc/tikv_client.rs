//! Workarounds for two faults of `tikv-client`, the Rust client, which the Python package wraps.
//!
//! **It keeps a dead leader.** When it cannot open its first connection to a region's leader, it does
//! not drop the region from its cache, and fails for ever. So a lookup does not name a leader whose
//! store has just disconnected from placement, but waits for the next leader: [`with_live_leader`].
//!
//! **It hangs on a frozen member.** After a refusal it asks the members of its old list for the leader,
//! in order and without a timeout. So while a member is silent, a former leader does not refuse this
//! client, but relays its calls and its timestamps to the leader: [`relay_target`].

use std::future::Future;
use std::time::Duration;

use axum::http::HeaderMap;
use axum::http::header::USER_AGENT;
use esker_model::StoreId;
use esker_rpc::proto::pdpb::pd_client::PdClient;
use esker_rpc::proto::pdpb::{ErrorType, GetRegionResponse, TsoRequest, TsoResponse};
use esker_rpc::server::is_tikv_client;
use futures_util::stream;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::metadata::MetadataValue;
use tonic::{Request, Status};

use super::forwarding::leader_unavailable;
use crate::leader::{LeaderState, REQUEST_TIMEOUT};
use crate::server::{FORWARDED_HEADER, Refusal, Shared};
use crate::state::MemberInfo;

/// For this long after it disconnects, a store is not named as a region's leader. Elections take
/// less time, and the client retries for longer. A store that still leads afterwards has only lost
/// its connection to placement.
const DISCONNECT_GRACE: Duration = Duration::from_secs(10);

/// How often an idle relayed stream checks whether it still needs the relay.
const RELAY_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Whether a call with these headers comes from `tikv-client`.
pub(in crate::server) fn is_sender(headers: &HeaderMap) -> bool {
    headers.get(USER_AGENT).and_then(|agent| agent.to_str().ok()).is_some_and(is_tikv_client)
}

/// Repeats a lookup until its leader is not on a store that has just disconnected. After [`REQUEST_TIMEOUT`] it
/// returns an error that the client retries.
pub(in crate::server) async fn with_live_leader<F>(
    leader_state: &LeaderState,
    lookup: impl Fn() -> F,
) -> Result<GetRegionResponse, Refusal>
where
    F: Future<Output = Result<GetRegionResponse, Refusal>>,
{
    let deadline = Instant::now() + REQUEST_TIMEOUT;
    let mut changes = leader_state.map_changes();
    loop {
        changes.mark_unchanged();
        let found = lookup().await?;
        let store = found.leader.map(|leader| StoreId(leader.store_id));
        let Some(store) =
            store.filter(|store| leader_state.disconnected_within(*store, DISCONNECT_GRACE))
        else {
            return Ok(found);
        };
        // Under a steady flow of reports the timeout alone would never be seen.
        if Instant::now() >= deadline || timeout_at(deadline, changes.changed()).await.is_err() {
            let why = format!("the region's leader was on store {store}, which is gone; ask again");
            return Err(Refusal::header(ErrorType::RegionNotFound, why));
        }
    }
}

/// The leader to relay a call to. `None` if the client can safely be refused, because all members
/// respond, or if no member leads.
pub(in crate::server) async fn relay_target(shared: &Shared) -> Option<MemberInfo> {
    let probe = shared.probe_members().await;
    probe.leader.clone().filter(|_| probe.has_silent_member())
}

/// Completes when there is no [`relay_target`]. A timestamp stream must end then: the client would wait on
/// it without a timeout if this member froze.
pub(in crate::server) async fn relay_ends(shared: &Shared) {
    while relay_target(shared).await.is_some() {
        sleep(RELAY_CHECK_INTERVAL).await;
    }
}

/// Relays to the leader a request on a timestamp stream that has outlived this member's term.
pub(in crate::server) async fn relay_timestamps(
    shared: &Shared,
    request: TsoRequest,
) -> Result<TsoResponse, Status> {
    let leader = relay_target(shared).await.ok_or_else(|| shared.not_leader())?;
    let mut client = PdClient::new(shared.channel_to(&leader)?);
    let mut request = Request::new(stream::iter([request]));
    request.metadata_mut().insert(FORWARDED_HEADER, MetadataValue::from_static("1"));
    let response = async { client.tso(request).await?.into_inner().message().await };
    let response = timeout(REQUEST_TIMEOUT, response)
        .await
        .map_err(|late| leader_unavailable(&leader, late))?;
    response?.ok_or_else(|| leader_unavailable(&leader, "the stream ended"))
}
