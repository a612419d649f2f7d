//! The in-memory lock table: `max_ts`, the largest timestamp at which this store was read, and the
//! locks that are not applied yet. TiKV calls it the concurrency manager.
//!
//! An async commit or a one-phase commit does not get its timestamp from the oracle. That timestamp
//! must still be above every read that missed the commit. So:
//!
//! - a writer publishes its keys here, *then* takes `max_ts + 1`, and withdraws the keys once it is
//!   applied;
//! - a reader raises `max_ts`, *then* waits for the published keys, *then* takes its view.
//!
//! Either the writer sees the reader's timestamp, or the reader sees the writer.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::SeqCst};

use bytes::Bytes;
use esker_model::{KeyRange, Timestamp};
use esker_raftstore::config::RETRY_TIMEOUT;
use esker_rpc::proto::kvrpcpb::KeyError;
use parking_lot::RwLock;
use tokio::sync::SetOnce;
use tokio::time::{Instant, timeout_at};

use super::key::Key;
use super::key_error::locked;
use super::latches::hash;
use super::record::Lock;

const SHARDS: usize = 16;

type Shard = RwLock<BTreeMap<Bytes, Arc<Pending>>>;

#[derive(Default)]
pub(super) struct LockTable {
    max_ts: AtomicU64,
    /// The number of commands that have keys in the table, or are about to add them.
    writers: AtomicUsize,
    /// Keyed by stored key. A command holds the latches of its keys for as long as they are in the
    /// table.
    shards: [Shard; SHARDS],
}

/// A prewrite that is decided but not yet applied.
struct Pending {
    lock: Lock,
    /// Overrides the value in `lock`. It is raised once more when all keys are in the table.
    min_commit_ts: AtomicU64,
    keys: Vec<Key>,
    done: SetOnce<()>,
}

/// Published keys, which are removed from the table when this is dropped.
pub(super) struct Published {
    locks: Arc<LockTable>,
    pending: Arc<Pending>,
}

/// The keys that a read covers.
#[derive(Clone, Copy)]
pub(super) enum Span<'a> {
    Keys(&'a [Key]),
    Ranges(&'a [KeyRange]),
}

impl Pending {
    fn min_commit_ts(&self) -> Timestamp {
        Timestamp(self.min_commit_ts.load(SeqCst))
    }
}

impl LockTable {
    fn shard(&self, stored: &[u8]) -> &Shard {
        &self.shards[hash(stored) as usize % SHARDS]
    }

    /// Ensures that every commit timestamp computed from now on is above `ts`. The caller must have
    /// checked that `ts` is not in the future.
    pub fn raise(&self, ts: Timestamp) {
        if ts != Timestamp::MAX && self.max_ts.load(SeqCst) < ts.0 {
            self.max_ts.fetch_max(ts.0, SeqCst);
        }
    }

    /// The number of commands that have keys in the table.
    pub fn writers(&self) -> usize {
        self.writers.load(SeqCst)
    }

    /// Publishes keys, under a lock whose `min_commit_ts` is raised above every read so far.
    pub fn publish(self: &Arc<Self>, keys: Vec<Key>, lock: Lock) -> Published {
        self.writers.fetch_add(1, SeqCst);
        let above_reads = || Timestamp(self.max_ts.load(SeqCst)).next();
        let min_commit_ts = AtomicU64::new(lock.min_commit_ts.max(above_reads()).0);
        let pending = Arc::new(Pending { lock, min_commit_ts, keys, done: SetOnce::new() });
        for key in &pending.keys {
            let previous =
                self.shard(&key.stored).write().insert(key.stored.clone(), pending.clone());
            debug_assert!(previous.is_none(), "{key:?} is published by two commands at once");
        }
        // Raise it again: a reader that missed one of the keys has already raised `max_ts`.
        pending.min_commit_ts.fetch_max(above_reads().0, SeqCst);
        Published { locks: self.clone(), pending }
    }

    /// Prepares a read at `ts`, before it takes its view. It waits for the published writers, which
    /// is faster than reporting their locks to the client.
    ///
    /// # Errors
    /// The lock of a writer that takes too long.
    pub async fn before_read(&self, ts: Timestamp, span: Span<'_>) -> Result<(), Box<KeyError>> {
        self.raise(ts);
        if self.writers.load(SeqCst) == 0 {
            return Ok(());
        }
        let mut until = None;
        for (stored, pending) in self.blocking(ts, span) {
            let until = *until.get_or_insert_with(|| Instant::now() + RETRY_TIMEOUT);
            if Box::pin(timeout_at(until, pending.done.wait())).await.is_err() {
                let key = pending.keys.iter().find(|key| key.stored == stored);
                let key = key.expect("a writer is in the table under its own keys");
                let lock = Lock { min_commit_ts: pending.min_commit_ts(), ..pending.lock.clone() };
                return Err(Box::new(locked(&key.plain, &lock)));
            }
        }
        Ok(())
    }

    /// The writers that a read of all keys at `ts` would still wait for. Returns at least one
    /// stored key of each, in key order, with the writer's minimum commit timestamp.
    pub fn unapplied(&self, ts: Timestamp) -> Vec<(Bytes, Timestamp)> {
        let blocking = self.blocking(ts, Span::Ranges(&[KeyRange::all()]));
        let mut keys: Vec<_> =
            blocking.into_iter().map(|(key, it)| (key, it.min_commit_ts())).collect();
        keys.sort_unstable();
        keys
    }

    fn blocking(&self, ts: Timestamp, span: Span<'_>) -> Vec<(Bytes, Arc<Pending>)> {
        let mut found: Vec<(Bytes, Arc<Pending>)> = Vec::new();
        let mut visit = |(key, pending): (&Bytes, &Arc<Pending>)| {
            let is_known = found.last().is_some_and(|(_, last)| Arc::ptr_eq(last, pending));
            if pending.min_commit_ts() <= ts && !is_known {
                found.push((key.clone(), pending.clone()));
            }
        };
        match span {
            Span::Keys(keys) => {
                for key in keys {
                    self.shard(&key.stored)
                        .read()
                        .get_key_value(&key.stored)
                        .into_iter()
                        .for_each(&mut visit);
                }
            }
            Span::Ranges(ranges) => {
                for shard in &self.shards {
                    let shard = shard.read();
                    for range in ranges {
                        let end = range.end().map_or(Bound::Unbounded, Bound::Excluded);
                        shard
                            .range::<Bytes, _>((Bound::Included(range.start()), end))
                            .for_each(&mut visit);
                    }
                }
            }
        }
        found
    }
}

impl Published {
    pub fn min_commit_ts(&self) -> Timestamp {
        self.pending.min_commit_ts()
    }
}

impl Drop for Published {
    fn drop(&mut self) {
        for key in &self.pending.keys {
            let removed = self.locks.shard(&key.stored).write().remove(&key.stored);
            debug_assert!(
                removed.is_some_and(|removed| Arc::ptr_eq(&removed, &self.pending)),
                "{key:?} changed owner in the lock table"
            );
        }

        let writers = self.locks.writers.fetch_sub(1, SeqCst);
        assert!(writers > 0, "every published command is counted");
        let _ = self.pending.done.set(());
    }
}
