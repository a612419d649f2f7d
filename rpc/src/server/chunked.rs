//! Chunked encoding: response bodies that are encoded chunk by chunk, as the client reads them.
//!
//! tonic encodes a message as a whole. A large response would then exist twice for a moment, and
//! the thread that encodes it would serve nobody for as long. Here the pairs of a response become
//! bytes a few at a time: [`Body`] encodes the next chunk when the last one is in flight. The
//! [`ResponsePermit`] leaves with the last chunk, inside of its bytes, because the buffers of the
//! connection hold chunks that the client has not read.
//!
//! The generated service can only return messages. So a call that responds in chunks returns an
//! empty one, with the body in the response's extensions ([`respond`]), and [`Chunked`] substitutes
//! that body.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::vec::IntoIter;

use axum::http::{HeaderMap, Request, Response};
use bytes::{BufMut, Bytes, BytesMut};
use futures_util::future::Map;
use futures_util::{FutureExt, Stream, StreamExt};
use http_body::{Body as HttpBody, Frame};
use parking_lot::Mutex;
use prost::{Message as Encode, length_delimiter_len};
use tonic::Status;
use tonic::server::NamedService;
use tower::Service;

use crate::admission::responses::ResponsePermit;
use crate::proto::kvrpcpb::KvPair;
use crate::proto::tikvpb::BatchCommandsResponse;
use crate::proto::tikvpb::batch_commands_response::Response as BatchedResponse;

/// A chunk is at most this large, unless a single pair is larger.
pub(crate) const CHUNK_BYTES: usize = 256 << 10;

/// The head of a gRPC message: a compression flag, and the length in four bytes.
const MESSAGE_HEAD_BYTES: usize = 5;

/// The wire's key of the field that holds the pairs, in all replies that have many: field 2, with a
/// length.
const PAIRS_KEY: u8 = 2 << 3 | 2;
/// The key of the responses in a batch: field 1.
const RESPONSES_KEY: u8 = 1 << 3 | 2;

/// One message of a response.
pub(crate) struct Message {
    /// The message's first bytes, until they have been sent.
    head: BytesMut,
    /// The pairs that follow them.
    pairs: IntoIter<KvPair>,
    permits: Vec<ResponsePermit>,
}

/// Appends a message. `encode` would first visit every field, to see whether the buffer can hold it.
fn put(message: &impl Encode, buffer: &mut BytesMut) {
    message.encode_raw(buffer);
}

/// Writes the gRPC head of an uncompressed message of this length.
fn put_head(length: usize, buffer: &mut impl BufMut) {
    buffer.put_u8(0);
    buffer.put_u32(u32::try_from(length).expect("responses are smaller than a message may be"));
}

fn put_length(length: usize, buffer: &mut BytesMut) {
    prost::encode_length_delimiter(length, buffer).expect("a buffer that grows is never full");
}

/// The encoded size of a field whose content has this length.
fn field_bytes(length: usize) -> usize {
    1 + length_delimiter_len(length) + length
}

fn encoded_len(pairs: &[KvPair]) -> usize {
    pairs.iter().map(|pair| field_bytes(pair.encoded_len())).sum()
}

impl Message {
    /// Begins a message of `length` bytes, with space for at least `min_first_bytes` in its first
    /// chunk.
    fn begin(length: usize, min_first_bytes: usize) -> BytesMut {
        let first = length.min(CHUNK_BYTES).max(min_first_bytes);
        let mut head = BytesMut::with_capacity(MESSAGE_HEAD_BYTES + first);
        put_head(length, &mut head);
        head
    }

    /// A message that is encoded all at once. `about` is its approximate size.
    pub(crate) fn whole(message: &impl Encode, about: usize, permits: Vec<ResponsePermit>) -> Self {
        let mut bytes = BytesMut::with_capacity(MESSAGE_HEAD_BYTES + about);
        put_head(0, &mut bytes);
        put(message, &mut bytes);
        // Patch the length in afterwards: computing it first would visit every field once more.
        let length = bytes.len() - MESSAGE_HEAD_BYTES;
        put_head(length, &mut &mut bytes[..MESSAGE_HEAD_BYTES]);
        Message { head: bytes, pairs: Vec::new().into_iter(), permits }
    }

    /// The response to a unary call, given as its `pairs` and the `remainder` without them.
    pub(crate) fn unary(
        remainder: &impl Encode,
        pairs: Vec<KvPair>,
        permit: ResponsePermit,
    ) -> Self {
        let min_first_bytes = remainder.encoded_len();
        let mut head = Message::begin(min_first_bytes + encoded_len(&pairs), min_first_bytes);
        put(remainder, &mut head);
        Message { head, pairs: pairs.into_iter(), permits: vec![permit] }
    }

    /// A batch with one response, given as its `pairs` and a `remainder` that has no field left.
    pub(crate) fn batched(
        id: u64,
        remainder: &BatchedResponse,
        pairs: Vec<KvPair>,
        permit: ResponsePermit,
    ) -> Self {
        // The key of the command, and zero for the length of its reply.
        let mut command = remainder.encode_to_vec();
        assert_eq!(command.pop(), Some(0), "a reply without its pairs has no field");
        let pairs_len = encoded_len(&pairs);
        let response_len = command.len() + length_delimiter_len(pairs_len) + pairs_len;
        let ids = BatchCommandsResponse { request_ids: vec![id], ..Default::default() };
        let length = ids.encoded_len() + field_bytes(response_len);
        let mut head = Message::begin(length, length - pairs_len);
        put(&ids, &mut head);
        head.put_u8(RESPONSES_KEY);
        put_length(response_len, &mut head);
        head.put_slice(&command);
        put_length(pairs_len, &mut head);
        Message { head, pairs: pairs.into_iter(), permits: vec![permit] }
    }

    /// The next bytes to send; `None` after the last.
    pub(crate) fn next_chunk(&mut self) -> Option<Bytes> {
        let mut chunk = std::mem::take(&mut self.head);
        if chunk.is_empty() && self.pairs.len() > 0 {
            chunk.reserve(CHUNK_BYTES);
        }
        while let Some(next) = self.pairs.as_slice().first() {
            let length = next.encoded_len();
            if !chunk.is_empty() && chunk.len() + field_bytes(length) > CHUNK_BYTES {
                break;
            }
            chunk.put_u8(PAIRS_KEY);
            put_length(length, &mut chunk);
            put(next, &mut chunk);
            self.pairs.next();
        }
        if chunk.is_empty() {
            return None;
        }
        let chunk = chunk.freeze();
        if self.pairs.len() > 0 || self.permits.is_empty() {
            return Some(chunk);
        }
        Some(Bytes::from_owner(LastChunk { chunk, _permits: std::mem::take(&mut self.permits) }))
    }
}

/// Bytes that keep the permits of their response until nothing holds them any more.
struct LastChunk {
    chunk: Bytes,
    _permits: Vec<ResponsePermit>,
}

impl AsRef<[u8]> for LastChunk {
    fn as_ref(&self) -> &[u8] {
        &self.chunk
    }
}

/// The body of a response: its messages, and then how the call ended.
struct Body<M> {
    messages: M,
    present: Option<Message>,
    ended: bool,
}

impl<M> HttpBody for Body<M>
where
    M: Stream<Item = Result<Message, Status>> + Unpin,
{
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = &mut *self;
        loop {
            if let Some(chunk) = this.present.as_mut().and_then(Message::next_chunk) {
                return Poll::Ready(Some(Ok(Frame::data(chunk))));
            }
            this.present = None;
            if this.ended {
                return Poll::Ready(None);
            }
            let status = match ready!(this.messages.poll_next_unpin(context)) {
                Some(Ok(message)) => {
                    this.present = Some(message);
                    continue;
                }
                Some(Err(status)) => status,
                None => Status::ok(""),
            };
            this.ended = true;
            let mut trailers = HeaderMap::new();
            let trailers = status.add_header(&mut trailers).map(|()| Frame::trailers(trailers));
            return Poll::Ready(Some(trailers));
        }
    }
}

/// The body that replaces an empty message.
#[derive(Clone)]
struct Replacement(Arc<Mutex<Option<tonic::body::Body>>>);

/// A response that consists of these messages. `empty` is the placeholder that the generated service
/// returns.
pub(crate) fn respond<T>(
    empty: T,
    messages: impl Stream<Item = Result<Message, Status>> + Unpin + Send + 'static,
) -> tonic::Response<T> {
    let body = tonic::body::Body::new(Body { messages, present: None, ended: false });
    let mut response = tonic::Response::new(empty);
    response.extensions_mut().insert(Replacement(Arc::new(Mutex::new(Some(body)))));
    response
}

/// A generated service whose calls may respond in chunks.
#[derive(Clone, Debug)]
pub struct Chunked<S>(pub(crate) S);

impl<S: NamedService> NamedService for Chunked<S> {
    const NAME: &'static str = S::NAME;
}

type Outcome = Result<Response<tonic::body::Body>, Infallible>;

fn replace_body(outcome: Outcome) -> Outcome {
    let Ok(mut response) = outcome;
    let replacement = response.extensions_mut().remove::<Replacement>();
    if let Some(body) = replacement.and_then(|replacement| replacement.0.lock().take()) {
        *response.body_mut() = body;
    }
    Ok(response)
}

impl<S, B> Service<Request<B>> for Chunked<S>
where
    S: Service<Request<B>, Response = Response<tonic::body::Body>, Error = Infallible>,
{
    type Response = S::Response;
    type Error = Infallible;
    type Future = Map<S::Future, fn(Outcome) -> Outcome>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        self.0.call(request).map(replace_body as fn(Outcome) -> Outcome)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::procedures::Reply;
    use crate::proto::kvrpcpb::{RawBatchGetResponse, RawBatchScanResponse, RawScanResponse};

    /// Pairs that make several chunks, the last of them one that is larger than a chunk.
    fn pairs() -> Vec<KvPair> {
        let sizes = (0..5_000).map(|size| size % 300).chain([2 * CHUNK_BYTES]);
        let pair = |(at, size): (usize, usize)| KvPair {
            key: at.to_string().into(),
            value: vec![b'v'; size].into(),
            ..KvPair::default()
        };
        sizes.enumerate().map(pair).collect()
    }

    /// Returns the bytes that are sent for a message, and their number of chunks.
    fn sent(mut message: Message) -> (Vec<u8>, usize) {
        let (mut bytes, mut count) = (Vec::new(), 0);
        while let Some(chunk) = message.next_chunk() {
            bytes.extend_from_slice(&chunk);
            count += 1;
        }
        let (head, remainder) = bytes.split_at(MESSAGE_HEAD_BYTES);
        assert_eq!(head, [&[0], &u32::to_be_bytes(remainder.len() as u32)[..]].concat());
        (remainder.to_vec(), count)
    }

    #[test]
    fn a_chunked_response_decodes_as_the_whole_message() {
        let replies = [
            Reply::RawScan(RawScanResponse { kvs: pairs(), ..Default::default() }),
            Reply::RawBatchScan(RawBatchScanResponse { kvs: pairs(), ..Default::default() }),
            Reply::RawBatchGet(RawBatchGetResponse { pairs: pairs(), ..Default::default() }),
        ];
        for reply in replies {
            let mut remainder = reply.clone();
            let pairs = remainder.take_pairs();
            let batched = |reply: Reply| BatchedResponse { cmd: reply.into_batched() };
            let remainder = batched(remainder);
            let (bytes, count) =
                sent(Message::batched(7, &remainder, pairs.clone(), ResponsePermit::default()));
            let whole = BatchCommandsResponse {
                responses: vec![batched(reply)],
                request_ids: vec![7],
                ..Default::default()
            };
            assert_eq!(BatchCommandsResponse::decode(&bytes[..]), Ok(whole));
            assert!(count > 3, "{count} chunks");

            let (bytes, _) =
                sent(Message::unary(&RawScanResponse::default(), pairs, ResponsePermit::default()));
            let whole = RawScanResponse { kvs: self::pairs(), ..Default::default() };
            assert_eq!(bytes, whole.encode_to_vec());
        }
    }

    #[test]
    fn a_small_message_is_one_chunk() {
        let message = BatchCommandsResponse { request_ids: vec![1, 2], ..Default::default() };
        let (bytes, count) = sent(Message::whole(&message, 0, Vec::new()));
        assert_eq!((BatchCommandsResponse::decode(&bytes[..]), count), (Ok(message), 1));
    }
}
