//! Message and flow-control limits, which servers, clients and admission control share.

/// The largest message in either direction. It is above every limit of the inner layers, so those
/// layers refuse what is too large for them, with a response that gives the reason.
pub const MAX_MESSAGE_BYTES: usize = 64 << 20;

/// How many unread bytes of one stream may be in flight. That is enough for 250 MB/s at a round trip of
/// a millisecond, and little enough that thousands of waiting clients take little memory.
pub const STREAM_WINDOW_BYTES: u32 = 256 << 10;

/// How many unread bytes of all streams of a connection together may be in flight.
pub const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;
