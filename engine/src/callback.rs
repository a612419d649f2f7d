//! Calls from RocksDB into Rust. A panic that reached RocksDB would abort the process.

use std::panic::{AssertUnwindSafe, catch_unwind};

/// Runs a callback that only tunes RocksDB's work. After a panic it returns the default, with which RocksDB
/// goes on as if there were no callback.
pub(crate) fn or_default<T: Default>(callback: impl FnOnce() -> T) -> T {
    catch_unwind(AssertUnwindSafe(callback)).unwrap_or_default()
}
