//! The placement driver: decides where Esker's data is placed, and issues the cluster's ids and
//! timestamps.
//!
//! **Inputs:** heartbeats of stores and of region leaders, clients' lookups and requests over gRPC
//! and HTTP, and the elections of its own Raft group. **Outputs:** responses, commands for region
//! leaders, and writes to its own replicated key space. It never touches user data.
//!
//! **Guarantees**
//!
//! - Ids never repeat and timestamps never go back, across leaders, restarts and clock steps:
//!   [`ids`], [`tso::oracle`]. One clock that jumps ahead does not drag timestamps with it:
//!   [`tso::clock_guard`].
//! - A deposed leader serves nothing. Every response is given under a lease of the very term whose
//!   state it comes from ([`leader`]).
//! - The cluster version never goes back, and advances only when every node supports it: `server/upgrade.rs`.
//! - A region is never left with fewer live voters than before: [`schedule`].
//!
//! **The region map is not authoritative.** It is built from the reports of region leaders. The
//! stores own the truth, and a new leader learns it from their heartbeats. Until a region's leader
//! has reported, clients are served what the previous placement leader knew, for at most half a
//! minute. If nothing is known, as after the bootstrap, a lookup waits briefly and then returns an
//! error that clients retry. It never guesses.
//!
//! The modules, from the inside out:
//!
//! | module | contents | I/O |
//! |---|---|---|
//! | [`map`], [`rules`], [`operator`], [`schedule`], [`cluster`] | the cluster's known state, its desired state, and the changes between them | none, the time is an argument |
//! | [`ids`], [`tso::oracle`] | sequences with a durable window | none |
//! | [`tso::clock_guard`] | the physical time of timestamps, despite faulty clocks | none |
//! | [`time`] | the cluster's time, by which raw values expire | none |
//! | [`keyspaces`], [`global_config`], [`etcd`] | the keyspaces, and the settings and pairs that clients share | none |
//! | [`gc`] | how far automatic garbage collection may go, and when | none |
//! | [`backup`] | the last backup, unfinished restores, deleted ranges and holds on merges | none |
//! | [`state`] | the durable state, and the replicated key space that holds it | behind a trait |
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
