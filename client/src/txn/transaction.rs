//! The state of a transaction until its commit: its snapshot, buffered writes and locks.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use esker_model::Timestamp;
use esker_rpc::display_key;
use tokio::time::Instant;

use super::commit::{Commit, Entry};
use super::cursor::ScanCursor;
use super::pessimistic::{Locks, Since};
use super::{Snapshot, TxnOptions};
use crate::error::ClientError;
use crate::kv::Pair;

/// Reads and writes that take effect together, or not at all.
///
/// Reads see the snapshot at [`start_ts`](Self::start_ts), and the transaction's own writes. Writes
/// stay in this value's memory until [`commit`](Self::commit). Of two transactions that overlap in
/// time and write the same key, an optimistic one fails with [`ClientError::Conflict`] if it is the
/// second to commit. A pessimistic one waits for the other's lock.
///
/// Two transactions that each write what the other has only read both commit: snapshot isolation
/// permits that *write skew*. [`lock`](Self::lock) the keys that were read to prevent it.
///
/// A transaction that is dropped is rolled back. Its locks are released in the background.
pub struct Transaction {
    snapshot: Snapshot,
    options: TxnOptions,
    began: Instant,
    entries: BTreeMap<Bytes, Entry>,
    /// `None` in an optimistic transaction.
    locks: Option<Locks>,
    /// Whether the snapshot was read, so that writes may depend on it.
    has_read: AtomicBool,
}

impl Transaction {
    pub(super) fn new(snapshot: Snapshot, options: TxnOptions) -> Self {
        let (began, client) = (Instant::now(), &snapshot.client);
        let locks = || Locks::new(client.clone(), snapshot.timestamp(), options, began);
        let locks = options.pessimistic.then(locks);
        let (entries, has_read) = Default::default();
        Transaction { snapshot, options, began, entries, locks, has_read }
    }

    /// The timestamp of the snapshot, which is also the transaction's name in locks and errors.
    pub fn start_ts(&self) -> Timestamp {
        self.snapshot.timestamp()
    }

    /// A key's value; `None` if there is none.
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<Bytes>, ClientError> {
        let key = key.into();
        match self.own(&key) {
            Some(value) => Ok(value.clone()),
            None => self.read().get(key).await,
        }
    }

    /// Reads a key and locks it. A pessimistic transaction waits for the lock, and gets the *newest*
    /// value, which may be newer than its snapshot. Its later reads of the key return that value. An
    /// optimistic one reads its snapshot, and fails at the commit if the key has changed.
    pub async fn get_for_update(
        &mut self,
        key: impl Into<Bytes>,
    ) -> Result<Option<Bytes>, ClientError> {
        self.read_locked(key.into(), Since::Now).await
    }

    /// The pairs of those keys that exist, in key order, each once.
    pub async fn batch_get(
        &self,
        keys: impl IntoIterator<Item = impl Into<Bytes>>,
    ) -> Result<Vec<Pair>, ClientError> {
        let (own, others): (Vec<Bytes>, Vec<Bytes>) =
            keys.into_iter().map(Into::into).partition(|key| self.own(key).is_some());
        let mut pairs = self.read().batch_get(others).await?;
        pairs.extend(
            own.into_iter().filter_map(|key| Some((key.clone(), self.own(&key)?.clone()?))),
        );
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
        self.scan_with(ScanCursor::new(from.into(), to.into(), false), limit).await
    }

    /// As [`Snapshot::scan_reverse`], with the transaction's own writes: from below `from` down to
    /// `to`.
    pub async fn scan_reverse(
        &self,
        from: impl Into<Bytes>,
        to: impl Into<Bytes>,
        limit: u32,
    ) -> Result<Vec<Pair>, ClientError> {
        self.scan_with(ScanCursor::new(from.into(), to.into(), true), limit).await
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
        if self.locks.is_some() {
            self.read_locked(key.clone(), self.unchanged_since()).await?;
        }
        match self.own(&key) {
            Some(Some(_)) => return Err(ClientError::AlreadyExists { key: display_key(&key) }),
            Some(None) => {}
            None => self.entries.entry(key.clone()).or_default().must_be_new = true,
        }
        self.write(key, Some(value)).await
    }

    /// Makes keys count as written, without a change of their values.
    ///
    /// A pessimistic transaction waits for their locks now. If it has read its snapshot before, and
    /// a key has changed since, it fails with [`ClientError::Conflict`]: what it writes may depend on
    /// what it has read. [`get_for_update`](Self::get_for_update) never fails so. If it has not
    /// read before, its later reads of these keys return their newest values.
    ///
    /// After [`ClientError::Conflict`] and [`ClientError::LockWaitTimeout`] the transaction may go
    /// on, and some of the keys may be locked. After [`ClientError::Deadlock`] it is rolled back. It
    /// also is if a request for a lock was lost, or if such a call is dropped before it returns.
    pub async fn lock(
        &mut self,
        keys: impl IntoIterator<Item = impl Into<Bytes>>,
    ) -> Result<(), ClientError> {
        let keys: Vec<Bytes> = keys.into_iter().map(Into::into).collect();
        let since = self.unchanged_since();
        if let Some(locks) = &mut self.locks {
            let taken = Box::pin(locks.take(keys.clone(), since)).await;
            // The snapshot's value of a key that was locked past a newer version must not be read: a write that
            // depends on it would lose an update.
            let is_unread =
                |key: &Bytes| self.entries.get(key).is_none_or(|entry| entry.value.is_none());
            let keys = keys.into_iter().filter(is_unread).collect();
            for (key, value) in Box::pin(locks.read_newer(keys)).await? {
                self.entries.entry(key).or_default().value = Some(value);
            }
            return taken;
        }
        for key in keys {
            self.entries.entry(key).or_default();
        }
        Ok(())
    }

    /// Makes all writes take effect, and returns the timestamp at which they did. That of a
    /// transaction without writes and locks is its start.
    ///
    /// # Errors
    /// [`ClientError::OutcomeUnknown`] if the transaction may have committed, or may commit yet.
    /// The same holds if this future is dropped. [`TxnClient::resolve_outcome`](super::TxnClient::resolve_outcome)
    /// settles that. After any other error it has not committed, and never will.
    /// [`ClientError::is_retryable`] says whether it is worth running again.
    pub async fn commit(mut self) -> Result<Timestamp, ClientError> {
        let start = self.start_ts();
        if let Some(locks) = &self.locks {
            locks.check()?;
            for key in locks.keys() {
                self.entries.entry(key.clone()).or_default();
            }
        }
        if self.entries.is_empty() {
            return Ok(start);
        }
        // No mutation both checks and deletes. If the key changes after this read, that is a conflict.
        for (key, entry) in &self.entries {
            if entry.must_be_new
                && entry.value == Some(None)
                && Box::pin(self.snapshot.get(key.clone())).await?.is_some()
            {
                return Err(ClientError::AlreadyExists { key: display_key(key) });
            }
        }
        let (client, locks) = (&self.snapshot.client, self.locks.as_ref());
        let commit = Commit::new(client, start, self.options, self.began, self.entries, locks);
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
    /// If a store cannot be asked. The transaction is rolled back all the same, and its locks expire.
    pub async fn rollback(mut self) -> Result<(), ClientError> {
        match &mut self.locks {
            Some(locks) => locks.release().await,
            None => Ok(()),
        }
    }

    fn own(&self, key: &[u8]) -> Option<&Option<Bytes>> {
        self.entries.get(key)?.value.as_ref()
    }

    fn read(&self) -> &Snapshot {
        self.has_read.store(true, Ordering::Relaxed);
        &self.snapshot
    }

    /// A write over a version that is newer than what was read would lose an update (tidb#10075).
    fn unchanged_since(&self) -> Since {
        if self.has_read.load(Ordering::Relaxed) { Since::Start } else { Since::Now }
    }

    async fn read_locked(
        &mut self,
        key: Bytes,
        since: Since,
    ) -> Result<Option<Bytes>, ClientError> {
        if let Some(value) = self.own(&key) {
            return Ok(value.clone());
        }
        let Some(locks) = &mut self.locks else {
            let value = self.read().get(key.clone()).await?;
            self.entries.entry(key).or_default();
            return Ok(value);
        };
        let value = Box::pin(locks.take_and_read(key.clone(), since)).await?;
        self.entries.entry(key).or_default().value = Some(value.clone());
        Ok(value)
    }

    async fn write(&mut self, key: Bytes, value: Option<Bytes>) -> Result<(), ClientError> {
        let since = self.unchanged_since();
        if let Some(locks) = &mut self.locks {
            Box::pin(locks.take(vec![key.clone()], since)).await?;
        }
        let entry = self.entries.entry(key).or_default();
        (entry.value, entry.is_written) = (Some(value), true);
        Ok(())
    }

    async fn scan_with(&self, scan: ScanCursor, limit: u32) -> Result<Vec<Pair>, ClientError> {
        let reverse = scan.reverse;
        let (low, high) =
            if reverse { (&scan.end, &scan.cursor) } else { (&scan.cursor, &scan.end) };
        let own: Vec<(&Bytes, &Option<Bytes>)> = self
            .entries
            .range::<Bytes, _>((Bound::Included(low), Bound::Unbounded))
            .take_while(|(key, _)| high.is_empty() || *key < high)
            .filter_map(|(key, entry)| Some((key, entry.value.as_ref()?)))
            .collect();
        // Each key that was deleted may take the place of one that is wanted.
        let deleted = own.iter().filter(|(_, value)| value.is_none()).count();
        let wanted = limit.saturating_add(u32::try_from(deleted).unwrap_or(u32::MAX));
        let mut pairs = self.read().scan_with(scan, wanted).await?;
        if !own.is_empty() {
            pairs.retain(|(key, _)| self.own(key).is_none());
            pairs.extend(
                own.into_iter().filter_map(|(key, value)| Some((key.clone(), value.clone()?))),
            );
            pairs.sort_by(|a, b| if reverse { b.0.cmp(&a.0) } else { a.0.cmp(&b.0) });
            pairs.truncate(limit as usize);
        }
        Ok(pairs)
    }
}

impl std::fmt::Debug for Transaction {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Transaction").field("start_ts", &self.start_ts().0).finish_non_exhaustive()
    }
}
