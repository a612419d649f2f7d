//! The first phase: the prewrite of keys and of deleted ranges, and the waits for others' locks.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use esker_model::{KeyRange, Timestamp};
use esker_rpc::proto::kvrpcpb::prewrite_request::{ForUpdateTsConstraint, PessimisticAction};
use esker_rpc::proto::kvrpcpb::{
    Context, LockInfo, Mutation, Op, PrewriteRequest, PrewriteResponse,
};

use super::{Commit, Progress, Protocol, prewrite_size};
use crate::error::ClientError;
use crate::kv::{FanOut, RegionRequest, Route};
use crate::txn::integer::is_operand;
use crate::txn::pessimistic::RangeLocker;
use crate::txn::range_set::to_mutations;
use crate::txn::resolve::{LockWaiter, Purpose, TxnStatus, conflict_with, is_pessimistic};
use crate::txn::validate::to_read_set;
use crate::txn::{failure, lock_ttl};

impl Commit<'_> {
    /// Prewrites mutations until each has succeeded, or a store has refused their versionstamps.
    pub(super) async fn prewrite(
        &self,
        mut left: Vec<Mutation>,
        progress: &mut Progress,
    ) -> Result<(), ClientError> {
        let mut waiter = LockWaiter::new(&self.client.kv, self.options.lock_wait);
        loop {
            let is_retry = !progress.ambiguous.is_empty();
            let request = |route: &Route, mutations| self.first_phase(route, mutations, is_retry);
            let size = |mutation: &Mutation| {
                prewrite_size(&mutation.key, mutation.value.len(), &self.primary)
            };
            let fan_out =
                self.client.kv.fan_out_routed(left, |mutation| &mutation.key, size, request).await;
            let locks;
            (left, locks) = self.note_prewrites(fan_out, progress)?;
            if left.is_empty() {
                return Ok(());
            }
            if !progress.is_fenced && !self.deleted.is_empty() {
                Box::pin(self.fence(progress)).await?;
                continue;
            }
            // A transaction that holds no lock cannot be part of a deadlock.
            let holds_none = self.locks.is_none()
                && !progress.is_fenced
                && progress.written.is_empty()
                && progress.ambiguous.is_empty();
            let can_follow = |key: &Bytes| {
                holds_none && left.iter().any(|it| it.key == *key && is_operand(it.op()))
            };
            Box::pin(self.resolve_and_wait(locks, can_follow, &mut waiter)).await?;
        }
    }

    /// The fields that all prewrites of the transaction share.
    fn request(&self) -> PrewriteRequest {
        PrewriteRequest {
            primary_lock: self.primary.clone(),
            start_version: self.start.0,
            lock_ttl: lock_ttl(&self.options, self.began),
            txn_size: self.mutations.len() as u64,
            min_commit_ts: self.least.0,
            for_update_ts: self.locks.map_or(0, |locks| locks.for_update.0),
            pinned: self.is_pinned,
            ..Default::default()
        }
    }

    fn first_phase(
        &self,
        route: &Route,
        mutations: Vec<Mutation>,
        is_retry: bool,
    ) -> PrewriteRequest {
        let mut request = PrewriteRequest {
            context: is_retry.then(|| Context { is_retry_request: true, ..Default::default() }),
            use_async_commit: self.is_async,
            // One-phase commit is off once a split has separated the keys.
            try_one_pc: self.protocol != Protocol::TwoPhases
                && self.options.one_phase
                && mutations.len() == self.mutations.len()
                && (self.protocol != Protocol::OneRegion || self.holds_the_rest(route)),
            ..self.request()
        };
        self.tried_one_phase.fetch_or(request.try_one_pc, Ordering::Relaxed);
        if request.try_one_pc || self.is_async {
            request.exact_commit_ts = self.exact.map_or(0, |exact| exact.0);
        }
        if request.try_one_pc && self.protocol == Protocol::OneRegion {
            let reads = self.reads.as_ref().filter(|_| !self.is_validated);
            request.reads =
                reads.map(|it| Box::new(to_read_set(it.at, it.keys.clone(), &it.ranges)));
            request.ranges = to_mutations(&self.deleted, Op::Del);
            request.requires_exact_commit_ts = !self.stamped.is_empty();
        }
        if self.is_async && mutations.iter().any(|mutation| mutation.key == self.primary) {
            let keys = self.mutations.iter().map(|mutation| &mutation.key);
            request.secondaries = keys.filter(|key| **key != self.primary).cloned().collect();
        }
        for (index, mutation) in (0..).zip(&mutations) {
            let Some(locks) = self.locks else { break };
            // Operands, versionstamped keys and anchors are not locked in advance.
            let Some(as_of) = locks.held.get(&mutation.key) else {
                request.pessimistic_actions.push(PessimisticAction::DoConstraintCheck.into());
                continue;
            };
            request.pessimistic_actions.push(PessimisticAction::DoPessimisticCheck.into());
            // A delayed request may have retaken a lost lock after a newer version was committed
            // (tidb#43540). The store detects that by the lock's different timestamp.
            let constraint = ForUpdateTsConstraint { index, expected_for_update_ts: as_of.0 };
            request.for_update_ts_constraints.push(constraint);
        }
        PrewriteRequest { mutations, ..request }
    }

    /// Whether a region holds what a one-phase request carries besides its mutations.
    fn holds_the_rest(&self, route: &Route) -> bool {
        let Some(held) = self.client.kv.keys_in::<PrewriteRequest>(route) else { return false };
        self.deleted.iter().all(|range| held.contains_range(range))
            && (self.is_validated || self.reads.as_ref().is_none_or(|reads| reads.fit_into(&held)))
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
            // After a lost request, the refusal is an error, and the outcome is settled.
            if response.errors[0].commit_ts_unavailable.is_some() && progress.ambiguous.is_empty() {
                progress.is_stamp_refused = true;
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
                // A lost request may have validated the reads at an earlier timestamp.
                progress.is_refuted |= is_lasting && (self.reads.is_none() || self.is_validated);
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
    /// which is a conflict, unless the write of that key `can_follow` any commit.
    async fn resolve_and_wait(
        &self,
        locks: Vec<LockInfo>,
        can_follow: impl Fn(&Bytes) -> bool,
        waiter: &mut LockWaiter,
    ) -> Result<(), ClientError> {
        let (mut awaited, mut gone) = (None, None);
        for resolution in self.client.resolve(locks, Purpose::Write).await? {
            let lock = resolution.lock;
            let is_older = !is_pessimistic(&lock) && lock.lock_version <= self.start.0;
            match resolution.txn_status {
                TxnStatus::Alive if is_older || can_follow(&lock.key) => awaited = Some(lock),
                TxnStatus::Alive => return Err(conflict_with(&lock)),
                _ => gone = Some(lock),
            }
        }
        match (awaited, gone) {
            (Some(lock), _) => waiter.pause(&lock).await,
            (None, Some(lock)) if !waiter.take_round() => waiter.check(&lock),
            _ => Ok(()),
        }
    }

    /// Locks the deleted ranges as a pessimistic transaction would. A deletion needs a moment without
    /// any lock in its range, which busy writers would never leave. This lock turns new writers
    /// away, and waits for those that are there.
    pub(super) async fn fence(&self, progress: &mut Progress) -> Result<(), ClientError> {
        progress.is_fenced = true;
        let Commit { client, start, began, ref primary, ref options, .. } = *self;
        RangeLocker { client, primary, start, options, began }.lock(self.deleted.clone()).await
    }

    /// Prewrites the deletions of ranges, for a commit in two phases.
    pub(super) async fn prewrite_ranges(&self) -> Result<(), ClientError> {
        let mut waiter = LockWaiter::new(&self.client.kv, self.options.lock_wait);
        let request = |ranges: &[KeyRange]| PrewriteRequest {
            ranges: to_mutations(ranges, Op::Del),
            ..self.request()
        };
        let mut left = self.deleted.clone();
        while !left.is_empty() {
            let locks;
            (left, locks) = self.client.try_ranges(&left, request, |it| it.errors).await?;
            self.resolve_and_wait(locks, |_| false, &mut waiter).await?;
        }
        Ok(())
    }

    /// Stops readers from pushing the commit timestamp. They wait for the commit instead.
    pub(super) async fn pin(&mut self) -> Result<(), ClientError> {
        (self.is_pinned, self.is_async, self.protocol) = (true, false, Protocol::TwoPhases);
        let primary = self.mutations.iter().find(|mutation| mutation.key == self.primary);
        let primary = primary.expect("the primary has a mutation").clone();
        let mut progress = Progress { is_fenced: true, ..Progress::default() };
        self.prewrite(vec![primary], &mut progress).await
    }
}
