//! A node's placement member: the replicated state of the placement driver, and the membership
//! protocol of its Raft group.
//!
//! Operators' commands and other members' probes flow in, and a [`state::MemberState`] for
//! `esker-placement` flows out. A group is bootstrapped only once, and a member that has lost durable
//! state never votes under its old id.

pub mod bootstrap;
pub mod ids;
pub mod join;
pub mod members;
mod membership;
pub mod registry;
pub mod service;
pub(crate) mod stale_dir;
pub mod state;
pub mod store_link;
mod unsafe_recovery;
mod voters;
