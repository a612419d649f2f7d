//! Message and flow-control limits, which servers, clients and admission control share.

/// The largest message in either direction. It is above every limit of the layers behind the
/// socket, so these layers refuse what is too large for them, with a response that gives the
/// reason.
pub const MAX_MESSAGE_BYTES: usize = 64 << 20;

/// How many unread bytes of one stream may be in flight: enough for 250 MB/s where a round trip takes a
/// millisecond, and so few that thousands of clients, whose requests wait, take little memory.
pub const STREAM_WINDOW_BYTES: u32 = 256 << 10;

/// How many unread bytes of all streams of a connection together may be in flight.
pub const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;
