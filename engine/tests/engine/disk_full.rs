//! A disk that another program fills to the last byte: writes wait, and nothing is lost.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use esker_engine::{Cf, EngineOptions, KvBatch, KvEngine, LogBatch, LogEngine};

const MIB: usize = 1 << 20;
const DISK_MIB: usize = 64;

/// Longer than a write takes that need not wait.
const BLOCKED_AFTER: Duration = Duration::from_secs(1);
/// RocksDB checks every five seconds whether there is space again.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A small file system in memory, gone when this is dropped.
struct SmallDisk(tempfile::TempDir);

impl SmallDisk {
    /// Fails the test where this process may not mount.
    fn mount() -> SmallDisk {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let mount = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &format!("size={DISK_MIB}m"), "tmpfs"])
            .arg(folder.path())
            .output()
            .expect("`mount` is installed");
        assert!(mount.status.success(), "no tmpfs can be mounted here: {mount:?}");
        SmallDisk(folder)
    }

    /// Takes all that is free.
    fn fill(&self) -> PathBuf {
        let path = self.0.path().join("another program's");
        let mut file = File::create(&path).expect("a file");
        for block in [&vec![1; MIB][..], &[1; 1]] {
            while file.write_all(block).is_ok() {}
        }
        path
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(self.0.path()).status();
    }
}

/// Memtables that fit on the disk.
fn options() -> EngineOptions {
    EngineOptions {
        block_cache_bytes: MIB,
        write_buffer_bytes: 4 * MIB,
        log_write_buffer_bytes: 4 * MIB,
        log_preallocation_bytes: 64 << 10,
        ..EngineOptions::default()
    }
}

/// Calls `write` with ascending numbers on a full disk, until a call blocks. Then frees space, and
/// returns the number of completed calls once the blocked one has returned.
fn write_through(disk: &SmallDisk, write: impl Fn(u64) + Send) -> u64 {
    let filler = disk.fill();
    let (done, is_done) = mpsc::channel();
    thread::scope(|scope| {
        scope.spawn(move || {
            for number in 1.. {
                write(number);
                if done.send(number).is_err() {
                    return;
                }
            }
        });
        let mut last = 0;
        loop {
            match is_done.recv_timeout(BLOCKED_AFTER) {
                Ok(number) => last = number,
                Err(RecvTimeoutError::Timeout) => break,
                Err(RecvTimeoutError::Disconnected) => panic!("write {} failed", last + 1),
            }
        }
        fs::remove_file(&filler).expect("it is there");
        let next = is_done.recv_timeout(TIMEOUT).expect("it goes on");
        assert_eq!(next, last + 1);
        // The writer ends a few calls after its receiver is dropped.
        drop(is_done);
        next
    })
}

fn open_log(folder: &Path) -> LogEngine {
    LogEngine::open(&folder.join("log"), &options()).expect("the log opens")
}

#[test]
#[ignore = "needs namespaces: mounts a tmpfs"]
fn log_writes_wait_on_a_full_disk_and_lose_nothing() {
    let disk = SmallDisk::mount();
    let log = open_log(disk.0.path());
    log.disk_full_policy().set_wait_for_space(true);
    let entry = vec![7; 16 << 10];
    let written = write_through(&disk, |index| {
        let mut batch = LogBatch::new();
        batch.append(1, index, &entry);
        log.write(&batch).expect("a write that waits does not fail");
    });
    drop(log);
    let (first, last) = open_log(disk.0.path()).bounds(1).expect("a read").expect("entries");
    assert_eq!(first, 1);
    assert!(last >= written, "{last} of {written} entries are left");
}

#[test]
#[ignore = "needs namespaces: mounts a tmpfs"]
fn kv_writes_resume_when_a_full_disk_has_space_again() {
    let disk = SmallDisk::mount();
    let kv = KvEngine::open(&disk.0.path().join("kv"), &options()).expect("the engine opens");
    kv.disk_full_policy().set_wait_for_space(true);
    let value = vec![7; 256 << 10];
    let written = write_through(&disk, |number| {
        let mut batch = KvBatch::new();
        batch.put(Cf::Default, &number.to_be_bytes(), &value);
        kv.write(&batch).expect("a write that waits does not fail");
    });
    kv.persist().expect("there is space");
    for number in 1..=written {
        let found = kv.get(Cf::Default, &number.to_be_bytes()).expect("a read");
        assert_eq!(found.as_ref(), Some(&value), "{number}");
    }
}

#[test]
#[ignore = "needs namespaces: mounts a tmpfs"]
fn a_write_that_waits_for_space_fails_when_the_store_stops() {
    let disk = SmallDisk::mount();
    let log = open_log(disk.0.path());
    log.disk_full_policy().set_wait_for_space(true);
    disk.fill();
    let entry = vec![7; 16 << 10];
    let refused = thread::scope(|scope| {
        let writer = scope.spawn(|| {
            (1..).find_map(|index| {
                let mut batch = LogBatch::new();
                batch.append(1, index, &entry);
                log.write(&batch).err()
            })
        });
        thread::sleep(BLOCKED_AFTER);
        log.disk_full_policy().set_wait_for_space(false);
        writer.join().expect("no panic").expect("an error")
    });
    assert!(refused.is_no_space(), "{refused}");
}
