//! `KvResolveLock`: commits or rolls back the locks of transactions whose outcome the caller knows.
//!
//! | the request has | it applies to |
//! |---|---|
//! | `keys` | the locks on these keys: of one transaction, and of those in `txn_infos` |
//! | `ranges` | the range locks within these, and of other locks only those on `keys` |
//! | only `txn_infos` | all locks of these transactions in the region |
//! | neither | all locks of one transaction in the region |
//! | no transaction at all | nothing: client-go's `GC` sends it where all old locks were pessimistic |
//!
//! Each lock is handled as in `KvCommit` or `KvBatchRollback`. A missing lock is not an error. A
//! committed transaction's pessimistic lock is removed without a version. A range lock ends as a whole
//! if any of its keys is named.

use std::collections::HashMap;
use std::sync::Arc;

use esker_model::{KeyRange, Timestamp};
use esker_rpc::proto::kvrpcpb::{ResolveLockRequest, ResolveLockResponse, TxnInfo};

use super::commit::{self, commit_key};
use super::rollback::{must_roll_back, roll_back};
use crate::txn::key::{self, Key};
use crate::txn::ranges::{Ending, Selection};
use crate::txn::record::Lock;
use crate::txn::scheduler::CommandContext;
use crate::{Storage, StorageError};

/// The commit timestamp for each start timestamp, or `None` for a rollback.
type Outcomes = HashMap<Timestamp, Option<Timestamp>>;

pub(crate) async fn resolve_lock(
    storage: &Storage,
    request: ResolveLockRequest,
) -> Result<ResolveLockResponse, StorageError> {
    let target = storage.target(request.context.as_ref())?;
    let mut infos = request.txn_infos;
    let names_one = request.start_version != 0
        || infos.is_empty() && (request.commit_version != 0 || !request.keys.is_empty());
    if names_one {
        infos.push(TxnInfo { txn: request.start_version, status: request.commit_version });
    }
    if infos.is_empty() {
        return storage.view(target).await.map(|_| ResolveLockResponse::default());
    }
    let mut outcomes = Outcomes::new();
    for TxnInfo { txn, status } in infos {
        let start_ts = if status == 0 {
            storage.checked_for_rollback(target.region, txn).await?
        } else {
            storage.checked(target.region, txn).await?
        };
        let commit_ts = match status {
            0 => None,
            _ => Some(commit::checked(storage, target.region, start_ts, status).await?),
        };
        outcomes.insert(start_ts, commit_ts);
    }
    let outcomes = Arc::new(outcomes);
    let (known, of_ranges) = (outcomes.clone(), outcomes.clone());
    let per_key = move |cx: &mut CommandContext<'_>, key: &Key| resolve(cx, key, &outcomes);
    let keys = Key::lockable(&target, &request.keys);
    let ranges = request.ranges.iter().filter_map(|it| key::range(&it.start_key, &it.end_key));
    let mut selection = Selection::Ranges(ranges.collect());
    match (request.keys.is_empty(), request.ranges.is_empty()) {
        (true, true) => {
            let is_known = move |lock: &Lock| known.contains_key(&lock.start_ts);
            storage.execute_on_locks(target, is_known, per_key).await?;
            selection = Selection::Ranges(vec![KeyRange::all()]);
        }
        (true, false) => drop(storage.view(target).await?),
        (false, has_no_ranges) => {
            storage.execute_in_parts(target, &keys, &Arc::new(per_key)).await?;
            if has_no_ranges {
                selection = Selection::Keys(&keys);
            }
        }
    }
    let ending = move |lock: &Lock| {
        Some(of_ranges.get(&lock.start_ts)?.map_or(Ending::Release, Ending::Commit))
    };
    storage.end_range_locks(target, selection, ending).await?;
    Ok(ResolveLockResponse::default())
}

fn resolve(
    cx: &mut CommandContext<'_>,
    key: &Key,
    outcomes: &Outcomes,
) -> Result<(), StorageError> {
    let Some(lock) = cx.reader.lock(key)? else { return Ok(()) };
    if lock.shared.is_none() {
        return resolve_holder(cx, key, lock, outcomes);
    }
    let mut ended = lock.holders().filter(|holder| outcomes.contains_key(&holder.start_ts));
    ended.try_for_each(|holder| resolve_holder(cx, key, holder.clone(), outcomes))
}

fn resolve_holder(
    cx: &mut CommandContext<'_>,
    key: &Key,
    lock: Lock,
    outcomes: &Outcomes,
) -> Result<(), StorageError> {
    let start_ts = lock.start_ts;
    match outcomes.get(&start_ts) {
        // The primary may have committed below this lock's `min_commit_ts`. Commit anyway, because
        // refusing would keep the lock forever.
        Some(Some(commit_ts)) if lock.primary != key.plain => {
            let commit_ts = lock.min_commit_ts.max(*commit_ts);
            commit_key(cx, key, Some(lock), start_ts, commit_ts)
        }
        Some(Some(commit_ts)) => commit_key(cx, key, Some(lock), start_ts, *commit_ts),
        Some(None) if lock.is_pessimistic() => roll_back(cx, key, start_ts, false).map(drop),
        Some(None) => must_roll_back(cx, key, start_ts),
        None => Ok(()),
    }
}
