//! Column families that are created by their first pair.

use esker_engine::{Cf, KvBatch, KvEngine, SstBuilder};

use crate::{Fixture, on_disk_and_in_memory};

fn put(engine: &KvEngine, cf: Cf, key: &str) {
    let mut batch = KvBatch::new();
    batch.put(cf, key.as_bytes(), cf.name().as_bytes());
    engine.write(&batch).expect("a write");
}

fn families_on_disk(fixture: &Fixture) -> Vec<String> {
    let names = rocksdb::DB::list_cf(&rocksdb::Options::default(), fixture.path("kv"));
    let mut names = names.expect("the list is readable");
    names.sort();
    names
}

#[test]
fn reads_and_deletes_create_no_family_that_an_older_release_cannot_open() {
    let fixture = Fixture::on_disk();
    let engine = fixture.kv();
    for cf in Cf::ALL.into_iter().filter(|cf| cf.is_optional()) {
        let mut batch = KvBatch::new();
        batch.delete(cf, b"k");
        batch.delete_range(cf, b"", None);
        engine.write(&batch).expect("a write");
        engine.delete_files_in_range(cf, b"", None).expect("nothing to delete");
        engine.compact(cf, b"", None).expect("nothing to compact");
        assert_eq!(engine.get(cf, b"k").expect("a read"), None);
        let mut iter = engine.snapshot().iter(cf, b"", None);
        iter.seek_to_last();
        assert!(!iter.valid().expect("a scan"));
    }
    assert_eq!(engine.approximate_size(b"", None).expect("an estimate"), 0);
    assert_eq!(families_on_disk(&fixture), ["default", "lock", "meta", "value", "write"]);
    put(&engine, Cf::RawLock, "k");
    assert_eq!(
        families_on_disk(&fixture),
        ["default", "lock", "meta", "raw-lock", "value", "write"]
    );
}

#[test]
fn a_created_family_is_as_durable_as_the_others() {
    on_disk_and_in_memory(|fixture| {
        let engine = fixture.kv();
        let before = engine.snapshot();
        put(&engine, Cf::RawLock, "k");
        let mut builder = SstBuilder::new(&engine, &fixture.path("1.sst"), Cf::RawWrite);
        builder.put(b"k", b"raw-write").expect("a pair");
        let file = builder.finish().expect("a finished file").expect("a file with pairs");
        engine.ingest(&[file]).expect("an ingestion");
        assert_eq!(before.get(Cf::RawLock, b"k").expect("a read"), None);
        drop(before);
        engine.persist().expect("a flush");
        put(&engine, Cf::RawLock, "unflushed");
        engine.close_like_a_crash();

        let engine = fixture.kv();
        for cf in Cf::DATA {
            let expected =
                matches!(cf, Cf::RawLock | Cf::RawWrite).then(|| cf.name().as_bytes().to_vec());
            assert_eq!(engine.get(cf, b"k").expect("a read"), expected, "{cf}");
        }
        assert_eq!(engine.get(Cf::RawLock, b"unflushed").expect("a read"), None);
    });
}
