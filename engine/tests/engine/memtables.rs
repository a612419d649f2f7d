//! Memtables with entries of every size, several writers and old snapshots, compared with a map.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use esker_engine::{Cf, KvBatch, KvEngine, KvSnapshot};

use crate::{Fixture, noise};

type Pairs = BTreeMap<Vec<u8>, Vec<u8>>;

const KEYS: usize = 300;
/// The last is too large for a block.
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

/// Keys that the tree's nodes can hardly tell apart: prefixes of each other, with zeros at their end, and
/// different only behind a long common part. Short ones recur, and get many versions.
fn similar_keys(count: usize) -> Vec<Vec<u8>> {
    let key = |random: &[u8]| {
        let tail = random[2..][..usize::from(random[1]) % 13].iter();
        let tail = tail.map(|byte| [0, 1, 0x80, 0xff][usize::from(byte >> 6)]);
        std::iter::repeat_n(b'k', [1, 9, 150][usize::from(random[0]) % 3]).chain(tail).collect()
    };
    noise(count * 16).chunks(16).map(key).collect()
}

#[test]
fn similar_keys_are_found_in_their_order() {
    // The first has a hash index, and the second insert hints.
    for cf in [Cf::Default, Cf::Meta] {
        let (kv, keys, mut pairs) = (Fixture::in_memory().kv(), similar_keys(30_000), Pairs::new());
        let (written, sought) = keys.split_at(25_000);
        for (number, key) in written.iter().enumerate() {
            let mut batch = KvBatch::new();
            batch.put(cf, key, &number.to_be_bytes());
            kv.write(&batch).expect("a write");
            pairs.insert(key.clone(), number.to_be_bytes().to_vec());
        }
        let view = kv.snapshot();
        let mut iter = view.iter(cf, b"", None);
        for key in sought {
            assert_eq!(view.get(cf, key).expect("a read").as_ref(), pairs.get(key));
            iter.seek(key);
            let found = iter.valid().expect("a seek").then(|| iter.key().to_vec());
            assert_eq!(found.as_ref(), pairs.range(key.clone()..).next().map(|pair| pair.0));
            iter.seek_for_prev(key);
            let found = iter.valid().expect("a seek").then(|| iter.key().to_vec());
            assert_eq!(found.as_ref(), pairs.range(..=key.clone()).next_back().map(|pair| pair.0));
        }
        iter.seek_to_first();
        for (key, value) in &pairs {
            assert!(iter.valid().expect("a step") && iter.key() == key && iter.value() == value);
            iter.next();
        }
        assert!(!iter.valid().expect("a step"));
    }
}

/// Writes keys that begin with `writer` in batches, whose searches overlap.
fn write_batches(kv: &KvEngine, writer: u8) {
    // With a hash index, with insert hints, and with neither.
    const FAMILIES: [Cf; 3] = [Cf::Default, Cf::Meta, Cf::Write];
    let keys = similar_keys(40_000).into_iter().map(|key| [&[writer], &key[..]].concat());
    let (mut batch, mut expected) = (KvBatch::new(), FAMILIES.map(|_| Pairs::new()));
    for (step, key) in keys.enumerate() {
        let value = step.to_be_bytes();
        // Every fifth key goes to all families in a row.
        for at in (0..FAMILIES.len()).filter(|at| step % 5 == 0 || step % 3 == *at) {
            if step % 7 == 0 {
                batch.delete(FAMILIES[at], &key);
                expected[at].remove(&key);
            } else if step % 10_001 == 0 {
                batch.delete_range(FAMILIES[at], &[writer], Some(&key));
                expected[at] = expected[at].split_off(&key);
            } else {
                batch.put(FAMILIES[at], &key, &value);
                expected[at].insert(key.clone(), value.to_vec());
            }
        }
        if step % 97 == 0 {
            // An absent family: RocksDB never sees this one.
            batch.delete(Cf::RawLock, &key);
        }
        // The last batch has more keys than are prefetched.
        if step < 20_000 && (step % 200 == 0 || step % 211 == 0) {
            kv.write(&std::mem::take(&mut batch)).expect("a write");
        }
    }
    kv.write(&batch).expect("a write");
    let view = kv.snapshot();
    for (cf, pairs) in FAMILIES.into_iter().zip(expected) {
        let mut iter = view.iter(cf, &[writer], Some(&[writer + 1]));
        iter.seek_to_first();
        for (key, value) in &pairs {
            assert!(iter.valid().expect("a step") && iter.key() == key && iter.value() == value);
            assert_eq!(view.get(cf, key).expect("a read").as_ref(), Some(value));
            iter.next();
        }
        assert!(!iter.valid().expect("a step"));
    }
}

#[test]
fn concurrent_batches_of_several_families_keep_the_order_of_their_changes() {
    let kv = &Fixture::in_memory().kv();
    thread::scope(|scope| {
        for writer in 1..=3 {
            scope.spawn(move || write_batches(kv, writer));
        }
    });
}

#[test]
fn a_scan_misses_no_key_while_writers_split_the_nodes_around_it() {
    const WRITERS: usize = 3;
    const BATCHES: usize = 400;
    const BATCH_KEYS: usize = 50;
    let (kv, keys) = (&Fixture::in_memory().kv(), similar_keys(WRITERS * BATCHES * BATCH_KEYS));
    let written = &AtomicUsize::new(0);
    thread::scope(|scope| {
        for (writer, keys) in keys.chunks(BATCHES * BATCH_KEYS).enumerate() {
            scope.spawn(move || {
                for (number, keys) in keys.chunks(BATCH_KEYS).enumerate() {
                    let mut batch = KvBatch::new();
                    for (at, key) in keys.iter().enumerate() {
                        let unique = format!("/{writer}/{number}/{at}");
                        batch.put(Cf::Value, &[key, unique.as_bytes()].concat(), b"");
                    }
                    kv.write(&batch).expect("a write");
                    written.fetch_add(BATCH_KEYS, Ordering::Release);
                }
            });
        }
        loop {
            let (at_least, view) = (written.load(Ordering::Acquire), kv.snapshot());
            let (mut iter, mut found) = (view.iter(Cf::Value, b"", None), Vec::new());
            iter.seek_to_first();
            while iter.valid().expect("a step") {
                found.push(iter.key().to_vec());
                iter.next();
            }
            assert!(found.len() >= at_least && found.len().is_multiple_of(BATCH_KEYS));
            assert!(found.is_sorted_by(|one, next| one < next));
            iter.seek_to_last();
            while iter.valid().expect("a step") {
                assert_eq!(Some(iter.key()), found.pop().as_deref());
                iter.prev();
            }
            assert!(found.is_empty());
            if at_least == keys.len() {
                break;
            }
        }
    });
}

#[test]
fn the_size_of_a_range_in_a_memtable_is_estimated_within_a_third() {
    const PAIRS: u32 = 40_000;
    let (kv, mut batch) = (Fixture::in_memory().kv(), KvBatch::new());
    for number in 0..PAIRS {
        batch.put(Cf::Default, &(number * 7_919 % PAIRS).to_be_bytes(), &[7; 200]);
    }
    kv.write(&batch).expect("a write");
    for (start, end) in [(0, PAIRS), (500, 520), (100, 2_100), (15_000, 35_000)] {
        let size = kv.approximate_size(&u32::to_be_bytes(start), Some(&end.to_be_bytes()));
        let per_pair = size.expect("a size") / u64::from(end - start);
        assert!((145..290).contains(&per_pair), "{per_pair} bytes for a pair of 215, from {start}");
    }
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

#[test]
fn memory_is_prefaulted_within_a_bound_while_writes_take_it_and_returned_afterwards() {
    const MOST: usize = 8 << 20;
    let kv = Fixture::in_memory().kv();
    assert_eq!(kv.prefault_memory(), 0, "nothing was written");
    for first in [0_u32, 12 << 10] {
        let mut batch = KvBatch::new();
        for number in first..first + (12 << 10) {
            batch.put(Cf::Default, &number.to_be_bytes(), &[7; 1 << 10]);
        }
        kv.write(&batch).expect("a write");
        assert_eq!([kv.prefault_memory(), kv.prefault_memory()], [MOST, 0]);
    }
    assert_eq!([kv.trim_memory(), kv.trim_memory()], [0, MOST]);
}

#[test]
fn appends_of_more_prefixes_than_insert_hints_stay_in_order() {
    const PREFIXES: u64 = 140_000;
    let key = |prefix: u64, at: u8| [&b"d"[..], &prefix.to_be_bytes(), &[at]].concat();
    let kv = Fixture::in_memory().kv();
    for at in 0..3 {
        let mut batch = KvBatch::new();
        for number in 0..PREFIXES {
            batch.put(Cf::Meta, &key(number * 7_919 % PREFIXES, at), b"");
        }
        kv.write(&batch).expect("a write");
    }
    let mut iter = kv.snapshot().iter(Cf::Meta, b"d", Some(b"e"));
    iter.seek_to_first();
    for expected in (0..PREFIXES).flat_map(|prefix| (0..3).map(move |at| key(prefix, at))) {
        assert!(iter.valid().expect("a step") && iter.key() == expected);
        iter.next();
    }
    assert!(!iter.valid().expect("a step"));
}
