//! The parts that all exports share: chunks, export threads, and the views that raw exports pin.
//!
//! An export is a series of requests, each of which returns one chunk. A chunk is bounded in bytes
//! and in the number of records scanned. It bypasses the block cache, and does not count towards
//! its region's load. The requests are in `txn/reads/export.rs` and `raw/export.rs`, and
//! `docs/design/bulk.md` has the design.

pub(crate) mod pause;
pub(crate) mod pins;

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use esker_model::RegionId;
use esker_raftstore::RequestError;
use esker_raftstore::config::RETRY_TIMEOUT;
use esker_rpc::admission::responses::ResponsePermit;
use esker_rpc::proto::bulkpb::{Bypass, Entry};
use esker_rpc::service::Caller;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::reads::check_response_size;
use crate::{Storage, StorageError};

/// The maximum number of chunks that a store reads at once. Clients' long reads have separate
/// threads.
const MAX_CONCURRENT_CHUNKS: usize = 2;

/// The maximum chunk size that a request may ask for. The last entry may exceed it.
const MAX_CHUNK_BYTES: usize = 4 << 20;

/// The maximum number of records that one chunk scans, whether or not it returns them.
const MAX_CHUNK_RECORDS: usize = 1 << 15;

/// Keys and values are copied into blocks of this size, which avoids an allocation for each.
const BLOCK_BYTES: usize = 64 << 10;

/// The state that a store's exports share. None of it is durable.
pub(crate) struct Bulk {
    threads: Arc<Semaphore>,
    pub pins: Arc<pins::Pins>,
    pub pause: pause::WritePause,
}

impl Default for Bulk {
    fn default() -> Self {
        let threads = Arc::new(Semaphore::new(MAX_CONCURRENT_CHUNKS));
        Bulk { threads, pins: Arc::default(), pause: pause::WritePause::default() }
    }
}

impl Storage {
    /// Records in placement that an unsafe recovery may undo any earlier write. Call it before the
    /// recovery, so that the next incremental backup copies all keys again.
    pub async fn record_recovery(&self) -> Result<(), String> {
        let recorded = self.shared.cluster.record_bypass(Bypass::of_recovery()).await;
        recorded.map_err(|error| format!("placement did not record the recovery: {error}"))
    }
}

/// The entries of one response.
pub(crate) struct Chunk {
    pub entries: Vec<Entry>,
    block: BytesMut,
    bytes: usize,
    max_bytes: usize,
    records: usize,
}

impl Chunk {
    /// Counts a scanned record.
    pub fn pass_record(&mut self) {
        self.records += 1;
    }

    /// Never true before the first record, so every request makes progress.
    pub fn is_full(&self) -> bool {
        self.bytes >= self.max_bytes || self.records >= MAX_CHUNK_RECORDS
    }

    pub fn push(&mut self, key: &[u8], value: &[u8]) -> &mut Entry {
        self.bytes += size_of::<Entry>() + key.len() + value.len();
        let (key, value) = (self.copy(key), self.copy(value));
        self.entries.push(Entry { key, value, ..Entry::default() });
        self.entries.last_mut().expect("an entry was pushed")
    }

    fn copy(&mut self, bytes: &[u8]) -> Bytes {
        if bytes.len() > BLOCK_BYTES / 8 {
            return Bytes::copy_from_slice(bytes);
        }
        if self.block.capacity() < bytes.len() {
            self.block = BytesMut::with_capacity(BLOCK_BYTES);
        }
        self.block.extend_from_slice(bytes);
        self.block.split().freeze()
    }
}

impl Storage {
    /// Runs `read` on a blocking thread to fill a chunk. Returns the entries, the result of `read`,
    /// and the response's memory permit.
    pub(crate) async fn read_chunk<T: Send + 'static>(
        &self,
        region: RegionId,
        caller: Caller,
        max_bytes: u32,
        read: impl FnOnce(&mut Chunk) -> Result<T, StorageError> + Send + 'static,
    ) -> Result<(Vec<Entry>, T, ResponsePermit), StorageError> {
        let max_bytes = (max_bytes as usize).clamp(1, MAX_CHUNK_BYTES);
        let mut reservation = self.reserve_response(caller.connection);
        if !reservation.try_reserve(max_bytes) {
            reservation.wait_for(max_bytes, max_bytes).await?;
        }
        let thread = timeout(RETRY_TIMEOUT, Arc::clone(&self.shared.bulk.threads).acquire_owned());
        let Ok(Ok(thread)) = thread.await else {
            let reason = "too many exports are in flight".to_owned();
            return Err(RequestError::ServerIsBusy { reason }.into());
        };
        let fill = move || {
            let _thread = thread;
            let (entries, block) = Default::default();
            let mut chunk = Chunk { entries, block, bytes: 0, max_bytes, records: 0 };
            read(&mut chunk).map(|output| (chunk, output))
        };
        let (chunk, output) = self.read_long(region, fill).await?;
        check_response_size(&reservation, chunk.bytes)?;
        if !reservation.try_reserve(chunk.bytes) {
            return Err(StorageError::QuotaExceeded);
        }
        Ok((chunk.entries, output, reservation.finish(chunk.bytes)))
    }
}
