//! Message and flow-control limits, which servers, clients and admission control share.

/// The largest message in either direction. It is above every limit of the inner layers, so those
/// layers refuse what is too large for them, with a response that gives the reason.
pub const MAX_MESSAGE_BYTES: usize = 64 << 20;

/// How many unread bytes of one stream may be in flight. That is enough for 250 MB/s at a round trip of
/// a millisecond, and little enough that thousands of waiting clients take little memory.
pub const STREAM_WINDOW_BYTES: u32 = 256 << 10;

/// How many unread bytes of all streams of a connection together may be in flight.
pub const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;

/// The largest argument of a function.
pub const MAX_ARGUMENT_BYTES: usize = 1 << 20;

/// The most bytes that a function may emit in one run.
pub const MAX_RUN_RESULT_BYTES: usize = 16 << 20;

/// How long one run of a function may take.
pub const RUN_TIME_LIMIT: std::time::Duration = std::time::Duration::from_secs(5);

/// The most keys and ranges, together, in the read set of one request.
pub const MAX_READ_SET_ENTRIES: usize = 16_384;

/// How far ahead of placement's time a required commit timestamp may be, in milliseconds.
pub const MAX_COMMIT_LEAD_MS: u64 = 1_000;
