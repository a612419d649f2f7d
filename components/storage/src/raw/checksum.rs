//! The raw checksum of ranges of keys in one region.

use std::sync::Arc;

use esker_engine::Cf;
use esker_raftstore::{RegionSnapshot, ScanMode};
use esker_rpc::proto::kvrpcpb::*;

use super::cursor::{Cursor, Direction, requested_range};
use crate::keys::KeyLayout;
use crate::ownership::Admission;
use crate::reads::{Read, TimeSlice};
use crate::{Storage, StorageError};

/// A checksum that is being computed.
struct Sum {
    view: RegionSnapshot,
    now_s: Option<u64>,
    layout: KeyLayout,
    ranges: Arc<[KeyRange]>,
    /// The index of the next range.
    next: usize,
    /// The position in the current range, which is the one before `next`.
    cursor: Option<Cursor>,
    sum: RawChecksumResponse,
    admission: Option<Admission>,
}

impl Read for Sum {
    type Output = RawChecksumResponse;

    /// A checksum reads whole ranges, so it is never expected to be short.
    const MAY_BE_SHORT: bool = false;

    fn run_slice(
        &mut self,
        slice: &mut TimeSlice,
    ) -> Result<Option<RawChecksumResponse>, StorageError> {
        let Sum { view, now_s, layout, ranges, next, cursor, sum, admission } = self;
        loop {
            let Some(range) = cursor else {
                let Some(range) = ranges.get(*next) else { break };
                if slice.charge(0) {
                    return Ok(None);
                }
                *next += 1;
                if let Some(range) = requested_range(*layout, &range.start_key, &range.end_key) {
                    let (forward, mode) = (Direction::Forward, ScanMode::Uncached);
                    *cursor =
                        Cursor::begin(view, Cf::Default, range, forward, mode, admission.as_ref())?;
                }
                continue;
            };
            let is_done = range.run_slice(slice, *now_s, |_, key, value| {
                if let Some(key) = layout.of_client(key) {
                    let mut digest = crc64fast::Digest::new();
                    digest.write(&key);
                    digest.write(value);
                    sum.checksum ^= digest.sum64();
                    sum.total_kvs += 1;
                    sum.total_bytes += (key.len() + value.len()) as u64;
                }
                Ok(true)
            })?;
            if !is_done {
                return Ok(None);
            }
            *cursor = None;
        }
        Ok(Some(std::mem::take(sum)))
    }
}

/// The checksum of the parts of ranges that lie in the region, over the keys and values that a scan
/// would return.
///
/// It is the CRC-64 (XZ) of each pair's key followed by its value, and all of these are combined by
/// exclusive or. So the result does not depend on the order of the pairs, and checksums of regions
/// can be combined.
pub(crate) async fn checksum(
    storage: &Storage,
    request: RawChecksumRequest,
) -> Result<RawChecksumResponse, StorageError> {
    let RawChecksumRequest { context, algorithm, ranges } = request;
    let target = storage.target(context.as_ref())?;
    if algorithm != i32::from(ChecksumAlgorithm::Crc64Xor) {
        return Err(StorageError::Refused(format!(
            "unknown checksum algorithm {algorithm}; there is Crc64_Xor, which is 0"
        )));
    }
    let ranges: Arc<[KeyRange]> = ranges.into();
    let begin = |view, now_s| Sum {
        view,
        now_s,
        layout: target.layout,
        ranges: Arc::clone(&ranges),
        next: 0,
        cursor: None,
        sum: RawChecksumResponse::default(),
        admission: storage.admission.clone(),
    };
    let (sum, _) = storage.read(target, None, begin).await?;
    Ok(sum)
}
