//! The crate over real sockets on loopback, with small fakes behind its traits.

mod batch_commands;
mod connections;
mod gzip;
mod peer_streams;
mod resets;
mod serve;
mod support;
mod transport;
mod unserved;
