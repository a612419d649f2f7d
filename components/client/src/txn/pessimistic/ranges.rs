//! Locks on ranges, which keep out writers and not readers.
//!
//! A store first lays the lock, and then waits for the other locks in the range to go. So the lock may
//! be there after any error. It is released with the transaction, and whoever meets a leftover one
//! resolves it by the primary.

use bytes::Bytes;
use esker_model::{KeyRange, Timestamp};
use esker_rpc::proto::kvrpcpb::{Op, PessimisticLockRequest};
use tokio::time::Instant;

use super::{Locks, Since, queue_wait, wait_timeout};
use crate::error::ClientError;
use crate::txn::range_set::{RangeSet, to_mutations};
use crate::txn::resolve::LockWaiter;
use crate::txn::{TxnClient, TxnOptions, lock_ttl};

pub(in crate::txn) struct RangeLocker<'a> {
    pub(in crate::txn) client: &'a TxnClient,
    pub(in crate::txn) primary: &'a Bytes,
    pub(in crate::txn) start: Timestamp,
    pub(in crate::txn) options: &'a TxnOptions,
    pub(in crate::txn) began: Instant,
}

impl RangeLocker<'_> {
    /// Locks ranges, which are in key order, and waits until no other lock is left in them.
    pub(in crate::txn) async fn lock(&self, mut left: Vec<KeyRange>) -> Result<(), ClientError> {
        let mut waiter = LockWaiter::new(&self.client.kv, self.options.lock_wait);
        let mut is_first = true;
        while !left.is_empty() {
            let wait = queue_wait(self.options, &waiter, std::mem::take(&mut is_first));
            let request = |ranges: &[KeyRange]| PessimisticLockRequest {
                ranges: to_mutations(ranges, Op::Lock),
                primary_lock: self.primary.clone(),
                start_version: self.start.0,
                lock_ttl: lock_ttl(self.options, self.began),
                // A range lock checks no versions, so any timestamp serves.
                for_update_ts: self.start.0,
                min_commit_ts: self.start.next().0,
                wait_timeout: wait_timeout(wait),
                ..Default::default()
            };
            let asked = Instant::now();
            let locks;
            (left, locks) = self.client.try_ranges(&left, request, |it| it.errors).await?;
            self.client.resolve_holders(locks, asked.elapsed() >= wait / 2, &mut waiter).await?;
        }
        Ok(())
    }
}

impl Locks {
    /// Locks a range. Reads that follow see every commit in it.
    pub(in crate::txn) async fn take_range(
        &mut self,
        range: &KeyRange,
        since: Since,
    ) -> Result<(), ClientError> {
        self.check()?;
        // A primary is a key. The range's first key also makes all who want this range queue for it,
        // where they would otherwise each get some of its regions.
        if self.primary.is_none() {
            let first = Some(range.start().clone()).filter(|first| !first.is_empty());
            self.take(vec![first.unwrap_or(Bytes::from_static(&[0]))], since).await?;
        }
        self.ranges.insert(range.clone());
        let Locks { start, began, ref client, ref options, .. } = *self;
        let primary = self.primary.as_ref().expect("a key is locked");
        let locker = RangeLocker { client, primary, start, options, began };
        let locked = locker.lock(vec![range.clone()]).await;
        self.abort_after_deadlock(&locked).await;
        locked?;
        self.for_update = self.for_update.max(self.client.timestamp().await?);
        Ok(())
    }

    /// The ranges that may be locked, which a drop then no longer releases.
    pub(in crate::txn) fn forget_ranges(&mut self) -> RangeSet {
        std::mem::take(&mut self.ranges)
    }
}
