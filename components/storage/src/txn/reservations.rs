//! Keys that a one-phase commit has reserved while it fetches its timestamp and validates its reads.
//!
//! A read above that timestamp would make the store refuse it, and on a busy key that could happen
//! every time. So such a read waits for the commit. Correctness does not depend on a reservation:
//! a reader that ignores it only costs the commit another attempt.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use bytes::Bytes;
use esker_model::Timestamp;
use esker_raftstore::config::RETRY_TIMEOUT;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::timeout;

use super::key::Key;
use super::lock_table::Span;

/// The most reservations at a time. A further commit runs without one.
const MAX_RESERVATIONS: usize = 256;

/// A commit's timestamp, once it is known. The channel closes when the commit ends.
type CommitTs = watch::Receiver<Option<Timestamp>>;

#[derive(Default)]
pub(super) struct Reservations {
    /// Each with its stored keys, sorted.
    all: Mutex<Vec<(Vec<Bytes>, CommitTs)>>,
    /// The length of `all`, so that readers take no lock while it is empty.
    count: AtomicUsize,
}

/// Reserved keys, which are released when this is dropped.
pub(super) struct Reservation<'a> {
    table: &'a Reservations,
    commit_ts: watch::Sender<Option<Timestamp>>,
}

impl Reservations {
    /// Reserves keys. The caller fetches its commit timestamp afterwards, so that it is above every
    /// read that has missed the reservation.
    pub fn reserve(&self, keys: &[Key]) -> Reservation<'_> {
        let mut keys: Vec<Bytes> = keys.iter().map(|key| key.stored.clone()).collect();
        keys.sort_unstable();
        let (commit_ts, receiver) = watch::channel(None);
        let mut all = self.all.lock();
        if all.len() < MAX_RESERVATIONS {
            all.push((keys, receiver));
            self.count.store(all.len(), Relaxed);
        }
        Reservation { table: self, commit_ts }
    }

    /// Waits for the commits below `ts` that have reserved a key of `span`. Waits lead only to lower
    /// timestamps, so commits that validate each other's keys cannot deadlock.
    pub async fn yield_to_earlier(&self, ts: Timestamp, span: Span<'_>) {
        if self.count.load(Relaxed) == 0 {
            return;
        }
        let overlaps = |reserved: &[Bytes]| match span {
            Span::Keys(keys) => keys.iter().any(|key| reserved.binary_search(&key.stored).is_ok()),
            Span::Ranges(ranges) => ranges.iter().any(|range| {
                let first = reserved.partition_point(|key| key < range.start());
                reserved.get(first).is_some_and(|key| range.contains(key))
            }),
        };
        let commits: Vec<CommitTs> = {
            let all = self.all.lock();
            all.iter().filter(|(keys, _)| overlaps(keys)).map(|(_, it)| it.clone()).collect()
        };
        let all_ended = async {
            for mut commit in commits {
                let _ = commit.wait_for(|known| known.is_some_and(|known| known >= ts)).await;
            }
        };
        let _ = Box::pin(timeout(RETRY_TIMEOUT, all_ended)).await;
    }
}

impl Reservation<'_> {
    /// Lets the readers up to the commit's timestamp go on.
    pub fn set_commit_ts(&self, ts: Timestamp) {
        self.commit_ts.send_replace(Some(ts));
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        let (own, mut all) = (self.commit_ts.subscribe(), self.table.all.lock());
        all.retain(|(_, commit_ts)| !commit_ts.same_channel(&own));
        self.table.count.store(all.len(), Relaxed);
    }
}
