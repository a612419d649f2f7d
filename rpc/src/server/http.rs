//! The task of one connection, which speaks HTTP/1.1 or HTTP/2 and hands its requests to `calls`.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;

use axum::body::Body;
use axum::http::Request;
use futures_util::FutureExt as _;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use tokio::sync::watch;

use super::calls::Calls;
use super::cork::{Cork, Corked};
use super::inline::Executor;
use super::read_ahead::ReadAhead;
use super::read_budget::{Budgeted, ReadBudget, Uploaders};
use super::socket::Severable;
use super::{
    CONNECTION_WINDOW_BYTES, KEEPALIVE_INTERVAL, KEEPALIVE_TIMEOUT, MAX_CONCURRENT_STREAMS,
    MAX_PENDING_RESET_STREAMS, STREAM_WINDOW_BYTES,
};

/// Serves a connection. It takes no new calls when `stop` changes, and drops `stop` when it has ended.
pub(super) async fn serve(
    socket: Severable,
    calls: Arc<Calls>,
    uploaders: Arc<Uploaders>,
    mut stop: watch::Receiver<()>,
) {
    let (executor, cork) = (Executor::default(), Arc::new(Cork::default()));
    let mut builder = Builder::new(executor.clone());
    builder.http1().timer(TokioTimer::new());
    builder
        .http2()
        .timer(TokioTimer::new())
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_concurrent_streams(MAX_CONCURRENT_STREAMS)
        .max_pending_accept_reset_streams(MAX_PENDING_RESET_STREAMS)
        // The frames of a call that has been refused may still arrive, and are no reason to close.
        .max_local_error_reset_streams(None)
        .keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT);
    let (registered, marked) = (Arc::clone(socket.connection()), executor.clone());
    let service = service_fn(move |request: Request<Incoming>| {
        let request = request.map(Body::new);
        let is_inline = calls.is_inline(&request);
        if is_inline {
            marked.inline_next();
        }
        let served = Arc::clone(&calls).serve(Arc::clone(&registered), request, is_inline);
        Box::pin(served.map(Ok::<_, Infallible>))
    });
    let budget = ReadBudget::default();
    let socket = Budgeted::new(socket, budget.clone(), uploaders);
    let socket = TokioIo::new(Corked::new(ReadAhead::new(socket), Arc::clone(&cork)));
    let mut connection = pin!(builder.serve_connection(socket, service));
    let ended = async {
        tokio::select! {
            biased;
            ended = &mut connection => return ended,
            _ = stop.changed() => connection.as_mut().graceful_shutdown(),
        }
        connection.await
    };
    let ended = pin!(ended);
    if let Err(error) = budget.renew_for(pin!(executor.run(ended, &cork))).await {
        tracing::debug!("a connection has failed: {error}");
    }
}
