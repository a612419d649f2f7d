//! Requests on raw keys: a user's keys and values against one region.
//!
//! Requests for a few keys are here. Each request for many keys has its own module.

pub mod batch_get;
pub mod checksum;
mod cursor;
pub(crate) mod delete_range;
pub(crate) mod export;
pub(crate) mod ingest;
pub(crate) mod put;
mod repeat;
pub mod scan;
pub(crate) mod ttl;

use std::slice;

use bytes::Bytes;
use esker_common::text::display_key;
use esker_engine::Cf;
use esker_mutants::bug;
use esker_raftstore::raw_value::{MalformedRawValue, RawValue};
use esker_raftstore::{CompareAndSwap, Mutation, RequestError, Swap, WriteResult};
use esker_rpc::admission::responses::{ResponsePermit, SMALL_VALUE_BYTES};
use esker_rpc::proto::kvrpcpb::*;
use esker_rpc::service::Caller;

use self::repeat::{is_repeat, without_repeats};
use self::ttl::PendingExpiry;
use crate::target::Target;
use crate::txn::raw_writes::RawWrite;
use crate::{Storage, StorageError, time};

/// The column family that a request names. An empty name means the default family. `lock` and
/// `write` are separate raw key spaces, not the families that transactions use.
fn family(name: &str) -> Result<Cf, StorageError> {
    match name {
        "" | "default" => Ok(Cf::Default),
        "lock" => Ok(Cf::RawLock),
        "write" => Ok(Cf::RawWrite),
        other => Err(StorageError::Refused(format!(
            "unknown column family {other:?}; there are default, lock and write"
        ))),
    }
}

fn malformed(error: MalformedRawValue, key: &[u8]) -> StorageError {
    StorageError::Corrupt(format!("value of key {}: {error}", display_key(key)))
}

/// A key's value, unless it has expired.
async fn found(
    storage: &Storage,
    context: Option<&Context>,
    cf: &str,
    key: &Bytes,
) -> Result<Option<RawValue>, StorageError> {
    let target = storage.target(context)?;
    let cf = family(cf)?;
    let stored = target.layout.stored(key)?;
    let Some(found) = storage.value(target, cf, &stored).await? else {
        return storage.check_raw_keys(cf, target.layout, [key].into_iter()).map(|()| None);
    };
    let value = RawValue::decode(found.into()).map_err(|error| malformed(error, &stored))?;
    // Read the time after the value. Otherwise a client could see a write, and then a value that
    // had expired before that write.
    let is_live = time::is_live(value.expires_at, value.expires_at.and_then(|_| storage.time_s()))?;
    bug!(ReadExpiredValue, is_live = true);
    Ok(is_live.then_some(value))
}

async fn write(
    storage: &Storage,
    target: &Target,
    mutations: Vec<Mutation>,
    registration: Option<RawWrite>,
    first_expiry: Option<u64>,
) -> Result<WriteResult, StorageError> {
    storage.shared.bulk.pause.admit(target.region).await;
    let request = storage.shared.store.write(target.region, target.context, mutations);
    let expiry = PendingExpiry::new(storage, target.region, first_expiry);
    let result = request.with_guard((registration, expiry.clone())).await;
    expiry.inspect(|expiry| expiry.on_result(&result));
    Ok(result?)
}

/// Like [`write`], but returns the log index that decided the write if the client sent a tag, and 0
/// otherwise.
async fn write_tagged(
    storage: &Storage,
    target: &Target,
    mutations: Vec<Mutation>,
    registration: Option<RawWrite>,
    first_expiry: Option<u64>,
) -> Result<u64, StorageError> {
    let result = write(storage, target, mutations, registration, first_expiry).await?;
    Ok(target.context.tag.map_or(0, |_| result.index.0))
}

/// The expiry time of a value written now: the first whole second after its time to live. A time to
/// live of zero means that it never expires.
fn expires_at(storage: &Storage, ttl: u64) -> Result<Option<u64>, StorageError> {
    bug!(DropTtl, ttl = 0);
    (ttl != 0).then(|| Ok(storage.next_second()?.saturating_add(ttl))).transpose()
}

/// The response quota that a response with only this value needs.
fn quota_bytes(value: &Bytes) -> usize {
    Some(value.len()).filter(|size| *size > SMALL_VALUE_BYTES).unwrap_or(0)
}

pub(crate) async fn get(
    storage: &Storage,
    request: RawGetRequest,
    caller: Caller,
) -> Result<(RawGetResponse, ResponsePermit), StorageError> {
    let RawGetRequest { context, key, cf } = request;
    let mut reservation = None;
    loop {
        let Some(found) = found(storage, context.as_ref(), &cf, &key).await? else {
            let not_found = RawGetResponse { not_found: true, ..Default::default() };
            return Ok((not_found, ResponsePermit::default()));
        };
        let size = quota_bytes(&found.value);
        let response = RawGetResponse { value: found.value, ..Default::default() };
        if size == 0 {
            return Ok((response, ResponsePermit::default()));
        }
        let mut larger = reservation
            .take()
            .unwrap_or_else(|| storage.reserve_response(caller.connection.clone()));
        if larger.try_reserve(size) {
            return Ok((response, larger.finish(size)));
        }
        // Drop the value while waiting, because no quota covers it yet.
        drop(response);
        Box::pin(larger.wait_for(size, size)).await?;
        reservation = Some(larger);
    }
}

pub(crate) async fn key_ttl(
    storage: &Storage,
    request: RawGetKeyTtlRequest,
) -> Result<RawGetKeyTtlResponse, StorageError> {
    let RawGetKeyTtlRequest { context, key, cf } = request;
    Ok(match found(storage, context.as_ref(), &cf, &key).await? {
        Some(found) if found.expires_at.is_none() => RawGetKeyTtlResponse::default(),
        Some(found) => {
            // The result is never more than the original time to live, and never 0, which would
            // mean no expiry.
            let ttl = found.ttl(storage.next_second()?).max(1);
            RawGetKeyTtlResponse { ttl, ..Default::default() }
        }
        None => RawGetKeyTtlResponse { not_found: true, ..Default::default() },
    })
}

async fn delete_keys(
    storage: &Storage,
    context: Option<&Context>,
    cf: &str,
    keys: &[Bytes],
) -> Result<u64, StorageError> {
    let target = storage.target(context)?;
    let cf = family(cf)?;
    let mutations = keys
        .iter()
        .map(|key| Ok(Mutation::Delete { cf, key: target.layout.stored(key)? }))
        .collect::<Result<_, RequestError>>()?;
    storage.check_raw_deletes(cf, target.layout, keys)?;
    let mutations = without_repeats(storage, &target, mutations, is_repeat(context)).await?;
    write_tagged(storage, &target, mutations, None, None).await
}

pub(crate) async fn delete(
    storage: &Storage,
    request: RawDeleteRequest,
) -> Result<RawDeleteResponse, StorageError> {
    let RawDeleteRequest { context, key, cf, .. } = request;
    let applied_index = delete_keys(storage, context.as_ref(), &cf, &[key]).await?;
    Ok(RawDeleteResponse { applied_index, ..Default::default() })
}

pub(crate) async fn batch_delete(
    storage: &Storage,
    request: RawBatchDeleteRequest,
) -> Result<RawBatchDeleteResponse, StorageError> {
    let RawBatchDeleteRequest { context, keys, cf, .. } = request;
    let applied_index = delete_keys(storage, context.as_ref(), &cf, &keys).await?;
    Ok(RawBatchDeleteResponse { applied_index, ..Default::default() })
}

/// Writes the value, or deletes the key, if the current value is the expected one. A request may
/// also expect the key to be absent.
pub(crate) async fn compare_and_swap(
    storage: &Storage,
    request: RawCasRequest,
    caller: Caller,
) -> Result<(RawCasResponse, ResponsePermit), StorageError> {
    let target = storage.target(request.context.as_ref())?;
    let cf = family(&request.cf)?;
    let expected = (!request.previous_not_exist).then_some(request.previous_value);
    // A successful swap returns the expected value. The write cannot be undone, so reserve the
    // response's quota before it.
    let mut reservation = storage.reserve_response(caller.connection);
    let size = expected.as_ref().map_or(0, quota_bytes);
    if !reservation.try_reserve(size) {
        reservation.wait_for(size, size).await?;
    }
    let registration = storage.begin_raw_write(cf, &target, slice::from_ref(&request.key)).await?;
    let now_s = storage.time_s().ok_or(StorageError::TimeUnknown)?;
    let expires_at = expires_at(storage, request.ttl)?;
    let swap = CompareAndSwap {
        cf,
        key: target.layout.stored(&request.key)?,
        expected,
        then: if request.delete {
            Swap::Delete
        } else {
            Swap::Put { value: request.value, expires_at }
        },
        now_s,
    };
    let (mutations, is_repeat) =
        (vec![Mutation::CompareAndSwap(swap)], is_repeat(request.context.as_ref()));
    let mutations = without_repeats(storage, &target, mutations, is_repeat).await?;
    let result = write(storage, &target, mutations, registration, expires_at).await?;
    let swap = result.swap.expect("a compare-and-swap returns its result");
    let previous = swap.previous.map(|previous| previous.value);
    let size = previous.as_ref().map_or(0, quota_bytes);
    if !reservation.try_reserve(size) {
        // The current value differs from the expected one, so nothing was written and failing is
        // safe.
        return Err(StorageError::QuotaExceeded);
    }
    let response = RawCasResponse {
        succeed: swap.swapped,
        previous_not_exist: previous.is_none(),
        previous_value: previous.unwrap_or_default(),
        ..Default::default()
    };
    Ok((response, reservation.finish(size)))
}
