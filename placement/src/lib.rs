//! The placement driver: it decides where Esker's data is placed, and hands out the cluster's ids
//! and timestamps.
//!
//! **What flows in**: heartbeats of stores and of regions' leaders, lookups and requests of clients
//! over gRPC and HTTP, and the outcome of its own group's elections. **What flows out**: responses,
//! commands for regions' leaders, and writes to its own replicated key space. It never touches user
//! data.
//!
//! **What it promises**
//!
//! - Ids never repeat and timestamps never go back, across leaders, restarts and clock steps: [`ids`],
//!   [`tso::oracle`]. One clock that jumps ahead does not take them along: [`tso::clock_guard`].
//! - A deposed leader serves nothing. Every response is given under a lease of the very term whose
//!   state it comes from ([`leader`]).
//! - The cluster version never goes back, and advances only when every node supports it: `server/upgrade.rs`.
//! - A region is never left with fewer live voters than before: [`schedule`].
//!
//! **What it does not rely on.** The map from keys to regions is made of what the regions' leaders report. The
//! stores own that truth, and a new leader learns it from their heartbeats. Until the leader of a region has
//! reported, clients are served what the last leader of placement knew of it, for half a minute at most. Where
//! nothing is known, as after the bootstrap, a lookup waits for a moment and returns an error that clients retry,
//! never a guess.
//!
//! The modules, from the inside out:
//!
//! | module | what is in it | I/O |
//! |---|---|---|
//! | [`map`], [`rules`], [`operator`], [`schedule`], [`cluster`] | the cluster as known, what it is to be like, and what to do about it | none, the time is an argument |
//! | [`ids`], [`tso::oracle`] | sequences with a durable window | none |
//! | [`tso::clock_guard`] | how time goes on in timestamps, whatever the clocks do | none |
//! | [`time`] | the cluster's time, by which raw values expire | none |
//! | [`keyspaces`], [`global_config`], [`etcd`] | the key spaces, and the settings and pairs that clients share | none |
//! | [`gc`] | how far automatic garbage collection may go, and when | none |
//! | [`backup`] | the last backup, unfinished restores, deleted ranges and holds on merges | none |
//! | [`state`] | what is durable, and the key space that it is in | behind a trait |
//! | [`leader`] | one leader term: loads, keeps windows, schedules, ends | yes |
//! | [`server`] | gRPC and HTTP | yes |

pub mod backup;
pub mod cluster;
pub mod etcd;
pub mod gc;
pub mod global_config;
pub mod ids;
pub mod keyspaces;
pub mod leader;
pub mod map;
pub mod operator;
pub mod rules;
pub mod schedule;
pub mod server;
pub mod state;
pub mod time;
pub mod tso;

#[cfg(test)]
mod testing;

pub use esker_model::MemberId;
pub use operator::OperatorLimits;
pub use schedule::ScheduleConfig;
pub use server::{LocalTimestamps, LockResolver, PlacementConfig, PlacementServer, StoreLink};
pub use state::{
    CorruptState, Leadership, MemberInfo, Pairs, ReplicatedState, StateError, StateWrite, Versions,
    skip_lost_windows,
};
