//! `MvccGetByKey` and `MvccGetByStartTs`: all stored records of one key, for an operator.

use bytes::Bytes;
use esker_engine::Cf;
use esker_model::Timestamp;
use esker_raftstore::RegionSnapshot;
use esker_raftstore::state::bounds;
use esker_rpc::admission::responses::ResponsePermit;
use esker_rpc::proto::kvrpcpb::*;
use esker_rpc::service::Caller;

use crate::reads::{Read, TimeSlice};
use crate::target::Target;
use crate::txn::key::{self, Key};
use crate::txn::reader::{Reader, Version};
use crate::txn::record::{Lock, Write, WriteKind};
use crate::{Storage, StorageError};

/// The limits on the records and the long values that are shown for one key. The newest come first.
const MAX_RECORDS_SHOWN: usize = 10_000;
const MAX_VALUE_BYTES_SHOWN: usize = 16 << 20;

/// A read of all records of one key. It is bounded, and takes one time slice.
struct KeyInfoRead(RegionSnapshot, Key);

impl Read for KeyInfoRead {
    type Output = MvccInfo;
    const MAY_BE_SHORT: bool = false;

    fn run_slice(&mut self, slice: &mut TimeSlice) -> Result<Option<MvccInfo>, StorageError> {
        let KeyInfoRead(view, key) = self;
        key.check_in(view.descriptor())?;
        let reader = Reader::new(view.uncounted());
        let lock = reader.lock(key)?.or(reader.range_lock(&key.stored)?);
        let mut info = MvccInfo { lock: lock.map(shown), ..MvccInfo::default() };
        let mut versions = reader.versions(key, Timestamp::MAX);
        while let Some(Version { ts, write }) =
            versions.here()?.filter(|_| info.writes.len() < MAX_RECORDS_SHOWN)
        {
            let short_value = Bytes::copy_from_slice(versions.short_value()?.unwrap_or_default());
            slice.add_pair(0, short_value.len())?;
            info.writes.push(MvccWrite {
                r#type: write.op().into(),
                start_ts: write.start_ts.0,
                commit_ts: ts.0,
                short_value,
                expires_at: write.expires_at.map_or(0, |ts| ts.0),
                is_range_deletion: versions.tombstone()?.is_some(),
                has_overlapped_rollback: write.has_overlapped_rollback,
                last_change_ts: if let WriteKind::Lock { last_change } = write.kind {
                    last_change.0
                } else {
                    0
                },
                ..MvccWrite::default()
            });
            versions.advance();
        }
        let (mut values, mut bytes) =
            (reader.0.iter(Cf::Value, &key.at(Timestamp::MAX), Some(&key.at(Timestamp::ZERO))), 0);
        values.seek_to_first();
        while bytes < MAX_VALUE_BYTES_SHOWN && values.valid()? {
            let value = Bytes::copy_from_slice(values.value());
            slice.add_pair(0, value.len())?;
            bytes += value.len();
            info.values.push(MvccValue { start_ts: key::parts(values.key())?.1.0, value });
            values.next();
        }
        Ok(Some(info))
    }
}

fn shown(lock: Lock) -> MvccLock {
    MvccLock {
        r#type: lock.op().into(),
        start_ts: lock.start_ts.0,
        primary: lock.primary,
        short_value: lock.short_value.unwrap_or_default(),
        ttl: lock.ttl_ms,
        for_update_ts: lock.for_update_ts.0,
        txn_size: lock.txn_size,
        use_async_commit: lock.is_async,
        secondaries: lock.secondaries,
        ..MvccLock::default()
    }
}

async fn read_info(
    storage: &Storage,
    target: Target,
    caller: Caller,
    key: &Key,
) -> Result<(MvccInfo, ResponsePermit), StorageError> {
    storage.read(target, caller.connection, |view, _| KeyInfoRead(view, key.clone())).await
}

pub(crate) async fn by_key(
    storage: &Storage,
    request: MvccGetByKeyRequest,
    caller: Caller,
) -> Result<(MvccGetByKeyResponse, ResponsePermit), StorageError> {
    let target = storage.target(request.context.as_ref())?;
    storage.persist_volatile_locks(target).await?;
    let (info, permit) =
        read_info(storage, target, caller, &Key::new(&target, &request.key)?).await?;
    Ok((MvccGetByKeyResponse { info: Some(info), ..Default::default() }, permit))
}

/// The first key of a range that a transaction has locked, or else the first that it has written.
fn first_key(
    view: &RegionSnapshot,
    range: &esker_model::KeyRange,
    start_ts: Timestamp,
) -> Result<Option<Key>, StorageError> {
    let (start, end) = bounds(range);
    for cf in [Cf::Lock, Cf::Write] {
        let mut records = view.uncounted().iter_uncached(cf, start, end);
        records.seek_to_first();
        while records.valid()? {
            let (at, record) = (records.key(), records.value());
            let (stored, found) = match cf {
                Cf::Lock => (at, Lock::decode(at, record)?.start_ts),
                _ => (key::parts(at)?.0, Write::decode(at, record)?.0.start_ts),
            };
            if found == start_ts {
                return Key::of_stored(stored).map(Some);
            }
            records.next();
        }
    }
    Ok(None)
}

pub(crate) async fn by_start_ts(
    storage: &Storage,
    request: MvccGetByStartTsRequest,
    caller: Caller,
) -> Result<(MvccGetByStartTsResponse, ResponsePermit), StorageError> {
    let target = storage.target(request.context.as_ref())?;
    storage.persist_volatile_locks(target).await?;
    let view = storage.view(target).await?;
    let parts = storage.own_txn_parts(Some(&view.descriptor().range));
    let find = move || {
        let found = parts.iter().map(|part| first_key(&view, part, Timestamp(request.start_ts)));
        found.filter_map(Result::transpose).next().transpose()
    };
    let found = storage.scan_region(target.region, find).await?;
    let Some(key) = found else { return Ok(Default::default()) };
    let (info, permit) = read_info(storage, target, caller, &key).await?;
    Ok((
        MvccGetByStartTsResponse { key: key.plain, info: Some(info), ..Default::default() },
        permit,
    ))
}
