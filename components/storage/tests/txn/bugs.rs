//! Regression tests for the bugs that TiKV and TiDB are known to have had, each named for its
//! report. Where one cannot arise in Esker as it did there, its test is of the behaviour that it
//! broke. The bugs of clients are in `tests/system/txn/bugs.rs`.

mod async_commit;
mod gc;
mod pessimistic;
mod reads;
mod retries;
mod rollbacks;
