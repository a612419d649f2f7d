//! The client of the timestamp oracle. Concurrent callers share one request on one stream, and each
//! gets timestamps of its own.

use std::sync::Weak;

use esker_common::backoff::Backoff;
use esker_model::Timestamp;
use esker_rpc::channel;
use esker_rpc::proto::pdpb::pd_client::PdClient;
use esker_rpc::proto::pdpb::{TsoRequest, TsoResponse};
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use super::route::Route;
use super::{AttemptError, MAX_RETRY_DELAY, MIN_RETRY_DELAY, Shared};
use crate::error::ClientError;

/// The most timestamps in one request: far fewer than the 2^18 that fit in a millisecond.
pub const MAX_TIMESTAMPS_PER_REQUEST: u32 = 1 << 16;

/// The most callers that may wait for the task.
const MAX_WAITING_CALLERS: usize = 4096;

/// A member of the placement driver in this process.
pub trait LocalOracle: Send + Sync + 'static {
    /// Allocates `count` timestamps of this cluster and returns the last, or `None` if the member
    /// does not lead.
    fn timestamps(&self, cluster: u64, count: u32) -> BoxFuture<'_, Option<Timestamp>>;
}

struct TsoWaiter {
    count: u32,
    response_tx: oneshot::Sender<Result<Timestamp, ClientError>>,
}

/// Hands callers to the task that holds the stream.
pub(super) struct Oracle {
    wanted: mpsc::Sender<TsoWaiter>,
}

impl Oracle {
    /// Starts the task, which ends with the client. Must be called within a runtime.
    pub(super) fn new(shared: Weak<Shared>) -> Self {
        let (wanted, waiting) = mpsc::channel(MAX_WAITING_CALLERS);
        tokio::spawn(run(shared, waiting));
        Oracle { wanted }
    }

    pub(super) async fn get(&self, count: u32) -> Result<Timestamp, ClientError> {
        let (response_tx, response_rx) = oneshot::channel();
        self.wanted
            .send(TsoWaiter { count, response_tx })
            .await
            .map_err(|_| ClientError::closed())?;
        response_rx.await.map_err(|_| ClientError::closed())?
    }
}

/// One open stream.
struct Open {
    requests: mpsc::Sender<TsoRequest>,
    responses: Streaming<TsoResponse>,
    is_forwarded: bool,
}

async fn run(shared: Weak<Shared>, mut waiting: mpsc::Receiver<TsoWaiter>) {
    let (mut open, mut is_busy) = (None, false);
    while let Some(first) = waiting.recv().await {
        // Callers are woken together but run one after another. Yield, or the first would get a
        // round trip of its own.
        if is_busy {
            tokio::task::yield_now().await;
        }
        let Some(shared) = shared.upgrade() else {
            return;
        };
        let mut count = first.count;
        let mut batch = vec![first];
        // The caller whose count no longer fits begins the next batch.
        let mut next = None;
        while let Ok(wanted) = waiting.try_recv() {
            if count + wanted.count > MAX_TIMESTAMPS_PER_REQUEST {
                next = Some(wanted);
                break;
            }
            count += wanted.count;
            batch.push(wanted);
        }
        is_busy = batch.len() > 1;
        serve(&shared, &mut open, count, batch).await;
        is_busy |= !waiting.is_empty();
        if let Some(wanted) = next {
            let count = wanted.count;
            serve(&shared, &mut open, count, vec![wanted]).await;
        }
    }
}

/// Serves one batch: each caller gets timestamps or an error.
async fn serve(shared: &Shared, open: &mut Option<Open>, count: u32, batch: Vec<TsoWaiter>) {
    assert!((1..=MAX_TIMESTAMPS_PER_REQUEST).contains(&count), "a batch fits into one request");
    debug_assert_eq!(count, batch.iter().map(|waiter| waiter.count).sum::<u32>());
    match request(shared, open, count).await {
        Ok(last) => {
            // Distribute the timestamps in order. Each caller gets the last one of its share.
            let mut logical = last.logical() - (u64::from(count) - 1);
            for wanted in batch {
                let own = Timestamp::new(last.physical(), logical + u64::from(wanted.count) - 1);
                logical += u64::from(wanted.count);
                // A caller that has given up no longer listens.
                let _ = wanted.response_tx.send(Ok(own));
            }
        }
        Err(error) => {
            for wanted in batch {
                let _ = wanted.response_tx.send(Err(error.clone()));
            }
        }
    }
}

async fn request(
    shared: &Shared,
    open: &mut Option<Open>,
    count: u32,
) -> Result<Timestamp, ClientError> {
    let started = Instant::now();
    let mut backoff = Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
    loop {
        let current = shared.leader.current();
        open.take_if(|open| open.is_forwarded != current.has_forwarder());
        let attempt = async {
            let stream = match open.as_mut() {
                Some(stream) => stream,
                None => open.insert(connect(shared.leader.route(&current, "tso")).await?),
            };
            round_trip(shared, stream, count).await
        };
        let failed = match shared.attempt(&current, started, attempt).await {
            Ok(timestamp) => return Ok(timestamp),
            Err(failed) => failed,
        };
        // A late response must not be taken for the response to the next request.
        *open = None;
        let reason = match failed {
            AttemptError::Final(error) => return Err(error),
            AttemptError::Again(reason) => reason,
        };
        shared.prepare_retry("tso", started, &mut backoff, &current, reason).await?;
    }
}

async fn connect(route: Route) -> Result<Open, AttemptError> {
    // One request is open at a time.
    let (requests, outgoing) = mpsc::channel(1);
    let request = route.request(ReceiverStream::new(outgoing));
    let responses = PdClient::new(route.channel)
        .tso(request)
        .await
        .map_err(|status| match status.code() {
            tonic::Code::PermissionDenied => super::classify_status("tso", &status),
            _ => AttemptError::Again(channel::describe(&status)),
        })?
        .into_inner();
    Ok(Open { requests, responses, is_forwarded: route.forward_to.is_some() })
}

async fn round_trip(
    shared: &Shared,
    stream: &mut Open,
    count: u32,
) -> Result<Timestamp, AttemptError> {
    let request = TsoRequest { header: Some(shared.header()), count, ..Default::default() };
    let ended = || AttemptError::Again("the stream of timestamps ended".into());
    stream.requests.send(request).await.map_err(|_| ended())?;
    let response = match stream.responses.next().await {
        Some(Ok(response)) => response,
        Some(Err(status)) => return Err(AttemptError::Again(channel::describe(&status))),
        None => return Err(ended()),
    };
    shared.check_header("tso", response.header.as_ref())?;
    let malformed = |problem: String| AttemptError::Final(ClientError::malformed("tso", problem));
    let last = response.timestamp.ok_or_else(|| malformed("no timestamp".into()))?;
    let last = Timestamp::try_from(last).map_err(|error| malformed(error.to_string()))?;
    if response.count != count || last.logical() + 1 < u64::from(count) {
        return Err(malformed("another number of timestamps than was asked for".into()));
    }
    Ok(last)
}
