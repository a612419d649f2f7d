//! One `BatchCommands` stream: many requests at once, with responses in the order in which they finish.
//!
//! The response stream owns the request stream and all unfinished work. The connection polls it.
//! When the client hangs up, the connection drops it, and the work with it.

use std::future::{Future as _, ready};
use std::iter::Zip;
use std::pin::Pin;
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};
use std::vec::IntoIter;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, Stream, StreamExt};
use metrics::Histogram;
use parking_lot::Mutex;
use prost::encoding::{DecodeContext, decode_key, skip_field};
use prost::{DecodeError, Message as _};
use tokio::task::JoinHandle;
use tokio::time::{Sleep, sleep, timeout};
use tonic::Status;

use super::chunked::{CHUNK_BYTES, Message};
use super::tikv::undetermined;
use super::unserved::{Batch, Command, RefusedBatch, Unserved};
use crate::admission::requests::{AdmissionSlot, Admitted, RESPONSE_TIMEOUT, RequestPermit};
use crate::admission::responses::{ConnectionQuota, ResponsePermit};
use crate::procedures::{Batched, BatchedReply};
use crate::proto::kvrpcpb::KvPair;
use crate::proto::tikvpb::batch_commands_response::Response;
use crate::proto::tikvpb::{
    BatchCommandsEmptyRequest, BatchCommandsEmptyResponse, BatchCommandsResponse,
};
use crate::repeat::Repeated;
use crate::service::{Caller, Request, StoreResponse, StoreService, is_refusal};

static BATCH_COMMANDS: LazyLock<Histogram> =
    LazyLock::new(|| metrics::histogram!("esker_rpc_batch_commands_size"));

/// Requests of one stream that may be in flight. At this limit the other requests of the last
/// message wait, and the stream is not read, so that the client has to wait.
pub const MAX_IN_FLIGHT_PER_STREAM: usize = 4096;

/// Requests in one message. Two bytes of a message can be a request, which takes some hundred bytes when
/// it is decoded.
pub const MAX_REQUESTS_PER_MESSAGE: usize = 64 << 10;

/// What the requests of a large message have on average at least. With the region that every request
/// names, those of real clients are larger.
const MIN_AVERAGE_REQUEST_BYTES: usize = 8;

/// Responses sent in one message.
pub const MAX_RESPONSES_PER_BATCH: usize = 256;

/// A message is sent once its responses have reached this size.
pub const MAX_RESPONSE_BATCH_BYTES: usize = 64 << 10;

/// How long a stream that ends with an error goes on for the responses to requests in flight.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// The longest delay that a client may ask for in an empty request.
const MAX_EMPTY_DELAY: Duration = Duration::from_secs(60);

/// The response to one request.
struct Done {
    id: u64,
    response: Response,
    /// Taken out of a large response.
    pairs: Vec<KvPair>,
    permit: ResponsePermit,
}

impl Done {
    /// A response that is small.
    fn small(id: u64, cmd: Option<BatchedReply>) -> Self {
        Done {
            id,
            response: Response { cmd },
            pairs: Vec::new(),
            permit: ResponsePermit::default(),
        }
    }

    fn new(id: u64, served: StoreResponse) -> Self {
        let StoreResponse { mut reply, permit } = served;
        let pairs = if permit.bytes() > CHUNK_BYTES { reply.take_pairs() } else { Vec::new() };
        Done { id, response: Response { cmd: reply.into_batched() }, pairs, permit }
    }

    /// A message of its own, for a large response.
    fn alone(self) -> Message {
        Message::batched(self.id, &self.response, self.pairs, self.permit)
    }
}

/// An error is about the store as a whole, not about this request.
type Work = BoxFuture<'static, Result<Done, Status>>;

/// The requests of a message, with their ids.
type Commands = Zip<IntoIter<Command>, IntoIter<u64>>;

/// The responses to a stream of requests.
pub(crate) struct Responses<S, I> {
    service: Arc<S>,
    connection: Option<Arc<ConnectionQuota>>,
    slot: AdmissionSlot,
    /// The permit of the last message, which is released when all its requests have responses.
    admitted: Admitted,
    incoming: I,
    /// The incoming half has ended. Requests that were read are still served.
    ended: bool,
    /// What is left of the last message because [`MAX_IN_FLIGHT_PER_STREAM`] requests are in flight.
    /// The next message is not read before.
    waiting: Option<Commands>,
    in_flight: FuturesUnordered<Work>,
    /// Commands that are not served, until their responses are sent. They count as in flight.
    unserved: Vec<(u64, Unserved)>,
    /// A large response that is sent after the small ones that were ready before it.
    large: Option<Done>,
    /// An error that ends the stream when the responses that are ready have been sent.
    failed: Option<Status>,
    /// When that is at the latest.
    until: Option<Pin<Box<Sleep>>>,
}

impl<S, I> Responses<S, I>
where
    S: StoreService,
    I: Stream<Item = Result<Batch, Status>> + Unpin,
{
    pub(crate) fn new(
        service: Arc<S>,
        connection: Option<Arc<ConnectionQuota>>,
        slot: AdmissionSlot,
        incoming: I,
    ) -> Self {
        Responses {
            service,
            connection,
            slot,
            admitted: Admitted::Small,
            incoming,
            ended: false,
            waiting: None,
            in_flight: FuturesUnordered::new(),
            unserved: Vec::new(),
            large: None,
            failed: None,
            until: None,
        }
    }

    /// Drops all work, and ends with this error when the responses that are ready have been sent.
    fn fail(&mut self, status: Status) {
        self.ended = true;
        self.waiting = None;
        self.admitted = Admitted::Small;
        self.in_flight.clear();
        self.failed = Some(status);
    }

    /// Takes nothing more, and ends with this error. Requests in flight have a little time left: a
    /// write may have happened, and its client should hear of it.
    fn end_soon(&mut self, status: Status) {
        self.ended = true;
        self.failed = Some(status);
        self.until = Some(Box::pin(sleep(DRAIN_TIMEOUT)));
    }

    fn accept(&mut self, batch: Batch) {
        debug_assert!(self.waiting.is_none(), "a message is read only after the last was begun");
        let (admitted, large) = self.slot.take();
        let decoded = if large.is_empty() { Ok(batch) } else { decode_large(large) };
        let batch = match decoded {
            Ok(batch) => batch,
            Err(status) => return self.end_soon(status),
        };
        if batch.requests.len() != batch.request_ids.len() {
            self.failed = Some(Status::invalid_argument(format!(
                "a batch of {} requests came with {} ids",
                batch.requests.len(),
                batch.request_ids.len()
            )));
            self.ended = true;
            return;
        }
        BATCH_COMMANDS.record(batch.requests.len() as f64);
        self.admitted = admitted;
        self.waiting = Some(batch.requests.into_iter().zip(batch.request_ids));
    }

    /// The next request to begin. The memory of a message is freed with its last request.
    fn next_waiting(&mut self) -> Option<(Command, u64)> {
        let next = self.waiting.as_mut()?.next();
        if next.is_none() {
            self.waiting = None;
            self.admitted = Admitted::Small;
        }
        next
    }

    /// Reads and begins requests up to [`MAX_IN_FLIGHT_PER_STREAM`].
    fn begin(&mut self, context: &mut Context<'_>) {
        while self.in_flight.len() + self.unserved.len() < MAX_IN_FLIGHT_PER_STREAM {
            if let Some((request, id)) = self.next_waiting() {
                match request.served() {
                    Ok(command) => self.in_flight.push(self.start(id, command)),
                    Err(command) => self.unserved.push((id, command)),
                }
                continue;
            }
            if self.ended {
                return;
            }
            match self.incoming.poll_next_unpin(context) {
                Poll::Ready(Some(Ok(batch))) => self.accept(batch),
                Poll::Ready(Some(Err(status))) => self.end_soon(status),
                Poll::Ready(None) => self.ended = true,
                Poll::Pending => return,
            }
        }
    }

    fn start(&self, id: u64, command: Option<Batched>) -> Work {
        let request = match command {
            Some(Batched::Empty(request)) => {
                let response = empty(request, self.service.remembers_writes());
                let done = move |response| Done::small(id, Some(BatchedReply::Empty(response)));
                return response.map(done).map(Ok).boxed();
            }
            command => command.and_then(Request::of_batched),
        };
        let Some(request) = request else {
            // The request has no command. An empty response makes the client's call fail. Without a
            // response the call would wait for ever.
            return ready(Ok(Done::small(id, None))).boxed();
        };
        let long = may_take_long(&request);
        let (refusal, region_error) = (request.refusal(), request.region_error());
        let caller = Caller { connection: self.connection.clone(), ..Caller::default() };
        let response = self.service.handle(request, caller);
        let work = async move {
            match response.await {
                Ok(served) => Ok(Done::new(id, served)),
                Err(status) if is_refusal(&status) => {
                    tracing::debug!(%status, "a batched command was refused");
                    Ok(Done::small(id, refusal(status.message()).into_batched()))
                }
                // The status is about the store as a whole. The stream ends with it, so that the
                // client turns to another store instead of failing.
                Err(status) => Err(status),
            }
        };
        let work = if long { Spawned(tokio::spawn(work)).into_work() } else { work.boxed() };
        match &self.admitted {
            Admitted::Large(permit) => {
                let undetermined = move || Done::new(id, region_error(undetermined()).into());
                with_response_timeout(permit.clone(), work, undetermined).boxed()
            }
            Admitted::Small | Admitted::Refused => work,
        }
    }
}

/// Whether a command reads so much that it needs a task of its own. All other commands of a stream
/// are polled on one task, and a long read would hold them up.
fn may_take_long(request: &Request) -> bool {
    !matches!(
        request,
        Request::RawGet(_)
            | Request::RawPut(_)
            | Request::RawDelete(_)
            | Request::RawBatchPut(_)
            | Request::RawBatchDelete(_)
            | Request::Get(_)
            | Request::Prewrite(_)
            | Request::Commit(_)
    )
}

/// Reads a large message, unless it has too many requests, or more ids.
fn decode_large(message: Bytes) -> Result<Batch, Status> {
    /// Fields of the message.
    const REQUESTS: u32 = 1;
    const REQUEST_IDS: u32 = 2;
    let unreadable = |error: DecodeError| Status::internal(error.to_string());
    let (mut remaining, mut requests, mut ids) = (&message[..], 0, 0);
    while !remaining.is_empty() {
        let (field, kind) = decode_key(&mut remaining).map_err(unreadable)?;
        let value = remaining;
        skip_field(kind, field, &mut remaining, DecodeContext::default()).map_err(unreadable)?;
        match field {
            REQUESTS => requests += 1,
            // Each ends with a byte below 128. The length before them may count for one more.
            REQUEST_IDS => {
                let value = &value[..value.len() - remaining.len()];
                ids += value.iter().filter(|byte| **byte < 0x80).count();
            }
            _ => {}
        }
    }
    let max_requests = MAX_REQUESTS_PER_MESSAGE.min(message.len() / MIN_AVERAGE_REQUEST_BYTES);
    if requests > max_requests || ids > 2 * max_requests {
        return Err(Status::invalid_argument(format!(
            "a batch of {} bytes has {requests} requests, and may have {max_requests}",
            message.len()
        )));
    }
    Batch::decode(message).map_err(unreadable)
}

/// A request of a large message, which holds its permit until it has a response, and not for ever.
async fn with_response_timeout(
    _permit: Arc<RequestPermit>,
    work: Work,
    undetermined: impl FnOnce() -> Done,
) -> Result<Done, Status> {
    timeout(RESPONSE_TIMEOUT, work).await.unwrap_or_else(|_| Ok(undetermined()))
}

async fn empty(
    request: BatchCommandsEmptyRequest,
    remembers_writes: bool,
) -> BatchCommandsEmptyResponse {
    let delay = Duration::from_millis(request.delay_time).min(MAX_EMPTY_DELAY);
    if !delay.is_zero() {
        sleep(delay).await;
    }
    BatchCommandsEmptyResponse { test_id: request.test_id, remembers_writes }
}

/// Shared by all streams, because a cause that fails one command may fail any.
static FAILED: Mutex<Repeated> = Mutex::new(Repeated::new());

/// A task that is aborted when this handle is dropped.
struct Spawned(JoinHandle<Result<Done, Status>>);

impl Spawned {
    fn into_work(mut self) -> Work {
        async move {
            (&mut self.0).await.unwrap_or_else(|error| {
                if let Some(times) = FAILED.lock().failed(Instant::now()) {
                    tracing::error!(times, %error, "a batched command's task failed");
                }
                Err(Status::internal("the task of a command failed"))
            })
        }
        .boxed()
    }
}

impl Drop for Spawned {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl<S, I> Stream for Responses<S, I>
where
    S: StoreService,
    I: Stream<Item = Result<Batch, Status>> + Unpin,
{
    type Item = Result<Message, Status>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        this.begin(context);
        if !this.unserved.is_empty() {
            let count = this.unserved.len().min(MAX_RESPONSES_PER_BATCH);
            let batch: RefusedBatch = this.unserved.drain(..count).collect();
            return Poll::Ready(Some(Ok(Message::whole(&batch, batch.encoded_len(), Vec::new()))));
        }
        let mut batch = BatchCommandsResponse::default();
        let (mut permits, mut bytes) = (Vec::new(), 0);
        while this.large.is_none()
            && batch.responses.len() < MAX_RESPONSES_PER_BATCH
            && bytes < MAX_RESPONSE_BATCH_BYTES
        {
            match this.in_flight.poll_next_unpin(context) {
                Poll::Ready(Some(Ok(done))) if done.pairs.is_empty() => {
                    bytes += done.response.encoded_len();
                    batch.responses.push(done.response);
                    batch.request_ids.push(done.id);
                    if !done.permit.is_none() {
                        permits.push(done.permit);
                    }
                }
                Poll::Ready(Some(Ok(done))) => this.large = Some(done),
                Poll::Ready(Some(Err(status))) => this.fail(status),
                Poll::Ready(None) | Poll::Pending => break,
            }
        }
        if !batch.responses.is_empty() {
            // With their ids and lengths.
            let about = bytes + 16 * batch.responses.len();
            return Poll::Ready(Some(Ok(Message::whole(&batch, about, permits))));
        }
        if let Some(done) = this.large.take() {
            return Poll::Ready(Some(Ok(done.alone())));
        }
        let poll_expired = |until: &mut Pin<Box<Sleep>>| until.as_mut().poll(context).is_ready();
        if this.until.as_mut().is_some_and(poll_expired) {
            this.in_flight.clear();
        }
        // Nothing waits while nothing is in flight, because it would have begun.
        if this.ended && this.in_flight.is_empty() {
            return Poll::Ready(this.failed.take().map(Err));
        }
        Poll::Pending
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::kvrpcpb::{Context as Region, RawPutRequest};
    use crate::proto::tikvpb::BatchCommandsRequest;
    use crate::proto::tikvpb::batch_commands_request::Request as Command;

    /// A batch of writes that each name a region, as clients send them.
    fn batch(requests: usize) -> BatchCommandsRequest {
        let context = Some(Region { region_id: 7, ..Region::default() });
        let put = RawPutRequest {
            context,
            key: "key".into(),
            value: "value".into(),
            ..RawPutRequest::default()
        };
        let command = Command { cmd: Some(Batched::RawPut(put)) };
        BatchCommandsRequest {
            requests: vec![command; requests],
            request_ids: (0..requests as u64).map(|id| id << 20).collect(),
            ..BatchCommandsRequest::default()
        }
    }

    #[test]
    fn a_large_message_has_a_bounded_number_of_requests_and_ids() {
        let decoded = |batch: &BatchCommandsRequest| decode_large(batch.encode_to_vec().into());
        let full = batch(MAX_REQUESTS_PER_MESSAGE);
        assert_eq!(
            decoded(&full).expect("as many as allowed").encode_to_vec(),
            full.encode_to_vec()
        );
        assert!(decoded(&batch(MAX_REQUESTS_PER_MESSAGE + 1)).is_err());
        let empty = BatchCommandsRequest {
            requests: vec![Command::default(); 10_000],
            ..BatchCommandsRequest::default()
        };
        assert!(decoded(&empty).is_err(), "two bytes each");
        let ids = BatchCommandsRequest { request_ids: vec![1; 1 << 20], ..batch(10) };
        assert!(decoded(&ids).is_err());
    }
}
