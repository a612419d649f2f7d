//! `KvCommit`: the second phase, which turns locks into versions.
//!
//! | the key has | response | effect |
//! |---|---|---|
//! | this transaction's prewritten lock | success | a version takes its place |
//! | its operands in a shared lock | success | they become a version once no undecided ones can precede them |
//! | its prewritten lock with a `min_commit_ts` above the commit | `commit_ts_expired` | none: a reader has passed the lock |
//! | this transaction's pessimistic lock | success | the lock is removed, without a version (tikv#14557) |
//! | this transaction's commit | success | none |
//! | its rollback, or nothing of it | `txn_lock_not_found` | none |
//!
//! Keys that do not fit into one log entry are committed in parts, the primary first. The request succeeds once the
//! primary is committed.

use std::sync::Arc;

use esker_model::{RegionId, Timestamp};
use esker_rpc::proto::kvrpcpb::*;

use super::{move_to_front, parts};
use crate::txn::key::Key;
use crate::txn::key_error::{abort, aborted};
use crate::txn::reader::Outcome;
use crate::txn::record::Lock;
use crate::txn::scheduler::CommandContext;
use crate::{Storage, StorageError};

pub(crate) async fn commit(
    storage: &Storage,
    request: &CommitRequest,
) -> Result<CommitResponse, StorageError> {
    let target = storage.target(request.context.as_ref())?;
    let start_ts = Timestamp(request.start_version);
    let commit_ts = checked(storage, target.region, start_ts, request.commit_version).await?;
    let mut keys = Key::sorted(&target, &request.keys)?;
    let commit = Arc::new(move |cx: &mut CommandContext<'_>, key: &Key| {
        let own = cx.reader.own_lock(key, start_ts)?;
        commit_key(cx, key, own, start_ts, commit_ts)
    });
    let first_part = |keys: &[Key]| parts(keys).next().map_or(0, <[Key]>::len);
    let mut has_primary = false;
    if first_part(&keys) < keys.len()
        && let Some(primary) = Box::pin(storage.primary_of(target, start_ts, &keys)).await?
    {
        has_primary = move_to_front(&mut keys, &primary);
    } else {
        // Shared locks may make even these keys too large for one log entry.
        move_to_front(&mut keys, &request.primary_key);
    }
    let (first, remaining) = keys.split_at(first_part(&keys));
    storage.execute_in_parts(target, first, &commit).await?;
    let finished = storage.execute_in_parts(target, remaining, &commit).await;
    // Once the primary is committed, so is the transaction, and an error would tell the client
    // otherwise. Whoever meets a remaining lock commits it.
    if !has_primary {
        finished?;
    }
    Ok(CommitResponse { commit_version: commit_ts.0, ..Default::default() })
}

/// Validates the commit timestamp of a request.
pub(super) async fn checked(
    storage: &Storage,
    region: RegionId,
    start_ts: Timestamp,
    commit_ts: u64,
) -> Result<Timestamp, StorageError> {
    if start_ts == Timestamp::ZERO || commit_ts <= start_ts.0 {
        let why = format!("a transaction cannot start at {} and commit at {commit_ts}", start_ts.0);
        return Err(abort(why).into());
    }
    storage.checked(region, commit_ts).await
}

/// Commits a key on which the transaction has the lock `own`.
pub(super) fn commit_key(
    cx: &mut CommandContext<'_>,
    key: &Key,
    own: Option<Lock>,
    start_ts: Timestamp,
    commit_ts: Timestamp,
) -> Result<(), StorageError> {
    match own {
        // Write no version: the lock had no conflict check, so a version might overwrite another
        // transaction's.
        Some(lock) if lock.is_pessimistic() => {}
        Some(lock) if commit_ts < lock.min_commit_ts => {
            let expired = CommitTsExpired {
                start_ts: start_ts.0,
                attempted_commit_ts: commit_ts.0,
                key: key.plain.clone(),
                min_commit_ts: lock.min_commit_ts.0,
            };
            return Err(KeyError { commit_ts_expired: Some(expired), ..KeyError::default() }.into());
        }
        Some(lock) if !lock.operands.is_empty() => {
            return cx.changes.commit((cx.reader, cx.recent), key, &lock, commit_ts);
        }
        Some(lock) => cx.changes.commit((cx.reader, cx.recent), key, &lock, commit_ts)?,
        None => {
            return match cx.reader.outcome(key, start_ts)? {
                Outcome::Committed(_) => Ok(()),
                Outcome::RolledBack | Outcome::Open => Err(KeyError {
                    retryable: format!(
                        "TxnLockNotFound: {}",
                        aborted(start_ts, key, "has no lock").abort
                    ),
                    txn_lock_not_found: Some(TxnLockNotFound { key: key.plain.clone() }),
                    ..KeyError::default()
                }
                .into()),
            };
        }
    }
    cx.changes.unlock(key);
    Ok(())
}
