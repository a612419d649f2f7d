//! Backlogs: the bytes queued between two threads of a store.
//!
//! A worker never blocks on the log writer or an apply worker. It could send no heartbeats
//! meanwhile, and every region that it leads would lose its lease. So sending to their queues never
//! blocks, and a [`Backlog`] bounds the queued bytes instead: a worker checks for capacity before
//! it submits anything large. If there is none, the region holds its work back, and the worker is
//! woken when capacity is free again.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use esker_common::quota::Quota;

/// The bytes in one queue.
#[derive(Debug)]
pub struct Backlog {
    quota: Arc<Quota>,
    /// The part of the limit that is reserved for work that cannot be held back.
    reserve: usize,
    /// One flag per worker, set while it waits for capacity.
    waiting: Box<[AtomicBool]>,
}

impl Backlog {
    pub fn new(limit: usize, workers: usize) -> Backlog {
        let waiting = (0..workers).map(|_| AtomicBool::new(false)).collect();
        Backlog { quota: Quota::new(limit), reserve: 0, waiting }
    }

    #[must_use]
    pub fn with_reserve(self, reserve: usize) -> Backlog {
        Backlog { reserve, ..self }
    }

    pub fn bytes(&self) -> usize {
        self.quota.used()
    }

    /// Whether there is capacity outside the reserve, after counting `more` bytes that are about to
    /// be added.
    pub fn has_capacity_for(&self, more: usize) -> bool {
        self.is_below(self.quota.limit() - self.reserve, more)
    }

    /// Whether a worker that has collected `more` bytes in its turn may add further work, assuming
    /// that every other worker is collecting as much.
    pub fn has_share_for(&self, more: usize) -> bool {
        self.has_capacity_for(more.saturating_mul(self.waiting.len()))
    }

    /// Like [`has_capacity_for`](Self::has_capacity_for), but may use the reserve.
    pub fn has_reserve_for(&self, more: usize) -> bool {
        self.is_below(self.quota.limit(), more)
    }

    fn is_below(&self, limit: usize, more: usize) -> bool {
        self.bytes() + more < limit
    }

    /// Counts submitted bytes.
    pub fn add(&self, bytes: usize) {
        self.quota.charge(bytes);
    }

    /// Registers a worker to be woken when there is capacity. Returns true if there is capacity
    /// already.
    pub fn wait(&self, worker: usize) -> bool {
        self.waiting[worker].store(true, Ordering::SeqCst);
        // Check again after registering. If the last bytes were released just before, nothing would
        // wake the worker.
        let has_capacity = self.has_capacity_for(0);
        if has_capacity {
            self.waiting[worker].store(false, Ordering::SeqCst);
        }
        has_capacity
    }

    /// Releases the bytes of finished work. If there is capacity now, calls `wake` for each waiting
    /// worker.
    pub fn done(&self, bytes: usize, mut wake: impl FnMut(usize)) {
        self.quota.release(bytes);
        if !self.has_capacity_for(0) {
            return;
        }
        for (worker, waits) in self.waiting.iter().enumerate() {
            if waits.load(Ordering::SeqCst) && waits.swap(false, Ordering::SeqCst) {
                wake(worker);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reserve_admits_bytes_when_the_rest_is_full() {
        let backlog = Backlog::new(12, 1).with_reserve(3);
        backlog.add(9);
        assert!(!backlog.has_capacity_for(0) && !backlog.wait(0));
        assert!(backlog.has_reserve_for(2) && !backlog.has_reserve_for(3));
        let mut woken = 0;
        backlog.done(1, |_| woken += 1);
        assert_eq!(woken, 1);
    }

    #[test]
    fn workers_whose_turns_overlap_leave_the_reserve_alone() {
        let backlog = Backlog::new(128, 4).with_reserve(32);
        backlog.add(80);
        let collected =
            [(); 4].map(|()| (0..).take_while(|so_far| backlog.has_share_for(*so_far)).count());
        collected.into_iter().for_each(|bytes| backlog.add(bytes));
        assert_eq!(backlog.bytes(), 96);
    }

    #[test]
    fn a_waiting_worker_is_woken_once_when_there_is_capacity() {
        let backlog = Backlog::new(10, 2);
        assert!(backlog.has_capacity_for(9) && !backlog.has_capacity_for(10));
        backlog.add(12);
        assert!(!backlog.has_capacity_for(0));
        assert!(!backlog.wait(1));
        let woken = |bytes| {
            let mut woken = Vec::new();
            backlog.done(bytes, |worker| woken.push(worker));
            woken
        };
        assert_eq!(woken(2), [0; 0], "it is still full");
        assert_eq!(woken(1), [1]);
        assert_eq!(woken(1), [0; 0], "it was woken");
        assert!(backlog.wait(0), "there is capacity");
        assert_eq!(woken(8), [0; 0]);
        assert_eq!(backlog.bytes(), 0);
    }
}
