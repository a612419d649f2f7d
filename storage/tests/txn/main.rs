//! Transactions on real stores, asked as clients ask them: by wire types, through the one entrance.
//!
//! `harness` has the stores, their network and their placement. `bugs` has a test for each bug that TiKV and TiDB are
//! known to have had. The other modules follow the cases at the top of the files of `storage/src/txn`.

mod bad_input;
mod bugs;
mod collection;
mod endings;
mod faults;
mod harness;
mod kills;
mod locking;
mod model;
mod prewrites;
mod ranges;
mod rounded;
mod scans;
mod stale;
mod statuses;
mod waits;
