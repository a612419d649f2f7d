//! etcd's v3 API on sharded data. `docs/design/etcd.md` has the design.
//!
//! Calls of etcd's clients flow in at any placement member. One sequencer, on the member that leads, gives
//! their writes revisions, and commits them in batches as transactions of a reserved keyspace.
//!
//! | module | what is in it | I/O |
//! |---|---|---|
//! | `layout`, `span`, `log`, `journal`, `restores` | the rows of the keyspace | none |
//! | `state` | the cache, the latest changes, counts, leases and subscribers | none |
//! | `view`, `eval` | the semantics of requests | reads, behind a trait |
//! | `sequencer`, `watch`, `election` | batches and fencing; streams of changes; locks | reads and commits, behind a trait |
//! | `server`, `rights`, `quotas` | gRPC, forwarding, roles and memory | yes |
//! | [`backup`] | the rows that a backup needs, and a restore's calls | a client |
//! | [`concurrency`] | locks and elections for Rust programs | a client |

#![warn(missing_docs)]

pub mod backup;
pub mod concurrency;
mod election;
mod error;
mod eval;
mod journal;
mod layout;
mod log;
pub mod proto;
mod quotas;
mod recipe;
mod restores;
mod rights;
mod sequencer;
mod server;
mod span;
mod state;
mod storage;
#[cfg(test)]
mod tests;
mod view;
mod watch;

pub use layout::KEYSPACE_ID;
pub use server::EtcdServer;
