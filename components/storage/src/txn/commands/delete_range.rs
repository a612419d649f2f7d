//! `KvDeleteRange` and `UnsafeDestroyRange`: delete all locks, versions and values of a range,
//! without a transaction. The effect on a concurrent transaction in the range is undefined.
//!
//! | request | what it deletes |
//! |---|---|
//! | `KvDeleteRange` | the part of the range in one region; nothing with `notify_only` |
//! | `UnsafeDestroyRange` | the parts in all regions of which this store has a replica |
//!
//! Both skip the keys of other owners.
//!
//! Both go through the regions' logs, so replicas stay identical and a lagging one cannot bring
//! data back. They leave no version for an incremental backup to find, so placement records each
//! deletion before it is proposed.

use bytes::Bytes;
use esker_common::backoff::Backoff;
use esker_engine::{Cf, KvSnapshot};
use esker_model::limits::KEYS_TOP;
use esker_model::memcomparable::first_key_from;
use esker_model::{KeyRange, Region, StoreId, Timestamp};
use esker_raftstore::state::bounds;
use esker_raftstore::{Mutation, RequestContext, RequestError};
use esker_rpc::proto::bulkpb::Bypass;
use esker_rpc::proto::esker::KeyBounds;
use esker_rpc::proto::kvrpcpb::{
    Context, DeleteRangeRequest, DeleteRangeResponse, UnsafeDestroyRangeRequest,
    UnsafeDestroyRangeResponse,
};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

use crate::target::{Target, maintenance_context};
use crate::txn::clock::with_placement_timeout;
use crate::txn::key;
use crate::txn::lock_table::Span;
use crate::txn::record::Write;
use crate::{Storage, StorageError};

/// How long to look for one region's leader, how long one attempt may take, and the backoff between
/// attempts.
const REGION_TIMEOUT: Duration = Duration::from_secs(10);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_BACKOFF: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(500));

/// The maximum number of records searched for the newest version that a deletion removes. With
/// more, any timestamp is assumed possible.
const MAX_SEARCHED_RECORDS: usize = 1 << 20;

fn requested_range(start: &Bytes, end: &Bytes) -> Result<Option<KeyRange>, StorageError> {
    if !end.is_empty() && start > end {
        Err(StorageError::Refused("the start of the range is after its end".into()))
    } else {
        Ok(key::range(start, end))
    }
}

pub(crate) async fn delete_range(
    storage: &Storage,
    request: DeleteRangeRequest,
) -> Result<DeleteRangeResponse, StorageError> {
    let target = storage.target(request.context.as_ref())?;
    let range =
        requested_range(&request.start_key, &request.end_key)?.filter(|_| !request.notify_only);
    let region = storage.view(target).await?.descriptor().clone();
    let inside = range.and_then(|range| range.intersection(&region.range));
    for part in storage.own_txn_parts(inside.as_ref()) {
        storage.persist_volatile_locks(target).await?;
        delete_recorded(storage, target, part).await?;
    }
    Ok(DeleteRangeResponse::default())
}

/// Deletes a range of one region, and reports the deletion to placement before and after.
async fn delete_recorded(
    storage: &Storage,
    target: Target,
    range: KeyRange,
) -> Result<(), StorageError> {
    let region = target.region;
    let began = storage.fresh_timestamp(region).await?;
    // Prepare as for a read, so that the view has a version or a lock of every commit before
    // `began`.
    let span = Span::Ranges(std::slice::from_ref(&range));
    let is_settled = storage.txn().lock_table.before_read(began, span).await.is_ok();
    let (data, searched) = (storage.view(target).await?.uncounted().clone(), range.clone());
    let found = storage.read_long(region, move || newest_version(&data, &searched)).await?;
    let newest_lost = match found {
        _ if !is_settled => began,
        Some(newest) => newest.min(began),
        None => return Ok(()),
    };
    let end = range.end().filter(|end| end[..] < KEYS_TOP[..]);
    let keys = KeyBounds {
        start_key: first_key_from(range.start()),
        end_key: end.map(|end| first_key_from(end)).unwrap_or_default(),
    };
    let bypass = Bypass {
        range: Some(keys),
        began_ts: began.0,
        ended_ts: 0,
        newest_lost_ts: newest_lost.0,
        is_open: true,
        has_failed: false,
    };
    let cluster = &storage.shared.cluster;
    if with_placement_timeout(cluster.record_bypass(bypass.clone())).await.is_none() {
        return Err(RequestError::ReadIndexNotReady(region).into());
    }
    let mutations = Cf::TRANSACTIONAL.map(|cf| Mutation::DeleteRange { cf, range: range.clone() });
    let context = RequestContext { tag: None, ..target.context };
    let written = storage.store().write(region, context, mutations.into()).await;
    // If the outcome is unknown, leave the record open. That only makes backups more cautious.
    if !matches!(written, Err(RequestError::Undetermined(_))) {
        let ended = Bypass { is_open: false, has_failed: written.is_err(), ..bypass };
        with_placement_timeout(cluster.record_bypass(ended)).await;
    }
    Ok(written.map(drop)?)
}

/// An upper bound on the commit timestamps of the puts and deletions in a range, or `None` if the
/// range has no records.
fn newest_version(data: &KvSnapshot, range: &KeyRange) -> Result<Option<Timestamp>, StorageError> {
    let (start, end) = bounds(range);
    let first = |cf| {
        let mut records = data.iter_uncached(cf, start, end);
        records.seek_to_first();
        records
    };
    if first(Cf::Lock).valid()? {
        return Ok(Some(Timestamp::MAX));
    }
    let mut newest = first(Cf::Value).valid()?.then_some(Timestamp::ZERO);
    let mut records = first(Cf::Write);
    for _ in 0..MAX_SEARCHED_RECORDS {
        if !records.valid()? {
            return Ok(newest);
        }
        // A corrupt record is no error here, because the deletion must be able to remove it.
        let version = key::parts(records.key()).and_then(|(stored, ts)| {
            let changes_data = Write::decode(stored, records.value())?.0.changes_data();
            Ok(if changes_data { ts } else { Timestamp::ZERO })
        });
        newest = newest.max(Some(version.unwrap_or(Timestamp::MAX)));
        records.next();
    }
    Ok(Some(Timestamp::MAX))
}

pub(crate) async fn unsafe_destroy_range(
    storage: &Storage,
    request: UnsafeDestroyRangeRequest,
) -> Result<UnsafeDestroyRangeResponse, StorageError> {
    storage.check_cluster(request.context.as_ref())?;
    let UnsafeDestroyRangeRequest { context, start_key, end_key } = request;
    if start_key.is_empty() || end_key.is_empty() {
        return Err(StorageError::Refused(
            "a range that is destroyed needs both its bounds".into(),
        ));
    }
    let Some(range) = requested_range(&start_key, &end_key)? else { return Ok(Default::default()) };
    let deletion = DeleteRangeRequest { context, start_key, end_key, ..Default::default() };
    let (mut remaining, mut pauses) = (Some(range), Backoff::new(RETRY_BACKOFF.0, RETRY_BACKOFF.1));
    let mut until = Instant::now() + REGION_TIMEOUT;
    // The regions are looked up again after a failure, because they may have been split or merged.
    'anew: while let Some(range) = remaining.clone() {
        let mut regions = storage.store().delegates().descriptors();
        regions.retain(|region| region.is_initialized() && region.range.overlaps(&range));
        regions.sort_unstable_by(|one, other| one.range.start().cmp(other.range.start()));
        for region in regions {
            if let Err(why) = delete_in(storage, &region, deletion.clone()).await {
                if Instant::now() > until {
                    let why = format!(
                        "the range is not destroyed in region {}: {why}; try again",
                        region.id
                    );
                    return Err(StorageError::Refused(why));
                }
                sleep(pauses.step()).await;
                continue 'anew;
            }
            until = Instant::now() + REGION_TIMEOUT;
            remaining =
                region.range.end().and_then(|end| range.intersection(&KeyRange::from(end.clone())));
        }
        break;
    }
    Ok(UnsafeDestroyRangeResponse::default())
}

/// Asks the region's leader to delete its part of the range.
async fn delete_in(
    storage: &Storage,
    region: &Region,
    mut request: DeleteRangeRequest,
) -> Result<(), String> {
    let known = storage.store().delegates().get(region.id).and_then(|known| known.leader());
    let leader: StoreId = known
        .ok_or_else(|| RequestError::NotLeader { region: region.id, leader: None }.to_string())?;
    // These two fields determine whose keys are deleted.
    let Context { api_version, keyspace_id, .. } = request.context.unwrap_or_default();
    request.context =
        Some(Context { api_version, keyspace_id, ..maintenance_context(region.id, region.epoch) });
    let response = timeout(RESPONSE_TIMEOUT, storage.call_store(leader, request)).await;
    let response = response.map_err(|_| format!("store {leader} does not respond"))??;
    match response.region_error {
        Some(error) => Err(error.message),
        None if response.error.is_empty() => Ok(()),
        None => Err(response.error),
    }
}
