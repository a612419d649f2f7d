//! A sequential load, whose files go down the levels as they are.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::time::{Duration, Instant};

use esker_engine::{Cf, KvBatch};

use crate::{Fixture, noise};

const BATCH_KEYS: u64 = 1_024;

fn files(fixture: &Fixture) -> BTreeSet<OsString> {
    let entries = std::fs::read_dir(fixture.path("kv")).expect("a directory");
    let names = entries.map(|entry| entry.expect("an entry").file_name());
    names.filter(|name| name.as_encoded_bytes().ends_with(b".sst")).collect()
}

#[test]
fn the_files_of_a_sequential_load_are_never_rewritten() {
    let fixture = Fixture::on_disk();
    let (kv, value, mut keys) = (fixture.kv(), noise(1 << 10), 0_u64..);
    let mut write_mib = |mib: u64| {
        for _ in 0..mib {
            let mut batch = KvBatch::new();
            for key in keys.by_ref().take(BATCH_KEYS as usize) {
                batch.put(Cf::Default, &key.to_be_bytes(), &value);
            }
            kv.write(&batch).expect("a write");
        }
        kv.adapt_compression();
    };
    write_mib(32);
    let mut flushed = BTreeSet::new();
    for _ in 0..12 {
        write_mib(8);
        kv.persist().expect("a flush");
        flushed.extend(files(&fixture));
        // The end of a snapshot has RocksDB look for files whose sequence numbers it can drop.
        drop(kv.snapshot());
    }
    let began = Instant::now();
    while kv.lsm_shape(Cf::Default).expect("its files").files[0] >= 4 {
        assert!(began.elapsed() < Duration::from_secs(10), "{:?}", kv.lsm_shape(Cf::Default));
        std::thread::yield_now();
    }
    assert_eq!((flushed.len(), files(&fixture)), (12, flushed));
}
