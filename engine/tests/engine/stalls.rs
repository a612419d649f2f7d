//! When RocksDB slows writes.

use std::process::Command;
use std::sync::mpsc;
use std::time::Duration;

use esker_engine::{Cf, KvBatch};

use crate::Fixture;

/// All instances of a process share its compaction threads, so the test runs in a process of its own.
#[test]
fn small_flushes_do_not_slow_writes_while_compactions_wait() {
    const NAME: &str = "stalls::small_flushes_do_not_slow_writes_while_compactions_wait";
    const IS_CHILD: &str = "ESKER_TEST_OWN_PROCESS";
    const FLUSHES: usize = 32;
    const FLUSH_TIMEOUT: Duration = Duration::from_secs(30);
    if std::env::var_os(IS_CHILD).is_none() {
        let mut child = Command::new(std::env::current_exe().expect("the test's binary"));
        let output = child.args(["--exact", NAME]).env(IS_CHILD, "1").output().expect("it runs");
        let report = String::from_utf8_lossy(&output.stdout);
        assert!(report.contains("1 passed"), "{report}");
        return;
    }
    let fixture = Fixture::on_disk();
    let kv = fixture.kv();
    rocksdb::Env::new().expect("the default environment").set_low_priority_background_threads(0);
    let (sender, stalls) = mpsc::channel();
    // A flush that would slow writes waits for a compaction, which never comes here.
    let flusher = std::thread::spawn(move || {
        for flush in 0..FLUSHES {
            let mut batch = KvBatch::new();
            batch.put(Cf::Lock, b"key", &flush.to_be_bytes());
            kv.write(&batch).expect("a write");
            kv.persist().expect("a flush");
            sender.send(kv.statistics().expect("statistics").is_stalled).expect("the test waits");
        }
    });
    for flush in 0..FLUSHES {
        assert_eq!(stalls.recv_timeout(FLUSH_TIMEOUT), Ok(false), "flush {flush}");
    }
    flusher.join().expect("the engine closes");
    let files = std::fs::read_dir(fixture.path("kv")).expect("a directory");
    let paths = files.map(|file| file.expect("an entry").path());
    let tables = paths.filter(|path| path.extension().is_some_and(|end| end == "sst")).count();
    assert!(tables >= FLUSHES, "something was compacted: {tables} files are left");
}
