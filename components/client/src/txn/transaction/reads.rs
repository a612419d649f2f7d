//! A transaction's reads. They see its snapshot and its own writes, and record what they have read.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use tokio::task::coop::consume_budget;

use super::Transaction;
use crate::error::ClientError;
use crate::kv::Pair;
use crate::range::{self, IntoKeyRange, owned};
use crate::scan::{Progress, Scan};
use crate::txn::buffer::{Overlay, Value};
use crate::txn::pessimistic::{Locks, Newer};
use crate::txn::read_set::FirstExpiry;
use crate::txn::view::View;
use crate::txn::{Isolation, Snapshot, integer};

/// Reads of a transaction that its commit does not validate: see [`Transaction::snapshot`].
#[derive(Clone, Copy, Debug)]
pub struct TxnSnapshot<'a> {
    txn: &'a Transaction,
    isolation: Isolation,
}

impl Transaction {
    /// A key's value; `None` if there is none.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>, ClientError> {
        self.reader().get(key).await
    }

    /// A key's value as an integer, as [`add`](Self::add) stores it; `None` if there is none.
    ///
    /// # Errors
    /// [`ClientError::NotAnInteger`] if the value is not a decimal 64-bit integer.
    pub async fn get_int(&self, key: impl AsRef<[u8]>) -> Result<Option<i64>, ClientError> {
        self.reader().get_int(key).await
    }

    /// The pairs of the keys that exist, in key order and without duplicates.
    pub async fn batch_get(
        &self,
        keys: impl IntoIterator<Item = impl AsRef<[u8]>>,
    ) -> Result<Vec<Pair>, ClientError> {
        self.reader().batch_get(keys).await
    }

    /// The pairs of a range, with the writes that the transaction has made until this call. The
    /// scan does not borrow the transaction, which may go on writing.
    ///
    /// The commit validates only the part of the range that the scan has passed: up to the last row
    /// that it returned, or all of it once the scan has found its end.
    pub fn range(&self, range: impl IntoKeyRange) -> Scan {
        self.reader().range(range)
    }

    /// As [`Snapshot::scan`], with the transaction's own writes.
    pub async fn scan(
        &self,
        from: impl AsRef<[u8]>,
        to: impl AsRef<[u8]>,
        limit: u32,
    ) -> Result<Vec<Pair>, ClientError> {
        let scan = self.range(range::between(from, to));
        scan.limit(limit as usize).to_vec().await
    }

    /// As [`Snapshot::scan_reverse`], with the transaction's own writes: from below `from` down to
    /// `to`.
    pub async fn scan_reverse(
        &self,
        from: impl AsRef<[u8]>,
        to: impl AsRef<[u8]>,
        limit: u32,
    ) -> Result<Vec<Pair>, ClientError> {
        let scan = self.range(range::between(to, from));
        scan.rev().limit(limit as usize).to_vec().await
    }

    /// Reads under snapshot isolation. They return what the transaction's other reads would, but
    /// a change of what they have read does not fail the commit.
    pub fn snapshot(&self) -> TxnSnapshot<'_> {
        TxnSnapshot { txn: self, isolation: Isolation::Snapshot }
    }

    /// Makes the commit fail with [`ClientError::Conflict`] if a key in the range has changed since
    /// the transaction's snapshot, as if it had read the range. This holds at either
    /// [isolation](Isolation), in a transaction that writes something. `key..=key` names one key.
    ///
    /// # Errors
    /// The kind `InvalidInput` if the range runs backwards.
    pub fn add_read_conflict(&self, range: impl IntoKeyRange) -> Result<(), ClientError> {
        if let Some(range) = range.into_key_range()? {
            self.shared.is_needed.store(true, Relaxed);
            self.shared.reads.lock().add_range(range);
        }
        Ok(())
    }

    pub(super) fn reader(&self) -> TxnSnapshot<'_> {
        TxnSnapshot { txn: self, isolation: self.options.isolation }
    }

    /// The newest commit that the transaction's locks have seen, if it is after its start.
    pub(super) fn newer(&self) -> Result<Option<Newer>, ClientError> {
        self.locks.as_ref().map_or(Ok(None), Locks::newer)
    }

    /// The snapshot of the transaction's reads, which this call fixes.
    pub(super) async fn view(&self) -> Result<&Snapshot, ClientError> {
        self.shared.fix(|| self.newer()).await
    }

    /// A snapshot for reading these keys. Keys that are locked do not fix the transaction's snapshot.
    async fn view_of(&self, keys: &[Bytes]) -> Result<Cow<'_, Snapshot>, ClientError> {
        if self.shared.fixed().is_some() || !keys.iter().all(|key| self.holds(key)) {
            return self.view().await.map(Cow::Borrowed);
        }
        Ok(match self.newer()? {
            Some(newer) => Cow::Owned(Box::pin(newer.snapshot(self.client())).await?),
            None => Cow::Borrowed(&self.shared.start),
        })
    }
}

impl TxnSnapshot<'_> {
    /// As [`Transaction::get`].
    pub async fn get(self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>, ClientError> {
        let (txn, key) = (self.txn, owned(key));
        let own = txn.buffer.value(&key);
        if let Value::Known(value) = own {
            consume_budget().await;
            return Ok(value);
        }
        let keys = std::slice::from_ref(&key);
        let mut expiry = FirstExpiry::default();
        let read = async { txn.view_of(keys).await?.read_key(key.clone(), &mut expiry).await };
        let stored = txn.operation().named("txn.get", &key).run(read).await?;
        self.record(keys, expiry);
        match own {
            Value::Operands(operands) => integer::apply(operands, &key, stored.as_ref()).map(Some),
            _ => Ok(stored),
        }
    }

    /// As [`Transaction::get_int`].
    pub async fn get_int(self, key: impl AsRef<[u8]>) -> Result<Option<i64>, ClientError> {
        let key = owned(key);
        integer::parse(&key, self.get(&key).await?.as_ref())
    }

    /// As [`Transaction::batch_get`].
    pub async fn batch_get(
        self,
        keys: impl IntoIterator<Item = impl AsRef<[u8]>>,
    ) -> Result<Vec<Pair>, ClientError> {
        let (txn, mut rows) = (self.txn, BTreeMap::new());
        let (mut unknown, mut operands) = (Vec::new(), BTreeMap::new());
        for key in keys.into_iter().map(owned) {
            match txn.buffer.value(&key) {
                Value::Known(value) => rows.extend(value.map(|value| (key, value))),
                Value::Operands(own) => _ = operands.insert(key, own),
                Value::Stored => unknown.push(key),
            }
        }
        unknown.extend(operands.keys().cloned());
        consume_budget().await;
        if !unknown.is_empty() {
            let mut expiry = FirstExpiry::default();
            let read = async {
                txn.view_of(&unknown).await?.read_keys(unknown.clone(), &mut expiry).await
            };
            rows.extend(txn.operation().named("txn.batch_get", &unknown[0]).run(read).await?);
            self.record(&unknown, expiry);
        }
        for (key, operands) in operands {
            let value = integer::apply(operands, &key, rows.get(&key))?;
            rows.insert(key, value);
        }
        Ok(rows.into_iter().collect())
    }

    /// As [`Transaction::range`].
    pub fn range(self, range: impl IntoKeyRange) -> Scan {
        let (txn, shared) = (self.txn, Arc::clone(&self.txn.shared));
        shared.is_needed.store(true, Relaxed);
        let view = View { shared: Arc::clone(&shared), newer: txn.newer() };
        let scan = Scan::new(&txn.client().kv, range, Overlay::new(&txn.buffer, view));
        if self.isolation == Isolation::Snapshot {
            return scan;
        }
        // What the scan finds in a range that the transaction has deleted depends on nobody else.
        let deleted = txn.buffer.deleted().clone();
        scan.on_progress(move |progress: Progress<'_>| {
            let mut reads = shared.reads.lock();
            if deleted.is_empty() {
                reads.add_range(progress.covered());
            } else {
                deleted.gaps(&progress.covered()).into_iter().for_each(|gap| reads.add_range(gap));
            }
        })
    }

    pub(super) fn record(self, keys: &[Bytes], expiry: FirstExpiry) {
        if self.isolation == Isolation::Serializable {
            let mut reads = self.txn.shared.reads.lock();
            reads.first_expiry.merge(expiry);
            let unlocked = keys.iter().filter(|key| !self.txn.holds(key));
            unlocked.for_each(|key| reads.add_key(key.clone()));
        }
    }
}
