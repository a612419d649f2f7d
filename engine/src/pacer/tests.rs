//! Tests of the pacer with RocksDB, and of its suspension.

use rocksdb::statistics::Histogram;
use rocksdb::{DB, WaitForCompactOptions};
use tempfile::TempDir;

use super::*;
use crate::file_system;

const MIB: usize = 1 << 20;

fn open(configure: impl FnOnce(&mut Options)) -> (DB, Arc<Pacer>, TempDir) {
    let (dir, pacer) = (tempfile::tempdir().unwrap(), Pacer::new(64 * MIB, FlushStart::Immediate));
    let mut options = Options::default();
    options.create_if_missing(true);
    configure(&mut options);
    file_system::install(&mut options, false);
    pacer.install(&mut options);
    (DB::open(&options, dir.path()).unwrap(), pacer, dir)
}

#[test]
fn what_somebody_waits_for_is_not_paced() {
    let [pacer, other] = [FlushStart::Delayed; 2].map(|start| Pacer::new(64 * MIB, start));
    let _elsewhere = other.suspend_all();
    let are_paced = || {
        pacer.count_write(MIB);
        let (flush, compaction) = (pacer.flush_pause(1 << 30), pacer.compaction_pause(1 << 30));
        [pacer.delays_flush(), !flush.is_zero(), !compaction.is_zero()]
    };
    assert_eq!(are_paced(), [true; 3]);
    let waits = pacer.suspend_flushes();
    assert_eq!(are_paced(), [false, false, true]);
    drop(waits);
    pacer.set_debt(0, true);
    assert_eq!(are_paced(), [false; 3]);
    pacer.set_debt(0, false);
    assert_eq!(are_paced(), [true; 3]);
    let (_later, at_once) = (pacer.suspend_all_after(Duration::MAX), pacer.suspend_all());
    assert_eq!(are_paced(), [false; 3]);
    drop(at_once);
    assert_eq!(are_paced(), [true; 3]);
    pacer.stop();
    assert_eq!(are_paced(), [false; 3]);
}

#[test]
fn automatic_and_manual_compactions_ask_the_pacer() {
    let (db, pacer, _dir) = open(|options| options.set_level_zero_file_num_compaction_trigger(3));
    let flush_files = |count| {
        for _ in 0..count {
            // Files of one key would be moved, and not read.
            db.put("key", "value").unwrap();
            db.put("last", "value").unwrap();
            db.flush().unwrap();
        }
        db.wait_for_compact(&WaitForCompactOptions::default()).unwrap();
    };
    let was_asked = || pacer.compactions.lock().refilled_at.take().is_some();

    flush_files(2);
    assert_eq!(db.get("key").unwrap().unwrap(), b"value");
    assert!(!was_asked());
    db.compact_range(None::<&[u8]>, None::<&[u8]>);
    assert!(was_asked());
    flush_files(3);
    assert!(was_asked());

    drop(db);
    assert_eq!(Arc::strong_count(&pacer), 1);
}

#[test]
fn a_compaction_reads_many_blocks_at_once() {
    const BLOCKS: u32 = 1_000;
    let mut options = Options::default();
    options.enable_statistics();
    options.set_compaction_readahead_size(MIB / 8);
    options.set_compression_type(rocksdb::DBCompressionType::None);
    options.create_if_missing(true);
    let (db, _pacer, _dir) = open(|used| *used = options.clone());
    for _ in 0..2 {
        (0..BLOCKS / 2).for_each(|key| db.put(key.to_be_bytes(), [0; 4 << 10]).unwrap());
        db.flush().unwrap();
    }
    db.compact_range(None::<&[u8]>, None::<&[u8]>);
    let reads = options.get_histogram_data(Histogram::SstReadMicros).count();
    assert!((1..u64::from(BLOCKS) / 10).contains(&reads), "{reads} reads");
}

#[test]
fn only_the_flush_of_a_full_memtable_asks_the_pacer() {
    let (db, pacer, _dir) = open(|options| {
        options.set_write_buffer_size(8 * MIB);
        options.set_bytes_per_sync(MIB as u64 / 8);
        options.set_compression_type(rocksdb::DBCompressionType::None);
    });
    let write_mib = |count: u8| (0..count).for_each(|key| db.put([key], vec![key; MIB]).unwrap());
    let was_asked = || pacer.flushes.lock().credit < 0.0;

    write_mib(4);
    db.flush().unwrap();
    assert!(!was_asked());
    write_mib(12);
    db.wait_for_compact(&WaitForCompactOptions::default()).unwrap();
    assert!(was_asked());
}

#[test]
fn every_open_engine_adds_to_the_thread_pools() {
    let engines: Vec<_> =
        (0..9).map(|_| open(|options| options.set_max_background_jobs(3))).collect();
    // Safety: this is a handle on the default environment, which is given back.
    let (flush_threads, compaction_threads) = unsafe {
        let env = librocksdb_sys::rocksdb_create_default_env();
        let flush_threads = librocksdb_sys::rocksdb_env_get_high_priority_background_threads(env);
        let compaction_threads = librocksdb_sys::rocksdb_env_get_background_threads(env);
        librocksdb_sys::rocksdb_env_destroy(env);
        (flush_threads as usize, compaction_threads as usize)
    };
    assert!(flush_threads >= engines.len() && compaction_threads >= 3 * engines.len());
}
