//! Middleware that counts each connection's open calls, so that a connection in use is not evicted. It
//! also runs each call in its node's scope of metrics, behind the guard and the bound on its elements.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;

use axum::body::{Body, Bytes, HttpBody};
use axum::extract::{Request, State};
use axum::http::Version;
use axum::middleware::Next;
use axum::response::Response;
use http_body::{Frame, SizeHint};
use metrics::Scope;

use super::connections::{Connection, OpenCall};
use super::origin::OriginPolicy;
use crate::admission::elements::bounded;
use crate::auth::Guard;

/// What every call of a port must pass.
pub(super) struct Checks {
    pub origin: OriginPolicy,
    pub guard: Arc<Guard>,
}

/// Runs a call unless `checks` refuse it. It stays open until its response has been sent or dropped.
pub(super) async fn counted(
    State(checks): State<Arc<Checks>>,
    request: Request,
    next: Next,
) -> Response {
    let http2 = request.version() == Version::HTTP_2;
    let connection = request.extensions().get::<Arc<Connection>>().cloned();
    let scope = connection.as_ref().map_or_else(Scope::current, |connection| connection.scope);
    let identity = connection.as_ref().and_then(|connection| connection.identity());
    let address = connection.as_ref().and_then(|connection| connection.remote());
    let call = connection.map(|connection| connection.begin_call(http2, Instant::now()));
    let refusal = checks.origin.refusal(&request);
    let response = match refusal {
        Some(refusal) => refusal,
        None => scope.wrap(checks.guard.serve(identity, address, bounded(request), next)).await,
    };
    match call {
        Some(call) => response.map(|body| Body::new(Counted { body, scope, _call: call })),
        None => response,
    }
}

/// The body of a response, with the call that it ends.
struct Counted {
    body: Body,
    scope: Scope,
    _call: OpenCall,
}

impl HttpBody for Counted {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let scope = self.scope;
        scope.run(|| Pin::new(&mut self.body).poll_frame(context))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
