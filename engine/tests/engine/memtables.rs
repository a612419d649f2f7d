//! Memtables with entries of every size, several writers and old snapshots, compared with a map.

use std::collections::BTreeMap;
use std::thread;
use std::time::{Duration, Instant};

use esker_engine::{Cf, KvBatch, KvEngine, KvSnapshot};

use crate::{Fixture, noise};

type Pairs = BTreeMap<Vec<u8>, Vec<u8>>;

const KEYS: usize = 300;
/// In a node, out of line, and too large for a block. Some lengths take two bytes that begin with 0x80.
const VALUE_BYTES: [usize; 7] = [0, 1, 128, 230, 256, 1_000, 140_000];

/// Some are so long that their length takes two bytes.
fn key(writer: u8, number: usize) -> Vec<u8> {
    let filler = if number.is_multiple_of(10) { 200 } else { 0 };
    [&[writer], number.to_string().as_bytes(), &vec![b'x'; filler]].concat()
}

fn assert_holds(view: &KvSnapshot, writer: u8, expected: &Pairs) {
    for key in (0..KEYS).map(|number| key(writer, number)) {
        assert!(view.get(Cf::Default, &key).expect("a read").as_ref() == expected.get(&key));
    }
    let mut iter = view.iter(Cf::Default, &[writer], Some(&[writer + 1]));
    iter.seek_to_last();
    for (key, value) in expected.iter().rev() {
        assert!(iter.valid().expect("a step") && iter.key() == key && iter.value() == value);
        iter.prev();
    }
    assert!(!iter.valid().expect("a step"));
}

fn write_and_compare(kv: &KvEngine, writer: u8) {
    let (values, mut pairs) = (noise(200_000), Pairs::new());
    let mut earlier = (kv.snapshot(), pairs.clone());
    for step in 1..=2_000 {
        let (key, mut batch) = (key(writer, step * 7 % KEYS), KvBatch::new());
        if step % 11 == 0 {
            batch.delete(Cf::Default, &key);
            pairs.remove(&key);
        } else if step % 601 == 0 {
            batch.delete_range(Cf::Default, &[writer], Some(&key));
            pairs = pairs.split_off(&key);
        } else {
            let value = &values[step..][..VALUE_BYTES[step % VALUE_BYTES.len()]];
            batch.put(Cf::Default, &key, value);
            pairs.insert(key, value.to_vec());
        }
        kv.write(&batch).expect("a write");
        if step % 250 == 0 {
            assert_holds(&earlier.0, writer, &earlier.1);
            earlier = (kv.snapshot(), pairs.clone());
            assert_holds(&earlier.0, writer, &pairs);
        }
    }
}

#[test]
fn every_snapshot_reads_what_concurrent_writers_had_written() {
    let kv = &Fixture::in_memory().kv();
    thread::scope(|scope| {
        for writer in 1..=3 {
            scope.spawn(move || write_and_compare(kv, writer));
        }
    });
}

#[test]
fn keys_that_do_not_fit_into_the_hash_index_are_found() {
    /// The index of a memtable of 16 MiB has 65,536 slots.
    const PAIRS: u32 = 100_000;
    let mut fixture = Fixture::in_memory();
    fixture.options.write_buffer_bytes = 16 << 20;
    let (kv, mut batch) = (fixture.kv(), KvBatch::new());
    for number in 0..PAIRS {
        batch.put(Cf::Default, &number.to_be_bytes(), &number.to_le_bytes());
    }
    kv.write(&batch).expect("a write");
    assert_eq!(kv.lsm_shape(Cf::Default).expect("a shape").in_memory, u64::from(PAIRS));
    for number in 0..PAIRS + 1_000 {
        let expected = (number < PAIRS).then(|| number.to_le_bytes().to_vec());
        assert_eq!(kv.get(Cf::Default, &number.to_be_bytes()).expect("a read"), expected);
    }
}

#[test]
fn the_memory_of_a_flushed_memtable_is_counted_and_returned_when_writes_end() {
    const WRITTEN_BYTES: usize = 12 << 20;
    let kv = Fixture::in_memory().kv();
    let mut batch = KvBatch::new();
    for number in 0..WRITTEN_BYTES >> 10 {
        batch.put(Cf::Default, &number.to_be_bytes(), &[7; 1 << 10]);
    }
    kv.write(&batch).expect("a write");
    assert!(kv.statistics().expect("statistics").memtable_bytes >= WRITTEN_BYTES as u64);
    kv.persist().expect("a flush");
    assert_eq!(kv.trim_memory(), 0, "writes may go on");
    // RocksDB frees the memtable a moment after it reports the flush.
    let deadline = Instant::now() + Duration::from_secs(30);
    let mut returned = 0;
    while returned < WRITTEN_BYTES / 2 {
        assert!(Instant::now() < deadline, "only {returned} bytes were returned");
        returned += kv.trim_memory();
        thread::yield_now();
    }
}
