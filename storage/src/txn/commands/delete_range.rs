//! `KvDeleteRange` and `UnsafeDestroyRange`: all locks, versions and values of a range go, without a transaction.
//! What becomes of a transaction that uses the range meanwhile is not defined.
//!
//! | request | it is for |
//! |---|---|
//! | `KvDeleteRange` | the part of the range in one region; nothing with `notify_only` |
//! | `UnsafeDestroyRange` | the parts in all regions of which this store has a replica |
//!
//! Both go through the regions' logs, so replicas stay alike and none that lags brings anything back.

use bytes::Bytes;
use esker_engine::Cf;
use esker_model::{KeyRange, Region, StoreId};
use esker_raftstore::{Mutation, RequestError};
use esker_rpc::backoff::Backoff;
use esker_rpc::proto::kvrpcpb::{
    DeleteRangeRequest, DeleteRangeResponse, UnsafeDestroyRangeRequest, UnsafeDestroyRangeResponse,
};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

use crate::target::context_of;
use crate::txn::key;
use crate::{Storage, StorageError};

/// How long the leader of one region is looked for, how long one attempt may take, and the pauses meanwhile.
const REGION_TIMEOUT: Duration = Duration::from_secs(10);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_BACKOFF: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(500));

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
    if let Some(range) = range.and_then(|range| range.intersection(&region.range)) {
        storage.persist_volatile_locks(target).await?;
        let mutations =
            Cf::TRANSACTIONAL.map(|cf| Mutation::DeleteRange { cf, range: range.clone() });
        let context = esker_raftstore::RequestContext { tag: None, ..target.context };
        storage.store().write(target.region, context, mutations.into()).await?;
    }
    Ok(DeleteRangeResponse::default())
}

pub(crate) async fn unsafe_destroy_range(
    storage: &Storage,
    request: UnsafeDestroyRangeRequest,
) -> Result<UnsafeDestroyRangeResponse, StorageError> {
    storage.check_cluster(request.context.as_ref())?;
    let UnsafeDestroyRangeRequest { start_key, end_key, .. } = request;
    if start_key.is_empty() || end_key.is_empty() {
        return Err(StorageError::Refused(
            "a range that is destroyed needs both its bounds".into(),
        ));
    }
    let Some(range) = requested_range(&start_key, &end_key)? else { return Ok(Default::default()) };
    let deletion = DeleteRangeRequest { start_key, end_key, ..Default::default() };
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

/// Has the region's leader delete its part.
async fn delete_in(
    storage: &Storage,
    region: &Region,
    mut request: DeleteRangeRequest,
) -> Result<(), String> {
    let known = storage.store().delegates().get(region.id).and_then(|known| known.leader());
    let leader: StoreId = known
        .ok_or_else(|| RequestError::NotLeader { region: region.id, leader: None }.to_string())?;
    request.context = Some(context_of(region.id, region.epoch));
    let response = timeout(RESPONSE_TIMEOUT, storage.call_store(leader, request)).await;
    let response = response.map_err(|_| format!("store {leader} does not respond"))??;
    match response.region_error {
        Some(error) => Err(error.message),
        None if response.error.is_empty() => Ok(()),
        None => Err(response.error),
    }
}
