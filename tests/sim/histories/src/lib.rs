//! Transactional workloads, the history of their clients' observations, and checkers of snapshot
//! isolation.
//!
//! This crate is for tests only. The cluster simulator and `tests/system/histories.rs` each supply
//! a cluster and its faults, and use these modules:
//!
//! | module | role |
//! |---|---|
//! | [`workload`] | chooses the keys that a transaction reads, and the values that it writes |
//! | [`session`] | one client, which runs these transactions in every supported mode |
//! | [`history`] | the reads, writes and outcomes of all clients |
//! | [`check`] | three independent checkers |
//!
//! Nothing here reads a clock or the system's randomness, so a simulation can be replayed.

pub mod check;
pub mod history;
pub mod session;
pub mod workload;

pub use check::Violation;
pub use history::History;
pub use session::Session;
pub use workload::Workload;
