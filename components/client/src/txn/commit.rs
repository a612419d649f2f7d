//! The commit. All keys are *prewritten* at the same time: each gets a lock with its new value.
//!
//! | kind | when | committed as soon as |
//! |---|---|---|
//! | one phase | all keys fit into one request | that request is applied. It writes versions, and no locks |
//! | async | few keys, which the primary's lock lists | every key is prewritten. The timestamp is the largest that a store has returned |
//! | two phases | otherwise, or if a store asks for that | the primary's lock is turned into a version, at a fresh timestamp |
//!
//! The other locks become versions in the background.
//!
//! A lost request may be applied at any time. If lost requests could still fulfil the condition in
//! the last column, the outcome is unknown and nothing is rolled back (tidb#20976). It becomes
//! known if a store returns an error that every attempt would meet, such as a newer version.
//! Another transaction's lock is not such an error, because it may go away, so after that conflict
//! the client settles the outcome at once.
//!
//! A commit that is dropped, or whose outcome stays unknown, is settled in the background. Its locks
//! would otherwise block readers until they expire.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use esker_model::{Timestamp, memcomparable};
use esker_rpc::proto::kvrpcpb::prewrite_request::{ForUpdateTsConstraint, PessimisticAction};
use esker_rpc::proto::kvrpcpb::{
    CommitRequest, CommitRole, Context, LockInfo, Mutation, Op, PrewriteRequest, PrewriteResponse,
};
use tokio::time::Instant;

use super::buffer::Entry;
use super::pessimistic::Locks;
use super::resolve::{LockWaiter, Purpose, TxnStatus, is_pessimistic};
use super::{TxnClient, TxnOptions, failure, key_size, lock_ttl};
use crate::error::{ClientError, waited_since};
use crate::kv::{At, FanOut, RegionRequest, Route, WriteState, unknown};

/// The most keys in an async commit. The primary's lock lists them, and resolving it reads them
/// all.
pub const MAX_ASYNC_KEYS: usize = 256;
/// The largest total size of those keys.
pub const MAX_ASYNC_KEY_BYTES: usize = 4 << 10;

/// The most keys that are committed in one request with the primary. They must fit in one log
/// entry, which holds 200 keys. Otherwise the primary could commit although the request reports an
/// error for a later key.
const MAX_KEYS_WITH_PRIMARY: usize = 128;

pub(super) struct Commit<'a> {
    client: &'a TxnClient,
    start: Timestamp,
    options: TxnOptions,
    began: Instant,
    locks: Option<&'a Locks>,
    /// In key order, and at least one.
    mutations: Vec<Mutation>,
    primary: Bytes,
    is_async: bool,
    /// Whether a request has asked for a commit in one phase.
    tried_one_phase: AtomicBool,
    /// Whether locks may have been written for which no background task is responsible yet.
    is_unfinished: AtomicBool,
}

/// What is known of the prewrites so far.
#[derive(Default)]
struct Progress {
    /// The keys that are prewritten.
    written: Vec<Bytes>,
    /// The keys of requests that were lost, and have not succeeded since.
    ambiguous: BTreeSet<Bytes>,
    /// Whether a request for a commit in one phase was lost.
    may_be_done: bool,
    /// Whether a store has responded with an error that every attempt would meet.
    is_refuted: bool,
    /// Whether a store has fallen back to two-phase commit.
    has_two_phases: bool,
    /// The largest timestamp that a store has returned.
    commit: Timestamp,
    /// Whether a store has committed all keys.
    is_done: bool,
}

/// The size that a key adds to a prewrite.
fn prewrite_size(key: &Bytes, value_bytes: usize, primary: &[u8]) -> usize {
    key_size(key) + value_bytes + primary.len()
}

impl TxnClient {
    /// The number of leading writes that one transaction would commit in one phase, because they
    /// share a region and fit into one request. A value of `None` is a deletion.
    ///
    /// The count is at least 1 if there is a write. It is too high if the region has split since
    /// this client cached it.
    ///
    /// # Errors
    /// Fails if placement does not name the first key's region in time.
    #[doc(hidden)]
    pub async fn one_phase_count(
        &self,
        writes: &BTreeMap<Bytes, Option<Bytes>>,
    ) -> Result<usize, ClientError> {
        let Some(first) = writes.keys().next() else { return Ok(0) };
        let route = self.kv.locate::<PrewriteRequest>(first).await?;
        let mut bytes = 0;
        let fitting = writes.iter().take_while(|(key, value)| {
            bytes += prewrite_size(key, value.as_ref().map_or(0, Bytes::len), first);
            bytes <= PrewriteRequest::MAX_BYTES
                && route.contains(&self.kv.routing_key::<PrewriteRequest>(key))
        });
        Ok(fitting.count().max(1))
    }
}

impl<'a> Commit<'a> {
    pub(super) fn new(
        client: &'a TxnClient,
        start: Timestamp,
        options: TxnOptions,
        began: Instant,
        entries: BTreeMap<Bytes, Entry>,
        locks: Option<&'a Locks>,
    ) -> Self {
        let is_async = options.async_commit
            && entries.len() <= MAX_ASYNC_KEYS
            && entries.keys().map(Bytes::len).sum::<usize>() <= MAX_ASYNC_KEY_BYTES;
        let mutation = |(key, entry): (Bytes, Entry)| {
            let (op, value) = match entry.value.flatten() {
                _ if !entry.is_written => (Op::Lock, Bytes::new()),
                Some(value) if entry.must_be_new => (Op::Insert, value),
                Some(value) => (Op::Put, value),
                None => (Op::Del, Bytes::new()),
            };
            Mutation { op: op.into(), key, value, ..Default::default() }
        };
        let mutations: Vec<Mutation> = entries.into_iter().map(mutation).collect();
        assert!(!mutations.is_empty(), "a commit has at least one mutation");
        debug_assert!(mutations.is_sorted_by(|a, b| a.key < b.key), "mutations are in key order");
        let primary = locks.and_then(|locks| locks.primary.as_ref());
        let primary = primary.unwrap_or(&mutations[0].key).clone();
        let tried_one_phase = AtomicBool::new(false);
        Commit {
            client,
            start,
            options,
            began,
            locks,
            mutations,
            primary,
            is_async,
            tried_one_phase,
            is_unfinished: AtomicBool::new(false),
        }
    }

    pub(super) async fn run(self) -> Result<Timestamp, ClientError> {
        // A pessimistic transaction has its heartbeat already.
        if self.locks.is_some() {
            return self.decide().await;
        }
        let (primary, ttl) = (self.primary.clone(), self.options.lock_ttl);
        tokio::select! {
            biased;
            ended = self.decide() => ended,
            never = self.client.keep_alive(primary, self.start, ttl) => match never {},
        }
    }

    async fn decide(&self) -> Result<Timestamp, ClientError> {
        let (mut progress, started) = (Progress::default(), Instant::now());
        if let Err(error) = self.prewrite(&mut progress).await {
            if self.may_commit(&progress) {
                let key = progress.ambiguous.first().unwrap_or(&self.primary).clone();
                // Most other errors mean that a store does not respond, and the caller has already
                // waited long enough.
                let settled = if error.is_retryable() {
                    Box::pin(self.client.resolve_outcome(self.start, key)).await.ok()
                } else {
                    None
                };
                match settled {
                    Some(Some(commit)) => return Ok(commit),
                    Some(None) => {}
                    None => return Err(unknown(CommitRequest::CALL, &self.primary, error)),
                }
            }
            return Err(Box::pin(self.roll_back(progress, error)).await);
        }
        if progress.is_done {
            self.is_unfinished.store(false, Ordering::Relaxed);
            return Ok(progress.commit);
        }
        // Without async commit, a store returns a timestamp only if a lost one-phase request has
        // already committed the transaction.
        let is_decided = !progress.has_two_phases && (self.is_async || progress.may_be_done);
        let commit = if is_decided {
            progress.commit
        } else {
            match Box::pin(self.commit_primary(&mut progress)).await {
                Ok(commit) => commit,
                Err(error @ ClientError::OutcomeUnknown { .. }) => return Err(error),
                Err(error) => return Err(Box::pin(self.roll_back(progress, error)).await),
            }
        };
        self.is_unfinished.store(false, Ordering::Relaxed);
        if !progress.written.is_empty() {
            let request = self.second_phase(commit, is_decided);
            self.client.commit_secondaries(request, progress.written, started.elapsed()).await;
        }
        Ok(commit)
    }

    /// Whether the transaction may commit without another request of this client.
    fn may_commit(&self, progress: &Progress) -> bool {
        let may_be_whole =
            progress.written.len() + progress.ambiguous.len() == self.mutations.len();
        let by_its_locks = self.is_async && may_be_whole && !progress.has_two_phases;
        !progress.is_refuted && (progress.may_be_done || by_its_locks)
    }

    async fn prewrite(&self, progress: &mut Progress) -> Result<(), ClientError> {
        // A store knows only the reads that it has served. A fresh timestamp also keeps the commit
        // out of snapshots that were taken before this call and are read later.
        let stores_choose = self.is_async || self.options.one_phase;
        // A key may be locked as of a commit timestamp that placement has not issued yet. A commit
        // above that would be invisible to the transaction that starts at it.
        let is_ahead = self.locks.is_some_and(|locks| locks.for_update > self.start);
        let asks = !self.options.causal || is_ahead;
        let after = if stores_choose && asks { self.client.timestamp().await? } else { self.start };
        let least = after.max(self.locks.map_or(self.start, |locks| locks.for_update)).next();
        let mut waiter = LockWaiter::new(&self.client.kv, self.options.lock_wait);
        let mut left = self.mutations.clone();
        self.is_unfinished.store(true, Ordering::Relaxed);
        loop {
            let is_retry = !progress.ambiguous.is_empty();
            let request = |mutations| self.first_phase(mutations, least, is_retry);
            let size = |mutation: &Mutation| {
                prewrite_size(&mutation.key, mutation.value.len(), &self.primary)
            };
            let fan_out =
                self.client.kv.fan_out(left, |mutation| &mutation.key, size, request).await;
            let locks;
            (left, locks) = self.note_prewrites(fan_out, progress)?;
            if left.is_empty() {
                return Ok(());
            }
            Box::pin(self.resolve_and_wait(locks, &mut waiter)).await?;
        }
    }

    fn first_phase(
        &self,
        mutations: Vec<Mutation>,
        least: Timestamp,
        is_retry: bool,
    ) -> PrewriteRequest {
        let mut request = PrewriteRequest {
            context: is_retry.then(|| Context { is_retry_request: true, ..Default::default() }),
            primary_lock: self.primary.clone(),
            start_version: self.start.0,
            lock_ttl: lock_ttl(&self.options, self.began),
            txn_size: self.mutations.len() as u64,
            min_commit_ts: least.0,
            use_async_commit: self.is_async,
            // One-phase commit is off once a split has separated the keys.
            try_one_pc: self.options.one_phase && mutations.len() == self.mutations.len(),
            ..Default::default()
        };
        self.tried_one_phase.fetch_or(request.try_one_pc, Ordering::Relaxed);
        if self.is_async && mutations.iter().any(|mutation| mutation.key == self.primary) {
            let keys = self.mutations.iter().map(|mutation| &mutation.key);
            request.secondaries = keys.filter(|key| **key != self.primary).cloned().collect();
        }
        if let Some(locks) = self.locks {
            request.for_update_ts = locks.for_update.0;
            request.pessimistic_actions =
                vec![PessimisticAction::DoPessimisticCheck.into(); mutations.len()];
            // A delayed request may have retaken a lost lock after a newer version was committed
            // (tidb#43540). The store detects that by the lock's different timestamp.
            let expected = |(index, mutation): (u32, &Mutation)| ForUpdateTsConstraint {
                index,
                expected_for_update_ts: locks.held[&mutation.key].0,
            };
            request.for_update_ts_constraints = (0..).zip(&mutations).map(expected).collect();
        }
        PrewriteRequest { mutations, ..request }
    }

    /// Records the responses. Returns the mutations that met locks, and those locks.
    fn note_prewrites(
        &self,
        fan_out: FanOut<Mutation, PrewriteResponse>,
        progress: &mut Progress,
    ) -> Result<(Vec<Mutation>, Vec<LockInfo>), ClientError> {
        let FanOut { completed, lost, mut error } = fan_out;
        let parts = lost.iter().chain(completed.iter().map(|(part, _)| part));
        for part in parts.filter(|part| part.write_state.unknown().is_some()) {
            progress.ambiguous.extend(part.items.iter().map(|mutation| mutation.key.clone()));
        }
        // A lost request with all keys leaves all of them in doubt, however they were partitioned
        // later.
        progress.may_be_done |= self.tried_one_phase.load(Ordering::Relaxed)
            && progress.written.is_empty()
            && progress.ambiguous.len() == self.mutations.len();
        let (mut left, mut locks) = (Vec::new(), Vec::new());
        for (part, response) in completed {
            if response.errors.is_empty() {
                let commit = response.min_commit_ts.max(response.one_pc_commit_ts);
                progress.commit = progress.commit.max(Timestamp(commit));
                progress.has_two_phases |= commit == 0;
                progress.is_done |= response.one_pc_commit_ts != 0;
                for Mutation { key, .. } in part.items {
                    progress.ambiguous.remove(&key);
                    progress.written.push(key);
                }
                continue;
            }
            for mut refusal in response.errors {
                if let Some(lock) = refusal.locked.take() {
                    locks.push(*lock);
                    continue;
                }
                let is_lasting = refusal.conflict.is_some() || refusal.already_exist.is_some();
                if is_lasting || error.is_none() {
                    error = Some(failure(PrewriteRequest::CALL, &part.items[0].key, refusal));
                }
                progress.is_refuted |= is_lasting;
            }
            left.extend(part.items);
        }
        debug_assert!(
            progress.written.len() + progress.ambiguous.len() <= self.mutations.len(),
            "no key is both prewritten and ambiguous"
        );
        // The plain locks of this transaction show that it has not committed in one phase.
        progress.may_be_done &= !progress.has_two_phases;
        error.map_or(Ok((left, locks)), Err)
    }

    /// Waits until it is worth prewriting again. A prewrite waits only for older prewrites, so no
    /// deadlock can form. Any other live lock holder would commit after this transaction's start,
    /// which is a conflict.
    async fn resolve_and_wait(
        &self,
        locks: Vec<LockInfo>,
        waiter: &mut LockWaiter,
    ) -> Result<(), ClientError> {
        let conflict = |lock: &LockInfo| ClientError::Conflict {
            key: lock.key.clone(),
            other: Timestamp(lock.lock_version),
        };
        let (mut awaited, mut gone) = (None, None);
        for resolution in self.client.resolve(locks, Purpose::Write).await? {
            match resolution.txn_status {
                TxnStatus::Alive
                    if is_pessimistic(&resolution.lock)
                        || resolution.lock.lock_version > self.start.0 =>
                {
                    return Err(conflict(&resolution.lock));
                }
                TxnStatus::Alive => awaited = Some(resolution.lock),
                _ => gone = Some(resolution.lock),
            }
        }
        match (awaited, gone) {
            (Some(lock), _) => waiter.pause(&lock).await,
            (None, Some(lock)) if !waiter.take_round() => waiter.check(&lock),
            _ => Ok(()),
        }
    }

    fn second_phase(&self, commit: Timestamp, use_async_commit: bool) -> CommitRequest {
        CommitRequest {
            start_version: self.start.0,
            commit_version: commit.0,
            primary_key: self.primary.clone(),
            use_async_commit,
            ..Default::default()
        }
    }

    /// Commits the primary, and keys of its region with it. Leaves the others in `progress`.
    async fn commit_primary(&self, progress: &mut Progress) -> Result<Timestamp, ClientError> {
        let (call, primary, started) = (CommitRequest::CALL, &self.primary, Instant::now());
        let (kv, routing_key) = (&self.client.kv, memcomparable::encode(primary));
        let keys_in = |route: &Route| -> Vec<Bytes> {
            let others = self.mutations.iter().map(|mutation| &mutation.key);
            let near =
                others.filter(|key| *key != primary && route.contains(&memcomparable::encode(key)));
            [primary].into_iter().chain(near.take(MAX_KEYS_WITH_PRIMARY)).cloned().collect()
        };
        loop {
            // Take a fresh timestamp, and never the one to which a reader has pushed the lock,
            // which may be ahead of placement.
            let commit = self.client.timestamp().await?.max(progress.commit);
            let request = |route: &Route| CommitRequest {
                keys: keys_in(route),
                commit_role: CommitRole::Primary.into(),
                ..self.second_phase(commit, false)
            };
            let mut write_state = WriteState::default();
            let error = match kv
                .call_region_with_state(At::Key, &routing_key, primary, request, &mut write_state)
                .await
            {
                Err(error) => error,
                Ok((route, response)) => match response.error {
                    None => {
                        let done: BTreeSet<Bytes> = keys_in(&route).into_iter().collect();
                        progress.written.retain(|key| !done.contains(key));
                        return Ok(commit);
                    }
                    // The lock is gone, so a lost attempt can no longer commit. But one may have
                    // committed already, and its version may have been collected since.
                    Some(error) if error.txn_lock_not_found.is_some() => {
                        let error = failure(call, primary, *error);
                        if write_state.unknown().is_none() || self.is_above_safe_point(commit).await
                        {
                            return Err(error);
                        }
                        error
                    }
                    // A reader has pushed the minimum commit timestamp past its read, so lost
                    // attempts fail too.
                    Some(ref error) if error.commit_ts_expired.is_some() => {
                        if started.elapsed() < kv.deadline {
                            continue;
                        }
                        let (key, waited) = (primary.clone(), waited_since(started));
                        let reason = "readers kept moving the commit behind their reads".into();
                        return Err(ClientError::Deadline { call, key, waited, reason });
                    }
                    Some(error) => failure(call, primary, *error),
                },
            };
            return Err(if write_state.unknown().is_some() {
                unknown(call, primary, error)
            } else {
                error
            });
        }
    }

    /// Whether it is certain that no version at this timestamp has been collected.
    async fn is_above_safe_point(&self, commit: Timestamp) -> bool {
        self.client.gc_safe_point().await.is_ok_and(|safe_point| safe_point < commit)
    }

    /// Removes what was prewritten of a transaction that cannot commit, and returns `error`.
    async fn roll_back(&self, progress: Progress, error: ClientError) -> ClientError {
        self.is_unfinished.store(false, Ordering::Relaxed);
        let keys: Vec<Bytes> = progress.written.into_iter().chain(progress.ambiguous).collect();
        if keys.is_empty() {
            return error;
        }
        let start = self.start;
        let task = self
            .client
            .finish(start, None, |client| async move { client.roll_back(start, keys).await });
        // Wait for the rollback, because a rerun of the transaction would meet these locks. After a
        // deadline, do not wait: a store is not responding.
        if !matches!(error, ClientError::Deadline { .. }) {
            let _ = self.client.join(task).await;
        }
        error
    }
}

impl Drop for Commit<'_> {
    fn drop(&mut self) {
        if !*self.is_unfinished.get_mut() {
            return;
        }
        let (start, primary) = (self.start, self.primary.clone());
        let keys = self.mutations.drain(..).map(|mutation| mutation.key).collect();
        self.client.finish(start, None, |client| async move {
            client.finish_undecided(start, primary, keys).await
        });
    }
}
