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
//! Operands have their own table in [`operands`].
//!
//! `CheckNotExists` leaves no lock, unless the commit depends on one there: see [`Prewrite::locks_checked_key`].
//!
//! With `use_async_commit`, the locks get a `min_commit_ts` above every read so far. With
//! `try_one_pc`, the keys are committed at that timestamp at once. If it is above `max_commit_ts`,
//! they get ordinary locks instead. A response with such a timestamp waits until placement has
//! reached it: see `clock`.
//!
//! With `exact_commit_ts`, the timestamp is that one, unless another transaction has read one of
//! the keys at or after it. They then get ordinary locks, or nothing if the timestamp is required.

mod check;
mod commit_ts;
mod operands;
mod request;
mod with_ranges;
mod with_reads;
mod write;

use bytes::Bytes;
use esker_model::operand::Operand;
use esker_model::{KeyRange, Timestamp};
use esker_rpc::admission::responses::ResponsePermit;
use esker_rpc::proto::kvrpcpb::write_conflict::Reason;
use esker_rpc::proto::kvrpcpb::*;
use esker_rpc::service::Caller;
use tokio::sync::oneshot;

use crate::reads::reserve_now;
use crate::txn::key::Key;
use crate::txn::key_error::lock_bytes;
use crate::txn::ranges::RangeWrites;
use crate::txn::reader::Outcome;
use crate::txn::record::{Lock, LockKind};
use crate::txn::scheduler::{CommandContext, Needs};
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
    /// If there are any, they take the place of the value.
    operands: Vec<Operand>,
    value_ttl_ms: Option<u64>,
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
    /// Nothing, because operands conflict with no earlier write.
    Commutes,
}

struct Prewrite {
    /// One for each key.
    changes: Vec<Change>,
    /// The fields that all of the request's locks share.
    lock: Lock,
    secondaries: Vec<Bytes>,
    /// The stored ranges that the request deletes.
    deleted: Vec<KeyRange>,
    is_async: bool,
    tries_one_phase: bool,
    max_commit_ts: Timestamp,
    /// The only timestamp at which the keys may commit without a second phase.
    exact_commit_ts: Option<Timestamp>,
    /// Whether the request fails where it would otherwise fall back to two phases.
    requires_exact: bool,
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
    let mut response = if request.mutations.iter().any(operands::is_operand) {
        Box::pin(operands::prewrite_in_turn(storage, request, &caller)).await?
    } else {
        attempt(storage, request, &caller).await?
    };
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

async fn attempt(
    storage: &Storage,
    mut request: PrewriteRequest,
    caller: &Caller,
) -> Result<PrewriteResponse, StorageError> {
    match request.reads.take() {
        Some(reads) => Box::pin(with_reads::commit(storage, request, &reads, caller)).await,
        None => prewrite_and_wait(storage, request).await,
    }
}

async fn prewrite_and_wait(
    storage: &Storage,
    request: PrewriteRequest,
) -> Result<PrewriteResponse, StorageError> {
    let target = storage.target(request.context.as_ref())?;
    storage.checked(target.region, request.start_version).await?;
    let mut latest = request.start_version.max(request.for_update_ts);
    let commit_ts = request.min_commit_ts.max(request.exact_commit_ts);
    if request.requires_exact_commit_ts {
        storage.checked_ahead(target.region, commit_ts).await?;
    } else {
        latest = latest.max(commit_ts);
    }
    storage.checked(target.region, latest).await?;
    request::features(&request).try_for_each(|feature| storage.require(feature))?;
    let ranges = RangeWrites::of(storage, &target, &request.ranges)?;
    let (keys, prewrite) = Prewrite::of(&target, request)?;
    let values = prewrite.changes.iter().map(|change| change.value.len());
    let needs = Needs {
        bytes: values.chain(prewrite.secondaries.iter().map(Bytes::len)).sum::<usize>()
            + keys.len() * prewrite.lock.primary.len(),
        safe_point: true,
        max_ts: prewrite.is_async || prewrite.tries_one_phase,
        space: prewrite.changes.iter().any(|change| change.kind == Some(LockKind::Put)),
        may_join_batch: prewrite.has_operands(),
        writer: (!prewrite.has_operands()).then_some(prewrite.lock.start_ts),
        ..Needs::default()
    };
    if let Some(ranges) = ranges {
        return Box::pin(with_ranges::prewrite(storage, target, (keys, prewrite), ranges, needs))
            .await;
    }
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

impl Prewrite {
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
            None if self.has_operands() => self.write_with_operands(cx, found),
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
}
