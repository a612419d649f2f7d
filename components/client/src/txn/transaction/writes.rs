//! A transaction's writes and locks. Writes go to its buffer. A pessimistic transaction locks first.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use esker_model::operand::{MAX_OPERANDS_PER_KEY, Operand, parse_integer};
use esker_model::{Feature, KeyRange};
use tokio::task::coop::consume_budget;

use super::Transaction;
use crate::error::{ClientError, ErrorKind};
use crate::range::{IntoKeyRange, owned};
use crate::txn::buffer::{Placeholder, Value};
use crate::txn::commit::{anchor, placeholder_key};
use crate::txn::pessimistic::Since;
use crate::txn::read_set::FirstExpiry;
use crate::txn::{Isolation, integer};

impl Transaction {
    /// Writes a value. A pessimistic transaction locks the key first, as [`lock`](Self::lock) does.
    pub async fn put(
        &mut self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Result<(), ClientError> {
        let (key, value) = (owned(key), owned(value));
        self.write(key, Some(value)).await
    }

    /// Removes a key, whether it exists or not. Otherwise as [`put`](Self::put).
    pub async fn delete(&mut self, key: impl AsRef<[u8]>) -> Result<(), ClientError> {
        let key = owned(key);
        self.write(key, None).await
    }

    /// Writes a key that must have no value. [`ClientError::AlreadyExists`] comes from this call in
    /// a pessimistic transaction, and from the commit in an optimistic one.
    pub async fn insert(
        &mut self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Result<(), ClientError> {
        let (key, value) = (owned(key), owned(value));
        if self.locks.is_some() {
            self.operation().named("txn.lock", &key).run(self.read_locked(&key)).await?;
        }
        let is_unread = match self.buffer.value(&key) {
            Value::Known(Some(_)) | Value::Operands(_) => {
                return Err(ClientError::AlreadyExists { key });
            }
            Value::Known(None) => false,
            Value::Stored => true,
        };
        self.write(key.clone(), Some(value)).await?;
        self.buffer.entry(&key).must_be_new |= is_unread;
        Ok(())
    }

    /// Writes a value that expires `ttl` after the commit, by placement's clock. Snapshots
    /// from before that moment still read it. A later [`put`](Self::put) ends the expiry.
    ///
    /// # Errors
    /// The kind `InvalidInput` if `ttl` is zero.
    pub async fn put_with_ttl(
        &mut self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        ttl: Duration,
    ) -> Result<(), ClientError> {
        let (key, value) = (owned(key), owned(value));
        if ttl.is_zero() {
            let why =
                "a time to live must be above zero: use `put` for a value that does not expire";
            return Err(ClientError::labelled(ErrorKind::InvalidInput, why));
        }
        self.require(Feature::RowExpiry).await?;
        self.write(key.clone(), Some(value)).await?;
        self.buffer.entry(&key).ttl_ms = Some(crate::txn::millis(ttl).max(1));
        Ok(())
    }

    /// Writes a value under a new key: `prefix`, followed by a
    /// [`Versionstamp`](crate::tuple::Versionstamp) as an element of a tuple.
    ///
    /// The stamp begins with the commit timestamp, and the stamps of one transaction are in the
    /// order of the calls. Once a reader has seen a stamp, no smaller one appears. So a queue's
    /// consumer can keep a cursor, and its producers do not conflict.
    ///
    /// Until the commit, the transaction's own scans show the row after all committed ones, with an
    /// incomplete stamp. Do not store that key as a cursor.
    pub async fn put_versionstamped(
        &mut self,
        prefix: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Result<(), ClientError> {
        let (prefix, value) = (owned(prefix), owned(value));
        let key = placeholder_key(&prefix, self.stamps)?;
        self.require(Feature::Versionstamps).await?;
        let stamp = Placeholder { prefix_bytes: prefix.len() as u32, index: self.stamps };
        self.buffer.write(&key, Some(value)).stamp = Some(stamp);
        self.stamps += 1;
        self.anchors.insert(anchor(&prefix, self.start_ts()));
        Ok(())
    }

    /// Removes all keys of a range. The commit takes the same time however many there are. Older
    /// snapshots still read them, and the transaction's later writes in the range survive.
    ///
    /// The deletion reads nothing, so it also removes what others commit before it. A pessimistic
    /// transaction locks the range first, as [`lock_range`](Self::lock_range) does.
    ///
    /// # Errors
    /// Those of [`lock_range`](Self::lock_range).
    pub async fn delete_range(&mut self, range: impl IntoKeyRange) -> Result<(), ClientError> {
        let Some(range) = range.into_key_range()? else { return Ok(()) };
        self.require(Feature::RangeMutations).await?;
        self.take_range(&range).await?;
        self.anchors.insert(anchor(range.start(), self.start_ts()));
        self.buffer.delete_range(range);
        Ok(())
    }

    /// Adds to an integer without reading it. A key without a value counts as 0. Integers are stored
    /// as decimal text.
    ///
    /// Transactions that only `add`, [`min`](Self::min) or [`max`](Self::max) a key do not conflict
    /// on it, and do not lock it. One that also reads the key conflicts as any reader does. The key
    /// keeps its time to live.
    ///
    /// # Errors
    /// [`ClientError::NotAnInteger`] and [`ClientError::Overflow`]: from this call if the
    /// transaction knows the value, and otherwise from the commit, which then writes nothing.
    pub async fn add(&mut self, key: impl AsRef<[u8]>, amount: i64) -> Result<(), ClientError> {
        let key = owned(key);
        self.apply(key, Operand::Add(amount)).await
    }

    /// Lowers an integer to `bound`, if it is greater or has no value. Otherwise as
    /// [`add`](Self::add).
    pub async fn min(&mut self, key: impl AsRef<[u8]>, bound: i64) -> Result<(), ClientError> {
        let key = owned(key);
        self.apply(key, Operand::Min(bound)).await
    }

    /// Raises an integer to `bound`, if it is less or has no value. Otherwise as [`add`](Self::add).
    pub async fn max(&mut self, key: impl AsRef<[u8]>, bound: i64) -> Result<(), ClientError> {
        let key = owned(key);
        self.apply(key, Operand::Max(bound)).await
    }

    /// Locks a key as [`lock`](Self::lock) does, and reads it. A pessimistic transaction gets the
    /// newest value. An optimistic one reads its snapshot, and fails at the commit if the key has changed.
    pub async fn get_for_update(
        &mut self,
        key: impl AsRef<[u8]>,
    ) -> Result<Option<Bytes>, ClientError> {
        let key = owned(key);
        self.operation().named("txn.lock", &key).run(self.read_locked(&key)).await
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
        keys: impl IntoIterator<Item = impl AsRef<[u8]>>,
    ) -> Result<(), ClientError> {
        let keys: Vec<Bytes> = keys.into_iter().map(owned).collect();
        self.take(&keys).await?;
        if self.locks.is_none() {
            for key in keys {
                // An operand alone would not conflict.
                if !self.buffer.entry(&key).is_exclusive() {
                    self.shared.reads.lock().add_key(key);
                }
            }
        }
        Ok(())
    }

    /// Keeps other writers out of a range until the transaction ends. Readers are not affected.
    ///
    /// A pessimistic transaction waits for the writers that are there, and then reads as it does
    /// after [`lock`](Self::lock). If its snapshot can no longer move, or if it is optimistic, the
    /// commit fails if the range has changed since the snapshot.
    ///
    /// # Errors
    /// Those of [`lock`](Self::lock), and the kind `InvalidInput` if the range runs backwards.
    /// A pessimistic transaction that holds no lock yet also locks the range's first key. So this
    /// call fails with [`ClientError::Conflict`] if that key has changed since an earlier read.
    pub async fn lock_range(&mut self, range: impl IntoKeyRange) -> Result<(), ClientError> {
        let Some(range) = range.into_key_range()? else { return Ok(()) };
        if self.locks.is_some() {
            self.require(Feature::RangeMutations).await?;
        }
        self.take_range(&range).await?;
        // A range lock leaves no record, so only a validation makes a writer that has waited for it
        // commit later. A serializable transaction validates what it reads anyway.
        let is_unvalidated = self.options.isolation == Isolation::Snapshot;
        if self.locks.is_none() || self.shared.fixed().is_some() || is_unvalidated {
            self.add_read_conflict(range)?;
        }
        Ok(())
    }

    pub(in crate::txn) async fn write(
        &mut self,
        key: Bytes,
        value: Option<Bytes>,
    ) -> Result<(), ClientError> {
        self.take(std::slice::from_ref(&key)).await?;
        self.shared.reads.lock().remove_key(&key);
        self.buffer.write(&key, value);
        Ok(())
    }

    async fn apply(&mut self, key: Bytes, operand: Operand) -> Result<(), ClientError> {
        self.require(Feature::Operands).await?;
        let entry = self.buffer.get(&key);
        let ttl_ms = entry.and_then(|entry| entry.ttl_ms);
        let was_locked = entry.is_some_and(|entry| entry.is_exclusive());
        let mut operands = entry.map(|entry| entry.operands.clone()).unwrap_or_default();
        match operands.last().and_then(|last| last.merge(operand)) {
            Some(merged) => *operands.last_mut().expect("it was merged") = merged,
            None => operands.push(operand),
        }
        if self.buffer.has_written(&key) {
            let value = Box::pin(self.operation().run(self.read_locked(&key))).await?;
            let value = integer::apply(&[operand], &key, value.as_ref())?;
            self.write(key.clone(), Some(value)).await?;
            self.buffer.entry(&key).ttl_ms = ttl_ms;
            return Ok(());
        }
        let is_over_limit = operands.len() > MAX_OPERANDS_PER_KEY;
        if is_over_limit {
            Box::pin(self.operation().run(self.read_locked(&key))).await?;
        }
        if let Value::Known(value) = self.buffer.value(&key) {
            let value = integer::apply(&[operand], &key, value.as_ref())?;
            if is_over_limit {
                // These two set the result. A put would also end the row's expiry.
                let result = parse_integer(&value).expect("an operand gives an integer");
                operands = vec![Operand::Min(result), Operand::Max(result)];
            }
            self.buffer.set(&key, Some(value));
        }
        self.buffer.set_operands(&key, operands);
        // The operand replaces the mutation that would have found a conflict.
        if was_locked && self.locks.is_none() {
            self.shared.reads.lock().add_key(key);
        }
        Ok(())
    }

    /// Locks and reads a key.
    async fn read_locked(&mut self, key: &Bytes) -> Result<Option<Bytes>, ClientError> {
        consume_budget().await;
        if let Value::Known(value) = self.buffer.value(key) {
            return Ok(value);
        }
        let since = self.unchanged_since().await?;
        let mut expiry = FirstExpiry::default();
        let mut value = match &mut self.locks {
            Some(locks) => Box::pin(locks.take_and_read(key.clone(), since, &mut expiry)).await?,
            None => self.shared.start.read_key(key.clone(), &mut expiry).await?,
        };
        self.reader().record(&[], expiry);
        if let Value::Operands(operands) = self.buffer.value(key) {
            if self.locks.is_none() {
                self.shared.reads.lock().add_key(key.clone());
            }
            value = Some(integer::apply(operands, key, value.as_ref())?);
        }
        self.buffer.set(key, value.clone());
        Ok(value)
    }

    /// Locks keys now, if the transaction is pessimistic.
    async fn take(&mut self, keys: &[Bytes]) -> Result<(), ClientError> {
        consume_budget().await;
        let Some(first) = keys.first().filter(|_| self.locks.is_some()) else { return Ok(()) };
        let operation = self.operation().named("txn.lock", first);
        let take = async {
            let since = self.unchanged_since().await?;
            let locks = self.locks.as_mut().expect("the transaction is pessimistic");
            locks.take(keys.to_vec(), since).await
        };
        Box::pin(operation.run(take)).await
    }

    /// Locks a range now, if the transaction is pessimistic.
    async fn take_range(&mut self, range: &KeyRange) -> Result<(), ClientError> {
        if self.locks.is_none() {
            return Ok(());
        }
        let operation = self.operation().named("txn.lock_range", range.start());
        let take = async {
            let since = self.unchanged_since().await?;
            self.locked.insert(range.clone());
            let locks = self.locks.as_mut().expect("the transaction is pessimistic");
            locks.take_range(range, since).await
        };
        Box::pin(operation.run(take)).await
    }

    /// A write over a version that is newer than what was read would lose an update (tidb#10075).
    async fn unchanged_since(&self) -> Result<Since, ClientError> {
        if self.shared.is_needed.load(Relaxed) {
            self.view().await?;
        }
        Ok(self.shared.fixed().map_or(Since::Now, |fixed| Since::Read(fixed.timestamp())))
    }

    /// Fails unless every node of the cluster supports a feature.
    async fn require(&self, feature: Feature) -> Result<(), ClientError> {
        consume_budget().await;
        self.client().require(feature).await
    }
}
