//! The sequencer's in-memory state. All of it describes one committed revision, and a commit
//! changes all of it under one lock. It does no I/O, and takes the time as an argument.

pub mod cache;
pub mod counts;
pub mod leases;
pub mod recent;
pub mod subscribers;

use std::sync::Arc;

use esker_model::Timestamp;

use self::cache::Cache;
use self::counts::Counts;
use self::leases::Leases;
use self::recent::Recent;
use self::subscribers::Subscribers;
use crate::journal::Journal;
use crate::layout::Head;
use crate::log::Change;
use crate::quotas::Quotas;
use crate::restores::Restores;
use crate::storage::Writes;

pub struct State {
    pub head: Head,
    /// A timestamp at which the stores have this head, with this journal.
    pub at: Timestamp,
    pub journal: Arc<Journal>,
    pub restores: Arc<Restores>,
    pub cache: Cache,
    pub counts: Counts,
    pub leases: Leases,
    pub recent: Recent,
    pub subscribers: Subscribers,
}

impl State {
    pub fn new(head: Head, at: Timestamp, journal: Journal, quotas: &Quotas) -> State {
        State {
            head,
            at,
            journal: Arc::new(journal),
            restores: Arc::default(),
            cache: Cache::new(quotas.cache_bytes),
            counts: Counts::default(),
            leases: Leases::default(),
            recent: Recent::new(head.revision + 1, quotas.recent_bytes),
            subscribers: Subscribers::default(),
        }
    }

    /// Applies a committed batch. `record` is empty unless the batch was journaled.
    pub fn apply(&mut self, head: Head, at: Timestamp, record: Writes, changes: &[Arc<Change>]) {
        assert!(head.revision >= self.head.revision, "the revision never falls");
        if !record.is_empty() {
            Arc::make_mut(&mut self.journal).push(record);
        } else if head.commits != self.head.commits {
            self.journal = Arc::new(Journal::new(head));
        }
        (self.head, self.at) = (head, at);
        for change in changes {
            let pair = (!change.is_delete()).then(|| change.pair.clone());
            self.cache.write(change.pair.key.clone(), pair);
            self.counts.apply(change);
            self.recent.push(Arc::clone(change));
        }
        self.recent.trim();
        self.subscribers.wake(changes);
    }

    /// Installs the restores of an applied batch, and makes all streams check their watches.
    pub fn set_restores(&mut self, restores: Arc<Restores>, quotas: &Quotas) {
        self.restores = restores;
        // Reset the counts and the recent changes, because neither knows of unlogged pairs. Without
        // the recent changes, a count in flight stores no sums.
        self.counts = Counts::default();
        self.recent = Recent::new(self.head.revision + 1, quotas.recent_bytes);
        self.subscribers.wake_all();
    }
}
