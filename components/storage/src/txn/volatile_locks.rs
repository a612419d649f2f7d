//! Volatile locks: pessimistic locks that exist only in their leader's memory, and so cost no Raft
//! entry. An operator turns them on.
//!
//! A region's table is valid for one term and one version of its range, so its locks are lost in a
//! leader change, a split or a merge. That is as safe as a lock that expires: the key's prewrite
//! fails, and so does the transaction. Prewritten locks are always in the log.
//!
//! Commands see a table through their `Reader`, and change it under their latches. A key never has
//! a lock both here and in the engine. Any change to a lock except its removal moves it to the log,
//! and so does a request that lists locks. A lock that exceeds the quota goes to the log at once.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use bytes::Bytes;
use esker_common::quota::{Permit, Quota};
use esker_engine::Cf;
use esker_model::{KeyRange, Region, RegionId, Term, Timestamp};
use esker_raftstore::Mutation;
use parking_lot::{Mutex, RwLock};

use super::key::Key;
use super::oracle::{LeaderEpoch, leader_epoch};
use super::scheduler::CommandContext;
use crate::target::Target;
use crate::{Storage, StorageError};

/// The quota charged for a lock, apart from its key and its record.
const LOCK_OVERHEAD_BYTES: usize = 192;

/// The tables of a store.
pub(super) struct VolatileLocks {
    is_enabled: AtomicBool,
    regions: RwLock<HashMap<RegionId, Arc<RegionLocks>>>,
    quota: Arc<Quota>,
}

/// The table of one region.
pub(super) struct RegionLocks {
    epoch: LeaderEpoch,
    /// The lock records in the engine's format, keyed by stored key.
    locks: Mutex<HashMap<Bytes, (Bytes, Permit)>>,
    quota: Arc<Quota>,
}

impl VolatileLocks {
    /// Creates tables that may hold `bytes` of locks in total.
    pub fn new(bytes: usize) -> Self {
        VolatileLocks {
            is_enabled: AtomicBool::new(false),
            regions: RwLock::default(),
            quota: Quota::new(bytes),
        }
    }

    /// The table for a view of this region in this term. With `creates`, a missing table is
    /// created.
    pub fn of(&self, region: &Region, term: Term, creates: bool) -> Option<Arc<RegionLocks>> {
        if !self.is_enabled.load(Relaxed) {
            return None;
        }
        let epoch = leader_epoch(region, term);
        let known = self.regions.read().get(&region.id).filter(|it| it.epoch == epoch).cloned();
        if known.is_some() || !creates {
            return known;
        }
        let quota = self.quota.clone();
        let new = Arc::new(RegionLocks { epoch, locks: Mutex::default(), quota });
        let mut regions = self.regions.write();
        let table = regions.entry(region.id).or_insert_with(|| new.clone());
        if table.epoch < epoch {
            *table = new;
        }
        (table.epoch == epoch).then(|| table.clone())
    }
}

impl RegionLocks {
    /// The record of a stored key's lock.
    pub fn get(&self, stored: &[u8]) -> Option<Bytes> {
        self.locks.lock().get(stored).map(|(record, _)| record.clone())
    }

    /// The stored keys and the records of the locks in a range, in order.
    pub fn within(&self, range: &KeyRange) -> Vec<(Bytes, Bytes)> {
        let locks = self.locks.lock();
        let inside = locks.iter().filter(|(key, _)| range.contains(key));
        let mut found: Vec<_> =
            inside.map(|(key, (record, _))| (key.clone(), record.clone())).collect();
        found.sort_unstable();
        found
    }

    /// Keeps a command's new locks in memory, all or none. Returns whether it did.
    pub fn keep(&self, mutations: &[Mutation]) -> bool {
        let entry = |mutation: &Mutation| {
            let Mutation::Put { cf: Cf::Lock, key, value } = mutation else { return None };
            let permit = self.quota.try_acquire(LOCK_OVERHEAD_BYTES + key.len() + value.len())?;
            Some((key.clone(), (value.clone(), permit)))
        };
        let Some(entries) = mutations.iter().map(entry).collect::<Option<Vec<_>>>() else {
            return false;
        };
        metrics::counter!("esker_txn_volatile_locks_total").increment(entries.len() as u64);
        self.locks.lock().extend(entries);
        true
    }

    /// Removes from a command the deletions of in-memory locks, because the engine has nothing to
    /// delete.
    pub fn drop_removals(&self, mutations: &mut Vec<Mutation>) {
        let locks = self.locks.lock();
        mutations.retain(|mutation| {
            !matches!(mutation, Mutation::Delete { cf: Cf::Lock, key } if locks.contains_key(key))
        });
    }

    /// Forgets the locks that a command has removed, or has written to the log.
    pub fn forget(&self, changed: &[(Bytes, Option<Timestamp>)]) {
        let mut locks = self.locks.lock();
        for (key, _) in changed {
            locks.remove(key);
        }
    }
}

impl Storage {
    /// Sets whether the store keeps pessimistic locks in memory, for the clients that tolerate it.
    #[must_use]
    pub fn with_volatile_locks(self, is_enabled: bool) -> Self {
        self.txn().volatile_locks.is_enabled.store(is_enabled, Relaxed);
        self
    }

    /// Whether this store still leads the region in the term and range of `table`.
    fn is_current(&self, region: RegionId, table: &RegionLocks) -> bool {
        self.store().delegates().get(region).is_some_and(|replica| {
            replica.leads()
                && leader_epoch(&replica.descriptor(), replica.last_lease_term()) <= table.epoch
        })
    }

    /// Moves a region's locks to the log, for a request that looks for them in the engine.
    pub(super) async fn persist_volatile_locks(&self, target: Target) -> Result<(), StorageError> {
        let table = self.txn().volatile_locks.regions.read().get(&target.region).cloned();
        let Some(table) = table.filter(|table| self.is_current(target.region, table)) else {
            return Ok(());
        };
        let mut stored: Vec<Bytes> = table.locks.lock().keys().cloned().collect();
        stored.sort_unstable();
        let keys = stored.iter().map(|key| Key::of_stored(key)).collect::<Result<Vec<_>, _>>()?;
        let persist = |cx: &mut CommandContext<'_>, key: &Key| -> Result<(), StorageError> {
            if let Some(lock) = cx.reader.volatile_lock(key)? {
                cx.changes.lock(key, lock);
            }
            Ok(())
        };
        Box::pin(self.execute_in_parts(target, &keys, &Arc::new(persist))).await
    }

    /// The stored keys and the records of all locks that are valid.
    pub(super) fn volatile_lock_records(&self) -> Vec<(Bytes, Bytes)> {
        let tables = self.txn().volatile_locks.regions.read().clone();
        let mut records = Vec::new();
        for (region, table) in tables {
            if self.is_current(region, &table) {
                let locks = table.locks.lock();
                records
                    .extend(locks.iter().map(|(key, (record, _))| (key.clone(), record.clone())));
            }
        }
        records
    }

    /// Frees the tables that are no longer valid, and those that nobody uses.
    pub(super) fn prune_volatile_locks(&self) {
        self.txn().volatile_locks.regions.write().retain(|region, table| {
            let is_unused = Arc::strong_count(table) == 1 && table.locks.lock().is_empty();
            !is_unused && self.is_current(*region, table)
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locks_beyond_the_quota_are_refused_together() {
        let quota = Quota::new(2 * (LOCK_OVERHEAD_BYTES + 2));
        let table = RegionLocks { epoch: (Term(1), 1), locks: Mutex::default(), quota };
        let lock =
            |key: &'static str| Mutation::Put { cf: Cf::Lock, key: key.into(), value: "l".into() };
        assert!(table.keep(&[lock("a")]));
        assert!(!table.keep(&[lock("b"), lock("c")]));
        assert_eq!(table.get(b"b"), None);
        table.forget(&[("a".into(), None)]);
        assert!(table.keep(&[lock("b"), lock("c")]));
    }
}
