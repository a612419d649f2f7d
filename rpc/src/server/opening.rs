//! The opening of an admitted connection, in a task of its own: its first byte shows whether it speaks
//! TLS, a peer stream or HTTP. The registry severs a connection that takes too long, so no wait here
//! needs a timeout.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};

use tokio::net::TcpStream;

use super::connections::{Connection, Registration};
use super::refusal::{self, RefusalLog};
use super::socket::Severable;
use super::{PortOptions, peer_stream};
use crate::auth::Guard;
use crate::tls::{self, Accepted, Protocol, Refused, Socket, Tls, TlsMode};
use crate::transport::StreamHandler;
use crate::transport::stream::hello;

/// The settings and services with which a port's connections are opened.
pub(super) struct Opener {
    peers: Option<Arc<dyn StreamHandler>>,
    tls: Option<(Tls, TlsMode)>,
    guard: Arc<Guard>,
    preface_timeout: Duration,
    log: RefusalLog,
}

impl Opener {
    pub(super) fn new(options: &PortOptions) -> Self {
        Opener {
            peers: options.peers.clone(),
            tls: options.tls.clone(),
            guard: options.guard.clone(),
            preface_timeout: options.limits.preface,
            log: RefusalLog::default(),
        }
    }

    /// Returns the connection if it speaks HTTP and may be served.
    pub(super) async fn open(
        self: Arc<Self>,
        socket: TcpStream,
        remote: SocketAddr,
        mut registration: Registration,
    ) -> Option<Severable> {
        let started = Instant::now();
        let connection = Arc::clone(&registration.connection);
        let secured = tokio::select! {
            biased;
            () = severed(&connection) => {
                // The registry's timer started slightly earlier, so half of the timeout already
                // indicates one.
                if self.tls.is_some() && started.elapsed() >= self.preface_timeout / 2 {
                    let waited = started.elapsed().as_secs();
                    let cause = format!("the TLS handshake did not end within {waited} s");
                    self.on_refused(remote, Refused { reason: "timeout", cause });
                }
                return None;
            }
            secured = self.secure(socket, remote, &mut registration) => secured,
        };
        let (socket, protocol) = secured?;
        registration.opener = Some(Arc::clone(&self));
        let socket = Severable::new(socket, registration);
        match (protocol, &self.peers) {
            (Protocol::PeerStream, Some(peers)) => {
                peer_stream::accept(socket, &**peers, &self.guard).await;
                None
            }
            _ => Some(socket),
        }
    }

    async fn secure(
        &self,
        socket: TcpStream,
        remote: SocketAddr,
        registration: &mut Registration,
    ) -> Option<(Box<dyn Socket>, Protocol)> {
        let first = first_byte(&socket).await.ok()?;
        match (&self.tls, first == tls::FIRST_BYTE) {
            (Some((tls, _)), true) => {
                return match tls.accept(socket).await {
                    Ok(Accepted { socket, peer, protocol }) => {
                        registration.connection.on_opened(remote, Some(peer));
                        Some((socket, protocol))
                    }
                    Err((refused, socket)) => {
                        self.on_refused(remote, refused);
                        refusal::close(socket).await;
                        None
                    }
                };
            }
            (Some((_, TlsMode::Require)), false) => {
                let cause = "the client spoke without TLS, which this port requires".to_owned();
                self.on_refused(remote, Refused { reason: "plain", cause });
                refusal::respond_to_plain(socket, first).await;
                return None;
            }
            (Some((_, mode)), false) => {
                registration.count_as_plain();
                // In this mode nodes no longer open plain connections, so the operator must find out
                // who still does.
                if *mode == TlsMode::Prefer && self.log.take_line(remote.ip(), "plain") {
                    tracing::warn!(%remote, "a caller without TLS is served, with all rights");
                }
            }
            (None, true) => {
                // HTTP responds with an error, by which the client knows that there is no TLS.
                let cause = "the client began TLS, and this port has no certificate".to_owned();
                self.on_refused(remote, Refused { reason: "handshake", cause });
            }
            (None, false) => {}
        }
        registration.connection.on_opened(remote, None);
        let protocol =
            if first == hello::FIRST_BYTE { Protocol::PeerStream } else { Protocol::Http };
        Some((Box::new(socket), protocol))
    }

    fn on_refused(&self, remote: SocketAddr, Refused { reason, cause }: Refused) {
        if reason == tls::ABANDONED {
            if self.log.take_line(remote.ip(), &cause) {
                tracing::info!(%remote, "{cause}");
            }
            return;
        }
        metrics::counter!("esker_tls_refusals_total", "reason" => reason).increment(1);
        self.guard.on_connection_refused(Some(remote), &cause);
        if self.log.take_line(remote.ip(), &cause) {
            tracing::warn!(%remote, "a connection was refused: {cause}");
        }
    }

    /// Reports a connection that is closed because its certificate is no longer valid.
    pub(super) fn on_invalidated(&self, remote: Option<SocketAddr>, cause: &str) {
        metrics::counter!("esker_connections_dropped_total", "reason" => "certificate")
            .increment(1);
        self.guard.on_connection_refused(remote, cause);
        let Some(remote) = remote else { return };
        if self.log.take_line(remote.ip(), &format!("closed {cause}")) {
            tracing::warn!(%remote, "a connection was closed: {cause}");
        }
    }
}

async fn severed(connection: &Connection) {
    std::future::poll_fn(|context| {
        if connection.poll_severed_read(context) { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
}

/// Waits for the first byte, and leaves it to be read.
async fn first_byte(socket: &TcpStream) -> io::Result<u8> {
    let mut byte = [0];
    match socket.peek(&mut byte).await? {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        _ => Ok(byte[0]),
    }
}
