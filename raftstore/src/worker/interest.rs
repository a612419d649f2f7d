//! A worker's interest: whether a synced log or a new write is worth waking it.
//!
//! Usually neither is. The log writer sends a follower's acknowledgement itself, a leader's own
//! sync finishes before its followers reply, and a write that must wait for a round can wait in the
//! queue. Anything queued without a wake-up is handled in the worker's next turn.
//!
//! No wake-up is lost: a sender enqueues and then reads the interest, and a worker declares its
//! interest and then checks its queues before it sleeps.

use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicIsize, AtomicUsize, fence};

use super::rounds::Capacity;

/// The interest of one worker.
#[derive(Debug, Default)]
pub struct Interest {
    /// The number of live [`AwaitsSync`] guards.
    syncs: AtomicUsize,
    /// Approximately the remaining [`Capacity`] of the next round.
    round_writes: Countdown,
    round_bytes: Countdown,
}

/// An amount that the worker sets and senders use up.
#[derive(Debug, Default)]
struct Countdown(AtomicIsize);

impl Countdown {
    /// Subtracts `amount`, and returns whether the countdown is used up.
    fn take(&self, amount: usize) -> bool {
        let amount = isize::try_from(amount).unwrap_or(isize::MAX);
        self.0.load(SeqCst) <= 0 || self.0.fetch_sub(amount, SeqCst) <= amount
    }

    fn set(&self, amount: usize) {
        let amount = isize::try_from(amount).unwrap_or(isize::MAX);
        // Skip the store if both values are used up. Only the worker raises the value, so it cannot
        // have become positive meanwhile.
        if amount > 0 || self.0.load(Relaxed) > 0 {
            self.0.store(amount, SeqCst);
        }
    }
}

impl Interest {
    /// Whether to wake the worker for a sync whose event has been queued.
    pub fn wants_sync(&self) -> bool {
        fence(SeqCst);
        self.syncs.load(SeqCst) > 0
    }

    /// Counts a queued write of this size. Returns whether to wake the worker for it.
    pub fn offer_write(&self, bytes: usize) -> bool {
        fence(SeqCst);
        self.round_writes.take(1) || self.round_bytes.take(bytes)
    }

    /// Publishes the capacity of the next round. Writes within it need not wake the worker, which
    /// has a deadline for them.
    pub fn set_round_capacity(&self, capacity: Capacity) {
        self.round_bytes.set(capacity.bytes);
        self.round_writes.set(capacity.writes);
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
        for (writes, bytes) in [(3, 100), (100, 30)] {
            interest.set_round_capacity(Capacity { writes, bytes });
            assert_eq!([10; 4].map(|it| interest.offer_write(it)), [false, false, true, true]);
            interest.set_round_capacity(Capacity { writes, bytes });
            interest.set_round_capacity(Capacity { writes: 0, bytes });
            assert!(interest.offer_write(1));
        }
    }
}
