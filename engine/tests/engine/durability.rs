//! A log that has lost synced writes is refused, and one with a torn tail opens.

mod recycling;

use std::fs;
use std::path::{Path, PathBuf};

use esker_engine::{
    DataDir, DirError, EngineOptions, Engines, Ident, Kind, LogBatch, LogEngine, WATERMARK,
    wal_bytes,
};
use tempfile::TempDir;

const GROUP: u64 = 1;
const BLOCK_BYTES: usize = 32 << 10;
const PAGE_BYTES: usize = 4 << 10;

/// A data directory whose store has stopped.
struct Stopped {
    folder: TempDir,
    /// The last entry that was acknowledged.
    last: u64,
    /// The size of a fragment's header in its next WAL: 7 if plain, 11 if recyclable.
    header_bytes: usize,
}

impl Stopped {
    fn new() -> Stopped {
        Stopped {
            folder: tempfile::tempdir().expect("a temporary folder"),
            last: 0,
            header_bytes: 11,
        }
    }

    fn start(&self) -> Result<(DataDir, Engines), DirError> {
        let (path, options) = (self.folder.path(), EngineOptions::default());
        let mut directory = DataDir::open(path, Kind::Store)?;
        let Engines { kv, mut log } = directory.open_engines(&options)?;
        if self.header_bytes == 7 {
            drop(log);
            log = LogEngine::open(&path.join("log"), &options)?;
        }
        let engines = Engines { kv, log };
        if directory.ident().is_none() {
            directory.bootstrap(Ident { cluster_id: 7, store_id: 4 }, 9, &engines)?;
        }
        directory.begin(&engines)?;
        Ok((directory, engines))
    }

    /// A directory with plain WALs, as earlier releases leave them, and one with recyclable WALs.
    fn of_both_formats() -> [Stopped; 2] {
        let (mut plain, mut recycling) =
            (Stopped { header_bytes: 7, ..Stopped::new() }, Stopped::new());
        plain.run(&[]);
        recycling.run(&[]);
        [plain, recycling]
    }

    /// One run with a synced write of each size. Returns the WAL's length before the first and after each.
    fn run(&mut self, sizes: &[usize]) -> Vec<usize> {
        let (_directory, engines) = self.start().expect("a start");
        let mut ends = vec![self.read_wal().len()];
        for size in sizes {
            self.last += 1;
            let mut batch = LogBatch::new();
            batch.append(GROUP, self.last, &vec![0xe5; *size]);
            engines.log.write(&batch).expect("a write");
            ends.push(self.read_wal().len());
        }
        ends
    }

    /// One run with `writes` synced writes to a new WAL, none of which reaches the watermark.
    fn run_ahead_of_watermark(&self, writes: u64, size: usize) {
        let (directory, engines) = self.start().expect("a start");
        engines.log.reclaim();
        let stale = fs::read(self.watermark()).expect("a file");
        for index in 1..=writes {
            let mut batch = LogBatch::new();
            batch.append(GROUP, index, &vec![0xe5; size]);
            engines.log.write(&batch).expect("a write");
        }
        drop((engines, directory));
        fs::write(self.watermark(), stale).expect("a file");
    }

    /// The oldest first.
    fn wals(&self) -> Vec<PathBuf> {
        let files = fs::read_dir(self.folder.path().join("log")).expect("the log's folder");
        let files = files.map(|entry| entry.expect("an entry").path());
        let mut wals: Vec<_> =
            files.filter(|file| file.extension().is_some_and(|it| it == "log")).collect();
        wals.sort();
        wals
    }

    fn wal(&self) -> PathBuf {
        self.wals().pop().expect("a WAL")
    }

    /// Adds a later WAL with these records, each of one fragment.
    fn add_wal(&self, records: &[u8]) {
        let (mut data, mut at) = (records.to_vec(), 0);
        while self.header_bytes == 11 && at < data.len() {
            data[at + 7..at + 11].copy_from_slice(&999_u32.to_le_bytes());
            at += self.seal(&mut data[at..]);
        }
        fs::write(self.wal().with_file_name("000999.log"), data).expect("a file");
    }

    /// Gives the first fragment the checksum of its content. Returns its length.
    fn seal(&self, data: &mut [u8]) -> usize {
        let end = self.header_bytes + usize::from(u16::from_le_bytes([data[4], data[5]]));
        let checksum = crc32c::crc32c(&data[6..end]).rotate_right(15).wrapping_add(0xa282_ead8);
        data[..4].copy_from_slice(&checksum.to_le_bytes());
        end
    }

    /// Reads the newest WAL without its padding.
    fn read_wal(&self) -> Vec<u8> {
        let mut data = fs::read(self.wal()).expect("the WAL");
        let file = fs::File::open(self.wal()).expect("the WAL");
        data.truncate(wal_bytes(&file, 0).expect("its length") as usize);
        data
    }

    fn write_wal(&self, data: &[u8]) {
        fs::write(self.wal(), data).expect("the WAL");
    }

    fn watermark(&self) -> PathBuf {
        self.folder.path().join(WATERMARK)
    }

    fn has_loss(&self) -> bool {
        let directory = DataDir::open(self.folder.path(), Kind::Store).expect("the directory");
        directory.log_loss(&EngineOptions::default()).expect("a readable log").is_some()
    }

    /// Asserts that two starts in a row are refused, because a refusal must not destroy its evidence.
    fn assert_refused(&self) {
        for _ in 0..2 {
            let line = self.start().err().expect("a refusal").to_string();
            assert!(line.contains("has lost synced writes") && !line.contains('\n'), "{line}");
        }
    }

    fn assert_starts_whole(&self) {
        let (_directory, engines) = self.start().expect("a start");
        let entries = engines.log.entries(GROUP, 1, self.last + 1, usize::MAX).expect("no gap");
        assert_eq!(entries.len() as u64, self.last);
        assert_eq!(engines.log.bounds(GROUP).expect("a read"), Some((1, self.last)));
    }
}

#[test]
fn a_wal_that_lost_any_suffix_is_refused_until_it_is_put_back() {
    for mut store in Stopped::of_both_formats() {
        store.run(&[10]);
        let ends = store.run(&[10, 40_000, 10]);
        let (file, whole) = (store.wal(), store.read_wal());
        for length in [0, 3, BLOCK_BYTES].into_iter().chain(ends[..3].iter().copied()) {
            store.write_wal(&whole[..length]);
            assert!(store.has_loss(), "{length} of {} bytes", whole.len());
        }
        store.write_wal(&whole[..whole.len() - 1]);
        store.assert_refused();
        fs::remove_file(&file).expect("the WAL");
        store.assert_refused();
        fs::write(&file, whole).expect("the WAL");
        store.assert_starts_whole();
    }
}

#[test]
fn a_missing_wal_of_the_first_run_is_refused() {
    let mut store = Stopped::new();
    store.run(&[10]);
    fs::remove_file(store.wal()).expect("the WAL");
    store.assert_refused();
}

#[test]
fn a_flipped_bit_in_an_acknowledged_record_is_detected() {
    for mut store in Stopped::of_both_formats() {
        let ends = store.run(&[10, 10, 10]);
        let whole = store.read_wal();
        let flip_each = |record: usize| {
            // Every bit of its length and type, and one of its checksum, WAL number, sequence number and value.
            for bit in (32..56).chain([0, 56, 88, 8 * (ends[record + 1] - ends[record]) - 1]) {
                let mut data = whole.clone();
                data[ends[record] + bit / 8] ^= 1 << (bit % 8);
                store.write_wal(&data);
                assert!(store.has_loss(), "bit {bit} of record {record}");
            }
        };
        flip_each(2);
        // The record behind it is evidence enough.
        fs::remove_file(store.watermark()).expect("the watermark");
        flip_each(1);
        store.assert_refused();
    }
}

#[test]
fn an_acknowledged_record_that_only_rocksdb_cannot_read_is_refused() {
    for mut store in Stopped::of_both_formats() {
        let ends = store.run(&[10, 10, 10]);
        let mut data = store.read_wal();
        fs::remove_file(store.watermark()).expect("the watermark");
        // Before the key and the value, each with its length.
        let tag_at = ends[2] - (1 + 10) - (1 + 17) - 1;
        assert_eq!(data[tag_at], 0x01, "a put");
        // A tag that does not parse, and a merge, which the log cannot apply.
        for tag in [0x7e, 0x02] {
            data[tag_at] = tag;
            store.seal(&mut data[ends[1]..]);
            store.write_wal(&data);
            assert!(store.start().is_err() && store.read_wal() == data, "tag {tag}");
        }
    }
}

#[test]
fn a_flipped_bit_in_a_blocks_trailer_is_detected_before_rocksdb_stops_at_it() {
    let [_, mut store] = Stopped::of_both_formats();
    let ends = store.run(&[20_000]);
    let ends = store.run(&[20_000 + BLOCK_BYTES - 9 - ends[1], 10]);
    assert_eq!(ends[1], BLOCK_BYTES - 9);
    let mut data = store.read_wal();
    data[ends[1] + 4] ^= 1;
    store.write_wal(&data);
    assert!(store.has_loss());
    data[ends[1] + 4] ^= 1;
    store.write_wal(&data);
    store.assert_starts_whole();
}

#[test]
fn a_torn_unacknowledged_write_is_dropped() {
    let tears: [fn(&mut Vec<u8>, usize); 5] = [
        |data, start| data.truncate(start + 3),
        |data, start| data.truncate(start + 100),
        |data, start| data[start + 100..].fill(0),
        |data, start| data[start..].fill(0x5a),
        // Its later blocks have reached the disk, and the first has not.
        |data, start| data[start..BLOCK_BYTES].fill(0),
    ];
    for mut store in Stopped::of_both_formats() {
        for tear in tears {
            // The watermark is put back to where it was before the write in flight.
            let (_directory, engines) = store.start().expect("a start");
            store.last += 1;
            let mut batch = LogBatch::new();
            batch.append(GROUP, store.last, b"acknowledged");
            engines.log.write(&batch).expect("a write");
            let (watermark, end) =
                (fs::read(store.watermark()).expect("a file"), store.read_wal().len());
            batch.clear();
            batch.append(GROUP, store.last + 1, &vec![0xe5; 3 * BLOCK_BYTES]);
            engines.log.write(&batch).expect("a write");
            drop((engines, _directory));
            fs::write(store.watermark(), watermark).expect("a file");
            let mut data = store.read_wal();
            tear(&mut data, end);
            store.write_wal(&data);
            store.assert_starts_whole();
        }
    }
}

#[test]
fn a_disk_block_of_unsynced_deletions_may_be_lost_before_later_ones() {
    for mut store in Stopped::of_both_formats() {
        store.run(&[10]);
        let (directory, engines) = store.start().expect("a start");
        for record in 0..500 {
            engines.log.delete_journal_records(record, record + 1).expect("a write");
        }
        drop((engines, directory));
        let mut data = store.read_wal();
        data[PAGE_BYTES..2 * PAGE_BYTES].fill(0);
        store.write_wal(&data);
        store.assert_starts_whole();
    }
}

#[test]
fn corruption_before_a_completed_sync_is_detected_with_a_stale_watermark() {
    let corruptions: [fn(&mut [u8], usize); 3] = [
        |data, second| data[second + 20] ^= 1,
        // The first page as it was before the second write, and before the first.
        |data, second| data[second..PAGE_BYTES].fill(0),
        |data, _| data[..PAGE_BYTES].fill(0),
    ];
    for store in Stopped::of_both_formats() {
        store.run_ahead_of_watermark(4, 3_000);
        let whole = store.read_wal();
        for corrupt in corruptions {
            let mut data = whole.clone();
            corrupt(&mut data, whole.len() / 4);
            store.write_wal(&data);
            store.assert_refused();
        }
    }
}

#[test]
fn a_corrupt_first_header_does_not_hide_the_records_behind_it() {
    for store in Stopped::of_both_formats() {
        store.run_ahead_of_watermark(3, 5);
        let whole = store.read_wal();
        for bit in 32..8 * store.header_bytes {
            let mut data = whole.clone();
            data[bit / 8] ^= 1 << (bit % 8);
            store.write_wal(&data);
            assert!(store.has_loss(), "bit {bit} of {} bytes", store.header_bytes);
        }
    }
}

#[test]
fn without_a_watermark_a_page_of_zeros_before_records_is_refused() {
    for mut store in Stopped::of_both_formats() {
        store.run(&[3_000, 3_000, 10, 10]);
        fs::remove_file(store.watermark()).expect("the watermark");
        let mut data = store.read_wal();
        data[..PAGE_BYTES].fill(0);
        store.write_wal(&data);
        store.assert_refused();
    }
}

#[test]
fn a_gap_between_two_wal_files_is_detected() {
    for mut store in Stopped::of_both_formats() {
        store.run(&[10]);
        let ends = store.run(&[10, 10, 10, 10]);
        // As while a memtable is flushed: the writes go on in the next file.
        let (older, whole) = (store.wal(), store.read_wal());
        store.add_wal(&whole[ends[2]..]);
        fs::remove_file(store.watermark()).expect("the watermark");
        fs::write(&older, &whole[..ends[1]]).expect("a file");
        store.assert_refused();
        fs::remove_file(&older).expect("a file");
        store.assert_refused();
        fs::write(&older, &whole[..ends[2]]).expect("a file");
        store.assert_starts_whole();
    }
}

#[test]
fn a_missing_stale_or_corrupt_watermark_raises_no_alarm() {
    let mut store = Stopped::new();
    store.run(&[10]);
    let stale = fs::read(store.watermark()).expect("a file");
    store.run(&[10]);
    for content in [&stale[..], &[], &[0xff; 5_000]] {
        fs::write(store.watermark(), content).expect("a file");
        store.assert_starts_whole();
    }
    fs::remove_file(store.watermark()).expect("a file");
    store.assert_starts_whole();
}

#[test]
fn one_intact_slot_of_the_watermark_detects_a_loss() {
    let mut store = Stopped::new();
    let ends = store.run(&[10, 10]);
    store.write_wal(&store.read_wal()[..ends[0]]);
    let whole = fs::read(store.watermark()).expect("a file");
    for byte in [0, whole.len() - 1] {
        let mut content = whole.clone();
        content[byte] ^= 1;
        fs::write(store.watermark(), content).expect("a file");
        assert!(store.has_loss(), "byte {byte}");
    }
}

#[test]
fn without_a_watermark_only_a_last_record_that_looks_torn_is_dropped() {
    for mut store in Stopped::of_both_formats() {
        let ends = store.run(&[10, 600]);
        fs::remove_file(store.watermark()).expect("a file");
        let mut data = store.read_wal();
        data[ends[1] + 100] ^= 1;
        store.write_wal(&data);
        store.assert_refused();
        data[ends[1] + 100..].fill(0);
        store.write_wal(&data);
        store.last -= 1;
        store.assert_starts_whole();
    }
}

#[test]
fn small_writes_do_not_grow_the_wal_and_its_padding_is_no_flaw() {
    for mut store in Stopped::of_both_formats() {
        let (directory, engines) = store.start().expect("a start");
        let padded_bytes = fs::read(store.wal()).expect("the WAL").len();
        for index in 1..=40 {
            let mut batch = LogBatch::new();
            batch.append(GROUP, index, &[0xe5; 1_000]);
            engines.log.write(&batch).expect("a write");
        }
        store.last = 40;
        // As a crash leaves it.
        let mut padded = fs::read(store.wal()).expect("the WAL");
        assert_eq!(padded.len(), padded_bytes);
        drop((engines, directory));
        let closed = fs::read(store.wal()).expect("the WAL");
        assert!(closed.len() < padded_bytes && padded.starts_with(&closed));

        // Even without a watermark, the padding does not make a corrupt last record look torn.
        fs::remove_file(store.watermark()).expect("a file");
        padded[closed.len() - 100] ^= 1;
        store.write_wal(&padded);
        store.assert_refused();
        padded[closed.len() - 100] ^= 1;
        store.write_wal(&padded);
        store.assert_starts_whole();
    }
}

#[test]
fn a_padded_wal_is_continued_by_the_next_file() {
    for mut store in Stopped::of_both_formats() {
        let ends = store.run(&[10, 10, 10]);
        let whole = store.read_wal();
        store.write_wal(&[&whole[..ends[1]], &[0; 2 * BLOCK_BYTES]].concat());
        store.add_wal(&whole[ends[1]..]);
        store.assert_starts_whole();
    }
}

#[test]
fn deletions_at_the_end_of_a_flushed_memtable_leave_no_gap() {
    let mut store = Stopped::new();
    for deleted in [1, 1_000] {
        let (directory, engines) = store.start().expect("a start");
        engines.log.delete_journal_records(0, deleted).expect("a write");
        // Flushes the memtable, and compacts the deletions away.
        engines.log.reclaim();
        store.last += 1;
        let mut batch = LogBatch::new();
        batch.append(GROUP, store.last, b"entry");
        engines.log.write(&batch).expect("a write");
        drop((engines, directory));
        store.assert_starts_whole();
    }
}

#[test]
fn an_interrupted_discard_is_finished_by_the_next_start() {
    let mut store = Stopped::new();
    store.run(&[10]);
    let path = store.folder.path();
    let ident = fs::read_to_string(path.join("IDENT")).expect("the ident");
    let is_identity =
        |line: &&str| ["cluster", "store", "lineage"].iter().any(|name| line.starts_with(name));
    let named: String = ident.split_inclusive('\n').filter(is_identity).collect();
    fs::write(path.join("DISCARD"), named).expect("a file");
    fs::remove_file(path.join("kv/CURRENT")).expect("a file");
    let directory = DataDir::open(path, Kind::Store).expect("an empty directory");
    assert!(directory.ident().is_none() && !directory.holds_engines());
    drop(directory);
    store.last = 0;
    store.run(&[10]);
    store.assert_starts_whole();
}
