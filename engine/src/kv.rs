//! The key-value engine: the applied state of all regions of a store.
//!
//! # What survives
//!
//! It has **no WAL**, because the Raft log is the source of truth: every change here comes from a
//! committed entry that is synced there, and a region's applied index is written in the same batch as
//! the changes. A crash loses the memtables. All families are flushed together ([atomic flush]), so
//! some prefix of the writes survives, and the log replays the remainder. An entry may leave the log
//! only when a [flush watermark](KvEngine::set_flush_watermark) that was set after its changes is
//! durable.
//!
//! [atomic flush]: https://github.com/facebook/rocksdb/wiki/Atomic-flush

use std::path::Path;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use metrics::{Counter, Histogram};
use parking_lot::RwLock;
use rocksdb::{
    BottommostLevelCompaction, CompactOptions, DB, ErrorKind, FlushOptions, ReadOptions, ReadTier,
    WriteOptions,
};

use crate::corruption::CorruptionLatch;
use crate::disk_full::DiskFullPolicy;
use crate::environment::Environment;
use crate::error::{EngineError, EngineName, is_no_space};
use crate::families::{Families, Family, options_of};
use crate::family::Cf;
use crate::location::Location;
use crate::lookahead::with_lookahead;
use crate::memtable::Memtables;
use crate::operations::{BatchChange, KEYS_END, Operations};
use crate::options::EngineOptions;
use crate::pacer::Pacer;
use crate::partitioner::Regions;
use crate::sequential::Detector;
use crate::snapshot::{KvSnapshot, NewestSnapshot};
use crate::stamp::Stamp;
use crate::statistics::EngineStatistics;

/// The stamp's key in the family `meta`. It sorts below every record about regions.
const STAMP: &[u8] = b"\0mark";
/// The key in the family `meta` of the newest flush watermark.
const FLUSH_WATERMARK: &[u8] = b"\0point";

static WRITE_SECONDS: LazyLock<Histogram> =
    LazyLock::new(|| metrics::histogram!("esker_engine_kv_write_duration_seconds"));
static WRITE_BYTES: LazyLock<Counter> =
    LazyLock::new(|| metrics::counter!("esker_engine_kv_write_bytes_total"));

/// A handle on the open engine. Clones share the engine, which closes when the last handle,
/// snapshot and iterator is dropped.
#[derive(Clone)]
pub struct KvEngine {
    shared: Arc<KvShared>,
}

pub(crate) struct KvShared {
    /// Dropped before the database.
    families: Families,
    pub db: DB,
    pub at: Location,
    pub options: EngineOptions,
    pub regions: Arc<Regions>,
    memtables: Memtables,
    pacer: Arc<Pacer>,
    pub sequential: Detector,
    pub newest_snapshot: RwLock<NewestSnapshot>,
    /// Locked for writing during an ingestion, which blocks every other write.
    pub ingests: RwLock<()>,
}

impl KvShared {
    /// Returns `None` for an optional family to which nothing was ever written.
    pub fn family(&self, cf: Cf) -> Option<&Family> {
        self.families.get(cf)
    }

    /// Returns the family, and creates it first if it is absent.
    pub fn writable_family(&self, cf: Cf) -> Result<&Family, EngineError> {
        let options = || options_of(cf, &self.options, &self.regions, &self.memtables);
        self.families.get_or_create(cf, &self.db, &self.at, options)
    }
}

impl KvEngine {
    /// Opens the engine in `dir`, or makes an empty one there.
    pub fn open(dir: &Path, options: &EngineOptions) -> Result<KvEngine, EngineError> {
        let at = Location::new(EngineName::Kv, dir, options.write_buffer_bytes);
        let regions = Arc::new(Regions::default());
        let path = options.environment.database_path(dir);
        let (memtables, pacer) = (options.kv_memtables(), options.kv_pacer());
        let (db, families) = Families::open(&path, options, &regions, &memtables, &pacer)
            .map_err(|error| at.open_error(error))?;
        Ok(KvEngine {
            shared: Arc::new(KvShared {
                families,
                db,
                at,
                options: options.clone(),
                regions,
                memtables,
                pacer,
                sequential: Detector::default(),
                newest_snapshot: RwLock::default(),
                ingests: RwLock::new(()),
            }),
        })
    }

    pub(crate) fn shared(&self) -> &Arc<KvShared> {
        &self.shared
    }

    /// Makes the whole batch visible at once. The batch is not durable before
    /// [`persist`](Self::persist) or a flush of RocksDB's own.
    pub fn write(&self, batch: &KvBatch) -> Result<(), EngineError> {
        let at = &self.shared.at;
        at.retry_on_disk_full(|| {
            for cf in batch.0.optional_families() {
                self.shared.writable_family(cf)?;
            }
            self.write_with(batch, WriteOptions::default()).map_err(at.error("a write"))
        })
    }

    /// Like [`write`](Self::write), but never waits. Returns `false`, without writing, if the write
    /// would block: because flushes and compactions have fallen behind, files are being ingested, the
    /// disk is full, or a column family must be created.
    pub fn try_write(&self, batch: &KvBatch) -> Result<bool, EngineError> {
        let Some(_no_ingestion) = self.shared.ingests.try_read() else { return Ok(false) };
        if batch.0.optional_families().any(|cf| self.shared.family(cf).is_none()) {
            return Ok(false);
        }
        let mut options = WriteOptions::default();
        options.set_no_slowdown(true);
        match self.write_with(batch, options) {
            Ok(()) => Ok(true),
            Err(error) if error.kind() == ErrorKind::Incomplete || is_no_space(error.as_ref()) => {
                Ok(false)
            }
            Err(error) => Err(self.shared.at.error("a write")(error)),
        }
    }

    fn write_with(&self, batch: &KvBatch, mut options: WriteOptions) -> Result<(), rocksdb::Error> {
        if batch.is_empty() {
            return Ok(());
        }
        let started = Instant::now();
        options.disable_wal(true);
        let shared = &self.shared;
        let operations = batch.0.to_write_batch(|cf| shared.family(cf));
        let changes = batch.0.changes().filter(|(cf, _)| shared.family(*cf).is_some());
        with_lookahead(changes, batch.0.len(), || shared.db.write_opt(operations, &options))?;
        shared.pacer.count_write(batch.bytes());
        shared.sequential.observe(&batch.0);
        WRITE_SECONDS.record(started.elapsed());
        WRITE_BYTES.increment(batch.bytes() as u64);
        Ok(())
    }

    /// How many handles, SST builders and snapshots keep the engine open, this handle included. A
    /// snapshot's clones and iterators count as one with it, and so may other snapshots of the same moment.
    pub fn holders(&self) -> usize {
        Arc::strong_count(&self.shared)
    }

    /// The latch that records whether the engine's data was found corrupt.
    pub fn corruption_latch(&self) -> &CorruptionLatch {
        &self.shared.at.corruption_latch
    }

    /// The policy that decides whether writes wait when the disk is full.
    pub fn disk_full_policy(&self) -> &DiskFullPolicy {
        &self.shared.at.disk_full_policy
    }

    /// Whether the engine's files are on a disk, where other programs see them.
    pub fn is_on_disk(&self) -> bool {
        matches!(self.shared.options.environment, Environment::Disk)
    }

    /// Whether the family exists. An [optional](Cf::is_optional) one does once a pair was written to it.
    pub fn has_family(&self, cf: Cf) -> bool {
        self.shared.family(cf).is_some()
    }

    pub fn get(&self, cf: Cf, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
        let shared = &self.shared;
        let Some(family) = shared.family(cf) else { return Ok(None) };
        shared.db.get_cf(family, key).map_err(shared.at.error("a read"))
    }

    /// Reads what a crash at this moment would leave: flushed data only.
    pub fn get_durable(&self, cf: Cf, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
        let shared = &self.shared;
        let mut options = ReadOptions::default();
        options.set_read_tier(ReadTier::Persisted);
        let Some(family) = shared.family(cf) else { return Ok(None) };
        shared.db.get_cf_opt(family, key, &options).map_err(shared.at.error("a read"))
    }

    /// Sets a flush watermark, which marks a position in the order of writes. Once it is durable, so
    /// are all writes that returned before this call. Flush watermarks ascend.
    pub fn set_flush_watermark(&self, number: u64) -> Result<(), EngineError> {
        let mut batch = KvBatch::new();
        batch.put(Cf::Meta, FLUSH_WATERMARK, &number.to_be_bytes());
        self.write(&batch)
    }

    /// The newest flush watermark that a crash at this moment would leave, or 0. Reads the disk.
    pub fn durable_flush_watermark(&self) -> Result<u64, EngineError> {
        let stored = self.get_durable(Cf::Meta, FLUSH_WATERMARK)?;
        Ok(stored.and_then(|stored| stored.try_into().ok()).map_or(0, u64::from_be_bytes))
    }

    /// The engine's sequence number, which grows with every write.
    pub fn sequence(&self) -> u64 {
        self.shared.db.latest_sequence_number()
    }

    /// The stamp of this part of a data directory.
    pub(crate) fn stamp(&self) -> Result<Option<Stamp>, EngineError> {
        Ok(self.get(Cf::Meta, STAMP)?.and_then(|stored| Stamp::decode(&stored)))
    }

    /// Visible at once; durable with the next [`persist`](Self::persist).
    pub(crate) fn put_stamp(&self, stamp: &Stamp) -> Result<(), EngineError> {
        let mut batch = KvBatch::new();
        batch.put(Cf::Meta, STAMP, &stamp.encode());
        self.write(&batch)
    }

    /// Whether nothing but a stamp was ever written.
    pub(crate) fn is_blank(&self) -> Result<bool, EngineError> {
        let view = self.snapshot();
        for cf in Cf::ALL {
            let mut iter = view.iter(cf, b"", None);
            iter.seek_to_first();
            while iter.valid()? {
                if cf != Cf::Meta || iter.key() != STAMP {
                    return Ok(false);
                }
                iter.next();
            }
        }
        Ok(true)
    }

    /// A consistent view of all families as they are now.
    pub fn snapshot(&self) -> KvSnapshot {
        KvSnapshot::latest(&self.shared)
    }

    /// Flushes all families together and waits: every write that returned before
    /// the call is durable after it.
    pub fn persist(&self) -> Result<(), EngineError> {
        let shared = &self.shared;
        let mut options = FlushOptions::default();
        options.set_wait(true);
        let _unpaced = shared.pacer.suspend_flushes();
        shared.at.retry_on_disk_full(|| {
            let flushed = shared.families.with_all(|all| shared.db.flush_cfs_opt(all, &options));
            flushed.map_err(shared.at.error("a flush"))
        })
    }

    /// Rewrites the range's data down to the last level, which frees the space of deleted data.
    /// Returns when that is done. All of the engine's compactions run at full speed meanwhile.
    pub fn compact(&self, cf: Cf, start: &[u8], end: Option<&[u8]>) -> Result<(), EngineError> {
        self.compact_paced(cf, start, end, Duration::ZERO)
    }

    /// Like [`compact`](Self::compact), but compactions stay paced for up to `timeout`. After that they
    /// all run at full speed, so that this one does not starve behind others that hold its files.
    pub fn compact_paced(
        &self,
        cf: Cf,
        start: &[u8],
        end: Option<&[u8]>,
        timeout: Duration,
    ) -> Result<(), EngineError> {
        let shared = &self.shared;
        let Some(family) = shared.family(cf) else { return Ok(()) };
        self.persist()?;
        let mut options = CompactOptions::default();
        options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
        let _unpaced = shared.pacer.suspend_all_after(timeout);
        shared.db.compact_range_cf_opt(family, Some(start), end, &options);
        Ok(())
    }

    pub fn statistics(&self) -> Result<EngineStatistics, EngineError> {
        let families = self.shared.families.existing();
        EngineStatistics::read(&self.shared.db, &self.shared.at, &families)
    }

    /// Faults in up to 8 MiB, so that no write waits for a fresh huge page. Call it a few times a second under
    /// load. Returns the bytes that it has mapped.
    pub fn prefault_memory(&self) -> usize {
        self.shared.memtables.prefault()
    }

    /// Returns the memory of flushed memtables to the system, unless writes have needed more since the
    /// last call. Call it about once a second. Returns the number of bytes freed.
    pub fn trim_memory(&self) -> usize {
        self.shared.memtables.trim()
    }

    /// Closes the engine as if the process died: the memtables are lost. For tests and simulations
    /// that opened it with `lose_memtables_on_close`. This must be the last handle, and no snapshot
    /// or iterator may be left.
    pub fn close_like_a_crash(self) {
        assert!(
            self.shared.options.lose_memtables_on_close,
            "an engine that keeps its memtables on close cannot close like a crash"
        );
        let shared = Arc::into_inner(self.shared);
        assert!(
            shared.is_some(),
            "a store cannot crash while others still use its key-value engine"
        );
    }
}

/// Changes that become visible together, and are lost or kept together. A later change wins over an
/// earlier one. A batch is plain data in memory, and its caller bounds it by
/// [`bytes`](Self::bytes).
#[derive(Clone, Debug, Default)]
pub struct KvBatch(Operations);

impl KvBatch {
    pub fn new() -> KvBatch {
        KvBatch::default()
    }

    pub fn put(&mut self, cf: Cf, key: &[u8], value: &[u8]) {
        self.0.put(cf, key, value);
    }

    pub fn delete(&mut self, cf: Cf, key: &[u8]) {
        self.0.delete(cf, key);
    }

    /// Deletes `[start, end)`; without an end, everything from `start`. An empty or reversed range
    /// deletes nothing.
    pub fn delete_range(&mut self, cf: Cf, start: &[u8], end: Option<&[u8]>) {
        self.0.delete_range(cf, start, end.unwrap_or(&KEYS_END));
    }

    /// Adds the changes of `other` after these.
    pub fn append(&mut self, other: &KvBatch) {
        self.0.append(&other.0);
    }

    /// The changes in their order.
    pub fn changes(&self) -> impl Iterator<Item = (Cf, BatchChange<'_>)> {
        self.0.changes()
    }

    /// The number of changes; a deleted range is one.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The approximate size of the batch in a memtable.
    pub fn bytes(&self) -> usize {
        self.0.bytes()
    }

    /// Empties the batch and keeps its memory for the next one.
    pub fn clear(&mut self) {
        self.0.clear();
    }
}
