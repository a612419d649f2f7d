//! The rows of a function's run: a forward scan without a limit, which is read chunk by chunk.
//!
//! The chunks share one block of memory and one list, which stay in the processor's cache. So a row
//! costs no allocation, and the function borrows nothing from the engine.

use std::time::Duration;

use bytes::Bytes;
use esker_model::memcomparable;
use esker_rpc::proto::kvrpcpb::{KvPair, ScanRequest};

use super::{Scan, prepare};
use crate::reads::TimeSlice;
use crate::{Storage, StorageError};

/// A chunk ends once its keys and values have this size.
const CHUNK_BYTES: u32 = 128 << 10;

pub(crate) struct Rows {
    scan: Scan,
    slice: TimeSlice,
    /// The length of the time slice, until it has begun.
    unbegun: Option<Duration>,
    is_over: bool,
}

pub(crate) enum Chunk {
    /// The next rows, which may be none. A locked key is a row with an error.
    Rows(Vec<KvPair>),
    /// The time slice is over, or, without a key, the region has no more rows in the range.
    End { next_key: Option<Bytes> },
}

impl Rows {
    /// Takes a confirmed view for a scan. Reading ends `time` after it has begun, even if it has
    /// passed nothing but deleted keys.
    pub async fn open(
        storage: &Storage,
        request: ScanRequest,
        time: Duration,
    ) -> Result<Rows, StorageError> {
        let request = ScanRequest { limit: u32::MAX, max_bytes: CHUNK_BYTES, ..request };
        let (target, begin) = prepare(storage, &request).await?;
        let scan = begin(storage.view(target).await?);
        let unbegun = storage.shared.has_other_threads.then_some(time);
        let slice = TimeSlice::new(storage.reserve_response(None));
        Ok(Rows { scan, slice, unbegun, is_over: false })
    }

    /// Reads the next chunk. `spent` is the list of the previous one, whose memory is used again.
    pub fn next_chunk(&mut self, spent: Vec<KvPair>) -> Result<Chunk, StorageError> {
        if let Some(time) = self.unbegun.take() {
            self.slice.begin(time, self.slice.mode());
        }
        let Some(range) = self.scan.next_range() else { return Ok(Chunk::End { next_key: None }) };
        if self.is_over {
            return Ok(Chunk::End { next_key: Some(memcomparable::first_key_from(range.start())) });
        }
        self.scan.chunk.recycle(spent);
        let rows;
        (rows, self.is_over) = self.scan.read_chunk(&mut self.slice, &range)?;
        Ok(Chunk::Rows(rows))
    }
}
