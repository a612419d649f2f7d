//! Consistent views of the key-value engine, and iterators over them.
//!
//! RocksDB's snapshots and iterators borrow the database. These wrappers share its ownership, so that a
//! read can outlive the call that began it and move between threads. An open snapshot keeps deleted
//! data on disk, so hold it for a request or a transfer, not for longer.

use std::mem;
use std::sync::{Arc, Weak};

use rocksdb::perf::{PerfContext, PerfMetric, PerfStatsLevel, set_perf_stats};
use rocksdb::{DBRawIterator, ErrorKind, ReadOptions, Snapshot};

use crate::error::EngineError;
use crate::family::{Cf, VERSION_BYTES};
use crate::kv::KvShared;

/// The read-ahead of a scan that does not fill the block cache.
const READAHEAD_BYTES: usize = 2 << 20;

/// The most deleted pairs and older versions that a short scan skips in one step. Skipping them takes a
/// tenth of a millisecond.
const MAX_SKIPPED_KEYS: u64 = 1_000;

/// The most keys that a short scan of locks skips in one step. Each commit leaves a lock and its
/// deletion until they are compacted, and a scan over a thousand freshly written keys skips them all in
/// one step.
const MAX_SKIPPED_LOCK_KEYS: u64 = 4_096;

/// A consistent view of all families at one moment. Clones share the view.
#[derive(Clone)]
pub struct KvSnapshot {
    shared: Arc<SnapshotShared>,
}

/// The fields drop in this order: a field that borrows goes before the field
/// that it borrows from.
struct SnapshotShared {
    /// For point reads at this snapshot.
    read: ReadOptions,
    snapshot: Snapshot<'static>,
    engine: Arc<KvShared>,
}

/// An engine's newest snapshot, while it is open.
#[derive(Default)]
pub(crate) struct NewestSnapshot {
    /// The engine's sequence number from before the snapshot was taken.
    sequence: u64,
    shared: Weak<SnapshotShared>,
}

impl KvSnapshot {
    /// RocksDB takes and releases a snapshot under the mutex of the whole database, which many cores
    /// would queue for. So concurrent readers share one until the next write. A reader that cannot
    /// share without waiting takes its own.
    pub(crate) fn latest(engine: &Arc<KvShared>) -> KvSnapshot {
        let (newest, sequence) = (&engine.newest_snapshot, engine.db.latest_sequence_number());
        let current = newest.try_read().filter(|newest| newest.sequence == sequence);
        if let Some(shared) = current.and_then(|current| current.shared.upgrade()) {
            return KvSnapshot { shared };
        }
        let snapshot = KvSnapshot::new(Arc::clone(engine));
        if let Some(mut newest) = newest.try_write() {
            *newest = NewestSnapshot { sequence, shared: Arc::downgrade(&snapshot.shared) };
        }
        snapshot
    }

    fn new(engine: Arc<KvShared>) -> KvSnapshot {
        let snapshot = engine.db.snapshot();
        // Safety: the snapshot borrows the database inside `engine`, which the
        // Arc keeps at one address and alive until after the snapshot's drop.
        let snapshot = unsafe { mem::transmute::<Snapshot<'_>, Snapshot<'static>>(snapshot) };
        let mut read = ReadOptions::default();
        read.set_snapshot(&snapshot);
        KvSnapshot { shared: Arc::new(SnapshotShared { read, snapshot, engine }) }
    }

    /// Whether the family exists. An [optional](Cf::is_optional) one that does not is empty.
    pub fn has_family(&self, cf: Cf) -> bool {
        self.shared.engine.family(cf).is_some()
    }

    pub fn get(&self, cf: Cf, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
        self.get_with(cf, key, <[u8]>::to_vec)
    }

    /// Lends the value to `visit` instead of copying it: the value may lie in a
    /// block of the cache.
    pub fn get_with<T>(
        &self,
        cf: Cf,
        key: &[u8],
        visit: impl FnOnce(&[u8]) -> T,
    ) -> Result<Option<T>, EngineError> {
        let SnapshotShared { engine, read, .. } = &*self.shared;
        let Some(family) = engine.family(cf) else { return Ok(None) };
        let value =
            engine.db.get_pinned_cf_opt(family, key, read).map_err(engine.at.error("a read"))?;
        Ok(value.map(|value| visit(&value)))
    }

    /// Iterates `[lower, upper)` of a family, or up to the family's end without an upper bound. A new
    /// iterator is not positioned, so seek first.
    pub fn iter(&self, cf: Cf, lower: &[u8], upper: Option<&[u8]>) -> KvIter {
        self.iter_with(cf, lower, upper, ReadOptions::default())
    }

    /// Like [`iter`](Self::iter), for a thread that must not be blocked. A step over deleted pairs
    /// cannot be interrupted, so the scan fails with [`EngineError::TooManyDeleted`] where a step would
    /// take long. The caller should then restart the scan on another thread.
    pub fn iter_skip_limited(&self, cf: Cf, lower: &[u8], upper: Option<&[u8]>) -> KvIter {
        let mut options = ReadOptions::default();
        let max_skipped = if cf == Cf::Lock { MAX_SKIPPED_LOCK_KEYS } else { MAX_SKIPPED_KEYS };
        options.set_max_skippable_internal_keys(max_skipped);
        self.iter_with(cf, lower, upper, options)
    }

    /// Like [`iter`](Self::iter), for a long one-time scan that should not fill the block cache.
    pub fn iter_uncached(&self, cf: Cf, lower: &[u8], upper: Option<&[u8]>) -> KvIter {
        let mut options = ReadOptions::default();
        options.fill_cache(false);
        options.set_readahead_size(READAHEAD_BYTES);
        self.iter_with(cf, lower, upper, options)
    }

    /// Iterates forward over the versions of one key in [`Cf::Write`], and skips the files and memtables
    /// that have none. It is for seeks to that key with a version, and for [`next`](KvIter::next). No other
    /// key may begin with this one. The version that sorts last is left out.
    pub fn iter_versions(&self, key: &[u8]) -> KvIter {
        let mut options = ReadOptions::default();
        options.set_prefix_same_as_start(true);
        options.set_iterate_upper_bound([key, &[0xff; VERSION_BYTES]].concat());
        self.open(Cf::Write, options)
    }

    fn iter_with(
        &self,
        cf: Cf,
        lower: &[u8],
        upper: Option<&[u8]>,
        mut options: ReadOptions,
    ) -> KvIter {
        options.set_total_order_seek(true);
        options.set_iterate_lower_bound(lower);
        if let Some(upper) = upper {
            options.set_iterate_upper_bound(upper);
        }
        self.open(cf, options)
    }

    fn open(&self, cf: Cf, mut options: ReadOptions) -> KvIter {
        let engine = &self.shared.engine;
        let Some(family) = engine.family(cf) else {
            return KvIter { raw: None, snapshot: self.clone() };
        };
        options.set_snapshot(&self.shared.snapshot);
        let raw = engine.db.raw_iterator_cf_opt(family, options);
        // Safety: the iterator borrows the database and the snapshot, which the
        // clone beside it keeps alive until after the iterator's drop.
        let raw = unsafe { mem::transmute::<DBRawIterator<'_>, DBRawIterator<'static>>(raw) };
        KvIter { raw: Some(raw), snapshot: self.clone() }
    }

    pub(crate) fn engine(&self) -> &KvShared {
        &self.shared.engine
    }
}

/// A cursor over a range of one family at one snapshot. The cursor keeps the
/// snapshot open.
///
/// It is either positioned on a pair or invalid. [`valid`](Self::valid) tells which, and returns the
/// error of a failed seek or step. Calls that need a pair panic on an invalid iterator.
pub struct KvIter {
    /// Dropped before the snapshot that it borrows. `None` for an absent family, which is empty.
    raw: Option<DBRawIterator<'static>>,
    snapshot: KvSnapshot,
}

const INVALID_ITERATOR: &str = "an invalid iterator was used: call valid() first";

impl KvIter {
    /// Moves to the first key at or after `key`, within the bounds.
    pub fn seek(&mut self, key: &[u8]) {
        if let Some(raw) = &mut self.raw {
            raw.seek(key);
        }
    }

    /// Moves to the last key at or before `key`, within the bounds.
    pub fn seek_for_prev(&mut self, key: &[u8]) {
        if let Some(raw) = &mut self.raw {
            raw.seek_for_prev(key);
        }
    }

    pub fn seek_to_first(&mut self) {
        if let Some(raw) = &mut self.raw {
            raw.seek_to_first();
        }
    }

    pub fn seek_to_last(&mut self) {
        if let Some(raw) = &mut self.raw {
            raw.seek_to_last();
        }
    }

    pub fn next(&mut self) {
        self.raw.as_mut().filter(|raw| raw.valid()).expect(INVALID_ITERATOR).next();
    }

    pub fn prev(&mut self) {
        self.raw.as_mut().filter(|raw| raw.valid()).expect(INVALID_ITERATOR).prev();
    }

    /// Whether the iterator is positioned on a pair. `Ok(false)` means the end of the range. An error
    /// does not: the range may have more pairs.
    pub fn valid(&self) -> Result<bool, EngineError> {
        let Some(raw) = &self.raw else { return Ok(false) };
        if raw.valid() {
            return Ok(true);
        }
        match raw.status() {
            Ok(()) => Ok(false),
            Err(error) if error.kind() == ErrorKind::Incomplete => Err(EngineError::TooManyDeleted),
            Err(error) => Err(self.snapshot.engine().at.error("a scan")(error)),
        }
    }

    pub fn key(&self) -> &[u8] {
        match self.raw.as_ref().and_then(DBRawIterator::key) {
            Some(key) => key,
            None => panic!("{INVALID_ITERATOR}"),
        }
    }

    pub fn value(&self) -> &[u8] {
        match self.raw.as_ref().and_then(DBRawIterator::value) {
            Some(value) => value,
            None => panic!("{INVALID_ITERATOR}"),
        }
    }
}

/// Runs `read` on this thread, and also returns how many deleted pairs it skipped.
pub fn counting_deleted<T>(read: impl FnOnce() -> T) -> (T, u64) {
    set_perf_stats(PerfStatsLevel::EnableCount);
    let mut counts = PerfContext::default();
    counts.reset();
    let result = read();
    let deleted = counts.metric(PerfMetric::InternalDeleteSkippedCount);
    set_perf_stats(PerfStatsLevel::Disable);
    (result, deleted)
}
