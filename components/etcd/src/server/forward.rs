//! Forwarding: a member that does not lead passes calls, including streams, to the leader.
//!
//! Nothing is buffered. A client that does not read holds up only its own stream, because a connection's
//! window is as large as those of all its streams together.

use std::convert::Infallible;
use std::error::Error as StdError;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};

use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use bytes::Bytes;
use esker_rpc::channel::Dialer;
use esker_rpc::server::MAX_CONCURRENT_STREAMS;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use http_body::Frame;
use tokio::sync::Mutex;
use tonic::codegen::Service as _;
use tonic::transport::{Channel, Endpoint};

use super::grpc;
use crate::error::Error;

/// The number of connections for calls without a time limit. All other calls share one more
/// connection.
const LONG_CONNECTIONS: usize = 4;

/// The data that a member holds for a stream whose client does not read.
const STREAM_WINDOW_BYTES: u32 = 128 << 10;

/// Why a call was not forwarded.
#[derive(Debug)]
pub enum Failure {
    Unsent,
    /// The leader may have received the call.
    Lost,
}

pub struct Forwarder {
    dialer: Dialer,
    /// The cached connections, each with its address.
    connections: [Mutex<Option<(String, Channel)>>; 1 + LONG_CONNECTIONS],
    turn: AtomicUsize,
}

impl Forwarder {
    pub fn new(dialer: Dialer) -> Forwarder {
        Forwarder { dialer, connections: Default::default(), turn: AtomicUsize::new(0) }
    }

    /// A connection to the leader.
    pub async fn connect(&self, address: &str, is_long: bool) -> Option<Channel> {
        let number = if is_long {
            1 + self.turn.fetch_add(1, Ordering::Relaxed) % LONG_CONNECTIONS
        } else {
            0
        };
        let mut connection = self.connections[number].lock().await;
        if let Some((_, channel)) = connection.as_ref().filter(|(known, _)| known == address) {
            return Some(channel.clone());
        }
        let windows = |endpoint: Endpoint| {
            endpoint
                .initial_stream_window_size(STREAM_WINDOW_BYTES)
                .initial_connection_window_size(STREAM_WINDOW_BYTES * MAX_CONCURRENT_STREAMS)
        };
        let channel = Box::pin(self.dialer.connect_as(address, windows)).await.ok()?;
        *connection = Some((address.to_owned(), channel.clone()));
        Some(channel)
    }
}

/// Sends a call, and returns when its response begins.
pub async fn send(
    mut channel: Channel,
    request: Request,
) -> Result<Response<tonic::body::Body>, Failure> {
    poll_fn(|context| channel.poll_ready(context)).await.map_err(|_| Failure::Unsent)?;
    let response = channel.call(request.map(tonic::body::Body::new)).await;
    response.map_err(|error| if is_unsent(&error) { Failure::Unsent } else { Failure::Lost })
}

/// Whether a call has failed because there was no connection.
pub fn is_unsent(error: &(dyn StdError + 'static)) -> bool {
    let mut causes = std::iter::successors(Some(error), |&cause| cause.source());
    causes.any(|cause| cause.is::<tonic::ConnectError>())
}

/// Relays the leader's response to the client. If the connection fails or `deposed` completes, the
/// response ends with a status that clients retry.
pub fn relay(response: Response<tonic::body::Body>, deposed: BoxFuture<'static, ()>) -> Response {
    let (head, body) = response.into_parts();
    // If the headers have a status, they are the whole response.
    let is_whole = head.headers.contains_key("grpc-status");
    let body =
        if is_whole { Body::empty() } else { Body::new(Relayed { body: Some(body), deposed }) };
    let mut response = Response::new(body);
    (*response.status_mut(), *response.headers_mut()) = (head.status, head.headers);
    response
}

struct Relayed {
    /// `None` after the trailers.
    body: Option<tonic::body::Body>,
    deposed: BoxFuture<'static, ()>,
}

impl http_body::Body for Relayed {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let Relayed { body: Some(body), deposed } = &mut *self else { return Poll::Ready(None) };
        let last = match Pin::new(body).poll_frame(context) {
            Poll::Ready(Some(Ok(frame))) if frame.is_data() => return Poll::Ready(Some(Ok(frame))),
            Poll::Ready(frame) => frame.and_then(Result::ok),
            Poll::Pending => {
                ready!(deposed.poll_unpin(context));
                None
            }
        };
        self.body = None;
        let failed = || Frame::trailers(grpc::trailers(&Error::LeaderFailed.into()));
        Poll::Ready(Some(Ok(last.unwrap_or_else(failed))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_none()
    }
}
