//! The locks that a pessimistic transaction takes before its commit, and the heartbeat of any lock.
//!
//! The first locked key is the primary, and no other key is requested until that lock is held. So
//! the primary never changes once another lock may name it (tidb#42937). If the outcome of a lock
//! request is unknown, the transaction can no longer commit, and releases all its locks at once.

mod ranges;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use esker_model::Timestamp;
use esker_rpc::proto::kvrpcpb::{
    CheckSecondaryLocksRequest, LockInfo, Mutation, Op, PessimisticLockRequest,
    PessimisticLockResponse, PessimisticLockWakeUpMode, TxnHeartBeatRequest,
};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::background::{Task, log_failure};
use super::range_set::RangeSet;
use super::read_set::FirstExpiry;
use super::resolve::{LockWaiter, Purpose, TxnStatus};
use super::{Snapshot, TxnClient, TxnOptions, failure, key_size, lock_ttl, millis};
use crate::error::ClientError;
use crate::kv::{FanOut, RegionRequest};

pub(super) use ranges::RangeLocker;

/// How long heartbeats keep the locks of a transaction that its program has forgotten.
pub const MAX_LOCK_LIFE: Duration = Duration::from_secs(3600);

/// The shortest time between two heartbeats. Otherwise it is a third of the locks' time to live.
const MIN_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(10);

/// How long one request waits in a store's queue. Then the client checks whether the holder is
/// alive.
const MIN_QUEUE_WAIT: Duration = Duration::from_millis(100);
const MAX_QUEUE_WAIT: Duration = Duration::from_secs(1);

const PLACEMENT_IS_BEHIND: &str = "placement has not reached the last commit of a locked key";

/// The moment since which a key must be unchanged for its lock to succeed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Since {
    /// The timestamp at which the transaction has read.
    Read(Timestamp),
    /// The moment of locking, so any version is accepted.
    Now,
}

/// The newest commit that a transaction's locks may have seen, which is after its start.
#[derive(Clone)]
pub(super) struct Newer {
    primary: Bytes,
    at: Timestamp,
}

impl Newer {
    /// A snapshot that includes that commit.
    pub(super) async fn snapshot(self, client: &TxnClient) -> Result<Snapshot, ClientError> {
        let mut now = client.timestamp().await?;
        // It may still be in its commit wait. A read below it would return the values that it has
        // replaced.
        if now < self.at {
            if !client.commit_wait(self.at).await? {
                let reason = PLACEMENT_IS_BEHIND.to_owned();
                return Err(ClientError::RolledBack { key: self.primary, reason });
            }
            now = client.timestamp().await?;
        }
        Ok(client.snapshot(now))
    }
}

/// How long a lock request waits in a store's queue. The lock is written when the wait is over, and
/// must live until the first heartbeat. A call's first wait is short, so that it learns who blocks it.
fn queue_wait(options: &TxnOptions, waiter: &LockWaiter, is_first: bool) -> Duration {
    let most = if is_first { MIN_QUEUE_WAIT } else { MAX_QUEUE_WAIT };
    (options.lock_ttl / 3).clamp(MIN_QUEUE_WAIT, most).min(waiter.left())
}

/// A wait as the protocol gives it, where zero would mean the store's default.
fn wait_timeout(wait: Duration) -> i64 {
    i64::try_from(millis(wait)).ok().filter(|ms| *ms > 0).unwrap_or(-1)
}

/// The locks of one transaction. They are released when this is dropped.
pub(super) struct Locks {
    client: TxnClient,
    start: Timestamp,
    options: TxnOptions,
    began: Instant,
    /// The newest timestamp as of which a key was locked.
    pub(super) for_update: Timestamp,
    pub(super) primary: Option<Bytes>,
    /// The timestamp in each lock.
    pub(super) held: BTreeMap<Bytes, Timestamp>,
    /// The ranges that may be locked.
    ranges: RangeSet,
    /// Keys whose lock requests have an unknown outcome.
    ambiguous: Vec<Bytes>,
    /// Whether `for_update` is a commit timestamp that placement may not have issued yet.
    is_ahead: bool,
    /// The key and the reason, once the transaction can no longer commit. A step that must not be
    /// left half done sets this first and clears it afterwards, because its future may be dropped.
    failure: Option<(Bytes, &'static str)>,
    heartbeat: Option<JoinHandle<Infallible>>,
}

impl Locks {
    pub(super) fn new(
        client: TxnClient,
        start: Timestamp,
        options: TxnOptions,
        began: Instant,
    ) -> Self {
        Locks {
            client,
            start,
            options,
            began,
            for_update: start,
            primary: None,
            held: BTreeMap::new(),
            ranges: RangeSet::default(),
            ambiguous: Vec::new(),
            is_ahead: false,
            failure: None,
            heartbeat: None,
        }
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &Bytes> {
        self.held.keys()
    }

    /// Fails if the transaction cannot commit any more.
    pub(super) fn check(&self) -> Result<(), ClientError> {
        let Some((key, reason)) = &self.failure else { return Ok(()) };
        Err(ClientError::RolledBack { key: key.clone(), reason: (*reason).to_owned() })
    }

    /// Locks those of the keys that are not locked yet.
    pub(super) async fn take(
        &mut self,
        mut keys: Vec<Bytes>,
        since: Since,
    ) -> Result<(), ClientError> {
        self.check()?;
        keys.retain(|key| !self.held.contains_key(key));
        keys.sort_unstable();
        keys.dedup();
        let mut waiter = LockWaiter::new(&self.client.kv, self.options.lock_wait);
        let guard = ReleaseOnFailure(self);
        if guard.0.primary.is_none() && !keys.is_empty() {
            guard.0.acquire(vec![keys.remove(0)], since, false, &mut waiter).await?;
        }
        if !keys.is_empty() {
            guard.0.acquire(keys, since, false, &mut waiter).await?;
        }
        Ok(())
    }

    /// Locks a key, and returns its newest value.
    pub(super) async fn take_and_read(
        &mut self,
        key: Bytes,
        since: Since,
        expiry: &mut FirstExpiry,
    ) -> Result<Option<Bytes>, ClientError> {
        self.check()?;
        // A locked key cannot have changed, unless the lock was lost. In that case, locking it
        // again must fail on a newer version.
        let since = self.held.get(&key).map_or(since, |as_of| Since::Read(*as_of));
        let mut waiter = LockWaiter::new(&self.client.kv, self.options.lock_wait);
        let guard = ReleaseOnFailure(self);
        let Call { value, expires_at, .. } =
            guard.0.acquire(vec![key.clone()], since, true, &mut waiter).await?;
        expiry.note(&key, expires_at);
        // Otherwise a transaction that begins next could read an older value.
        if guard.0.is_ahead {
            guard.0.commit_wait(&key).await?;
        }
        Ok(value)
    }

    /// Waits until placement's oracle has reached the newest commit that locking `key` has seen.
    async fn commit_wait(&mut self, key: &Bytes) -> Result<(), ClientError> {
        self.failure = Some((key.clone(), PLACEMENT_IS_BEHIND));
        if self.client.commit_wait(self.for_update).await? {
            self.failure = None;
        }
        self.check()
    }

    /// `None` if the snapshot at the start includes every commit that the locks have seen.
    pub(super) fn newer(&self) -> Result<Option<Newer>, ClientError> {
        // Without its locks, what the transaction has read under them may no longer be true.
        self.check()?;
        let primary = self.primary.clone().filter(|_| self.for_update > self.start);
        Ok(primary.map(|primary| Newer { primary, at: self.for_update }))
    }

    /// Retries until all keys are locked. With `read` there is one key, and the call gets its value.
    async fn acquire(
        &mut self,
        keys: Vec<Bytes>,
        since: Since,
        read: bool,
        waiter: &mut LockWaiter,
    ) -> Result<Call, ClientError> {
        let primary = self.primary.clone().unwrap_or_else(|| keys[0].clone());
        self.ambiguous.clone_from(&keys);
        let mut call = Call {
            primary,
            left: keys,
            since,
            read,
            value: None,
            expires_at: 0,
            is_lost: false,
            holders: Vec::new(),
        };
        let mut ended = Ok(());
        while ended.is_ok() && !call.left.is_empty() {
            ended = self.request_locks(&mut call, waiter).await;
        }
        if ended.is_ok() || !call.is_lost {
            self.ambiguous.clear();
        }
        if self.primary.is_none() && ended.is_ok() {
            debug_assert!(self.held.contains_key(&call.primary), "the primary is locked first");
            let (client, start, ttl) =
                (self.client.for_background(), self.start, self.options.lock_ttl);
            self.primary = Some(call.primary.clone());
            let primary = call.primary.clone();
            let heartbeat = async move { client.keep_alive(primary, start, ttl).await };
            self.heartbeat = Some(tokio::spawn(heartbeat));
        }
        self.abort_after_deadlock(&ended).await;
        ended.map(|()| call)
    }

    async fn abort_after_deadlock(&mut self, ended: &Result<(), ClientError>) {
        if let Err(ClientError::Deadlock { key, .. }) = ended {
            self.failure = Some((key.clone(), "it was aborted to break a deadlock"));
            // Report the deadlock, even if the release fails.
            let _ = self.release().await;
        }
    }

    /// Sends one round of lock requests for the remaining keys, and handles the locks that blocked
    /// them.
    async fn request_locks(
        &mut self,
        call: &mut Call,
        waiter: &mut LockWaiter,
    ) -> Result<(), ClientError> {
        // A lock request counts as a read. If its timestamp were ahead of placement, a store would
        // commit above the start of the next transaction, which would then miss that commit.
        if self.is_ahead {
            let now = self.client.timestamp().await?;
            if now < self.for_update {
                self.commit_wait(&call.left[0]).await?;
            }
            (self.for_update, self.is_ahead) = (self.for_update.max(now), false);
        }
        let as_of = match call.since {
            Since::Read(at) => at,
            Since::Now => self.for_update,
        };
        let wait = queue_wait(&self.options, waiter, call.holders.is_empty());
        // In this mode a waiter gets the lock in its turn, even if the holder has committed.
        // Retrying with a newer timestamp would lose its place in the queue.
        let wake_up_mode = match (call.since, call.left.len()) {
            (Since::Now, 1) => PessimisticLockWakeUpMode::WakeUpModeForceLock,
            _ => PessimisticLockWakeUpMode::WakeUpModeNormal,
        };
        let keys = std::mem::take(&mut call.left);
        let lock = |key| Mutation { op: Op::PessimisticLock.into(), key, ..Default::default() };
        let request = |keys: Vec<Bytes>| PessimisticLockRequest {
            mutations: keys.into_iter().map(lock).collect(),
            primary_lock: call.primary.clone(),
            start_version: self.start.0,
            lock_ttl: lock_ttl(&self.options, self.began),
            for_update_ts: as_of.0,
            min_commit_ts: as_of.next().0,
            is_first_lock: self.held.is_empty(),
            wait_timeout: wait_timeout(wait),
            return_values: call.read,
            wake_up_mode: wake_up_mode.into(),
            ..Default::default()
        };
        let size = |key: &Bytes| key_size(key) + call.primary.len();
        let asked = Instant::now();
        let FanOut { completed, lost, mut error } =
            self.client.kv.fan_out(keys, |key| key, size, request).await;
        let has_queued = asked.elapsed() >= wait / 2;
        call.is_lost |= !lost.is_empty();
        let (mut locks, mut is_behind) = (Vec::new(), None);
        for (part, mut response) in completed {
            if response.errors.is_empty() {
                call.expires_at = response.expires_at;
                call.value = self.note_locked(part.items, as_of, response);
                continue;
            }
            call.is_lost |= part.write_state.unknown().is_some();
            for mut refusal in response.errors.drain(..) {
                if let Some(lock) = refusal.locked.take() {
                    locks.push(*lock);
                    continue;
                }
                match failure(PessimisticLockRequest::CALL, &part.items[0], refusal) {
                    newer @ ClientError::Conflict { .. } if call.since == Since::Now => {
                        is_behind = Some(newer);
                    }
                    deadlock @ ClientError::Deadlock { .. } => error = Some(deadlock),
                    other => _ = error.get_or_insert(other),
                }
            }
            call.left.extend(part.items);
        }
        if let Some(error) = error {
            return Err(error);
        }
        if let Some(conflict) = is_behind {
            if !waiter.take_round() {
                return Err(conflict);
            }
            self.for_update = self.for_update.max(self.client.timestamp().await?);
        }
        // A lock that changes hands is not abandoned, so check only holders that were seen twice.
        // If every waiter on a hot key checked every holder, the checks would slow the queue down.
        let holders = locks.iter().map(|lock| lock.lock_version).collect();
        let previous = std::mem::replace(&mut call.holders, holders);
        let is_moving = if previous.is_empty() {
            waiter.left() > MAX_QUEUE_WAIT
        } else {
            !call.holders.iter().any(|it| previous.contains(it))
        };
        if let Some(lock) = locks.first().filter(|_| has_queued && is_moving) {
            return waiter.check(lock);
        }
        self.client.resolve_holders(locks, has_queued, waiter).await
    }

    /// Notes keys that were locked. Returns the value of the first, if it was asked for.
    fn note_locked(
        &mut self,
        keys: Vec<Bytes>,
        mut as_of: Timestamp,
        mut response: PessimisticLockResponse,
    ) -> Option<Bytes> {
        let value = match response.results.pop() {
            Some(forced) => {
                self.is_ahead |= forced.locked_with_conflict_ts != 0;
                as_of = as_of.max(Timestamp(forced.locked_with_conflict_ts));
                forced.existence.then_some(forced.value)
            }
            None => response.values.pop().filter(|_| response.not_founds.last() == Some(&false)),
        };
        assert!(as_of >= self.start, "no key is locked as of a time before the start");
        self.for_update = self.for_update.max(as_of);
        self.held.extend(keys.into_iter().map(|key| (key, as_of)));
        value
    }

    /// Stops the heartbeat and returns the locked keys, which a drop then no longer releases.
    pub(super) fn forget(&mut self) -> Vec<Bytes> {
        if let Some(heartbeat) = self.heartbeat.take() {
            heartbeat.abort();
        }
        std::mem::take(&mut self.held).into_keys().collect()
    }

    /// Releases all locks, and waits for that until the deadline.
    pub(super) async fn release(&mut self) -> Result<(), ClientError> {
        match self.release_in_background() {
            Some(task) => self.client.join(task).await,
            None => Ok(()),
        }
    }

    /// Returns `None` if there is nothing to release.
    fn release_in_background(&mut self) -> Option<Task> {
        let (start, held, ambiguous) =
            (self.start, self.forget(), std::mem::take(&mut self.ambiguous));
        let ranges = self.forget_ranges().to_vec();
        if held.is_empty() && ambiguous.is_empty() && ranges.is_empty() {
            return None;
        }
        Some(self.client.finish(start, None, |client| async move {
            let (unlocked, cancelled, ended) = tokio::join!(
                client.unlock(start, Timestamp::MAX, held),
                client.cancel_lock_requests(start, ambiguous),
                client.end_ranges(start, Timestamp::ZERO, &ranges),
            );
            unlocked.and(cancelled).and(ended)
        }))
    }
}

impl Drop for Locks {
    fn drop(&mut self) {
        self.release_in_background();
    }
}

/// Releases all locks if a call ends, or is dropped, in a state from which the transaction cannot
/// commit. The program may keep the transaction for long, and its heartbeat would keep the locks.
struct ReleaseOnFailure<'a>(&'a mut Locks);

impl Drop for ReleaseOnFailure<'_> {
    fn drop(&mut self) {
        let locks = &mut *self.0;
        if let Some(key) = locks.ambiguous.first() {
            locks
                .failure
                .get_or_insert((key.clone(), "a lock request was cancelled or got no response"));
        }
        if locks.failure.is_some() {
            locks.release_in_background();
        }
    }
}

/// One call that locks keys.
struct Call {
    primary: Bytes,
    left: Vec<Bytes>,
    since: Since,
    read: bool,
    value: Option<Bytes>,
    /// When that value expires, or zero.
    expires_at: u64,
    /// Whether a lost request may have locked keys that are not recorded as held.
    is_lost: bool,
    /// The transactions whose locks blocked the last request.
    holders: Vec<u64>,
}

impl TxnClient {
    /// Resolves the locks that blocked a lock request, and waits until it is worth sending again.
    async fn resolve_holders(
        &self,
        locks: Vec<LockInfo>,
        has_queued: bool,
        waiter: &mut LockWaiter,
    ) -> Result<(), ClientError> {
        let resolution = self.resolve(locks, Purpose::Write).await?;
        match resolution.iter().find(|resolution| resolution.txn_status == TxnStatus::Alive) {
            Some(alive) if has_queued => waiter.check(&alive.lock),
            Some(alive) => waiter.pause(&alive.lock).await,
            None => match resolution.first() {
                Some(gone) if !waiter.take_round() => waiter.check(&gone.lock),
                _ => Ok(()),
            },
        }
    }

    /// Releases keys whose lock requests got no response. Such a request may still wait in a store's
    /// queue, and would take its locks after a plain release. The check leaves a rollback record on
    /// the first key in each region, which makes the request fail as a whole.
    async fn cancel_lock_requests(
        &self,
        start: Timestamp,
        keys: Vec<Bytes>,
    ) -> Result<(), ClientError> {
        let check =
            |keys| CheckSecondaryLocksRequest { keys, start_version: start.0, context: None };
        let barred = self.for_keys(keys.clone(), check).await.map(drop);
        self.unlock(start, Timestamp::MAX, keys).await.and(barred)
    }

    /// Keeps the primary lock from expiring until this future is dropped. A heartbeat that fails is
    /// no error: the commit finds out whether the locks are still there.
    pub(super) async fn keep_alive(
        &self,
        primary: Bytes,
        start: Timestamp,
        ttl: Duration,
    ) -> Infallible {
        let began = Instant::now();
        let pause = (ttl / 3).clamp(MIN_HEARTBEAT_INTERVAL, MAX_LOCK_LIFE);
        let mut next = began + pause;
        let heartbeat = async || {
            // Measure the age by placement's clock, as other clients will when they meet the lock.
            let age = self.timestamp().await?.physical().saturating_sub(start.physical());
            let request = TxnHeartBeatRequest {
                primary_lock: primary.clone(),
                start_version: start.0,
                advise_lock_ttl: age.saturating_add(millis(ttl)),
                ..Default::default()
            };
            self.kv.call_region(&primary, request).await.map(|_| ())
        };
        while began.elapsed() < MAX_LOCK_LIFE {
            tokio::time::sleep_until(next).await;
            next = Instant::now() + pause;
            // Limit the retries, because a much delayed heartbeat would ask for a TTL that has
            // already passed.
            if let Ok(ended) =
                tokio::time::timeout(pause.max(MAX_QUEUE_WAIT), Box::pin(heartbeat())).await
            {
                log_failure(start, &ended);
            }
        }
        std::future::pending().await
    }
}
