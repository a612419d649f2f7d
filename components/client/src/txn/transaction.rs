//! The state of a transaction until its commit: its snapshot, buffered writes and locks.
//!
//! All reads of a transaction are consistent with one snapshot. A pessimistic transaction may lock
//! a key that has a commit newer than its start, and must then see all of that commit. So its
//! snapshot can still move while it has read only keys that it holds locked, which nobody else can
//! change. The first read of another key fixes the snapshot, after all commits that its locks have
//! seen. From then on it cannot lock a key that has changed since.

use std::borrow::Cow;
use std::sync::OnceLock;

use bytes::Bytes;
use esker_model::Timestamp;
use tokio::task::coop::consume_budget;
use tokio::time::Instant;

use super::buffer::Buffer;
use super::commit::Commit;
use super::cursor::ScanCursor;
use super::pessimistic::{Locks, Since};
use super::{Snapshot, TxnOptions};
use crate::error::ClientError;
use crate::kv::{Operation, Pair};

/// Reads and writes that take effect together, or not at all.
///
/// Reads see the snapshot at [`start_ts`](Self::start_ts), and the transaction's own writes. Writes
/// stay in this value's memory until [`commit`](Self::commit). Of two transactions that overlap in
/// time and write the same key, an optimistic one fails with [`ClientError::Conflict`] if it is the
/// second to commit. A pessimistic one waits for the other's lock, and may then read a later
/// snapshot: see [`lock`](Self::lock).
///
/// Two transactions that each write what the other has only read both commit: snapshot isolation
/// permits that *write skew*. [`lock`](Self::lock) the keys that were read to prevent it.
///
/// A transaction that is dropped is rolled back. Its locks are released in the background.
pub struct Transaction {
    /// The snapshot at the transaction's start.
    snapshot: Snapshot,
    /// Set by the first read of a key that is not locked: the snapshot of all reads from then on, or
    /// `None` for the one at the start.
    fixed: OnceLock<Option<Snapshot>>,
    options: TxnOptions,
    began: Instant,
    buffer: Buffer,
    /// `None` in an optimistic transaction.
    locks: Option<Locks>,
}

impl Transaction {
    pub(super) fn new(snapshot: Snapshot, options: TxnOptions) -> Self {
        let (began, client) = (Instant::now(), &snapshot.client);
        let locks = || Locks::new(client.clone(), snapshot.timestamp(), options, began);
        let locks = options.pessimistic.then(locks);
        let (fixed, buffer) = Default::default();
        Transaction { snapshot, fixed, options, began, buffer, locks }
    }

    /// The timestamp at which the transaction began, which also identifies it in locks and errors.
    pub fn start_ts(&self) -> Timestamp {
        self.snapshot.timestamp()
    }

    /// A key's value; `None` if there is none.
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<Bytes>, ClientError> {
        let key = key.into();
        if let Some(value) = self.buffer.value(&key) {
            consume_budget().await;
            return Ok(value.clone());
        }
        let read = async { self.view_of(std::slice::from_ref(&key)).await?.get(key.clone()).await };
        self.operation().run(read).await
    }

    /// Locks a key as [`lock`](Self::lock) does, and reads it. A pessimistic transaction gets the
    /// newest value. An optimistic one reads its snapshot, and fails at the commit if the key has changed.
    pub async fn get_for_update(
        &mut self,
        key: impl Into<Bytes>,
    ) -> Result<Option<Bytes>, ClientError> {
        self.operation().run(self.read_locked(key.into())).await
    }

    /// The pairs of the keys that exist, in key order and without duplicates.
    pub async fn batch_get(
        &self,
        keys: impl IntoIterator<Item = impl Into<Bytes>>,
    ) -> Result<Vec<Pair>, ClientError> {
        let (own, others): (Vec<Bytes>, Vec<Bytes>) =
            keys.into_iter().map(Into::into).partition(|key| self.buffer.value(key).is_some());
        consume_budget().await;
        let mut pairs = Vec::new();
        if !others.is_empty() {
            let read = async { self.view_of(&others).await?.batch_get(others.clone()).await };
            pairs = self.operation().run(read).await?;
        }
        let own_pair = |key: Bytes| self.buffer.value(&key)?.clone().map(|value| (key, value));
        pairs.extend(own.into_iter().filter_map(own_pair));
        pairs.sort_by(|a, b| a.0.cmp(&b.0));
        pairs.dedup_by(|a, b| a.0 == b.0);
        Ok(pairs)
    }

    /// As [`Snapshot::scan`], with the transaction's own writes.
    pub async fn scan(
        &self,
        from: impl Into<Bytes>,
        to: impl Into<Bytes>,
        limit: u32,
    ) -> Result<Vec<Pair>, ClientError> {
        self.scan_with(ScanCursor::checked(from.into(), to.into(), false)?, limit).await
    }

    /// As [`Snapshot::scan_reverse`], with the transaction's own writes: from below `from` down to
    /// `to`.
    pub async fn scan_reverse(
        &self,
        from: impl Into<Bytes>,
        to: impl Into<Bytes>,
        limit: u32,
    ) -> Result<Vec<Pair>, ClientError> {
        self.scan_with(ScanCursor::checked(from.into(), to.into(), true)?, limit).await
    }

    /// Writes a value. A pessimistic transaction locks the key first, as [`lock`](Self::lock) does.
    pub async fn put(
        &mut self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) -> Result<(), ClientError> {
        self.write(key.into(), Some(value.into())).await
    }

    /// Removes a key, whether it exists or not. Otherwise as [`put`](Self::put).
    pub async fn delete(&mut self, key: impl Into<Bytes>) -> Result<(), ClientError> {
        self.write(key.into(), None).await
    }

    /// Writes a key that must have no value. [`ClientError::AlreadyExists`] comes from this call in
    /// a pessimistic transaction, and from the commit in an optimistic one.
    pub async fn insert(
        &mut self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) -> Result<(), ClientError> {
        let (key, value) = (key.into(), value.into());
        consume_budget().await;
        if self.locks.is_some() {
            self.operation().run(self.read_locked(key.clone())).await?;
        }
        match self.buffer.value(&key) {
            Some(Some(_)) => return Err(ClientError::AlreadyExists { key }),
            Some(None) => {}
            None => self.buffer.entry(key.clone()).must_be_new = true,
        }
        self.buffer.set(key, Some(value)).is_written = true;
        Ok(())
    }

    /// Makes keys count as written, without a change of their values.
    ///
    /// A pessimistic transaction waits for their locks now. Afterwards every get and scan sees all that
    /// the previous holders committed, in any keys. If the transaction has already read a key that it
    /// had not locked, its snapshot cannot move, and a key that has changed since then fails with
    /// [`ClientError::Conflict`]. So lock first, and then read. An optimistic transaction finds the
    /// conflict at its commit.
    ///
    /// After [`ClientError::Conflict`] and [`ClientError::LockWaitTimeout`] the transaction may
    /// continue, and some of the keys may be locked. After [`ClientError::Deadlock`] it is rolled
    /// back, and its locks are released. It is also rolled back if a lock request was lost, or if
    /// this call is dropped while it waits.
    pub async fn lock(
        &mut self,
        keys: impl IntoIterator<Item = impl Into<Bytes>>,
    ) -> Result<(), ClientError> {
        let keys: Vec<Bytes> = keys.into_iter().map(Into::into).collect();
        consume_budget().await;
        let (operation, since) = (self.operation(), self.unchanged_since());
        if let Some(locks) = &mut self.locks {
            return Box::pin(operation.run(locks.take(keys, since))).await;
        }
        for key in keys {
            self.buffer.entry(key);
        }
        Ok(())
    }

    /// Makes all writes take effect, and returns the commit timestamp. A transaction without writes
    /// and locks returns its start timestamp.
    ///
    /// # Errors
    /// [`ClientError::OutcomeUnknown`] if the transaction may have committed, or may commit yet.
    /// Dropping this future also leaves the outcome unknown.
    /// [`TxnClient::resolve_outcome`](super::TxnClient::resolve_outcome)
    /// tells which. The client settles such a commit in the background, so its locks do not stay.
    /// After any other error it has not committed, and never will.
    /// [`ClientError::is_retryable`] says whether it is worth running again.
    pub async fn commit(self) -> Result<Timestamp, ClientError> {
        self.operation().run(self.commit_buffer()).await
    }

    async fn commit_buffer(mut self) -> Result<Timestamp, ClientError> {
        let start = self.start_ts();
        if let Some(locks) = &self.locks {
            locks.check()?;
            for key in locks.keys() {
                self.buffer.entry(key.clone());
            }
        }
        let entries = self.buffer.into_entries();
        if entries.is_empty() {
            return Ok(start);
        }
        // No mutation can both check that a key is new and delete it, so check by a read. If the
        // key changes after this read, the commit conflicts.
        for (key, entry) in &entries {
            if entry.must_be_new
                && entry.value == Some(None)
                && Box::pin(self.snapshot.get(key.clone())).await?.is_some()
            {
                return Err(ClientError::AlreadyExists { key: key.clone() });
            }
        }
        let (client, locks) = (&self.snapshot.client, self.locks.as_ref());
        let commit = Commit::new(client, start, self.options, self.began, entries, locks);
        let ended = commit.run().await;
        // After an unknown outcome, too, it is safe to release what is still a pessimistic lock.
        if let Some(locks) = &mut self.locks
            && ended.is_ok()
        {
            locks.forget();
        }
        ended
    }

    /// Ends the transaction without any effect, and waits until its locks are released.
    ///
    /// # Errors
    /// Fails if a store is unreachable. The transaction is rolled back anyway, and its locks
    /// expire.
    pub async fn rollback(mut self) -> Result<(), ClientError> {
        match &mut self.locks {
            Some(locks) => locks.release().await,
            None => Ok(()),
        }
    }

    fn operation(&self) -> Operation {
        self.snapshot.client.kv.operation()
    }

    /// A snapshot that includes every commit that the transaction's locks have seen, or `None` if
    /// the snapshot at its start already does.
    async fn newer_snapshot(&self) -> Result<Option<Snapshot>, ClientError> {
        let Some(locks) = &self.locks else { return Ok(None) };
        // Without its locks, what the transaction has read under them may no longer be true.
        locks.check()?;
        Box::pin(locks.newer_snapshot()).await
    }

    /// The snapshot of the transaction's reads, which this call fixes.
    async fn view(&self) -> Result<&Snapshot, ClientError> {
        let fixed = match self.fixed.get() {
            Some(fixed) => fixed,
            None => {
                let newer = self.newer_snapshot().await?;
                self.fixed.get_or_init(|| newer)
            }
        };
        Ok(fixed.as_ref().unwrap_or(&self.snapshot))
    }

    /// A snapshot for reading these keys. Keys that are locked do not fix the transaction's snapshot.
    async fn view_of(&self, keys: &[Bytes]) -> Result<Cow<'_, Snapshot>, ClientError> {
        let holds_all = |locks: &Locks| keys.iter().all(|key| locks.held.contains_key(key));
        if self.fixed.get().is_none() && self.locks.as_ref().is_some_and(holds_all) {
            return Ok(self
                .newer_snapshot()
                .await?
                .map_or(Cow::Borrowed(&self.snapshot), Cow::Owned));
        }
        self.view().await.map(Cow::Borrowed)
    }

    /// A write over a version that is newer than what was read would lose an update (tidb#10075).
    fn unchanged_since(&self) -> Since {
        match self.fixed.get() {
            Some(fixed) => Since::Read(fixed.as_ref().unwrap_or(&self.snapshot).timestamp()),
            None => Since::Now,
        }
    }

    async fn read_locked(&mut self, key: Bytes) -> Result<Option<Bytes>, ClientError> {
        consume_budget().await;
        if let Some(value) = self.buffer.value(&key) {
            return Ok(value.clone());
        }
        let since = self.unchanged_since();
        let Some(locks) = &mut self.locks else {
            let value = self.snapshot.get(key.clone()).await?;
            self.buffer.entry(key);
            return Ok(value);
        };
        let value = Box::pin(locks.take_and_read(key.clone(), since)).await?;
        self.buffer.set(key, value.clone());
        Ok(value)
    }

    pub(super) async fn write(
        &mut self,
        key: Bytes,
        value: Option<Bytes>,
    ) -> Result<(), ClientError> {
        consume_budget().await;
        let (operation, since) = (self.operation(), self.unchanged_since());
        if let Some(locks) = &mut self.locks {
            Box::pin(operation.run(locks.take(vec![key.clone()], since))).await?;
        }
        self.buffer.set(key, value).is_written = true;
        Ok(())
    }

    async fn scan_with(&self, scan: ScanCursor, limit: u32) -> Result<Vec<Pair>, ClientError> {
        let read = async { self.buffer.scan(self.view().await?, scan, limit).await };
        self.operation().run(read).await
    }
}

impl std::fmt::Debug for Transaction {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Transaction").field("start_ts", &self.start_ts().0).finish_non_exhaustive()
    }
}
