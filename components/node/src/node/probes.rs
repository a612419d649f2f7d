//! The probe port: health and metrics over plain HTTP, for callers that have no certificate.
//!
//! It has its own router, so nothing else on the node can be reached through it. It also has its
//! own small connection limit, so probes take no connections from clients.

use std::sync::Arc;

use axum::Router;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use esker_rpc::server::{self, ConnectionLimits, PortOptions};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tonic::service::Routes;

use super::{Address, NodeBuilder};
use crate::Error;
use crate::monitoring::Monitor;
use crate::node::AddressesError;
use crate::store::http;

/// The most open connections. A further one closes the connection that has been idle longest.
const MAX_PROBE_CONNECTIONS: usize = 32;

/// The socket of the probe port, bound before the node makes anything on disk.
pub(super) struct ProbePort {
    listener: TcpListener,
    /// The addresses whose hosts a request may name.
    names: Vec<String>,
}

impl ProbePort {
    /// Binds the address `text`. `advertised` is the address at which others reach the node.
    pub(super) async fn bind(
        text: &str,
        advertised: &str,
        node: &NodeBuilder,
    ) -> Result<Self, Error> {
        let address = Address::to_listen_on(text)
            .map_err(|source| AddressesError::Malformed { option: "--probe-listen", source })?;
        let address = address.to_string();
        let failed = |source| Error::listen(&address, source);
        let listener = server::listen(&address).await.map_err(failed)?;
        let bound = listener.local_addr().map_err(failed)?;
        node.check_exposure(bound)?;
        tracing::info!(address = %bound, "serving health and metrics without TLS");
        Ok(ProbePort { listener, names: vec![address, advertised.to_owned(), node.listen.clone()] })
    }

    /// Serves until `stopped` is true.
    pub(super) async fn serve(self, monitor: Arc<Monitor>, mut stopped: watch::Receiver<bool>) {
        let limits = ConnectionLimits { connections: MAX_PROBE_CONNECTIONS, ..Default::default() };
        let shutdown = async move {
            let _ = stopped.wait_for(|stop| *stop).await;
        };
        let router: Router = http::probes(monitor).fallback(not_found);
        let port = PortOptions { names: self.names, limits, ..Default::default() };
        server::serve_port(self.listener, port, Routes::default(), router, shutdown).await;
    }
}

async fn not_found() -> Response {
    (StatusCode::NOT_FOUND, "this port serves /healthz, /readyz and /metrics only\n")
        .into_response()
}
