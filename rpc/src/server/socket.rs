//! The listener, the accept loop, and sockets that the server can sever.
//!
//! HTTP/2's own graceful end waits for open streams, and a store's streams are open for as long as
//! its peers live. So every socket also watches a signal that makes its reads and writes fail.

use std::fs::File;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use esker_common::repeat::Repeated;
use futures_util::{FutureExt, Stream, stream};
use rustix::io::Errno;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::task::JoinSet;

use super::connections::{Connection, Connections, Registration};
use super::opening::Opener;
use super::preface::Preface;
use crate::tls::Socket;

/// Connections that the system completes before they are accepted. In a burst larger than this,
/// clients would have to connect again, which takes a second and more. The system may allow less
/// (`net.core.somaxconn`).
pub const LISTEN_BACKLOG: u32 = 4096;

/// How long to wait after a failed accept whose cause may last, instead of failing again at once.
const ACCEPT_RETRY: Duration = Duration::from_millis(20);

/// Listens on `host:port`. Port 0 stands for any free port.
///
/// # Errors
/// When the host has no address, or none that can be listened on.
pub async fn listen(address: &str) -> io::Result<TcpListener> {
    let mut failed = None;
    for address in tokio::net::lookup_host(address).await? {
        match listen_at(address) {
            Ok(listener) => return Ok(listener),
            Err(error) => failed = Some(error),
        }
    }
    Err(failed.unwrap_or_else(|| {
        io::Error::new(io::ErrorKind::AddrNotAvailable, "the host has no address")
    }))
}

fn listen_at(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    // A node that starts again gets its port even if old connections linger.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(LISTEN_BACKLOG)
}

/// The sockets that a listener accepts and `connections` admits, if `opener` finds that they speak
/// HTTP. The stream never ends.
pub(super) fn incoming(
    listener: TcpListener,
    connections: Arc<Connections>,
    opener: Arc<Opener>,
) -> impl Stream<Item = Severable> {
    let acceptor = Acceptor {
        listener,
        connections,
        opener,
        opening: JoinSet::new(),
        reserve: Acceptor::reserve(),
        refused: Repeated::new(),
    };
    stream::unfold(acceptor, |mut acceptor| async move {
        let accepted = acceptor.accept_http().await;
        Some((accepted, acceptor))
    })
}

struct Acceptor {
    opener: Arc<Opener>,
    /// Admitted connections that are being opened. Each is a task, so that no handshake delays another.
    opening: JoinSet<Option<Severable>>,
    listener: TcpListener,
    connections: Arc<Connections>,
    /// A descriptor that is closed when no other is free, so that a waiting client can be
    /// accepted and closed. Otherwise the client would wait in the queue until its own deadline.
    reserve: Option<File>,
    refused: Repeated,
}

impl Acceptor {
    fn reserve() -> Option<File> {
        File::open("/dev/null").ok()
    }

    /// The next connection that speaks HTTP.
    async fn accept_http(&mut self) -> Severable {
        let mut opening = std::mem::take(&mut self.opening);
        loop {
            tokio::select! {
                // Poll these first, so that a flood of new connections does not starve those that have
                // already sent data.
                biased;
                Some(opened) = opening.join_next() => if let Ok(Some(socket)) = opened {
                    self.opening = opening;
                    return socket;
                },
                (socket, remote, registration) = self.accept() => {
                    let opener = Arc::clone(&self.opener);
                    opening.spawn(metrics::scoped(opener.open(socket, remote, registration)));
                }
            }
        }
    }

    /// The next connection that the connection limit admits.
    async fn accept(&mut self) -> (TcpStream, SocketAddr, Registration) {
        loop {
            self.connections.wait_for_descriptor().await;
            let (stream, remote) = match self.listener.accept().await {
                Ok(accepted) => accepted,
                Err(error) => {
                    self.recover(&error).await;
                    continue;
                }
            };
            metrics::counter!("esker_connections_accepted_total").increment(1);
            // Small replies must not wait for the acknowledgement of earlier ones. This fails if
            // the client is gone already.
            if stream.set_nodelay(true).is_err() {
                continue;
            }
            let now = Instant::now();
            match self.connections.admit(now) {
                Some(registration) => {
                    if let Some(over) = self.refused.recovered(now) {
                        tracing::info!(
                            refused = over.times,
                            lasted_ms = over.lasted.as_millis() as u64,
                            "connections are accepted again"
                        );
                    }
                    return (stream, remote, registration);
                }
                None => self.refuse("full", "the port is full, and no connection is idle"),
            }
        }
    }

    fn refuse(&mut self, reason: &'static str, why: &str) {
        metrics::counter!("esker_connections_refused_total", "reason" => reason).increment(1);
        if let Some(times) = self.refused.failed(Instant::now()) {
            tracing::warn!(times, why, "a connection was refused");
        }
    }

    async fn recover(&mut self, error: &io::Error) {
        use io::ErrorKind;
        match error.kind() {
            // The error is about one client that hung up.
            ErrorKind::ConnectionAborted
            | ErrorKind::ConnectionReset
            | ErrorKind::Interrupted
            | ErrorKind::TimedOut => return,
            _ => {}
        }
        match Errno::from_io_error(error) {
            Some(Errno::MFILE | Errno::NFILE) => {
                self.refuse(
                    "descriptors",
                    "no file descriptor is free; raise the limit of open files",
                );
                self.reserve = None;
                let closed = matches!(self.listener.accept().now_or_never(), Some(Ok(_)));
                self.reserve = Acceptor::reserve();
                // Another task may have taken the descriptor first.
                let max_wait = if closed { Duration::ZERO } else { ACCEPT_RETRY };
                self.connections.free_one(max_wait).await;
            }
            _ => {
                self.refuse("error", &error.to_string());
                tokio::time::sleep(ACCEPT_RETRY).await;
            }
        }
    }
}

/// A socket that fails once its connection is severed.
pub(super) struct Severable {
    stream: Box<dyn Socket>,
    registration: Registration,
    preface: Preface,
}

impl Severable {
    pub(super) fn new(stream: Box<dyn Socket>, registration: Registration) -> Self {
        Severable { stream, registration, preface: Preface::default() }
    }

    pub(super) fn connection(&self) -> &Arc<Connection> {
        &self.registration.connection
    }

    pub(super) fn into_parts(self) -> (Box<dyn Socket>, Registration) {
        (self.stream, self.registration)
    }
}

fn ended() -> io::Error {
    io::Error::new(io::ErrorKind::ConnectionAborted, "this server ended the connection")
}

impl AsyncRead for Severable {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.registration.connection.poll_severed_read(context) {
            return Poll::Ready(Err(ended()));
        }
        let before = buffer.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(context, buffer);
        if self.preface != Preface::Over && self.preface.feed(&buffer.filled()[before..]) {
            self.registration.connection.on_preface(Instant::now());
        }
        read
    }
}

impl AsyncWrite for Severable {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.registration.connection.poll_severed_write(context) {
            return Poll::Ready(Err(ended()));
        }
        Pin::new(&mut self.stream).poll_write(context, buffer)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffers: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.registration.connection.poll_severed_write(context) {
            return Poll::Ready(Err(ended()));
        }
        Pin::new(&mut self.stream).poll_write_vectored(context, buffers)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        // TLS may hold bytes for a client that does not read.
        if self.registration.connection.poll_severed_write(context) {
            return Poll::Ready(Err(ended()));
        }
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.registration.connection.poll_severed_write(context) {
            return Poll::Ready(Err(ended()));
        }
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
