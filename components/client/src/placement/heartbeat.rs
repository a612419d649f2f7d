//! The stream of region heartbeats, which outlives connections and leaders.
//!
//! While its lease holds, placement's leader sends a keepalive on every stream every
//! [`STREAM_KEEPALIVE_INTERVAL`]. This exposes a frozen leader or a half-dead connection: after
//! [`LEADER_SUSPECT_TIMEOUT`] of silence, the client asks all members and moves to the current
//! leader.

use std::sync::Arc;
use std::time::Duration;

use esker_common::backoff::Backoff;
use esker_common::repeat::Repeated;
use esker_model::{RegionReport, SchedulingCommand};
use esker_rpc::channel;
use esker_rpc::convert;
use esker_rpc::members::STREAM_KEEPALIVE_INTERVAL;
use esker_rpc::proto::pdpb::RegionHeartbeatRequest;
use esker_rpc::proto::pdpb::pd_client::PdClient;
use futures_util::StreamExt;
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;

use super::leader::Current;
use super::route::Route;
use super::{AttemptError, MAX_RETRY_DELAY, MIN_RETRY_DELAY, PlacementCalls, Shared};
use crate::error::ClientError;

/// How long a leader may be silent before the other members are asked which one leads.
const LEADER_SUSPECT_TIMEOUT: Duration = Duration::from_millis(900);

/// How long a stream may be silent while the members still name the same leader. After that, the
/// connection itself counts as broken.
const STREAM_IDLE_TIMEOUT: Duration = Duration::from_secs(3);

/// How long after a refused heartbeat all regions are reported again. Placement may know their stores by then, and
/// an idle region would report by itself only after minutes.
const REFUSAL_RETRY_DELAY: Duration = Duration::from_secs(20);

/// The most scheduling commands that may wait for the store. Beyond this, the stream is not read.
const MAX_WAITING_STEPS: usize = 1024;

/// The most heartbeats that may wait to be sent on one connection.
const MAX_QUEUED_HEARTBEATS: usize = 64;

impl PlacementCalls {
    /// For stores. Sends heartbeats to the current leader, with their headers filled in, and
    /// returns the scheduling commands that come back. While no leader is reachable, heartbeats
    /// wait in the caller's channel. A heartbeat in flight when a connection breaks is not resent,
    /// because the next one supersedes it. `opened` asks the caller to report every region that it
    /// leads. It is called for each new stream, whose leader may know nothing yet, and again some
    /// time after a refused heartbeat. The client leaves a silent leader as soon as another member
    /// leads, and stops when either channel is closed.
    pub fn region_heartbeats(
        &self,
        outgoing: mpsc::Receiver<RegionReport>,
        opened: impl Fn() + Send + Sync + 'static,
    ) -> mpsc::Receiver<SchedulingCommand> {
        let (steps, incoming) = mpsc::channel(MAX_WAITING_STEPS);
        let running = run(Arc::clone(&self.shared), outgoing, steps.clone(), opened);
        // Stop at once even during a leader search, which takes seconds, because `opened` may keep
        // a stopping store alive.
        tokio::spawn(async move {
            tokio::select! {
                biased;
                () = steps.closed() => {}
                () = running => {}
            }
        });
        incoming
    }
}

/// Why a connection is no longer used.
enum End {
    /// The caller has closed one of its channels.
    Done,
    Broken(String),
}

async fn run(
    shared: Arc<Shared>,
    mut outgoing: mpsc::Receiver<RegionReport>,
    steps: mpsc::Sender<SchedulingCommand>,
    opened: impl Fn() + Send + Sync + 'static,
) {
    let mut backoff = Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
    let (mut breaks, mut refusals) = (Repeated::new(), Repeated::new());
    // A stream is open from the beginning, and a broken stream is replaced at once. A new leader
    // must hear of all regions now, and not only when a region has something to report. A member
    // that lost its durable state must hear that there is a cluster.
    loop {
        let current = shared.leader.current();
        let last_response = Mutex::new(Instant::now());
        let on_response = |outcome: Result<(), (u64, ClientError)>| match outcome {
            Ok(()) => {
                *last_response.lock() = Instant::now();
                backoff.reset();
                if let Some(over) = breaks.recovered(Instant::now()) {
                    tracing::info!(
                        breaks = over.times,
                        after_ms = over.lasted.as_millis() as u64,
                        "the region heartbeat stream has recovered"
                    );
                }
            }
            // The error concerns one region, not the stream.
            Err((region, error)) => {
                if let Some(times) = refusals.failed(Instant::now()) {
                    tracing::warn!(times, %error, region, "a heartbeat was refused");
                }
            }
        };
        let stream = run_stream(
            &shared,
            shared.leader.route(&current, "region_heartbeat"),
            &mut outgoing,
            &steps,
            &opened,
            on_response,
        );
        let end = tokio::select! {
            end = stream => end,
            reason = detect_silence(&shared, &current, &last_response) => End::Broken(reason),
        };
        match end {
            End::Done => return,
            End::Broken(_) if steps.is_closed() || outgoing.is_closed() => return,
            End::Broken(reason) => {
                if let Some(times) = breaks.failed(Instant::now()) {
                    tracing::info!(
                        leader = %current.address,
                        times,
                        reason,
                        "the region heartbeat stream broke"
                    );
                }
                tokio::time::sleep(backoff.step()).await;
                shared.leader.reroute(&current, "region_heartbeat").await;
            }
        }
    }
}

/// Completes when the stream to `current` should be abandoned, although it has not broken.
async fn detect_silence(
    shared: &Shared,
    current: &Current,
    last_response: &Mutex<Instant>,
) -> String {
    let listening = async {
        loop {
            let quiet = last_response.lock().elapsed();
            if quiet < LEADER_SUSPECT_TIMEOUT {
                tokio::time::sleep(LEADER_SUSPECT_TIMEOUT - quiet).await;
            } else if quiet < STREAM_IDLE_TIMEOUT {
                shared.leader.probe(current.generation).await;
                tokio::time::sleep(STREAM_KEEPALIVE_INTERVAL).await;
            } else {
                return format!("silent for {quiet:?}");
            }
        }
    };
    tokio::select! {
        () = shared.leader.changed(current) => "another member leads".into(),
        () = shared.leader.reconnected(current), if current.has_forwarder() => {
            "the leader is reachable again".into()
        }
        reason = listening => reason,
    }
}

async fn run_stream(
    shared: &Shared,
    route: Route,
    outgoing: &mut mpsc::Receiver<RegionReport>,
    steps: &mpsc::Sender<SchedulingCommand>,
    opened: &(impl Fn() + Send + Sync),
    mut on_response: impl FnMut(Result<(), (u64, ClientError)>),
) -> End {
    let stamp = |report: RegionReport| RegionHeartbeatRequest {
        header: Some(shared.header()),
        ..report.into()
    };
    let (requests, stream) = mpsc::channel(MAX_QUEUED_HEARTBEATS);
    let request = route.request(ReceiverStream::new(stream));
    let mut responses = match PdClient::new(route.channel).region_heartbeat(request).await {
        Ok(responses) => responses.into_inner(),
        Err(status) => return End::Broken(channel::describe(&status)),
    };
    opened();
    // Send and receive independently. A leader may stop reading until its commands are taken, so
    // waiting to send could deadlock.
    let sending = async {
        while let Some(heartbeat) = outgoing.recv().await {
            if requests.send(stamp(heartbeat)).await.is_err() {
                return End::Broken("the stream ended".into());
            }
        }
        End::Done
    };
    let refused = Notify::new();
    let repeating = async {
        loop {
            refused.notified().await;
            tokio::time::sleep(REFUSAL_RETRY_DELAY).await;
            opened();
        }
    };
    let receiving = async {
        loop {
            let response = match responses.next().await {
                Some(Ok(response)) => response,
                Some(Err(status)) => return End::Broken(channel::describe(&status)),
                None => return End::Broken("the stream ended".into()),
            };
            match shared.check_header("region_heartbeat", response.header.as_ref()) {
                Ok(()) => on_response(Ok(())),
                Err(AttemptError::Again(reason)) => return End::Broken(reason),
                Err(AttemptError::Final(error)) => {
                    on_response(Err((response.region_id, error)));
                    refused.notify_one();
                    continue;
                }
            }
            match convert::scheduling_command(response) {
                Ok(Some(order)) => {
                    if steps.send(order).await.is_err() {
                        return End::Done;
                    }
                }
                // The leader's keepalive.
                Ok(None) => {}
                Err(error) => tracing::debug!(%error, "ignoring a malformed scheduling command"),
            }
        }
    };
    tokio::select! {
        end = sending => end,
        end = receiving => end,
        end = repeating => end,
        () = steps.closed() => End::Done,
    }
}
