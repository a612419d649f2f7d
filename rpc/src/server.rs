//! The server's side of a socket: one port that speaks gRPC and HTTP, with or without TLS.
//!
//! A listener, the gRPC services and an HTTP router flow in. [`serve`] runs until its shutdown
//! signal. It promises to return soon after the signal, however long-lived the streams of its
//! clients are. Streams get [`SHUTDOWN_GRACE`] to end, and are then closed. It also promises that idle
//! connections never keep out or slow down a client that works: see `connections`.

mod admit;
pub(crate) mod batch;
mod calls;
mod chunked;
mod connections;
mod cork;
mod dispatch;
mod feed;
mod http;
mod in_flight;
mod inline;
mod java;
mod opening;
mod origin;
mod peer_stream;
mod preface;
mod read_ahead;
mod read_budget;
mod recipient;
mod refusal;
mod repoll;
mod socket;
mod tikv;
mod unread;
pub(crate) mod unserved;
mod wake_relay;

use std::future::Future;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tonic::service::Routes;

use connections::Connections;
use opening::Opener;
use wake_relay::WakeRelay;

use crate::auth::Guard;
use crate::tls::{Tls, TlsMode};
use crate::transport::StreamHandler;

pub use crate::admission::decoded::DecodeQuota;
pub use crate::admission::requests::RequestQuota;
pub use crate::limits::{CONNECTION_WINDOW_BYTES, MAX_MESSAGE_BYTES, STREAM_WINDOW_BYTES};
pub use admit::AdmissionService;
pub use batch::{MAX_IN_FLIGHT_PER_STREAM, MAX_RESPONSE_BATCH_BYTES, MAX_RESPONSES_PER_BATCH};
pub use chunked::Chunked;
pub use connections::{
    ConnectionLimits, DEFAULT_CONNECTIONS, HTTP1_CALL_TIMEOUT, HTTP1_IDLE_TIMEOUT,
    MAX_CLOSING_CONNECTIONS, PREFACE_TIMEOUT,
};
pub use dispatch::Dispatch;
pub use feed::FeedService;
pub use inline::InlineService;
pub use origin::OriginPolicy;
#[doc(hidden)]
pub use recipient::{OTHER_CLUSTER_ADVICE, is_from_other_cluster, set_recipient};
pub use socket::{LISTEN_BACKLOG, listen};
pub use tikv::{TikvService, is_tikv_client};

/// The region lookups that a call's connection has made so far; `None` for a call that came by no
/// socket.
pub fn lookup_history(call: &tonic::Extensions) -> Option<Arc<crate::boundaries::LookupHistory>> {
    call.get::<Arc<connections::Connection>>().map(|connection| Arc::clone(&connection.lookups))
}

/// `https` for a call that came by TLS, and otherwise `http`.
pub fn scheme(call: &tonic::Extensions) -> &'static str {
    let connection = call.get::<Arc<connections::Connection>>();
    if connection.is_some_and(|connection| connection.identity().is_some()) {
        "https"
    } else {
        "http"
    }
}

/// Calls that may be open at once on one connection.
pub const MAX_CONCURRENT_STREAMS: u32 = 4096;

/// The most calls of one connection that their client may cancel before the server has read them. One
/// more closes the connection, which bounds their memory. Every call whose deadline passes while this
/// process is paused counts, and the client keeps sending more, so the limit is well above
/// [`MAX_CONCURRENT_STREAMS`].
pub const MAX_PENDING_RESET_STREAMS: usize = 8 * MAX_CONCURRENT_STREAMS as usize;

/// The call whose messages have many requests.
const BATCH_COMMANDS_PATH: &str = "/tikvpb.Tikv/BatchCommands";

/// A connection on which nothing is heard for this long is sent a ping.
pub const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// How long the response to the ping may take before the connection is closed.
pub const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(5);

/// How often the server checks for connections that are overdue.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// How long open calls may take to end after the shutdown signal.
pub const SHUTDOWN_GRACE: Duration = Duration::from_millis(500);

/// How a port is served, apart from its routes.
#[derive(Clone, Default)]
pub struct PortOptions {
    /// The addresses (`host:port`) by whose hosts browsers may also reach it.
    pub names: Vec<String>,
    /// Takes the peer streams of other stores.
    pub peers: Option<Arc<dyn StreamHandler>>,
    pub limits: ConnectionLimits,
    /// Without it, the port speaks no TLS.
    pub tls: Option<(Tls, TlsMode)>,
    /// Authorizes the calls of certificate holders.
    pub guard: Arc<Guard>,
    /// The decode quota of all services except the store's, which uses the one in its [`RequestQuota`].
    pub decoded: DecodeQuota,
    /// Serves its methods ahead of the router.
    pub inline: Option<Arc<dyn InlineService>>,
}

/// Serves gRPC `services` and the routes of `http` on one listener until `shutdown` completes.
///
/// The first bytes of a connection show whether it is plain HTTP/1.1 or HTTP/2 without TLS. A path
/// that neither side knows gets the fallback of `http`, by default 404, which gRPC clients read as
/// UNIMPLEMENTED. Web pages of other sites are refused: see `origin`.
pub async fn serve(
    listener: TcpListener,
    limits: ConnectionLimits,
    services: Routes,
    http: axum::Router,
    shutdown: impl Future<Output = ()> + Send,
) {
    serve_port(
        listener,
        PortOptions { limits, ..PortOptions::default() },
        services,
        http,
        shutdown,
    )
    .await;
}

/// As [`serve`], with TLS or peer streams.
pub async fn serve_port(
    listener: TcpListener,
    options: PortOptions,
    services: Routes,
    http: axum::Router,
    shutdown: impl Future<Output = ()> + Send,
) {
    let opener = Arc::new(Opener::new(&options));
    let PortOptions { names, limits, tls, guard, decoded, inline, .. } = options;
    let origin = OriginPolicy::new(&names);
    // Two routers that both have a fallback cannot be merged.
    let router = http.merge(services.into_axum_router().reset_fallback()).with_state(());
    // Without a relay, tasks are woken directly.
    let relay = WakeRelay::start().ok();
    let calls = Arc::new(calls::Calls { origin, guard, decoded, inline, router, relay });
    let connections = CloseOnDrop(Connections::new(limits));
    let serving = async {
        let stop = watch::Sender::new(());
        let sockets = socket::incoming(listener, Arc::clone(&connections.0), opener);
        let uploaders = Arc::new(read_budget::Uploaders::new());
        let spawn = |socket| {
            let (calls, uploaders) = (Arc::clone(&calls), Arc::clone(&uploaders));
            tokio::spawn(http::serve(socket, calls, uploaders, stop.subscribe()));
            std::future::ready(())
        };
        sockets.take_until(shutdown).for_each(spawn).await;
        stop.send_replace(());
        if tokio::time::timeout(SHUTDOWN_GRACE, stop.closed()).await.is_err() {
            connections.0.close();
            stop.closed().await;
        }
    };
    let sweeping = async {
        let mut ticks = tokio::time::interval(SWEEP_INTERVAL);
        loop {
            ticks.tick().await;
            connections.0.sweep(Instant::now());
            if let Some((tls, _)) = &tls {
                tls.record_metrics();
            }
        }
    };
    tokio::select! {
        () = serving => {}
        () = sweeping => {}
    }
}

/// Connections are tasks of their own. They end with the server, also when it is dropped.
struct CloseOnDrop(Arc<Connections>);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        self.0.close();
    }
}
