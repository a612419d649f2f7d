//! One `BatchCommands` stream: many requests at once, with responses in the order in which they finish.
//!
//! The response stream owns the request stream and all unfinished work. The connection polls it. When
//! the client hangs up, the connection drops it, and the work with it. When the client stops reading,
//! the `watchdog` keeps the work running.
//!
//! A lease read completes as soon as it begins. The responses to the first half of a long message are
//! sent before the second half begins. Otherwise the client and the store would take turns, each idle
//! while the other works.

mod watchdog;

use std::future::{pending, ready};
use std::iter::Zip;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};
use std::vec::IntoIter;

use bytes::Bytes;
use esker_common::repeat::Repeated;
use futures_util::future::BoxFuture;

use futures_util::{FutureExt, Stream, StreamExt};

use parking_lot::Mutex;
use prost::encoding::{DecodeContext, decode_key, skip_field};
use prost::{DecodeError, Message as _};
use tokio::task::JoinHandle;
use tokio::time::{self, Sleep, sleep, sleep_until};
use tonic::Status;

pub(crate) use self::watchdog::WithWatchdog;
use super::chunked::{CHUNK_BYTES, Message};
use super::in_flight::InFlight;
use super::repoll::wake_after_others;
use super::tikv::undetermined;
use super::unserved::{Batch, Command, RefusedBatch, Unserved};
use crate::admission::decoded::too_many_keys;
use crate::admission::requests::{AdmissionSlot, Admitted, RESPONSE_TIMEOUT, RequestPermit};
use crate::admission::responses::{ConnectionQuota, ResponsePermit};
use crate::auth::{self, Access};
use crate::procedures::{Batched, BatchedReply, final_error};
use crate::proto::errorpb;
use crate::proto::kvrpcpb::KvPair;
use crate::proto::tikvpb::batch_commands_response::Response;
use crate::proto::tikvpb::{
    BatchCommandsEmptyRequest, BatchCommandsEmptyResponse, BatchCommandsResponse,
};
use crate::service::{
    Caller, MAX_INLINE_KEYS, Reply, Request, ResponseFuture, StoreResponse, StoreService,
    is_refusal,
};

/// Requests of one stream that may be in flight. At this limit the other requests of the last
/// message wait, and the stream is not read, so that the client has to wait.
pub const MAX_IN_FLIGHT_PER_STREAM: usize = 4096;

/// The most requests in one message. Two bytes can encode a request, which takes a few hundred bytes
/// once decoded.
pub const MAX_REQUESTS_PER_MESSAGE: usize = 64 << 10;

/// The smallest average size of the requests in a large message. Those of real clients are larger,
/// because each names its region.
const MIN_AVERAGE_REQUEST_BYTES: usize = 8;

/// Responses sent in one message.
pub const MAX_RESPONSES_PER_BATCH: usize = 256;

/// A message is sent once its responses have reached this size.
pub const MAX_RESPONSE_BATCH_BYTES: usize = 64 << 10;

/// The fewest responses that are sent before the other requests of their message have begun. A write to
/// the socket costs as much as serving several reads.
const MIN_EARLY_RESPONSES: usize = 32;

/// How long a failing stream stays open for the responses to its requests in flight.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// The longest delay that a client may ask for in an empty request.
const MAX_EMPTY_DELAY: Duration = Duration::from_secs(60);

/// The response to one request.
struct Done {
    id: u64,
    response: Response,
    /// The pairs of a large response, which are encoded separately.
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

/// A request in flight.
enum Work {
    Store {
        id: u64,
        response: ResponseFuture,
        /// Whether it runs in a task of its own.
        is_detached: bool,
        region_error: fn(errorpb::Error) -> Reply,
        /// The permit of its message, if that is large, and until when the request may hold it.
        permit: Option<(Arc<RequestPermit>, time::Instant)>,
    },
    /// A command that does not go to the store.
    Other(BoxFuture<'static, Done>),
}

impl Work {
    /// Moves a request to its own task. Returns `false` if it already had one, or is not a request to
    /// the store.
    fn detach(&mut self) -> bool {
        let Work::Store { response, is_detached: is_detached @ false, .. } = self else {
            return false;
        };
        let inline = std::mem::replace(response, pending().boxed());
        (*response, *is_detached) =
            (Spawned(tokio::spawn(metrics::scoped(inline))).into_response(), true);
        true
    }
}

impl Future for Work {
    /// An error is about the store as a whole, not about this request.
    type Output = Result<Done, Status>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let (id, served, region_error) = match self.get_mut() {
            Work::Other(done) => return done.poll_unpin(context).map(Ok),
            Work::Store { id, response, region_error, .. } => {
                (*id, ready!(response.poll_unpin(context)), *region_error)
            }
        };
        Poll::Ready(match served {
            Ok(served) => Ok(Done::new(id, served)),
            // A batch has no status for each response. Some clients would take an error in a pair,
            // or an empty response, for data. After a response without a command, Go clients treat
            // the store as dead for a while.
            Err(status) if is_refusal(&status) => {
                tracing::debug!(%status, "a batched command was refused");
                Ok(Done::small(id, region_error(final_error(status.message())).into_batched()))
            }
            // The stream ends with this status, so that the client turns to another store instead of
            // failing.
            Err(status) => Err(status),
        })
    }
}

/// The small responses of the next message.
#[derive(Default)]
struct Outgoing {
    batch: BatchCommandsResponse,
    permits: Vec<ResponsePermit>,
    bytes: usize,
}

impl Outgoing {
    fn len(&self) -> usize {
        self.batch.responses.len()
    }

    fn push(&mut self, done: Done) {
        self.bytes += done.response.encoded_len();
        self.batch.responses.push(done.response);
        self.batch.request_ids.push(done.id);
        if !done.permit.is_none() {
            self.permits.push(done.permit);
        }
    }

    fn take(&mut self) -> Option<Message> {
        if self.len() == 0 {
            return None;
        }
        // Allow 16 bytes for each response's id and length.
        let about = std::mem::take(&mut self.bytes) + 16 * self.len();
        let message = Message::whole(&self.batch, about, std::mem::take(&mut self.permits));
        self.batch.clear();
        Some(message)
    }
}

/// The requests of a message, with their ids.
type Commands = Zip<IntoIter<Command>, IntoIter<u64>>;

/// The responses to a stream of requests.
pub(crate) struct Responses<S, I> {
    service: Arc<S>,
    access: Access,
    connection: Option<Arc<ConnectionQuota>>,
    slot: AdmissionSlot,
    /// The permit of the last message, which is released when all its requests have responses.
    admitted: Admitted,
    incoming: I,
    /// The incoming half has ended. Requests that were read are still served.
    ended: bool,
    /// The requests of the last message that have not begun, because [`MAX_IN_FLIGHT_PER_STREAM`] are
    /// in flight. The next message is not read until they have.
    waiting: Option<Commands>,
    in_flight: InFlight<Work>,
    /// Expires no later than the first request in flight must release its message's permit.
    response_timer: Option<Pin<Box<Sleep>>>,
    outgoing: Outgoing,
    /// Whether a message was returned since the task last yielded. The connection's task, which
    /// writes it, runs only then.
    is_unflushed: bool,
    /// Whether the responses in `outgoing` have waited for the runtime's other tasks.
    has_gathered: bool,
    /// Whether a command that completes in its own task has begun since the stream was last idle.
    awaits_tasks: bool,
    /// Commands that are not served, until their responses are sent. They count as in flight.
    unserved: Vec<(u64, Unserved)>,
    /// A large response that is sent after the small ones that were ready before it.
    large: Option<Done>,
    /// An error that ends the stream when the responses that are ready have been sent.
    failed: Option<Status>,
    /// The deadline by which a failing stream ends.
    until: Option<Pin<Box<Sleep>>>,
}

impl<S, I> Responses<S, I>
where
    S: StoreService,
    I: Stream<Item = Result<Batch, Status>> + Unpin,
{
    pub(crate) fn new(
        service: Arc<S>,
        access: Access,
        connection: Option<Arc<ConnectionQuota>>,
        slot: AdmissionSlot,
        incoming: I,
    ) -> Self {
        Responses {
            service,
            access,
            connection,
            slot,
            admitted: Admitted::Small,
            incoming,
            ended: false,
            waiting: None,
            in_flight: InFlight::new(),
            response_timer: None,
            outgoing: Outgoing::default(),
            is_unflushed: false,
            has_gathered: false,
            awaits_tasks: false,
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

    /// Stops reading requests, and ends with this error. Requests in flight get a little more time,
    /// because a write may have happened, and its client should learn that.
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
        metrics::histogram!("esker_rpc_batch_commands_size").record(batch.requests.len() as f64);
        self.admitted = admitted;
        self.waiting = Some(batch.requests.into_iter().zip(batch.request_ids));
    }

    fn has_full_message(&self) -> bool {
        self.large.is_some()
            || self.outgoing.len() >= MAX_RESPONSES_PER_BATCH
            || self.outgoing.bytes >= MAX_RESPONSE_BATCH_BYTES
    }

    fn finish(&mut self, outcome: Result<Done, Status>) {
        match outcome {
            Ok(done) if done.pairs.is_empty() => self.outgoing.push(done),
            Ok(done) => self.large = Some(done),
            Err(status) => self.fail(status),
        }
    }

    /// Reads and begins requests, up to [`MAX_IN_FLIGHT_PER_STREAM`] or until a message of responses is
    /// ready to send.
    fn begin(&mut self, context: &mut Context<'_>) {
        while self.in_flight.len() + self.unserved.len() < MAX_IN_FLIGHT_PER_STREAM
            && !self.has_full_message()
        {
            let Some(waiting) = &mut self.waiting else {
                if self.ended {
                    return;
                }
                match self.incoming.poll_next_unpin(context) {
                    Poll::Ready(Some(Ok(batch))) => self.accept(batch),
                    Poll::Ready(Some(Err(status))) => self.end_soon(status),
                    Poll::Ready(None) => self.ended = true,
                    Poll::Pending => return,
                }
                continue;
            };
            let left = waiting.len();
            if self.is_unflushed {
                wake_after_others(context);
                return;
            }
            if left >= MIN_EARLY_RESPONSES / 2
                && self.outgoing.len() >= left.max(MIN_EARLY_RESPONSES)
            {
                return;
            }
            if let Some((request, id)) = waiting.next() {
                match request.served() {
                    Ok(command) => {
                        let work = self.start(id, command);
                        if let Poll::Ready(outcome) = self.in_flight.begin(work) {
                            self.finish(outcome);
                        }
                    }
                    Err(command) => self.unserved.push((id, command)),
                }
            }
            // The memory of a message is freed with its last request.
            if left <= 1 {
                (self.waiting, self.admitted) = (None, Admitted::Small);
            }
        }
    }

    fn start(&mut self, id: u64, command: Option<Batched>) -> Work {
        let request = match command {
            Some(Batched::Empty(request)) => {
                let response = empty(request, self.service.remembers_writes());
                let done = move |response| Done::small(id, Some(BatchedReply::Empty(response)));
                return Work::Other(response.map(done).boxed());
            }
            command => command.and_then(Request::of_batched),
        };
        let Some(request) = request else {
            // The request has no command. An empty response makes the client's call fail. Without a
            // response the call would wait for ever.
            return Work::Other(ready(Done::small(id, None)).boxed());
        };
        let (is_long, region_error) = (may_take_long(&request), request.region_error());
        if let Some(error) = too_many_keys(&request) {
            return Work::Other(ready(Done::small(id, region_error(error).into_batched())).boxed());
        }
        self.awaits_tasks = self.awaits_tasks && !self.in_flight.is_empty()
            || is_long
            || command_keys(&request) > MAX_INLINE_KEYS;
        let caller = Caller { connection: self.connection.clone(), ..Caller::default() };
        let response = auth::handle(&*self.service, request, caller, &self.access);
        let permit = match &self.admitted {
            Admitted::Large(permit) => {
                let until = time::Instant::now() + RESPONSE_TIMEOUT;
                self.response_timer.get_or_insert_with(|| Box::pin(sleep_until(until)));
                Some((Arc::clone(permit), until))
            }
            Admitted::Small | Admitted::Refused => None,
        };
        let mut work = Work::Store { id, response, is_detached: false, region_error, permit };
        if is_long {
            work.detach();
        }
        work
    }

    /// Ends the requests that have held the permit of a large message for [`RESPONSE_TIMEOUT`].
    fn poll_response_timer(&mut self, context: &mut Context<'_>) {
        while self.response_timer.as_mut().is_some_and(|timer| timer.poll_unpin(context).is_ready())
        {
            let (now, mut next) = (time::Instant::now(), None::<time::Instant>);
            self.in_flight.update(|work| {
                let Work::Store { response, region_error, permit, .. } = work else { return false };
                let Some(until) = permit.as_ref().map(|(_, until)| *until) else { return false };
                if until > now {
                    next = Some(next.map_or(until, |next| next.min(until)));
                    return false;
                }
                *response = ready(Ok(region_error(undetermined()).into())).boxed();
                *permit = None;
                true
            });
            self.response_timer = next.map(|next| Box::pin(sleep_until(next)));
        }
    }

    fn next_message(&mut self) -> Option<Message> {
        if let Some(message) = self.outgoing.take() {
            return Some(message);
        }
        if let Some(done) = self.large.take() {
            return Some(done.alone());
        }
        let count = self.unserved.len().min(MAX_RESPONSES_PER_BATCH);
        (count > 0).then(|| {
            let batch: RefusedBatch = self.unserved.drain(..count).collect();
            Message::whole(&batch, batch.encoded_len(), Vec::new())
        })
    }
}

/// Whether a command reads so much that it needs a task of its own. All other commands of a stream
/// are polled on one task, and a long read would hold them up.
fn may_take_long(request: &Request) -> bool {
    let is_long = |reads: &crate::proto::kvrpcpb::ReadSet| {
        reads.keys.len() > MAX_INLINE_KEYS || !reads.ranges.is_empty()
    };
    match request {
        Request::RawGet(_)
        | Request::RawPut(_)
        | Request::RawDelete(_)
        | Request::RawBatchPut(_)
        | Request::RawBatchDelete(_)
        | Request::Get(_)
        | Request::Commit(_) => false,
        Request::Prewrite(prewrite) => prewrite.reads.as_deref().is_some_and(is_long),
        Request::Validate(validate) => validate.reads.as_ref().is_some_and(is_long),
        Request::BatchGet(get) => get.keys.len() > MAX_INLINE_KEYS,
        Request::ResolveLock(resolve) => resolve.keys.is_empty(),
        _ => true,
    }
}

/// The keys of a transaction's command that begins in its stream's task.
fn command_keys(request: &Request) -> usize {
    match request {
        Request::Prewrite(prewrite) => prewrite.mutations.len(),
        Request::Commit(commit) => commit.keys.len(),
        Request::ResolveLock(resolve) => resolve.keys.len(),
        _ => 0,
    }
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
            // Count the ids: each varint ends with a byte below 128. The length before them may add
            // one.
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
struct Spawned(JoinHandle<Result<StoreResponse, Status>>);

impl Spawned {
    fn into_response(mut self) -> ResponseFuture {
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
        while !this.has_full_message()
            && let Poll::Ready(outcome) = this.in_flight.poll_next(context)
        {
            this.finish(outcome);
        }
        this.begin(context);
        this.poll_response_timer(context);
        // Long commands that one Raft write has completed finish in their own tasks, one after another.
        // Yield once to gather them, or each would cost a message. Other commands finish in this task,
        // and are not worth a yield.
        let may_grow = this.awaits_tasks
            && this.outgoing.len() > 0
            && !this.has_full_message()
            && this.waiting.is_none()
            && !this.in_flight.is_empty();
        if may_grow && !std::mem::replace(&mut this.has_gathered, true) {
            this.is_unflushed = false;
            this.in_flight.mute();
            wake_after_others(context);
            return Poll::Pending;
        }
        this.has_gathered = false;
        let message = this.next_message();
        this.is_unflushed = message.is_some();
        if let Some(message) = message {
            return Poll::Ready(Some(Ok(message)));
        }
        let poll_expired = |until: &mut Pin<Box<Sleep>>| until.as_mut().poll(context).is_ready();
        if this.until.as_mut().is_some_and(poll_expired) {
            this.in_flight.clear();
        }
        if this.ended && this.waiting.is_none() && this.in_flight.is_empty() {
            return Poll::Ready(this.failed.take().map(Err));
        }
        Poll::Pending
    }
}

#[cfg(test)]
mod tests;
