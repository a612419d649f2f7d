//! Workloads of transactions, what their clients saw, and whether snapshot isolation allows it.
//!
//! For tests alone. The simulator of whole clusters and `tests/system/histories.rs` bring a cluster and its
//! faults. This crate brings the rest:
//!
//! | module | what it is |
//! |---|---|
//! | [`workload`] | which keys a transaction reads, and what it writes then |
//! | [`session`] | one client, which runs such transactions in every way that there is |
//! | [`history`] | what all clients saw |
//! | [`check`] | three checkers that know nothing of each other |
//!
//! Nothing here reads a clock or draws from the system. So a simulation replays.

pub mod check;
pub mod history;
pub mod session;
pub mod workload;

pub use check::Violation;
pub use history::History;
pub use session::Session;
pub use workload::Workload;
