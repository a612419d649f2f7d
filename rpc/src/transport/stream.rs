//! Peer streams: Raft messages between two stores on sockets, with or without TLS, and without gRPC or a runtime.
//!
//! A store opens one connection to another for each of its *lanes*. A region always uses the same
//! lane, so its messages stay in order, and each lane can be written and read by another worker.
//!
//! | direction | bytes | module |
//! |---|---|---|
//! | to the receiver | a hello that names the cluster, the stores and the lane | `hello` |
//! | back | its acceptance, or the reason for its refusal | `hello` |
//! | to the receiver | frames of messages; an empty frame is a ping | `frame`, `outbound` |
//! | back | one byte a second at most, while bytes arrive | `inbound` |
//!
//! A sender that hears nothing for some seconds considers the connection dead.

pub(super) mod frame;
pub(crate) mod hello;
pub(super) mod inbound;
pub(super) mod outbound;

use std::io::{Read, Write};
use std::os::fd::AsFd;
use std::time::Duration;

use super::RaftHandler;

/// The most connections on which one store sends messages to another.
pub const MAX_LANES: usize = 8;

/// How often a receiver confirms that bytes arrive, and how often a sender checks that.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// A connection whose reads, writes and flushes return `WouldBlock` instead of waiting. The caller
/// then waits for its descriptor. It may buffer in both directions, as a TLS session does.
pub trait ByteStream: Read + Write + AsFd + Send + 'static {
    /// Whether it has no buffer of its own. Then a read that returns less than was asked for shows
    /// that nothing else waits, which saves a system call.
    fn is_unbuffered(&self) -> bool {
        false
    }
}

/// How a transport uses peer streams.
pub struct StreamOptions {
    /// Connections to each store: 1 to [`MAX_LANES`].
    pub lanes: usize,
    /// Maps a region to a number that never changes. That number modulo `lanes` is the region's lane.
    pub lane_key: Box<dyn Fn(u64) -> usize + Send + Sync>,
}

/// Region logic that reads peer streams itself.
pub trait StreamHandler: RaftHandler {
    /// Takes a stream that is meant for one of its stores. Must not block.
    fn take_stream(&self, stream: inbound::InboundStream);
}
