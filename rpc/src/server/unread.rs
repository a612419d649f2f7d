//! The body of an HTTP/2 request that gets its response without being read, such as a refused request.
//!
//! Dropping a body that has not ended resets its stream. gRPC clients expect that, but some versions of
//! curl report an error in place of the response. So the response waits for the rest of the body.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody};
use axum::extract::Request;
use axum::http::Version;
use http_body::{Frame, SizeHint};
use parking_lot::Mutex;

/// The response is sent in any case after this many bytes, or after this time.
const MAX_DISCARDED_BYTES: usize = 1 << 20;
const DISCARD_TIMEOUT: Duration = Duration::from_secs(5);

/// A request's body, which its handler and the port both hold.
pub(super) struct SharedBody(Arc<Mutex<Body>>);

impl SharedBody {
    /// Keeps the body of a request whose client may not expect a reset.
    pub fn keep(request: &mut Request) -> Option<SharedBody> {
        let is_grpc = crate::channel::is_grpc(request.headers());
        if is_grpc || request.version() != Version::HTTP_2 || request.body().is_end_stream() {
            return None;
        }
        let body = Arc::new(Mutex::new(std::mem::take(request.body_mut())));
        *request.body_mut() = Body::new(SharedBody(Arc::clone(&body)));
        Some(SharedBody(body))
    }

    /// Reads the body to its end, unless the handler still holds it.
    pub async fn discard(self) {
        let Some(mut body) = Arc::into_inner(self.0).map(Mutex::into_inner) else { return };
        let read = async {
            let mut bytes = 0;
            while bytes < MAX_DISCARDED_BYTES
                && let Some(Ok(frame)) = poll_fn(|task| Pin::new(&mut body).poll_frame(task)).await
            {
                bytes += frame.data_ref().map_or(0, Bytes::len);
            }
        };
        let _ = tokio::time::timeout(DISCARD_TIMEOUT, read).await;
    }
}

impl HttpBody for SharedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        Pin::new(&mut *self.0.lock()).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.0.lock().is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.0.lock().size_hint()
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use futures_util::{Stream, stream};
    use tokio::time::Instant;

    use super::*;

    /// How long the response waits for a body of these chunks.
    async fn wait_for(
        chunks: impl Stream<Item = Result<Bytes, Infallible>> + Send + 'static,
        is_still_read: bool,
    ) -> Duration {
        let mut request = Request::new(Body::from_stream(chunks));
        *request.version_mut() = Version::HTTP_2;
        let (kept, began) =
            (SharedBody::keep(&mut request).expect("it has a body"), Instant::now());
        let _handler = is_still_read.then_some(request);
        kept.discard().await;
        began.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn the_wait_for_a_silent_or_an_endless_body_is_bounded() {
        assert_eq!(wait_for(stream::pending(), false).await, DISCARD_TIMEOUT);
        let endless = stream::repeat(Ok(Bytes::from_static(&[0; 1024])));
        assert_eq!(wait_for(endless, false).await, Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn a_handler_that_streams_keeps_its_body() {
        assert_eq!(wait_for(stream::pending(), true).await, Duration::ZERO);
    }
}
