//! The in-memory lock table: `max_ts`, the largest timestamp at which this store was read, and the
//! locks that are not applied yet. TiKV calls it the concurrency manager.
//!
//! An async commit or a one-phase commit gets its timestamp from no oracle. It must still be after every
//! read that has missed it. So
//!
//! - a writer makes its keys known here, *then* takes `max_ts + 1`, and withdraws them when it is applied;
//! - a reader raises `max_ts`, *then* waits for the keys that are known here, *then* takes its view.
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
use super::record::Lock;

#[derive(Default)]
pub(super) struct LockTable {
    max_ts: AtomicU64,
    /// Commands that have keys in the table, or are about to.
    writers: AtomicUsize,
    /// By stored key. A command holds the latches of its keys for as long as they are here.
    table: RwLock<BTreeMap<Bytes, Arc<Pending>>>,
}

/// A prewrite that is decided and not applied.
struct Pending {
    lock: Lock,
    keys: Vec<Key>,
    done: SetOnce<()>,
}

/// Keys in the table, which leave it when this is dropped.
pub(super) struct Published {
    locks: Arc<LockTable>,
    pending: Arc<Pending>,
}

/// What a read goes over.
#[derive(Clone, Copy)]
pub(super) enum Span<'a> {
    Keys(&'a [Key]),
    Ranges(&'a [KeyRange]),
}

impl LockTable {
    /// No commit that is computed from now on is at this timestamp or before it. The caller has checked
    /// that its time has come.
    pub fn raise(&self, ts: Timestamp) {
        if ts != Timestamp::MAX && self.max_ts.load(SeqCst) < ts.0 {
            self.max_ts.fetch_max(ts.0, SeqCst);
        }
    }

    /// Makes keys known, under a lock whose `min_commit_ts` is raised above every read so far.
    pub fn publish(self: &Arc<Self>, keys: Vec<Key>, mut lock: Lock) -> Published {
        self.writers.fetch_add(1, SeqCst);
        let mut table = self.table.write();
        lock.min_commit_ts = lock.min_commit_ts.max(Timestamp(self.max_ts.load(SeqCst)).next());
        let pending = Arc::new(Pending { lock, keys, done: SetOnce::new() });
        for key in &pending.keys {
            let previous = table.insert(key.stored.clone(), pending.clone());
            debug_assert!(previous.is_none(), "{key:?} is published by two commands at once");
        }
        Published { locks: self.clone(), pending }
    }

    /// What a read at `ts` does before it takes its view. It waits for the writers, which takes
    /// less time than to report them to its client.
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
                return Err(Box::new(locked(&key.plain, &pending.lock)));
            }
        }
        Ok(())
    }

    /// Stored keys of the writers that a read of everything at `ts` would still wait for: one of each at least.
    pub fn unapplied(&self, ts: Timestamp) -> Vec<Bytes> {
        self.blocking(ts, Span::Ranges(&[KeyRange::all()]))
            .into_iter()
            .map(|(key, _)| key)
            .collect()
    }

    fn blocking(&self, ts: Timestamp, span: Span<'_>) -> Vec<(Bytes, Arc<Pending>)> {
        let table = self.table.read();
        let mut found: Vec<(Bytes, Arc<Pending>)> = Vec::new();
        let visit = |(key, pending): (&Bytes, &Arc<Pending>)| {
            let is_known = found.last().is_some_and(|(_, last)| Arc::ptr_eq(last, pending));
            if pending.lock.min_commit_ts <= ts && !is_known {
                found.push((key.clone(), pending.clone()));
            }
        };
        let within = |range: &KeyRange| {
            let end = range.end().map_or(Bound::Unbounded, Bound::Excluded);
            table.range::<Bytes, _>((Bound::Included(range.start()), end))
        };
        match span {
            Span::Keys(keys) => {
                keys.iter().filter_map(|key| table.get_key_value(&key.stored)).for_each(visit)
            }
            Span::Ranges(ranges) => ranges.iter().flat_map(within).for_each(visit),
        }
        found
    }
}

impl Published {
    pub fn min_commit_ts(&self) -> Timestamp {
        self.pending.lock.min_commit_ts
    }
}

impl Drop for Published {
    fn drop(&mut self) {
        let mut table = self.locks.table.write();
        for key in &self.pending.keys {
            let removed = table.remove(&key.stored);
            debug_assert!(
                removed.is_some_and(|removed| Arc::ptr_eq(&removed, &self.pending)),
                "{key:?} changed owner in the lock table"
            );
        }
        drop(table);
        let writers = self.locks.writers.fetch_sub(1, SeqCst);
        assert!(writers > 0, "every published command is counted");
        let _ = self.pending.done.set(());
    }
}
