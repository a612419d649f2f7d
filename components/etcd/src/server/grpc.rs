//! gRPC's framing of messages.
//!
//! These services need two things that generated servers cannot do: forward a call without encoding
//! it again, and hold a memory permit for exactly as long as a message is in memory. Here the
//! message's bytes own the permit.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use axum::body::{Body, BodyDataStream};
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, HeaderValue};
use axum::response::Response;
use bytes::{Buf as _, BufMut as _, Bytes};
use esker_common::quota::{AsyncQuota, Permit};
use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt as _};
use http_body::Frame;
use prost::Message;
use tonic::Status;

use super::REQUEST_TIMEOUT;
use crate::error::{Error, Result};
use crate::quotas::SMALL_MESSAGE_BYTES;

/// The maximum size of a request, as in etcd.
const MAX_REQUEST_BYTES: usize = 2 << 20;

/// The size of a message's frame header, which holds a compression flag and the length.
const HEAD_BYTES: usize = 5;

pub const GRPC: HeaderValue = HeaderValue::from_static("application/grpc");

/// Bytes that hold a permit until their last slice is dropped.
struct Held<P> {
    bytes: Vec<u8>,
    _permit: P,
}

impl<P> AsRef<[u8]> for Held<P> {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

pub fn held<P: Send + 'static>(bytes: Vec<u8>, permit: P) -> Bytes {
    Bytes::from_owner(Held { bytes, _permit: permit })
}

/// The request messages of one call.
pub struct Requests {
    body: BodyDataStream,
    /// Bytes that were received, but not consumed yet.
    unread: Bytes,
    quota: AsyncQuota,
}

impl Requests {
    pub fn new(body: Body, quota: AsyncQuota) -> Requests {
        Requests { body: body.into_data_stream(), unread: Bytes::new(), quota }
    }

    /// Receives more bytes if none are unread. Returns false at the end of the call.
    async fn fill(&mut self) -> Result<bool> {
        while self.unread.is_empty() {
            let Some(data) = self.body.next().await else { return Ok(false) };
            self.unread = data.map_err(|error| Error::Malformed(error.to_string()))?;
        }
        Ok(true)
    }

    /// Appends to `message` until it has this length.
    async fn read_to(&mut self, message: &mut Vec<u8>, length: usize) -> Result<()> {
        message.reserve_exact(length - message.len());
        while message.len() < length {
            if !self.fill().await? {
                return Err(Error::Malformed("the call ends within a message".to_owned()));
            }
            let taken = self.unread.len().min(length - message.len());
            message.extend_from_slice(&self.unread[..taken]);
            self.unread.advance(taken);
        }
        Ok(())
    }

    /// The next message, with its frame header.
    pub async fn next(&mut self) -> Result<Option<Bytes>> {
        if !self.fill().await? {
            return Ok(None);
        }
        let mut message = Vec::new();
        self.read_to(&mut message, HEAD_BYTES).await?;
        let size = (&message[1..]).get_u32() as usize;
        if message[0] != 0 {
            return Err(Error::Unsupported("etcd's API takes no compressed requests".to_owned()));
        }
        if size > MAX_REQUEST_BYTES {
            return Err(Error::MessageTooLarge { size, max: MAX_REQUEST_BYTES });
        }
        if size <= SMALL_MESSAGE_BYTES {
            self.read_to(&mut message, HEAD_BYTES + size).await?;
            return Ok(Some(message.into()));
        }
        let permit = self
            .quota
            .acquire_timeout(size, REQUEST_TIMEOUT)
            .await
            .ok_or(Error::TooManyRequests)?;
        let read =
            tokio::time::timeout(REQUEST_TIMEOUT, self.read_to(&mut message, HEAD_BYTES + size));
        Box::pin(read).await.map_err(|_| Error::Timeout)??;
        Ok(Some(held(message, permit)))
    }

    /// The only message of a call, with its frame header.
    pub async fn single(mut self) -> Result<Bytes> {
        let message = self.next().await?;
        let message =
            message.ok_or_else(|| Error::Malformed("the call has no message".to_owned()))?;
        // Read to the end, because a stream that is dropped earlier would be reset after the
        // response.
        if self.fill().await? {
            return Err(Error::Malformed("the call has more than one message".to_owned()));
        }
        Ok(message)
    }

    /// All messages. An error is the last item.
    pub fn decoded<M: Message + Default + 'static>(self) -> BoxStream<'static, Result<M>> {
        let next = async |mut requests: Requests| -> Result<Option<(M, Requests)>> {
            let Some(message) = requests.next().await? else { return Ok(None) };
            Ok(Some((decode(&message)?, requests)))
        };
        stream::try_unfold(self, next).boxed()
    }
}

/// A message without its frame header.
pub fn content(message: &Bytes) -> &[u8] {
    &message[HEAD_BYTES..]
}

/// Decodes a message that has its frame header.
pub fn decode<M: Message + Default>(message: &Bytes) -> Result<M> {
    let content = message.slice(HEAD_BYTES.min(message.len())..);
    M::decode(content).map_err(|error| Error::Malformed(error.to_string()))
}

/// Appends a message with its frame header.
pub fn encode(message: &impl Message, buffer: &mut Vec<u8>) {
    let size = message.encoded_len();
    buffer.reserve(HEAD_BYTES + size);
    buffer.put_u8(0);
    buffer.put_u32(u32::try_from(size).expect("a quota bounds every response"));
    message.encode_raw(buffer);
}

pub fn encoded(message: &impl Message, mut permit: Permit) -> Bytes {
    let mut buffer = Vec::new();
    encode(message, &mut buffer);
    if permit.bytes() == 0 {
        return buffer.into();
    }
    permit.resize(buffer.len());
    held(buffer, permit)
}

pub fn trailers(status: &Status) -> HeaderMap {
    let mut trailers = HeaderMap::new();
    // This can fail only for metadata, and there is none.
    let _ = status.add_header(&mut trailers);
    trailers
}

pub fn failure(error: Error) -> Response {
    Status::from(error).into_http()
}

/// A response that streams these messages. An error among them becomes its status.
pub fn respond(messages: impl Stream<Item = Result<Bytes>> + Send + Unpin + 'static) -> Response {
    let mut response = Response::new(Body::new(Messages(Some(messages))));
    response.headers_mut().insert(CONTENT_TYPE, GRPC);
    response
}

/// `None` after the trailers.
struct Messages<S>(Option<S>);

impl<S: Stream<Item = Result<Bytes>> + Unpin> http_body::Body for Messages<S> {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let Some(messages) = &mut self.0 else { return Poll::Ready(None) };
        let status = match ready!(messages.poll_next_unpin(context)) {
            Some(Ok(message)) => return Poll::Ready(Some(Ok(Frame::data(message)))),
            Some(Err(error)) => error.into(),
            None => Status::ok(""),
        };
        self.0 = None;
        Poll::Ready(Some(Ok(Frame::trailers(trailers(&status)))))
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_none()
    }
}
