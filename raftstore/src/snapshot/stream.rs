//! The snapshot stream: the transfer of a region's data to another store.
//!
//! The sender reads a view of its engine as of one applied index, and streams it as blocks of
//! sorted pairs, without writing anything to its own disk. The receiver writes the pairs into SST
//! files, makes them durable, and hands them to the apply worker, which has them installed in place
//! of the range's previous data.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use esker_common::quota::Permit;
use esker_engine::{Cf, KvEngine, KvIter, KvSnapshot, SstBuilder, SstFile};
use esker_model::{KeyRange, Region};
use esker_raft::SnapshotMeta;

use crate::error::StoreError;
use crate::router::validation::PairCheck;
use crate::snapshot::limiter::TransferState;
use crate::state::bounds;

/// Pairs are gathered up to this many bytes before they are sent as one block.
pub const SNAPSHOT_BLOCK_BYTES: usize = 512 << 10;

/// After this many bytes, the sender continues with a new iterator. An iterator pins the memtables
/// and files that existed when it was created, and a snapshot may take many minutes.
const ITERATOR_BYTES: usize = 64 << 20;

/// A received snapshot starts a new file once the current one has this size, because the engine
/// later compacts whole files at a time.
const FILE_BYTES: u64 = 64 << 20;

/// A sorted run of one column family's pairs. Each key and value is prefixed with its length.
#[derive(Clone, Debug)]
pub struct SnapshotBlock {
    pub cf: Cf,
    pub pairs: Bytes,
    /// The number of pairs.
    pub count: u64,
}

/// Why a snapshot could not be read to its end.
#[derive(Debug, thiserror::Error)]
pub enum SourceError {
    /// The snapshot was cancelled: its receiver is no longer a member, this store no longer leads
    /// the region, or the log after the snapshot has been truncated.
    #[error("its receiver is no longer waiting for it")]
    Unwanted,
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// A region as of one applied index, to be streamed to a follower.
pub struct RegionSnapshotSource {
    pub descriptor: Region,
    pub meta: SnapshotMeta,
    /// The data of the accompanying message: the descriptor, and the region's deduplication table.
    pub data: Bytes,
    kv: KvSnapshot,
    /// Column families still to be sent.
    remaining: &'static [Cf],
    /// The stream's position in the first remaining family: this iterator, or else `next_key`, or
    /// else the beginning.
    iter: Option<KvIter>,
    next_key: Option<Vec<u8>>,
    /// The bytes read from the current iterator.
    read: usize,
    transfer: Arc<TransferState>,
}

impl std::fmt::Debug for RegionSnapshotSource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "snapshot of region {} at {}", self.descriptor.id, self.meta.index)
    }
}

impl RegionSnapshotSource {
    pub fn new(
        descriptor: Region,
        meta: SnapshotMeta,
        data: Bytes,
        kv: KvSnapshot,
        transfer: Arc<TransferState>,
    ) -> Self {
        RegionSnapshotSource {
            descriptor,
            meta,
            data,
            kv,
            remaining: &Cf::DATA,
            iter: None,
            next_key: None,
            read: 0,
            transfer,
        }
    }

    /// Omits all pairs, for a snapshot to a witness.
    pub fn leave_out_pairs(&mut self) {
        self.remaining = &[];
    }

    /// The next sorted run of pairs, or `None` after the last. A block is never empty, and has at
    /// most about `SNAPSHOT_BLOCK_BYTES`. Reads the disk.
    ///
    /// # Errors
    /// If the snapshot was cancelled, or the disk fails.
    pub fn next_block(&mut self) -> Result<Option<SnapshotBlock>, SourceError> {
        if self.transfer.is_over() {
            return Err(SourceError::Unwanted);
        }
        let block = self.read_block()?;
        if let Some(block) = &block {
            self.transfer.add_sent(block.pairs.len() as u64);
        }
        Ok(block)
    }

    fn read_block(&mut self) -> Result<Option<SnapshotBlock>, StoreError> {
        while let Some((&cf, remaining)) = self.remaining.split_first() {
            let iter = self.iter.get_or_insert_with(|| {
                let (start, end) = bounds(&self.descriptor.range);
                let start = self.next_key.as_deref().unwrap_or(start);
                let mut iter = self.kv.iter_uncached(cf, start, end);
                iter.seek_to_first();
                iter
            });
            let mut block = BytesMut::new();
            let mut count = 0;
            while block.len() < SNAPSHOT_BLOCK_BYTES && iter.valid()? {
                for part in [iter.key(), iter.value()] {
                    let length = u32::try_from(part.len()).map_err(|_| StoreError::Corrupt {
                        what: format!("a pair of region {}", self.descriptor.id),
                        why: "longer than 4 GiB".into(),
                    })?;
                    block.put_u32(length);
                    block.put_slice(part);
                }
                count += 1;
                iter.next();
            }
            if !block.is_empty() {
                self.read += block.len();
                if self.read >= ITERATOR_BYTES && iter.valid()? {
                    self.next_key = Some(iter.key().to_vec());
                    self.iter = None;
                    self.read = 0;
                }
                return Ok(Some(SnapshotBlock { cf, pairs: block.freeze(), count }));
            }
            self.iter = None;
            self.next_key = None;
            self.read = 0;
            self.remaining = remaining;
        }
        Ok(None)
    }
}

/// A received snapshot, whose data is in durable SST files outside the engine.
#[derive(Clone, Debug)]
pub struct ReceivedSnapshot {
    stem: String,
    files: Vec<SstFile>,
}

/// The path of a column family's file with this number.
fn file_path(directory: &Path, stem: &str, cf: Cf, number: usize) -> PathBuf {
    match number {
        0 => directory.join(format!("{stem}-{cf}.sst")),
        _ => directory.join(format!("{stem}-{cf}-{number}.sst")),
    }
}

impl ReceivedSnapshot {
    pub fn files(&self) -> &[SstFile] {
        &self.files
    }

    /// The total number of pairs in all files.
    pub fn pairs(&self) -> u64 {
        self.files.iter().map(|file| file.entries).sum()
    }

    /// The journal's description of the files, from which an interrupted installation is resumed.
    /// It lists each column family's number, with its count of files if there are several.
    pub fn record(&self) -> String {
        let families = Cf::ALL.into_iter().filter_map(|cf| {
            let files = self.files.iter().filter(|file| file.cf == cf).count();
            match files {
                0 => None,
                1 => Some(cf.number().to_string()),
                _ => Some(format!("{}*{files}", cf.number())),
            }
        });
        format!("{}:{}", self.stem, families.collect::<Vec<_>>().join(","))
    }

    /// The files that the journal record of an interrupted installation names.
    pub fn from_record(directory: &Path, record: &str) -> Result<Self, StoreError> {
        let corrupt = || StoreError::Corrupt {
            what: "the record of a snapshot under installation".into(),
            why: format!("cannot read {record:?}"),
        };
        let (stem, families) = record.split_once(':').ok_or_else(corrupt)?;
        let mut files = Vec::new();
        for family in families.split(',').filter(|family| !family.is_empty()) {
            let (number, count) = family.split_once('*').unwrap_or((family, "1"));
            let cf = number.parse().ok().and_then(Cf::from_number).ok_or_else(corrupt)?;
            let count: usize = count.parse().map_err(|_| corrupt())?;
            files.extend((0..count).map(|number| {
                let path = file_path(directory, stem, cf, number);
                SstFile { cf, path, entries: 0, bytes: 0 }
            }));
        }
        Ok(ReceivedSnapshot { stem: stem.to_owned(), files })
    }

    /// Checks that the files of an interrupted installation still exist.
    ///
    /// # Errors
    /// The first missing file.
    pub fn require(&self, kv: &KvEngine) -> Result<(), StoreError> {
        match self.files.iter().find(|file| kv.is_on_disk() && !file.path.exists()) {
            None => Ok(()),
            Some(lost) => Err(StoreError::Corrupt {
                what: lost.path.display().to_string(),
                why: "a snapshot was being installed from it, and it is missing; put it back, or \
                      empty the whole directory and start with --replace"
                    .into(),
            }),
        }
    }

    /// Deletes the files of a snapshot that has been installed, or is not wanted.
    pub fn discard(&self) {
        for file in &self.files {
            // Ignore errors. An in-memory environment has no such path, and leftovers on a disk are
            // deleted when the store opens.
            let _ = std::fs::remove_file(&file.path);
        }
    }
}

/// Writes the blocks of one incoming snapshot into SST files.
pub struct SnapshotReceiver {
    kv: KvEngine,
    directory: PathBuf,
    stem: String,
    builder: Option<(Cf, SstBuilder)>,
    files: Vec<SstFile>,
    /// The column family of the last block.
    began: Option<Cf>,
    check: PairCheck,
    /// See [`FILE_BYTES`].
    file_bytes: u64,
    /// This snapshot's permit among the store's incoming snapshots. It is released on drop.
    _permit: Permit,
}

impl SnapshotReceiver {
    /// `stem` names the files and must be unique among the snapshots being received.
    pub fn new(kv: KvEngine, directory: &Path, stem: String) -> Self {
        SnapshotReceiver {
            kv,
            directory: directory.to_owned(),
            stem,
            builder: None,
            files: Vec::new(),
            began: None,
            check: PairCheck::default(),
            file_bytes: FILE_BYTES,
            _permit: Permit::default(),
        }
    }

    /// Holds this permit until the snapshot is complete or abandoned.
    #[must_use]
    pub(crate) fn holding(mut self, permit: Permit) -> Self {
        self._permit = permit;
        self
    }

    /// Refuses pairs outside `range`.
    #[must_use]
    pub fn within(mut self, range: KeyRange) -> Self {
        self.check = PairCheck::within(range);
        self
    }

    /// Writes one block. Column families must arrive one after another, with ascending keys.
    ///
    /// # Errors
    /// If the block is malformed or out of order, or the disk fails.
    pub fn block(&mut self, cf: Cf, mut pairs: Bytes) -> Result<(), StoreError> {
        // A column family that reappeared would overwrite its earlier files.
        if self.began.is_some_and(|began| cf < began) || cf == Cf::Meta {
            return Err(refused("its column families are out of order"));
        }
        let is_full = |(_, builder): &(Cf, SstBuilder)| builder.bytes() >= self.file_bytes;
        if self.began != Some(cf) || self.builder.as_ref().is_none_or(is_full) {
            self.began = Some(cf);
            self.finish_file()?;
            let number = self.files.iter().filter(|file| file.cf == cf).count();
            let path = file_path(&self.directory, &self.stem, cf, number);
            self.builder = Some((cf, SstBuilder::new(&self.kv, &path, cf)));
        }
        let (_, builder) = self.builder.as_mut().expect("a builder was just made");
        while pairs.has_remaining() {
            let key = take(&mut pairs)?;
            let value = take(&mut pairs)?;
            self.check.next(cf, &key, &value).map_err(refused)?;
            builder.put(&key, &value)?;
        }
        Ok(())
    }

    fn finish_file(&mut self) -> Result<(), StoreError> {
        if let Some((_, builder)) = self.builder.take() {
            self.files.extend(builder.finish()?);
        }
        Ok(())
    }

    /// Makes the files durable, once all blocks have arrived.
    pub fn finish(mut self) -> Result<ReceivedSnapshot, StoreError> {
        self.finish_file()?;
        if self.kv.is_on_disk() && !self.files.is_empty() {
            // Sync the directory too, before any durable record refers to the files.
            let synced = File::open(&self.directory).and_then(|directory| directory.sync_all());
            synced.map_err(|error| StoreError::Corrupt {
                what: self.directory.display().to_string(),
                why: format!("it cannot be synced: {error}"),
            })?;
        }
        Ok(ReceivedSnapshot {
            stem: std::mem::take(&mut self.stem),
            files: std::mem::take(&mut self.files),
        })
    }
}

impl Drop for SnapshotReceiver {
    fn drop(&mut self) {
        for file in &self.files {
            let _ = std::fs::remove_file(&file.path);
        }
    }
}

fn refused(why: impl ToString) -> StoreError {
    StoreError::Corrupt { what: "a block of a snapshot".into(), why: why.to_string() }
}

fn take(pairs: &mut Bytes) -> Result<Bytes, StoreError> {
    let short = || refused("it is truncated");
    let length = pairs.try_get_u32().map_err(|_| short())? as usize;
    if pairs.len() < length {
        return Err(short());
    }
    Ok(pairs.split_to(length))
}

#[cfg(test)]
mod tests {
    use esker_engine::{EngineOptions, MemoryEnv};

    use super::*;

    /// Pairs whose values are larger than a block of an SST file.
    fn block(keys: &[&str]) -> Bytes {
        let mut block = BytesMut::new();
        for key in keys {
            for part in [key.as_bytes(), &[7; 64 << 10]] {
                block.put_u32(part.len() as u32);
                block.put_slice(part);
            }
        }
        block.freeze()
    }

    #[test]
    fn a_large_snapshot_has_several_files_and_its_record_names_them() {
        let directory = Path::new("/snap");
        let options = EngineOptions::in_memory(MemoryEnv::new());
        let kv = KvEngine::open(Path::new("/kv"), &options).unwrap();
        let mut receiver = SnapshotReceiver::new(kv.clone(), directory, "7-from-2-0".into());
        receiver.file_bytes = 1;
        for keys in [["a", "b"], ["c", "d"], ["e", "f"]] {
            receiver.block(Cf::Default, block(&keys)).unwrap();
        }
        receiver.block(Cf::Write, block(&["a"])).unwrap();
        let received = receiver.finish().unwrap();
        assert_eq!((received.files().len(), received.pairs()), (4, 7));
        assert_eq!(received.record(), "7-from-2-0:0*3,2");
        let again = ReceivedSnapshot::from_record(directory, &received.record()).unwrap();
        let paths = |files: &ReceivedSnapshot| -> Vec<PathBuf> {
            files.files().iter().map(|file| file.path.clone()).collect()
        };
        assert_eq!(paths(&again), paths(&received));
        kv.ingest(again.files()).unwrap();
        for key in ["a", "b", "c", "d", "e", "f"] {
            assert!(kv.get(Cf::Default, key.as_bytes()).unwrap().is_some(), "{key}");
        }
    }

    #[test]
    fn a_record_of_an_earlier_release_is_read() {
        let record = "7-from-2-0:0,2";
        let files = ReceivedSnapshot::from_record(Path::new("/snap"), record).unwrap();
        assert_eq!(files.record(), record);
        assert_eq!(files.files()[1].path, Path::new("/snap/7-from-2-0-write.sst"));
        assert!(ReceivedSnapshot::from_record(Path::new("/snap"), "7:0*x").is_err());
    }
}
