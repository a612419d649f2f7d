//! The bound on the elements of a request, which is checked as its bytes arrive.
//!
//! Two bytes on the wire can be an element of a repeated field, which takes dozens or hundreds of bytes
//! when it is decoded. So a message within the limit on its size could still take gigabytes. A counter
//! follows the message's schema, counts those elements at every depth, and refuses the message as soon
//! as there are too many. It allocates nothing for them, skips keys and values unread, and skips small
//! messages whole. It also estimates the memory of the elements, for the quota of
//! [decoded](super::decoded) requests.

mod gzip;

use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

use axum::body::Body;
use axum::http::Request;
use bytes::Bytes;
use esker_common::quota::AsyncPermit;
use futures_util::future::BoxFuture;
use http_body::{Body as HttpBody, Frame};
use tonic::Status;

use super::decoded::{DecodeQuota, SMALL_DECODED_BYTES};
use super::requests::{REQUEST_QUOTA_EXHAUSTED, SMALL_REQUEST_BYTES, UNARY_ADMISSION_TIMEOUT};
use crate::limits::MAX_MESSAGE_BYTES;
use crate::schema::{self, Kind, MessageType};

use gzip::GzipCounter;

/// The most elements in one message, where eight bytes of packed numbers count as one element. It also
/// bounds the count of packed numbers.
pub const MAX_ELEMENTS: u64 = 2 << 20;

/// This many elements may be of any size. Beyond that, they must average [`MIN_AVERAGE_ELEMENT_BYTES`].
const MAX_TINY_ELEMENTS: u64 = 64 << 10;

/// The encoded size of a two-byte key.
const MIN_AVERAGE_ELEMENT_BYTES: u64 = 4;

/// A compressed message whose content is at most this long cannot have too many elements.
const MAX_UNCOUNTED_CONTENT_BYTES: u64 = 2 * MAX_TINY_ELEMENTS;

/// The memory of a decoded key or value besides its bytes. An inner message counts this much for each
/// of its fields.
const FIELD_BYTES: usize = size_of::<Bytes>();

/// What a store may add to an element while it serves the request: a copy of its key, and the encoded form.
const WORKING_BYTES: usize = 3 * FIELD_BYTES;

/// The deepest nesting of messages, which is also the decoder's limit.
const MAX_DEPTH: usize = 100;

/// The item that the counter expects next.
#[derive(Clone, Copy, Debug)]
enum Next {
    /// The five-byte head of a message, of which this many bytes have arrived.
    Head(u32),
    /// A varint: the number and wire type of a field.
    Key,
    /// A varint that is a value.
    Value,
    /// A varint: the length of the field with this number.
    Length(u64),
}

/// Counts the elements of each message of a gRPC body.
#[derive(Debug)]
pub(crate) struct Counter {
    request: MessageType,
    next: Next,
    /// The received part of the head or varint, and the number of a varint's bits received so far.
    partial: u64,
    shift: u32,
    /// The bytes to skip before `next`.
    skip: u64,
    /// Bytes since the head of the present message.
    position: u64,
    /// The messages that have begun, outermost first, each with the position of its end.
    open: Vec<(MessageType, u64)>,
    elements: u64,
    /// Whether the skipped bytes are packed numbers, and how many such numbers the current message has
    /// had.
    skips_numbers: bool,
    numbers: u64,
    /// The estimated decoded size of the elements of all messages so far.
    decoded_bytes: usize,
    /// Whether compressed messages are counted, as gzip. Otherwise they are skipped.
    counts_gzip: bool,
    /// Receives the skipped bytes if they are a gzip message.
    gzip: Option<Box<GzipCounter>>,
}

fn malformed() -> Status {
    Status::internal("the request is not a valid protobuf message")
}

impl Counter {
    /// Counts a whole message, including its head. Returns the estimated decoded size of its elements.
    pub fn decoded_bytes(request: MessageType, message: &[u8]) -> Result<usize, Status> {
        let mut counter = Counter::new(request);
        counter.feed(message).map(|()| counter.decoded_bytes)
    }

    /// Whether the bytes so far end with a whole message.
    fn is_between_messages(&self) -> bool {
        self.skip == 0 && self.open.first().is_none_or(|(_, end)| *end == self.position)
    }

    pub fn new(request: MessageType) -> Counter {
        Counter {
            request,
            next: Next::Head(0),
            partial: 0,
            shift: 0,
            skip: 0,
            position: 0,
            open: Vec::new(),
            elements: 0,
            skips_numbers: false,
            numbers: 0,
            decoded_bytes: 0,
            counts_gzip: false,
            gzip: None,
        }
    }

    /// Consumes the next bytes of the body.
    pub fn feed(&mut self, mut bytes: &[u8]) -> Result<(), Status> {
        loop {
            let skipped = self.skip.min(bytes.len() as u64);
            self.skip -= skipped;
            self.position += skipped;
            if self.skips_numbers {
                self.skips_numbers = self.skip > 0;
                self.count_numbers(&bytes[..skipped as usize])?;
            }
            if let Some(gzip) = &mut self.gzip {
                gzip.feed(&bytes[..skipped as usize])?;
                if self.skip == 0 {
                    self.decoded_bytes += gzip.decoded_bytes();
                    self.gzip = None;
                }
            }
            let Some((&byte, later)) = bytes[skipped as usize..].split_first() else {
                return Ok(());
            };
            bytes = later;
            if matches!(self.next, Next::Key) && self.shift == 0 {
                while self.open.pop_if(|(_, end)| *end == self.position).is_some() {}
                if self.open.is_empty() {
                    self.next = Next::Head(0);
                }
            }
            self.position += 1;
            match self.next {
                Next::Head(received) => self.on_head_byte(received, byte),
                _ if self.shift >= u64::BITS => return Err(malformed()),
                _ => {
                    self.partial |= u64::from(byte & 0x7F) << self.shift;
                    self.shift += 7;
                    if byte < 0x80 {
                        self.shift = 0;
                        let varint = std::mem::take(&mut self.partial);
                        self.on_varint(varint)?;
                    }
                }
            }
        }
    }

    fn on_head_byte(&mut self, received: u32, byte: u8) {
        self.partial = self.partial << 8 | u64::from(byte);
        if received < 4 {
            self.next = Next::Head(received + 1);
            return;
        }
        let head = std::mem::take(&mut self.partial);
        let (is_compressed, length) = (head >> 32 != 0, head & u64::from(u32::MAX));
        (self.position, self.elements, self.numbers) = (0, 0, 0);
        // An overlong message is skipped too: the gRPC decoder refuses it, and reports its size.
        if is_compressed
            || length <= SMALL_REQUEST_BYTES as u64
            || length > MAX_MESSAGE_BYTES as u64
        {
            (self.next, self.skip) = (Next::Head(0), length);
            if is_compressed && self.counts_gzip {
                self.gzip = GzipCounter::new(self.request, length);
            }
        } else {
            self.begin_message(length);
        }
    }

    fn begin_message(&mut self, length: u64) {
        self.open.push((self.request, length));
        self.next = Next::Key;
    }

    fn on_varint(&mut self, varint: u64) -> Result<(), Status> {
        let &(message, end) = self.open.last().expect("a varint is inside a message");
        let left = end.checked_sub(self.position).ok_or_else(malformed)?;
        match std::mem::replace(&mut self.next, Next::Key) {
            Next::Key if varint & 7 == 2 => self.next = Next::Length(varint >> 3),
            Next::Key => {
                match varint & 7 {
                    0 => self.next = Next::Value,
                    1 => self.skip = 8,
                    5 => self.skip = 4,
                    // No schema has groups.
                    _ => return Err(malformed()),
                }
                if message.field(varint >> 3).is_some_and(|it| it.is_repeated) {
                    self.count(1, size_of::<u64>())?;
                }
            }
            Next::Length(number) => {
                let field = message.field(number);
                match field.map(|field| field.kind) {
                    _ if varint > left || self.open.len() > MAX_DEPTH => return Err(malformed()),
                    Some(Kind::Message(inner)) => self.open.push((inner, self.position + varint)),
                    _ => self.skip = varint,
                }
                match field.filter(|field| field.is_repeated).map(|field| field.kind) {
                    // Each byte may be a number.
                    Some(Kind::Bool | Kind::Number) => {
                        self.skips_numbers = true;
                        self.count(varint.div_ceil(8), size_of::<[u64; 8]>())?;
                    }
                    Some(Kind::Message(inner)) => {
                        self.count(1, inner.field_count() * FIELD_BYTES + WORKING_BYTES)?
                    }
                    Some(Kind::Bytes | Kind::String) => {
                        self.count(1, FIELD_BYTES + WORKING_BYTES)?
                    }
                    None => {}
                }
            }
            Next::Value | Next::Head(_) => {}
        }
        if self.skip > left { Err(malformed()) } else { Ok(()) }
    }

    fn count_numbers(&mut self, packed: &[u8]) -> Result<(), Status> {
        // Each number ends with a byte below 128.
        self.numbers += packed.iter().filter(|byte| **byte < 0x80).count() as u64;
        if self.numbers <= MAX_ELEMENTS {
            return Ok(());
        }
        Err(Status::invalid_argument(format!(
            "a request has more than {MAX_ELEMENTS} numbers; send fewer in one request"
        )))
    }

    fn count(&mut self, elements: u64, bytes_each: usize) -> Result<(), Status> {
        self.elements += elements;
        self.decoded_bytes = self.decoded_bytes.saturating_add(elements as usize * bytes_each);
        let by_size = MAX_TINY_ELEMENTS + (self.position + self.skip) / MIN_AVERAGE_ELEMENT_BYTES;
        if self.elements <= by_size.min(MAX_ELEMENTS) {
            return Ok(());
        }
        Err(Status::invalid_argument(format!(
            "a request has too many elements: {} in its first {} bytes; send fewer in one request",
            self.elements,
            self.position + self.skip
        )))
    }
}

/// The slot in which a call keeps the permit of its decoded request.
pub(crate) type PermitSlot = Arc<OnceLock<AsyncPermit>>;

/// Applies the element bound to the body of a gRPC call, and to a unary call also the decode quota. The
/// caller keeps the slot until the call has its response. Other requests are returned unchanged.
pub(crate) fn bounded(
    request: Request<Body>,
    quota: &DecodeQuota,
) -> (Request<Body>, Option<PermitSlot>) {
    // Messages to a store are counted by request admission instead, once they have their permits.
    let path = Some(request.uri().path()).filter(|path| !path.starts_with("/tikvpb.Tikv/"));
    let Some(method) = path.and_then(schema::method) else { return (request, None) };
    let mut counter = Counter::new(method.request);
    counter.counts_gzip = request.headers().get("grpc-encoding").is_some_and(|name| name == "gzip");
    // A stream needs no permit: it decodes one message at a time, and nothing signals when that message
    // has been served.
    let slot = (!method.is_streaming).then(PermitSlot::default);
    let charge = slot.clone().map(|slot| (quota.clone(), slot));
    (request.map(|body| Body::new(Bounded { body, counter, charge, held: None })), slot)
}

struct Bounded {
    body: Body,
    counter: Counter,
    /// Taken when a message needs a permit.
    charge: Option<(DecodeQuota, PermitSlot)>,
    /// Yields the last part of that message once its permit is granted.
    held: Option<BoxFuture<'static, Result<Frame<Bytes>, Status>>>,
}

impl Bounded {
    /// Fails the body. Later bytes are withheld, because they would complete the message.
    fn refuse(&mut self, status: Status) -> axum::Error {
        self.body = Body::empty();
        axum::Error::new(status)
    }
}

impl HttpBody for Bounded {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        if let Some(held) = &mut self.held {
            let frame = ready!(held.as_mut().poll(context));
            self.held = None;
            return Poll::Ready(Some(frame.map_err(|status| self.refuse(status))));
        }
        let frame = match ready!(Pin::new(&mut self.body).poll_frame(context)) {
            Some(Ok(frame)) => frame,
            other => return Poll::Ready(other),
        };
        if let Some(data) = frame.data_ref() {
            self.counter.feed(data).map_err(|status| self.refuse(status))?;
        }
        let bytes = self.counter.decoded_bytes;
        let needs_permit = bytes > SMALL_DECODED_BYTES && self.counter.is_between_messages();
        let Some((quota, slot)) = self.charge.take_if(|_| needs_permit) else {
            return Poll::Ready(Some(Ok(frame)));
        };
        self.held = Some(Box::pin(async move {
            let permit = quota.acquire(bytes, UNARY_ADMISSION_TIMEOUT).await;
            let _ = slot.set(permit.ok_or_else(|| Status::unavailable(REQUEST_QUOTA_EXHAUSTED))?);
            Ok(frame)
        }));
        self.poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.held.is_none() && self.body.is_end_stream()
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use flate2::Compression;
    use flate2::write::GzEncoder;
    use proptest::prelude::*;
    use prost::Message;
    use prost::encoding::bytes::encode as encode_bytes;
    use tonic::Code;

    use super::*;
    use crate::proto::kvrpcpb::{Context, Mutation, PrewriteRequest};

    fn framed(message: &[u8]) -> Vec<u8> {
        [&[0], &(message.len() as u32).to_be_bytes()[..], message].concat()
    }

    fn field(number: u32, content: Vec<u8>) -> Vec<u8> {
        let mut encoded = Vec::new();
        encode_bytes(number, &content, &mut encoded);
        encoded
    }

    fn counter_of(path: &str) -> Counter {
        Counter::new(schema::method(path).expect("a method").request)
    }

    #[tokio::test(start_paused = true)]
    async fn a_call_with_many_elements_is_decoded_only_after_an_earlier_one_has_its_response() {
        let quota = DecodeQuota::new(4 << 20);
        let call = |regions| {
            let body = Body::from(framed(&field(2, vec![8, 1]).repeat(regions)));
            let request = Request::post("/pdpb.PD/ReportBatchSplit").body(body).unwrap();
            let (request, slot) = bounded(request, &quota);
            async { (axum::body::to_bytes(request.into_body(), usize::MAX).await.is_ok(), slot) }
        };
        let (is_read, first) = call(60_000).await;
        assert!(is_read);
        assert!(!call(60_000).await.0, "the first has the quota to itself");
        assert!(call(3_000).await.0, "an ordinary batch does not wait for it");
        drop(first);
        assert!(call(60_000).await.0);
    }

    fn feed(method: &str, body: &[u8], chunk: usize) -> Result<Counter, Status> {
        let mut counter = counter_of(method);
        body.chunks(chunk).try_for_each(|chunk| counter.feed(chunk)).map(|()| counter)
    }

    #[test]
    fn too_many_empty_elements_are_refused_early_at_any_depth() {
        let empty = |number| field(number, Vec::new()).repeat(1 << 20);
        let floods = [
            ("/tikvpb.Tikv/BatchCommands", empty(1)),
            ("/tikvpb.Tikv/BatchCommands", field(1, field(3, empty(2)))),
            ("/tikvpb.Tikv/RawBatchGet", empty(2)),
            ("/tikvpb.Tikv/KvGet", field(1, [13 << 3, 0].repeat(1 << 20))),
            ("/pdpb.PD/ReportBatchSplit", field(2, empty(5))),
        ];
        for (method, message) in floods {
            let status = feed(method, &framed(&message)[..300_000], 4096).expect_err(method);
            assert_eq!(status.code(), Code::InvalidArgument, "{method}: {status}");
        }
    }

    #[test]
    fn the_content_of_each_gzip_message_is_counted_and_bounded() {
        let compressed = |message: Vec<u8>| {
            let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
            encoder.write_all(&message).unwrap();
            let mut framed = framed(&encoder.finish().unwrap());
            framed[0] = 1;
            framed
        };
        let regions = |count| compressed(field(2, Vec::new()).repeat(count));
        let padded = |bytes| compressed(field(99, vec![0; bytes]));
        let bodies = [
            ([regions(60_000), regions(60_000), padded(4_000_000)].concat(), None),
            ([regions(60_000), regions(140_000)].concat(), Some(Code::InvalidArgument)),
            (padded(5_000_000), Some(Code::ResourceExhausted)),
        ];
        for (body, refusal) in bodies {
            for chunk in [1, 100, usize::MAX] {
                let mut counter = counter_of("/pdpb.PD/ReportBatchSplit");
                counter.counts_gzip = true;
                let fed = body.chunks(chunk).try_for_each(|chunk| counter.feed(chunk));
                assert_eq!(fed.err().map(|status| status.code()), refusal, "chunks of {chunk}");
            }
        }
    }

    #[test]
    fn too_many_packed_numbers_are_refused_by_their_length() {
        let message = framed(&field(2, vec![0; 20_000_000]));
        assert!(feed("/tikvpb.Tikv/BatchCommands", &message[..16], 16).is_err());
    }

    #[test]
    fn packed_numbers_of_one_byte_are_bounded_like_other_elements() {
        let resolved_locks = |count| framed(&field(1, field(13, vec![1; count])));
        let limit = MAX_ELEMENTS as usize;
        assert!(feed("/tikvpb.Tikv/KvGet", &resolved_locks(limit).repeat(2), 4096).is_ok());
        assert!(feed("/tikvpb.Tikv/KvGet", &resolved_locks(limit + 1), 4096).is_err());
    }

    #[test]
    fn a_value_that_looks_like_elements_is_not_counted() {
        let put = field(3, field(1, Vec::new()).repeat(1 << 20));
        assert_eq!(feed("/tikvpb.Tikv/RawPut", &framed(&put), 4096).unwrap().elements, 0);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn valid_messages_pass_in_any_chunks_and_are_counted_exactly(
            count in 1..2000usize, chunk in 1..5000usize,
        ) {
            let value = Bytes::from(vec![0x0A; 200_000 / count]);
            let mutation = Mutation { op: 1, key: "k".into(), value, ..Mutation::default() };
            let request = PrewriteRequest {
                context: Some(Context { region_id: u64::MAX, ..Context::default() }),
                mutations: vec![mutation; count],
                secondaries: vec![Bytes::new(); 3],
                ..PrewriteRequest::default()
            };
            let large = framed(&request.encode_to_vec());
            let body = [&large[..], &framed(&[]), &framed(&[0xFF; 9]), &large[..]].concat();
            let counter = feed("/tikvpb.Tikv/KvPrewrite", &body, chunk).unwrap();
            prop_assert_eq!(counter.elements, count as u64 + 3);
        }

        #[test]
        fn no_bytes_cause_a_panic(
            pattern in prop::collection::vec(prop::sample::select(
                vec![0, 1, 2, 8, 9, 0x0A, 0x0D, 0x12, 0x1A, 0x7F, 0x80, 0xFF]), 1..40),
        ) {
            let message = framed(&pattern.repeat(140_000 / pattern.len()));
            let _ = feed("/tikvpb.Tikv/BatchCommands", &message.repeat(2), 1000);
        }
    }
}
