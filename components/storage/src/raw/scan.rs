//! Raw scans: the pairs of ranges of keys in one region.

use std::sync::Arc;

use bytes::Bytes;
use esker_common::text::display_key;
use esker_engine::Cf;
use esker_model::Region;
use esker_model::limits::MAX_KEY_BYTES;
use esker_raftstore::RegionSnapshot;
use esker_rpc::admission::responses::{ConnectionQuota, ResponsePermit};
use esker_rpc::convert::end_key;
use esker_rpc::page::page_limit;
use esker_rpc::proto::kvrpcpb::*;
use esker_rpc::service::{Caller, ScanQuirk};

use super::cursor::{Cursor, Direction, holds_the_last_key, requested_range};
use super::family;
use crate::keys::KeyLayout;
use crate::ownership::Admission;
use crate::pairs::Pairs;
use crate::reads::{Read, TimeSlice};
use crate::target::Target;
use crate::{Storage, StorageError};

/// The maximum number of pairs that one scan of a region returns. A client that wants more sends
/// another request.
pub const MAX_SCAN_LIMIT: u32 = 100_000;

/// The options of a scan of one region.
#[derive(Clone, Copy, Debug)]
struct ScanOptions {
    cf: Cf,
    layout: KeyLayout,
    /// The maximum number of pairs from each range.
    limit: u32,
    /// The size at which the [page](esker_rpc::page) ends.
    max_bytes: usize,
    key_only: bool,
    direction: Direction,
}

impl ScanOptions {
    /// The stored range that a scan covers: up from `start` to `end` (exclusive), or down from
    /// `start` (exclusive) to `end` (inclusive). Returns `None` if the scan can have no pairs.
    fn range(
        &self,
        start: &Bytes,
        end: &Bytes,
    ) -> Result<Option<esker_model::KeyRange>, StorageError> {
        let (lower, upper) = match self.direction {
            Direction::Forward => (start, end),
            Direction::Backward => (end, start),
        };
        let Some(range) = requested_range(self.layout, lower, upper).filter(|_| self.limit != 0)
        else {
            return Ok(None);
        };
        if self.limit > MAX_SCAN_LIMIT {
            let asked = self.limit;
            return Err(StorageError::Refused(format!(
                "a scan of {asked} pairs is more than the limit of {MAX_SCAN_LIMIT}"
            )));
        }
        Ok(Some(range))
    }
}

/// A scan in progress.
struct Scan {
    view: RegionSnapshot,
    now_s: Option<u64>,
    options: ScanOptions,
    ranges: Arc<Vec<KeyRange>>,
    /// The index of the next range.
    next: usize,
    /// The position in the current range, and the number of pairs that the scan had found before
    /// that range.
    cursor: Option<(Cursor, usize)>,
    found: Pairs,
    admission: Option<Admission>,
}

/// The result of a scan, and the region's descriptor at the time of the scan.
struct Found {
    pairs: Vec<KvPair>,
    region: Arc<Region>,
}

impl Read for Scan {
    type Output = Found;

    fn run_slice(&mut self, slice: &mut TimeSlice) -> Result<Option<Found>, StorageError> {
        let Scan { view, now_s, options, ranges, next, cursor, found, admission } = self;
        if let Some((cursor, _)) = cursor {
            cursor.resume(view, slice.mode())?;
        }
        loop {
            let Some((range, before)) = cursor else {
                let Some(range) = ranges.get(*next) else { break };
                if slice.charge(0) {
                    return Ok(None);
                }
                *next += 1;
                if let Some(range) = options.range(&range.start_key, &range.end_key)? {
                    let range = options.layout.clip(range, view.descriptor());
                    let begun = Cursor::begin(
                        view,
                        options.cf,
                        range,
                        options.direction,
                        slice.mode(),
                        admission.as_ref(),
                    )?;
                    *cursor = begun.map(|begun| (begun, found.len()));
                }
                continue;
            };
            let limit = *before + options.limit as usize;
            let is_done = range.run_slice(slice, *now_s, |slice, key, value| {
                // A key that was stored in another layout is not among the client's keys.
                if let Some(key) = options.layout.of_client(key) {
                    let value: &[u8] = if options.key_only { &[] } else { value };
                    slice.add_pair(key.len(), value.len())?;
                    found.push(&key, value);
                }
                Ok(found.len() < limit && found.bytes() < options.max_bytes)
            })?;
            if !is_done {
                return Ok(None);
            }
            *cursor = None;
        }
        let pairs = std::mem::take(found).into_vec();
        Ok(Some(Found { pairs, region: Arc::clone(view.descriptor()) }))
    }
}

async fn run(
    storage: &Storage,
    target: Target,
    connection: Option<Arc<ConnectionQuota>>,
    options: ScanOptions,
    ranges: Vec<KeyRange>,
) -> Result<(Found, ResponsePermit), StorageError> {
    let ranges = Arc::new(ranges);
    let begin = |view, now_s| Scan {
        view,
        now_s,
        options,
        ranges: Arc::clone(&ranges),
        next: 0,
        cursor: None,
        found: Pairs::default(),
        admission: storage.admission.clone(),
    };
    storage.read(target, connection, begin).await
}

fn direction(reverse: bool) -> Direction {
    if reverse { Direction::Backward } else { Direction::Forward }
}

pub(crate) async fn scan(
    storage: &Storage,
    request: RawScanRequest,
    caller: Caller,
) -> Result<(RawScanResponse, ResponsePermit), StorageError> {
    let target = storage.target(request.context.as_ref())?;
    let options = ScanOptions {
        cf: family(&request.cf)?,
        layout: target.layout,
        limit: request.limit,
        max_bytes: page_limit(request.max_bytes),
        key_only: request.key_only,
        direction: direction(request.reverse),
    };
    let upper = if request.reverse { &request.start_key } else { &request.end_key };
    let has_upper_bound = !upper.is_empty();
    let range = KeyRange { start_key: request.start_key, end_key: request.end_key };
    let (found, permit) = run(storage, target, caller.connection, options, vec![range]).await?;
    check_scan_quirk(caller.scans, &found.region, has_upper_bound, options, found.pairs.len())?;
    Ok((RawScanResponse { kvs: found.pairs, ..Default::default() }, permit))
}

/// Scans several ranges of one region.
pub(crate) async fn batch_scan(
    storage: &Storage,
    request: RawBatchScanRequest,
    caller: Caller,
) -> Result<(RawBatchScanResponse, ResponsePermit), StorageError> {
    let target = storage.target(request.context.as_ref())?;
    let options = ScanOptions {
        cf: family(&request.cf)?,
        layout: target.layout,
        limit: request.each_limit,
        max_bytes: usize::MAX,
        key_only: request.key_only,
        direction: direction(request.reverse),
    };
    let (found, permit) = run(storage, target, caller.connection, options, request.ranges).await?;
    Ok((RawBatchScanResponse { kvs: found.pairs, ..Default::default() }, permit))
}

/// Checks that a client with this quirk will reach the correct result from a response with `found`
/// pairs. If it would fail to ask for the remaining pairs, it gets an error instead.
fn check_scan_quirk(
    quirk: ScanQuirk,
    region: &Region,
    has_upper_bound: bool,
    options: ScanOptions,
    found: usize,
) -> Result<(), StorageError> {
    // A client that has reached its limit needs no further pairs.
    if quirk != ScanQuirk::StopsOrWraps || found >= options.limit as usize {
        return Ok(());
    }
    let id = region.id;
    if !has_upper_bound && !holds_the_last_key(region) {
        return Err(StorageError::Refused(format!(
            "this client ends a scan without an upper bound at the end of its first region, and \
             region {id} ends at {}: give the scan an upper bound (docs/clients.md)",
            display_key(&end_key(&region.range))
        )));
    }
    if has_upper_bound && region.range.end().is_none() {
        return Err(StorageError::Refused(format!(
            "this client restarts at the first key, because region {id} has no end: give the scan an \
             upper bound of at most {} bytes (docs/clients.md)",
            MAX_KEY_BYTES
        )));
    }
    Ok(())
}
