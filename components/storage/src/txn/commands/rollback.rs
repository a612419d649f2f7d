//! `KvBatchRollback`, and `KvCleanup`, its older form for one key whose lock may still be alive.
//!
//! | the key has | response | effect |
//! |---|---|---|
//! | this transaction's commit | `abort`; cleanup: its timestamp | none |
//! | this transaction's lock, which is alive at cleanup's `current_ts` | `locked` | none |
//! | its lock of an async commit, at a cleanup | as after that commit was resolved | the store resolves it on all keys, because it may have been acknowledged |
//! | its prewritten lock, and the request lacks the primary | `abort` if that is committed | the primary is rolled back first |
//! | this transaction's lock | success | a rollback takes its place, and its value is removed |
//! | nothing of it | success | a rollback, which makes a late prewrite fail |

use std::sync::Arc;

use bytes::Bytes;
use esker_model::Timestamp;
use esker_raftstore::RequestError;
use esker_raftstore::config::RETRY_TIMEOUT;
use esker_rpc::proto::kvrpcpb::*;
use tokio::time::timeout;

use super::move_to_front;
use crate::target::Target;
use crate::txn::key::Key;
use crate::txn::key_error::{aborted, locked};
use crate::txn::reader::Outcome;
use crate::txn::scheduler::{CommandContext, Needs};
use crate::{Storage, StorageError};

pub(crate) async fn batch_rollback(
    storage: &Storage,
    request: BatchRollbackRequest,
) -> Result<BatchRollbackResponse, StorageError> {
    let target = storage.target(request.context.as_ref())?;
    let start_ts = storage.checked_for_rollback(target.region, request.start_version).await?;
    let mut keys = Key::lockable(&target, &request.keys);
    if let Some(primary) = storage.primary_of(target, start_ts, &keys).await?
        && !move_to_front(&mut keys, &primary)
        && let Some(commit_ts) = roll_back_primary(storage, target, start_ts, primary).await?
    {
        return Err(committed_error(start_ts, &keys[0], commit_ts));
    }
    let roll_back = move |cx: &mut CommandContext<'_>, key: &Key| must_roll_back(cx, key, start_ts);
    storage.execute_in_parts(target, &keys, &Arc::new(roll_back)).await?;
    Ok(BatchRollbackResponse::default())
}

/// Ensures that a transaction can no longer commit its primary. If it already has, returns the
/// commit timestamp.
///
/// A client that rolls back after a commit with an unknown outcome sends its requests to all
/// regions at once. Without this check, it could undo the secondaries of a transaction whose
/// primary is committed, or is about to be.
async fn roll_back_primary(
    storage: &Storage,
    target: Target,
    start_ts: Timestamp,
    primary_key: Bytes,
) -> Result<Option<Timestamp>, StorageError> {
    let request = CheckTxnStatusRequest {
        primary_key,
        lock_ts: start_ts.0,
        current_ts: Timestamp::MAX.0,
        force_sync_commit: true,
        ..Default::default()
    };
    let status = timeout(RETRY_TIMEOUT, storage.shared.cluster.check_txn_status(request)).await;
    match status {
        // A primary that was never locked cannot commit in two phases, and the rollback here makes
        // an async commit fail.
        Ok(Ok(status))
            if status.error.as_ref().is_none_or(|error| error.txn_not_found.is_some()) =>
        {
            Ok((status.commit_version != 0).then_some(Timestamp(status.commit_version)))
        }
        _ => Err(RequestError::Undetermined(target.region).into()),
    }
}

fn committed_error(start_ts: Timestamp, key: &Key, commit_ts: Timestamp) -> StorageError {
    aborted(start_ts, key, &format!("is committed at {}", commit_ts.0)).into()
}

pub(crate) async fn cleanup(
    storage: &Storage,
    request: CleanupRequest,
) -> Result<CleanupResponse, StorageError> {
    let target = storage.target(request.context.as_ref())?;
    let start_ts = storage.checked_for_rollback(target.region, request.start_version).await?;
    let now = storage.checked_bound(target.region, request.current_ts).await?;
    let key = Key::new(&target, &request.key)?;
    let clean = || {
        storage.execute(target, [key.clone()], Needs::default(), move |mut cx| {
            let key = &cx.keys[0];
            match cx.reader.own_lock(key, start_ts)? {
                Some(lock) if now != Timestamp::ZERO && !lock.has_expired(now) => {
                    Err(locked(&key.plain, &lock).into())
                }
                Some(lock) if lock.is_async => Ok(Err(lock.brief_info(&key.plain))),
                _ => roll_back(&mut cx, key, start_ts, true).map(Ok),
            }
        })
    };
    let mut cleaned = clean().await?;
    if let Err(lock) = cleaned {
        storage.end_async_commit(target, lock).await?;
        cleaned = clean().await?;
    }
    let cleaned =
        cleaned.map_err(|lock| KeyError { locked: Some(Box::new(lock)), ..KeyError::default() })?;
    let commit_version = cleaned.map_or(0, |commit_ts| commit_ts.0);
    Ok(CleanupResponse { commit_version, ..Default::default() })
}

/// Rolls a key back. It is an error if the key is committed.
pub(super) fn must_roll_back(
    cx: &mut CommandContext<'_>,
    key: &Key,
    start_ts: Timestamp,
) -> Result<(), StorageError> {
    match roll_back(cx, key, start_ts, false)? {
        Some(commit_ts) => Err(committed_error(start_ts, key, commit_ts)),
        None => Ok(()),
    }
}

/// Rolls a key back. If it is committed, returns the commit timestamp instead. `decides` says
/// whether the caller will conclude from the rollback that the whole transaction has failed.
pub(super) fn roll_back(
    cx: &mut CommandContext<'_>,
    key: &Key,
    start_ts: Timestamp,
    decides: bool,
) -> Result<Option<Timestamp>, StorageError> {
    let lock = cx.reader.own_lock(key, start_ts)?;
    // Check for a commit even if there is a lock: rolling the lock back would delete the committed
    // version's value (tikv#19891).
    if let Outcome::Committed(commit_ts) = cx.reader.outcome(key, start_ts)? {
        if lock.is_some_and(|lock| lock.is_pessimistic()) {
            cx.changes.unlock(key);
        }
        return Ok(Some(commit_ts));
    }
    match lock {
        Some(lock) => cx.changes.roll_back((cx.reader, cx.shared), key, &lock, decides)?,
        None => cx.changes.write_rollback((cx.reader, cx.shared), key, start_ts, decides)?,
    }
    Ok(None)
}
