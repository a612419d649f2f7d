//! Transactions: Percolator (Peng and Dabek, OSDI 2010) on many versions of each key, with TiKV's
//! pessimistic locks, async commit and one-phase commit. `docs/design/mvcc.md` explains the whole.
//!
//! A store is no coordinator. It decides each request on one view of one region, and writes one atomic
//! command.
//!
//! | module | what it owns |
//! |---|---|
//! | `key`, `record` | how locks, versions and values are stored |
//! | `reader`, `changes` | the records of one key in a view, and what a command changes of them |
//! | `latches`, `scheduler` | the order of commands on the same key, from their view until they are applied |
//! | `inline` | short commands that run in their callers' tasks, and their watchdog |
//! | `recent_writes` | which keys were written lately, so that commands on others search for no conflict |
//! | `commands` | requests that write: a file each, which opens with its cases |
//! | `reads` | requests that read |
//! | `lock_table` | the largest timestamp that was read, and locks that are not applied yet |
//! | `volatile_locks` | pessimistic locks that are only in their leader's memory |
//! | `clock` | what is known of placement's time, and the commit wait |
//! | `oracle` | what is known of other stores' reads and of the safe point |
//! | `lock_wait`, `deadlock` | requests that wait for a lock, and cycles among them |
//! | `closed_ts` | up to which timestamp a replica can be read without its leader |
//! | `feed` | the change feed of watches, for raw keys too |
//! | `gc` | the removal of versions that nobody can read |
//! | `key_mode` | that no key is both raw and transactional |
//! | `raw_writes` | raw writes in flight, which commands on the same key wait for |
//! | `straddling` | rollbacks on a key whose versions straddle a region boundary |
//! | `key_error` | why a request was not carried out for a key |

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
mod oracle;
pub(crate) mod raw_writes;
mod read_starts;
mod reader;
pub(crate) mod reads;
mod recent_writes;
mod record;
mod scheduler;
mod straddling;
mod volatile_locks;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use esker_engine::{Cf, KvSnapshot};
use esker_model::KeyRange;
use esker_raftstore::state::bounds;

use crate::{ReadLimits, Storage};

/// What the transactions of a store share. None of it is durable.
pub(crate) struct Transactions {
    scheduler: scheduler::Scheduler,
    lock_table: Arc<lock_table::LockTable>,
    volatile_locks: volatile_locks::VolatileLocks,
    clock: clock::PlacementClock,
    oracle: oracle::Oracle,
    recent_writes: recent_writes::RecentWrites,
    raw_writes: Arc<raw_writes::RawWrites>,
    waits: Arc<lock_wait::WaitQueues>,
    closed: closed_ts::ClosedTsTracker,
    feeds: Arc<feed::Feeds>,
    /// Until a store has met a transaction, it does nothing for them in the background.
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
            clock: Default::default(),
            oracle: Default::default(),
            recent_writes: Default::default(),
            raw_writes: Default::default(),
            waits: Default::default(),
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

    /// Checks the engine for records of transactions until it finds one, and remembers that.
    /// Returns whether this store has met a transaction, be it only as a follower.
    fn detect_transactions(&self) -> bool {
        if !self.txn().is_used()
            && holds_records(&self.store().engine().snapshot(), &KeyRange::all())
        {
            self.txn().set_used();
        }
        self.txn().is_used()
    }
}

/// Whether a range has locks or versions, or had very many.
pub(crate) fn holds_records(view: &KvSnapshot, range: &KeyRange) -> bool {
    let (start, end) = bounds(range);
    [Cf::Write, Cf::Lock].into_iter().any(|cf| {
        let mut records = view.iter_skip_limited(cf, start, end);
        records.seek_to_first();
        records.valid().unwrap_or(true)
    })
}
