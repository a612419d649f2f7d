//! Lock resolution. Locks of other transactions flow in. The status of each transaction flows out,
//! and the locks of those that have ended are committed or rolled back.
//!
//! | the primary key has | the transaction |
//! |---|---|
//! | a commit, or a rollback | has ended that way, and the lock is resolved to match |
//! | a lock that has not expired | is alive. A reader pushes its commit timestamp past the read, if it can |
//! | an expired lock | is rolled back by the status check |
//! | an expired lock of an async commit | has committed if all its keys are locked. The check rolls back any key that is not |
//! | nothing | is alive until the lock that was met expires, because keys are prewritten in any order. Then it is rolled back |
//!
//! A pessimistic lock may name a key that is no longer its transaction's primary. So a status found
//! through such a lock removes only that lock (tidb#42937, tidb#43243). For the same reason, the
//! client resolves only the keys that it met, and never all of a transaction's keys in a region.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use esker_common::backoff::Backoff;
use esker_model::limits::MAX_KEY_BYTES;
use esker_model::{KeyRange, Timestamp};
use esker_rpc::proto::bulkpb::TxnId;
use esker_rpc::proto::kvrpcpb::{
    Action, BatchRollbackRequest, CheckSecondaryLocksRequest, CheckTxnStatusRequest,
    CheckTxnStatusResponse, LockInfo, Op, PessimisticRollbackRequest, ResolveLockRequest,
};
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, TryStreamExt, stream};
use tokio::time::Instant;

use super::commit::anchor;
use super::profile::LockWaitReport;
use super::range_set::to_wire;
use super::{TxnClient, failure};
use crate::error::{ClientError, waited_since};
use crate::kv::{KvClient, RegionRequest};

/// The most transactions that one call checks concurrently.
const MAX_CONCURRENT_CHECKS: usize = 16;

/// The most hops from one alleged primary to the next.
const MAX_PRIMARY_HOPS: u32 = 8;

/// The backoff while a live transaction holds a lock. Most locks are gone after one write.
const MIN_LOCK_BACKOFF: Duration = Duration::from_millis(1);
const MAX_LOCK_BACKOFF: Duration = Duration::from_millis(100);

/// How often a call still retries after its wait has run out, if the locks that blocked it are
/// gone.
const MAX_LATE_ROUNDS: u32 = 16;

/// Why locks are resolved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// To read at this timestamp.
    Read(Timestamp),
    /// To remove the locks of transactions that have ended or expired.
    Write,
    /// To remove all locks, even those that have not expired.
    Evict,
}

/// The status of another transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TxnStatus {
    Committed(Timestamp),
    RolledBack,
    /// The pessimistic locks that were met are obsolete. This says nothing about the transaction's
    /// other locks.
    Unlocked,
    Alive,
    /// It is alive, and cannot commit at the reader's timestamp or before.
    Later,
}

/// The result for one transaction's blocking locks. They are gone, unless the transaction is alive.
pub(super) struct Resolution {
    /// The first of them.
    pub(super) lock: LockInfo,
    pub(super) count: usize,
    pub(super) txn_status: TxnStatus,
}

/// The result of resolving locks, in numbers of locks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Resolved {
    /// Turned into versions, because their transactions had committed.
    pub committed: usize,
    /// Removed, because their transactions will never commit them.
    pub rolled_back: usize,
    /// Left alone, because their transactions are alive.
    pub alive: usize,
}

impl Resolved {
    pub(super) fn count(&mut self, resolution: &Resolution) {
        *match resolution.txn_status {
            TxnStatus::Committed(_) => &mut self.committed,
            TxnStatus::RolledBack | TxnStatus::Unlocked => &mut self.rolled_back,
            TxnStatus::Alive | TxnStatus::Later => &mut self.alive,
        } += resolution.count;
    }
}

pub(super) fn is_pessimistic(lock: &LockInfo) -> bool {
    lock.lock_type() == Op::PessimisticLock
}

pub(super) fn conflict_with(lock: &LockInfo) -> ClientError {
    ClientError::Conflict { key: lock.key.clone(), other: Timestamp(lock.lock_version) }
}

/// Whether a lock's TTL has passed. Only the physical parts of the timestamps count.
fn has_expired(start: u64, ttl: u64, now: Timestamp) -> bool {
    now == Timestamp::MAX || Timestamp(start).physical().saturating_add(ttl) < now.physical()
}

impl TxnClient {
    /// Ends the transaction of a lock. Unless it has committed, it is rolled back, *also if it is
    /// alive*. Stores call this for clients that cannot decide an async commit.
    #[doc(hidden)]
    pub async fn evict(&self, lock: LockInfo) -> Result<(), ClientError> {
        self.resolve(vec![lock], Purpose::Evict).await.map(drop)
    }

    /// Sends a status check to its primary key. Stores call this before they roll back a secondary.
    #[doc(hidden)]
    pub async fn check_txn_status(
        &self,
        request: CheckTxnStatusRequest,
    ) -> Result<CheckTxnStatusResponse, ClientError> {
        self.kv.call_region(&request.primary_key.clone(), request).await
    }

    /// Settles a commit that ended with [`ClientError::OutcomeUnknown`], or whose future was
    /// dropped. Returns the timestamp at which the transaction committed, or `None` if it has not
    /// and never will. If the transaction is still undecided, this call decides it. A transaction
    /// that begins after the call sees the commit.
    ///
    /// `key` can be the key in the error, any key that the transaction wrote, the start of a range
    /// that it deleted, or the prefix of its versionstamped keys. For another key the result is
    /// meaningless.
    /// Any client may make this call, any number of times.
    ///
    /// ```no_run
    /// # use esker_client::{ClientError, TxnClient};
    /// # async fn example(client: TxnClient) -> Result<(), ClientError> {
    /// let mut txn = client.begin_optimistic().await?;
    /// txn.put("order/7", "paid").await?;
    /// let start_ts = txn.start_ts();
    /// let committed_at = match txn.commit().await {
    ///     Err(ClientError::OutcomeUnknown { .. }) => {
    ///         client.resolve_outcome(start_ts, "order/7").await?
    ///     }
    ///     ended => Some(ended?),
    /// };
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// After any error the outcome is still unknown, and the call may be repeated. It is
    /// [`ClientError::OutcomeUnknown`] permanently if garbage collection has passed the
    /// transaction's start and no commit is left on the key.
    pub async fn resolve_outcome(
        &self,
        start_ts: Timestamp,
        key: impl AsRef<[u8]>,
    ) -> Result<Option<Timestamp>, ClientError> {
        let key = crate::range::owned(key);
        let operation = self.kv.operation().named("txn.resolve_outcome", &key);
        operation.run(self.outcome(start_ts, key)).await
    }

    async fn outcome(
        &self,
        start_ts: Timestamp,
        key: Bytes,
    ) -> Result<Option<Timestamp>, ClientError> {
        let unknown = |reason: &str| ClientError::OutcomeUnknown {
            call: "commit",
            key: key.clone(),
            reason: reason.to_owned(),
        };
        let mut txn_status = self.settle(start_ts, &key).await?;
        if matches!(txn_status, TxnStatus::RolledBack | TxnStatus::Unlocked) {
            txn_status = self.settle(start_ts, &anchor(&key, start_ts)).await?;
        }
        match txn_status {
            TxnStatus::Committed(commit) => match self.commit_wait(commit).await {
                Ok(true) => Ok(Some(commit)),
                Ok(false) => Err(unknown("placement has not reached its commit")),
                // The deadline may end in the middle of a call to placement.
                Err(error) => Err(unknown(&error.to_string())),
            },
            TxnStatus::Alive | TxnStatus::Later => {
                Err(unknown("a store has not ended the transaction"))
            }
            _ if self.gc_safe_point().await? > start_ts => {
                Err(unknown("garbage collection may have removed its records"))
            }
            _ => Ok(None),
        }
    }

    /// Decides a transaction by a key that it wrote, unless it is decided already.
    async fn settle(&self, start: Timestamp, key: &Bytes) -> Result<TxnStatus, ClientError> {
        // Every commit protocol needs this key's prewrite. If it has not arrived yet, the check
        // makes it fail.
        let keys = vec![key.clone()];
        let check = CheckSecondaryLocksRequest { keys, start_version: start.0, context: None };
        let found = self.kv.call_region(key, check).await?;
        if let Some(error) = found.error {
            return Err(failure(CheckSecondaryLocksRequest::CALL, key, *error));
        }
        if found.commit_ts != 0 {
            return Ok(TxnStatus::Committed(Timestamp(found.commit_ts)));
        }
        let resolution = self.resolve(found.locks, Purpose::Evict).await?.pop();
        Ok(resolution.map_or(TxnStatus::RolledBack, |resolution| resolution.txn_status))
    }

    /// Decides a commit of this client that ended without an outcome, and removes all its locks.
    pub(super) async fn finish_undecided(
        &self,
        start: Timestamp,
        primary: Bytes,
        keys: Vec<Bytes>,
        ranges: &[KeyRange],
    ) -> Result<(), ClientError> {
        match self.settle(start, &primary).await? {
            TxnStatus::Committed(commit) => {
                let ended = self.end_locks(start, commit, keys).await;
                ended.and(self.end_ranges(start, commit, ranges).await)
            }
            TxnStatus::RolledBack | TxnStatus::Unlocked => {
                self.roll_back(start, keys, ranges).await
            }
            TxnStatus::Alive | TxnStatus::Later => Ok(()),
        }
    }

    /// Rolls back a transaction that cannot commit. A prewrite of these keys that is still in flight
    /// fails then.
    pub(super) async fn roll_back(
        &self,
        start: Timestamp,
        keys: Vec<Bytes>,
        ranges: &[KeyRange],
    ) -> Result<(), ClientError> {
        let request = |keys| BatchRollbackRequest { start_version: start.0, keys, context: None };
        let ended =
            self.send_for_keys(keys, request, |response| response.error.map(|it| *it)).await;
        ended.and(self.end_ranges(start, Timestamp::ZERO, ranges).await)
    }

    /// Commits the range locks of a transaction that is decided, or removes them if `commit` is zero.
    pub(super) async fn end_ranges(
        &self,
        start: Timestamp,
        commit: Timestamp,
        ranges: &[KeyRange],
    ) -> Result<(), ClientError> {
        let request = |ranges: &[KeyRange]| ResolveLockRequest {
            start_version: start.0,
            commit_version: commit.0,
            ranges: ranges.iter().map(to_wire).collect(),
            ..Default::default()
        };
        for (ranges, response) in self.for_ranges(ranges, request).await? {
            if let Some(error) = response.error {
                return Err(failure(ResolveLockRequest::CALL, ranges[0].start(), *error));
            }
        }
        Ok(())
    }

    /// The timestamp below which versions may have been collected.
    pub(super) async fn gc_safe_point(&self) -> Result<Timestamp, ClientError> {
        let state =
            self.kv.call_placement(Box::pin(self.kv.placement().calls().gc_state())).await?;
        Ok(Timestamp(state.gc_safe_point))
    }

    /// Waits until every new transaction would see this commit, as a store does before it responds
    /// to a prewrite. Returns false if the deadline passes first.
    pub(super) async fn commit_wait(&self, commit: Timestamp) -> Result<bool, ClientError> {
        let (began, mut backoff) =
            (self.kv.deadline_start(), Backoff::new(MIN_LOCK_BACKOFF, MAX_LOCK_BACKOFF));
        while self.timestamp().await? < commit.previous() {
            if began.elapsed() >= self.kv.deadline {
                return Ok(false);
            }
            tokio::time::sleep(backoff.step()).await;
        }
        Ok(true)
    }

    /// Resolves the locks that a bulk operation has met: an export if there is a timestamp, and
    /// otherwise an ingest. Returns the transactions that commit after that timestamp, or never.
    pub(crate) async fn resolve_for_bulk(
        &self,
        locks: Vec<LockInfo>,
        reader: Option<Timestamp>,
    ) -> Result<Vec<TxnId>, ClientError> {
        let resolved = self.resolve(locks, reader.map_or(Purpose::Write, Purpose::Read)).await?;
        let is_unseen = |resolution: &Resolution| match resolution.txn_status {
            TxnStatus::Committed(commit) => reader.is_some_and(|at| commit > at),
            TxnStatus::RolledBack | TxnStatus::Later => true,
            TxnStatus::Alive | TxnStatus::Unlocked => false,
        };
        let id = |Resolution { lock, .. }| TxnId {
            start_ts: lock.lock_version,
            primary: lock.primary_lock,
        };
        Ok(resolved.into_iter().filter(is_unseen).map(id).collect())
    }

    /// Finds the status of these locks' transactions, and finishes those that have ended. The
    /// future is boxed, because it is large and rarely needed.
    pub(super) fn resolve(
        &self,
        locks: Vec<LockInfo>,
        purpose: Purpose,
    ) -> BoxFuture<'_, Result<Vec<Resolution>, ClientError>> {
        let mut groups: BTreeMap<_, Vec<LockInfo>> = BTreeMap::new();
        for lock in locks {
            let group = (lock.lock_version, lock.primary_lock.clone(), is_pessimistic(&lock));
            groups.entry(group).or_default().push(lock);
        }
        let each = stream::iter(groups.into_values());
        let each = each.map(move |locks| self.resolve_transaction(locks, purpose));
        Box::pin(each.buffer_unordered(MAX_CONCURRENT_CHECKS).try_collect())
    }

    async fn resolve_transaction(
        &self,
        mut locks: Vec<LockInfo>,
        purpose: Purpose,
    ) -> Result<Resolution, ClientError> {
        let keys: Vec<Bytes> = locks.iter().map(|lock| lock.key.clone()).collect();
        let for_update = locks.iter().map(|lock| lock.lock_for_update_ts).max().unwrap_or(0);
        let (count, lock) = (locks.len(), locks.swap_remove(0));
        let start = Timestamp(lock.lock_version);
        let mut txn_status = match self.background.commit_of(start) {
            // This client is finishing it already, and a reader need not wait for that.
            Some(commit) if matches!(purpose, Purpose::Read(_)) => {
                return Ok(Resolution { lock, count, txn_status: TxnStatus::Committed(commit) });
            }
            Some(commit) => TxnStatus::Committed(commit),
            None => self.txn_status(&lock, purpose).await?,
        };
        match txn_status {
            TxnStatus::Alive | TxnStatus::Later => {}
            _ if is_pessimistic(&lock) => {
                self.unlock(start, Timestamp(for_update), keys).await?;
                txn_status = TxnStatus::Unlocked;
            }
            TxnStatus::Committed(commit) => self.end_locks(start, commit, keys).await?,
            TxnStatus::RolledBack | TxnStatus::Unlocked => {
                self.end_locks(start, Timestamp::ZERO, keys).await?;
            }
        }
        Ok(Resolution { lock, count, txn_status })
    }

    /// Checks the transaction's primary key, as in the table at the top of this file.
    async fn txn_status(
        &self,
        lock: &LockInfo,
        purpose: Purpose,
    ) -> Result<TxnStatus, ClientError> {
        let (now, reader) = match purpose {
            Purpose::Read(at) => (self.timestamp().await?, Some(at)),
            Purpose::Write => (self.timestamp().await?, None),
            Purpose::Evict => (Timestamp::MAX, None),
        };
        let mut request = CheckTxnStatusRequest {
            primary_key: lock.primary_lock.clone(),
            lock_ts: lock.lock_version,
            caller_start_ts: reader.map_or(0, |at| at.0),
            current_ts: now.0,
            rollback_if_not_exist: has_expired(lock.lock_version, lock.lock_ttl, now),
            resolving_pessimistic_lock: is_pessimistic(lock),
            verify_is_primary: true,
            ..Default::default()
        };
        let mut hops = 0;
        loop {
            let status = self.kv.call_region(&request.primary_key, request.clone()).await?;
            let action = status.action();
            match status.error {
                Some(error) if error.txn_not_found.is_some() => return Ok(TxnStatus::Alive),
                Some(error) if error.primary_mismatch.is_some() && is_pessimistic(lock) => {
                    return Ok(TxnStatus::Unlocked);
                }
                // The transaction has named several primaries. The last one in the chain decides,
                // or any one in a cycle.
                Some(ref error)
                    if let Some(mismatch) = &error.primary_mismatch
                        && let Some(next) = &mismatch.lock_info
                        && request.verify_is_primary =>
                {
                    hops += 1;
                    request.primary_key = next.primary_lock.clone();
                    if hops == MAX_PRIMARY_HOPS {
                        request.verify_is_primary = false;
                        // Always name a caller. Otherwise a store would take an eviction for the
                        // request of a client that cannot decide an async commit, and would hand
                        // the lock back to this resolver in an endless loop.
                        request.caller_start_ts = request.caller_start_ts.max(request.lock_ts);
                    }
                    continue;
                }
                Some(error) => {
                    return Err(failure(CheckTxnStatusRequest::CALL, &lock.primary_lock, *error));
                }
                None if status.commit_version != 0 => {
                    return Ok(TxnStatus::Committed(Timestamp(status.commit_version)));
                }
                None => {}
            }
            let primary = match status.lock_info {
                Some(primary) if primary.use_async_commit && !request.force_sync_commit => primary,
                _ if action == Action::MinCommitTsPushed && reader.is_some() => {
                    return Ok(TxnStatus::Later);
                }
                _ if status.lock_ttl == 0 => return Ok(TxnStatus::RolledBack),
                _ => return Ok(TxnStatus::Alive),
            };
            if !has_expired(lock.lock_version, status.lock_ttl, now) {
                let is_later = reader.is_some_and(|at| primary.min_commit_ts > at.0);
                return Ok(if is_later { TxnStatus::Later } else { TxnStatus::Alive });
            }
            match self.decide_async_commit(*primary).await? {
                Some(txn_status) => return Ok(txn_status),
                // A key has fallen back to two-phase commit, so the primary alone decides
                // (tidb#24384).
                None => request.force_sync_commit = true,
            }
        }
    }

    /// Decides an async commit by all of its keys, and finishes it. Returns `None` if one of them
    /// has fallen back to two phases.
    async fn decide_async_commit(
        &self,
        primary: LockInfo,
    ) -> Result<Option<TxnStatus>, ClientError> {
        let start_version = primary.lock_version;
        let check = |keys| CheckSecondaryLocksRequest { keys, start_version, context: None };
        let (mut committed, mut least) = (None, primary.min_commit_ts);
        // Stored locks may list invalid keys, which earlier releases accepted.
        let mut keys = primary.secondaries;
        keys.sort_unstable();
        keys.dedup();
        let listed = keys.len();
        keys.retain(|key| (1..=MAX_KEY_BYTES).contains(&key.len()));
        let (mut is_whole, mut is_async) = (keys.len() == listed, true);
        for (keys, response) in self.for_keys(keys.clone(), check).await? {
            if let Some(error) = response.error {
                return Err(failure(CheckSecondaryLocksRequest::CALL, &keys[0], *error));
            }
            committed = committed.or((response.commit_ts != 0).then_some(response.commit_ts));
            is_whole &= response.locks.len() == keys.len();
            for lock in response.locks {
                is_async &= lock.use_async_commit;
                least = least.max(lock.min_commit_ts);
            }
        }
        let commit = match committed {
            Some(commit) => Timestamp(commit),
            None if !is_whole => Timestamp::ZERO,
            None if !is_async => return Ok(None),
            None => Timestamp(least),
        };
        keys.push(primary.key);
        self.end_locks(Timestamp(start_version), commit, keys).await?;
        Ok(Some(if commit == Timestamp::ZERO {
            TxnStatus::RolledBack
        } else {
            TxnStatus::Committed(commit)
        }))
    }

    /// Commits locks of a transaction that is decided, or rolls them back if `commit` is zero.
    async fn end_locks(
        &self,
        start: Timestamp,
        commit: Timestamp,
        keys: Vec<Bytes>,
    ) -> Result<(), ClientError> {
        let request = |keys| ResolveLockRequest {
            start_version: start.0,
            commit_version: commit.0,
            keys,
            ..Default::default()
        };
        self.send_for_keys(keys, request, |response| response.error.map(|error| *error)).await
    }

    /// Removes pessimistic locks that were taken at `for_update` or before. It leaves no record,
    /// and touches no lock that was prewritten.
    pub(super) async fn unlock(
        &self,
        start: Timestamp,
        for_update: Timestamp,
        keys: Vec<Bytes>,
    ) -> Result<(), ClientError> {
        let request = |keys| PessimisticRollbackRequest {
            start_version: start.0,
            for_update_ts: for_update.0,
            keys,
            context: None,
        };
        self.send_for_keys(keys, request, |response| response.errors.into_iter().next()).await
    }
}

/// Tracks how much longer a call may wait for other transactions' locks.
pub(super) struct LockWaiter {
    started: Instant,
    limit: Duration,
    backoff: Backoff,
    late_rounds: u32,
    report: LockWaitReport,
}

impl LockWaiter {
    /// Waits for `limit` at most. It ends somewhat before the operation's deadline, so that the last
    /// request gets its response and the error names the lock's holder.
    pub(super) fn new(kv: &KvClient, mut limit: Duration) -> Self {
        if let Some(left) = kv.time_left() {
            limit = limit.min(left - left / 8);
        }
        let backoff = Backoff::new(MIN_LOCK_BACKOFF, MAX_LOCK_BACKOFF);
        let started = Instant::now();
        let report = LockWaitReport::new(kv, started);
        LockWaiter { started, limit, backoff, late_rounds: 0, report }
    }

    pub(super) fn left(&self) -> Duration {
        self.limit.saturating_sub(self.started.elapsed())
    }

    /// Whether the call may retry at once, although other locks may block it by then.
    pub(super) fn take_round(&mut self) -> bool {
        self.late_rounds += u32::from(self.left().is_zero());
        self.late_rounds <= MAX_LATE_ROUNDS
    }

    /// Fails if the time is over.
    pub(super) fn check(&mut self, lock: &LockInfo) -> Result<(), ClientError> {
        self.report.note_blocked(lock);
        if !self.left().is_zero() {
            return Ok(());
        }
        Err(ClientError::LockWaitTimeout {
            key: lock.key.clone(),
            other: Timestamp(lock.lock_version),
            waited: waited_since(self.started),
        })
    }

    /// Pauses for the holder of a lock, or fails if no time is left.
    pub(super) async fn pause(&mut self, lock: &LockInfo) -> Result<(), ClientError> {
        self.check(lock)?;
        tokio::time::sleep(self.backoff.step().min(self.left())).await;
        Ok(())
    }
}
