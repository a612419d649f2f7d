//! The validation of a transaction's reads: a read at the commit timestamp, which fails if anything
//! that was read has changed since the snapshot. After a success, nobody can change those keys at or
//! before that timestamp, so the transaction takes effect as if all of it ran then.
//!
//! | a lock's transaction | the validation |
//! |---|---|
//! | committed between the snapshot and the timestamp | fails |
//! | committed at another time, was rolled back, or can be pushed past the timestamp | passes the lock |
//! | is alive and cannot be pushed | waits. If its own keys are prewritten, it waits only for an older transaction, as prewrites do, so no deadlock can form |

use std::time::Duration;

use bytes::Bytes;
use esker_model::{KeyRange, Timestamp};
use esker_mutants::bug;
use esker_rpc::proto::kvrpcpb::{Context, LockInfo, ReadSet, ValidateRequest};

use super::range_set::{MAX_REQUEST_RANGES, bound_bytes, to_wire};
use super::read_set::Reads;
use super::resolve::{LockWaiter, Purpose, TxnStatus, conflict_with};
use super::{TxnClient, key_size, locks_of};
use crate::error::ClientError;
use crate::kv::{MAX_SCAN_PAGE, Pair, RegionRequest};

/// The most transactions whose locks a request asks to pass, and the most bytes of their primary
/// keys. At either limit the list starts over.
const MAX_PASSED_TXNS: usize = 1024;
const MAX_PRIMARY_BYTES: usize = 1 << 20;

pub(super) fn to_read_set(at: Timestamp, keys: Vec<Bytes>, ranges: &[KeyRange]) -> ReadSet {
    ReadSet { read_ts: at.0, keys, ranges: ranges.iter().map(to_wire).collect() }
}

impl Reads {
    /// Whether one request to the region with these keys can carry all of the reads.
    pub(super) fn fit_into(&self, held: &KeyRange) -> bool {
        let sizes = self.keys.iter().map(key_size).chain(self.ranges.iter().map(bound_bytes));
        self.ranges.len() <= MAX_REQUEST_RANGES
            && sizes.sum::<usize>() <= ValidateRequest::MAX_BYTES
            && self.keys.iter().all(|key| held.contains(key))
            && self.ranges.iter().all(|range| held.contains_range(range))
    }
}

pub(super) struct Validation<'a> {
    pub(super) client: &'a TxnClient,
    pub(super) reads: &'a Reads,
    pub(super) start: Timestamp,
    pub(super) primary: &'a Bytes,
    /// Placement must have reached it. Otherwise a writer could still commit below it.
    pub(super) commit: Timestamp,
    pub(super) is_prewritten: bool,
    pub(super) lock_wait: Duration,
}

impl Validation<'_> {
    /// Asks the stores to validate.
    pub(super) async fn run(&self) -> Result<(), ClientError> {
        let (mut keys, mut ranges) = (self.reads.keys.clone(), self.reads.ranges.clone());
        let mut waiter = LockWaiter::new(&self.client.kv, self.lock_wait);
        let mut passed: Vec<LockInfo> = Vec::new();
        loop {
            let request = |keys, ranges: &[KeyRange]| ValidateRequest {
                context: Some(Context {
                    resolved_locks: passed.iter().map(|lock| lock.lock_version).collect(),
                    lock_primaries: passed.iter().map(|lock| lock.primary_lock.clone()).collect(),
                    ..Default::default()
                }),
                start_version: self.start.0,
                commit_version: self.commit.0,
                reads: Some(to_read_set(self.reads.at, keys, ranges)),
            };
            let (of_keys, (blocked, mut locks)) = tokio::try_join!(
                biased;
                self.client.for_keys(std::mem::take(&mut keys), |keys| request(keys, &[])),
                self.client.try_ranges(&ranges, |ranges| request(Vec::new(), ranges), |it| it.errors),
            )?;
            for (part, response) in of_keys.into_iter().filter(|(_, it)| !it.errors.is_empty()) {
                locks.extend(locks_of(ValidateRequest::CALL, &part[0], response.errors)?);
                keys.extend(part);
            }
            if locks.is_empty() {
                return Ok(());
            }
            ranges = blocked;
            Box::pin(self.resolve_and_wait(locks, &mut passed, &mut waiter)).await?;
        }
    }

    /// Handles locks as the table at the top of this file says.
    async fn resolve_and_wait(
        &self,
        locks: Vec<LockInfo>,
        passed: &mut Vec<LockInfo>,
        waiter: &mut LockWaiter,
    ) -> Result<(), ClientError> {
        let bytes: usize = passed.iter().map(|lock| lock.primary_lock.len()).sum();
        if passed.len() >= MAX_PASSED_TXNS || bytes >= MAX_PRIMARY_BYTES {
            passed.clear();
        }
        let (first, mut awaited) = (locks[0].clone(), None);
        for resolution in self.client.resolve(locks, Purpose::Read(self.commit)).await? {
            let lock = resolution.lock;
            let is_same = |it: &LockInfo| {
                it.lock_version == lock.lock_version && it.primary_lock == lock.primary_lock
            };
            match resolution.txn_status {
                TxnStatus::Committed(commit)
                    if self.reads.at < commit
                        && commit <= self.commit
                        && !bug!(ValidatePastCommittedLocks) =>
                {
                    return Err(conflict_with(&lock));
                }
                TxnStatus::Alive if self.is_prewritten && lock.lock_version > self.start.0 => {
                    return Err(conflict_with(&lock));
                }
                TxnStatus::Alive | TxnStatus::Unlocked => awaited = Some(lock),
                // A lock that is still in a store's memory blocks whatever the context says.
                _ if passed.iter().any(is_same) => awaited = Some(lock),
                _ => passed.push(lock),
            }
        }
        match awaited {
            Some(lock) => waiter.pause(&lock).await,
            None if waiter.take_round() => Ok(()),
            None => waiter.check(&first),
        }
    }

    /// Validates with the requests that every release serves: it reads everything at both timestamps,
    /// and compares. A value that was changed and changed back passes, which is serializable too.
    pub(super) async fn compare(&self) -> Result<(), ClientError> {
        let at = |at| self.client.snapshot(at).ignoring(self.start, self.primary.clone());
        let (before, after) = (at(self.reads.at), at(self.commit));
        for keys in self.reads.keys.chunks(MAX_SCAN_PAGE as usize) {
            let (old, new) = (before.batch_get(keys.to_vec()), after.batch_get(keys.to_vec()));
            let (old, new) = tokio::try_join!(biased; old, new)?;
            (0..keys.len()).try_for_each(|row| check_equal(old.get(row), new.get(row)))?;
        }
        for range in &self.reads.ranges {
            let (mut old, mut new) = (before.range(range.clone()), after.range(range.clone()));
            loop {
                let (old, new) = tokio::try_join!(biased; old.next(), new.next())?;
                check_equal(old.as_ref(), new.as_ref())?;
                if old.is_none() {
                    break;
                }
            }
        }
        Ok(())
    }
}

/// Compares the rows at one position of two lists in key order. Their writer is not known.
fn check_equal(old: Option<&Pair>, new: Option<&Pair>) -> Result<(), ClientError> {
    match old.into_iter().chain(new).map(|(key, _)| key).min() {
        Some(key) if old != new => {
            Err(ClientError::Conflict { key: key.clone(), other: Timestamp::ZERO })
        }
        _ => Ok(()),
    }
}
