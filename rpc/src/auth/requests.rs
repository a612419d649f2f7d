//! The check of each request to a store, unary or batched: its role, and a tenant's keys.
//!
//! The matches here have no wildcard, so a new procedure does not compile until it has its rights.

use std::future::ready;

use bytes::Bytes;

use super::access::{Access, Denied};
use super::scope::KeyKind;
use super::table::Need;
use crate::boundaries;
use crate::convert::{end_key, key_range};
use crate::proto::kvrpcpb::{
    ApiVersion, Context, KeyRange, Mutation, RangeMutation, ReadSet, Requester,
};
use crate::service::{Caller, Request, ResponseFuture, StoreService};

/// Has `store` serve a request with the rights of its caller.
pub(crate) fn handle<S: StoreService>(
    store: &S,
    mut request: Request,
    caller: Caller,
    access: &Access,
) -> ResponseFuture {
    if access.identity().is_none() {
        return store.handle(request, caller);
    }
    confine_reads(&mut request, access);
    let checked = access.check_named(need(&request), request.name());
    let checked = checked.and_then(|()| check_requester(&request, access));
    let checked = checked.and_then(|()| check_keys(&request, access));
    match checked.and_then(|()| name_keyspace(&mut request, access)) {
        Err(denied) => Box::pin(ready(Err(denied.into()))),
        Ok(()) if access.keys().is_none() && access.may_write() => store.handle(request, caller),
        Ok(()) => store.handle_restricted(request, caller, access),
    }
}

fn need(request: &Request) -> Need {
    match request {
        Request::Get(_)
        | Request::BatchGet(_)
        | Request::Scan(_)
        | Request::Validate(_)
        | Request::Call(_)
        | Request::ScanLock(_)
        | Request::ReadIndex(_)
        | Request::MvccGetByKey(_)
        | Request::StoreSafeTs(_)
        | Request::GetHealthFeedback(_)
        | Request::RawGet(_)
        | Request::RawBatchGet(_)
        | Request::RawScan(_)
        | Request::RawBatchScan(_)
        | Request::RawGetKeyTtl(_)
        | Request::RawChecksum(_) => Need::Read,
        // A reader must be able to resolve the locks of dead clients. The store verifies their outcome
        // itself, instead of trusting the reader.
        Request::CheckTxnStatus(_) | Request::Cleanup(_) | Request::ResolveLock(_) => Need::Read,
        Request::MvccGetByStartTs(_) | Request::GetLockWaitInfo(_) => Need::ReadAll,
        Request::Prewrite(_)
        | Request::Commit(_)
        | Request::BatchRollback(_)
        | Request::PessimisticLock(_)
        | Request::PessimisticRollback(_)
        | Request::TxnHeartBeat(_)
        | Request::CheckSecondaryLocks(_)
        | Request::DeleteRange(_)
        | Request::SplitRegion(_)
        | Request::RawPut(_)
        | Request::RawBatchPut(_)
        | Request::RawDelete(_)
        | Request::RawBatchDelete(_)
        | Request::RawDeleteRange(_)
        | Request::RawCompareAndSwap(_) => Need::Write,
        Request::Gc(_) => Need::SafePoint,
        Request::UnsafeDestroyRange(_)
        | Request::Export(_)
        | Request::Ingest(_)
        | Request::RawExport(_)
        | Request::RawIngest(_)
        | Request::RawPin(_) => Need::Admin,
        Request::ClosedTimestamps(_) | Request::SetOwnership(_) => Need::Node,
    }
}

/// Checks the right to act as anything but a client.
fn check_requester(request: &Request, access: &Access) -> Result<(), Denied> {
    let requester = boundaries::context(request).map(Context::requester).unwrap_or_default();
    let need = match (requester, request) {
        (Requester::Client, _) => return Ok(()),
        (Requester::Etcd, _) => Need::Node,
        // A caller that may move the safe point must be able to end the transactions before it.
        (
            Requester::Maintenance,
            Request::ScanLock(_)
            | Request::CheckTxnStatus(_)
            | Request::CheckSecondaryLocks(_)
            | Request::ResolveLock(_)
            | Request::PessimisticRollback(_),
        ) => Need::SafePoint,
        (Requester::Maintenance | Requester::Restore, _) => Need::Admin,
    };
    access.check_named(need, &format!("{} on the keys of others", request.name()))
}

/// Makes a tenant's request name the keyspace of its certificate, or none. The store then serves it no other.
fn name_keyspace(request: &mut Request, access: &Access) -> Result<(), Denied> {
    let (Some(keys), Some(context)) = (access.keys(), boundaries::context_mut(request)) else {
        return Ok(());
    };
    match keys.keyspace_id() {
        // Raw requests of API version 1 keep their version, so that they are refused for it.
        Some(id) => context.keyspace_id = Some(id),
        None if context.api_version() == ApiVersion::V2 => {
            return Err(access.deny("must use API version 1"));
        }
        None => return Ok(()),
    }
    if !request.name().starts_with("Raw")
        && !matches!(request, Request::SplitRegion(_))
        && let Some(context) = boundaries::context_mut(request)
    {
        context.set_api_version(ApiVersion::V2);
    }
    Ok(())
}

/// Clips the ranges of a tenant's read set to its keys. Its open scans ended with them too.
fn confine_reads(request: &mut Request, access: &Access) {
    let reads = match request {
        Request::Validate(it) => it.reads.as_mut(),
        Request::Prewrite(it) => it.reads.as_deref_mut(),
        _ => None,
    };
    let Some((reads, own)) = reads.zip(access.keys().and_then(|keys| keys.range(KeyKind::Txn)))
    else {
        return;
    };
    reads.ranges.retain_mut(|range| {
        // Leave a malformed range to the checks that refuse it.
        let Ok(read) = key_range(range.start_key.clone(), range.end_key.clone()) else {
            return true;
        };
        let Some(part) = read.intersection(own) else { return false };
        *range = KeyRange { start_key: part.start().clone(), end_key: end_key(&part) };
        true
    });
}

/// Checks every key that a tenant's request names.
fn check_keys(request: &Request, access: &Access) -> Result<(), Denied> {
    if access.keys().is_none() {
        return Ok(());
    }
    let (raw, txn) = (KeyKind::raw(boundaries::context(request)), KeyKind::Txn);
    let one = |kind, key: &Bytes| access.check_key(kind, key);
    let all = |kind, keys: &[Bytes]| keys.iter().try_for_each(|key| one(kind, key));
    let mutated = |all: &[Mutation]| all.iter().try_for_each(|mutation| one(txn, &mutation.key));
    let ranges = |kind, ranges: &[KeyRange], is_reverse: bool| {
        ranges.iter().try_for_each(|KeyRange { start_key: start, end_key: end }| {
            let (lower, upper) = if is_reverse { (end, start) } else { (start, end) };
            access.check_range(kind, lower, upper)
        })
    };
    let mutated_ranges = |all: &[RangeMutation]| {
        all.iter().try_for_each(|it| access.check_range(txn, &it.start_key, &it.end_key))
    };
    let read = |reads: Option<&ReadSet>| {
        reads.map_or(Ok(()), |it| all(txn, &it.keys).and_then(|()| ranges(txn, &it.ranges, false)))
    };
    match request {
        Request::Validate(it) => read(it.reads.as_ref()),
        Request::Get(it) => one(txn, &it.key),
        Request::BatchGet(it) => all(txn, &it.keys),
        Request::MvccGetByKey(it) => one(txn, &it.key),
        Request::Call(it) => access.check_range(txn, &it.start_key, &it.end_key),
        Request::ReadIndex(it) => ranges(txn, &it.ranges, false),
        // Check the primary and the secondaries too: a client that later resolves the lock acts on them
        // with its own rights.
        Request::Prewrite(it) => {
            mutated(&it.mutations)?;
            mutated_ranges(&it.ranges)?;
            read(it.reads.as_deref())?;
            one(txn, &it.primary_lock)?;
            all(txn, &it.secondaries)
        }
        Request::PessimisticLock(it) => {
            mutated(&it.mutations)?;
            mutated_ranges(&it.ranges)?;
            one(txn, &it.primary_lock)
        }
        Request::Commit(it) if it.primary_key.is_empty() => all(txn, &it.keys),
        Request::Commit(it) => all(txn, &it.keys).and_then(|()| one(txn, &it.primary_key)),
        Request::BatchRollback(it) => all(txn, &it.keys),
        Request::Cleanup(it) => one(txn, &it.key),
        Request::CheckTxnStatus(it) => one(txn, &it.primary_key),
        Request::CheckSecondaryLocks(it) => all(txn, &it.keys),
        Request::TxnHeartBeat(it) => one(txn, &it.primary_lock),
        Request::DeleteRange(it) => access.check_range(txn, &it.start_key, &it.end_key),
        // Without keys these are for a whole region, and the store confines them.
        Request::ResolveLock(it) => {
            all(txn, &it.keys).and_then(|()| ranges(txn, &it.ranges, false))
        }
        Request::PessimisticRollback(it) => all(txn, &it.keys),
        // The store checks their ranges, which clients divide at the boundaries of regions.
        Request::Scan(_) | Request::ScanLock(_) | Request::RawScan(_) => Ok(()),
        Request::RawGet(it) => one(raw, &it.key),
        Request::RawGetKeyTtl(it) => one(raw, &it.key),
        Request::RawPut(it) => one(raw, &it.key),
        Request::RawDelete(it) => one(raw, &it.key),
        Request::RawCompareAndSwap(it) => one(raw, &it.key),
        Request::RawBatchGet(it) => all(raw, &it.keys),
        Request::RawBatchDelete(it) => all(raw, &it.keys),
        Request::RawBatchPut(it) => it.pairs.iter().try_for_each(|pair| one(raw, &pair.key)),
        Request::RawDeleteRange(it) => access.check_range(raw, &it.start_key, &it.end_key),
        Request::RawBatchScan(it) => ranges(raw, &it.ranges, it.reverse),
        Request::RawChecksum(it) => ranges(raw, &it.ranges, false),
        Request::SplitRegion(it) => {
            let kind = if it.is_raw_kv { raw } else { txn };
            if it.split_keys.is_empty() {
                one(kind, &it.split_key)
            } else {
                all(kind, &it.split_keys)
            }
        }
        // Their responses reveal nothing about any key.
        Request::StoreSafeTs(_) | Request::GetHealthFeedback(_) => Ok(()),
        Request::MvccGetByStartTs(_)
        | Request::GetLockWaitInfo(_)
        | Request::Gc(_)
        | Request::ClosedTimestamps(_)
        | Request::SetOwnership(_)
        | Request::Export(_)
        | Request::Ingest(_)
        | Request::RawExport(_)
        | Request::RawIngest(_)
        | Request::RawPin(_)
        | Request::UnsafeDestroyRange(_) => Err(access.deny("may not use the keys of others")),
    }
}
