//! Transactional workloads, the history of their clients' observations, and checkers of their
//! isolation.
//!
//! This crate is for tests only. The cluster simulator and `tests/system/histories.rs` each supply
//! a cluster and its faults, and use these modules:
//!
//! | module | role |
//! |---|---|
//! | [`workload`] | snapshot-isolated transactions of gets and puts, each family with its own invariant |
//! | [`program`] | serializable and snapshot-isolated transactions of all operations, on shared keys |
//! | [`session`] | one client, which runs both kinds in every supported mode |
//! | [`history`], [`attempt`] | the reads, writes and outcomes of all clients |
//! | [`check`] | the checkers |
//!
//! Nothing here reads a clock or the system's randomness, so a simulation can be replayed.

pub mod attempt;
pub mod check;
pub mod history;
pub mod program;
pub mod session;
pub mod workload;

pub use check::Violation;
pub use history::History;
pub use program::Role;
pub use session::Session;
pub use workload::Workload;
