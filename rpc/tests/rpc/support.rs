//! Servers that tests start, stop and start again.

use std::future::Future;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use esker_model::StoreId;
use esker_rpc::proto::errorpb::{self, EpochNotMatch};
use esker_rpc::proto::kvrpcpb::RawGetResponse;
use esker_rpc::server::{ConnectionLimits, PortOptions, TikvService, serve, serve_port};
use esker_rpc::service::{Caller, Reply, Request, ResponseFuture, StoreService, unimplemented};
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tonic::service::Routes;

/// Far longer than anything here takes. A test that waits so long has failed.
pub const TIMEOUT: Duration = Duration::from_secs(30);

pub const ANY_PORT: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

/// Waits for something that must happen.
pub async fn soon<T>(what: &str, event: impl Future<Output = T>) -> T {
    match tokio::time::timeout(TIMEOUT, event).await {
        Ok(value) => value,
        Err(_) => panic!("waited in vain: {what}"),
    }
}

/// A server on a port of its own.
pub struct Server {
    pub address: SocketAddr,
    stop: oneshot::Sender<()>,
    running: JoinHandle<()>,
}

impl Server {
    pub async fn start(routes: Routes) -> Self {
        Self::start_at(ANY_PORT, routes).await
    }

    /// Starts a server at the address of an earlier one.
    pub async fn start_at(address: SocketAddr, routes: Routes) -> Self {
        let listener = TcpListener::bind(address).await.expect("a free port");
        Self::start_on(listener, routes, axum::Router::new())
    }

    pub fn start_on(listener: TcpListener, routes: Routes, http: axum::Router) -> Self {
        Self::start_limited(listener, ConnectionLimits::default(), routes, http)
    }

    pub fn start_limited(
        listener: TcpListener,
        limits: ConnectionLimits,
        routes: Routes,
        http: axum::Router,
    ) -> Self {
        let address = listener.local_addr().expect("a bound address");
        let (stop, stopped) = oneshot::channel();
        let shutdown = async {
            let _ = stopped.await;
        };
        let running = tokio::spawn(serve(listener, limits, routes, http, shutdown));
        Server { address, stop, running }
    }

    pub async fn start_with(options: PortOptions, routes: Routes) -> Self {
        Self::start_with_at(ANY_PORT, options, routes).await
    }

    pub async fn start_with_at(address: SocketAddr, options: PortOptions, routes: Routes) -> Self {
        let listener = TcpListener::bind(address).await.expect("a free port");
        let address = listener.local_addr().expect("a bound address");
        let (stop, stopped) = oneshot::channel();
        let (http, shutdown) = (axum::Router::new(), async { _ = stopped.await });
        let serving = serve_port(listener, options, routes, http, shutdown);
        Server { address, stop, running: tokio::spawn(serving) }
    }

    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Stops the server. Every connection is closed when this returns.
    pub async fn stop(self) -> SocketAddr {
        self.stop.send(()).expect("the server is running");
        let ended = soon("the server stops", self.running).await;
        ended.expect("no panic");
        self.address
    }
}

/// A store that responds to a get with its own key, at once. The keys `refused` and `moved` get errors,
/// and every scan of a transaction is for another store.
struct Echo;

impl StoreService for Echo {
    fn store_id(&self) -> StoreId {
        StoreId(1)
    }

    fn handle(&self, request: Request, _: Caller) -> ResponseFuture {
        if let Request::Scan(_) = request {
            let error = errorpb::Error {
                store_not_match: Some(errorpb::StoreNotMatch::default()),
                ..Default::default()
            };
            let reply = esker_rpc::boundaries::refusal(&request, error);
            return Box::pin(std::future::ready(Ok(reply.into())));
        }
        let Request::RawGet(request) = request else { return unimplemented(request.name()) };
        let error = if request.key == "refused" { "a bad key" } else { "" }.to_owned();
        let region_error = (request.key == "moved").then(|| {
            let mismatch = EpochNotMatch { current_regions: vec![Default::default()] };
            Box::new(errorpb::Error { epoch_not_match: Some(mismatch), ..Default::default() })
        });
        let reply =
            RawGetResponse { value: request.key, error, region_error, ..Default::default() };
        Box::pin(std::future::ready(Ok(Reply::RawGet(reply).into())))
    }
}

/// The `Tikv` service over a store that echoes.
pub fn echo() -> Routes {
    Routes::new(TikvService::new(Arc::new(Echo)).into_server())
}
