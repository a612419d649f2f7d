//! Tests of the pacer with RocksDB, and of its suspension.

use rocksdb::{DB, WaitForCompactOptions};
use tempfile::TempDir;

use super::*;
use crate::file_system;

const MIB: usize = 1 << 20;

/// Other tests do not suspend it.
fn unshared_pacer() -> Arc<Pacer> {
    let suspensions = Box::leak(Box::new(Suspensions::none()));
    Arc::new(Pacer { suspensions, ..Arc::into_inner(Pacer::new(64 * MIB, 1)).unwrap() })
}

fn open(configure: impl FnOnce(&mut Options)) -> (DB, Arc<Pacer>, TempDir) {
    let (dir, pacer) = (tempfile::tempdir().unwrap(), unshared_pacer());
    let mut options = Options::default();
    options.create_if_missing(true);
    configure(&mut options);
    file_system::install(&mut options, false);
    pacer.install(&mut options);
    (DB::open(&options, dir.path()).unwrap(), pacer, dir)
}

#[test]
fn what_somebody_waits_for_is_not_paced() {
    let pacer = unshared_pacer();
    let are_paced = || {
        pacer.count_write(MIB);
        [pacer.flush_pause(1 << 30), pacer.compaction_pause(1 << 30)].map(|it| !it.is_zero())
    };
    assert_eq!(are_paced(), [true, true]);
    let waits = pacer.suspend_flushes();
    assert_eq!(are_paced(), [false, true]);
    drop(waits);
    pacer.set_debt(0, true);
    assert_eq!(are_paced(), [false, false]);
    pacer.set_debt(0, false);
    assert_eq!(are_paced(), [true, true]);
}

#[test]
fn only_automatic_compactions_ask_the_pacer() {
    let (db, pacer, _dir) = open(|options| options.set_level_zero_file_num_compaction_trigger(3));
    let flush_files = |count| {
        for _ in 0..count {
            db.put("key", "value").unwrap();
            db.flush().unwrap();
        }
        db.wait_for_compact(&WaitForCompactOptions::default()).unwrap();
    };
    let was_asked = || pacer.compactions.lock().refilled_at.is_some();

    flush_files(2);
    db.compact_range(None::<&[u8]>, None::<&[u8]>);
    assert_eq!(db.get("key").unwrap().unwrap(), b"value");
    assert!(!was_asked());
    flush_files(3);
    assert!(was_asked());

    drop(db);
    assert_eq!(Arc::strong_count(&pacer), 1);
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
