//! Recycled WALs: their stale ends are never replayed, raise no alarm, and hide no loss.

use std::os::unix::fs::MetadataExt;

use esker_engine::MemoryEnv;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::*;

const SECTOR_BYTES: usize = 512;
/// All entries of a test have this size, so that new fragments lie exactly where stale ones did.
const ENTRY_BYTES: usize = 3 * BLOCK_BYTES;

/// A store that runs.
struct Running {
    engines: Engines,
    _directory: DataDir,
    store: Stopped,
}

fn content(index: u64, bytes: usize) -> Vec<u8> {
    vec![index as u8 | 0x80; bytes]
}

fn number_of(wal: &Path) -> u32 {
    wal.file_stem().unwrap().to_str().unwrap().parse().unwrap()
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("a folder");
    for entry in fs::read_dir(from).expect("a folder").map(|entry| entry.expect("an entry")) {
        let (from, to) = (entry.path(), to.join(entry.file_name()));
        if from.is_dir() {
            copy(&from, &to);
        } else if let Err(error) = fs::copy(&from, to) {
            assert!(!from.exists(), "only an obsolete file may vanish: {error}");
        }
    }
}

impl Stopped {
    /// The files as they are now, as a crash of the process leaves them.
    fn copy(&self) -> Stopped {
        let copied = Stopped { last: self.last, ..Stopped::new() };
        copy(self.folder.path(), copied.folder.path());
        copied
    }

    fn wal_sizes(&self) -> Vec<u64> {
        self.wals().iter().map(|wal| wal.metadata().expect("a WAL").len()).collect()
    }
}

impl Running {
    /// With a WAL that has recycled a file, and has written nothing yet.
    fn recycling() -> Running {
        let store = Stopped::new();
        let (directory, engines) = store.start().expect("a start");
        let mut running = Running { engines, _directory: directory, store };
        // The first WAL begins with a stamp, so its fragments lie elsewhere.
        running.next_wal();
        running.next_wal();
        running.next_wal();
        assert!(running.store.wal_sizes().last() > Some(&(4 * ENTRY_BYTES as u64)));
        running
    }

    fn write(&mut self, bytes: usize) {
        self.store.last += 1;
        let mut batch = LogBatch::new();
        batch.append(GROUP, self.store.last, &content(self.store.last, bytes));
        self.engines.log.write(&batch).expect("a write");
    }

    fn next_wal(&mut self) {
        (0..4).for_each(|_| self.write(ENTRY_BYTES));
        self.engines.log.reclaim();
    }

    fn assert_a_crash_needs_no_watermark(&self) {
        let crashed = self.store.copy();
        fs::remove_file(crashed.watermark()).expect("the watermark");
        crashed.assert_starts_whole();
    }
}

#[test]
fn a_crash_or_a_stop_behind_any_write_loses_nothing_even_without_a_watermark() {
    let mut running = Running::recycling();
    let inode = running.store.wal().metadata().expect("the WAL").ino();
    // Records that end at a page's end, close to it, and where a block has no room for a header.
    let (page, block) = (PAGE_BYTES, BLOCK_BYTES);
    for end in [0, page, 2 * page - 3, block - 9, 2 * block - 2, 3 * block] {
        if end > 0 {
            running.write(200);
            let first = running.store.read_wal().len();
            running.write(200);
            let second = running.store.read_wal().len();
            // A value of more than 16 KiB takes one more byte for its length.
            let bytes = end - second - (second - first - 200);
            running.write(bytes - usize::from(bytes >= 16 << 10));
            assert_eq!(running.store.read_wal().len(), end);
        }
        running.assert_a_crash_needs_no_watermark();
    }
    let Running { engines, _directory, store } = running;
    drop((engines, _directory));
    let closed = store.wal().metadata().expect("the WAL");
    assert!(closed.ino() == inode && closed.len() > 4 * ENTRY_BYTES as u64);
    store.assert_starts_whole();
}

#[test]
fn a_write_of_which_any_sectors_are_stale_is_dropped_whole() {
    let (mut running, mut random) = (Running::recycling(), ChaCha8Rng::seed_from_u64(33));
    for _ in 0..2 {
        let before = running.store.copy();
        running.write(ENTRY_BYTES);
        let (stale, new) =
            (fs::read(before.wal()).unwrap(), fs::read(running.store.wal()).unwrap());
        for unit in [SECTOR_BYTES, 8 * SECTOR_BYTES, BLOCK_BYTES].repeat(4) {
            let units = stale.chunks(unit).zip(new.chunks(unit));
            let changed: Vec<_> = units.enumerate().filter(|(_, (old, new))| old != new).collect();
            // Not the last, which may have only zeros behind the record.
            let lost = random.random_range(0..changed.len() - 8 * SECTOR_BYTES / unit);
            let share = [0.0, 0.5][random.random_range(0..2)];
            let mut torn = new.clone();
            for (number, (at, (old, _))) in changed.into_iter().enumerate() {
                if number == lost || random.random_bool(share) {
                    torn[at * unit..][..old.len()].copy_from_slice(old);
                }
            }
            let crashed = before.copy();
            crashed.write_wal(&torn);
            crashed.assert_starts_whole();
        }
    }
}

#[test]
fn stale_records_in_the_place_of_acknowledged_ones_are_a_loss() {
    let mut running = Running::recycling();
    let (stale, before) = (fs::read(running.store.wal()).unwrap(), running.store.copy());
    (0..3).for_each(|_| running.write(ENTRY_BYTES));
    let whole = fs::read(running.store.wal()).unwrap();
    let with_stale = |blocks: std::ops::Range<usize>| {
        let (crashed, mut data) = (running.store.copy(), whole.clone());
        let bytes = blocks.start * BLOCK_BYTES..blocks.end * BLOCK_BYTES;
        data[bytes.clone()].copy_from_slice(&stale[bytes]);
        crashed.write_wal(&data);
        crashed
    };
    for blocks in [0..10, 7..10, 8..9] {
        with_stale(blocks).assert_refused();
    }
    // The writes behind it are evidence enough.
    for blocks in [0..1, 1..2] {
        let crashed = with_stale(blocks);
        fs::copy(before.watermark(), crashed.watermark()).unwrap();
        crashed.assert_refused();
    }
}

#[test]
fn the_first_write_may_reach_the_disk_before_the_new_name() {
    let mut running = Running::recycling();
    running.next_wal();
    (0..4).for_each(|_| running.write(ENTRY_BYTES));
    let crashed = running.store.copy();
    running.engines.log.reclaim();
    running.write(ENTRY_BYTES);
    fs::copy(running.store.wal(), &crashed.wals()[0]).unwrap();
    assert_eq!(crashed.wals().len(), 2);
    crashed.assert_starts_whole();
}

#[test]
fn a_wal_with_a_second_name_is_not_overwritten() {
    let mut running = Running::recycling();
    let link = running.store.folder.path().join("link");
    fs::hard_link(&running.store.wals()[0], &link).unwrap();
    let linked = fs::read(&link).unwrap();
    running.next_wal();
    running.write(ENTRY_BYTES);
    assert!(fs::read(&link).unwrap() == linked);
    running.store.copy().assert_starts_whole();
}

#[test]
fn only_the_spare_wal_is_deleted_and_the_next_one_is_a_new_file() {
    let mut running = Running::recycling();
    running.write(10);
    let active = running.store.wal();
    assert_eq!(running.store.wals().len(), 2);
    running.engines.log.delete_spare_wal();
    assert_eq!(running.store.wals(), [active]);
    running.store.copy().assert_starts_whole();
    running.engines.log.reclaim();
    running.engines.log.delete_spare_wal();
    assert_eq!(running.store.wal_sizes(), [0]);
    running.write(10);
    running.store.copy().assert_starts_whole();
}

#[test]
fn records_inside_a_stale_value_are_no_evidence_of_a_gap() {
    // In the block where the WAL ends, and in the next one.
    for offset in [BLOCK_BYTES / 4, BLOCK_BYTES] {
        let mut running = with_stale_records_in_a_value(offset);
        running.assert_a_crash_needs_no_watermark();
        // A short WAL overwrites the header of the value's fragment. Then its file is recycled again.
        running.write(10);
        running.assert_a_crash_needs_no_watermark();
        running.engines.log.reclaim();
        running.next_wal();
        running.assert_a_crash_needs_no_watermark();
    }
}

#[test]
fn a_stale_first_page_before_a_completed_sync_is_a_loss() {
    let mut running = Running::recycling();
    running.write(10);
    running.next_wal();
    running.next_wal();
    let crashed = running.store.copy();
    (0..4).for_each(|_| running.write(3_000));
    let (stale, new) = (fs::read(crashed.wal()).unwrap(), fs::read(running.store.wal()).unwrap());
    crashed.write_wal(&[&stale[..PAGE_BYTES], &new[PAGE_BYTES..]].concat());
    crashed.assert_refused();
}

#[test]
fn a_write_behind_an_unsynced_deletion_is_replayed() {
    let mut running = Running::recycling();
    running.write(10);
    running.engines.log.delete_journal_records(0, 1).unwrap();
    running.write(10);
    running.assert_a_crash_needs_no_watermark();
}

/// A user may have stored the records of an identical run, in a value that a torn write uncovers.
#[test]
fn records_of_another_run_are_not_replayed_and_get_no_log_refused() {
    let (mut running, mut other) = (Running::recycling(), Running::recycling());
    running.write(10);
    (0..4).for_each(|_| other.write(10));
    let (own, stale) = (running.store.read_wal(), other.store.read_wal());
    assert_eq!(own[4..23], stale[4..23], "the same WAL number and sequence number");
    for torn_bytes in [0, 30] {
        let mut data = [&own[..], &stale[own.len()..]].concat();
        data[own.len()..][..torn_bytes].fill(0x5a);
        let crashed = running.store.copy();
        crashed.write_wal(&data);
        crashed.assert_starts_whole();
    }
}

fn with_stale_records_in_a_value(offset: usize) -> Running {
    let (mut running, mut other) = (Running::recycling(), Running::recycling());
    let active = running.store.wal();
    let number = number_of(&active);
    other.write(10);
    // For each of the next WALs, two synced batches that are a little ahead of the log.
    let (record, mut value) = (other.store.read_wal(), vec![0; offset]);
    for (number, sequence) in (number..number + 20).flat_map(|n| [(n, 100_u64), (n, 101)]) {
        let mut record = record.clone();
        record[7..11].copy_from_slice(&number.to_le_bytes());
        record[11..19].copy_from_slice(&sequence.to_le_bytes());
        running.store.seal(&mut record);
        value.extend(record);
    }
    let mut batch = LogBatch::new();
    batch.append(GROUP + 1, 1, &value);
    running.engines.log.write(&batch).unwrap();
    let inode = active.metadata().unwrap().ino();
    running.next_wal();
    running.next_wal();
    assert_eq!(running.store.wal().metadata().unwrap().ino(), inode);
    running
}

/// A write that failed on a full disk may be left at the end of the spare, with the sequence number of its retry.
#[test]
fn a_record_in_the_spare_does_not_stand_in_for_a_lost_one() {
    let mut running = Running::recycling();
    running.write(10);
    let crashed = running.store.copy();
    let (mut record, spare) = (crashed.read_wal(), &crashed.wals()[0]);
    record[7..11].copy_from_slice(&number_of(spare).to_le_bytes());
    crashed.seal(&mut record);
    fs::write(spare, record).unwrap();
    crashed.write_wal(&[]);
    assert!(crashed.has_loss());
    crashed.assert_refused();
}

#[test]
fn a_log_in_memory_deletes_no_file_of_the_real_disk() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("000001.log");
    fs::write(&file, "somebody's").unwrap();
    let log = LogEngine::open(folder.path(), &EngineOptions::in_memory(MemoryEnv::new())).unwrap();
    let mut batch = LogBatch::new();
    batch.append(GROUP, 1, b"entry");
    log.write(&batch).unwrap();
    log.reclaim();
    log.delete_spare_wal();
    assert!(file.exists());
}
