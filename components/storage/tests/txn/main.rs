//! Transactions on real stores, sent as clients send them: as wire types, through the single entry
//! point.
//!
//! `harness` has the stores, their network and their placement. `bugs` has a test for each bug that TiKV and TiDB are
//! known to have had. The other modules follow the cases at the top of the files of `components/storage/src/txn`.

mod bad_input;
mod bugs;
mod bulk;
mod callers;
mod commit_and_resolve;
mod exact_commits;
mod faults;
mod feed;
mod gc;
mod harness;
mod leader_crash;
mod lock_wait;
mod model;
mod operands;
mod ownership;
mod pessimistic_lock;
mod prewrites;
mod range_deletion;
mod ranges;
mod raw;
mod response_quota;
mod rounded_boundaries;
mod row_expiry;
mod scans;
mod stale_reads;
mod txn_status;
mod validation;
mod volatile_locks;
