//! Regression tests of a store's directory.

use std::fs;
use std::path::Path;

use esker_engine::{DataDir, DirError, EngineOptions, Ident, Kind};

use crate::copy;

/// Opens the directory as a starting store does, up to the point where it would send its first
/// message.
fn start(directory: &Path) -> Result<(), DirError> {
    let options = EngineOptions {
        block_cache_bytes: 4 << 20,
        write_buffer_bytes: 4 << 20,
        log_write_buffer_bytes: 4 << 20,
        log_preallocation_bytes: 64 << 10,
        max_open_files: 64,
        ..EngineOptions::default()
    };
    let mut data = DataDir::open(directory, Kind::Store)?;
    let engines = data.open_engines(&options)?;
    if data.ident().is_none() {
        data.bootstrap(Ident { cluster_id: 7, store_id: 3 }, 11, &engines)?;
    }
    data.begin(&engines)?;
    Ok(())
}

#[test]
fn a_store_does_not_open_with_the_log_of_an_earlier_start() {
    let root = tempfile::tempdir().expect("a directory");
    let (directory, aside) = (root.path().join("store"), root.path().join("aside"));
    let log = directory.join("log");
    start(&directory).expect("it starts");
    copy(&log, &aside).expect("it is copied");
    start(&directory).expect("it starts again");
    fs::remove_dir_all(&log).expect("it is removed");
    copy(&aside, &log).expect("it is put back");
    start(&directory).expect_err("the log is older than the data");
}
