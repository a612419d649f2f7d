//! A filter of recently written keys, so that a command on another key need not search for a
//! conflict.
//!
//! A prewrite looks for a record since its transaction began, and a commit looks for a rollback at
//! its own timestamp. There is hardly ever one, and the search may read a block from each level of
//! the engine. So for each key hash, a store keeps the newest timestamp that it has written, as
//! Omid's status oracle does (Gómez Ferro et al., ICDE 2014).
//!
//! The filter knows nothing of records that other leaders wrote, or that this store wrote before it
//! started. Their timestamps are below a bound that a leader gets from placement for its first
//! async or one-phase commit. The records are searched if there is no bound yet, or if the bound or
//! the filter allows a conflict.

use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use esker_engine::Cf;
use esker_model::Timestamp;
use esker_raftstore::Mutation;

use super::key::{self, Key};
use super::latches::hash;
use super::reader::Reader;
use crate::StorageError;

/// The number of hash slots. If the store writes a thousand keys during a transaction, about 6 % of
/// that transaction's keys need a search.
const RECENT_HASHES: usize = 1 << 14;

pub(super) struct RecentWrites(Box<[AtomicU64]>);

impl Default for RecentWrites {
    fn default() -> Self {
        RecentWrites((0..RECENT_HASHES).map(|_| AtomicU64::new(0)).collect())
    }
}

impl RecentWrites {
    fn newest(&self, stored: &[u8]) -> &AtomicU64 {
        &self.0[hash(stored) as usize % RECENT_HASHES]
    }

    /// Records these mutations. Call it before they are proposed, whether or not they will be
    /// applied.
    pub fn record(&self, mutations: &[Mutation]) -> Result<(), StorageError> {
        for mutation in mutations {
            if let Mutation::Put { cf: Cf::Write, key, .. } = mutation {
                let (stored, ts) = key::parts(key)?;
                self.newest(stored).fetch_max(ts.0, SeqCst);
            }
        }
        Ok(())
    }
}

/// What a command knows about its latched keys without reading its view.
#[derive(Clone, Copy)]
pub(super) struct Recent<'a> {
    pub recent_writes: &'a RecentWrites,
    /// An upper bound on the timestamps of the records that the region had before this leader and
    /// range.
    pub inherited: Timestamp,
}

impl Recent<'_> {
    /// Whether the key may have a record at or after `since`.
    pub fn may_have(self, reader: Reader<'_>, key: &Key, since: Timestamp) -> bool {
        let may_have = since <= self.inherited
            || since.0 <= self.recent_writes.newest(&key.stored).load(SeqCst)
            || reader.is_deleted_since(&key.stored, since).unwrap_or(true);
        let newest = || reader.versions(key, Timestamp::MAX).here().ok().flatten();
        debug_assert!(
            may_have || newest().is_none_or(|newest| newest.ts < since),
            "{key:?} has {:?}, and was taken to have nothing since {since:?}",
            newest()
        );
        may_have
    }
}
