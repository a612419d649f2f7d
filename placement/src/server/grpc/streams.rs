//! The streams of region heartbeats and of batched lookups. The timestamp stream is in
//! [`super::timestamps`].
//!
//! Each stream belongs to one leader term and ends with it, with an error that makes the client
//! look up the leader again.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use esker_model::{RegionId, RegionReport, StoreId};
use esker_rpc::auth::Access;
use esker_rpc::convert::{down_messages, pending_messages};
use esker_rpc::members::STREAM_KEEPALIVE_INTERVAL;
use esker_rpc::proto::pdpb;
use futures_util::stream;
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior};
use tokio_stream::wrappers::ReceiverStream;
use tonic::codegen::BoxStream;
use tonic::{Status, Streaming};
use tracing::debug;

use super::headers::ResponseWithHeader;
use super::metered;
use crate::leader::{CommandStream, Facts, LeaderState};
use crate::map::RefusedReport;
use crate::server::lookup::Client;
use crate::server::validation::Malformed;
use crate::server::{Refusal, Shared, convert, rights, validation};

/// The most commands that wait for one store. A store needs at most one per region, and a command
/// that does not fit is sent again after the region's next report.
const MAX_QUEUED_COMMANDS: usize = 1_024;
/// The most keys and ids in one message of a batched lookup.
const MAX_QUERIES: usize = 16_384;

/// The next message of a client. `None` when the client closed the stream or hung up; an error when
/// the leader term ended.
pub(in crate::server) async fn next<T>(
    shared: &Shared,
    leader_state: &LeaderState,
    messages: &mut Streaming<T>,
) -> Result<Option<T>, Status> {
    tokio::select! {
        message = messages.message() => match message {
            Ok(message) => Ok(message),
            Err(error) => {
                debug!(%error, "a client hung up");
                Ok(None)
            }
        },
        () = leader_state.ended() => Err(shared.not_leader()),
    }
}

/// Adds the header to a response or an error. Only an error that keeps this member from serving
/// ends the stream.
pub(in crate::server) fn reply<R: ResponseWithHeader>(
    shared: &Shared,
    result: Result<R, Refusal>,
) -> Result<R, Status> {
    shared.respond(result).map(tonic::Response::into_inner)
}

/// Serves messages one by one, in order, only as fast as the client reads. The stream ends with the
/// leader term, but not before `least`.
fn respond_to_each<Q, R, F>(
    shared: Arc<Shared>,
    leader_state: Arc<LeaderState>,
    messages: Streaming<Q>,
    least: Instant,
    handler: impl Fn(Arc<Shared>, Arc<LeaderState>, Q) -> F + Send + 'static,
) -> BoxStream<R>
where
    Q: Send + 'static,
    R: ResponseWithHeader,
    F: Future<Output = Result<R, Refusal>> + Send + 'static,
{
    let state = Some((shared, leader_state, messages, handler));
    Box::pin(stream::unfold(state, move |state| async move {
        let (shared, leader_state, mut messages, handler) = state?;
        let outcome = match next(&shared, &leader_state, &mut messages).await {
            Ok(message) => {
                let responded =
                    handler(Arc::clone(&shared), Arc::clone(&leader_state), message?).await;
                reply(&shared, responded)
            }
            Err(status) => Err(status),
        };
        match outcome {
            Ok(response) => Some((Ok(response), Some((shared, leader_state, messages, handler)))),
            Err(status) => {
                tokio::time::sleep_until(least).await;
                Some((Err(status), None))
            }
        }
    }))
}

/// Streams changes of the durable facts to a watching client. `poll` returns what the client has
/// not seen yet, and is called at once and after every change. An error in the header is the last
/// message. The stream ends with the leader term.
pub fn watch<R: ResponseWithHeader>(
    shared: Arc<Shared>,
    leader_state: Arc<LeaderState>,
    changes: tokio::sync::watch::Receiver<u64>,
    poll: impl FnMut(&Facts) -> Option<Result<R, Refusal>> + Send + 'static,
) -> BoxStream<R> {
    let state = Some((shared, leader_state, changes, poll));
    Box::pin(stream::unfold(state, |state| async move {
        let (shared, leader_state, mut changes, mut poll) = state?;
        loop {
            changes.mark_unchanged();
            let found = poll(&*leader_state.facts.lock().await);
            if found.is_some() && leader_state.current().await.is_err() {
                return Some((Err(shared.not_leader()), None));
            }
            match found {
                Some(Ok(response)) => {
                    let next = reply(&shared, Ok(response));
                    return Some((next, Some((shared, leader_state, changes, poll))));
                }
                Some(Err(refusal)) => return Some((reply(&shared, Err(refusal)), None)),
                None => {}
            }
            tokio::select! {
                // The sender lives as long as the leader term.
                _ = changes.changed() => {}
                () = leader_state.ended() => return Some((Err(shared.not_leader()), None)),
            }
        }
    }))
}

/// Lookups by key and by id, many in one message.
pub fn region_queries(
    shared: Arc<Shared>,
    leader_state: Arc<LeaderState>,
    requests: Streaming<pdpb::QueryRegionRequest>,
    client: Client,
) -> BoxStream<pdpb::QueryRegionResponse> {
    respond_to_each(
        shared,
        leader_state,
        requests,
        Instant::now(),
        move |shared, leader_state, request: pdpb::QueryRegionRequest| {
            let client = client.clone();
            async move {
                let mut timer = metered::method("QueryRegion").begin(shared.scope);
                let found = async {
                    shared.check_cluster(&leader_state, request.header.as_ref())?;
                    leader_state.current().await?;
                    query_regions(&leader_state, &request, &client)
                };
                let found = found.await;
                timer.finish(metered::failure(&found));
                found
            }
        },
    )
}

/// Serves one batch of lookups. In the response, the id zero stands for an unknown region.
fn query_regions(
    leader_state: &LeaderState,
    request: &pdpb::QueryRegionRequest,
    client: &Client,
) -> Result<pdpb::QueryRegionResponse, Refusal> {
    let count = request.keys.len() + request.prev_keys.len() + request.ids.len();
    if count > MAX_QUERIES {
        return Err(Refusal::invalid(format!(
            "{count} lookups in one message: at most {MAX_QUERIES} are served"
        )));
    }
    let cluster = leader_state.cluster.read();
    let mut regions_by_id = HashMap::new();
    let mut take = |report: Option<Arc<RegionReport>>| {
        let Some(report) = report else {
            return 0;
        };
        let id = report.region.id.0;
        regions_by_id.insert(
            id,
            pdpb::RegionResponse {
                region: Some((&report.region).into()),
                leader: Some(report.leader.into()),
                down_peers: down_messages(&report.region, &report.down),
                pending_peers: pending_messages(&report.region, &report.pending),
            },
        );
        id
    };
    let (mut key_id_map, mut prev_key_id_map) = (Vec::new(), Vec::new());
    for key in &request.keys {
        let view = client.view_of_key(key);
        key_id_map.push(take(cluster.region_of(key).and_then(|report| view.show(report))));
    }
    for key in &request.prev_keys {
        let view = client.view_of_key(key);
        prev_key_id_map.push(take(view.previous(&cluster, key).flatten()));
    }
    // The response lists each region once. If both kinds of lookup find it, the one by key wins,
    // because its key shows which view the client needs.
    let by_key: HashSet<u64> = key_id_map.iter().chain(&prev_key_id_map).copied().collect();
    for id in request.ids.iter().filter(|id| !by_key.contains(*id)) {
        let view = client.view_without_key();
        let stored = cluster.region(RegionId(*id));
        take(stored.map(|report| view.show(report).unwrap_or_else(|| Arc::clone(report))));
    }
    Ok(pdpb::QueryRegionResponse {
        key_id_map,
        prev_key_id_map,
        regions_by_id,
        ..Default::default()
    })
}

/// Receives region reports, and sends commands. The two are not paired, because a scheduling round
/// may also produce a command. While the lease holds, the store also gets keepalives, because it
/// abandons a silent leader.
pub fn region_heartbeats(
    shared: Arc<Shared>,
    leader_state: Arc<LeaderState>,
    access: Access,
    reports: Streaming<pdpb::RegionHeartbeatRequest>,
) -> BoxStream<pdpb::RegionHeartbeatResponse> {
    let (commands, waiting) = mpsc::channel(MAX_QUEUED_COMMANDS);
    tokio::spawn(metrics::scoped(take_reports(shared, leader_state, access, reports, commands)));
    Box::pin(ReceiverStream::new(waiting))
}

async fn take_reports(
    shared: Arc<Shared>,
    leader_state: Arc<LeaderState>,
    access: Access,
    mut reports: Streaming<pdpb::RegionHeartbeatRequest>,
    commands: CommandStream,
) {
    let mut connected: Option<StoreId> = None;
    let mut keepalives = tokio::time::interval(STREAM_KEEPALIVE_INTERVAL);
    keepalives.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let report = tokio::select! {
            _ = keepalives.tick() => {
                if leader_state.is_current() {
                    let keepalive = reply(&shared, Ok(pdpb::RegionHeartbeatResponse::default()));
                    // If the queue is full, its commands serve as the keepalive.
                    let _ = commands.try_send(keepalive);
                }
                continue;
            }
            report = next(&shared, &leader_state, &mut reports) => report,
            () = commands.closed() => break,
        };
        match report {
            Ok(Some(report)) => {
                if let Err(refusal) =
                    take_report(&shared, &leader_state, &access, report, &commands, &mut connected)
                {
                    let refused = reply::<pdpb::RegionHeartbeatResponse>(&shared, Err(refusal));
                    let is_over = refused.is_err();
                    if commands.send(refused).await.is_err() || is_over {
                        break;
                    }
                }
            }
            Ok(None) => break,
            Err(status) => {
                // The client may not be reading any more.
                let _ = commands.try_send(Err(status));
                break;
            }
        }
    }
    if let Some(store) = connected {
        leader_state.disconnect(store, &commands);
    }
}

fn take_report(
    shared: &Shared,
    leader_state: &LeaderState,
    access: &Access,
    message: pdpb::RegionHeartbeatRequest,
    commands: &CommandStream,
    connected: &mut Option<StoreId>,
) -> Result<(), Refusal> {
    shared.check_cluster(leader_state, message.header.as_ref())?;
    if !leader_state.is_bootstrapped() {
        return Err(crate::server::stores::not_bootstrapped());
    }
    // A stream belongs to the store that sends the first report on it.
    let report = checked_report(leader_state, message, *connected)
        .inspect_err(|malformed| validation::log_invalid(*connected, malformed))?;
    let store = report.leader.store;
    if connected.is_none() {
        rights::check_store(access, leader_state, store.0)?;
        *connected = Some(store);
        leader_state.connect(store, commands.clone());
    } else {
        leader_state.stay_connected(store, commands);
    }
    let now = leader_state.clock.awake();
    let heard =
        leader_state.cluster.write().heartbeat(report, now, &mut || leader_state.fresh_peer());
    match heard {
        Ok(command) => {
            leader_state.map_changed();
            // Without a lease the map is still updated, but no command is sent.
            if leader_state.is_current() {
                leader_state.send_commands(command);
            }
        }
        // Late reports are common, and the sender finds out by itself.
        Err(RefusedReport::Stale(stale)) => debug!(%stale, "a late heartbeat"),
        Err(impossible) => validation::log_invalid(Some(store), &impossible),
    }
    Ok(())
}

fn checked_report(
    leader_state: &LeaderState,
    message: pdpb::RegionHeartbeatRequest,
    connected: Option<StoreId>,
) -> Result<RegionReport, Malformed> {
    let report = convert::report(message)?;
    let sender = connected.unwrap_or(report.leader.store);
    let cluster = leader_state.cluster.read();
    validation::is_senders(&cluster, &report, sender)?;
    validation::belongs(leader_state, &cluster, &report.region)?;
    Ok(report)
}
