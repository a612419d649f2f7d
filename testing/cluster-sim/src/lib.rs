//! A deterministic simulator of a whole cluster in one thread.
//!
//! Any number of stores on RocksDB, the placement driver's members with their replicated state, and
//! clients with all their routing and repeating: the code that a node runs, put together in another
//! way. What is simulated is what is around it. Time does not advance until nobody has anything to do,
//! and then jumps to the next moment at which somebody has ([`clock`], and tokio's paused time). The
//! network delays, loses, reorders and partitions ([`network`], [`wire`]). Disks lose what was not
//! synced, stall, and fail ([`disk`]). The parts of a store get their turns in any order
//! ([`machine`]).
//!
//! A seed decides everything ([`plan`]), also what the operating system would: [`entropy`]. So it
//! replays word for word.
//!
//! What is checked:
//!
//! - the history of every key is linearizable ([`history`]); scans, times to live, timestamps and
//!   ids are as promised ([`actors`]);
//! - transactions have snapshot isolation, and leave no lock that cannot be resolved ([`transactions`]);
//! - with [observers](plan::Plan::with_observers), what a watcher replays is what the cluster has;
//! - no safe point is in the future, or passes an unresolved lock ([`safe_points`]);
//! - with observers, every backup restores to the history at its timestamp ([`backup`]);
//! - what a message between stores promises is in its sender's log ([`wire`]);
//! - no store or member runs with less of its log than it had synced ([`wal_fault`]);
//! - a store whose disk is full refuses data and takes deletes ([`full_disk`]), and load that cannot be
//!   split is left alone ([`actors::hot_keys`]);
//! - what must come of one thing that happens alone ([`scenario`]): a fault in one store moves no leaders
//!   but its own, and these only for a bad disk ([`fault_isolation`]); a replica whose data was altered is found
//!   and replaced ([`corruption`]); regions whose majority is lost permanently go on with all that is left
//!   ([`quorum_loss`]); placement goes on whatever happens to the member that leads it ([`placement_failover`]);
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
