//! A deterministic simulator of a whole cluster in one thread.
//!
//! It runs the production code of stores on RocksDB, of placement members with their replicated
//! state, and of clients with their routing and retries. Only their surroundings are simulated.
//! Time stands still while any task has work, and then jumps to the next timer ([`clock`], and
//! tokio's paused time). The network delays, loses, reorders and partitions ([`network`],
//! [`wire`]). Disks lose unsynced data, stall and fail ([`disk`]). The parts of a store run in
//! random order ([`machine`]).
//!
//! A seed decides everything: the [`plan`], and the operating system's randomness ([`entropy`]). So
//! a run replays exactly.
//!
//! It checks that:
//!
//! - the history of every key is linearizable ([`history`]); scans, times to live, timestamps and
//!   ids are as promised ([`actors`]);
//! - transactions have snapshot isolation, and leave no lock that cannot be resolved ([`transactions`]);
//! - in [plans of their own](plan::Plan::serializable), transactions with range reads, range deletions,
//!   operands, versionstamps and expiring rows are strictly serializable;
//! - with [observers](plan::Plan::with_observers), a watcher's replayed state equals the cluster's
//!   data;
//! - no safe point is in the future, or passes an unresolved lock ([`safe_points`]);
//! - with observers, every backup restores to the history at its timestamp ([`backup`]);
//! - a store sends a vote or an acknowledgement only after it is in the log ([`wire`]);
//! - no store or member runs with less of its log than it had synced ([`wal_fault`]);
//! - a store whose disk is full refuses data and takes deletes ([`full_disk`]), and load that cannot be
//!   split is left alone ([`actors::hot_keys`]);
//! - a single fault has its expected outcome ([`scenario`]): only a bad disk moves leaders, and
//!   only those of its own store ([`fault_isolation`]); an altered replica is found and replaced
//!   ([`corruption`]); a region that permanently loses its majority recovers all surviving writes
//!   ([`quorum_loss`]); placement survives any fault of its leader ([`placement_failover`]);
//! - when the faults are over, the cluster converges within a bound, the regions tile the key
//!   space, placement knows them, replicas are equal byte for byte, and nothing is left over
//!   ([`settle`]).

pub mod actors;
pub mod backup;
pub mod boundaries;
pub mod clock;
pub mod corruption;
pub mod disk;
pub mod entropy;
pub mod fault;
pub mod fault_isolation;
pub mod full_disk;
pub mod history;
pub mod journal;
pub mod machine;
pub mod network;
pub mod operator;
pub mod paused_leader;
pub mod placement_failover;
pub mod plan;
pub mod quorum_loss;
pub mod run;
pub mod runner;
pub mod safe_points;
pub mod scenario;
pub mod settle;
pub mod shrink;
pub mod transactions;
pub mod wal_fault;
pub mod wire;
pub mod world;
