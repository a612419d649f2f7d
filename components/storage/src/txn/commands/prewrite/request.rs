//! The validation of a prewrite request, and its conversion to a [`Prewrite`].

use std::collections::HashSet;

use bytes::Bytes;
use esker_model::{Feature, Timestamp};
use esker_rpc::proto::kvrpcpb::prewrite_request::PessimisticAction;
use esker_rpc::proto::kvrpcpb::write_conflict::Reason;
use esker_rpc::proto::kvrpcpb::{Mutation, Op, PrewriteRequest};

use super::{Change, Check, Prewrite, operands};
use crate::StorageError;
use crate::target::Target;
use crate::txn::key::Key;
use crate::txn::key_error::abort;
use crate::txn::record::{Lock, LockKind};

/// The features whose records the request would store.
pub(super) fn features(request: &PrewriteRequest) -> impl Iterator<Item = Feature> {
    let of_keys = request.mutations.iter().filter_map(|mutation| match mutation.op() {
        Op::Add | Op::Min | Op::Max => Some(Feature::Operands),
        _ => (mutation.ttl_ms != 0).then_some(Feature::RowExpiry),
    });
    of_keys.chain((!request.ranges.is_empty()).then_some(Feature::RangeMutations))
}

pub(super) fn refused(why: &str) -> StorageError {
    abort(format!("the prewrite is refused: {why}")).into()
}

impl Change {
    fn of(mutation: Mutation, check: Check) -> Result<Change, StorageError> {
        let (kind, must_be_new) = match Op::try_from(mutation.op) {
            Ok(Op::Put | Op::Add | Op::Min | Op::Max) => (Some(LockKind::Put), false),
            Ok(Op::Insert) => (Some(LockKind::Put), true),
            Ok(Op::Del) => (Some(LockKind::Delete), false),
            Ok(Op::Lock) => (Some(LockKind::Lock), false),
            Ok(Op::CheckNotExists) => (None, true),
            _ => return Err(refused(&format!("operation {} cannot be prewritten", mutation.op))),
        };
        let (assertion, operands) = (mutation.assertion(), operands::of(&mutation)?);
        let check =
            if operands.is_empty() || check == Check::Locked { check } else { Check::Commutes };
        let value = match kind {
            // Copy the value: a slice would keep the whole incoming message in memory.
            Some(LockKind::Put) => Bytes::copy_from_slice(&mutation.value),
            _ => Bytes::new(),
        };
        let value_ttl_ms = Some(mutation.ttl_ms).filter(|ttl_ms| *ttl_ms != 0);
        if value_ttl_ms.is_some() && kind != Some(LockKind::Put) {
            return Err(refused("only the value of a put can expire"));
        }
        Ok(Change {
            kind,
            value,
            operands,
            value_ttl_ms,
            must_be_new,
            assertion,
            check,
            locked_at: None,
        })
    }
}

impl Prewrite {
    pub(super) fn of(
        target: &Target,
        request: PrewriteRequest,
    ) -> Result<(Vec<Key>, Prewrite), StorageError> {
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
        let exact_commit_ts = Some(Timestamp(request.exact_commit_ts)).filter(|ts| ts.0 != 0);
        if exact_commit_ts.is_some_and(|ts| ts.0 <= request.start_version) {
            return Err(refused("its exact commit timestamp is not after its start"));
        }
        if request.requires_exact_commit_ts && !(request.try_one_pc && exact_commit_ts.is_some()) {
            return Err(refused("only a one-phase commit with an exact timestamp can require it"));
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
            is_pinned: request.pinned,
            min_commit_ts: Timestamp(request.min_commit_ts),
            ..Lock::new(LockKind::Put, primary, Timestamp(request.start_version), request.lock_ttl)
        };
        let prewrite = Prewrite {
            changes,
            lock,
            deleted: Vec::new(),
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
            exact_commit_ts,
            requires_exact: request.requires_exact_commit_ts,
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
}
