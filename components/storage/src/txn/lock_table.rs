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
//! Either the writer sees the reader's timestamp, or the reader sees the writer. A commit at an
//! exact timestamp takes the same steps, with the [timestamp cache](super::ts_cache) in place of
//! `max_ts`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::SeqCst};

use bytes::Bytes;
use esker_model::{KeyRange, Timestamp, memcomparable};
use esker_mutants::bug;
use esker_raftstore::config::RETRY_TIMEOUT;
use esker_rpc::proto::kvrpcpb::KeyError;
use parking_lot::RwLock;
use tokio::sync::SetOnce;
use tokio::time::{Instant, timeout_at};

use super::key::Key;
use super::key_error::locked;
use super::latches::hash;
use super::record::Lock;
use super::ts_cache::{ReadMark, TsCache};

const SHARDS: usize = 16;

type Shard = RwLock<BTreeMap<(Bytes, u64), Arc<Pending>>>;

#[derive(Default)]
pub(super) struct LockTable {
    max_ts: AtomicU64,
    reads: TsCache,
    /// The number of commands that have keys in the table, or are about to add them.
    writers: AtomicUsize,
    next_id: AtomicU64,
    /// Keyed by stored key and command. Commands that share a log entry may have the same key.
    shards: [Shard; SHARDS],
    /// The commands that have published ranges.
    with_ranges: RwLock<Vec<Arc<Pending>>>,
}

/// A prewrite that is decided but not yet applied.
struct Pending {
    id: u64,
    lock: Lock,
    /// Overrides the value in `lock`. It is raised once more when all keys are in the table.
    min_commit_ts: AtomicU64,
    keys: Vec<Key>,
    /// In stored form.
    ranges: Vec<KeyRange>,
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

    /// Ensures that every commit timestamp that this store computes or grants from now on is above
    /// `ts`. The caller must have checked that `ts` is not in the future.
    pub fn raise(&self, ts: Timestamp) {
        if ts != Timestamp::MAX {
            self.reads.mark_all(ts);
            self.raise_max_ts(ts);
        }
    }

    /// Like [`raise`](Self::raise), but other keys may still commit at an exact timestamp below `ts`.
    pub fn raise_key(&self, ts: Timestamp, key: &Key) {
        self.mark(ReadMark::at(ts), Span::Keys(std::slice::from_ref(key)));
    }

    fn mark(&self, read: ReadMark, span: Span<'_>) {
        if read.ts == Timestamp::MAX {
            return;
        }
        match span {
            _ if bug!(SkipTimestampCache) => {}
            Span::Keys(keys) => keys.iter().for_each(|key| self.reads.mark_key(read, key)),
            Span::Ranges(ranges) => self.reads.mark_ranges(read, ranges),
        }
        self.raise_max_ts(read.ts);
    }

    fn raise_max_ts(&self, ts: Timestamp) {
        if self.max_ts.load(SeqCst) < ts.0 {
            self.max_ts.fetch_max(ts.0, SeqCst);
        }
    }

    /// The number of commands that have keys in the table.
    pub fn writers(&self) -> usize {
        self.writers.load(SeqCst)
    }

    /// Publishes keys, under a lock whose `min_commit_ts` is raised above every read so far.
    pub fn publish(self: &Arc<Self>, keys: Vec<Key>, lock: Lock) -> Published {
        self.publish_with(keys, Vec::new(), lock, false)
    }

    /// Publishes keys and stored ranges. If `is_exact`, the lock's `min_commit_ts` is raised only
    /// above the reads of these keys and ranges, and so usually stays as it is.
    pub fn publish_with(
        self: &Arc<Self>,
        keys: Vec<Key>,
        ranges: Vec<KeyRange>,
        lock: Lock,
        is_exact: bool,
    ) -> Published {
        self.writers.fetch_add(1, SeqCst);
        let above_reads = || Timestamp(self.max_ts.load(SeqCst)).next();
        let (least, writer) = (lock.min_commit_ts, lock.start_ts);
        let min_commit_ts =
            AtomicU64::new(if is_exact { least } else { least.max(above_reads()) }.0);
        let id = self.next_id.fetch_add(1, SeqCst);
        let pending =
            Arc::new(Pending { id, lock, min_commit_ts, keys, ranges, done: SetOnce::new() });
        for key in &pending.keys {
            self.shard(&key.stored).write().insert((key.stored.clone(), id), pending.clone());
        }
        if !pending.ranges.is_empty() {
            self.with_ranges.write().push(pending.clone());
        }
        // Raise it again: a reader that missed one of the keys has already left its timestamp.
        let mut raised = above_reads();
        if is_exact && raised > least {
            raised = self.reads.min_commit_ts(&pending.keys, &pending.ranges, writer, least);
        }
        pending.min_commit_ts.fetch_max(raised.0, SeqCst);
        Published { locks: self.clone(), pending }
    }

    /// Prepares a read at `ts`, before it takes its view. It waits for the published writers, which
    /// is faster than reporting their locks to the client.
    ///
    /// # Errors
    /// The lock of a writer that takes too long.
    pub fn before_read(
        &self,
        ts: Timestamp,
        span: Span<'_>,
    ) -> impl Future<Output = Result<(), Box<KeyError>>> {
        self.before_marked_read(ReadMark::at(ts), span)
    }

    /// Like [`before_read`](Self::before_read), for a read that may be a validation.
    pub async fn before_marked_read(
        &self,
        read: ReadMark,
        span: Span<'_>,
    ) -> Result<(), Box<KeyError>> {
        self.mark(read, span);
        if self.writers.load(SeqCst) == 0 {
            return Ok(());
        }
        let mut until = None;
        for (stored, pending) in self.blocking(read.ts, span) {
            let until = *until.get_or_insert_with(|| Instant::now() + RETRY_TIMEOUT);
            if Box::pin(timeout_at(until, pending.done.wait())).await.is_err() {
                let key = memcomparable::first_key_from(&stored);
                let lock = Lock { min_commit_ts: pending.min_commit_ts(), ..pending.lock.clone() };
                return Err(Box::new(locked(&key, &lock)));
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
        let mut visit = |key: &Bytes, pending: &Arc<Pending>| {
            let is_known = found.last().is_some_and(|(_, last)| last.id == pending.id);
            if pending.min_commit_ts() <= ts && !is_known {
                found.push((key.clone(), pending.clone()));
            }
        };
        let first_of = |key: &Bytes| (key.clone(), 0);
        match span {
            Span::Keys(keys) => {
                for Key { stored, .. } in keys {
                    let shard = self.shard(stored).read();
                    let writers =
                        shard.range(first_of(stored)..).take_while(|((key, _), _)| key == stored);
                    writers.for_each(|(_, pending)| visit(stored, pending));
                }
            }
            Span::Ranges(ranges) => {
                for shard in &self.shards {
                    let shard = shard.read();
                    for range in ranges {
                        let writers = shard
                            .range(first_of(range.start())..)
                            .take_while(|((key, _), _)| range.is_above(key));
                        writers.for_each(|((key, _), pending)| visit(key, pending));
                    }
                }
            }
        }
        for pending in self.with_ranges.read().iter() {
            for range in &pending.ranges {
                let first = match span {
                    Span::Keys(keys) => {
                        keys.iter().map(|key| &key.stored).find(|key| range.contains(key))
                    }
                    Span::Ranges(ranges) => {
                        let read = ranges.iter().find(|read| read.overlaps(range));
                        read.map(|read| read.start().max(range.start()))
                    }
                };
                first.into_iter().for_each(|first| visit(first, pending));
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
            self.locks.shard(&key.stored).write().remove(&(key.stored.clone(), self.pending.id));
        }
        if !self.pending.ranges.is_empty() {
            self.locks.with_ranges.write().retain(|other| other.id != self.pending.id);
        }
        let writers = self.locks.writers.fetch_sub(1, SeqCst);
        assert!(writers > 0, "every published command is counted");
        let _ = self.pending.done.set(());
    }
}
