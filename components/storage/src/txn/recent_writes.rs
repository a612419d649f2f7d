//! A filter of recently written keys, so that a command on another key need not search for a
//! conflict.
//!
//! A prewrite looks for a record since its transaction began, and a commit for a rollback at its own timestamp.
//! There is hardly ever one, and the search may read a block of each level. So a store keeps the newest timestamp
//! at which it has written any key of a hash, as the status oracle of Omid does (Gómez Ferro et al., ICDE 2014).
//!
//! That says nothing of what other leaders wrote, or this store before its start. Those records have timestamps
//! below a bound that a leader gets from placement for its first async or one-phase commit. Without the bound,
//! and where either is in doubt, the records are searched.

use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use esker_engine::Cf;
use esker_model::Timestamp;
use esker_raftstore::Mutation;

use super::key::{self, Key};
use super::latches::hash;
use super::reader::Reader;
use crate::StorageError;

/// A transaction during which its store wrote a thousand keys searches for six in a hundred of its own.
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

    /// Before these are proposed, whatever becomes of them.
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

/// What a command knows without its view, of the keys whose latches it holds.
#[derive(Clone, Copy)]
pub(super) struct Recent<'a> {
    pub recent_writes: &'a RecentWrites,
    /// No record that the region had before this leader and this range is later.
    pub inherited: Timestamp,
}

impl Recent<'_> {
    /// Whether the key may have a record at this timestamp or after it.
    pub fn may_have(self, reader: Reader<'_>, key: &Key, since: Timestamp) -> bool {
        let may_have = since <= self.inherited
            || since.0 <= self.recent_writes.newest(&key.stored).load(SeqCst);
        let newest = || reader.versions(key, Timestamp::MAX).here().ok().flatten();
        debug_assert!(
            may_have || newest().is_none_or(|newest| newest.ts < since),
            "{key:?} has {:?}, and was taken to have nothing since {since:?}",
            newest()
        );
        may_have
    }
}
