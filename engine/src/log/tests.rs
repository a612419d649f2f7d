//! Tests of the log's flushes that need RocksDB's own state.

use std::time::Duration;

use rocksdb::properties;
use tempfile::TempDir;

use super::batch::MAX_POINT_DELETES;
use super::*;
use crate::MemoryEnv;

const MEMTABLE_BYTES: usize = 1 << 20;
/// Less than the longest delay of a flush.
const TIMEOUT: Duration = Duration::from_secs(30);

fn wait_until(holds: impl Fn() -> bool) {
    let began = Instant::now();
    while !holds() {
        assert!(began.elapsed() < TIMEOUT);
        std::thread::yield_now();
    }
}

/// An entry that fills a memtable, also when it is compressed.
fn append_large(log: &LogEngine, index: u64) {
    let step = |state: &u64| Some(state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1));
    let noise = std::iter::successors(Some(index), step).map(|state| (state >> 56) as u8);
    let mut batch = LogBatch::new();
    batch.append_with(1, index, |value| value.extend(noise.take(2 * MEMTABLE_BYTES)));
    log.write(&batch).unwrap();
}

fn await_file(log: &LogEngine) -> usize {
    wait_until(|| log.statistics().unwrap().sst_bytes > 0);
    log.statistics().unwrap().sst_bytes as usize
}

fn small_log() -> (LogEngine, TempDir) {
    let dir = tempfile::tempdir().unwrap();
    let options =
        EngineOptions { log_write_buffer_bytes: MEMTABLE_BYTES, ..EngineOptions::default() };
    (LogEngine::open(dir.path(), &options).unwrap(), dir)
}

/// A log whose flush of entry 1 has begun.
fn flushing_log() -> (LogEngine, TempDir) {
    let (log, dir) = small_log();
    append_large(&log, 1);
    // The next write switches the memtable.
    log.compact(2, 0, 1).unwrap();
    let flushes = || log.shared.db.property_int_value(properties::NUM_RUNNING_FLUSHES).unwrap();
    wait_until(|| flushes() == Some(1));
    (log, dir)
}

#[test]
fn a_value_that_is_truncated_in_the_next_memtable_reaches_no_file() {
    let (log, _dir) = flushing_log();
    log.compact(1, 1, 2).unwrap();
    append_large(&log, 2);
    log.compact(2, 0, 1).unwrap();
    assert!(await_file(&log) < MEMTABLE_BYTES / 16);
    assert_eq!(log.bounds(1).unwrap(), Some((2, 2)));
}

#[test]
fn entries_that_a_flush_empties_cause_no_compaction() {
    const ENTRIES: u64 = 1_000;
    let (log, _dir) = small_log();
    let property = |name| log.shared.db.property_int_value(name).unwrap().unwrap();
    // Turn compactions off, so that one stays pending.
    log.shared.db.set_options(&[("disable_auto_compactions", "true")]).unwrap();
    append_large(&log, 1);
    log.shared.db.flush().unwrap();

    let mut batch = LogBatch::new();
    (0..ENTRIES).for_each(|index| batch.append(3, index, &[7; MEMTABLE_BYTES / 900]));
    log.write(&batch).unwrap();
    log.compact(3, 0, ENTRIES).unwrap();
    assert_eq!(property(properties::NUM_IMMUTABLE_MEM_TABLE), 1);
    let _unpaced = log.shared.pacer.suspend_flushes();
    wait_until(|| property(properties::NUM_IMMUTABLE_MEM_TABLE) == 0);
    assert_eq!(property(properties::COMPACTION_PENDING), 0);
    assert_eq!((log.bounds(1).unwrap(), log.bounds(3).unwrap()), (Some((1, 1)), None));
}

#[test]
fn a_manual_flush_ends_the_delay_of_a_flush() {
    let (log, _dir) = flushing_log();
    log.begin_flush().unwrap();
    assert!(await_file(&log) > MEMTABLE_BYTES);
}

#[test]
fn a_close_ends_the_delay_of_a_flush() {
    let ((log, dir), began) = (flushing_log(), Instant::now());
    drop(log);
    assert!(began.elapsed() < TIMEOUT);
    let log = LogEngine::open(dir.path(), &EngineOptions::default()).unwrap();
    assert_eq!(log.bounds(1).unwrap(), Some((1, 1)));
}

#[test]
fn range_deletions_that_fill_a_memtable_count_as_one_for_the_pace_of_flushes() {
    let options = EngineOptions::in_memory(MemoryEnv::new());
    let log = LogEngine::open(Path::new("/log"), &options).unwrap();
    let mut batch = LogBatch::new();
    batch.remove(1);
    for _ in 0..LOG_RANGE_DELETIONS_PER_MEMTABLE / 2 {
        log.write(&batch).unwrap();
        log.compact(1, 0, 2 * MAX_POINT_DELETES).unwrap();
    }
    let filled = log.shared.pacer.filled_bytes() - log.written_bytes();
    assert_eq!(filled, options.log_write_buffer_bytes as u64);
}
