//! Ingestion and deletion of whole SST files of the key-value engine.
//!
//! A region arrives at a store, and leaves it, as whole files. That costs neither a memtable nor a
//! compaction, provided that nothing else in the engine overlaps the files. RocksDB puts a file at the
//! lowest level where no other file overlaps its range, but never below a level that has any of its
//! keys. A deletion counts as a key, and a range deletion as all keys of its range. So an empty range
//! must not be deleted first: the files would start at level 0, and be rewritten level by level. For
//! the same reason, files should end at region boundaries: see `partitioner.rs`.
//!
//! Keys in a memtable would shadow those of an ingested file, so overlapping memtables are flushed
//! first. RocksDB can do that itself, but blocks all writes meanwhile. This module flushes while other
//! writes continue.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use rocksdb::{IngestExternalFileOptions, properties};

use crate::error::EngineError;
use crate::family::Cf;
use crate::kv::KvEngine;
use crate::operations::KEYS_END;
use crate::sst::SstFile;

/// The RocksDB property with the sequence number of the oldest open snapshot, or 0 if none is open.
const OLDEST_SNAPSHOT: &str = "rocksdb.oldest-snapshot-sequence";

/// RocksDB's error when a memtable overlaps an ingested file, and RocksDB may not flush it.
const NEEDS_FLUSH: &str = "requires flush";

/// The most flushes that one family's ingestion tries before it blocks other writes. One is enough if
/// nothing writes to the files' range.
const MAX_INGEST_FLUSHES: usize = 3;

/// How the data of one family is stored.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LsmShape {
    /// Keys and deletions in memtables.
    pub in_memory: u64,
    /// The files at each level, from level 0 on.
    pub files: Vec<u64>,
}

impl KvEngine {
    /// Adds whole files, made by [`SstBuilder`](crate::SstBuilder) in the same environment. Their pairs
    /// override everything written before. Files of one family must not overlap. The files stay at
    /// their path until the caller removes them, so that an interrupted ingestion can be repeated. On a
    /// disk the engine links the files and copies no byte.
    ///
    /// Each family's files are durable at once, but the families follow one after the other, and
    /// the files may outlive writes that were made before. So a caller first records its intention
    /// durably, keeps the files until all its writes are durable, and starts over after a crash.
    /// Only memtables that hold a key or a deletion inside the range of a file are flushed. Nobody
    /// should write to these ranges meanwhile.
    pub fn ingest(&self, files: &[SstFile]) -> Result<(), EngineError> {
        for cf in Cf::ALL {
            let files: Vec<&SstFile> = files.iter().filter(|file| file.cf == cf).collect();
            let mut flushes = 0;
            while !files.is_empty()
                && !self.ingest_family(cf, &files, flushes == MAX_INGEST_FLUSHES)?
            {
                self.persist()?;
                flushes += 1;
            }
        }
        Ok(())
    }

    /// Returns whether the files were ingested. They are not if a memtable overlaps them, unless
    /// `writes_may_wait` allows blocking all writes until it is flushed.
    fn ingest_family(
        &self,
        cf: Cf,
        files: &[&SstFile],
        writes_may_wait: bool,
    ) -> Result<bool, EngineError> {
        let shared = self.shared();
        let _no_quick_write = shared.ingests.write();
        let mut options = IngestExternalFileOptions::default();
        options.set_move_files(self.is_on_disk());
        options.set_allow_blocking_flush(writes_may_wait);
        shared.at.retry_on_disk_full(|| {
            let paths = files.iter().map(|file| self.ingestible(&file.path));
            let paths = paths.collect::<Result<Vec<PathBuf>, _>>()?;
            match shared.db.ingest_external_file_cf_opts(
                shared.writable_family(cf)?,
                &options,
                paths,
            ) {
                Ok(()) => Ok(true),
                Err(error) if !writes_may_wait && needs_flush(error.as_ref()) => Ok(false),
                Err(error) => Err(shared.at.error("the ingestion of SST files")(error)),
            }
        })
    }

    /// Returns a path to the file that the engine may move away, so that the caller keeps the original.
    fn ingestible(&self, path: &Path) -> Result<PathBuf, EngineError> {
        if !self.is_on_disk() {
            return Ok(path.to_path_buf());
        }
        let link = path.with_extension("ingest");
        let failed = |error: std::io::Error| EngineError::Sst {
            action: "link",
            path: path.to_path_buf(),
            reason: error.to_string(),
        };
        match std::fs::remove_file(&link) {
            // An interrupted attempt may have left the link.
            Ok(()) => {}
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            Err(error) => return Err(failed(error)),
        }
        std::fs::hard_link(path, &link).map_err(failed)?;
        Ok(link)
    }

    /// Whether an open snapshot has a [sequence number](Self::sequence) of at most `sequence`.
    pub fn has_snapshot_up_to(&self, sequence: u64) -> Result<bool, EngineError> {
        let shared = self.shared();
        let oldest = shared
            .db
            .property_int_value(OLDEST_SNAPSHOT)
            .map_err(shared.at.error("a query of its snapshots"))?;
        Ok(oldest.is_none_or(|oldest| oldest != 0 && oldest <= sequence))
    }

    /// Frees at once the space of the files that lie wholly inside the range; other data in the
    /// range stays. The deletion is durable at once, and **visible in open snapshots**: see
    /// [`has_snapshot_up_to`](Self::has_snapshot_up_to).
    ///
    /// Call this **before** a batch deletes the range, never after: a file in the range may hold
    /// the deletion of data in a file that reaches beyond the range, and that data would come back
    /// to life. The deletion survives a crash that loses earlier writes, so first record durably
    /// that the range is dead.
    pub fn delete_files_in_range(
        &self,
        cf: Cf,
        start: &[u8],
        end: Option<&[u8]>,
    ) -> Result<(), EngineError> {
        let last = match end {
            // RocksDB takes the end inclusively, but `end` belongs to the
            // neighbour.
            Some(end) => key_before(end),
            None => KEYS_END.to_vec(),
        };
        if start > last.as_slice() {
            return Ok(());
        }
        let shared = self.shared();
        let Some(family) = shared.family(cf) else { return Ok(()) };
        shared.at.retry_on_disk_full(|| {
            shared
                .db
                .delete_file_in_range_cf(family, start, &last)
                .map_err(shared.at.error("the deletion of files"))
        })
    }

    /// Aligns the files of the last level with region boundaries, so that a region that arrives later
    /// fits between its neighbours. `starts` returns the regions' start keys above its first argument
    /// and up to its second. The engine's threads call it when they begin a compaction. It may wait for
    /// other users of the engine, but should be quick.
    pub fn partition_files_at(
        &self,
        starts: impl Fn(&[u8], &[u8]) -> Vec<Bytes> + Send + Sync + 'static,
    ) {
        self.shared().regions.begin_at(Box::new(starts));
    }

    /// How a family's data is stored at this moment.
    pub fn lsm_shape(&self, cf: Cf) -> Result<LsmShape, EngineError> {
        let shared = self.shared();
        let Some(family) = shared.family(cf) else { return Ok(LsmShape::default()) };
        let failed = || shared.at.error("a query of its files");
        let mut shape = LsmShape::default();
        for name in
            [properties::NUM_ENTRIES_ACTIVE_MEM_TABLE, properties::NUM_ENTRIES_IMM_MEM_TABLES]
        {
            let entries = shared.db.property_int_value_cf(family, name).map_err(failed())?;
            shape.in_memory += entries.unwrap_or_default();
        }
        // The property does not exist beyond the last level.
        for level in 0.. {
            let name = properties::num_files_at_level(level);
            let files = shared.db.property_int_value_cf(family, name).map_err(failed())?;
            let Some(files) = files else { break };
            shape.files.push(files);
        }
        Ok(shape)
    }
}

fn needs_flush(reason: &str) -> bool {
    reason.contains(NEEDS_FLUSH)
}

/// A key just below `key`, with hardly any key between them, or the empty key.
fn key_before(key: &[u8]) -> Vec<u8> {
    /// The greatest key below another one ends in an endless run of 0xff; this stands for that run.
    const RUN: [u8; 16] = [0xff; 16];
    let mut before = key.to_vec();
    match before.pop() {
        None | Some(0) => {}
        Some(last) => {
            before.push(last - 1);
            before.extend_from_slice(&RUN);
        }
    }
    before
}

#[cfg(test)]
mod tests {
    use super::key_before;

    #[test]
    fn the_key_before_is_below_but_above_everything_shorter() {
        assert_eq!(key_before(b"a\0"), b"a");
        assert!(key_before(b"b").as_slice() < b"b".as_slice());
        assert!(key_before(b"b").as_slice() > b"azzzz".as_slice());
        assert_eq!(key_before(b""), b"");
    }
}
