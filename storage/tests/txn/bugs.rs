//! The bugs that TiKV and TiDB are known to have had, each by its name. Where one cannot arise in Esker as it did
//! there, its test is of the behaviour that it broke. A6 and G are a client's: they are in `tests/txn/bugs.rs` of the
//! root package.

mod async_commit;
mod gc;
mod pessimistic;
mod reads;
mod retries;
mod rollbacks;
