//! Regression tests for known bugs of TiKV and TiDB, each named after its report. Where a bug
//! cannot arise in the same way in Esker, its test checks the behaviour that it broke. Client bugs
//! are in `tests/system/txn/bugs.rs`.

mod async_commit;
mod gc;
mod pessimistic;
mod reads;
mod retries;
mod rollbacks;
