//! The part of a prewrite that concerns `add`, `min` and `max`.
//!
//! | the key has | response |
//! |---|---|
//! | other transactions' operands, or versions after `start_ts` | success: the operands join the shared lock |
//! | this transaction's commit, in the lock or in a version | success with its timestamp, and nothing is written |
//! | this transaction's pessimistic lock | success, and no other operand joins |
//! | another lock, or a shared lock that is full | the request waits, and then gets `locked` |
//! | an older writer that waits for it, or has claimed it | the request waits, and then goes ahead |
//! | a value that is not an integer | `not_an_integer` |
//! | a value that overflows, or may with the other operands | `overflow`, or as if the lock were full |

use std::time::Duration;

use esker_model::Timestamp;
use esker_model::operand::{MAX_OPERANDS_PER_KEY, Operand, parse_integer};
use esker_mutants::bug;
use esker_rpc::proto::kvrpcpb::prewrite_request::PessimisticAction;
use esker_rpc::proto::kvrpcpb::{Mutation, Op, PrewriteRequest, PrewriteResponse};
use esker_rpc::service::Caller;
use tokio::time::Instant;

use super::request::refused;
use super::{Change, Found, Prewrite, attempt};
use crate::txn::key::Key;
use crate::txn::key_error::locked;
use crate::txn::lock_wait::Woken;
use crate::txn::operands::SharedLock;
use crate::txn::record::Lock;
use crate::txn::scheduler::CommandContext;
use crate::{Storage, StorageError};

/// The longest wait of one request for a lock. Afterwards the client checks whether the holder is
/// alive.
const MAX_WAIT: Duration = Duration::from_millis(250);

/// The longest that one request yields to other writers. A shared lock must drain in this time.
const MAX_YIELD: Duration = Duration::from_secs(1);

/// How often a waiting request looks again. It joins its queue without the latch, so it may miss a
/// release, and nothing announces the end of a claim.
const RECHECK_INTERVAL: Duration = Duration::from_millis(10);

fn operand(op: Op, number: i64) -> Option<Operand> {
    match op {
        Op::Add => Some(Operand::Add(number)),
        Op::Min => Some(Operand::Min(number)),
        Op::Max => Some(Operand::Max(number)),
        _ => None,
    }
}

pub(super) fn is_operand(mutation: &Mutation) -> bool {
    operand(mutation.op(), 0).is_some()
}

/// The operands of a mutation, in order. Any other mutation has none.
pub(super) fn of(mutation: &Mutation) -> Result<Vec<Operand>, StorageError> {
    if !is_operand(mutation) && mutation.later_operands.is_empty() {
        return Ok(Vec::new());
    }
    if mutation.later_operands.len() >= MAX_OPERANDS_PER_KEY {
        return Err(refused(&format!("a key has more than {MAX_OPERANDS_PER_KEY} operands")));
    }
    if mutation.ttl_ms != 0 || mutation.assertion != 0 {
        return Err(refused("an operand has a time to live or an assertion"));
    }
    let first = parse_integer(&mutation.value).and_then(|number| operand(mutation.op(), number));
    let later = mutation.later_operands.iter().map(|later| operand(later.op(), later.value));
    let all = std::iter::once(first).chain(later).collect::<Option<_>>();
    all.ok_or_else(|| refused("an operand is not add, min or max with a decimal 64-bit integer"))
}

/// Runs a prewrite with operands, which waits for its turn at its counters.
pub(super) async fn prewrite_in_turn(
    storage: &Storage,
    request: PrewriteRequest,
    caller: &Caller,
) -> Result<PrewriteResponse, StorageError> {
    let (target, shared) = (storage.target(request.context.as_ref())?, storage.txn());
    let start_ts = Timestamp(request.start_version);
    let mut counters = Vec::new();
    for (at, mutation) in request.mutations.iter().enumerate() {
        // A transaction that holds the key's lock has its turn already.
        let action = request.pessimistic_actions.get(at).copied();
        if is_operand(mutation) && action != Some(PessimisticAction::DoPessimisticCheck.into()) {
            counters.push(Key::new(&target, &mutation.key)?);
        }
    }
    counters.iter().for_each(|key| shared.counters.insert(key));
    let holds_no_lock = request.try_one_pc && request.for_update_ts == 0;
    let now_ms = storage.store().clock().wall_ms();
    let waiter = shared.waits.adder(start_ts, holds_no_lock, now_ms, caller.tenant);
    let (began, mut locked_since, mut is_refused) = (Instant::now(), None, false);
    let response = loop {
        let may_wait = |since: Instant, limit| !is_refused && since.elapsed() < limit;
        let is_wanted = |key: &&Key| {
            shared.counters.is_claimed_before(key, start_ts) || waiter.is_behind_others(key)
        };
        let (key, holder) = match counters.iter().find(is_wanted) {
            Some(key) if may_wait(began, MAX_YIELD) => (key, None),
            _ => {
                let outcome = attempt(storage, request.clone(), caller).await;
                let since = *locked_since.get_or_insert_with(Instant::now);
                match locked_counter(&outcome, &counters) {
                    Some((key, holder)) if may_wait(since, MAX_WAIT) && holder != start_ts => {
                        (key, Some(holder))
                    }
                    _ => break outcome?,
                }
            }
        };
        let (recheck_at, has_moved) =
            (Instant::now() + RECHECK_INTERVAL, || storage.has_moved(target));
        is_refused = !waiter.join(key, holder)
            || matches!(waiter.wait(recheck_at, has_moved).await, Woken::Deadlock(_))
            || has_moved();
    };
    drop(waiter);
    storage.commit_wait(target.region, Timestamp(response.lowest_commit_ts)).await?;
    Ok(response)
}

/// The first counter on which an attempt has met a lock, and that lock's transaction.
fn locked_counter<'a>(
    outcome: &Result<PrewriteResponse, StorageError>,
    counters: &'a [Key],
) -> Option<(&'a Key, Timestamp)> {
    let errors = match outcome {
        Ok(response) => &response.errors[..],
        Err(StorageError::Key(error)) => std::slice::from_ref(&**error),
        Err(_) => &[],
    };
    errors.iter().filter_map(|error| error.locked.as_deref()).find_map(|lock| {
        let key = counters.iter().find(|key| key.plain == lock.key)?;
        Some((key, Timestamp(lock.lock_version)))
    })
}

impl Prewrite {
    pub(super) fn has_operands(&self) -> bool {
        self.changes.iter().any(|change| !change.operands.is_empty())
    }

    /// The key's lock as far as it concerns this change: the transaction's own entry in a shared
    /// lock, and only a range lock if the change may join that lock.
    pub(super) fn lock_of(
        &self,
        cx: &CommandContext<'_>,
        key: &Key,
        change: &Change,
    ) -> Result<Option<Lock>, StorageError> {
        let start_ts = self.lock.start_ts;
        let lock = cx.reader.lock_for_writer(key, start_ts)?;
        let Some(oldest @ Lock { shared: Some(shared), .. }) = &lock else { return Ok(lock) };
        if let Some(own) = shared.holders().find(|holder| holder.start_ts == start_ts) {
            Ok(Some(own.clone()))
        } else if !change.operands.is_empty() && !shared.is_exclusive() {
            cx.reader.foreign_range_lock(key, start_ts)
        } else if oldest.start_ts == start_ts {
            // The transaction has committed earlier in this batch, which any error brings to light.
            Err(locked(&key.plain, oldest).into())
        } else {
            Ok(lock)
        }
    }

    /// Writes a prewrite with operands, whose keys have all passed their checks.
    pub(super) fn write_with_operands(
        mut self,
        cx: CommandContext<'_>,
        found: Vec<Found>,
    ) -> Result<PrewriteResponse, StorageError> {
        let start_ts = self.lock.start_ts;
        // The bound that the counters put on the commit timestamp, for new and for earlier entries.
        let (mut lowest, mut prewritten) = (Timestamp::ZERO, Timestamp::ZERO);
        for ((key, change), found) in cx.keys.iter().zip(&self.changes).zip(&found) {
            match found {
                _ if change.operands.is_empty() => continue,
                Found::Prewritten(own) => {
                    prewritten = prewritten.max(own.min_commit_ts);
                    continue;
                }
                Found::Ready(_) => {}
            }
            // No conflict reveals an earlier attempt's commit, so look for it.
            if (cx.recent.may_have(cx.reader, key, start_ts) || cx.reader.lock(key)?.is_some())
                && !bug!(RepeatOperand)
                && let Some(response) = self.as_committed(&cx, std::slice::from_ref(key))?
            {
                return Ok(response);
            }
            let mut entry = Lock { operands: change.operands.clone(), ..self.lock.clone() };
            if self.is_async && key.plain == entry.primary {
                entry.secondaries.clone_from(&self.secondaries);
            }
            let shared = SharedLock::of(cx.reader, key, &entry)?;
            shared.admit(key, &entry)?;
            lowest = lowest.max(shared.lowest_commit_ts());
        }
        let asked = self.lock.lowest_commit_ts();
        self.lock.min_commit_ts = asked.max(lowest);
        let mut response = self.write(cx, found)?;
        // The client of a two-phase commit takes its timestamp from placement, which may be behind
        // a computed version. The response waits until it no longer is.
        let lowest = lowest.max(prewritten);
        if lowest > asked && response.min_commit_ts == 0 && response.one_pc_commit_ts == 0 {
            response.lowest_commit_ts = lowest.0;
        }
        Ok(response)
    }
}
