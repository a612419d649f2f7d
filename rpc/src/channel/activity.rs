//! Tracks when a call's bytes last moved, so that a client can tell a slow link from a dead server.
//!
//! gRPC delivers whole messages, and one message may take many seconds on a slow link. [`Observed`]
//! watches the HTTP/2 bodies below the messages instead.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use axum::http::{Request, Response};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use http_body::{Body as HttpBody, Frame};
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;
use tonic::transport::Channel;
use tower::Service;

/// A large request is handed to the connection in chunks of this size. Flow control admits the next
/// chunk only while the server reads.
const REQUEST_CHUNK_BYTES: usize = 128 << 10;

/// The time at which a server last sent data, or read a part of a large request. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Activity(Arc<Mutex<Option<Instant>>>);

impl Activity {
    /// A channel whose calls record their activity here.
    pub fn observe(&self, channel: Channel) -> Observed {
        Observed { channel, activity: self.clone() }
    }

    /// The time of the last activity; `None` if there has been none.
    pub fn last(&self) -> Option<Instant> {
        *self.0.lock()
    }

    fn record(&self) {
        *self.0.lock() = Some(Instant::now());
    }
}

/// A channel that records the [`Activity`] of its calls.
#[derive(Clone, Debug)]
pub struct Observed {
    channel: Channel,
    activity: Activity,
}

impl Service<Request<Body>> for Observed {
    type Response = Response<Body>;
    type Error = tonic::transport::Error;
    type Future = BoxFuture<'static, Result<Response<Body>, Self::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.channel.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let activity = self.activity.clone();
        let request = request.map(|body| {
            Body::new(RequestBody { body, unsent: Bytes::new(), activity: activity.clone() })
        });
        let response = self.channel.call(request);
        Box::pin(async move {
            Ok(response.await?.map(|body| Body::new(ResponseBody { body, activity })))
        })
    }
}

struct RequestBody {
    body: Body,
    /// What is left of the body's last frame.
    unsent: Bytes,
    activity: Activity,
}

impl HttpBody for RequestBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.unsent.is_empty() {
            // A frame's first chunk proves nothing: it goes into a buffer, also if the server is dead.
            match ready!(Pin::new(&mut self.body).poll_frame(context)?).map(Frame::into_data) {
                Some(Ok(data)) => self.unsent = data,
                Some(Err(trailers)) => return Poll::Ready(Some(Ok(trailers))),
                None => return Poll::Ready(None),
            }
        } else {
            self.activity.record();
        }
        let length = self.unsent.len().min(REQUEST_CHUNK_BYTES);
        Poll::Ready(Some(Ok(Frame::data(self.unsent.split_to(length)))))
    }

    fn is_end_stream(&self) -> bool {
        self.unsent.is_empty() && self.body.is_end_stream()
    }
}

struct ResponseBody {
    body: Body,
    activity: Activity,
}

impl HttpBody for ResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        self.activity.record();
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}
