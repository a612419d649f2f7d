//! `KvPessimisticLock` on ranges: keeps other writers out of them until the transaction ends.
//!
//! | a range has | response |
//! |---|---|
//! | another transaction's range lock | the request waits for it, and locks nothing meanwhile |
//! | other transactions' locks on keys | the range is locked, and the request then waits for those locks |
//! | versions after `for_update_ts` | success: the transaction reads afterwards |
//!
//! The range is locked first because busy writers might never leave it free. So after an error the
//! lock may still be there. The request waits in the queue of a key, where deadlocks are detected.

use std::sync::Arc;
use std::time::Duration;

use esker_model::Timestamp;
use esker_rpc::proto::kvrpcpb::KeyError;
use tokio::time::Instant;

use super::RangeWrites;
use super::locks::Held;
use crate::target::Target;
use crate::txn::key::Key;
use crate::txn::key_error::{abort, locked, too_old};
use crate::txn::lock_wait::{Waiter, Woken};
use crate::txn::record::{Lock, LockKind};
use crate::txn::scheduler::{CommandContext, Needs};
use crate::{Storage, StorageError};

/// The result of one attempt.
enum Attempt {
    Locked,
    Waits,
    Blocked(Box<KeyError>),
}

/// Locks ranges with copies of the pessimistic `lock`.
pub(in crate::txn) async fn lock_ranges(
    storage: &Storage,
    target: Target,
    (ranges, lock): (RangeWrites, Lock),
    (waiter, max_wait): (Arc<Waiter>, Duration),
) -> Result<(), StorageError> {
    if ranges.ranges.iter().any(|(_, kind)| *kind != LockKind::Lock) {
        return Err(abort("a pessimistic lock cannot delete a range".into()).into());
    }
    let until = Instant::now() + max_wait;
    let needs =
        Needs { bytes: ranges.bytes(), safe_point: true, space: true, ..Needs::for_ranges() };
    loop {
        let queued = (Instant::now() < until).then(|| waiter.clone());
        let (ranges, lock) = (ranges.clone(), lock.clone());
        let attempt = move |cx: CommandContext<'_>| decide(cx, ranges, lock, queued.as_deref());
        match storage.execute(target, Vec::<Key>::new(), needs, attempt).await? {
            Attempt::Locked => return Ok(()),
            Attempt::Blocked(error) => return Err(StorageError::Key(error)),
            Attempt::Waits => {}
        }
        let has_moved = || storage.has_moved(target);
        if let Woken::Deadlock(deadlock) = waiter.wait(until, has_moved).await {
            return Err(KeyError { deadlock: Some(*deadlock), ..KeyError::default() }.into());
        }
    }
}

fn decide(
    cx: CommandContext<'_>,
    mut ranges: RangeWrites,
    lock: Lock,
    waiter: Option<&Waiter>,
) -> Result<Attempt, StorageError> {
    let (start_ts, reader) = (lock.start_ts, cx.reader);
    if start_ts <= cx.safe_point {
        return Err(too_old(start_ts, cx.safe_point).into());
    }
    ranges.clip(cx.region)?;
    let wait_for = |key: &Key, lock: &Lock| {
        if waiter.is_some_and(|waiter| waiter.join_side(key, lock.start_ts)) {
            Attempt::Waits
        } else {
            Attempt::Blocked(Box::new(locked(&key.plain, lock)))
        }
    };
    for (range, _) in &ranges.ranges {
        let is_foreign = |lock: &Lock| lock.start_ts != start_ts;
        if let Some(other) = reader.range_locks(range, 1, is_foreign)?.first() {
            return Ok(wait_for(&other.key, &other.lock));
        }
    }
    for (range, _) in &ranges.ranges {
        let held = Held { lock: lock.clone(), floor: Timestamp::MAX };
        cx.changes.ranges.lock(reader, range, held)?;
    }
    for (range, _) in &ranges.ranges {
        if let Some((key, other)) = reader.foreign_key_locks(range, start_ts)?.first() {
            return Ok(wait_for(key, other));
        }
    }
    Ok(Attempt::Locked)
}
