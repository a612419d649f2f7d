//! The Raft logs of a store: writing, reading back, truncating and reclaiming.

pub(crate) mod fetcher;
pub(crate) mod flusher;
pub(crate) mod quota;
pub(crate) mod reader;
pub(crate) mod reclaimer;
pub(crate) mod stored_log;
pub(crate) mod writer;
