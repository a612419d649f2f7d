//! `KvPessimisticLock`: locks keys before their values are known, all or none. The locks go through
//! Raft like any write, so they survive leader and region changes, unless `volatile_locks` are on.
//!
//! | the key has | response |
//! |---|---|
//! | another transaction's lock | the request waits, and is then decided again; `locked` or `deadlock` if the wait fails |
//! | no lock, and an older transaction waits for it | the request waits behind that one |
//! | this transaction's pessimistic lock | success; its `for_update_ts` never goes back (tikv#19864) |
//! | this transaction's prewritten lock, or its rollback | `abort` |
//! | a commit after `for_update_ts` | `conflict`; in the mode `ForceLock` it is locked at that commit |
//! | the same, and this transaction's commit | `conflict` in either mode: the request is stale (tidb#43540) |
//! | a value, and must have none | `already_exist` |
//! | no value, with `lock_only_if_exists` | success without a lock |
//!
//! Other transactions' rollbacks are not conflicts. So a request that waited for a failed
//! transaction gets the lock.
//!
//! If the holder commits, the waiter gets a `conflict`. Its client should retry with a later
//! `for_update_ts`, and so keep its place in the queue. `tikv-client` fails the transaction
//! instead, and its next run is the youngest in the queue, so one client could monopolise the key.
//! For its `get_for_update`, the store therefore takes the later timestamp itself.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use esker_model::{Feature, Timestamp, anchor};
use esker_rpc::admission::responses::{ConnectionQuota, Reservation, ResponsePermit};
use esker_rpc::proto::kvrpcpb::write_conflict::Reason;
use esker_rpc::proto::kvrpcpb::*;
use esker_rpc::service::{Caller, ScanQuirk};
use tokio::time::Instant;

use crate::reads::reserve_now;
use crate::target::Target;
use crate::txn::key::Key;
use crate::txn::key_error::{Loser, abort, aborted, already_exists, locked, rolled_back, too_old};
use crate::txn::key_mode;
use crate::txn::lock_wait::{Waiter, Woken};
use crate::txn::ranges::{RangeWrites, lock_ranges};
use crate::txn::reader::Outcome;
use crate::txn::record::{Lock, LockKind};
use crate::txn::scheduler::{CommandContext, Needs};
use crate::txn::straddling::check_fence;
use crate::{Storage, StorageError};

/// The maximum and default wait of one request. Afterwards the client checks whether the holder is
/// alive, and retries.
const MAX_WAIT: Duration = Duration::from_secs(1);

#[derive(Clone)]
struct Locking {
    lock: Lock,
    /// The timestamp at which the keys are checked and read: `for_update_ts`, or a later one that
    /// the store has taken. The lock keeps the client's `for_update_ts`, by which the client
    /// releases it.
    read_ts: Timestamp,
    /// Whether the store takes a later timestamp after a conflict.
    retries_conflicts: bool,
    /// One flag for each key.
    must_be_new: Vec<bool>,
    returns_values: bool,
    returns_existence: bool,
    only_if_exists: bool,
    forces: bool,
    /// Whether the client never locks a key again that it believes it holds. `tikv-client` and its
    /// forks do, with a later timestamp, and after a lost lock that would lose an update.
    tolerates_loss: bool,
}

/// The result for one key.
#[derive(Default)]
struct Got {
    value: Option<Bytes>,
    /// The conflicting commit, if the key was locked in spite of one.
    conflict: Option<Timestamp>,
    expires_at: Option<Timestamp>,
}

/// The result of one attempt.
enum Attempt {
    Locked(Vec<Got>, ResponsePermit),
    Waits,
}

pub(crate) async fn pessimistic_lock(
    storage: &Storage,
    request: PessimisticLockRequest,
    caller: Caller,
) -> Result<(PessimisticLockResponse, ResponsePermit), StorageError> {
    let target = storage.target(request.context.as_ref())?;
    storage.checked(target.region, request.start_version).await?;
    storage.checked(target.region, request.for_update_ts.max(request.min_commit_ts)).await?;
    let (keys, locking) = Locking::of(&target, &request, &caller)?;
    let (locking, is_first) = (Arc::new(locking), request.is_first_lock);
    let max_wait = match u64::try_from(request.wait_timeout) {
        Ok(0) => MAX_WAIT,
        Ok(ms) => Duration::from_millis(ms).min(MAX_WAIT),
        Err(_) => Duration::ZERO,
    };
    let ranges = RangeWrites::of(storage, &target, &request.ranges)?;
    drop(request);
    let waiter = storage.txn().waits.waiter(
        locking.lock.start_ts,
        is_first,
        storage.store().clock().wall_ms(),
        caller.tenant,
    );
    if let Some(ranges) = ranges {
        storage.require(Feature::RangeMutations)?;
        let asked = (ranges, locking.lock.clone());
        Box::pin(lock_ranges(storage, target, asked, (waiter, max_wait))).await?;
        return Ok(Default::default());
    }
    match lock_or_wait(
        storage,
        target,
        keys.into(),
        &locking,
        (waiter, max_wait),
        caller.connection,
    )
    .await
    {
        Ok((got, permit)) => Ok((locking.response(got), permit)),
        // Clients in this mode expect a result for their key.
        Err(StorageError::Key(error)) if locking.forces => {
            let failed = PessimisticLockKeyResultType::LockResultFailed.into();
            let results = vec![PessimisticLockKeyResult { r#type: failed, ..Default::default() }];
            Ok((
                PessimisticLockResponse { errors: vec![*error], results, ..Default::default() },
                ResponsePermit::default(),
            ))
        }
        Err(error) => Err(error),
    }
}

async fn lock_or_wait(
    storage: &Storage,
    target: Target,
    keys: Arc<[Key]>,
    locking: &Arc<Locking>,
    (waiter, max_wait): (Arc<Waiter>, Duration),
    connection: Option<Arc<ConnectionQuota>>,
) -> Result<(Vec<Got>, ResponsePermit), StorageError> {
    let until = Instant::now() + max_wait;
    let bytes = keys.len() * locking.lock.primary.len();
    let volatile_locks = locking.tolerates_loss;
    let writer = Some(locking.lock.start_ts);
    let needs =
        Needs { bytes, safe_point: true, space: true, volatile_locks, writer, ..Needs::default() };
    let has_moved = || storage.has_moved(target);
    let mut locking = locking.clone();
    loop {
        let (asked, queued) = (locking.clone(), (Instant::now() < until).then(|| waiter.clone()));
        let reservation = storage.reserve_response(connection.clone());
        let attempt = storage.execute(target, keys.clone(), needs, move |cx| {
            asked.decide(cx, queued.as_deref(), reservation)
        });
        match attempt.await {
            Ok(Attempt::Locked(got, permit)) => return Ok((got, permit)),
            Ok(Attempt::Waits) => {}
            Err(StorageError::Key(error))
                if error.conflict.is_some() && locking.retries_conflicts =>
            {
                // Do not retry if the lock would have expired by now: this may be a late duplicate
                // of a request whose lock was removed.
                let now = storage.fresh_timestamp(target.region).await.ok();
                let is_on_time = |now: &Timestamp| !locking.lock.has_expired(*now);
                let Some(read_ts) = now.filter(is_on_time) else { return Err((*error).into()) };
                let retries_conflicts = Instant::now() < until;
                locking = Arc::new(Locking { read_ts, retries_conflicts, ..(*locking).clone() });
                continue;
            }
            Err(error) => return Err(error),
        }
        if let Woken::Deadlock(deadlock) = waiter.wait(until, has_moved).await {
            return Err(KeyError { deadlock: Some(*deadlock), ..KeyError::default() }.into());
        }
    }
}

impl Storage {
    /// Whether the leader or the region has changed. A request then stops waiting for a lock, and its
    /// next attempt redirects the client.
    pub(in crate::txn) fn has_moved(&self, target: Target) -> bool {
        let region = self.store().delegates().get(target.region);
        let is_here = region.is_some_and(|region| {
            region.leads() && region.descriptor().epoch.is_same_range(target.context.epoch)
        });
        !is_here || self.store().is_stopped()
    }
}

impl Locking {
    fn of(
        target: &Target,
        request: &PessimisticLockRequest,
        caller: &Caller,
    ) -> Result<(Vec<Key>, Locking), StorageError> {
        let forces = request.wake_up_mode() == PessimisticLockWakeUpMode::WakeUpModeForceLock;
        let is_other = |mutation: &Mutation| mutation.op != i32::from(Op::PessimisticLock);
        let faults = [
            (
                request.mutations.iter().any(is_other),
                "it has another operation than PessimisticLock, such as a shared lock",
            ),
            (
                request.for_update_ts < request.start_version,
                "its for_update_ts is before its start",
            ),
            (
                request.lock_only_if_exists && !request.return_values,
                "lock_only_if_exists needs return_values",
            ),
            (!request.ranges.is_empty() && !request.mutations.is_empty(), "it has keys and ranges"),
            (forces && request.mutations.len() != 1, "the mode ForceLock is for one key"),
        ];
        if let Some((_, why)) = faults.iter().find(|(is_fault, _)| *is_fault) {
            return Err(abort(format!("the pessimistic lock is refused: {why}")).into());
        }
        let keys = request.mutations.iter().map(|mutation| Key::new(target, &mutation.key));
        let primary = Key::new(target, &request.primary_lock)?.plain;
        let locking = Locking {
            lock: Lock {
                for_update_ts: Timestamp(request.for_update_ts),
                min_commit_ts: Timestamp(request.min_commit_ts),
                ..Lock::new(
                    LockKind::Pessimistic,
                    primary,
                    Timestamp(request.start_version),
                    request.lock_ttl,
                )
            },
            read_ts: Timestamp(request.for_update_ts),
            // The client receives the newest value, so a retry loses no update.
            retries_conflicts: caller.scans != ScanQuirk::Walks && request.return_values && !forces,
            must_be_new: request
                .mutations
                .iter()
                .map(|one| one.assertion() == Assertion::NotExist)
                .collect(),
            returns_values: request.return_values,
            returns_existence: request.check_existence,
            only_if_exists: request.lock_only_if_exists,
            forces,
            // Only `tikv-client` and its forks never set `min_commit_ts`.
            tolerates_loss: request.min_commit_ts != 0,
        };
        Ok((keys.collect::<Result<_, _>>()?, locking))
    }

    /// Decides one attempt. `waiter` is present while the request may wait. It joins the queue
    /// under the latch, so that it misses no release.
    fn decide(
        &self,
        mut cx: CommandContext<'_>,
        waiter: Option<&Waiter>,
        mut reservation: Reservation,
    ) -> Result<Attempt, StorageError> {
        let start_ts = self.lock.start_ts;
        if start_ts <= cx.safe_point {
            return Err(too_old(start_ts, cx.safe_point).into());
        }
        assert_eq!(cx.keys.len(), self.must_be_new.len(), "one flag for each key");
        let mut own = Vec::with_capacity(cx.keys.len());
        for key in cx.keys {
            let lock = cx.reader.lock(key)?;
            if lock.is_none()
                && let Some(range) = cx.reader.foreign_range_lock(key, start_ts)?
            {
                if waiter.is_some_and(|waiter| waiter.join_side(key, range.start_ts)) {
                    return Ok(Attempt::Waits);
                }
                return Err(locked(&key.plain, &range).into());
            }
            match lock {
                Some(lock) if lock.start_ts != start_ts => {
                    return match waiter.is_some_and(|waiter| waiter.join(key, Some(lock.start_ts)))
                    {
                        true => Ok(Attempt::Waits),
                        false => Err(locked(&key.plain, &lock).into()),
                    };
                }
                Some(lock) if !lock.is_pessimistic() => {
                    return Err(aborted(start_ts, key, "has a prewritten lock already").into());
                }
                None if waiter.is_some_and(|waiter| {
                    // Under its own range lock, a transaction must not queue behind those who wait for it.
                    waiter.is_behind_others(key)
                        && matches!(cx.reader.range_lock(&key.stored), Ok(None))
                        && waiter.join(key, None)
                }) =>
                {
                    return Ok(Attempt::Waits);
                }
                lock => own.push(lock),
            }
        }
        cx.changes.may_stay_in_memory = self.tolerates_loss && own.iter().all(Option::is_none);
        let (mut all, mut bytes) = (Vec::with_capacity(own.len()), 0);
        for ((key, own), must_be_new) in cx.keys.iter().zip(own).zip(&self.must_be_new) {
            let got = self.lock_key(&mut cx, key, own, *must_be_new)?;
            bytes += got.value.as_ref().map_or(0, Bytes::len);
            reserve_now(&mut reservation, bytes)?;
            all.push(got);
        }
        Ok(Attempt::Locked(all, reservation.finish(bytes)))
    }

    fn lock_key(
        &self,
        cx: &mut CommandContext<'_>,
        key: &Key,
        own: Option<Lock>,
        must_be_new: bool,
    ) -> Result<Got, StorageError> {
        let Lock { start_ts, for_update_ts, ref primary, .. } = self.lock;
        if own.is_none() && cx.reader.is_rolled_back(key, start_ts)? {
            return Err(rolled_back(start_ts, key, "is rolled back").into());
        }
        if own.is_none() && cx.recent.may_have(cx.reader, key, start_ts) {
            check_fence(cx.reader, key, start_ts)?;
        }
        if self.read_ts > for_update_ts && cx.reader.outcome(key, start_ts)? != Outcome::Open {
            return Err(aborted(start_ts, key, "has ended").into());
        }
        if cx.may_have_raw_values {
            key_mode::check_not_raw(cx.reader, key, cx.now_s)?;
        }
        let is_anchor = anchor::is_of(&key.plain, start_ts);
        let reader = if is_anchor { cx.reader.without_fragments() } else { cx.reader };
        let mut versions = reader.versions(key, Timestamp::MAX);
        // Check even if the transaction holds the lock. Otherwise the statement would continue with
        // a stale value (tikv#10570).
        let newer = versions.next_commit()?.filter(|commit| commit.ts > self.read_ts);
        let mut got = Got { conflict: newer.map(|newer| newer.ts), ..Got::default() };
        let reads = self.returns_values || self.returns_existence || must_be_new || newer.is_some();
        let put = if reads { versions.next_put(self.read_ts)? } else { None };
        if let Some(newer) = newer {
            let is_forced = self.forces
                && !(must_be_new && put.is_some() || self.only_if_exists && put.is_none())
                && cx.reader.outcome(key, start_ts)? == Outcome::Open;
            if !is_forced {
                let loser = Loser { start_ts, primary };
                return Err(loser
                    .conflict(&key.plain, newer.span(), Reason::PessimisticRetry)
                    .into());
            }
        }
        if reads {
            cx.shared.lock_table.raise_key(self.read_ts, key);
        }
        if let Some(put) = put {
            if must_be_new {
                return Err(already_exists(key).into());
            }
            let is_returned = self.returns_values || newer.is_some();
            got.expires_at = put.write.expires_at;
            got.value = Some(if is_returned { versions.value(put)? } else { Bytes::new() });
        }
        let mut lock = self.lock.clone();
        if let Some(conflict) = got.conflict {
            // The transaction must commit above the conflicting commit, and so cannot overwrite it.
            (lock.for_update_ts, lock.with_conflict) = (conflict, true);
            lock.min_commit_ts = lock.min_commit_ts.max(conflict.next());
        }
        debug_assert!(lock.is_pessimistic() && lock.for_update_ts >= lock.start_ts, "{lock:?}");
        match own {
            Some(own) if own.for_update_ts >= lock.for_update_ts => {}
            Some(own) => {
                let (ttl_ms, min_commit_ts) =
                    (lock.ttl_ms.max(own.ttl_ms), lock.min_commit_ts.max(own.min_commit_ts));
                cx.changes.lock(key, Lock { ttl_ms, min_commit_ts, ..lock });
            }
            None if self.only_if_exists && put.is_none() => {}
            None => cx.changes.lock(key, lock),
        }
        Ok(got)
    }

    fn response(&self, all: Vec<Got>) -> PessimisticLockResponse {
        let expires_at = all.iter().filter_map(|got| got.expires_at).min().map_or(0, |at| at.0);
        let mut response = PessimisticLockResponse { expires_at, ..Default::default() };
        for Got { value, conflict, .. } in all {
            if self.forces {
                let kind = match conflict {
                    Some(_) => PessimisticLockKeyResultType::LockResultLockedWithConflict,
                    None => PessimisticLockKeyResultType::LockResultNormal,
                };
                response.results.push(PessimisticLockKeyResult {
                    r#type: kind.into(),
                    existence: value.is_some(),
                    value: value.unwrap_or_default(),
                    locked_with_conflict_ts: conflict.map_or(0, |ts| ts.0),
                    skip_resolving_lock: false,
                });
            } else if self.returns_values || self.returns_existence {
                response.not_founds.push(value.is_none());
                response.values.extend(self.returns_values.then(|| value.unwrap_or_default()));
            }
        }
        response
    }
}
