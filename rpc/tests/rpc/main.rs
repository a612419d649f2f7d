//! The crate over real sockets on loopback, with small fakes behind its traits.

mod batch_commands;
mod connections;
mod gzip;
mod inline;
mod peer_streams;
#[cfg(feature = "tls")]
mod pki;
mod resets;
mod serve;
mod support;
#[cfg(feature = "tls")]
mod tls;
mod transport;
mod unserved;
