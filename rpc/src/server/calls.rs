//! The path of every call through a port. The call counts as open, so that its connection is not
//! evicted. It runs in its node's metrics scope and within its deadline, after the guard and the bound
//! on its elements.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;

use axum::Router;
use axum::body::{Body, Bytes, HttpBody};
use axum::extract::Request;
use axum::http::{Method, Version};
use axum::response::Response;
use futures_util::FutureExt as _;
use http_body::{Frame, SizeHint};
use metrics::Scope;
use tokio::time::timeout;
use tonic::{Status, TimeoutExpired};
use tower::Service as _;

use super::BATCH_COMMANDS_PATH;
use super::connections::{Connection, OpenCall};
use super::inline::InlineService;
use super::origin::OriginPolicy;
use super::unread::SharedBody;
use super::wake_relay::{RelayedWaker, WakeRelay};
use crate::admission::decoded::DecodeQuota;
use crate::admission::elements::bounded;
use crate::admission::requests::timeout_of;
use crate::auth::Guard;

/// The checks and the services of a port.
pub(super) struct Calls {
    pub origin: OriginPolicy,
    pub guard: Arc<Guard>,
    pub decoded: DecodeQuota,
    pub inline: Option<Arc<dyn InlineService>>,
    pub router: Router,
    pub relay: Option<Arc<WakeRelay>>,
}

impl Calls {
    pub fn is_inline(&self, request: &Request) -> bool {
        request.version() == Version::HTTP_2
            && request.method() == Method::POST
            && self.inline.as_ref().is_some_and(|inline| inline.serves(request.uri().path()))
    }

    /// Runs a call unless it is refused. It stays open until its response has been sent or dropped.
    pub async fn serve(
        self: Arc<Self>,
        connection: Arc<Connection>,
        mut request: Request,
        is_inline: bool,
    ) -> Response {
        let (scope, identity, address) =
            (connection.scope, connection.identity(), connection.remote());
        request.extensions_mut().insert(Arc::clone(&connection));
        let call = connection.begin_call(request.version() == Version::HTTP_2, Instant::now());
        // A response to `HEAD` has no body. The router sees to that, but a refusal bypasses the router.
        let has_body = request.method() != Method::HEAD;
        let relay = self.relay.as_ref().filter(|_| request.uri().path() == BATCH_COMMANDS_PATH);
        let waker = relay.map(WakeRelay::waker);
        let kept = SharedBody::keep(&mut request);
        let response = if let Some(refusal) = self.origin.refusal(&request, identity.is_some()) {
            drop(request);
            refusal
        } else {
            let next = |request| match &self.inline {
                Some(inline) if is_inline => Arc::clone(inline).call(request),
                _ => self.router.clone().call(request).map(|Ok(response)| response).boxed(),
            };
            let max_time = timeout_of(request.headers());
            let (request, _decode_permit) = bounded(request, &self.decoded);
            let guarded = self.guard.serve(identity, address, request, next);
            let served = pin!(scope.wrap(guarded));
            let expired = |_| Status::cancelled(TimeoutExpired(()).to_string()).into_http();
            match max_time {
                Some(max_time) => timeout(max_time, served).await.unwrap_or_else(expired),
                None => served.await,
            }
        };
        if let Some(kept) = kept {
            kept.discard().await;
        }
        let counted = |body| Body::new(Counted { body, scope, waker, _call: call });
        response.map(|body| counted(if has_body { body } else { Body::empty() }))
    }
}

/// The body of a response, with the call that it ends.
struct Counted {
    body: Body,
    scope: Scope,
    /// The relayed waker of a `BatchCommands` stream, which the store's threads wake after each round.
    waker: Option<RelayedWaker>,
    _call: OpenCall,
}

impl HttpBody for Counted {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let Counted { body, scope, waker, .. } = &mut *self;
        scope.run(|| match waker {
            Some(waker) => Pin::new(body).poll_frame(&mut waker.context(context)),
            None => Pin::new(body).poll_frame(context),
        })
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
