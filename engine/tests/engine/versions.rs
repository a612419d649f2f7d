//! The versions of one key, which are found by the filters of files and memtables.

use std::collections::BTreeSet;

use esker_engine::{Cf, KvBatch, KvEngine, SstBuilder, SstFile};
use proptest::prelude::*;
use rocksdb::{BlockBasedOptions, Options, SstFileWriter};

use crate::Fixture;

const KEYS: u8 = 6;
const VERSIONS: u64 = 4;

type Record = (u8, u64);

#[derive(Clone, Debug)]
enum Step {
    Put(Record),
    Delete(Record),
    DeleteRange(Record, Record),
    Ingest(BTreeSet<Record>),
    /// A file whose filter has whole keys only, as earlier releases wrote it.
    IngestOld(BTreeSet<Record>),
    Flush,
    Compact,
}

/// The keys have different lengths, and none is a prefix of another.
fn key(key: u8) -> Vec<u8> {
    vec![key; 1 + usize::from(key % 3) * 9]
}

fn stored((number, version): Record) -> Vec<u8> {
    [&key(number)[..], &version.to_be_bytes()].concat()
}

fn steps() -> impl Strategy<Value = Step> {
    let record = || (0..KEYS, 0..VERSIONS);
    prop_oneof![
        10 => record().prop_map(Step::Put),
        2 => record().prop_map(Step::Delete),
        2 => (record(), record()).prop_map(|(from, to)| Step::DeleteRange(from, to)),
        1 => prop::collection::btree_set(record(), 1..5).prop_map(Step::Ingest),
        1 => prop::collection::btree_set(record(), 1..5).prop_map(Step::IngestOld),
        2 => Just(Step::Flush),
        1 => Just(Step::Compact),
    ]
}

fn take(fixture: &Fixture, engine: &KvEngine, step: Step, model: &mut BTreeSet<Record>) {
    let (mut batch, path) = (KvBatch::new(), fixture.path("ingested.sst"));
    match step {
        Step::Put(record) => {
            batch.put(Cf::Write, &stored(record), b"");
            model.insert(record);
        }
        Step::Delete(record) => {
            batch.delete(Cf::Write, &stored(record));
            model.remove(&record);
        }
        Step::DeleteRange(from, to) => {
            batch.delete_range(Cf::Write, &stored(from), Some(&stored(to)));
            model.retain(|record| !(from..to).contains(record));
        }
        Step::Ingest(records) => {
            let mut file = SstBuilder::new(engine, &path, Cf::Write);
            records.iter().for_each(|record| file.put(&stored(*record), b"").expect("a pair"));
            engine.ingest(file.finish().expect("a file").as_slice()).expect("an ingestion");
            model.extend(records);
        }
        Step::IngestOld(records) => {
            let (mut options, mut table) = (Options::default(), BlockBasedOptions::default());
            table.set_bloom_filter(10.0, false);
            options.set_block_based_table_factory(&table);
            let mut file = SstFileWriter::create(&options);
            file.open(&path).expect("a file");
            records.iter().for_each(|record| file.put(stored(*record), b"").expect("a pair"));
            file.finish().expect("a file");
            let (entries, bytes) = (records.len() as u64, file.file_size());
            engine
                .ingest(&[SstFile { cf: Cf::Write, path, entries, bytes }])
                .expect("an ingestion");
            model.extend(records);
        }
        Step::Flush => engine.persist().expect("a flush"),
        Step::Compact => engine.compact(Cf::Write, b"", None).expect("a compaction"),
    }
    engine.write(&batch).expect("a write");
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(cases()) })]

    #[test]
    fn the_versions_of_a_key_are_found_wherever_they_lie(steps in prop::collection::vec(steps(), 1..50)) {
        // Memtables have filters only in an engine on disk.
        let fixture = Fixture::on_disk();
        let (engine, mut model) = (fixture.kv(), BTreeSet::new());
        for step in steps {
            take(&fixture, &engine, step, &mut model);
            let view = engine.snapshot();
            for number in 0..KEYS {
                let mut versions = view.iter_versions(&key(number));
                for from in 0..VERSIONS {
                    versions.seek(&stored((number, from)));
                    for record in model.range((number, from)..(number + 1, 0)) {
                        prop_assert!(versions.valid().expect("a step"), "{record:?} is missing");
                        prop_assert_eq!(versions.key(), stored(*record));
                        versions.next();
                    }
                    prop_assert!(!versions.valid().expect("a step"));
                    let found = view.get(Cf::Write, &stored((number, from))).expect("a read");
                    prop_assert_eq!(found.is_some(), model.contains(&(number, from)));
                }
            }
        }
    }
}

fn cases() -> u32 {
    std::env::var("PROPTEST_CASES").map_or(24, |cases| cases.parse().expect("a number"))
}
