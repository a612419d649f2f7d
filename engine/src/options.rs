//! The tuning of the two RocksDB instances of a store.
//!
//! The block cache is shared by both, because a node has one memory budget. The `kv` instance is tuned
//! for mixed reads and writes of small values. The `log` instance is written in order, read rarely and
//! soon deleted. So it has large memtables, and most entries are gone before they are ever flushed.

use std::sync::{Arc, OnceLock};
use std::thread;

use rocksdb::{
    AsRawPtr, BlockBasedOptions, Cache, DBCompressionType, DBRecoveryMode, LogLevel, Options,
    SliceTransform,
};

use crate::environment::{Environment, MemoryEnv};
use crate::family::{Cf, VERSION_BYTES};
use crate::file_system;
use crate::memtable::Memtables;
use crate::pacer::{FlushStart, Pacer};
use crate::partitioner::LEVELS;

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;

const BLOOM_BITS_PER_KEY: f64 = 10.0;
/// The share of a memtable that its Bloom filter takes: ten bits for a record of 125 bytes, and ten for
/// its key without the version.
const MEMTABLE_BLOOM_RATIO: f64 = 0.02;
const KV_BLOCK_BYTES: usize = 16 * KIB;
const KV_SST_BYTES: u64 = 32 * MIB as u64;
/// The size of level 1 (or the base level) in memtables, so that level 0 moves down in one piece.
const BASE_LEVEL_MEMTABLES: u64 = 4;
/// Memtables per family, the active one included, before writes wait for a flush.
const MAX_KV_MEMTABLES: i32 = 4;
const MAX_LOG_MEMTABLES: i32 = 3;
/// The numbers of files in a family's level 0 at which RocksDB slows and stops writes. A flush adds a
/// file to every family, however small, and all families share a few compaction threads. So RocksDB's
/// default of 20 files would be reached during one long compaction.
const SLOWDOWN_FILES: i32 = 48;
const STOP_FILES: i32 = 64;
/// One flush and two compactions, so that a long compaction of one family does not hold up the others.
const MIN_BACKGROUND_JOBS: usize = 3;
/// The approximate input of one compaction of the `kv` instance, unless level 0 is larger. The bound
/// lets the other families have their turn soon.
const KV_COMPACTION_BYTES: u64 = 8 * KV_SST_BYTES;
/// A file with this share of deletions is compacted at once. Deletions are small, so compaction by size
/// alone would free collected versions and expired values only after many more writes.
const COMPACTION_DELETION_RATIO: f64 = 0.3;
/// RocksDB rewrites each file that reaches the last level without a compaction, only to zero its
/// sequence numbers. That rewrite is delayed by this time, so that it does not double the writes of a
/// load or of a snapshot. It is not turned off, because it also drops the versions that a reader's
/// snapshot has kept.
const LAST_LEVEL_REWRITE_DELAY_SECONDS: u32 = 24 * 3_600;
/// Reads get slower with every range deletion in a memtable. A memtable with this many is full.
pub(crate) const LOG_RANGE_DELETIONS_PER_MEMTABLE: u32 = 1_024;
/// Flushes and compactions read and write this much at a time, so that they do not hold up the log's fsync.
pub(crate) const BACKGROUND_IO_BYTES: usize = 128 * KIB;
/// A block of the `kv` instance stays uncompressed unless each KiB shrinks to this size. Otherwise
/// every read that misses the cache would pay for a small saving.
const MAX_COMPRESSED_BYTES_PER_KIB: usize = 768;
/// The step in which RocksDB preallocates disk space for the log. Its default is 1.1 memtables, which
/// an idle store never uses.
const LOG_PREALLOCATION_BYTES: u64 = 4 * MIB as u64;
/// Flushed WALs that wait to be recycled. A busy log flushes one for each that it begins.
const SPARE_WALS: usize = 1;
/// The step in which RocksDB preallocates an instance's manifest.
const MANIFEST_PREALLOCATION_BYTES: usize = 64 * KIB;
const INFO_LOG_BYTES: usize = 8 * MIB;
const INFO_LOG_FILES: usize = 4;
/// The length of a log key's prefix: the kind, and a group id or a record number.
pub(crate) const LOG_PREFIX_BYTES: usize = 9;
/// The length of a key's prefix in the family `meta`, which holds a store's records about its regions.
const META_PREFIX_BYTES: usize = 9;
/// A simulated store's memory grows in steps of this size.
const MEMORY_ARENA_BYTES: usize = 32 * KIB;

unsafe extern "C" {
    /// In `compression.cc`.
    fn esker_skip_futile_compression(family: *mut librocksdb_sys::rocksdb_options_t);
}

/// The cache of uncompressed blocks. Clones share the cache, which is made when the first engine
/// opens.
#[derive(Clone, Default)]
pub struct BlockCache(Arc<OnceLock<Cache>>);

impl BlockCache {
    fn get(&self, bytes: usize) -> &Cache {
        // Its lookups take no lock. It sizes its table by itself.
        self.0.get_or_init(|| Cache::new_hyper_clock_cache(bytes, 0))
    }
}

#[derive(Clone)]
pub struct EngineOptions {
    pub environment: Environment,
    /// Shared by every engine that is opened with these options or a clone.
    pub block_cache: BlockCache,
    /// The size of `block_cache`, read when the cache is made.
    pub block_cache_bytes: usize,
    /// The size of each memtable of the `kv` instance.
    pub write_buffer_bytes: usize,
    /// The size of each memtable of the `log` instance.
    pub log_write_buffer_bytes: usize,
    /// The step in which the `log` instance preallocates disk space. 0 means 1.1 memtables. Any other
    /// value is capped at a 32nd of a memtable, and a busy log takes 32 steps at once.
    pub log_preallocation_bytes: u64,
    /// Whether the files of the `log` instance bypass the page cache, where the file system allows it.
    /// A simulation turns it off, because its writes would wait for the real disk.
    pub direct_io: bool,
    /// The number of concurrent flushes and compactions in the `kv` instance. The `log` instance has
    /// one of each.
    pub max_background_jobs: i32,
    /// SST files that an instance holds open; it has about a dozen other files besides.
    pub max_open_files: i32,
    /// The `kv` instance does not flush when it closes, as if the process died.
    /// For simulated crashes.
    pub lose_memtables_on_close: bool,
    /// Whether RocksDB compacts by itself. For simulated crashes, which take the files as they are
    /// at one moment, it must not.
    pub compacts: bool,
}

impl Default for EngineOptions {
    /// For a node on a small machine that shares it with other programs.
    fn default() -> Self {
        let cores = thread::available_parallelism().map_or(2, usize::from);
        EngineOptions {
            environment: Environment::Disk,
            block_cache: BlockCache::default(),
            block_cache_bytes: 256 * MIB,
            write_buffer_bytes: 64 * MIB,
            log_write_buffer_bytes: 128 * MIB,
            log_preallocation_bytes: LOG_PREALLOCATION_BYTES,
            direct_io: true,
            max_background_jobs: cores.clamp(MIN_BACKGROUND_JOBS, 8) as i32,
            max_open_files: 1024,
            lose_memtables_on_close: false,
            compacts: true,
        }
    }
}

impl EngineOptions {
    /// For one of many simulated stores: memory is taken as it is used, and a close is a crash. A
    /// short simulation never fills the memtables, so what a crash loses depends on
    /// [`persist`](crate::KvEngine::persist) alone and not on a background thread.
    pub fn in_memory(memory: MemoryEnv) -> EngineOptions {
        EngineOptions {
            environment: Environment::Memory(memory),
            block_cache_bytes: 8 * MIB,
            write_buffer_bytes: 64 * MIB,
            log_write_buffer_bytes: 64 * MIB,
            direct_io: false,
            max_background_jobs: 2,
            max_open_files: 256,
            lose_memtables_on_close: true,
            ..EngineOptions::default()
        }
    }

    /// The options of a whole instance.
    fn database(&self, pacer: &Arc<Pacer>) -> Options {
        let mut options = Options::default();
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        options.set_paranoid_checks(true);
        options.set_max_background_jobs(self.max_background_jobs);
        options.set_max_open_files(self.max_open_files);
        options.set_bytes_per_sync(BACKGROUND_IO_BYTES as u64);
        options.set_manifest_preallocation_size(MANIFEST_PREALLOCATION_BYTES);
        options.set_keep_log_file_num(INFO_LOG_FILES);
        options.set_max_log_file_size(INFO_LOG_BYTES);
        // Nobody reads the periodic dumps, and they would wake every instance.
        options.set_stats_dump_period_sec(0);
        options.set_stats_persist_period_sec(0);
        options.set_writable_file_max_buffer_size(BACKGROUND_IO_BYTES as u64);
        options.set_compaction_readahead_size(BACKGROUND_IO_BYTES);
        match &self.environment {
            Environment::Disk => {
                file_system::install(&mut options, self.direct_io);
                pacer.install(&mut options);
            }
            Environment::Memory(memory) => {
                options.set_env(memory.env());
                options.set_log_level(LogLevel::Fatal);
            }
        }
        options
    }

    /// The options that the families of both instances have in common.
    fn family(&self, options: &mut Options, table: &mut BlockBasedOptions) {
        table.set_block_cache(self.block_cache.get(self.block_cache_bytes));
        // Filters and indexes count against the cache, so that its size is the
        // bound that the operator set.
        table.set_cache_index_and_filter_blocks(true);
        table.set_cache_index_and_filter_blocks_with_high_priority(true);
        table.set_pin_l0_filter_and_index_blocks_in_cache(true);
        options.set_block_based_table_factory(table);
        options.set_disable_auto_compactions(!self.compacts);
        options.set_compression_type(DBCompressionType::Lz4);
        // Skipping compression samples blocks at random, so a simulation's file sizes would not be
        // reproducible.
        if self.compacts {
            // Safety: the pointer is used while `options` lives.
            unsafe { esker_skip_futile_compression(options.as_raw_ptr()) };
        }
        options.set_level_compaction_dynamic_level_bytes(true);
        options.set_level_zero_slowdown_writes_trigger(SLOWDOWN_FILES);
        options.set_level_zero_stop_writes_trigger(STOP_FILES);
        if let Environment::Memory(memory) = &self.environment {
            // Families need this, too: SST files are built without a database around them.
            options.set_env(memory.env());
            options.set_arena_block_size(MEMORY_ARENA_BYTES);
        }
    }

    pub(crate) fn kv_memtables(&self) -> Memtables {
        // Transactions fill three families at once. Together they get the budget of one family.
        let limit = self.write_buffer_bytes * MAX_KV_MEMTABLES as usize;
        Memtables::new(self.write_buffer_bytes, Some(limit))
    }

    pub(crate) fn kv_pacer(&self) -> Arc<Pacer> {
        Pacer::new(self.write_buffer_bytes, FlushStart::Immediate)
    }

    pub(crate) fn kv_database(&self, memtables: &Memtables, pacer: &Arc<Pacer>) -> Options {
        let mut options = self.database(pacer);
        memtables.limit(&mut options);
        // Without a WAL, only this option makes a crash leave one prefix of the writes across all
        // families.
        options.set_atomic_flush(true);
        // Safety: the pointer is used while `options` lives.
        unsafe {
            librocksdb_sys::rocksdb_options_set_avoid_flush_during_shutdown(
                options.as_raw_ptr(),
                u8::from(self.lose_memtables_on_close),
            );
        }
        options
    }

    /// The options of a family, in the database and in SST files that are built beside it.
    pub(crate) fn kv_family(&self, cf: Cf) -> Options {
        let mut options = match cf {
            // Every batch rewrites the applied indexes of its regions, so insert hints pay off.
            Cf::Meta => with_insert_hints(META_PREFIX_BYTES),
            _ => Options::default(),
        };
        let threshold = format!("max_compressed_bytes_per_kb={MAX_COMPRESSED_BYTES_PER_KIB}");
        options = with_option(options, &format!("compression_opts={{{threshold}}}"));
        let delay = format!("bottommost_file_compaction_delay={LAST_LEVEL_REWRITE_DELAY_SECONDS}");
        options = with_option(options, &delay);
        let mut table = BlockBasedOptions::default();
        table.set_block_size(KV_BLOCK_BYTES);
        if Cf::DATA.contains(&cf) {
            table.set_bloom_filter(BLOOM_BITS_PER_KEY, false);
            table.set_whole_key_filtering(true);
            table.set_optimize_filters_for_memory(true);
            options.add_compact_on_deletion_collector_factory(0, 0, COMPACTION_DELETION_RATIO);
        }
        // A read knows its key but not the version. So the filters also hold each key without its
        // version.
        if cf == Cf::Write {
            options.set_prefix_extractor(SliceTransform::create(
                "esker.without_version",
                |key| &key[..key.len().saturating_sub(VERSION_BYTES)],
                Some(|key| key.len() > VERSION_BYTES),
            ));
        }
        // Every commit and read looks in these families for a record that rarely exists: a lock, or a
        // rollback. A Bloom filter answers most of those lookups.
        if matches!(cf, Cf::Lock | Cf::Write) && matches!(self.environment, Environment::Disk) {
            options.set_memtable_prefix_bloom_ratio(MEMTABLE_BLOOM_RATIO);
            options.set_memtable_whole_key_filtering(true);
        }
        self.family(&mut options, &mut table);
        options.set_num_levels(LEVELS);
        options.set_bottommost_compression_type(DBCompressionType::Zstd);
        options.set_write_buffer_size(self.write_buffer_bytes);
        options.set_max_write_buffer_number(MAX_KV_MEMTABLES);
        options.set_target_file_size_base(KV_SST_BYTES);
        options.set_max_compaction_bytes(KV_COMPACTION_BYTES);
        options.set_max_bytes_for_level_base(self.write_buffer_bytes as u64 * BASE_LEVEL_MEMTABLES);
        options
    }

    pub(crate) fn log_memtables(&self) -> Memtables {
        Memtables::new(self.log_write_buffer_bytes, None)
    }

    pub(crate) fn log_pacer(&self) -> Arc<Pacer> {
        Pacer::new(self.log_write_buffer_bytes, FlushStart::Delayed)
    }

    pub(crate) fn log_database(&self, pacer: &Arc<Pacer>) -> Options {
        let mut options = self.database(pacer);
        // A second flush would begin as soon as its memtable is full. This also leaves one compaction.
        // Safety: the pointer is used while `options` lives.
        unsafe {
            librocksdb_sys::rocksdb_options_set_max_background_flushes(options.as_raw_ptr(), 1);
        }
        // The log's files are read only for a follower that lags, and when they are compacted.
        options.set_use_direct_io_for_flush_and_compaction(self.direct_io);
        options.set_use_direct_reads(self.direct_io);
        // Unless they are recycled, RocksDB refuses corrupt WALs. They stay uncompressed for `wal.rs`.
        options.set_wal_recovery_mode(DBRecoveryMode::TolerateCorruptedTailRecords);
        // With a single column family this bounds the preallocation and nothing else: a memtable is
        // still flushed when it is full. A busy WAL should preallocate no more than a memtable at once.
        let step = (self.log_write_buffer_bytes as u64).div_ceil(file_system::BUSY_WAL_BLOCKS);
        options.set_max_total_wal_size(self.log_preallocation_bytes.min(step));
        options
    }

    pub(crate) fn log_family(&self, memtables: &Memtables) -> Options {
        let mut options = with_insert_hints(LOG_PREFIX_BYTES);
        let mut table = BlockBasedOptions::default();
        table.set_block_size(KV_BLOCK_BYTES);
        self.family(&mut options, &mut table);
        memtables.install(&mut options, false);
        options.set_max_write_buffer_number(MAX_LOG_MEMTABLES);
        // Most flushed entries are deleted soon, so let files accumulate before compacting them.
        options.set_level_zero_file_num_compaction_trigger(8);
        options.set_target_file_size_base(self.log_write_buffer_bytes as u64);
        options.set_max_bytes_for_level_base(
            self.log_write_buffer_bytes as u64 * BASE_LEVEL_MEMTABLES,
        );
        // Safety: the pointer is used while `options` lives.
        unsafe {
            librocksdb_sys::rocksdb_options_set_memtable_max_range_deletions(
                options.as_raw_ptr(),
                LOG_RANGE_DELETIONS_PER_MEMTABLE,
            );
        }
        options
    }
}

/// Makes a log refuse to open unless it can replay every byte of its WALs.
pub(crate) fn require_intact_wals(database: &mut Options) {
    database.set_wal_recovery_mode(DBRecoveryMode::AbsoluteConsistency);
}

/// Makes a log recycle its WALs. RocksDB then treats any bad record as the end of the log.
pub(crate) fn recycle_wals(database: &mut Options) {
    database.set_recycle_log_file_num(SPARE_WALS);
    database.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
}

/// The default options, with memtables that remember the last insert position for each key prefix.
fn with_insert_hints(prefix_bytes: usize) -> Options {
    let hints = format!("memtable_insert_with_hint_prefix_extractor=fixed:{prefix_bytes}");
    with_option(Options::default(), &hints)
}

/// Sets an option for which RocksDB's wrapper has no function. `options` must have no cache or environment
/// yet: the result would not keep them alive.
fn with_option(mut options: Options, option: &str) -> Options {
    options.get_options_from_string(option).expect("RocksDB knows the option")
}
