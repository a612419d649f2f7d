//! The locks that a transaction takes in advance after it has lost conflicts.
//!
//! Optimistic attempts give each commit to a random contender, and a long attempt loses to every short
//! one. Locks are granted to the oldest waiter, so an attempt that locks before it reads gets its turn.
//!
//! | conflicts so far | the next attempt first locks |
//! |---|---|
//! | fewer than [`CONFLICTS_BEFORE_LOCKING`] | nothing |
//! | fewer than [`CONFLICTS_BEFORE_LOCKING_ALL`] | the keys and ranges that had conflicts, and the keys that the last attempt wrote |
//! | more | also all else that the last attempt read |
//!
//! The middle step leaves alone what every transaction reads and hardly any writes, such as a catalog.
//! A long attempt that loses goes to the next step at once. It skips none, because under overload all
//! attempts are long, and they would then queue for the catalog.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use esker_model::KeyRange;

use super::Transaction;
use crate::error::{ClientError, ErrorKind};

const CONFLICTS_BEFORE_LOCKING: u32 = 2;
const CONFLICTS_BEFORE_LOCKING_ALL: u32 = 5;

/// An attempt that took this long is too expensive to repeat without more locks.
const LONG_ATTEMPT: Duration = Duration::from_secs(1);

/// The most keys with conflicts that are remembered. Each is locked by a request of its own.
const MAX_CONTENDED_KEYS: usize = 16;

/// The keys and ranges that an attempt has touched.
#[derive(Default)]
pub(super) struct Footprint {
    /// The keys that it wrote or locked.
    pub(super) written: Vec<Bytes>,
    pub(super) read: Vec<Bytes>,
    /// The keys that it changed only by `add`, `min` or `max`.
    pub(super) operands: Vec<Bytes>,
    /// The ranges that it read, locked or deleted.
    pub(super) ranges: Vec<KeyRange>,
}

#[derive(Default)]
pub(super) struct Escalation {
    conflicts: u32,
    contended: BTreeSet<Bytes>,
    footprint: Footprint,
    was_long: bool,
    /// Whether the cluster has refused a lock, for example on keys that the client may only read.
    is_refused: bool,
}

impl Escalation {
    pub(super) fn is_locking(&self) -> bool {
        self.conflicts >= CONFLICTS_BEFORE_LOCKING
    }

    /// Notes what an attempt has touched, if a conflict would make the next attempt lock it. Other
    /// attempts do not pay for the copy.
    pub(super) fn note_attempt(&mut self, txn: &Transaction, took: Duration) {
        self.was_long = took >= LONG_ATTEMPT;
        if self.was_long || self.conflicts + 1 >= CONFLICTS_BEFORE_LOCKING {
            self.footprint = txn.footprint();
        }
    }

    /// Returns whether the next attempt goes to the next step of the table.
    pub(super) fn note_conflict(&mut self, error: &ClientError) -> bool {
        let steps = [CONFLICTS_BEFORE_LOCKING, CONFLICTS_BEFORE_LOCKING_ALL];
        let next_step = steps.into_iter().find(|step| *step > self.conflicts);
        let is_long = std::mem::take(&mut self.was_long);
        self.conflicts = next_step.filter(|_| is_long).unwrap_or(self.conflicts + 1);
        if self.contended.len() < MAX_CONTENDED_KEYS {
            self.contended.extend(error.key().cloned());
        }
        next_step == Some(self.conflicts)
    }

    /// Notes that [`lock`](Self::lock) was refused. Returns whether there is less left to lock.
    pub(super) fn note_refusal(&mut self) -> bool {
        !std::mem::replace(&mut self.is_refused, true)
    }

    /// Takes the locks of the table above in a pessimistic transaction that has not read yet.
    pub(super) async fn lock(&self, txn: &mut Transaction) -> Result<(), ClientError> {
        let Footprint { written, read, operands, ranges } = &self.footprint;
        if self.is_refused {
            return txn.lock(written.clone()).await;
        }
        let locks_all = self.conflicts >= CONFLICTS_BEFORE_LOCKING_ALL;
        let is_contended = |range: &KeyRange| self.contended.iter().any(|key| range.contains(key));
        let ranges: Vec<&KeyRange> =
            ranges.iter().filter(|range| locks_all || is_contended(range)).collect();
        let is_uncovered = |key: &&Bytes| !ranges.iter().any(|range| range.contains(key));
        // A locked counter would make its other adders conflict, and then lock it in turn.
        let is_exclusive = |key: &&Bytes| locks_all || !operands.contains(key);
        // Contended locks are taken one by one in key order, so that contenders do not deadlock.
        let mut in_order: Vec<(&Bytes, Option<&KeyRange>)> = self
            .contended
            .iter()
            .filter(is_uncovered)
            .filter(is_exclusive)
            .map(|key| (key, None))
            .collect();
        in_order.extend(ranges.iter().map(|range| (range.start(), Some(*range))));
        in_order.sort_by_key(|(start, _)| *start);
        let mut has_range_locks = true;
        for (key, range) in in_order {
            let Some(range) = range else {
                txn.lock([key.clone()]).await?;
                continue;
            };
            if has_range_locks {
                match txn.lock_range(range.clone()).await {
                    Ok(()) => continue,
                    Err(error) if error.kind() != ErrorKind::IncompatibleVersion => {
                        return Err(error);
                    }
                    Err(_) => has_range_locks = false,
                }
            }
            // Until an upgrade has finished, the range's contended keys stand in for it.
            let inside = self.contended.iter().filter(|key| range.contains(key));
            let inside: Vec<Bytes> = inside.filter(is_exclusive).cloned().collect();
            for key in inside {
                txn.lock([key]).await?;
            }
        }
        let read = if locks_all { &read[..] } else { &[] };
        txn.lock([&written[..], read].concat()).await
    }
}
