//! Transactions: Percolator (Peng and Dabek, OSDI 2010) on multi-version keys, with TiKV's
//! pessimistic locks, async commit and one-phase commit. `docs/design/mvcc.md` has the design.
//!
//! A store is not a coordinator. It decides each request on one view of one region, and writes one
//! atomic command.
//!
//! | module | what it owns |
//! |---|---|
//! | `key`, `record` | how locks, versions and values are stored |
//! | `reader`, `changes` | the records of one key in a view, and a command's changes to them |
//! | `latches`, `scheduler` | the order of commands on the same key, from their view until they are applied |
//! | `inline` | short commands that run in their callers' tasks, and their watchdog |
//! | `recent_writes` | recently written keys, so that commands on other keys can skip the conflict search |
//! | `commands` | requests that write: one file each, which opens with a table of cases |
//! | `reads` | requests that read |
//! | `lock_table` | the largest timestamp that was read, and locks that are not applied yet |
//! | `ts_cache`, `reservations` | the latest read of each key, and keys that readers leave to a commit |
//! | `volatile_locks` | pessimistic locks that are only in their leader's memory |
//! | `clock` | the store's view of placement's time, and the commit wait |
//! | `oracle` | the store's view of earlier leaders' reads and of the safe point |
//! | `lock_wait`, `deadlock` | requests that wait for a lock, and cycles among them |
//! | `ranges` | range locks, and the tombstones of deleted ranges |
//! | `closed_ts` | the timestamp up to which a replica can be read without its leader |
//! | `feed` | the change feed of watches, for raw keys too |
//! | `operands` | `add`, `min` and `max`: shared locks, and their folding into versions |
//! | `gc` | the removal of versions that can no longer be read |
//! | `key_mode` | the check that no key is both raw and transactional |
//! | `raw_writes` | raw writes in flight, which commands on the same key wait for |
//! | `straddling` | rollbacks on a key whose versions straddle a region boundary |
//! | `key_error` | the errors of single keys |

mod changes;
mod clock;
pub(crate) mod closed_ts;
pub(crate) mod commands;
pub(crate) mod deadlock;
mod feed;
pub(crate) mod gc;
mod inline;
mod key;
mod key_error;
pub(crate) mod key_mode;
mod latches;
mod lock_table;
mod lock_wait;
pub(crate) mod old_locks;
mod operands;
mod oracle;
mod ranges;
pub(crate) mod raw_writes;
mod read_starts;
mod reader;
pub(crate) mod reads;
mod recent_writes;
mod record;
mod reservations;
mod scheduler;
mod straddling;
mod ts_cache;
mod volatile_locks;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use esker_engine::{Cf, KvSnapshot};
use esker_model::{Feature, KeyRange};
use esker_raftstore::RequestError;
use esker_raftstore::state::bounds;

use crate::{ReadLimits, Storage};

/// The state that a store's transactions share. None of it is durable.
pub(crate) struct Transactions {
    scheduler: scheduler::Scheduler,
    lock_table: Arc<lock_table::LockTable>,
    reservations: reservations::Reservations,
    volatile_locks: volatile_locks::VolatileLocks,
    clock: clock::PlacementClock,
    oracle: oracle::Oracle,
    recent_writes: recent_writes::RecentWrites,
    raw_writes: Arc<raw_writes::RawWrites>,
    waits: Arc<lock_wait::WaitQueues>,
    counters: operands::Counters,
    floor: ranges::Floor,
    closed: closed_ts::ClosedTsTracker,
    feeds: Arc<feed::Feeds>,
    /// Whether the store has seen a transaction. Until then, it runs no background work for them.
    is_used: AtomicBool,
}

impl Transactions {
    pub fn new(limits: ReadLimits) -> Self {
        let lock_bytes = limits.transaction_bytes / 4;
        Transactions {
            scheduler: scheduler::Scheduler::new(limits.transaction_bytes - lock_bytes),
            volatile_locks: volatile_locks::VolatileLocks::new(lock_bytes),
            feeds: Arc::new(feed::Feeds::new(limits.watch_bytes)),
            lock_table: Default::default(),
            reservations: Default::default(),
            clock: Default::default(),
            oracle: Default::default(),
            recent_writes: Default::default(),
            raw_writes: Default::default(),
            waits: Default::default(),
            counters: Default::default(),
            floor: Default::default(),
            closed: Default::default(),
            is_used: Default::default(),
        }
    }

    fn is_used(&self) -> bool {
        self.is_used.load(SeqCst)
    }

    fn set_used(&self) {
        if !self.is_used() {
            self.is_used.store(true, SeqCst);
        }
    }
}

impl Storage {
    fn txn(&self) -> &Transactions {
        &self.shared.transactions
    }

    /// Checks that the cluster version allows a feature. The client may have learnt of a new version
    /// before this store, so the error is one that it retries.
    pub(crate) fn require(&self, feature: Feature) -> Result<(), RequestError> {
        let allowed = self.store().features().require(feature);
        allowed.map_err(|error| RequestError::ServerIsBusy { reason: error.to_string() })
    }

    /// Returns whether this store has seen a transaction, even if only as a follower. Until it has,
    /// each call checks the engine for transactional records.
    fn detect_transactions(&self) -> bool {
        if !self.txn().is_used()
            && holds_records(&self.store().engine().snapshot(), &KeyRange::all())
        {
            self.txn().set_used();
        }
        self.txn().is_used()
    }
}

/// Whether a range has locks or versions. Also true if it has too many deleted ones to tell
/// quickly.
pub(crate) fn holds_records(view: &KvSnapshot, range: &KeyRange) -> bool {
    let (start, end) = bounds(range);
    [Cf::Write, Cf::Lock].into_iter().chain(Cf::FRAGMENTS).any(|cf| {
        let mut records = view.iter_skip_limited(cf, start, end);
        records.seek_to_first();
        records.valid().unwrap_or(true)
    })
}
