//! The sending ends of a worker's queues, and the flag by which a sender wakes the worker.
//!
//! A worker waits for its sockets as well as its queues, so a queue cannot wake it. A sender sets
//! the flag after it has queued something, and makes a system call only if the worker is asleep.

use std::sync::atomic::AtomicU8;
use std::sync::atomic::Ordering::{AcqRel, Acquire};
use std::sync::{Arc, OnceLock};
use std::task::Waker;

use crossbeam_channel::{SendError, Sender, TrySendError};

/// The worker runs, and nobody has asked for another turn.
const RUNNING: u8 = 0;
/// The worker takes another turn before it sleeps.
const NOTIFIED: u8 = 1;
/// The worker sleeps, or is about to.
const ASLEEP: u8 = 2;

/// Whether a worker sleeps, and how to end its sleep. Every change of the state reads and writes
/// it, so a worker that clears a notification sees what was queued before it.
#[derive(Debug, Default)]
pub(crate) struct Wakeup {
    state: AtomicU8,
    /// Absent where a test or the simulator calls the worker's turns.
    waker: OnceLock<Waker>,
}

impl Wakeup {
    /// Sets what ends the worker's sleep, before its thread starts.
    pub fn set_waker(&self, waker: Waker) {
        assert!(self.waker.set(waker).is_ok(), "a worker has one thread");
    }

    /// Makes the worker take a turn that begins after this call.
    pub fn wake(&self) {
        if self.state.swap(NOTIFIED, AcqRel) == ASLEEP
            && let Some(waker) = self.waker.get()
        {
            waker.wake_by_ref();
        }
    }

    /// Whether nobody has woken the worker since it went to sleep.
    pub fn is_asleep(&self) -> bool {
        self.state.load(Acquire) == ASLEEP
    }

    /// Called by the worker before it reads its queues.
    pub fn clear(&self) {
        self.state.swap(RUNNING, AcqRel);
    }

    /// Called by the worker before it sleeps. Returns false if it must take another turn instead.
    pub fn try_sleep(&self) -> bool {
        self.state.compare_exchange(RUNNING, ASLEEP, AcqRel, Acquire).is_ok()
    }
}

/// The sending end of one of a worker's queues.
#[derive(Debug)]
pub(crate) struct WorkerSender<T> {
    queue: Sender<T>,
    wakeup: Arc<Wakeup>,
}

impl<T> Clone for WorkerSender<T> {
    fn clone(&self) -> Self {
        WorkerSender { queue: self.queue.clone(), wakeup: Arc::clone(&self.wakeup) }
    }
}

impl<T> WorkerSender<T> {
    /// Pairs each worker's queue with its wakeup.
    pub fn all(queues: Vec<Sender<T>>, wakeups: &[Arc<Wakeup>]) -> Vec<Self> {
        let pairs = queues.into_iter().zip(wakeups.iter().cloned());
        pairs.map(|(queue, wakeup)| WorkerSender { queue, wakeup }).collect()
    }

    /// Queues an item in an unbounded queue, and wakes the worker.
    pub fn send(&self, item: T) -> Result<(), SendError<T>> {
        self.send_quietly(item).inspect(|()| self.wake())
    }

    /// Queues an item for the worker's next turn, whatever causes that.
    pub fn send_quietly(&self, item: T) -> Result<(), SendError<T>> {
        self.queue.send(item)
    }

    /// Queues an item unless the queue is full, and wakes the worker.
    pub fn try_send(&self, item: T) -> Result<(), TrySendError<T>> {
        self.try_send_quietly(item).inspect(|()| self.wake())
    }

    /// Queues an item unless the queue is full. The caller [wakes](Self::wake) the worker after its
    /// last item.
    pub fn try_send_quietly(&self, item: T) -> Result<(), TrySendError<T>> {
        self.queue.try_send(item)
    }

    /// See [`Wakeup::wake`].
    pub fn wake(&self) {
        self.wakeup.wake();
    }

    pub fn wakeup(&self) -> &Arc<Wakeup> {
        &self.wakeup
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;
    use std::task::Wake;

    use super::*;

    #[derive(Default)]
    struct Calls(AtomicUsize);

    impl Wake for Calls {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, AcqRel);
        }
    }

    #[test]
    fn only_the_first_loud_sender_wakes_a_sleeping_worker_and_none_a_running_one() {
        let (calls, wakeup) = (Arc::new(Calls::default()), Arc::new(Wakeup::default()));
        wakeup.set_waker(calls.clone().into());
        let (queue, received) = crossbeam_channel::unbounded();
        let sender = WorkerSender::all(vec![queue], std::slice::from_ref(&wakeup)).remove(0);

        sender.send(1).expect("it is open");
        assert!(!wakeup.try_sleep(), "something came during the turn");
        wakeup.clear();
        assert!(wakeup.try_sleep());
        sender.send_quietly(2).expect("it is open");
        assert_eq!(calls.0.load(Acquire), 0);

        sender.send(3).expect("it is open");
        sender.try_send(4).expect("it is open");
        assert_eq!(calls.0.load(Acquire), 1);
        assert!(received.try_iter().eq(1..=4));
    }
}
