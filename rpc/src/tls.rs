//! Mutual TLS, for the connections that a process accepts and for those that it opens.
//!
//! [`Credentials`] name a bundle of CAs, a certificate with its key, revocation lists and roles. A [`Tls`]
//! holds what was loaded from them, and follows their files. It has no global state, so one process
//! may have many identities. It guarantees that:
//!
//! - no byte of a request is read or sent before the other side's certificate is verified, and no
//!   session is resumed;
//! - files that are unreadable or do not fit together never replace ones that work;
//! - a revocation that was read once stays in effect, whatever becomes of its file;
//! - a connection ends within seconds of the other side's certificate being revoked, losing its CA,
//!   changing its role, or expiring without a renewal;
//! - a node whose certificate is invalid closes its connections.
//!
//! Without the feature `tls` the types exist, and [`Tls::load`] fails.

#![cfg_attr(not(feature = "tls"), allow(dead_code))]

#[cfg(not(feature = "tls"))]
mod absent;
mod certificate;
mod credentials;
#[cfg(feature = "tls")]
mod handshake;
#[cfg(feature = "tls")]
mod material;
#[cfg(feature = "tls")]
mod reload;
#[cfg(feature = "tls")]
mod revocation;
#[cfg(feature = "tls")]
mod stream;
#[cfg(feature = "tls")]
mod trust;
#[cfg(feature = "tls")]
mod watched;
#[cfg(feature = "tls")]
mod x509;

use std::fmt;
use std::str::FromStr;
use std::sync::{Arc, OnceLock};

use tokio::net::TcpStream;

use crate::auth::Identity;
use crate::channel::Stream;
use crate::transport::ByteStream;

#[cfg(not(feature = "tls"))]
pub use absent::Tls;
pub use certificate::Certificate;
pub use credentials::Credentials;
#[cfg(feature = "tls")]
pub use reload::Tls;
#[cfg(feature = "tls")]
pub use revocation::Holder;

/// The first byte of every TLS connection: the type of a handshake record.
pub(crate) const FIRST_BYTE: u8 = 0x16;

/// What precedes the cause in the error of a client that refuses a server's certificate.
#[doc(hidden)]
pub const UNTRUSTED_SERVER: &str = "the server is not trusted: ";

/// Why credentials cannot be used, in one line that names the file and the remedy.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct TlsError(String);

/// A node's stage in the migration from plain connections to TLS. Nodes in neighbouring modes work
/// together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum TlsMode {
    /// Accepts both, and opens plain connections.
    Accept,
    /// Accepts both, and opens TLS connections.
    Prefer,
    /// Accepts and opens only TLS connections.
    #[default]
    Require,
}

impl TlsMode {
    /// Whether a caller without TLS is served. It then has all rights.
    pub fn allows_plain(self) -> bool {
        self != TlsMode::Require
    }
}

impl fmt::Display for TlsMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            TlsMode::Accept => "accept",
            TlsMode::Prefer => "prefer",
            TlsMode::Require => "require",
        })
    }
}

impl FromStr for TlsMode {
    type Err = TlsError;

    fn from_str(text: &str) -> Result<Self, TlsError> {
        let modes = [TlsMode::Accept, TlsMode::Prefer, TlsMode::Require];
        modes.into_iter().find(|mode| mode.to_string() == text).ok_or_else(|| {
            TlsError(format!("`{text}` is not a TLS mode; write accept, prefer or require"))
        })
    }
}

/// What a connection carries. The handshake names it (ALPN).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Protocol {
    Http,
    PeerStream,
}

/// The other side of a TLS connection, whose certificate was verified.
#[derive(Debug)]
pub(crate) struct Peer {
    /// `None` for a server, which the dialled host identifies.
    pub(crate) identity: Option<Arc<Identity>>,
    /// Set when the certificate is no longer valid, to the reason. The connection then fails.
    pub(crate) invalid: OnceLock<String>,
}

/// A connection that the port has accepted with TLS.
pub(crate) struct Accepted {
    pub(crate) socket: Box<dyn Socket>,
    pub(crate) peer: Arc<Peer>,
    pub(crate) protocol: Protocol,
}

/// The `reason` of a handshake that the client gave up without an alert. That is no fault: clients
/// dial several nodes at once, and keep the first that responds.
pub(crate) const ABANDONED: &str = "abandoned";

/// Why a connection is refused.
#[derive(Clone, Debug)]
pub(crate) struct Refused {
    /// The label of the metric.
    pub(crate) reason: &'static str,
    pub(crate) cause: String,
}

/// Puts a connection's TLS session, if it has one, around its socket.
pub(crate) type Resume = Box<dyn FnOnce(Box<dyn ByteStream>) -> Box<dyn ByteStream> + Send>;

/// A TCP connection, with or without TLS, that can leave the runtime.
pub(crate) trait Socket: Stream {
    fn into_parts(self: Box<Self>) -> (TcpStream, Resume);
}

impl Socket for TcpStream {
    fn into_parts(self: Box<Self>) -> (TcpStream, Resume) {
        (*self, Box::new(|socket| socket))
    }
}
