//! Connections to other processes: how they are opened, and the settings that all of them share.

mod activity;
mod faults;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, ToSocketAddrs};
use tokio::time::timeout;
use tonic::codegen::http::header::{CONTENT_TYPE, HeaderMap};
use tonic::codegen::http::uri::Authority;
use tonic::transport::{Channel, Endpoint, Uri};
use tower::{Service, service_fn};

use crate::address::{Address, AddressError};
use crate::limits::{CONNECTION_WINDOW_BYTES, STREAM_WINDOW_BYTES};
use crate::tls::{Protocol, Socket, Tls};

pub use activity::{Activity, Observed};
pub use faults::{CommitFault, Faults};

/// How long a connection attempt may take.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a server may take for its part of the TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);

/// A connection on which nothing is heard for this long is sent a ping. The interval is short, because
/// everything sent on a dead connection is lost until the failure is noticed.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);

/// How long the response to the ping may take before the connection counts as broken.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(3);

/// The least time between pings to a server of another program. PD closes a connection that pings
/// more often than every five seconds, or without a call.
const FOREIGN_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// The largest HTTP/2 frame that a server may send here. Each frame costs it a system call, so a
/// batch of responses fits into one.
const MAX_FRAME_BYTES: u32 = 128 << 10;

/// The endpoint at `host:port`, with or without `http://` before it. A dead connection to it is
/// noticed within seconds, and calls that wait for a response on that connection fail.
///
/// # Errors
/// When the text is not an address.
pub fn endpoint(address: &str) -> Result<Endpoint, AddressError> {
    let endpoint = Endpoint::from_shared(format!("http://{}", address.parse::<Address>()?))
        .expect("a canonical address is a valid URI authority");
    Ok(endpoint
        .connect_timeout(CONNECT_TIMEOUT)
        .tcp_nodelay(true)
        .max_frame_size(MAX_FRAME_BYTES)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .keep_alive_while_idle(true))
}

/// The `host:port` of a URL, or of an address that may have a scheme.
pub fn bare(url: &str) -> &str {
    let url = url.trim();
    let address = url.strip_prefix("http://").or_else(|| url.strip_prefix("https://"));
    address.unwrap_or(url).trim_end_matches('/')
}

/// The host of an address that may have a scheme and a port, without the brackets of IPv6.
pub fn host(address: &str) -> &str {
    let address = bare(address);
    if let Some(bracketed) = address.strip_prefix('[') {
        return bracketed.split_once(']').map_or(bracketed, |(host, _)| host);
    }
    address
        .split_once(':')
        .filter(|(_, port)| !port.contains(':'))
        .map_or(address, |(host, _)| host)
}

/// Whether a request says that it is a gRPC call.
pub(crate) fn is_grpc(headers: &HeaderMap) -> bool {
    headers.get(CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}

/// Connects now and without TLS, within [`CONNECT_TIMEOUT`]. An error is one line with the address and the reason.
pub async fn connect(address: &str) -> Result<Channel, String> {
    Dialer::default().connect(address).await
}

/// A connection's two byte streams.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> Stream for T {}

/// Opens connections in another way than by TCP.
pub trait Dial: Send + Sync + 'static {
    /// A connection to the server at `address` (`host:port`).
    fn dial(&self, address: &str) -> BoxFuture<'static, std::io::Result<Box<dyn Stream>>>;
}

impl std::fmt::Debug for Dialer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.way {
            Way::Tcp => f.write_str("Dialer(TCP)"),
            Way::Tls(tls) => write!(f, "Dialer({tls:?})"),
            Way::Other(_) => f.write_str("Dialer(other)"),
        }
    }
}

/// Opens a program's connections to servers: by TCP, unless it is configured otherwise. Cheap to clone.
#[derive(Clone, Default)]
pub struct Dialer {
    way: Way,
    is_foreign: bool,
    faults: Option<Faults>,
    last_refusal: Arc<parking_lot::Mutex<Option<Refusal>>>,
}

/// A server's refusal of a client's certificate.
#[derive(Clone, Debug)]
pub struct Refusal {
    /// When it happened.
    pub at: tokio::time::Instant,
    /// One line that names the server and the cause.
    pub reason: String,
}

#[derive(Clone, Default)]
enum Way {
    #[default]
    Tcp,
    Tls(Tls),
    Other(Arc<dyn Dial>),
}

impl Dialer {
    /// Reaches servers by `dial`.
    pub fn new(dial: impl Dial) -> Self {
        Dialer { way: Way::Other(Arc::new(dial)), ..Dialer::default() }
    }

    /// Reaches servers by mutual TLS, whatever scheme an address has. It never falls back to TCP.
    pub fn with_tls(tls: Tls) -> Self {
        Dialer { way: Way::Tls(tls), ..Dialer::default() }
    }

    /// For servers that may not be Esker's: pings them seldom, and only during calls.
    #[must_use]
    pub fn for_foreign_servers(self) -> Self {
        Dialer { is_foreign: true, ..self }
    }

    /// For a node or a client of a test cluster: makes its connections meet the cluster's faults.
    #[doc(hidden)]
    #[must_use]
    pub fn with_faults(self, faults: Option<Faults>) -> Self {
        Dialer { faults, ..self }
    }

    /// The faults of the test cluster that this dialer belongs to.
    #[doc(hidden)]
    pub fn faults(&self) -> Option<&Faults> {
        self.faults.as_ref()
    }

    /// The faults that can break this dialer's connections.
    fn link_faults(&self) -> Option<&Faults> {
        self.faults().filter(|faults| faults.address().is_some())
    }

    /// Completes when a test cluster severs the link to `address`, and otherwise never.
    pub(crate) async fn severed(&self, address: &str) -> io::Error {
        match self.link_faults() {
            Some(faults) => faults.severed(address).await,
            None => std::future::pending().await,
        }
        faults::severed_error()
    }

    /// The latest refusal of the certificate, on any connection of this dialer or its clones. Connections
    /// are opened in the background, so a caller's own error need not show it.
    #[doc(hidden)]
    pub fn last_refusal(&self) -> Option<Refusal> {
        self.last_refusal.lock().clone()
    }

    /// Records a refusal of the certificate. Those of handshakes are recorded by the dialer itself.
    #[doc(hidden)]
    pub fn note_refusal(&self, reason: String) {
        *self.last_refusal.lock() = Some(Refusal { at: tokio::time::Instant::now(), reason });
    }

    /// `https` if it uses TLS, and otherwise `http`.
    pub fn scheme(&self) -> &'static str {
        if matches!(self.way, Way::Tls(_)) { "https" } else { "http" }
    }

    /// Like [`endpoint`]. With TLS, the address may also begin with `https://`.
    ///
    /// # Errors
    /// When the text is not an address.
    #[doc(hidden)]
    pub fn endpoint(&self, address: &str) -> Result<Endpoint, AddressError> {
        let with_pings = |endpoint: Endpoint| {
            if !self.is_foreign {
                return endpoint;
            }
            endpoint
                .http2_keep_alive_interval(FOREIGN_KEEPALIVE_INTERVAL)
                .keep_alive_while_idle(false)
        };
        if !matches!(self.way, Way::Tls(_)) {
            return endpoint(address).map(with_pings);
        }
        // Connecting and the handshake have their own timeouts, whose errors are more specific.
        let both = CONNECT_TIMEOUT + HANDSHAKE_TIMEOUT;
        endpoint(bare(address)).map(|endpoint| with_pings(endpoint).connect_timeout(both))
    }

    /// Connects to `target`, which is `address` or one of its resolved addresses. Also returns the
    /// address reached.
    pub(crate) async fn open(
        &self,
        address: &str,
        target: impl ToSocketAddrs,
        protocol: Protocol,
    ) -> io::Result<(Box<dyn Socket>, SocketAddr)> {
        let late = |what: &str, limit: Duration| {
            io::Error::new(io::ErrorKind::TimedOut, format!("no {what} within {limit:?}"))
        };
        if self.link_faults().is_some_and(|faults| !faults.reaches(address)) {
            return Err(faults::severed_error());
        }
        let connected = timeout(CONNECT_TIMEOUT, TcpStream::connect(target)).await;
        let socket = connected.map_err(|_| late("connection", CONNECT_TIMEOUT))??;
        socket.set_nodelay(true)?;
        let reached = socket.peer_addr()?;
        let socket: Box<dyn Socket> = match &self.way {
            Way::Tls(tls) => {
                timeout(HANDSHAKE_TIMEOUT, tls.connect(socket, host(address), protocol))
                    .await
                    .map_err(|_| late("TLS handshake", HANDSHAKE_TIMEOUT))?
                    .inspect_err(|error| {
                        if error.kind() == io::ErrorKind::PermissionDenied {
                            self.note_refusal(format!("{address}: {error}"));
                        }
                    })?
            }
            Way::Tcp | Way::Other(_) => Box::new(socket),
        };
        Ok((socket, reached))
    }

    fn dial(&self, address: &str) -> BoxFuture<'static, io::Result<Box<dyn Stream>>> {
        if let Way::Other(dial) = &self.way {
            return dial.dial(address);
        }
        let (dialer, address) = (self.clone(), address.to_owned());
        Box::pin(async move {
            let (socket, _) = dialer.open(&address, address.clone(), Protocol::Http).await?;
            let stream: Box<dyn Stream> = socket;
            Ok(match dialer.link_faults() {
                Some(faults) => faults.watch(&address, stream),
                None => stream,
            })
        })
    }

    /// Connects now, within [`CONNECT_TIMEOUT`].
    ///
    /// # Errors
    /// One line that names the address and says why there is no connection.
    pub async fn connect(&self, address: &str) -> Result<Channel, String> {
        self.connect_as(address, |endpoint| endpoint).await
    }

    /// Connects now, with other settings than [`endpoint`] gives.
    ///
    /// # Errors
    /// One line that names the address and says why there is no connection.
    pub async fn connect_as(
        &self,
        address: &str,
        adjusted: impl FnOnce(Endpoint) -> Endpoint,
    ) -> Result<Channel, String> {
        let endpoint = adjusted(self.endpoint(address).map_err(|error| error.to_string())?);
        let connected = match &self.way {
            Way::Tcp if self.link_faults().is_none() => endpoint.connect().await,
            _ => endpoint.connect_with_connector(connector(self.clone())).await,
        };
        connected.map_err(|error| format!("{address}: {}", root_cause(&error)))
    }

    /// A connection that is opened when it is first used, and again when it breaks. Must be called
    /// within a runtime.
    ///
    /// # Errors
    /// When the text is not an address.
    pub fn connect_lazy(&self, address: &str) -> Result<Channel, AddressError> {
        let endpoint = self.endpoint(address)?;
        Ok(match &self.way {
            Way::Tcp if self.link_faults().is_none() => endpoint.connect_lazy(),
            _ => endpoint.connect_with_connector_lazy(connector(self.clone())),
        })
    }
}

/// The connector with which tonic opens a connection.
fn connector(
    dialer: Dialer,
) -> impl Service<Uri, Response = TokioIo<Box<dyn Stream>>, Error = std::io::Error, Future: Send>
+ Send
+ use<> {
    service_fn(move |server: Uri| {
        let dialled = dialer.dial(server.authority().map_or("", Authority::as_str));
        async move { dialled.await.map(TokioIo::new) }
    })
}

/// The innermost of an error's causes, because tonic's own message is only "transport error".
pub(crate) fn root_cause(error: &dyn std::error::Error) -> String {
    let mut cause = error;
    while let Some(inner) = cause.source() {
        cause = inner;
    }
    cause.to_string()
}

/// A status as one line, without tonic's headers and details.
pub fn describe(status: &tonic::Status) -> String {
    if status.message().is_empty() {
        format!("{:?}", status.code())
    } else {
        format!("{:?}: {}", status.code(), status.message())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_has_no_scheme_port_or_brackets() {
        for address in ["https://h:1/", "http://h:1", "h:1", "h"] {
            assert_eq!(host(address), "h");
        }
        for address in ["https://[::1]:1", "[::1]", "::1"] {
            assert_eq!(host(address), "::1");
        }
    }

    #[test]
    fn an_address_needs_a_host_and_a_port_and_may_have_a_scheme() {
        for good in ["127.0.0.1:2379", "http://localhost:2379", "[::1]:80", " h:1 ", "http://h:1/"]
        {
            assert!(endpoint(good).is_ok(), "{good} was refused");
        }
        for bad in ["", "localhost", ":80", "h:", "h:x", "h:0", "h:70000", "https://h:1", "a b:1"] {
            let error = endpoint(bad).expect_err(bad).to_string();
            assert!(error.contains(bad) && !error.contains('\n'), "{error}");
        }
    }
}
