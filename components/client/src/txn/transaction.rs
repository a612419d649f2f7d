//! The state of a transaction until its commit: its snapshot, its reads, its writes and its locks.

mod functions;
mod reads;
mod writes;

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use esker_model::Timestamp;
use futures_util::FutureExt as _;
use tokio::time::Instant;

use super::buffer::{Buffer, Entry};
use super::commit::{Commit, Stamped, Work};
use super::escalation::Footprint;
use super::pessimistic::Locks;
use super::range_set::RangeSet;
use super::read_set::Reads;
use super::view::Shared;
use super::{Snapshot, TxnClient, TxnOptions};
use crate::error::ClientError;
use crate::kv::Operation;

pub use reads::TxnSnapshot;

/// Reads and writes that take effect together, or not at all.
///
/// Reads see the snapshot at [`start_ts`](Self::start_ts), and the transaction's own writes. Writes
/// stay in this value's memory until [`commit`](Self::commit). Of two transactions that overlap in
/// time and write the same key, an optimistic one fails with [`ClientError::Conflict`] if it is the
/// second to commit. A pessimistic one waits for the other's lock, and may then read a later
/// snapshot: see [`lock`](Self::lock).
///
/// Transactions are strictly serializable: the commit also fails if a key or a range that the
/// transaction has read has changed since. A transaction that writes nothing never conflicts.
/// [`Isolation::Snapshot`](super::Isolation::Snapshot) turns that check off, and
/// [`snapshot`](Self::snapshot) does so for single reads.
///
/// A transaction that is dropped is rolled back. Its locks are released in the background.
pub struct Transaction {
    shared: Arc<Shared>,
    options: TxnOptions,
    began: Instant,
    buffer: Buffer,
    /// The [anchors](super::commit::anchor) of its deleted ranges and its versionstamped keys.
    anchors: BTreeSet<Bytes>,
    /// How many versionstamped keys it has written.
    stamps: u32,
    /// The ranges that it has locked, or tried to.
    locked: RangeSet,
    /// `None` in an optimistic transaction.
    locks: Option<Locks>,
}

impl Transaction {
    pub(super) fn new(snapshot: Snapshot, options: TxnOptions) -> Self {
        let (began, client) = (Instant::now(), &snapshot.client);
        let locks = || Locks::new(client.clone(), snapshot.timestamp(), options, began);
        let locks = options.pessimistic.then(locks);
        let (buffer, anchors, stamps, locked) = Default::default();
        let shared = Shared::new(snapshot);
        Transaction { shared, options, began, buffer, anchors, stamps, locked, locks }
    }

    /// The timestamp at which the transaction began, which also identifies it in locks and errors.
    pub fn start_ts(&self) -> Timestamp {
        self.shared.start.timestamp()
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
    pub async fn commit(mut self) -> Result<Timestamp, ClientError> {
        let first = self.buffer.entries().next().map(|(key, _)| key.clone()).unwrap_or_default();
        // The erased type keeps a program that spawns this within the compiler's recursion limit.
        self.operation().named("txn.commit", &first).run(self.commit_buffer().boxed()).await
    }

    async fn commit_buffer(&mut self) -> Result<Timestamp, ClientError> {
        let start = self.start_ts();
        if let Some(locks) = &self.locks {
            locks.check()?;
            for key in locks.keys() {
                self.buffer.entry(key);
            }
        }
        let lock_only = |key: &Bytes| Entry::default().mutation(key.clone());
        let (mut mutations, mut stamped, mut must_be_absent) = (Vec::new(), Vec::new(), Vec::new());
        for (key, entry) in self.buffer.entries() {
            if entry.must_be_new && entry.is_deleted() {
                must_be_absent.push(key.clone());
            }
            match entry.stamp {
                Some(_) if entry.is_deleted() && !self.holds(key) => {}
                Some(stamp) if !entry.is_deleted() => {
                    stamped.push(Stamped::new(entry.mutation(key.clone()), stamp));
                    mutations.extend(self.holds(key).then(|| lock_only(key)));
                }
                _ => mutations.push(entry.mutation(key.clone())),
            }
        }
        mutations.extend(
            self.anchors.iter().filter(|key| self.buffer.get(key).is_none()).map(lock_only),
        );
        if mutations.is_empty() {
            return Ok(start);
        }
        // No mutation can both check that a key is new and delete it, so check by a read. If the
        // key changes after this read, the commit conflicts.
        if !must_be_absent.is_empty()
            && let Some((key, _)) =
                Box::pin(self.shared.start.batch_get(must_be_absent)).await?.pop()
        {
            return Err(ClientError::AlreadyExists { key });
        }
        let mut reads = Some(self.reads()).filter(|reads| !reads.is_empty());
        if let Some(reads) = &mut reads {
            reads.at = self.view().await?.timestamp();
            // A row that was read under a lock may have expired before the snapshot was fixed.
            let first_expiry = self.shared.reads.lock().first_expiry.0.clone();
            if let Some((_, key)) = first_expiry.filter(|(at, _)| *at <= reads.at) {
                return Err(ClientError::Conflict { key, other: Timestamp::ZERO });
            }
        }
        let work = Work {
            mutations,
            stamped,
            deleted: self.buffer.deleted().to_vec(),
            // Releasing a range also ends its deletion, so only the commit knows when that is safe.
            locked: self.locks.as_mut().map(Locks::forget_ranges).unwrap_or_default(),
            reads,
        };
        let locks = self.locks.as_ref().filter(|locks| locks.primary.is_some());
        let ended =
            Commit::new(self.client(), start, self.options, self.began, work, locks).run().await;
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

    /// The keys and ranges on which the transaction can conflict.
    pub(super) fn footprint(&self) -> Footprint {
        let mut written: BTreeSet<Bytes> =
            self.locks.iter().flat_map(Locks::keys).cloned().collect();
        let mut operands = Vec::new();
        for (key, entry) in self.buffer.entries().filter(|(_, entry)| entry.stamp.is_none()) {
            if entry.is_exclusive() {
                written.insert(key.clone());
            } else {
                operands.push(key.clone());
            }
        }
        let Reads { keys, ranges, .. } = self.reads();
        let ranges = [ranges, self.locked.to_vec(), self.buffer.deleted().to_vec()];
        Footprint {
            written: written.into_iter().collect(),
            read: keys,
            operands,
            ranges: ranges.into_iter().flatten().collect::<RangeSet>().to_vec(),
        }
    }

    pub(super) fn client(&self) -> &TxnClient {
        &self.shared.start.client
    }

    fn operation(&self) -> Operation {
        self.client().kv.operation()
    }

    /// What the commit must validate.
    fn reads(&self) -> Reads {
        self.shared.reads.lock().reads(self.start_ts(), |key| self.is_protected(key))
    }

    /// Whether the transaction holds a key's pessimistic lock.
    fn holds(&self, key: &Bytes) -> bool {
        self.locks.as_ref().is_some_and(|locks| locks.held.contains_key(key))
    }

    /// Whether the transaction cannot commit if another one changes the key after it is read.
    fn is_protected(&self, key: &Bytes) -> bool {
        self.holds(key) || self.buffer.get(key).is_some_and(Entry::is_exclusive)
    }
}

impl std::fmt::Debug for Transaction {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Transaction").field("start_ts", &self.start_ts().0).finish_non_exhaustive()
    }
}
