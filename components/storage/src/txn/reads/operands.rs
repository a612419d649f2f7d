//! Reads of a key with a shared lock.
//!
//! Each undecided entry is checked like a lock of its own. If none of them blocks the read, the
//! committed entries up to its timestamp are folded for it, and nothing is written.

use std::time::Duration;

use bytes::Bytes;
use esker_model::Timestamp;
use esker_mutants::bug;
use esker_rpc::admission::responses::ResponsePermit;
use esker_rpc::proto::kvrpcpb::{GetRequest, GetResponse};
use esker_rpc::service::Caller;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::time::{Instant, sleep};

use super::get::get;
use super::{LockCheck, ReadContext};
use crate::txn::key_error::locked;
use crate::txn::record::{Lock, LockKind};
use crate::{Storage, StorageError};

/// How long a read of the newest value waits for undecided entries, and how often it looks again.
const MAX_WAIT: Duration = Duration::from_millis(250);
const RECHECK_INTERVAL: Duration = Duration::from_millis(2);

impl ReadContext {
    /// What a key's lock means for this read. If a shared lock has the value, the result is
    /// [`LockCheck::Committed`], and `lock` becomes an ordinary lock with that value.
    pub(super) fn check_lock(
        &self,
        key: &Bytes,
        lock: &mut Lock,
    ) -> Result<LockCheck, StorageError> {
        let Some(shared) = lock.shared.clone() else { return self.check_holder(key, lock) };
        let blocks = |holder: &Lock| Ok(LockCheck::Blocks(Box::new(locked(key, holder))));
        let mut seen: Vec<_> = shared.commits().filter(|(_, ts)| *ts <= self.ts).collect();
        for holder in shared.holders() {
            match self.check_holder(key, holder)? {
                // At this timestamp, client-go takes every lock after the first that it meets for
                // a later transaction's, and lists it as resolved without asking.
                LockCheck::Passed if self.ts == Timestamp::MAX && self.lists_resolved(holder) => {
                    return blocks(holder);
                }
                LockCheck::Passed => {}
                // The client has not said when the transaction committed, and the order may matter.
                LockCheck::Committed if !shared.commutes() => return blocks(holder),
                LockCheck::Committed => seen.push((holder, self.ts)),
                blocked @ LockCheck::Blocks(_) => return Ok(blocked),
            }
        }
        if seen.is_empty() || bug!(ReadPastOperands) {
            return Ok(LockCheck::Passed);
        }
        // Only a version has a commit timestamp, so wait for the entry that delays the fold.
        if self.returns_commit_ts {
            let first = shared.holders().min_by_key(|holder| holder.lowest_commit_ts());
            return blocks(first.unwrap_or(lock));
        }
        let value = shared.value_after(key, seen)?;
        let kind = if value.has_expired(self.now) { LockKind::Delete } else { LockKind::Put };
        *lock = Lock {
            short_value: value.integer.map(|integer| integer.to_string().into()),
            ..Lock::new(kind, lock.primary.clone(), lock.start_ts, lock.ttl_ms)
        };
        Ok(LockCheck::Committed)
    }

    fn lists_resolved(&self, lock: &Lock) -> bool {
        self.resolved.binary_search_by_key(&lock.start_ts.0, |(start_ts, _)| *start_ts).is_ok()
    }
}

/// Reads the newest value of a counter. A busy counter always has an undecided entry, but only a
/// few can precede a fresh timestamp. So the read takes one, and waits for these.
///
/// The future is boxed because it calls `get`, which calls this function.
pub(super) fn get_newest<'a>(
    storage: &'a Storage,
    request: &'a GetRequest,
    caller: Caller,
) -> BoxFuture<'a, Result<(GetResponse, ResponsePermit), StorageError>> {
    get_at_fresh_ts(storage, request, caller).boxed()
}

async fn get_at_fresh_ts(
    storage: &Storage,
    request: &GetRequest,
    caller: Caller,
) -> Result<(GetResponse, ResponsePermit), StorageError> {
    let region = storage.target(request.context.as_ref())?.region;
    let version = storage.fresh_timestamp(region).await?.0;
    let mut request = GetRequest { version, ..request.clone() };
    if let Some(context) = &mut request.context {
        context.resolved_locks.clear();
        context.committed_locks.clear();
        context.stale_read = false;
    }
    let until = Instant::now() + MAX_WAIT;
    loop {
        match get(storage, &request, caller.clone()).await {
            Err(StorageError::Key(error)) if error.locked.is_some() && Instant::now() < until => {}
            outcome => return outcome,
        }
        sleep(RECHECK_INTERVAL).await;
    }
}
