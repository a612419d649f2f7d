//! The stream of timestamps.
//!
//! Flows in: the requests of one client, each for some timestamps. Flows out: one response for each, in
//! the order of the requests, because clients match them by that order.
//!
//! Requests that have arrived are served as a batch. They share one clock check, one lock and one
//! confirmation of leadership, and their responses share packets. All their timestamps are drawn
//! after the last request has arrived, so no client gets a timestamp below one that was issued
//! before it asked.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};

use esker_model::Timestamp;
use esker_model::timestamp::LOGICAL_LIMIT;
use esker_rpc::proto::pdpb::{TsoRequest, TsoResponse};
use futures_util::{FutureExt, stream};
use tokio::time::Instant;
use tonic::codegen::BoxStream;
use tonic::{Status, Streaming};

use super::metered;
use super::streams::{next, reply};
use super::tikv_client::{relay_ends, relay_timestamps};
use crate::leader::{LeaderError, LeaderState};
use crate::server::{MIN_STREAM_LIFE, Refusal, Shared};
use crate::tso::oracle::TimestampError;

/// The most requests of one stream in a batch. The next batch starts once these responses are sent.
const MAX_BATCH_REQUESTS: usize = 256;

/// A member's timestamps for callers in its process. It does not keep the member alive.
#[derive(Clone)]
pub struct LocalTimestamps(pub(in crate::server) Weak<Shared>);

impl LocalTimestamps {
    /// Draws `count` timestamps and returns the last. Returns `None` if this member does not lead,
    /// or would refuse the request on a stream.
    pub async fn draw(&self, cluster: u64, count: u32) -> Option<Timestamp> {
        let (leader_state, scope) = {
            let shared = self.0.upgrade()?;
            (shared.leader_state.borrow().clone()?, shared.scope)
        };
        if leader_state.cluster_id != cluster || count == 0 || !leader_state.is_current() {
            return None;
        }
        let last = scope.wrap(leader_state.timestamps(count)).await.ok()?;
        metered::method("Tso").count(scope);
        Some(last)
    }
}

/// One open stream.
struct Open {
    shared: Arc<Shared>,
    leader_state: Arc<LeaderState>,
    requests: Streaming<TsoRequest>,
    /// Responses that the client has not taken yet.
    responses: VecDeque<TsoResponse>,
}

/// The state of a stream.
enum Phase {
    Leading(Box<Open>),
    /// The leader term has ended, and this member may relay requests to the leader.
    Relaying(Box<(Arc<Shared>, Streaming<TsoRequest>)>),
    Ended,
}

/// Serves requests only as fast as the client reads. The stream ends with the leader term. With
/// `outlives_term`, an idle one stays open for as long as its requests are to be relayed.
pub fn respond(
    shared: Arc<Shared>,
    leader_state: Arc<LeaderState>,
    requests: Streaming<TsoRequest>,
    opened: Instant,
    outlives_term: bool,
) -> BoxStream<TsoResponse> {
    // Even an error does not end the stream before this time.
    let least = opened + MIN_STREAM_LIFE;
    let open = Box::new(Open { shared, leader_state, requests, responses: VecDeque::new() });
    Box::pin(stream::unfold(Phase::Leading(open), move |mut phase| async move {
        let status = loop {
            phase = match phase {
                Phase::Leading(mut open) => {
                    if let Some(result) = open.responses.pop_front() {
                        return Some((Ok(result), Phase::Leading(open)));
                    }
                    match next(&open.shared, &open.leader_state, &mut open.requests).await {
                        // Without a request the client has closed the stream.
                        Ok(first) => match open.take(first?).await {
                            Ok(()) => Phase::Leading(open),
                            Err(status) => break status,
                        },
                        Err(_) if outlives_term => {
                            Phase::Relaying(Box::new((open.shared, open.requests)))
                        }
                        Err(status) => break status,
                    }
                }
                Phase::Relaying(mut relay) => {
                    let (shared, requests) = &mut *relay;
                    let request = tokio::select! {
                        request = requests.message() => request.ok()??,
                        () = relay_ends(shared) => break shared.not_leader(),
                    };
                    match relay_timestamps(shared, request).await {
                        Ok(result) => return Some((Ok(result), Phase::Relaying(relay))),
                        Err(status) => break status,
                    }
                }
                Phase::Ended => return None,
            };
        };
        tokio::time::sleep_until(least).await;
        Some((Err(status), Phase::Ended))
    }))
}

impl Open {
    /// Serves `first` and all requests that have arrived behind it.
    async fn take(&mut self, first: TsoRequest) -> Result<(), Status> {
        let mut timer = metered::method("Tso").begin(self.shared.scope);
        let mut requests = vec![first];
        while requests.len() < MAX_BATCH_REQUESTS
            && let Some(Ok(Some(request))) = self.requests.message().now_or_never()
        {
            requests.push(request);
        }
        let checked: Vec<_> = requests.iter().map(|request| self.check(request)).collect();
        let counts: Vec<u32> =
            checked.iter().filter_map(|count| count.as_ref().ok()).copied().collect();
        for refused in checked.iter().filter(|count| count.is_err()) {
            metered::method("Tso").begin(self.shared.scope).finish(metered::failure(refused));
        }
        timer.set_requests(counts.len());
        let given = self.leader_state.timestamps_for(&counts).await.map_err(Refusal::from);
        timer.finish(metered::failure(&given));
        let mut given = match given {
            Ok(given) => given.into_iter(),
            // This member can no longer serve, so the stream ends.
            Err(refusal) => {
                return reply(&self.shared, Err(refusal))
                    .map(|last| self.responses.push_back(last));
            }
        };
        for count in checked {
            let result = count.map(|count| TsoResponse {
                count,
                timestamp: given.next().map(Into::into),
                ..Default::default()
            });
            self.responses.push_back(reply(&self.shared, result)?);
        }
        Ok(())
    }

    /// Validates a request, and returns its number of timestamps.
    fn check(&self, request: &TsoRequest) -> Result<u32, Refusal> {
        self.shared.check_cluster(&self.leader_state, request.header.as_ref())?;
        match request.count {
            0 => Err(Refusal::invalid("a request for no timestamps")),
            count if u64::from(count) > LOGICAL_LIMIT => {
                Err(LeaderError::Timestamps(TimestampError::TooMany { count }).into())
            }
            count => Ok(count),
        }
    }
}
