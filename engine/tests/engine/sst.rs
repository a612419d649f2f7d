//! Building and ingestion of SST files.

use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use esker_engine::{Cf, KvBatch, SstBuilder, SstFile};

use crate::{Fixture, noise, on_disk_and_in_memory};

fn build(
    fixture: &Fixture,
    engine: &esker_engine::KvEngine,
    name: &str,
    cf: Cf,
    keys: &[&str],
) -> SstFile {
    let mut builder = SstBuilder::new(engine, &fixture.path(name), cf);
    for key in keys {
        builder.put(key.as_bytes(), b"ingested").expect("a pair");
    }
    assert_eq!(builder.entries(), keys.len() as u64);
    builder.finish().expect("a finished file").expect("a file with pairs")
}

#[test]
fn ingested_files_replace_a_deleted_range_and_survive_a_crash() {
    on_disk_and_in_memory(|fixture| {
        let engine = fixture.kv();
        let mut batch = KvBatch::new();
        batch.put(Cf::Default, b"a", b"old");
        batch.put(Cf::Default, b"gone", b"old");
        batch.put(Cf::Default, b"z", b"neighbour");
        engine.write(&batch).expect("a write");
        let before = engine.snapshot();
        batch.clear();
        batch.delete_range(Cf::Default, b"a", Some(b"m"));
        engine.write(&batch).expect("a write");

        let files = vec![
            build(fixture, &engine, "1.sst", Cf::Default, &["a", "b"]),
            build(fixture, &engine, "2.sst", Cf::Default, &["c", "d"]),
            build(fixture, &engine, "3.sst", Cf::Write, &["w"]),
        ];
        assert!(files.iter().all(|file| file.bytes > 0 && file.entries > 0));
        engine.ingest(&files).expect("an ingestion");
        assert_eq!(
            before.get(Cf::Default, b"a").expect("a read"),
            Some(b"old".to_vec()),
            "an open snapshot saw the ingestion"
        );
        assert_eq!(before.get(Cf::Default, b"b").expect("a read"), None);
        drop(before);
        engine.close_like_a_crash();

        let engine = fixture.kv();
        let get = |cf, key: &str| engine.get(cf, key.as_bytes()).expect("a read");
        for (cf, key) in [
            (Cf::Default, "a"),
            (Cf::Default, "b"),
            (Cf::Default, "c"),
            (Cf::Default, "d"),
            (Cf::Write, "w"),
        ] {
            assert_eq!(get(cf, key), Some(b"ingested".to_vec()), "{cf} {key}");
        }
        assert_eq!(get(Cf::Default, "gone"), None);
        assert_eq!(get(Cf::Default, "z"), Some(b"neighbour".to_vec()));
    });
}

#[test]
fn writes_after_an_ingestion_win_over_it() {
    on_disk_and_in_memory(|fixture| {
        let engine = fixture.kv();
        let file = build(fixture, &engine, "1.sst", Cf::Default, &["a", "b"]);
        engine.ingest(&[file]).expect("an ingestion");
        let mut batch = KvBatch::new();
        batch.put(Cf::Default, b"a", b"new");
        batch.delete(Cf::Default, b"b");
        engine.write(&batch).expect("a write");
        assert_eq!(engine.get(Cf::Default, b"a").expect("a read"), Some(b"new".to_vec()));
        assert_eq!(engine.get(Cf::Default, b"b").expect("a read"), None);
    });
}

#[test]
fn files_land_at_the_lowest_level_where_nothing_is_and_nothing_is_flushed_for_them() {
    on_disk_and_in_memory(|fixture| {
        let engine = fixture.kv();
        let mut batch = KvBatch::new();
        batch.put(Cf::Default, b"z", b"neighbour");
        engine.write(&batch).expect("a write");
        let file = build(fixture, &engine, "1.sst", Cf::Default, &["a", "b"]);
        engine.ingest(&[file]).expect("an ingestion");
        let shape = engine.lsm_shape(Cf::Default).expect("its files");
        assert_eq!(shape.files.iter().sum::<u64>(), 1, "{shape:?}");
        assert_eq!(shape.files.last(), Some(&1), "{shape:?}");
        assert_eq!(shape.in_memory, 1, "the neighbour's key was flushed");
    });
}

/// A region arrives whose neighbours have long been in the engine.
#[test]
fn files_land_at_the_lowest_level_between_those_of_neighbours() {
    /// More than the smallest file that may end at a region boundary.
    const PAIRS: u8 = 32;
    const VALUE_BYTES: usize = 64 << 10;
    for (begins, lowest) in [(true, 3), (false, 1)] {
        on_disk_and_in_memory(|fixture| {
            let engine = fixture.kv();
            if begins {
                engine.partition_files_at(|after, to| {
                    let starts = ["a", "z"].map(Bytes::from).into_iter();
                    starts.filter(|start| start[..] > *after && start[..] <= *to).collect()
                });
            }
            let mut batch = KvBatch::new();
            for region in *b"az" {
                for pair in 0..PAIRS {
                    batch.put(Cf::Default, &[region, pair], &noise(VALUE_BYTES));
                }
            }
            engine.write(&batch).expect("a write");
            engine.compact(Cf::Default, b"", None).expect("a compaction");
            let file = build(fixture, &engine, "1.sst", Cf::Default, &["m", "n"]);
            engine.ingest(&[file]).expect("an ingestion");
            let shape = engine.lsm_shape(Cf::Default).expect("its files");
            assert_eq!(shape.files.last(), Some(&lowest), "{begins}: {shape:?}");
            assert_eq!(shape.files[0], u64::from(!begins), "{begins}: {shape:?}");
        });
    }
}

/// The source of the region boundaries may be blocked by a reader of the engine.
#[test]
fn others_read_while_the_engine_asks_where_regions_begin() {
    /// Far longer than it takes to open a snapshot.
    const TIMEOUT: Duration = Duration::from_secs(10);
    on_disk_and_in_memory(|fixture| {
        let engine = fixture.kv();
        let (asked, results) = mpsc::channel();
        let reader = engine.clone();
        engine.partition_files_at(move |_, _| {
            let (reader, (done, is_done)) = (reader.clone(), mpsc::channel());
            thread::spawn(move || {
                drop(reader.snapshot());
                drop(reader);
                let _ = done.send(());
            });
            let _ = asked.send(is_done.recv_timeout(TIMEOUT));
            Vec::new()
        });
        let mut batch = KvBatch::new();
        batch.put(Cf::Default, b"a", b"value");
        batch.put(Cf::Default, b"z", b"value");
        engine.write(&batch).expect("a write");
        engine.compact(Cf::Default, b"", None).expect("a compaction");
        // Drop the callback, which holds a handle on the engine.
        engine.partition_files_at(|_, _| Vec::new());
        let results: Vec<_> = results.iter().collect();
        assert!(!results.is_empty(), "it was not asked");
        assert!(results.iter().all(Result::is_ok), "the reader waited for the engine: {results:?}");
    });
}

/// Shows why an empty range must not be deleted before files are ingested.
#[test]
fn a_deletion_of_nothing_keeps_files_at_the_first_level() {
    on_disk_and_in_memory(|fixture| {
        let engine = fixture.kv();
        let mut batch = KvBatch::new();
        batch.delete_range(Cf::Default, b"a", Some(b"c"));
        engine.write(&batch).expect("a write");
        let file = build(fixture, &engine, "1.sst", Cf::Default, &["a", "b"]);
        engine.ingest(&[file]).expect("an ingestion");
        let shape = engine.lsm_shape(Cf::Default).expect("its files");
        assert_eq!(shape.files[0], 2, "the deletion and the file: {shape:?}");
        assert!(engine.get(Cf::Default, b"a").expect("a read").is_some());
    });
}

#[test]
fn an_engine_reports_whether_an_older_snapshot_is_open() {
    on_disk_and_in_memory(|fixture| {
        let engine = fixture.kv();
        let write = || {
            let mut batch = KvBatch::new();
            batch.put(Cf::Default, b"a", b"value");
            engine.write(&batch).expect("a write");
        };
        write();
        let before = engine.sequence();
        let is_read = || engine.has_snapshot_up_to(before).expect("a property");
        assert!(!is_read());
        let view = engine.snapshot();
        assert!(is_read());
        write();
        let later = engine.snapshot();
        assert!(is_read());
        drop(view);
        assert!(!is_read(), "the other one was taken later");
        drop(later);
    });
}

#[test]
fn an_ingestion_can_be_repeated_and_a_builder_without_pairs_makes_no_file() {
    let fixture = Fixture::on_disk();
    let engine = fixture.kv();
    let file = build(&fixture, &engine, "1.sst", Cf::Default, &["a"]);
    assert!(file.path.exists());
    engine.ingest(std::slice::from_ref(&file)).expect("an ingestion");
    assert!(file.path.exists());
    engine
        .write(&{
            let mut batch = esker_engine::KvBatch::new();
            batch.delete(Cf::Default, b"a");
            batch
        })
        .expect("a write");
    engine.ingest(std::slice::from_ref(&file)).expect("the same ingestion again");
    assert!(engine.get(Cf::Default, b"a").expect("a read").is_some());

    let builder = SstBuilder::new(&engine, &fixture.path("2.sst"), Cf::Default);
    assert_eq!(builder.finish().expect("nothing to finish"), None);
    assert!(!fixture.path("2.sst").exists());
}

#[test]
fn an_unfinished_file_is_taken_away() {
    let fixture = Fixture::on_disk();
    let engine = fixture.kv();
    let mut builder = SstBuilder::new(&engine, &fixture.path("1.sst"), Cf::Default);
    builder.put(b"a", b"").expect("a pair");
    assert!(fixture.path("1.sst").exists());
    drop(builder);
    assert!(!fixture.path("1.sst").exists());
}

#[test]
fn pairs_out_of_order_are_refused_with_the_files_name() {
    on_disk_and_in_memory(|fixture| {
        let engine = fixture.kv();
        let mut builder = SstBuilder::new(&engine, &fixture.path("1.sst"), Cf::Default);
        builder.put(b"b", b"").expect("a pair");
        let error = builder.put(b"a", b"").expect_err("a is below b");
        assert!(error.to_string().contains("1.sst"), "{error}");
    });
}
