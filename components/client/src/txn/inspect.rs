//! Inspection of locks and versions, for operators. It resolves and changes nothing.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use esker_model::{KeyRange, Timestamp};
use esker_rpc::convert::end_key;
use esker_rpc::proto::kvrpcpb::{LockInfo, MvccGetByKeyRequest, Op, ScanLockRequest};

use super::resolve::LockWaiter;
use super::{TxnClient, failure};
use crate::error::ClientError;
use crate::kv::{Cursor, RegionRequest, Route};
use crate::range::{IntoKeyRange, owned};

/// The most locks that one request fetches.
pub(super) const MAX_LOCKS_PER_PAGE: u32 = 1024;

/// What a lock or a version does to its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// It sets a value.
    Put,
    /// It removes the value.
    Delete,
    /// It leaves the value, and conflicts as a write does.
    Lock,
    /// A pessimistic lock, whose transaction has not prewritten the key yet.
    Pessimistic,
    /// A record that keeps a transaction from ever writing the key.
    Rollback,
}

impl From<Op> for Change {
    fn from(op: Op) -> Self {
        match op {
            Op::Put | Op::Insert | Op::Add | Op::Min | Op::Max => Change::Put,
            Op::Del => Change::Delete,
            Op::Lock | Op::SharedLock | Op::CheckNotExists => Change::Lock,
            Op::PessimisticLock | Op::SharedPessimisticLock => Change::Pessimistic,
            Op::Rollback => Change::Rollback,
        }
    }
}

/// The lock of a transaction on a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lock {
    /// The key that is locked.
    pub key: Bytes,
    /// If a range is locked, from `key` on: its end within the key's region, which is empty for none.
    pub range_end: Option<Bytes>,
    /// What the commit will do to it.
    pub change: Change,
    /// The transaction's start timestamp.
    pub start_ts: Timestamp,
    /// The transaction's primary key, whose lock decides the outcome.
    pub primary: Bytes,
    /// The time after its start at which the transaction counts as dead. Heartbeats raise it, but
    /// only in the primary's lock.
    pub ttl: Duration,
    /// Whether the transaction has committed as soon as all its keys are prewritten.
    pub async_commit: bool,
}

/// One version of a key, left by one transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Version {
    /// What it did.
    pub change: Change,
    /// The transaction's start timestamp.
    pub start_ts: Timestamp,
    /// The commit timestamp. For a rollback it equals the start timestamp.
    pub commit_ts: Timestamp,
    /// The value of a put.
    pub value: Option<Bytes>,
    /// The timestamp at which the value expires.
    pub expires_ts: Option<Timestamp>,
    /// Whether the delete is that of a whole range.
    pub is_range_deletion: bool,
}

/// A key's lock and all its stored versions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct History {
    /// Its lock, if it has one.
    pub lock: Option<Lock>,
    /// Its versions, the newest first.
    pub versions: Vec<Version>,
}

#[doc(hidden)]
impl TxnClient {
    /// Up to `limit` locks of a range in key order, of
    /// transactions that began before this call. None is resolved.
    pub async fn locks(
        &self,
        range: impl IntoKeyRange,
        limit: u32,
    ) -> Result<Vec<Lock>, ClientError> {
        let scan = Cursor::new(range.into_key_range()?, false);
        self.kv.operation().run(self.list_locks(scan, limit)).await
    }

    async fn list_locks(&self, mut scan: Cursor, limit: u32) -> Result<Vec<Lock>, ClientError> {
        let now = self.timestamp().await?;
        let mut locks = Vec::new();
        while (locks.len() as u32) < limit {
            let wanted = (limit - locks.len() as u32).min(MAX_LOCKS_PER_PAGE);
            let Some(page) = self.next_locks(&mut scan, now, wanted).await? else { break };
            locks.extend(page.into_iter().map(|lock| Lock {
                change: lock.lock_type().into(),
                key: lock.key,
                range_end: lock.range_end,
                start_ts: Timestamp(lock.lock_version),
                primary: lock.primary_lock,
                ttl: Duration::from_millis(lock.lock_ttl),
                async_commit: lock.use_async_commit,
            }));
        }
        // A page has all entries of a shared lock, even beyond its limit.
        locks.truncate(limit as usize);
        Ok(locks)
    }

    /// The lock and every version of a key that garbage collection has left.
    pub async fn history(&self, key: impl AsRef<[u8]>) -> Result<History, ClientError> {
        let key = owned(key);
        let request = MvccGetByKeyRequest { key: key.clone(), context: None };
        let info = self.kv.call_region(&key, request).await?.info.unwrap_or_default();
        let lock = info.lock.map(|lock| Lock {
            key,
            range_end: None,
            change: lock.r#type().into(),
            start_ts: Timestamp(lock.start_ts),
            primary: lock.primary,
            ttl: Duration::from_millis(lock.ttl),
            async_commit: lock.use_async_commit,
        });
        let long: BTreeMap<u64, Bytes> =
            info.values.into_iter().map(|long| (long.start_ts, long.value)).collect();
        let versions = info.writes.into_iter().map(|write| {
            let change = Change::from(write.r#type());
            let value = long.get(&write.start_ts).cloned().unwrap_or(write.short_value);
            Version {
                change,
                start_ts: Timestamp(write.start_ts),
                commit_ts: Timestamp(write.commit_ts),
                value: (change == Change::Put).then_some(value),
                expires_ts: (write.expires_at != 0).then_some(Timestamp(write.expires_at)),
                is_range_deletion: write.is_range_deletion,
            }
        });
        Ok(History { lock, versions: versions.collect() })
    }

    /// The next locks of transactions that began at `up_to` or before. `None` at the end of the
    /// range.
    pub(super) async fn next_locks(
        &self,
        scan: &mut Cursor,
        up_to: Timestamp,
        mut limit: u32,
    ) -> Result<Option<Vec<LockInfo>>, ClientError> {
        let mut waiter = LockWaiter::new(&self.kv, self.kv.deadline);
        loop {
            let request = |left: &KeyRange, _: &Route| ScanLockRequest {
                max_version: up_to.0,
                start_key: left.start().clone(),
                end_key: end_key(left),
                limit,
                context: None,
            };
            let Some((route, response)) = scan.next_page(&self.kv, request).await? else {
                return Ok(None);
            };
            if let Some(error) = response.error {
                match &error.locked {
                    // The lock is still being written, and will be listed in a moment.
                    Some(lock) => waiter.pause(lock).await?,
                    // The lock of an async commit lists all its keys, and may take megabytes.
                    None if limit > 1 && error.abort.contains("ask for fewer keys") => {
                        limit = limit.div_ceil(8);
                    }
                    None => return Err(failure(ScanLockRequest::CALL, scan.start(), *error)),
                }
                continue;
            }
            match response.locks.last() {
                Some(last) if response.locks.len() as u32 >= limit => scan.pass_key(&last.key),
                _ => scan.pass_region::<ScanLockRequest>(&self.kv, &route),
            }
            return Ok(Some(response.locks));
        }
    }
}
