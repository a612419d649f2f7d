//! A node's store: its assembly, its bootstrap, its traffic with other stores, and its heartbeats to
//! placement.
//!
//! Everything here connects the sockets of `esker-rpc` with the regions of `esker-raftstore`. It
//! decides nothing about regions.

pub(crate) mod addresses;
pub mod admin;
pub mod assembly;
pub mod bootstrap;
pub(crate) mod divergence;
pub mod heartbeats;
pub mod http;
pub mod known_stores;
mod link;
pub(crate) mod local_transport;
pub mod outbox;
pub(crate) mod raft_ingress;
pub mod rejoin;
pub mod space;
pub mod split_checker;
mod stale_peers;
pub mod store_slot;
pub mod upgrade;
