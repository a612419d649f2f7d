//! The check of one key of a prewrite: its lock, its conflicts and its constraints.

use esker_model::{Timestamp, anchor};
use esker_rpc::proto::kvrpcpb::write_conflict::Reason;
use esker_rpc::proto::kvrpcpb::{Assertion, AssertionFailed, AssertionLevel, KeyError};

use super::{Change, Check, Found, Prewrite};
use crate::StorageError;
use crate::txn::key::Key;
use crate::txn::key_error::{Loser, aborted, already_exists, locked, rolled_back, too_old};
use crate::txn::key_mode;
use crate::txn::reader::Versions;
use crate::txn::record::{Lock, LockKind};
use crate::txn::scheduler::CommandContext;
use crate::txn::straddling::check_fence;

impl Prewrite {
    pub(super) fn check(
        &self,
        cx: &CommandContext<'_>,
        key: &Key,
        change: &Change,
    ) -> Result<Found, StorageError> {
        let start_ts = self.lock.start_ts;
        let is_pessimistic = self.lock.for_update_ts != Timestamp::ZERO;
        let own = match self.lock_of(cx, key, change)? {
            Some(lock) if lock.start_ts == start_ts && !lock.is_pessimistic() => {
                return Ok(Found::Prewritten(lock));
            }
            Some(lock) if lock.start_ts == start_ts && is_pessimistic => Some(lock),
            Some(lock) if lock.start_ts == start_ts => {
                return Err(
                    aborted(start_ts, key, "is optimistic, and has a pessimistic lock").into()
                );
            }
            // Fail even if the key is unchanged. Whoever removed the lock, or found it missing, may
            // have concluded that the transaction is rolled back, and rolled back its other keys
            // (tikv#7980).
            _ if change.check == Check::Locked => {
                return Err(self.lost_lock(key));
            }
            Some(lock) => {
                // A pessimistic transaction must not wait here, because deadlock detection would
                // not see the wait.
                let ttl_ms = if is_pessimistic { 0 } else { lock.ttl_ms };
                return Err(locked(&key.plain, &Lock { ttl_ms, ..lock }).into());
            }
            None => None,
        };
        // Garbage collection may have removed the transaction's rollback, or a conflicting version.
        if start_ts <= cx.safe_point {
            return Err(too_old(start_ts, cx.safe_point).into());
        }
        match change.kind {
            _ if !cx.may_have_raw_values => {}
            Some(LockKind::Put) => key_mode::check_not_raw(cx.reader, key, cx.now_s)?,
            Some(LockKind::Delete) => key_mode::check_delete(cx.reader, key, start_ts, cx.now_s)?,
            _ => {}
        }
        // The lock was lost, and a stale request has taken it again.
        if own.as_ref().zip(change.locked_at).is_some_and(|(own, at)| own.for_update_ts != at) {
            return Err(self.lost_lock(key));
        }
        // A lock left over from another statement has checked nothing for this statement
        // (tidb#40114).
        let is_safe = own.is_some() && change.check == Check::Locked;
        let is_asserted = change.assertion != Assertion::None
            && (self.assertions == AssertionLevel::Strict
                || self.assertions == AssertionLevel::Fast && !is_safe);
        let may_conflict = !is_safe && cx.recent.may_have(cx.reader, key, start_ts);
        if may_conflict {
            check_fence(cx.reader, key, start_ts)?;
        }
        if !may_conflict && !change.must_be_new && !is_asserted {
            return Ok(Found::Ready(own));
        }
        // An anchor has no value that a deletion of its range could change.
        let is_anchor = change.kind == Some(LockKind::Lock) && anchor::is_of(&key.plain, start_ts);
        let reader = if is_anchor { cx.reader.without_fragments() } else { cx.reader };
        let mut versions = reader.versions(key, Timestamp::MAX);
        if may_conflict {
            self.check_conflicts(cx, key, change.check, &mut versions)?;
        }
        if change.must_be_new {
            // This check is a read, which a later commit at an earlier timestamp would invalidate.
            cx.shared.lock_table.raise_key(start_ts, key);
            if versions.next_put(start_ts.max(self.lock.for_update_ts))?.is_some() {
                return Err(already_exists(key).into());
            }
        }
        if is_asserted {
            self.check_assertion(key, change.assertion, &mut versions)?;
        }
        Ok(Found::Ready(own))
    }

    fn check_conflicts(
        &self,
        cx: &CommandContext<'_>,
        key: &Key,
        check: Check,
        versions: &mut Versions<'_>,
    ) -> Result<(), StorageError> {
        let Lock { start_ts, ref primary, for_update_ts, .. } = self.lock;
        let loser = Loser { start_ts, primary };
        let Some(newest) = versions.here()?.filter(|newest| newest.ts >= start_ts) else {
            return Ok(());
        };
        let is_rolled_back = cx.reader.is_rolled_back(key, start_ts)?;
        match check {
            Check::Locked => Ok(()),
            _ if is_rolled_back => {
                Err(loser.conflict(&key.plain, (start_ts, start_ts), Reason::SelfRolledBack).into())
            }
            Check::SinceStart(reason) if newest.ts > start_ts => {
                Err(loser.conflict(&key.plain, newest.span(), reason).into())
            }
            Check::SinceStart(_) | Check::Commutes => Ok(()),
            // Check in every attempt. Otherwise an attempt after the commit would commit again
            // (tikv#11187).
            Check::Skipped => match versions.next_commit()? {
                Some(commit) if commit.ts > for_update_ts => Err(self.lost_lock(key)),
                _ => Ok(()),
            },
        }
    }

    fn check_assertion(
        &self,
        key: &Key,
        assertion: Assertion,
        versions: &mut Versions<'_>,
    ) -> Result<(), StorageError> {
        let last = versions.next_change()?;
        let now = self.lock.start_ts.max(self.lock.for_update_ts);
        if last.is_some_and(|last| last.write.has_value_at(now)) == (assertion == Assertion::Exist)
        {
            return Ok(());
        }
        let (start_ts, commit_ts) = last.map(|last| last.span()).unwrap_or_default();
        let failed = AssertionFailed {
            start_ts: self.lock.start_ts.0,
            key: key.plain.clone(),
            assertion: assertion.into(),
            existing_start_ts: start_ts.0,
            existing_commit_ts: commit_ts.0,
        };
        Err(KeyError { assertion_failed: Some(failed), ..KeyError::default() }.into())
    }

    fn lost_lock(&self, key: &Key) -> StorageError {
        // TiKV's clients recognise this error by its first word.
        let lost = rolled_back(self.lock.start_ts, key, "has lost its pessimistic lock");
        KeyError { abort: format!("PessimisticLockNotFound: {}", lost.abort), ..lost }.into()
    }
}
