//! `KvPrewrite`: the first phase of a commit. It locks keys and stores their values, all or none.
//!
//! | the key has | optimistic, or constraint check | pessimistic check | no check |
//! |---|---|---|---|
//! | this transaction's prewritten lock | success, as it was then | the same | the same |
//! | another transaction's lock | `locked` | `abort`: this transaction's lock is lost | `locked` |
//! | no lock | as below | `abort`, likewise | as below |
//! | this transaction's pessimistic lock | as below; optimistic: `abort` | success | as below |
//! | this transaction's rollback | `conflict` | `abort` | `conflict` |
//! | a record after `start_ts` | `conflict` | `abort` | `abort` if it is a commit after `for_update_ts` |
//! | a value, and must have none | `already_exist` | the same | the same |
//! | this transaction's commit | success with its timestamp, and nothing is written | the same | the same |
//!
//! `CheckNotExists` leaves no lock, unless the commit depends on one there: see [`Prewrite::locks_checked_key`].
//!
//! With `use_async_commit`, the locks get a `min_commit_ts` above every read so far. With
//! `try_one_pc`, the keys are committed at that timestamp at once. If it is above `max_commit_ts`,
//! they get ordinary locks instead. A response with such a timestamp waits until placement has
//! reached it: see `clock`.

use std::collections::HashSet;

use bytes::Bytes;
use esker_model::Timestamp;
use esker_rpc::admission::responses::ResponsePermit;
use esker_rpc::proto::kvrpcpb::prewrite_request::PessimisticAction;
use esker_rpc::proto::kvrpcpb::write_conflict::Reason;
use esker_rpc::proto::kvrpcpb::*;
use esker_rpc::service::Caller;
use tokio::sync::oneshot;

use crate::reads::reserve_now;
use crate::target::Target;
use crate::txn::key::Key;
use crate::txn::key_error::{Loser, abort, aborted, already_exists, lock_bytes, locked, too_old};
use crate::txn::key_mode;
use crate::txn::reader::{Outcome, Versions};
use crate::txn::record::{Lock, LockKind, MAX_SHORT_VALUE_BYTES, WriteKind};
use crate::txn::scheduler::{CommandContext, Needs};
use crate::txn::straddling::check_fence;
use crate::{Storage, StorageError};

/// The maximum number of other transactions' locks in one response. While the response quota is
/// exhausted, a response has only one.
const MAX_REPORTED_LOCKS: usize = 256;

/// With this many computed commits in flight, the commit wait runs after the write and not beside
/// it. One timestamp then serves many commits, and most writes find that it has already arrived.
const MIN_BUSY_WRITERS: usize = 8;

/// The mutation of one key.
struct Change {
    /// `None` for a key that is only checked.
    kind: Option<LockKind>,
    value: Bytes,
    must_be_new: bool,
    assertion: Assertion,
    check: Check,
    /// The expected `for_update_ts` of the key's pessimistic lock.
    locked_at: Option<Timestamp>,
}

/// What protects a key against other transactions' writes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Check {
    /// Nothing yet, so the key conflicts with every write after the transaction's start.
    SinceStart(Reason),
    /// The key's own pessimistic lock.
    Locked,
    /// The pessimistic lock of another key.
    Skipped,
}

struct Prewrite {
    /// One for each key.
    changes: Vec<Change>,
    /// The fields that all of the request's locks share.
    lock: Lock,
    secondaries: Vec<Bytes>,
    is_async: bool,
    tries_one_phase: bool,
    max_commit_ts: Timestamp,
    assertions: AssertionLevel,
}

/// The result of checking one key.
enum Found {
    /// The key can be prewritten, replacing its pessimistic lock if it has one.
    Ready(Option<Lock>),
    /// An earlier attempt has prewritten the key.
    Prewritten(Lock),
}

pub(crate) async fn prewrite(
    storage: &Storage,
    request: PrewriteRequest,
    caller: Caller,
) -> Result<(PrewriteResponse, ResponsePermit), StorageError> {
    let mut response = prewrite_and_wait(storage, request).await?;
    if response.errors.len() <= 1 {
        return Ok((response, ResponsePermit::default()));
    }
    let locks = response.errors.iter().filter_map(|error| error.locked.as_deref());
    let bytes = locks.map(lock_bytes).sum();
    let mut reservation = storage.reserve_response(caller.connection);
    // Without quota, report only the first lock. The client meets the others after resolving it.
    if reserve_now(&mut reservation, bytes).is_err() {
        response.errors.truncate(1);
    }
    Ok((response, reservation.finish(bytes)))
}

async fn prewrite_and_wait(
    storage: &Storage,
    request: PrewriteRequest,
) -> Result<PrewriteResponse, StorageError> {
    let target = storage.target(request.context.as_ref())?;
    storage.checked(target.region, request.start_version).await?;
    storage
        .checked(
            target.region,
            request.start_version.max(request.for_update_ts).max(request.min_commit_ts),
        )
        .await?;
    let (keys, prewrite) = Prewrite::of(&target, request)?;
    let values = prewrite.changes.iter().map(|change| change.value.len());
    let needs = Needs {
        bytes: values.chain(prewrite.secondaries.iter().map(Bytes::len)).sum::<usize>()
            + keys.len() * prewrite.lock.primary.len(),
        safe_point: true,
        max_ts: prewrite.is_async || prewrite.tries_one_phase,
        space: prewrite.changes.iter().any(|change| change.kind == Some(LockKind::Put)),
        ..Needs::default()
    };
    let computed_ts = |response: &PrewriteResponse| {
        Timestamp(response.min_commit_ts.max(response.one_pc_commit_ts))
    };
    if storage.txn().lock_table.writers() >= MIN_BUSY_WRITERS {
        let response = storage.execute(target, keys, needs, move |cx| prewrite.decide(cx)).await?;
        if computed_ts(&response).previous() > storage.txn().clock.issued() {
            Box::pin(storage.commit_wait(target.region, computed_ts(&response))).await?;
        }
        return Ok(response);
    }
    // The commit wait overlaps with the write, and holds no latch.
    let (computed, commit_ts) = oneshot::channel();
    let write = storage.execute(target, keys, needs, move |cx| {
        let response = prewrite.decide(cx)?;
        let _ = computed.send(computed_ts(&response));
        Ok(response)
    });
    let wait = async {
        match commit_ts.await {
            Ok(Timestamp::ZERO) | Err(_) => Ok(()),
            Ok(commit_ts) => Box::pin(storage.commit_wait(target.region, commit_ts)).await,
        }
    };
    tokio::try_join!(biased; write, wait).map(|(response, ())| response)
}

fn refused(why: &str) -> StorageError {
    abort(format!("the prewrite is refused: {why}")).into()
}

impl Change {
    fn of(mutation: Mutation, check: Check) -> Result<Change, StorageError> {
        let (kind, must_be_new) = match Op::try_from(mutation.op) {
            Ok(Op::Put) => (Some(LockKind::Put), false),
            Ok(Op::Insert) => (Some(LockKind::Put), true),
            Ok(Op::Del) => (Some(LockKind::Delete), false),
            Ok(Op::Lock) => (Some(LockKind::Lock), false),
            Ok(Op::CheckNotExists) => (None, true),
            _ => return Err(refused(&format!("operation {} cannot be prewritten", mutation.op))),
        };
        let assertion = mutation.assertion();
        let value = match kind {
            // Copy the value: a slice would keep the whole incoming message in memory.
            Some(LockKind::Put) => Bytes::copy_from_slice(&mutation.value),
            _ => Bytes::new(),
        };
        Ok(Change { kind, value, must_be_new, assertion, check, locked_at: None })
    }
}

impl Prewrite {
    fn of(target: &Target, request: PrewriteRequest) -> Result<(Vec<Key>, Prewrite), StorageError> {
        let keys = request.mutations.iter().map(|mutation| Key::new(target, &mutation.key));
        let keys = keys.collect::<Result<Vec<_>, _>>()?;
        let mut sorted: Vec<&Bytes> = keys.iter().map(|key| &key.plain).collect();
        sorted.sort_unstable();
        if sorted.windows(2).any(|pair| pair[0] == pair[1]) {
            return Err(refused("it has a key twice"));
        }
        // Only a one-phase commit is known to contain all keys, and so the primary. Other requests
        // may lack it, even if they list the secondaries, as `tikv-client` does.
        let primary = Key::new(target, &request.primary_lock)?.plain;
        if request.try_one_pc && sorted.binary_search(&&primary).is_err() {
            return Err(refused("its primary is not among its keys"));
        }
        // Every secondary must be a valid key, because whoever resolves the primary's lock has to
        // check it.
        request.secondaries.iter().try_for_each(|key| Key::check(target, key))?;
        let locks_checked_key = Prewrite::locks_checked_key(&request);
        let check = |at: usize| {
            let action = request
                .pessimistic_actions
                .get(at)
                .map(|action| PessimisticAction::try_from(*action));
            match action {
                _ if request.for_update_ts == 0 => Check::SinceStart(Reason::Optimistic),
                Some(Ok(PessimisticAction::DoPessimisticCheck)) => Check::Locked,
                Some(Ok(PessimisticAction::SkipPessimisticCheck)) | None => Check::Skipped,
                Some(_) => Check::SinceStart(Reason::LazyUniquenessCheck),
            }
        };
        let assertions = request.assertion_level();
        let changes = request.mutations.into_iter().enumerate();
        let changes = changes.map(|(at, mutation)| Change::of(mutation, check(at)));
        let mut changes = changes.collect::<Result<Vec<_>, _>>()?;
        for (key, change) in keys.iter().zip(&mut changes) {
            if change.kind.is_none() && locks_checked_key(&key.plain) {
                change.kind = Some(LockKind::Lock);
            }
        }
        for constraint in request.for_update_ts_constraints {
            let change = changes.get_mut(constraint.index as usize);
            let change =
                change.ok_or_else(|| refused("it has a constraint for a key that it lacks"))?;
            change.locked_at = Some(Timestamp(constraint.expected_for_update_ts));
        }
        let lock = Lock {
            for_update_ts: Timestamp(request.for_update_ts),
            txn_size: request.txn_size,
            min_commit_ts: Timestamp(request.min_commit_ts),
            ..Lock::new(LockKind::Put, primary, Timestamp(request.start_version), request.lock_ttl)
        };
        let prewrite = Prewrite {
            changes,
            lock,
            secondaries: request
                .secondaries
                .iter()
                .map(|key| Bytes::copy_from_slice(key))
                .collect(),
            is_async: request.use_async_commit,
            tries_one_phase: request.try_one_pc,
            max_commit_ts: Some(Timestamp(request.max_commit_ts))
                .filter(|ts| ts.0 != 0)
                .unwrap_or(Timestamp::MAX),
            assertions,
        };
        Ok((keys, prewrite))
    }

    /// Returns a predicate for the keys that get a lock even though they are only checked.
    ///
    /// A transaction whose primary or listed secondary has no lock is rolled back, even after it
    /// was acknowledged. `tikv-client` and its forks treat checked keys like all others
    /// (client-rust#315). client-go neither lists nor commits them, so a lock there would stay
    /// until it expires.
    fn locks_checked_key(request: &PrewriteRequest) -> impl Fn(&Bytes) -> bool + use<> {
        let is_check = |mutation: &Mutation| mutation.op == i32::from(Op::CheckNotExists);
        // client-go always sets `min_commit_ts`, and `tikv-client` never does.
        let has_min_commit_ts = request.min_commit_ts != 0;
        // After a region error, `tikv-client` drops the list of secondaries from a retried request
        // that lacks the primary.
        let locks_all = !has_min_commit_ts && request.txn_size == u64::MAX;
        let mut needed = HashSet::new();
        if request.mutations.iter().any(is_check) {
            needed.extend(request.secondaries.iter().cloned());
            // client-go has a checked primary only in a transaction that writes nothing.
            if !(has_min_commit_ts && needed.is_empty() && request.mutations.iter().all(is_check)) {
                needed.insert(request.primary_lock.clone());
            }
        }
        move |key| locks_all || needed.contains(key)
    }

    fn decide(self, cx: CommandContext<'_>) -> Result<PrewriteResponse, StorageError> {
        assert_eq!(cx.keys.len(), self.changes.len(), "one change for each key");
        let (mut found, mut errors, mut failed_assertion) = (Vec::new(), Vec::new(), None);
        for (key, change) in cx.keys.iter().zip(&self.changes) {
            let error = match self.check(&cx, key, change) {
                Ok(state) => {
                    found.push(state);
                    continue;
                }
                Err(StorageError::Key(error)) => *error,
                Err(error) => return Err(error),
            };
            // A key that is only checked gets no record of the transaction, so look at all keys
            // instead.
            let evidence = if change.kind.is_some() { std::slice::from_ref(key) } else { cx.keys };
            if let Some(response) = self.as_committed(&cx, evidence)? {
                return Ok(response);
            }
            if error.assertion_failed.is_some() {
                // Keep checking: a conflict on another key may be the cause of this failure.
                failed_assertion.get_or_insert(error);
            } else if error.locked.is_none() {
                return Err(error.into());
            } else if errors.len() < MAX_REPORTED_LOCKS {
                errors.push(error);
            }
        }
        match failed_assertion {
            _ if !errors.is_empty() => Ok(PrewriteResponse { errors, ..Default::default() }),
            Some(error) => Err(error.into()),
            None => self.write(cx, found),
        }
    }

    /// The response to an attempt that arrives after the commit, which another client may have
    /// completed. An error would tell the client that its transaction has failed (tikv#10600,
    /// tikv#12369).
    fn as_committed(
        &self,
        cx: &CommandContext<'_>,
        keys: &[Key],
    ) -> Result<Option<PrewriteResponse>, StorageError> {
        for key in keys {
            if let Outcome::Committed(commit_ts) = cx.reader.outcome(key, self.lock.start_ts)? {
                let one_pc_commit_ts = if self.tries_one_phase { commit_ts.0 } else { 0 };
                return Ok(Some(PrewriteResponse {
                    min_commit_ts: commit_ts.0,
                    one_pc_commit_ts,
                    ..Default::default()
                }));
            }
        }
        Ok(None)
    }

    fn check(
        &self,
        cx: &CommandContext<'_>,
        key: &Key,
        change: &Change,
    ) -> Result<Found, StorageError> {
        let start_ts = self.lock.start_ts;
        let is_pessimistic = self.lock.for_update_ts != Timestamp::ZERO;
        let own = match cx.reader.lock(key)? {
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
        let mut versions = cx.reader.versions(key, Timestamp::MAX);
        if may_conflict {
            self.check_conflicts(cx, key, change.check, &mut versions)?;
        }
        if change.must_be_new {
            // This check is a read, which a later commit at an earlier timestamp would invalidate.
            cx.shared.lock_table.raise(start_ts);
            if versions.next_put()?.is_some() {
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
            Check::SinceStart(_) => Ok(()),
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
        if last.is_some_and(|last| last.write.kind == WriteKind::Put)
            == (assertion == Assertion::Exist)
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
        // Clients recognise this error by its first word.
        let lost = aborted(self.lock.start_ts, key, "has lost its pessimistic lock");
        abort(format!("PessimisticLockNotFound: {}", lost.abort)).into()
    }

    /// The timestamp at which the keys can commit without asking the oracle, or `None` if they must
    /// get ordinary locks.
    fn compute_commit_ts(&self, cx: &mut CommandContext<'_>, found: &[Found]) -> Option<Timestamp> {
        let (mut least, mut stored, mut keys) =
            (self.lock.min_commit_ts, Timestamp::ZERO, Vec::new());
        least = least.max(self.lock.start_ts.max(self.lock.for_update_ts).next());
        for (key, found) in cx.keys.iter().zip(found) {
            match found {
                // An earlier attempt fell back to two phases, and other clients may have seen that
                // (tikv#9884).
                Found::Prewritten(lock) if !lock.is_async => {
                    return None;
                }
                Found::Prewritten(lock) => stored = stored.max(lock.min_commit_ts),
                Found::Ready(own) => {
                    if let Some(own) = own {
                        least = least.max(own.min_commit_ts).max(own.for_update_ts.next());
                    }
                    keys.push(key.clone());
                }
            }
        }
        // A resolver computes the commit timestamp from the locks alone, so the client must not be
        // told a different one. Keys that are only checked have no lock, and must not raise it.
        let mut ready =
            found.iter().zip(&self.changes).filter(|(found, _)| matches!(found, Found::Ready(_)));
        if !ready.any(|(_, change)| change.kind.is_some()) {
            return Some(if stored == Timestamp::ZERO {
                self.lock.start_ts.next()
            } else {
                stored
            });
        }
        let published =
            cx.shared.lock_table.publish(keys, Lock { min_commit_ts: least, ..self.lock.clone() });
        let commit_ts = published.min_commit_ts().max(stored);
        if commit_ts > self.max_commit_ts {
            return None;
        }
        cx.changes.published = Some(published);
        Some(commit_ts)
    }

    fn write(
        mut self,
        mut cx: CommandContext<'_>,
        found: Vec<Found>,
    ) -> Result<PrewriteResponse, StorageError> {
        let is_new = found.iter().all(|found| matches!(found, Found::Ready(_)));
        let is_one_phase = self.tries_one_phase && is_new;
        let computed = (is_one_phase || self.is_async)
            .then(|| self.compute_commit_ts(&mut cx, &found))
            .flatten();
        for ((key, change), found) in cx.keys.iter().zip(self.changes).zip(found) {
            let (Some(kind), Found::Ready(own)) = (change.kind, found) else { continue };
            let mut lock = Lock { kind, ..self.lock.clone() };
            if let Some(own) = &own {
                lock.ttl_ms = lock.ttl_ms.max(own.ttl_ms);
                lock.min_commit_ts = lock.min_commit_ts.max(own.min_commit_ts);
                lock.for_update_ts = lock.for_update_ts.max(own.for_update_ts);
            }
            match kind {
                LockKind::Put if change.value.len() > MAX_SHORT_VALUE_BYTES => {
                    cx.changes.put_long_value(key, lock.start_ts, change.value);
                }
                LockKind::Put => lock.short_value = Some(change.value),
                _ => {}
            }
            match computed {
                Some(commit_ts) if is_one_phase => {
                    cx.changes.commit((cx.reader, cx.recent), key, &lock, commit_ts)?;
                    if own.is_some() {
                        cx.changes.unlock(key);
                    }
                    continue;
                }
                Some(commit_ts) => {
                    (lock.is_async, lock.min_commit_ts) = (true, commit_ts);
                    if key.plain == lock.primary {
                        lock.secondaries = std::mem::take(&mut self.secondaries);
                    }
                }
                None => {}
            }
            debug_assert!(lock.short_value.as_ref().is_none_or(|value| {
                kind == LockKind::Put && value.len() <= MAX_SHORT_VALUE_BYTES
            }));
            debug_assert!(
                lock.secondaries.is_empty() || lock.is_async && key.plain == lock.primary
            );
            debug_assert!(!lock.is_async || lock.min_commit_ts > lock.start_ts);
            cx.changes.lock(key, lock);
        }
        let computed = computed.map_or(0, |ts| ts.0);
        Ok(if is_one_phase {
            PrewriteResponse { one_pc_commit_ts: computed, ..Default::default() }
        } else {
            PrewriteResponse { min_commit_ts: computed, ..Default::default() }
        })
    }
}
