//! The stream of timestamps.
//!
//! Flows in: the requests of one client, each for some timestamps. Flows out: one answer for each, in the
//! order of the requests, because clients match them by that order.
//!
//! The requests that have arrived are answered together. They share one look at the clocks, one lock, and
//! one look at the lease, and their answers leave in as few packets as they fit in. All are drawn after
//! the last of them has come, so no client gets a timestamp that is smaller than one which somebody had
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

use super::streams::{next, reply};
use super::{MIN_STREAM_LIFE, Refusal, Shared};
use crate::lead::{Lead, LeadError};
use crate::timestamp::TimestampError;

/// Requests of one stream that are answered together. The next follow when these answers have left.
const MAX_TOGETHER: usize = 256;

/// A member's timestamps for callers in its process. It does not keep the member alive.
#[derive(Clone)]
pub struct LocalTimestamps(pub(super) Weak<Shared>);

impl LocalTimestamps {
    /// Draws `count` timestamps and returns the last. Returns nothing where a request on a stream would wait
    /// or be refused.
    pub fn draw(&self, cluster: u64, count: u32) -> Option<Timestamp> {
        let lead = self.0.upgrade()?.lead.borrow().clone()?;
        if lead.cluster_id != cluster || count == 0 {
            return None;
        }
        lead.timestamps(count).now_or_never()?.ok()
    }
}

/// One open stream.
struct Open {
    shared: Arc<Shared>,
    lead: Arc<Lead>,
    requests: Streaming<TsoRequest>,
    /// An error does not end the stream before this.
    least: Instant,
    /// Answers that the client has not taken yet.
    answers: VecDeque<TsoResponse>,
}

/// Answers requests only as fast as the client reads. The stream ends with the term of office.
pub fn answer(
    shared: Arc<Shared>,
    lead: Arc<Lead>,
    requests: Streaming<TsoRequest>,
    opened: Instant,
) -> BoxStream<TsoResponse> {
    let least = opened + MIN_STREAM_LIFE;
    let open = Box::new(Open { shared, lead, requests, least, answers: VecDeque::new() });
    Box::pin(stream::unfold(Some(open), |open| async move {
        let mut open = open?;
        if open.answers.is_empty()
            && let Err(status) = open.take().await
        {
            tokio::time::sleep_until(open.least).await;
            return Some((Err(status), None));
        }
        // Without an answer the client has closed the stream.
        let answer = open.answers.pop_front()?;
        Some((Ok(answer), Some(open)))
    }))
}

impl Open {
    /// Waits for a request, and answers all that are there.
    async fn take(&mut self) -> Result<(), Status> {
        let Some(first) = next(&self.shared, &self.lead, &mut self.requests).await? else {
            return Ok(());
        };
        let mut requests = vec![first];
        while requests.len() < MAX_TOGETHER
            && let Some(Ok(Some(request))) = self.requests.message().now_or_never()
        {
            requests.push(request);
        }
        let checked: Vec<_> = requests.iter().map(|request| self.check(request)).collect();
        let counts: Vec<u32> =
            checked.iter().filter_map(|count| count.as_ref().ok()).copied().collect();
        let given = self.lead.timestamps_for(&counts).await.map_err(Refusal::from);
        let mut given = match given {
            Ok(given) => given.into_iter(),
            // This member cannot go on.
            Err(refusal) => {
                return reply(&self.shared, Err(refusal)).map(|last| self.answers.push_back(last));
            }
        };
        for count in checked {
            let answer = count.map(|count| TsoResponse {
                count,
                timestamp: given.next().map(Into::into),
                ..Default::default()
            });
            self.answers.push_back(reply(&self.shared, answer)?);
        }
        Ok(())
    }

    /// How many timestamps a request is for, if they can be given.
    fn check(&self, request: &TsoRequest) -> Result<u32, Refusal> {
        self.shared.check_cluster(&self.lead, request.header.as_ref())?;
        match request.count {
            0 => Err(Refusal::invalid("a request for no timestamps")),
            count if u64::from(count) > LOGICAL_LIMIT => {
                Err(LeadError::Timestamps(TimestampError::TooMany { count }).into())
            }
            count => Ok(count),
        }
    }
}
