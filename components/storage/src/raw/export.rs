//! `RawExport`: a chunk of the live raw pairs of one region, with their stored keys and absolute expiries.
//!
//! The first request takes a view at the leader. If one chunk is not enough, the store pins the
//! view, and later requests read it even if the region has changed or moved. The column families
//! are exported one after another.

use bytes::Bytes;
use esker_engine::{Cf, KvSnapshot};
use esker_model::KeyRange;
use esker_raftstore::raw_value::StoredValue;
use esker_raftstore::state::bounds;
use esker_rpc::admission::responses::ResponsePermit;
use esker_rpc::convert::{end_key, key_range};
use esker_rpc::proto::bulkpb::{Family, RawExportRequest, RawExportResponse};
use esker_rpc::service::Caller;

use super::malformed;
use crate::bulk::Chunk;
use crate::target::check_key;
use crate::{Storage, StorageError};

const FAMILIES: [(Family, Cf); 3] =
    [(Family::Default, Cf::Default), (Family::Lock, Cf::RawLock), (Family::Write, Cf::RawWrite)];

pub(super) fn family_of(number: i32) -> Result<Family, StorageError> {
    Family::try_from(number)
        .map_err(|_| StorageError::Refused(format!("unknown raw column family {number}")))
}

pub(crate) async fn export(
    storage: &Storage,
    request: RawExportRequest,
    caller: Caller,
) -> Result<(RawExportResponse, ResponsePermit), StorageError> {
    let RawExportRequest { context, range, pin, is_first, family, from_key, max_bytes } = request;
    let (family, asked) = (family_of(family)?, range.unwrap_or_default());
    let range = key_range(asked.start_key, asked.end_key)?;
    let pins = &storage.shared.bulk.pins;
    let (view, now_s) = if is_first {
        let view = storage.view(storage.target(context.as_ref())?).await?;
        check_key(view.descriptor(), range.start())?;
        (view, storage.time_s().ok_or(StorageError::TimeUnknown)?)
    } else {
        storage.check_cluster(context.as_ref())?;
        let Some(pinned) = pins.view(pin, range.start()) else {
            let lost = RawExportResponse { is_lost: true, ..Default::default() };
            return Ok((lost, ResponsePermit::default()));
        };
        pinned
    };
    let region = view.descriptor().id;
    let range = range.intersection(&view.descriptor().range).expect("the region holds the start");
    let (end_key, data) = (end_key(&range), view.uncounted().clone());
    let read = move |chunk: &mut Chunk| read(chunk, &data, &range, (family, from_key), now_s);
    let (entries, next, permit) = storage.read_chunk(region, caller, max_bytes, read).await?;
    if is_first && next.is_some() {
        pins.insert(pin, vec![view], now_s)?;
    }
    let (next_family, next_key) = next.map(|(family, key)| (i32::from(family), key)).unzip();
    let next_key = next_key.unwrap_or_default();
    let response =
        RawExportResponse { entries, next_family, next_key, end_key, pin, ..Default::default() };
    Ok((response, permit))
}

/// Fills the chunk from one family. Returns the position of the next pair, in that family or a later one.
fn read(
    chunk: &mut Chunk,
    data: &KvSnapshot,
    range: &KeyRange,
    (first, from): (Family, Bytes),
    now_s: u64,
) -> Result<Option<(Family, Bytes)>, StorageError> {
    let (start, end) = bounds(range);
    for (family, cf) in FAMILIES.into_iter().skip_while(|(family, _)| *family != first) {
        let mut pairs = data.iter_uncached(cf, start, end);
        pairs.seek(if family == first { start.max(&from[..]) } else { start });
        while pairs.valid()? {
            let key = pairs.key();
            if family != first || chunk.is_full() {
                return Ok(Some((family, Bytes::copy_from_slice(key))));
            }
            chunk.pass_record();
            let found = StoredValue::read(pairs.value()).map_err(|error| malformed(error, key))?;
            if found.is_live(now_s) {
                chunk.push(key, found.value).expires_at_s = found.expires_at.unwrap_or(0);
            }
            pairs.next();
        }
    }
    Ok(None)
}
