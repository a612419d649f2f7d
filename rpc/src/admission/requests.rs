//! Room for large requests, from before they are read until they are answered.
//!
//! gRPC reads a message as a whole before anything else sees it. Two thousand clients that write a
//! megabyte each would bring two gigabytes into memory, which no budget behind the socket knows of.
//! So the body of each call is watched as it comes in. Where a message begins that is larger than
//! [`SMALL_REQUEST_BYTES`], nothing more of the body is read until there is room for that message.
//! HTTP/2 then makes the client wait. The room is free again when the requests in the message are
//! answered.
//!
//! A unary call waits for at most [`UNARY_ADMISSION_TIMEOUT`], and for half of its deadline. Then its message is
//! read without being kept, and the client is told that the store is busy, as clients of the protocol
//! understand it. A batch cannot be answered so, because the ids of its requests are inside of it. It
//! waits for [`BATCH_ADMISSION_TIMEOUT`], and then its stream ends. A write that came when its client has long
//! sent it again could undo a later one. What the client had sent behind it has waited, too, and has so
//! much less time.
//!
//! What a client sends and nobody reads lies in the buffers of its connection, and takes away from what
//! its other calls may send. So few messages of one connection wait, and not too many of all.
//!
//! What is not answered within [`RESPONSE_TIMEOUT`], because its region has lost its majority, gives its
//! room back, and its client is told that the outcome is not known. A client that does not read its
//! answers holds up its stream, and with it the messages there: their room lasts for twice that time, and
//! then the connection is closed.
//!
//! A message that is compressed with gzip is decompressed here, because gRPC would do so without room. It
//! first gets room for its own length, and when it has arrived, for the length of its content.

mod gzip;
mod permits;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::convert::Infallible;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::http::{HeaderMap, Request, Response};
use bytes::{Buf, Bytes, BytesMut};
use http_body::{Body as HttpBody, Frame};
use parking_lot::Mutex;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{Instant, Sleep, sleep};
use tonic::Status;
use tonic::server::NamedService;
use tower::Service;

use crate::server::connections::Connection;
use crate::server::{BATCH_COMMANDS_PATH, MAX_MESSAGE_BYTES, STREAM_WINDOW_BYTES};

pub use permits::{
    DEFAULT_REQUEST_QUOTA_BYTES, MAX_WAITING_PER_CONNECTION, MESSAGE_IDLE_TIMEOUT,
    MIN_REQUEST_QUOTA_BYTES, RESPONSE_TIMEOUT, RequestQuota,
};
use permits::{Place, Waiting};
pub(crate) use permits::{RequestShare, Taken};

/// A message up to this size takes no room.
pub const SMALL_REQUEST_BYTES: usize = 8 << 10;

/// How long a unary call waits for room before its client is told that the store is busy.
pub const UNARY_ADMISSION_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a batch waits. Clients wait for twice as long for what is in it.
pub const BATCH_ADMISSION_TIMEOUT: Duration = Duration::from_secs(15);

/// A larger message is decompressed on a blocking thread, so that it holds up no other calls.
const MAX_INLINE_GZIP_BYTES: usize = 256 << 10;

/// Why a request that found no room was not read.
pub(crate) const NO_ROOM: &str = "the store has no room for more large requests";

/// What comes before a message of gRPC: whether it is compressed, and its length in four bytes.
const HEAD_BYTES: usize = 5;

const EMPTY_MESSAGE: &[u8] = &[0; HEAD_BYTES];

/// What became of a message that was read.
#[derive(Clone, Debug, Default)]
pub(crate) enum Admitted {
    /// It is small.
    #[default]
    Small,
    /// It takes room, until the last clone of this is dropped.
    Large(Arc<Taken>),
    /// There was no room, and there is an empty message in its place.
    Refused,
}

impl Admitted {
    fn of(taken: Option<Taken>) -> Self {
        taken.map_or(Admitted::Small, |taken| Admitted::Large(Arc::new(taken)))
    }
}

/// Tells the reader of a call what became of its last message. A large batch is here, and an empty one
/// is in its place: the reader's own buffer would keep its memory for as long as the stream is open.
#[derive(Clone, Debug, Default)]
pub(crate) struct Intake(Arc<Mutex<(Admitted, Bytes)>>);

impl Intake {
    /// To be called after each message, and before the next is read.
    pub fn take(&self) -> (Admitted, Bytes) {
        std::mem::take(&mut self.0.lock())
    }
}

/// What is known of a call before its body is read.
struct Call {
    room: RequestQuota,
    connection: Arc<RequestShare>,
    intake: Intake,
    /// Whether the messages are batches, of which there may be any number.
    batched: bool,
    /// Whether messages that are flagged as compressed are gzip. Otherwise the reader refuses them.
    gzip: bool,
    /// How long a message may wait.
    patience: Duration,
}

/// A large batch or a compressed message that comes in.
struct Collected {
    /// `None` for a small one.
    taken: Option<Taken>,
    bytes: BytesMut,
    is_compressed: bool,
}

/// A decompressed message with its head, and its room if it is large.
type Decompressed = Result<(Bytes, Option<Taken>), Status>;

/// The body of a call, of which no large message is read without room.
pub struct Watched<B> {
    body: B,
    call: Call,
    /// Bytes that have come since the call began.
    come: u64,
    /// Of these, what is not passed on yet.
    ahead: Bytes,
    /// Bytes of the present message that are not passed on yet.
    missing: usize,
    /// Bytes of a refused message that are still to come.
    refused: usize,
    waiting: Option<(Instant, Waiting)>,
    /// How long earlier messages have waited, and where the bytes end that the client could send
    /// meanwhile. Those that still matter, which are few: only large messages wait.
    waited: VecDeque<(u64, Duration)>,
    collected: Option<Collected>,
    decompressing: Option<JoinHandle<Decompressed>>,
    /// Runs out when nothing has come for too long, while a message has room.
    silence: Option<Pin<Box<Sleep>>>,
    heard: Instant,
    /// A large or compressed one, of a unary call.
    has_message: bool,
    ended: bool,
}

impl<B> Watched<B> {
    fn new(body: B, call: Call) -> Self {
        Watched {
            body,
            call,
            come: 0,
            ahead: Bytes::new(),
            missing: 0,
            refused: 0,
            waiting: None,
            waited: VecDeque::new(),
            collected: None,
            decompressing: None,
            silence: None,
            heard: Instant::now(),
            has_message: false,
            ended: false,
        }
    }

    /// How many of the bytes that came may be passed on without room for more.
    fn free(&mut self) -> usize {
        let mut free = 0;
        loop {
            let come = self.missing.min(self.ahead.len() - free);
            free += come;
            self.missing -= come;
            match self.next_length(free) {
                Some(length) if self.missing == 0 && !needs_room(length) && !self.is_gzip(free) => {
                    free += HEAD_BYTES;
                    self.missing = length;
                }
                _ => return free,
            }
        }
    }

    /// The length of the message that begins at this place, if its head has come.
    fn next_length(&self, at: usize) -> Option<usize> {
        let [_, length @ ..] = self.ahead.get(at..)?.first_chunk::<HEAD_BYTES>()?;
        Some(u32::from_be_bytes(*length) as usize)
    }

    /// Whether a message begins at this place that is to be decompressed.
    fn is_gzip(&self, at: usize) -> bool {
        self.call.gzip
            && self.next_length(at).is_some_and(|length| length <= MAX_MESSAGE_BYTES)
            && self.ahead[at] == 1
    }

    /// Room for the present message, of which `collected` bytes are read; `None` where there is none in
    /// time.
    fn place(
        &mut self,
        context: &mut Context<'_>,
        length: usize,
        collected: usize,
    ) -> Poll<Option<Taken>> {
        if self.waiting.is_none() {
            let begins_at = self.come - (self.ahead.len() + collected) as u64;
            while self.waited.pop_front_if(|(sent, _)| *sent <= begins_at).is_some() {}
            let waited = self.waited.iter().map(|(_, waited)| *waited).sum();
            let is_compressed = collected == 0 && self.is_gzip(0);
            let Call { room, connection, patience, .. } = &self.call;
            match room.take(connection, length, is_compressed, patience.saturating_sub(waited)) {
                Some(Place::Taken(taken)) => return Poll::Ready(Some(taken)),
                Some(Place::Waiting(waiting)) => self.waiting = Some((Instant::now(), waiting)),
                None => return Poll::Ready(None),
            }
        }
        let Some((since, waiting)) = &mut self.waiting else { return Poll::Ready(None) };
        let taken = ready!(Pin::new(&mut waiting.0).poll(context));
        self.waited.push_back((self.come + u64::from(STREAM_WINDOW_BYTES), since.elapsed()));
        self.waiting = None;
        Poll::Ready(taken.ok().flatten())
    }

    /// Lets the large or compressed message in that begins what came, if it has the room that it needs.
    /// Returns what is to be passed on in place of its head.
    fn admit(&mut self, length: usize, taken: Option<Taken>) -> Result<Bytes, Status> {
        let is_compressed = self.is_gzip(0);
        let head = self.ahead.split_to(HEAD_BYTES);
        if !self.call.batched && std::mem::replace(&mut self.has_message, true) {
            return Err(Status::invalid_argument("a call that takes one request has several"));
        }
        if needs_room(length) {
            if taken.is_none() {
                self.refused = length;
                return self.refuse();
            }
            self.heard = Instant::now();
            self.silence = Some(Box::pin(sleep(MESSAGE_IDLE_TIMEOUT)));
        }
        self.missing = length;
        if !self.call.batched && !is_compressed {
            self.call.intake.0.lock().0 = Admitted::of(taken);
            return Ok(head);
        }
        // The reader never sees this head, so it cannot refuse the flag.
        if head[0] != 0 && !is_compressed {
            return Err(Status::internal(
                "a request is compressed, but its call names no encoding",
            ));
        }
        let bytes = BytesMut::with_capacity(length);
        self.collected = Some(Collected { taken, bytes, is_compressed });
        Ok(Bytes::new())
    }

    /// Returns what is passed on in place of a message that found no room.
    fn refuse(&mut self) -> Result<Bytes, Status> {
        metrics::counter!("esker_store_busy_total").increment(1);
        if self.call.batched {
            return Err(Status::unavailable(NO_ROOM));
        }
        self.call.intake.0.lock().0 = Admitted::Refused;
        Ok(EMPTY_MESSAGE.into())
    }

    /// Takes in what came of the message that is collected. When all of it is here, returns what is passed
    /// on in its place, which is nothing while it is being decompressed.
    fn collect(&mut self, context: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Status>> {
        let Some(collected) = &mut self.collected else { return Poll::Ready(Ok(None)) };
        let come = self.missing.min(self.ahead.len());
        collected.bytes.extend_from_slice(&self.ahead[..come]);
        self.ahead.advance(come);
        self.missing -= come;
        if self.missing > 0 {
            return Poll::Ready(Ok(None));
        }
        self.silence = None;
        let arrived = collected.bytes.len();
        let held = if collected.taken.is_some() { arrived } else { 0 };
        let length = if collected.is_compressed {
            gzip::declared_length(&collected.bytes)?
        } else {
            arrived
        };
        let grows = needs_room(length) && length > held;
        let growth = if grows { ready!(self.place(context, length - held, arrived)) } else { None };
        let Collected { taken, bytes, is_compressed } =
            self.collected.take().expect("a message is collected");
        if !is_compressed {
            *self.call.intake.0.lock() = (Admitted::of(taken), bytes.freeze());
            return Poll::Ready(Ok(Some(EMPTY_MESSAGE.into())));
        }
        if grows && growth.is_none() {
            return Poll::Ready(self.refuse().map(Some));
        }
        let taken = match taken {
            Some(taken) => Some(taken.grown(growth)),
            None => growth,
        };
        // The room goes with the work, which goes on if the call is cancelled.
        let decompress = move || -> Decompressed { Ok((gzip::decompress(&bytes)?, taken)) };
        if length.max(arrived) <= MAX_INLINE_GZIP_BYTES {
            return Poll::Ready(self.pass_on(decompress()).map(Some));
        }
        self.decompressing = Some(spawn_blocking(decompress));
        Poll::Ready(Ok(Some(Bytes::new())))
    }

    /// Returns what is passed on for a decompressed message: the same as if it had come uncompressed.
    fn pass_on(&mut self, decompressed: Decompressed) -> Result<Bytes, Status> {
        let (message, taken) = decompressed?;
        if self.call.batched && taken.is_some() {
            *self.call.intake.0.lock() = (Admitted::of(taken), message.slice(HEAD_BYTES..));
            return Ok(EMPTY_MESSAGE.into());
        }
        self.call.intake.0.lock().0 = Admitted::of(taken);
        Ok(message)
    }

    /// Something came.
    fn hear(&mut self, data: Bytes) {
        self.come += data.len() as u64;
        if self.silence.is_some() {
            self.heard = Instant::now();
        }
        self.ahead = match self.ahead.is_empty() {
            true => data,
            // After a head that came in parts.
            false => {
                let mut both = BytesMut::from(&self.ahead[..]);
                both.extend_from_slice(&data);
                both.freeze()
            }
        };
    }

    /// Whether the client has sent nothing for too long, while it has room.
    fn is_silent(&mut self, context: &mut Context<'_>) -> bool {
        let until = self.heard + MESSAGE_IDLE_TIMEOUT;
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

/// What is larger than any message may be is refused by whoever reads its head.
fn needs_room(length: usize) -> bool {
    (SMALL_REQUEST_BYTES + 1..=MAX_MESSAGE_BYTES).contains(&length)
}

type Error = Box<dyn std::error::Error + Send + Sync>;

impl<B> HttpBody for Watched<B>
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
            if let Some(decompressing) = &mut this.decompressing {
                let done = ready!(Pin::new(decompressing).poll(context));
                this.decompressing = None;
                let done = done.unwrap_or_else(|error| Err(Status::internal(error.to_string())));
                return data(this.pass_on(done)?);
            }
            if this.collected.is_some() {
                match ready!(this.collect(context))? {
                    Some(instead) if instead.is_empty() => continue,
                    Some(instead) => return data(instead),
                    None => {}
                }
            } else {
                let refused = this.refused.min(this.ahead.len());
                this.ahead.advance(refused);
                this.refused -= refused;
                let free = this.free();
                if free > 0 {
                    return data(this.ahead.split_to(free));
                }
                if this.missing == 0
                    && let Some(length) = this.next_length(0)
                {
                    let taken = if needs_room(length) {
                        ready!(this.place(context, length, 0))
                    } else {
                        None
                    };
                    match this.admit(length, taken) {
                        Ok(head) if head.is_empty() => continue,
                        Ok(head) => return data(head),
                        Err(status) => return Poll::Ready(Some(Err(status.into()))),
                    }
                }
            }
            if this.ended {
                // A head that is cut off, for the reader to complain of.
                let rest = std::mem::take(&mut this.ahead);
                return Poll::Ready((!rest.is_empty()).then(|| Ok(Frame::data(rest))));
            }
            match Pin::new(&mut this.body).poll_frame(context) {
                Poll::Ready(Some(Ok(frame))) => match frame.into_data() {
                    Ok(data) => this.hear(data),
                    Err(other) => return Poll::Ready(Some(Ok(other))),
                },
                Poll::Ready(Some(Err(error))) => return Poll::Ready(Some(Err(error.into()))),
                Poll::Ready(None) => this.ended = true,
                Poll::Pending if this.is_silent(context) => {
                    let late = Status::deadline_exceeded("the rest of the request does not come");
                    return Poll::Ready(Some(Err(late.into())));
                }
                Poll::Pending => return Poll::Pending,
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        let is_held_back = self.collected.is_some() || self.decompressing.is_some();
        !is_held_back && self.ahead.is_empty() && self.body.is_end_stream()
    }
}

/// A service that reads no large message without room.
#[derive(Clone, Debug)]
pub struct Bounded<S> {
    service: S,
    room: RequestQuota,
}

impl<S> Bounded<S> {
    pub(crate) fn new(service: S, room: RequestQuota) -> Self {
        Bounded { service, room }
    }
}

impl<S: NamedService> NamedService for Bounded<S> {
    const NAME: &'static str = S::NAME;
}

impl<S, B> Service<Request<B>> for Bounded<S>
where
    S: Service<Request<Watched<B>>, Response = Response<tonic::body::Body>, Error = Infallible>,
{
    type Response = S::Response;
    type Error = Infallible;
    type Future = S::Future;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.service.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<B>) -> Self::Future {
        let connection = request.extensions().get::<Arc<Connection>>();
        let batched = request.uri().path() == BATCH_COMMANDS_PATH;
        let call = Call {
            room: self.room.clone(),
            connection: connection
                .map(|connection| Arc::clone(&connection.requests))
                .unwrap_or_default(),
            intake: Intake::default(),
            batched,
            gzip: request.headers().get("grpc-encoding").is_some_and(|name| name == "gzip"),
            patience: if batched { BATCH_ADMISSION_TIMEOUT } else { patience(request.headers()) },
        };
        request.extensions_mut().insert(call.intake.clone());
        self.service.call(request.map(|body| Watched::new(body, call)))
    }
}

/// Half of the time that a client gives its call, so that the refusal comes in time.
fn patience(headers: &HeaderMap) -> Duration {
    let deadline = headers.get("grpc-timeout").and_then(|value| deadline(value.to_str().ok()?));
    deadline.map_or(UNARY_ADMISSION_TIMEOUT, |deadline| UNARY_ADMISSION_TIMEOUT.min(deadline / 2))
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
