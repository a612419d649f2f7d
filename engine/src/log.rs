//! The raft log of all groups of a store, and their raft state.
//!
//! Unlike the key-value engine the log **has a WAL**, and [`LogEngine::write`] returns only when
//! the batch is synced. One fsync persists the writes of all groups of the store. A vote or an
//! acknowledgement may leave the store only after that fsync.
//!
//! # Layout
//!
//! Keys sort by kind, group and index; numbers are big-endian. The first byte stands for the kind
//! and the version of its format, so another layout of a record takes another first byte.
//!
//! | key                          | value                                      |
//! |------------------------------|--------------------------------------------|
//! | `01`                         | the stamp of the data directory            |
//! | `02` group (8 bytes)         | the group's raft state                     |
//! | `03` group, index (8 bytes)  | the entry                                  |
//! | `04` number (8 bytes)        | a record of the store's journal            |
//!
//! The first nine bytes of a key identify its kind and group. The memtable remembers where it inserted
//! the last key with each such prefix, and the next key goes right after it. So the cost of an append
//! depends neither on the size of the memtable nor on the number of groups.
//!
//! Values are the caller's bytes. RocksDB's checksums guard them: WAL records are checked when the
//! engine opens, a block whenever it is read. Before that, [`crate::durability`] checks that the WAL
//! has lost no synced write.

mod batch;

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Instant;

use bytes::Bytes;
use esker_mutants::bug;
use metrics::{Counter, Histogram};
use parking_lot::RwLock;
use rocksdb::{
    AsRawPtr, ColumnFamily, ColumnFamilyDescriptor, CompactOptions, DB, DBRawIterator,
    FlushOptions, Options, ReadOptions, WriteBatch, WriteOptions, properties,
};

pub use self::batch::LogBatch;
use crate::corruption::CorruptionLatch;
use crate::deleter;
use crate::disk_full::DiskFullPolicy;
use crate::environment::Environment;
use crate::error::{EngineError, EngineName};
use crate::family::Cf;
use crate::flush_filter;
use crate::location::Location;
use crate::lookahead::with_lookahead;
use crate::memtable::Memtables;
use crate::operations::Operations;
use crate::options::{
    EngineOptions, LOG_PREFIX_BYTES, LOG_RANGE_DELETIONS_PER_MEMTABLE, recycle_wals,
    require_intact_wals,
};
use crate::pacer::Pacer;
use crate::ranges::approximate_size;
use crate::stamp::Stamp;
use crate::statistics::EngineStatistics;
use crate::wal::{self, Salt};
use crate::watermark::Watermark;

static WRITE_SECONDS: LazyLock<Histogram> =
    LazyLock::new(|| metrics::histogram!("esker_engine_log_write_duration_seconds"));
static WRITE_BYTES: LazyLock<Counter> =
    LazyLock::new(|| metrics::counter!("esker_engine_log_write_bytes_total"));

pub(crate) const STAMP: u8 = 0x01;
const STATE: u8 = 0x02;
const ENTRY: u8 = 0x03;
const JOURNAL: u8 = 0x04;

/// The length of a key that consists of a kind and one number: a group id, or a journal record's
/// number.
const NUMBER_KEY_BYTES: usize = 1 + 8;
const ENTRY_KEY_BYTES: usize = 1 + 8 + 8;
const _: () = assert!(LOG_PREFIX_BYTES == NUMBER_KEY_BYTES, "insert hints go by kind and number");

/// The only family of this instance.
const FAMILY: Cf = Cf::Default;

fn number_key(kind: u8, number: u64) -> [u8; NUMBER_KEY_BYTES] {
    let mut key = [kind; NUMBER_KEY_BYTES];
    key[1..].copy_from_slice(&number.to_be_bytes());
    key
}

fn state_key(group: u64) -> [u8; NUMBER_KEY_BYTES] {
    number_key(STATE, group)
}

fn journal_key(number: u64) -> [u8; NUMBER_KEY_BYTES] {
    number_key(JOURNAL, number)
}

fn entry_key(group: u64, index: u64) -> [u8; ENTRY_KEY_BYTES] {
    let mut key = [ENTRY; ENTRY_KEY_BYTES];
    key[1..9].copy_from_slice(&group.to_be_bytes());
    key[9..].copy_from_slice(&index.to_be_bytes());
    key
}

/// The first key after all entries of a group.
fn entries_end(group: u64) -> Vec<u8> {
    match group.checked_add(1) {
        Some(next) => entry_key(next, 0).to_vec(),
        None => vec![ENTRY + 1],
    }
}

/// The number in the last eight bytes of a key.
fn last_number(key: &[u8]) -> Option<u64> {
    key.last_chunk().map(|bytes| u64::from_be_bytes(*bytes))
}

/// A handle on the open log. Clones share the log.
#[derive(Clone)]
pub struct LogEngine {
    shared: Arc<LogShared>,
}

struct LogShared {
    db: DB,
    at: Location,
    memtables: Memtables,
    /// Every change up to this sequence number is synced.
    synced: AtomicU64,
    /// Shared by synced writes, exclusive for an unsynced one. So when a synced write returns,
    /// everything that RocksDB has published is synced, and synced writes still share an fsync.
    sync_order: RwLock<()>,
    /// Tracks `synced` on disk, once the data directory has been started. A log without a directory has
    /// none.
    watermark: RwLock<Option<Watermark>>,
    /// Whether closing the log stands for a crash: see [`EngineOptions::lose_memtables_on_close`].
    crashes_on_close: bool,
    pacer: Arc<Pacer>,
    /// The bytes that one range deletion counts for when it fills a memtable.
    range_deletion_bytes: usize,
    /// No WAL with a lower number waits to be recycled. `None` in memory, where the path is only a name.
    spare_below: Option<AtomicU64>,
    /// A torn write to a recycled WAL may uncover a stale user value that looks like records. So recovery
    /// accepts only batches with the salt of the file's first record. `None` unless WALs are recycled.
    salt: Option<Salt>,
    /// See [`EngineOptions::compacts`].
    compacts: bool,
}

impl Drop for LogShared {
    fn drop(&mut self) {
        self.pacer.stop();
        if let Some(watermark) =
            self.watermark.get_mut().as_ref().filter(|_| !self.crashes_on_close)
        {
            watermark.sync();
        }
    }
}

/// The state of a log's SST files, without its WALs.
pub(crate) struct Flushed {
    /// The last sequence number in its SST files.
    pub sequence: u64,
    pub stamp: Option<Stamp>,
    /// Recovery skips a WAL with a lower number, such as the spare.
    pub first_wal: u64,
}

/// Reads the log in `dir` and changes nothing. `without_wal` is any directory that has no WAL files.
pub(crate) fn flushed_state(
    dir: &Path,
    without_wal: &Path,
    options: &EngineOptions,
) -> Result<Flushed, EngineError> {
    let at = Location::new(EngineName::Log, dir, 0);
    let mut database = options.log_database(&options.log_pacer());
    database.set_wal_dir(without_wal);
    let family =
        ColumnFamilyDescriptor::new(FAMILY.name(), options.log_family(&options.log_memtables()));
    let db = DB::open_cf_descriptors_read_only(&database, dir, [family], false)
        .map_err(|error| at.open_error(error))?;
    let stamp = db.get([STAMP]).map_err(at.error("a read"))?;
    let first_wal = db.property_int_value(properties::MIN_LOG_NUMBER_TO_KEEP);
    Ok(Flushed {
        sequence: db.latest_sequence_number(),
        stamp: stamp.and_then(|stored| Stamp::decode(&stored)),
        first_wal: first_wal.map_err(at.error("a read"))?.unwrap_or(0),
    })
}

impl LogShared {
    fn family(&self) -> &ColumnFamily {
        match self.db.cf_handle(FAMILY.name()) {
            Some(handle) => handle,
            None => unreachable!("the raft log opened without its column family"),
        }
    }

    /// An iterator over `[low, high)`.
    fn iter(&self, low: &[u8], high: &[u8]) -> DBRawIterator<'_> {
        let mut options = ReadOptions::default();
        options.set_iterate_lower_bound(low);
        options.set_iterate_upper_bound(high);
        options.set_total_order_seek(true);
        self.db.raw_iterator_cf_opt(self.family(), options)
    }

    /// Builds one RocksDB batch from `parts`, whose total size is `bytes`.
    fn write_batch<'a>(
        &self,
        parts: impl IntoIterator<Item = &'a Operations>,
        bytes: usize,
    ) -> WriteBatch {
        // Reserve space for the salt, its tag and its length.
        let mut batch = WriteBatch::with_capacity_bytes(bytes + 2 * size_of::<Salt>());
        if let Some(salt) = self.salt {
            batch.put_log_data(salt);
        }
        parts.into_iter().for_each(|part| part.add_to(&mut batch, |_| Some(self.family())));
        batch
    }

    /// Writes and syncs the batches as one. `bytes` is their total size.
    fn write_synced<'a>(
        &self,
        batches: impl IntoIterator<Item = &'a LogBatch> + Clone,
        bytes: usize,
    ) -> Result<(), EngineError> {
        let operations = || batches.clone().into_iter().map(|batch| &batch.0);
        let mut options = WriteOptions::default();
        options.set_sync(true);
        if bug!(SkipLogSync) {
            options.set_sync(false);
        }
        let synced_before = self.synced.load(Ordering::Acquire);
        let synced = self.at.retry_on_disk_full(|| {
            let batch = self.write_batch(operations(), bytes);
            let _no_unsynced_write = self.sync_order.read();
            let (changes, count) = (operations().flat_map(Operations::changes), batch.len());
            let written = with_lookahead(changes, count, || self.db.write_opt(batch, &options));
            written.map_err(self.at.error("a write"))?;
            Ok(self.db.latest_sequence_number())
        })?;
        assert!(synced >= synced_before, "the log went back from {synced_before} to {synced}");
        // Advance the watermark after the fsync, and before the caller acknowledges anything.
        if let Some(watermark) = &*self.watermark.read() {
            watermark.advance(synced);
        }
        self.synced.fetch_max(synced, Ordering::Release);
        Ok(())
    }

    fn count_range_deletions(&self, batch: &LogBatch) {
        self.pacer.count_fill(batch.0.range_deletions() * self.range_deletion_bytes);
    }

    /// Writes without a sync. The batch may only delete, because [`crate::wal`] treats every put as a
    /// synced write. It must not delete entries: see [`flush_filter`].
    fn write_unsynced(&self, batch: &LogBatch) -> Result<(), EngineError> {
        assert!(batch.0.only_deletes(), "an unsynced write to the log may only delete");
        if batch.is_empty() {
            return Ok(());
        }
        self.count_range_deletions(batch);
        self.at.retry_on_disk_full(|| {
            let batch = self.write_batch([&batch.0], batch.bytes());
            let _no_synced_write = self.sync_order.write();
            self.db.write(batch).map_err(self.at.error("a write"))
        })
    }
}

impl LogEngine {
    /// Opens the log in `dir`, or makes an empty one there.
    pub fn open(dir: &Path, options: &EngineOptions) -> Result<LogEngine, EngineError> {
        LogEngine::open_with(dir, options, |_| {}, None)
    }

    /// Replays and flushes the WALs of the log in `dir`, which must hold nothing but intact records.
    pub(crate) fn recover(dir: &Path, options: &EngineOptions) -> Result<(), EngineError> {
        LogEngine::open_with(dir, options, require_intact_wals, None).map(drop)
    }

    /// Opens a log whose WALs are recycled. It must be new, or [recovered](Self::recover): RocksDB
    /// would drop a record that it cannot replay, and all later ones.
    pub(crate) fn open_recycling(
        dir: &Path,
        options: &EngineOptions,
    ) -> Result<LogEngine, EngineError> {
        LogEngine::open_with(dir, options, recycle_wals, Some(rand::random()))
    }

    fn open_with(
        dir: &Path,
        options: &EngineOptions,
        adjust: fn(&mut Options),
        salt: Option<Salt>,
    ) -> Result<LogEngine, EngineError> {
        let at = Location::new(EngineName::Log, dir, options.log_write_buffer_bytes);
        let (memtables, pacer) = (options.log_memtables(), options.log_pacer());
        let (mut database, mut family) =
            (options.log_database(&pacer), options.log_family(&memtables));
        adjust(&mut database);
        flush_filter::install(&mut database, &mut family, ENTRY);
        let family = ColumnFamilyDescriptor::new(FAMILY.name(), family);
        let db =
            DB::open_cf_descriptors(&database, options.environment.database_path(dir), [family])
                .map_err(|error| at.open_error(error))?;
        Ok(LogEngine::of(db, at, memtables, pacer, salt, options))
    }

    /// Opens the log in `dir` without changing a file. Writes to it fail.
    pub(crate) fn open_read_only(
        dir: &Path,
        options: &EngineOptions,
    ) -> Result<LogEngine, EngineError> {
        let at = Location::new(EngineName::Log, dir, 0);
        let (memtables, pacer) = (options.log_memtables(), options.log_pacer());
        let family = ColumnFamilyDescriptor::new(FAMILY.name(), options.log_family(&memtables));
        let db =
            DB::open_cf_descriptors_read_only(&options.log_database(&pacer), dir, [family], false)
                .map_err(|error| at.open_error(error))?;
        Ok(LogEngine::of(db, at, memtables, pacer, None, options))
    }

    fn of(
        db: DB,
        at: Location,
        memtables: Memtables,
        pacer: Arc<Pacer>,
        salt: Option<Salt>,
        options: &EngineOptions,
    ) -> LogEngine {
        // Everything in a log that was just opened comes from the disk.
        let synced = AtomicU64::new(db.latest_sequence_number());
        let shared = LogShared {
            db,
            at,
            memtables,
            synced,
            sync_order: RwLock::default(),
            watermark: RwLock::default(),
            crashes_on_close: options.lose_memtables_on_close,
            pacer,
            range_deletion_bytes: options.log_write_buffer_bytes
                / LOG_RANGE_DELETIONS_PER_MEMTABLE as usize,
            spare_below: matches!(options.environment, Environment::Disk).then(AtomicU64::default),
            salt,
            compacts: options.compacts,
        };
        LogEngine { shared: Arc::new(shared) }
    }

    /// Makes the batch durable, all of it or nothing. On a full disk a running store [waits](DiskFullPolicy)
    /// here. After an error the store has to stop, because it is unknown what is on the disk.
    pub fn write(&self, batch: &LogBatch) -> Result<(), EngineError> {
        self.write_all([batch])
    }

    /// Like [`write`](Self::write), for several batches that are written in order as one.
    pub fn write_all<'a>(
        &self,
        batches: impl IntoIterator<Item = &'a LogBatch> + Clone,
    ) -> Result<(), EngineError> {
        let bytes: usize = batches.clone().into_iter().map(LogBatch::bytes).sum();
        if bytes == 0 {
            return Ok(());
        }
        let started = Instant::now();
        self.shared.write_synced(batches.clone(), bytes)?;
        self.shared.pacer.count_write(bytes);
        batches.into_iter().for_each(|batch| self.shared.count_range_deletions(batch));
        WRITE_SECONDS.record(started.elapsed());
        WRITE_BYTES.increment(bytes as u64);
        Ok(())
    }

    /// The entries `[low, high)` in order, as many as fit into `max_bytes` but at
    /// least one. A missing entry is a [`Gap`](EngineError::Gap).
    pub fn entries(
        &self,
        group: u64,
        low: u64,
        high: u64,
        max_bytes: usize,
    ) -> Result<Vec<(u64, Bytes)>, EngineError> {
        let mut entries = Vec::new();
        let mut bytes = 0;
        let mut iter = self.shared.iter(&entry_key(group, low), &entry_key(group, high));
        iter.seek_to_first();
        for index in low..high {
            let Some((key, value)) = iter.item() else {
                self.check(&iter)?;
                return Err(EngineError::Gap { group, index });
            };
            if key != entry_key(group, index) {
                return Err(EngineError::Gap { group, index });
            }
            bytes += value.len();
            if bytes > max_bytes && !entries.is_empty() {
                break;
            }
            entries.push((index, Bytes::copy_from_slice(value)));
            iter.next();
        }
        Ok(entries)
    }

    pub fn entry(&self, group: u64, index: u64) -> Result<Option<Bytes>, EngineError> {
        self.get(&entry_key(group, index))
    }

    /// The first and last index that a group has, if it has any.
    pub fn bounds(&self, group: u64) -> Result<Option<(u64, u64)>, EngineError> {
        let mut iter = self.shared.iter(&entry_key(group, 0), &entries_end(group));
        iter.seek_to_first();
        let first = iter.key().and_then(last_number);
        self.check(&iter)?;
        Ok(first.zip(self.last_entry(group)?.map(|(last, _)| last)))
    }

    /// The last entry that a group has, if it has any, and its index.
    pub fn last_entry(&self, group: u64) -> Result<Option<(u64, Bytes)>, EngineError> {
        let mut iter = self.shared.iter(&entry_key(group, 0), &entries_end(group));
        iter.seek_to_last();
        let last = iter
            .item()
            .and_then(|(key, value)| Some((last_number(key)?, Bytes::copy_from_slice(value))));
        self.check(&iter)?;
        Ok(last)
    }

    /// The approximate size of a group's entries.
    pub fn size_of(&self, group: u64) -> Result<u64, EngineError> {
        let LogShared { db, at, .. } = &*self.shared;
        let (start, end) = (entry_key(group, 0), entries_end(group));
        approximate_size(db, self.shared.family(), at, &start, &end)
    }

    pub fn state(&self, group: u64) -> Result<Option<Bytes>, EngineError> {
        self.get(&state_key(group))
    }

    /// Calls `visit` with every group's state, in ascending order of groups.
    pub fn states(&self, visit: impl FnMut(u64, &[u8])) -> Result<(), EngineError> {
        self.numbered(STATE, "the reading of states", visit)
    }

    /// Calls `visit` with every record of the journal, in the order of their numbers.
    pub fn journal_records(&self, visit: impl FnMut(u64, &[u8])) -> Result<(), EngineError> {
        self.numbered(JOURNAL, "the reading of journal records", visit)
    }

    fn numbered(
        &self,
        kind: u8,
        reading: &'static str,
        mut visit: impl FnMut(u64, &[u8]),
    ) -> Result<(), EngineError> {
        let mut iter = self.shared.iter(&[kind], &[kind + 1]);
        iter.seek_to_first();
        while let Some((key, value)) = iter.item() {
            let Some(number) = last_number(key).filter(|_| key.len() == NUMBER_KEY_BYTES) else {
                let reason = format!("{} is not a valid key of its kind", key.escape_ascii());
                return Err(self.shared.at.corruption(reading, reason));
            };
            visit(number, value);
            iter.next();
        }
        self.check(&iter)
    }

    /// Drops the journal records `[from, to)`. The deletion is not synced: after a crash the
    /// journal records may be back.
    pub fn delete_journal_records(&self, from: u64, to: u64) -> Result<(), EngineError> {
        let mut batch = LogBatch::new();
        batch.delete_numbers(from, to, journal_key);
        self.shared.write_unsynced(&batch)
    }

    /// The approximate number of bytes written since the log was opened.
    pub fn written_bytes(&self) -> u64 {
        self.shared.pacer.written_bytes()
    }

    /// How many handles keep the log open, this one included.
    pub fn holders(&self) -> usize {
        Arc::strong_count(&self.shared)
    }

    /// The latch that records whether the log's data was found corrupt.
    pub fn corruption_latch(&self) -> &CorruptionLatch {
        &self.shared.at.corruption_latch
    }

    /// The policy that decides whether writes wait when the disk is full.
    pub fn disk_full_policy(&self) -> &DiskFullPolicy {
        &self.shared.at.disk_full_policy
    }

    /// A sequence number up to which all changes are certainly durable. It grows with every write,
    /// and never goes back unless the log was exchanged for an older copy.
    pub fn sequence(&self) -> u64 {
        self.shared.synced.load(Ordering::Acquire)
    }

    /// Makes the watermark durable, if it has moved. It waits for the disk, so it is for a background
    /// thread. After a power loss, a loss of writes up to the last call is certain to be detected.
    pub fn sync_watermark(&self) {
        if let Some(watermark) = &*self.shared.watermark.read() {
            watermark.sync();
        }
    }

    pub(crate) fn set_watermark(&self, watermark: Watermark) {
        *self.shared.watermark.write() = Some(watermark);
    }

    /// The stamp that the directory's last start wrote here; `None` if the engine belongs to no
    /// directory.
    pub fn stamp(&self) -> Result<Option<Stamp>, EngineError> {
        Ok(self.get(&[STAMP])?.and_then(|stored| Stamp::decode(&stored)))
    }

    /// Durable when this returns.
    pub(crate) fn put_stamp(&self, stamp: &Stamp) -> Result<(), EngineError> {
        assert!(stamp.log_sequence <= self.sequence(), "{stamp:?} is ahead of the synced log");
        let mut batch = LogBatch::new();
        batch.0.put(FAMILY, &[STAMP], &stamp.encode());
        self.write(&batch)
    }

    /// Whether nothing but a stamp was ever written.
    pub(crate) fn is_blank(&self) -> Result<bool, EngineError> {
        let mut iter = self.shared.iter(&[STAMP + 1], &[u8::MAX]);
        iter.seek_to_first();
        let blank = iter.item().is_none();
        self.check(&iter)?;
        Ok(blank)
    }

    /// Drops the entries `[from, to)`. Durable when this returns.
    pub fn compact(&self, group: u64, from: u64, to: u64) -> Result<(), EngineError> {
        let mut batch = LogBatch::new();
        batch.delete_entries(group, from, to);
        self.write(&batch)
    }

    pub fn statistics(&self) -> Result<EngineStatistics, EngineError> {
        let shared = &self.shared;
        EngineStatistics::read(&shared.db, &shared.at, &[shared.family()])
    }

    /// The log's approximate size on disk: its WALs and its SST files, including deleted entries that
    /// are still in them. A spare WAL and the stale ends of recycled ones do not count.
    pub fn disk_bytes(&self) -> Result<u64, EngineError> {
        let EngineStatistics { memtable_bytes, sst_bytes, .. } = self.statistics()?;
        // A WAL is kept for as long as its memtable, and has about the same size.
        Ok(memtable_bytes + sst_bytes)
    }

    /// Rewrites the log without the entries that were deleted, which gives their space back. Returns when
    /// that is done. Others read and write meanwhile.
    pub fn reclaim(&self) {
        if !self.shared.compacts {
            return;
        }
        let mut options = CompactOptions::default();
        options.set_exclusive_manual_compaction(false);
        let (family, all) = (self.shared.family(), None::<&[u8]>);
        let _unpaced = self.shared.pacer.suspend_all();
        self.shared.db.compact_range_cf_opt(family, all, all, &options);
    }

    /// Deletes the flushed WAL that waits to be recycled, if there is one. The next WAL is a new file then.
    pub fn delete_spare_wal(&self) {
        let LogShared { db, at, spare_below: Some(spare_below), .. } = &*self.shared else {
            return;
        };
        let Ok(Some(needed)) = db.property_int_value(properties::MIN_LOG_NUMBER_TO_KEEP) else {
            return;
        };
        if spare_below.swap(needed, Ordering::Relaxed) == needed {
            return;
        }
        // Ignore errors: RocksDB may have renamed a file meanwhile, and a file that stays does no harm.
        let files = wal::files(&at.dir).unwrap_or_default();
        for (_, path) in files.iter().filter(|(number, _)| *number < needed) {
            let _ = deleter::delete(path);
        }
    }

    /// Begins to flush the memtables, which frees their memory and their WALs. Does not wait for it.
    pub fn begin_flush(&self) -> Result<(), EngineError> {
        let LogShared { db, at, compacts, .. } = &*self.shared;
        if !compacts {
            return Ok(());
        }
        let mut options = FlushOptions::default();
        options.set_wait(false);
        db.flush_cf_opt(self.shared.family(), &options).map_err(at.error("a flush"))
    }

    /// As [`KvEngine::prefault_memory`](crate::KvEngine::prefault_memory).
    pub fn prefault_memory(&self) -> usize {
        self.shared.memtables.prefault()
    }

    /// As [`KvEngine::trim_memory`](crate::KvEngine::trim_memory).
    pub fn trim_memory(&self) -> usize {
        self.shared.memtables.trim()
    }

    /// Makes the current and all later calls of [`reclaim`](Self::reclaim) return soon. A store calls
    /// it when it stops.
    pub fn cancel_compactions(&self) {
        // Safety: the database is open for as long as this handle is there.
        unsafe {
            librocksdb_sys::rocksdb_disable_manual_compaction(self.shared.db.as_raw_ptr());
        }
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let value = self
            .shared
            .db
            .get_cf(self.shared.family(), key)
            .map_err(self.shared.at.error("a read"))?;
        Ok(value.map(Bytes::from))
    }

    /// Returns the error that has made an iterator invalid, if there is one.
    fn check(&self, iter: &DBRawIterator<'_>) -> Result<(), EngineError> {
        iter.status().map_err(self.shared.at.error("a scan"))
    }
}

#[cfg(test)]
mod tests;
