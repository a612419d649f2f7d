//! A worker's interest: whether a synced log or a new write is worth waking it.
//!
//! Mostly neither is. The log writer sends a follower's acknowledgement itself, a leader's own sync
//! comes before its followers reply, and a write that must wait for a round can wait in the queue.
//! What is sent without a wake-up is taken in the worker's next turn.
//!
//! No wake-up is lost: a sender enqueues and then reads the interest, and a worker declares its
//! interest and then checks its queues before it sleeps.

use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicIsize, AtomicUsize, fence};

use super::rounds::weight;

/// The interest of one worker.
#[derive(Debug, Default)]
pub struct Interest {
    /// How many [`AwaitsSync`] there are.
    syncs: AtomicUsize,
    /// About the bytes of writes that may still gather for the next round.
    round_capacity: AtomicIsize,
}

impl Interest {
    /// Whether the worker is to be woken for a sync, whose event is in its queue.
    pub fn wants_sync(&self) -> bool {
        fence(SeqCst);
        self.syncs.load(SeqCst) > 0
    }

    /// Counts a write of so many bytes, which is in the worker's queue. Returns whether the worker
    /// is to be woken for it.
    pub fn offer_write(&self, bytes: usize) -> bool {
        fence(SeqCst);
        let weight = isize::try_from(weight(bytes)).unwrap_or(isize::MAX);
        self.round_capacity.load(SeqCst) <= 0
            || self.round_capacity.fetch_sub(weight, SeqCst) <= weight
    }

    /// So many bytes of writes need not wake the worker: it has a deadline for them.
    pub fn set_round_capacity(&self, bytes: usize) {
        let bytes = isize::try_from(bytes).unwrap_or(isize::MAX);
        // Only the worker raises it, so a value that is not positive stays so.
        if bytes > 0 || self.round_capacity.load(Relaxed) > 0 {
            self.round_capacity.store(bytes, SeqCst);
        }
    }
}

/// While this exists, each sync of the log wakes the worker.
#[derive(Debug)]
pub struct AwaitsSync(Arc<Interest>);

impl AwaitsSync {
    pub fn begin(interest: &Arc<Interest>) -> AwaitsSync {
        interest.syncs.fetch_add(1, SeqCst);
        AwaitsSync(interest.clone())
    }
}

impl Drop for AwaitsSync {
    fn drop(&mut self) {
        self.0.syncs.fetch_sub(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_wakes_the_worker_unless_it_fits_into_the_next_round() {
        let interest = Interest::default();
        assert!(interest.offer_write(1));
        interest.set_round_capacity(3 * weight(1));
        assert_eq!([1; 4].map(|bytes| interest.offer_write(bytes)), [false, false, true, true]);
        interest.set_round_capacity(3 * weight(1));
        interest.set_round_capacity(0);
        assert!(interest.offer_write(1));
    }
}
