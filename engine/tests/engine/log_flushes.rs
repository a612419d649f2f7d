//! The log's flushes keep what is live, and only they are delayed.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use esker_engine::{Cf, KvBatch, LogBatch, LogEngine};
use proptest::prelude::*;

use crate::{Fixture, noise};

const KIB: u64 = 1 << 10;
const MEMTABLE_BYTES: u64 = 1 << 20;

#[test]
fn a_flush_of_the_kv_engine_is_not_delayed() {
    let mut fixture = Fixture::on_disk();
    fixture.options.write_buffer_bytes = MEMTABLE_BYTES as usize;
    let (kv, began) = (fixture.kv(), Instant::now());
    for bytes in [2 * MEMTABLE_BYTES, KIB] {
        let mut batch = KvBatch::new();
        batch.put(Cf::Value, b"key", &noise(bytes as usize));
        kv.write(&batch).expect("a write");
    }
    while kv.statistics().expect("statistics").sst_bytes < MEMTABLE_BYTES {
        assert!(began.elapsed() < Duration::from_secs(30), "{:?}", kv.statistics());
        std::thread::yield_now();
    }
}

/// A change that Raft makes to one of three logs, with its number of entries. Long deletions are
/// written as range deletions, and short ones are not.
#[derive(Clone, Copy, Debug)]
enum Change {
    Append(u64),
    Truncate(u64),
    DeleteSuffix(u64),
    Remove,
}

fn change() -> impl Strategy<Value = (u64, Change)> {
    let change = prop_oneof![
        10 => (1..60_u64).prop_map(Change::Append),
        5 => (1..70_u64).prop_map(Change::Truncate),
        3 => (1..45_u64).prop_map(Change::DeleteSuffix),
        1 => Just(Change::Remove),
    ];
    (0..3_u64, change)
}

/// A log's first index, and for each entry the number of the change that wrote it.
type Model = BTreeMap<u64, (u64, Vec<u64>)>;

fn entry(written_by: u64) -> Vec<u8> {
    written_by.to_be_bytes().repeat(128)
}

fn check(log: &LogEngine, model: &Model) {
    for (&group, (first, entries)) in model {
        let end = first + entries.len() as u64;
        assert_eq!(log.bounds(group).expect("a read"), (end > *first).then_some((*first, end - 1)));
        let found = log.entries(group, *first, end, usize::MAX).expect("no gap");
        assert!(found.into_iter().map(|(_, it)| it).eq(entries.iter().map(|by| entry(*by))));
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 8,
        failure_persistence: None,
        rng_seed: prop::test_runner::RngSeed::Fixed(33),
        ..ProptestConfig::default()
    })]

    #[test]
    fn flushes_neither_lose_an_entry_nor_bring_one_back(changes in prop::collection::vec(change(), 300)) {
        let mut fixture = Fixture::on_disk();
        fixture.options.log_write_buffer_bytes = 128 * KIB as usize;
        let (mut log, mut model) = (fixture.log(), Model::new());
        for (number, (group, change)) in (1..).zip(changes) {
            let (first, entries) = model.entry(group).or_insert((1, Vec::new()));
            let (mut batch, length) = (LogBatch::new(), entries.len() as u64);
            let end = *first + length;
            match change {
                Change::Append(count) => {
                    (end..end + count).for_each(|index| batch.append(group, index, &entry(number)));
                    entries.resize((length + count) as usize, number);
                }
                Change::Truncate(count) => {
                    let count = count.min(length);
                    batch.delete_entries(group, *first, *first + count);
                    entries.drain(..count as usize);
                    *first += count;
                }
                Change::DeleteSuffix(count) => {
                    batch.delete_entries(group, end - count.min(length), end);
                    entries.truncate(length.saturating_sub(count) as usize);
                }
                Change::Remove => {
                    batch.remove(group);
                    (*first, *entries) = (1, Vec::new());
                }
            }
            log.write(&batch).expect("a write");
            if number % 100 == 0 {
                prop_assert!(log.statistics().expect("statistics").sst_bytes > 0);
                drop(log);
                log = fixture.log();
            }
            check(&log, &model);
        }
    }
}
