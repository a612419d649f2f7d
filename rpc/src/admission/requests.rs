//! Request admission: the memory quota of large requests, from before they are read until they are
//! served.
//!
//! gRPC reads a whole message before any handler sees it. Two thousand clients that write a megabyte
//! each would bring two gigabytes into memory, unnoticed by any later quota. So the body of each call
//! is inspected as it arrives. When a message larger than [`SMALL_REQUEST_BYTES`] begins, reading stops
//! until that message has a permit. HTTP/2 then applies backpressure to the client. The permit is
//! released when the message's requests have their responses.
//!
//! A unary call waits for at most [`UNARY_ADMISSION_TIMEOUT`], or half of its deadline if that is
//! shorter. Then its message is read and discarded, and the client gets the protocol's `ServerIsBusy`.
//! A batch cannot be refused in this way, because the ids of its requests are inside the unread
//! message. It waits for [`BATCH_ADMISSION_TIMEOUT`], and then its stream ends. Without that limit, a
//! write could be served long after its client had resent it, and undo a later write. Messages that the
//! client sent behind a waiting one have waited too, so that time counts against their limit.
//!
//! Unread bytes stay in the connection's buffers, and use up the window of its other calls. So the
//! number of waiting messages is bounded, both for each connection and for the store.
//!
//! A request may get no response within [`RESPONSE_TIMEOUT`], because its region has lost its majority.
//! It then releases its permit, and its client learns that the outcome is unknown. A client that does
//! not read its responses blocks its stream, and so the messages on it. Their permits last for twice
//! that time, and then the connection is closed.
//!
//! A message that is compressed with gzip is decompressed here, because gRPC would do so outside the
//! quota. It first gets a permit for its own length, and when it has arrived, for that of its content.
//!
//! A large message is passed on only when it is whole and has a permit for its [decoded](super::decoded) form too.

mod gzip;
mod permits;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::future::Future;
use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::http::{HeaderMap, Request};
use bytes::{Buf, Bytes, BytesMut};
use http_body::{Body as HttpBody, Frame};
use parking_lot::Mutex;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{Instant, Sleep, sleep};
use tonic::Status;

use super::decoded::SMALL_DECODED_BYTES;
use super::elements::Counter;
use crate::limits::{MAX_MESSAGE_BYTES, STREAM_WINDOW_BYTES};
use crate::schema::{self, MessageType};

use permits::{Acquisition, Waiting};
pub use permits::{
    DEFAULT_REQUEST_QUOTA_BYTES, MAX_WAITING_PER_CONNECTION, MESSAGE_IDLE_TIMEOUT,
    MIN_REQUEST_QUOTA_BYTES, RESPONSE_TIMEOUT, RequestQuota,
};
pub(crate) use permits::{RequestPermit, RequestShare};

/// A message up to this size needs no permit.
pub const SMALL_REQUEST_BYTES: usize = 8 << 10;

/// How long a unary call waits for a permit before it is refused as busy.
pub const UNARY_ADMISSION_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a batch waits for a permit. Clients wait twice as long for the requests in it.
pub const BATCH_ADMISSION_TIMEOUT: Duration = Duration::from_secs(15);

/// A larger message is decompressed on a blocking thread, so that it holds up no other calls.
const MAX_INLINE_GZIP_BYTES: usize = 256 << 10;

/// Why a request that got no permit was not read.
pub(crate) const REQUEST_QUOTA_EXHAUSTED: &str =
    "the store's memory quota for large requests is exhausted";

/// The head of a gRPC message: a compression flag, and the length in four bytes.
const HEAD_BYTES: usize = 5;

const EMPTY_MESSAGE: &[u8] = &[0; HEAD_BYTES];

/// The outcome of admission for a message that was read.
#[derive(Clone, Debug, Default)]
pub(crate) enum Admitted {
    /// It is small.
    #[default]
    Small,
    /// It holds a permit, until the last clone of this is dropped.
    Large(Arc<RequestPermit>),
    /// It got no permit, and an empty message replaces it.
    Refused,
}

impl Admitted {
    fn of(permit: Option<RequestPermit>) -> Self {
        permit.map_or(Admitted::Small, |permit| Admitted::Large(Arc::new(permit)))
    }
}

/// The slot from which a call's handler takes the admission outcome of its last message. A large batch
/// is passed through this slot too, and an empty message replaces it in the stream. Otherwise the
/// decoder's buffer would keep the batch's memory for as long as the stream is open.
#[derive(Clone, Debug, Default)]
pub(crate) struct AdmissionSlot(Arc<Mutex<(Admitted, Bytes)>>);

impl AdmissionSlot {
    /// To be called after each message, and before the next is read.
    pub fn take(&self) -> (Admitted, Bytes) {
        std::mem::take(&mut self.0.lock())
    }
}

/// The facts about a call that are known before its body is read.
struct Call {
    quota: RequestQuota,
    connection: Arc<RequestShare>,
    slot: AdmissionSlot,
    /// Whether the messages are batches, of which there may be any number.
    batched: bool,
    /// Whether messages that are flagged as compressed are gzip. Otherwise the reader refuses them.
    gzip: bool,
    /// How long a message may wait.
    max_wait: Duration,
    /// The type of the messages, by which their elements are counted. `None` for an unknown method.
    request: Option<MessageType>,
}

/// A large or compressed message that is being received.
struct Collected {
    /// `None` for a small one.
    permit: Option<RequestPermit>,
    /// The bytes so far. They include the head, unless the message is compressed.
    bytes: BytesMut,
    is_compressed: bool,
}

/// A complete, uncompressed message.
struct Arrived {
    /// The message, including its head.
    message: Bytes,
    /// `None` for a small one.
    permit: Option<RequestPermit>,
    /// The bytes that it still needs from the quota for decoded requests.
    decoded_bytes: usize,
}

impl Arrived {
    /// Counts the message's elements, and refuses it if they are too many.
    fn counted(
        request: Option<MessageType>,
        message: Bytes,
        permit: Option<RequestPermit>,
    ) -> Result<Arrived, Status> {
        let decoded_bytes = request.map_or(Ok(0), |it| Counter::decoded_bytes(it, &message))?;
        Ok(Arrived { message, permit, decoded_bytes })
    }
}

/// A call's body, from which no large message is read without a permit.
pub struct AdmissionBody<B> {
    body: B,
    call: Call,
    /// The bytes received since the call began.
    received: u64,
    /// The received bytes that have not been passed on yet.
    buffered: Bytes,
    /// Bytes of the present message that are not passed on yet.
    missing: usize,
    /// Bytes of a refused message that are still to come.
    refused: usize,
    waiting: Option<(Instant, Waiting)>,
    /// The waits of earlier messages, each with the stream offset up to which the client could have
    /// sent meanwhile. Only waits that still matter are kept. They are few, because only large messages
    /// wait.
    waited: VecDeque<(u64, Range<Instant>)>,
    collected: Option<Collected>,
    /// Decompresses the last message, or waits for its second permit. Yields `None` if that does not come.
    preparing: Option<JoinHandle<Result<Option<Arrived>, Status>>>,
    /// Expires if nothing arrives for too long while a message holds a permit.
    silence: Option<Pin<Box<Sleep>>>,
    last_received: Instant,
    /// Whether a unary call has already had a large or compressed message.
    has_message: bool,
    ended: bool,
}

impl<B> AdmissionBody<B> {
    fn new(body: B, call: Call) -> Self {
        AdmissionBody {
            body,
            call,
            received: 0,
            buffered: Bytes::new(),
            missing: 0,
            refused: 0,
            waiting: None,
            waited: VecDeque::new(),
            collected: None,
            preparing: None,
            silence: None,
            last_received: Instant::now(),
            has_message: false,
            ended: false,
        }
    }

    /// Moves past the buffered bytes that need no further permit, and returns their number.
    fn skip_admitted(&mut self) -> usize {
        let mut admitted = 0;
        loop {
            let count = self.missing.min(self.buffered.len() - admitted);
            admitted += count;
            self.missing -= count;
            match self.next_length(admitted) {
                Some(length)
                    if self.missing == 0 && !needs_permit(length) && !self.is_gzip(admitted) =>
                {
                    admitted += HEAD_BYTES;
                    self.missing = length;
                }
                _ => return admitted,
            }
        }
    }

    /// The length of the message that begins at this offset, if its head has come.
    fn next_length(&self, at: usize) -> Option<usize> {
        let [_, length @ ..] = self.buffered.get(at..)?.first_chunk::<HEAD_BYTES>()?;
        Some(u32::from_be_bytes(*length) as usize)
    }

    /// Whether a message that must be decompressed begins at this offset.
    fn is_gzip(&self, at: usize) -> bool {
        self.call.gzip
            && self.next_length(at).is_some_and(|length| length <= MAX_MESSAGE_BYTES)
            && self.buffered[at] == 1
    }

    /// A permit for the present message, of which `collected` bytes are read; `None` on a timeout.
    fn poll_permit(
        &mut self,
        context: &mut Context<'_>,
        length: usize,
        collected: usize,
    ) -> Poll<Option<RequestPermit>> {
        if self.waiting.is_none() {
            let begins_at = self.received - (self.buffered.len() + collected) as u64;
            // On a quiet stream, a window of bytes lasts long. Requests that were queued so long ago
            // have timed out, so forget those waits.
            self.waited
                .retain(|(sent, wait)| *sent > begins_at && wait.end.elapsed() < RESPONSE_TIMEOUT);
            let waited = self.waited.iter().map(|(_, wait)| wait.end - wait.start).sum();
            let is_compressed = collected == 0 && self.is_gzip(0);
            let Call { quota, connection, max_wait, .. } = &self.call;
            match quota.acquire(connection, length, is_compressed, max_wait.saturating_sub(waited))
            {
                Some(Acquisition::Granted(permit)) => return Poll::Ready(Some(permit)),
                Some(Acquisition::Waiting(waiting)) => {
                    self.waiting = Some((Instant::now(), waiting))
                }
                None => return Poll::Ready(None),
            }
        }
        let Some((since, waiting)) = &mut self.waiting else { return Poll::Ready(None) };
        let permit = ready!(Pin::new(&mut waiting.0).poll(context));
        self.waited
            .push_back((self.received + u64::from(STREAM_WINDOW_BYTES), *since..Instant::now()));
        self.waiting = None;
        Poll::Ready(permit.ok().flatten())
    }

    /// Admits the large or compressed message at the start of the buffer, if it has the permit that it
    /// needs. Returns the bytes to pass on in place of its head.
    fn admit(&mut self, length: usize, permit: Option<RequestPermit>) -> Result<Bytes, Status> {
        let is_compressed = self.is_gzip(0);
        let head = self.buffered.split_to(HEAD_BYTES);
        if !self.call.batched && std::mem::replace(&mut self.has_message, true) {
            return Err(Status::invalid_argument("a call that takes one request has several"));
        }
        if needs_permit(length) {
            if permit.is_none() {
                self.refused = length;
                return self.refuse();
            }
            self.last_received = Instant::now();
            self.silence = Some(Box::pin(sleep(MESSAGE_IDLE_TIMEOUT)));
        }
        debug_assert!(self.missing == 0 && self.collected.is_none(), "one message at a time");
        self.missing = length;
        // The reader never sees this head, so it cannot refuse the flag.
        if head[0] != 0 && !is_compressed {
            return Err(Status::internal(
                "a request is compressed, but its call names no encoding",
            ));
        }
        let mut bytes = BytesMut::with_capacity(HEAD_BYTES + length);
        if !is_compressed {
            bytes.extend_from_slice(&head);
        }
        self.collected = Some(Collected { permit, bytes, is_compressed });
        Ok(Bytes::new())
    }

    /// Returns the bytes to pass on in place of a message that got no permit.
    fn refuse(&mut self) -> Result<Bytes, Status> {
        metrics::counter!("esker_store_busy_total").increment(1);
        if self.call.batched {
            return Err(Status::unavailable(REQUEST_QUOTA_EXHAUSTED));
        }
        self.call.slot.0.lock().0 = Admitted::Refused;
        Ok(EMPTY_MESSAGE.into())
    }

    /// Adds the buffered bytes to the message being collected. Once it is complete, returns the bytes
    /// to pass on in its place, which are empty while it is being prepared.
    fn collect(&mut self, context: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Status>> {
        let Some(collected) = &mut self.collected else { return Poll::Ready(Ok(None)) };
        let count = self.missing.min(self.buffered.len());
        collected.bytes.extend_from_slice(&self.buffered[..count]);
        self.buffered.advance(count);
        self.missing -= count;
        if self.missing > 0 {
            return Poll::Ready(Ok(None));
        }
        self.silence = None;
        let arrived = collected.bytes.len();
        let held = if collected.permit.is_some() { arrived } else { 0 };
        let length = if collected.is_compressed {
            gzip::declared_length(&collected.bytes)?
        } else {
            arrived
        };
        let grows = collected.is_compressed && needs_permit(length) && length > held;
        let growth =
            if grows { ready!(self.poll_permit(context, length - held, arrived)) } else { None };
        let Collected { permit, bytes, is_compressed } =
            self.collected.take().expect("a message is collected");
        if !is_compressed {
            let arrived = Arrived::counted(self.call.request, bytes.freeze(), permit)?;
            return Poll::Ready(self.pass_on(arrived).map(Some));
        }
        if grows && growth.is_none() {
            return Poll::Ready(self.refuse().map(Some));
        }
        let permit = match permit {
            Some(permit) => Some(permit.grown(growth)),
            None => growth,
        };
        // The permit moves into the closure, because the work continues even if the call is cancelled.
        let request = self.call.request;
        let decompress = move || Arrived::counted(request, gzip::decompress(&bytes)?, permit);
        if length.max(arrived) <= MAX_INLINE_GZIP_BYTES {
            return Poll::Ready(self.pass_on(decompress()?).map(Some));
        }
        self.preparing = Some(spawn_blocking(|| decompress().map(Some)));
        Poll::Ready(Ok(Some(Bytes::new())))
    }

    /// Returns the bytes to pass on for a complete message, which are empty while it waits for its
    /// decode permit.
    fn pass_on(&mut self, arrived: Arrived) -> Result<Bytes, Status> {
        let Arrived { message, mut permit, decoded_bytes } = arrived;
        if let Some(held) = permit.take_if(|_| decoded_bytes > SMALL_DECODED_BYTES) {
            let quota = self.call.quota.decode_quota();
            let Some(decoded) = quota.try_acquire(decoded_bytes) else {
                // Wait in a separate task, so that the wait ends even if nothing polls the call.
                let acquire = quota.clone().acquire(decoded_bytes, self.call.max_wait);
                self.preparing = Some(tokio::spawn(async move {
                    let Some(decoded) = acquire.await else { return Ok(None) };
                    let permit = Some(held.with_decoded(decoded));
                    Ok(Some(Arrived { message, permit, decoded_bytes: 0 }))
                }));
                return Ok(Bytes::new());
            };
            permit = Some(held.with_decoded(decoded));
        }
        if self.call.batched && permit.is_some() {
            *self.call.slot.0.lock() = (Admitted::of(permit), message.slice(HEAD_BYTES..));
            return Ok(EMPTY_MESSAGE.into());
        }
        self.call.slot.0.lock().0 = Admitted::of(permit);
        Ok(message)
    }

    /// Buffers bytes that have arrived.
    fn receive(&mut self, data: Bytes) {
        self.received += data.len() as u64;
        if self.silence.is_some() {
            self.last_received = Instant::now();
        }
        self.buffered = if self.buffered.is_empty() {
            data
        } else {
            // The buffer holds the first part of a message's head.
            let mut both = BytesMut::from(&self.buffered[..]);
            both.extend_from_slice(&data);
            both.freeze()
        };
    }

    /// Whether the client has sent nothing for too long, while it holds a permit.
    fn poll_idle_timeout(&mut self, context: &mut Context<'_>) -> bool {
        let until = self.last_received + MESSAGE_IDLE_TIMEOUT;
        let Some(silence) = &mut self.silence else { return false };
        while silence.as_mut().poll(context).is_ready() {
            if until <= Instant::now() {
                return true;
            }
            silence.as_mut().reset(until);
        }
        false
    }
}

/// An oversized message needs no permit, because the decoder refuses it at its head.
fn needs_permit(length: usize) -> bool {
    (SMALL_REQUEST_BYTES + 1..=MAX_MESSAGE_BYTES).contains(&length)
}

type Error = Box<dyn std::error::Error + Send + Sync>;

impl<B> HttpBody for AdmissionBody<B>
where
    B: HttpBody<Data = Bytes, Error: Into<Error>> + Unpin,
{
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Error>>> {
        let this = &mut *self;
        let data = |bytes| Poll::Ready(Some(Ok(Frame::data(bytes))));
        loop {
            if let Some(preparing) = &mut this.preparing {
                let done = ready!(Pin::new(preparing).poll(context));
                this.preparing = None;
                let instead = match done.map_err(|error| Status::internal(error.to_string()))?? {
                    Some(arrived) => this.pass_on(arrived)?,
                    None => this.refuse()?,
                };
                if instead.is_empty() {
                    continue;
                }
                return data(instead);
            }
            if this.collected.is_some() {
                match ready!(this.collect(context))? {
                    Some(instead) if instead.is_empty() => continue,
                    Some(instead) => return data(instead),
                    None => {}
                }
            } else {
                let refused = this.refused.min(this.buffered.len());
                this.buffered.advance(refused);
                this.refused -= refused;
                let admitted = this.skip_admitted();
                if admitted > 0 {
                    return data(this.buffered.split_to(admitted));
                }
                if this.missing == 0
                    && let Some(length) = this.next_length(0)
                {
                    let permit = if needs_permit(length) {
                        ready!(this.poll_permit(context, length, 0))
                    } else {
                        None
                    };
                    match this.admit(length, permit) {
                        Ok(head) if head.is_empty() => continue,
                        Ok(head) => return data(head),
                        Err(status) => return Poll::Ready(Some(Err(status.into()))),
                    }
                }
            }
            if this.ended {
                // Pass on a truncated head, so that the decoder reports it.
                let tail = std::mem::take(&mut this.buffered);
                return Poll::Ready((!tail.is_empty()).then(|| Ok(Frame::data(tail))));
            }
            match Pin::new(&mut this.body).poll_frame(context) {
                Poll::Ready(Some(Ok(frame))) => match frame.into_data() {
                    Ok(data) => this.receive(data),
                    Err(other) => return Poll::Ready(Some(Ok(other))),
                },
                Poll::Ready(Some(Err(error))) => return Poll::Ready(Some(Err(error.into()))),
                Poll::Ready(None) => this.ended = true,
                Poll::Pending if this.poll_idle_timeout(context) => {
                    let late = Status::deadline_exceeded("the rest of the request has not arrived");
                    return Poll::Ready(Some(Err(late.into())));
                }
                Poll::Pending => return Poll::Pending,
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        let is_held_back = self.collected.is_some() || self.preparing.is_some();
        !is_held_back && self.buffered.is_empty() && self.body.is_end_stream()
    }
}

/// Puts the body of a call under the quota. Its reader finds the [`AdmissionSlot`] in the call's
/// extensions.
pub(crate) fn admit_call<B>(
    mut request: Request<B>,
    quota: RequestQuota,
    connection: Arc<RequestShare>,
    batched: bool,
) -> Request<AdmissionBody<B>> {
    let gzip = request.headers().get("grpc-encoding").is_some_and(|name| name == "gzip");
    let call = Call {
        quota,
        connection,
        slot: AdmissionSlot::default(),
        batched,
        gzip,
        request: schema::method(request.uri().path()).map(|method| method.request),
        max_wait: if batched { BATCH_ADMISSION_TIMEOUT } else { unary_max_wait(request.headers()) },
    };
    request.extensions_mut().insert(call.slot.clone());
    request.map(|body| AdmissionBody::new(body, call))
}

/// Half of the time that a client gives its call, so that the refusal comes in time.
fn unary_max_wait(headers: &HeaderMap) -> Duration {
    let timeout = timeout_of(headers);
    timeout.map_or(UNARY_ADMISSION_TIMEOUT, |timeout| UNARY_ADMISSION_TIMEOUT.min(timeout / 2))
}

/// The time that a client gives its call.
pub(crate) fn timeout_of(headers: &HeaderMap) -> Option<Duration> {
    deadline(headers.get("grpc-timeout")?.to_str().ok()?)
}

/// A deadline as gRPC writes it: up to eight digits, and a letter for their unit.
fn deadline(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let number: u32 = digits.parse().ok()?;
    let unit = match unit {
        "H" => Duration::from_secs(3_600),
        "M" => Duration::from_secs(60),
        "S" => Duration::from_secs(1),
        "m" => Duration::from_millis(1),
        "u" => Duration::from_micros(1),
        "n" => Duration::from_nanos(1),
        _ => return None,
    };
    unit.checked_mul(number)
}
