//! What the log's flushes leave out, and what they keep.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use esker_engine::{Cf, EngineError, EngineStatistics, KvBatch, LogBatch, LogEngine};
use proptest::prelude::*;

use crate::{Fixture, noise};

const KIB: u64 = 1 << 10;
const MEMTABLE_BYTES: u64 = 1 << 20;
/// Less than the longest delay of a flush.
const TIMEOUT: Duration = Duration::from_secs(30);

fn small_memtables() -> Fixture {
    let mut fixture = Fixture::on_disk();
    fixture.options.log_write_buffer_bytes = MEMTABLE_BYTES as usize;
    fixture.options.write_buffer_bytes = MEMTABLE_BYTES as usize;
    fixture
}

fn await_file(statistics: impl Fn() -> Result<EngineStatistics, EngineError>) -> u64 {
    let began = Instant::now();
    loop {
        match statistics().expect("statistics").sst_bytes {
            0 => assert!(began.elapsed() < TIMEOUT, "{:?}", statistics()),
            bytes => return bytes,
        }
        std::thread::yield_now();
    }
}

#[test]
fn entries_that_are_truncated_in_the_next_memtable_reach_no_file() {
    const ENTRY_BYTES: u64 = 16 * KIB;
    const KEPT: u64 = MEMTABLE_BYTES / 2 / ENTRY_BYTES;
    let fixture = small_memtables();
    let (log, entry) = (fixture.log(), noise(ENTRY_BYTES as usize));
    // Too few memtables for a compaction, and a writer waits for all but three to be flushed.
    let last = 6 * MEMTABLE_BYTES / ENTRY_BYTES;
    for index in 1..=last {
        let mut batch = LogBatch::new();
        batch.append(1, index, &entry);
        batch.delete_entries(1, index.saturating_sub(KEPT), (index + 1).saturating_sub(KEPT));
        log.write(&batch).expect("a write");
    }
    let flushed = await_file(|| log.statistics());
    assert!(flushed < KEPT * ENTRY_BYTES, "{flushed} bytes");
    drop(log);
    assert_eq!(fixture.log().bounds(1).expect("a read"), Some((last + 1 - KEPT, last)));
}

#[test]
fn a_manual_flush_and_a_close_end_the_delay_of_a_flush() {
    for closes in [false, true] {
        let (fixture, began) = (small_memtables(), Instant::now());
        let log = fixture.log();
        for (index, bytes) in [(1, 2 * MEMTABLE_BYTES), (2, KIB)] {
            let mut batch = LogBatch::new();
            batch.append(1, index, &noise(bytes as usize));
            log.write(&batch).expect("a write");
        }
        assert_eq!(log.statistics().expect("statistics").sst_bytes, 0);
        if !closes {
            log.begin_flush().expect("a flush");
            await_file(|| log.statistics());
        }
        drop(log);
        assert!(began.elapsed() < TIMEOUT);
        assert_eq!(fixture.log().bounds(1).expect("a read"), Some((1, 2)));
    }
}

#[test]
fn a_flush_of_the_kv_engine_is_not_delayed() {
    let fixture = small_memtables();
    let kv = fixture.kv();
    for bytes in [2 * MEMTABLE_BYTES, KIB] {
        let mut batch = KvBatch::new();
        batch.put(Cf::Value, b"key", &noise(bytes as usize));
        kv.write(&batch).expect("a write");
    }
    assert!(await_file(|| kv.statistics()) > MEMTABLE_BYTES);
}

/// What Raft does to one of three logs, to so many entries. Long deletions are ranges, short ones are not.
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
