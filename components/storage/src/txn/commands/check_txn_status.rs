//! `KvCheckTxnStatus`: reports a transaction's status from its primary key, and rolls back an
//! expired transaction.
//!
//! | the primary has | response | effect |
//! |---|---|---|
//! | a lock of it that names another primary | `primary_mismatch` | none (tidb#42937) |
//! | a pessimistic lock that names another primary, and the caller has met a prewritten one | as without a lock | the lock is removed |
//! | its lock of an async commit, unless `force_sync_commit` | alive, even if expired | none: the secondaries decide |
//! | its pessimistic lock with a conflict, and its commit or rollback | that outcome | the lock is removed |
//! | its expired pessimistic lock, and the caller has met a pessimistic one | `TTLExpirePessimisticRollback` | the lock is removed |
//! | its expired lock | `TTLExpireRollback` | a protected rollback |
//! | its pinned lock, which may commit at the caller's timestamp | alive | none |
//! | its lock with a `min_commit_ts` | alive, `MinCommitTSPushed` | it cannot commit at the caller's timestamp or before |
//! | its lock without one | alive | none |
//! | its commit, or its rollback | that outcome | the rollback is protected |
//! | nothing, without `rollback_if_not_exist` | `txn_not_found` | none |
//! | nothing, and the caller has met a pessimistic lock | `LockNotExistDoNothing` | none |
//! | nothing | `LockNotExistRollback` | a protected rollback |
//!
//! `tikv-client` 0.4 and its forks cannot resolve an async commit. Their readers never try. Their
//! cleanup commits a transaction that lacks a lock, and rolls back one with a single key. So for
//! these clients, the store first resolves an expired async commit itself.

use esker_model::Timestamp;
use esker_rpc::admission::responses::ResponsePermit;
use esker_rpc::proto::kvrpcpb::*;
use esker_rpc::service::{Caller, ScanQuirk};

use super::rollback::roll_back;
use crate::txn::key::Key;
use crate::txn::key_error::txn_not_found;
use crate::txn::reader::Outcome;
use crate::txn::record::Lock;
use crate::txn::scheduler::CommandContext;
use crate::{Storage, StorageError};

#[derive(Clone, Copy)]
struct Check {
    start_ts: Timestamp,
    caller: Timestamp,
    now: Timestamp,
    rolls_back_missing: bool,
    forces_two_phases: bool,
    met_pessimistic: bool,
    verifies_primary: bool,
}

pub(crate) async fn check_txn_status(
    storage: &Storage,
    request: CheckTxnStatusRequest,
    caller: Caller,
) -> Result<(CheckTxnStatusResponse, ResponsePermit), StorageError> {
    let target = storage.target(request.context.as_ref())?;
    let start_ts = if request.rollback_if_not_exist {
        storage.checked_for_rollback(target.region, request.lock_ts).await?
    } else {
        storage.checked(target.region, request.lock_ts).await?
    };
    let check = Check {
        start_ts,
        caller: storage.checked_bound(target.region, request.caller_start_ts).await?,
        now: storage.checked_bound(target.region, request.current_ts).await?,
        rolls_back_missing: request.rollback_if_not_exist,
        forces_two_phases: request.force_sync_commit,
        met_pessimistic: request.resolving_pessimistic_lock,
        verifies_primary: request.verify_is_primary,
    };
    let primary = Key::new(&target, &request.primary_key)?;
    for ts in [check.start_ts, check.caller, check.now] {
        storage.txn().lock_table.raise_key(ts, &primary);
    }
    let scans = caller.scans;
    let run_check = |is_first: bool| {
        storage.execute_listing_locks(
            target,
            [primary.clone()].into(),
            &caller,
            move |cx, listed| {
                let mut status = check.decide(cx)?;
                match status.lock_info.as_deref_mut() {
                    // This lock is not sent, and the store's resolver needs the quota to fetch the
                    // secondaries.
                    Some(lock) if is_first && check.is_left_to_store(lock, scans) => {
                        lock.secondaries = Vec::new();
                    }
                    Some(lock) => listed.add(lock)?,
                    None => {}
                }
                Ok(status)
            },
        )
    };
    let (status, permit) = run_check(true).await?;
    match status.lock_info {
        Some(lock) if check.is_left_to_store(&lock, scans) => {
            storage.end_async_commit(target, *lock).await?;
            run_check(false).await
        }
        _ => Ok((status, permit)),
    }
}

fn ended(action: Action) -> CheckTxnStatusResponse {
    CheckTxnStatusResponse { action: action.into(), ..Default::default() }
}

fn committed(commit_ts: Timestamp) -> CheckTxnStatusResponse {
    CheckTxnStatusResponse { commit_version: commit_ts.0, ..Default::default() }
}

fn alive(key: &Key, lock: &Lock, action: Action) -> CheckTxnStatusResponse {
    // Clients interpret a time to live of 0 as a rollback.
    let (lock_ttl, lock_info) = (lock.ttl_ms.max(1), Some(Box::new(lock.info(&key.plain))));
    CheckTxnStatusResponse { lock_ttl, lock_info, ..ended(action) }
}

impl Check {
    /// Whether this is the lock of an expired async commit, and the client may be unable to resolve
    /// it.
    fn is_left_to_store(&self, lock: &LockInfo, scans: ScanQuirk) -> bool {
        let is_version_0_4 = scans == ScanQuirk::StopsOrWraps;
        // SurrealDB's fork sends no distinctive headers. It checks a status only during cleanup,
        // with exactly these arguments.
        let may_be_fork = !self.verifies_primary
            && self.rolls_back_missing
            && (self.caller, self.now) == (Timestamp::ZERO, Timestamp::MAX);
        let has_expired = self.now == Timestamp::MAX
            || self.start_ts.physical().saturating_add(lock.lock_ttl) < self.now.physical();
        lock.use_async_commit && has_expired && (is_version_0_4 || may_be_fork)
    }

    fn decide(&self, cx: &mut CommandContext<'_>) -> Result<CheckTxnStatusResponse, StorageError> {
        let key = &cx.keys[0];
        let Some(lock) = cx.reader.own_lock(key, self.start_ts)? else {
            return self.without_lock(cx, key);
        };
        let is_other = self.verifies_primary && lock.primary != key.plain;
        if is_other && (!lock.is_pessimistic() || self.met_pessimistic) {
            let mismatch =
                PrimaryMismatch { lock_info: Some(Box::new(lock.brief_info(&key.plain))) };
            return Err(KeyError { primary_mismatch: Some(mismatch), ..KeyError::default() }.into());
        }
        if is_other || lock.with_conflict && cx.reader.outcome(key, self.start_ts)? != Outcome::Open
        {
            cx.changes.unlock(key);
            return self.without_lock(cx, key);
        }
        if lock.is_async && !self.forces_two_phases {
            return Ok(alive(key, &lock, Action::NoAction));
        }
        if !lock.has_expired(self.now) {
            return Ok(self.push(cx, key, lock));
        }
        // Only unlock the key, because the transaction may continue with another primary.
        if lock.is_pessimistic() && self.met_pessimistic {
            cx.changes.unlock(key);
            return Ok(ended(Action::TtlExpirePessimisticRollback));
        }
        metrics::counter!("esker_txn_expired_total").increment(1);
        Ok(roll_back(cx, key, self.start_ts, true)?
            .map_or_else(|| ended(Action::TtlExpireRollback), committed))
    }

    /// Lets the caller read past a live transaction's locks, if that transaction can be made to
    /// commit later.
    fn push(
        &self,
        cx: &mut CommandContext<'_>,
        key: &Key,
        mut lock: Lock,
    ) -> CheckTxnStatusResponse {
        // An async commit cannot be pushed: its timestamp follows from its locks, which others may
        // have seen.
        let can_be_pushed = lock.min_commit_ts != Timestamp::ZERO && !lock.is_async;
        if self.caller == Timestamp::MAX && !lock.is_async {
            return alive(key, &lock, Action::MinCommitTsPushed);
        }
        if !can_be_pushed || self.caller == Timestamp::ZERO {
            return alive(key, &lock, Action::NoAction);
        }
        if lock.min_commit_ts <= self.caller {
            if lock.is_pinned {
                return alive(key, &lock, Action::NoAction);
            }
            lock.min_commit_ts = self.caller.next().max(self.now);
            cx.changes.lock(key, lock.clone());
        }
        alive(key, &lock, Action::MinCommitTsPushed)
    }

    fn without_lock(
        &self,
        cx: &mut CommandContext<'_>,
        key: &Key,
    ) -> Result<CheckTxnStatusResponse, StorageError> {
        let action = match cx.reader.outcome(key, self.start_ts)? {
            Outcome::Committed(commit_ts) => return Ok(committed(commit_ts)),
            Outcome::RolledBack => Action::NoAction,
            Outcome::Open if !self.rolls_back_missing => {
                // Return the error inside a successful response, so that the removal of a lock is
                // still written.
                let error = Some(Box::new(txn_not_found(self.start_ts, key)));
                return Ok(CheckTxnStatusResponse { error, ..Default::default() });
            }
            Outcome::Open if self.met_pessimistic => {
                return Ok(ended(Action::LockNotExistDoNothing));
            }
            Outcome::Open => Action::LockNotExistRollback,
        };
        // The caller rolls the other keys back, so the primary must never be locked again (tikv#7364).
        cx.changes.write_rollback((cx.reader, cx.shared), key, self.start_ts, true)?;
        Ok(ended(action))
    }
}
