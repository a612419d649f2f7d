//! The sending ends of a worker's queues, and the flag by which a sender wakes the worker.
//!
//! A worker waits for its sockets as well as its queues, so a queue cannot wake it. A sender sets
//! the flag after it has queued something, and makes a system call only if the worker is asleep.
//! The log writer and the apply workers wait in the same way, because a channel's own wait spins and
//! yields before it sleeps.

use std::sync::atomic::AtomicU8;
use std::sync::atomic::Ordering::{AcqRel, Acquire};
use std::sync::{Arc, OnceLock};
use std::task::{Wake, Waker};
use std::thread::{self, Thread};

use crossbeam_channel::{SendError, Sender, TrySendError};

/// The worker is running, and no further turn has been requested.
const RUNNING: u8 = 0;
/// The worker must take another turn before it sleeps.
const NOTIFIED: u8 = 1;
/// The worker sleeps, or is about to.
const ASLEEP: u8 = 2;

/// A worker's sleep state, and the means to wake it. Every change of the state is a
/// read-modify-write, so a worker that clears a notification sees everything that was queued before
/// it.
#[derive(Debug, Default)]
pub(crate) struct Wakeup {
    state: AtomicU8,
    /// Unset if a test or the simulator calls the worker's turns.
    waker: OnceLock<Waker>,
}

impl Wakeup {
    /// Sets the waker that ends the worker's sleep. Call this before its thread starts.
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

    /// Whether the worker has gone to sleep, and has not been woken since.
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

    /// Sleeps unless there was a wake-up since the last call. This is for a thread without sockets,
    /// which calls it after finding its queue empty, and then reads the queue again.
    pub fn park(&self) {
        self.waker.get_or_init(|| Arc::new(Unpark(thread::current())).into());
        if self.try_sleep() {
            while self.state.load(Acquire) == ASLEEP {
                thread::park();
            }
        }
        self.clear();
    }
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// Wakes the receiver after a sender is dropped, so that it sees when its queue is closed.
#[derive(Clone, Debug)]
struct WakeOnDrop(Arc<Wakeup>);

impl Drop for WakeOnDrop {
    fn drop(&mut self) {
        self.0.wake();
    }
}

/// The sending end of one of a worker's queues.
#[derive(Debug)]
pub(crate) struct WorkerSender<T> {
    queue: Sender<T>,
    /// Declared after `queue`, so that the receiver is woken only once the sender is dropped.
    wakeup: WakeOnDrop,
}

impl<T> Clone for WorkerSender<T> {
    fn clone(&self) -> Self {
        WorkerSender { queue: self.queue.clone(), wakeup: self.wakeup.clone() }
    }
}

impl<T> WorkerSender<T> {
    /// The sending end of a thread's only queue.
    pub fn new(queue: Sender<T>) -> Self {
        WorkerSender { queue, wakeup: WakeOnDrop(Arc::default()) }
    }

    /// Pairs each worker's queue with its wakeup.
    pub fn all(queues: Vec<Sender<T>>, wakeups: &[Arc<Wakeup>]) -> Vec<Self> {
        let pairs = queues.into_iter().zip(wakeups.iter().cloned());
        pairs.map(|(queue, wakeup)| WorkerSender { queue, wakeup: WakeOnDrop(wakeup) }).collect()
    }

    /// Queues an item in an unbounded queue, and wakes the worker.
    pub fn send(&self, item: T) -> Result<(), SendError<T>> {
        self.send_quietly(item).inspect(|()| self.wake())
    }

    /// Queues an item for the worker's next turn, without waking the worker.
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
        self.wakeup().wake();
    }

    pub fn wakeup(&self) -> &Arc<Wakeup> {
        &self.wakeup.0
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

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

    #[test]
    fn a_parked_thread_misses_no_item_and_ends_with_the_last_sender() {
        let (queue, received) = crossbeam_channel::unbounded();
        let sender = WorkerSender::new(queue);
        let wakeup = sender.wakeup().clone();
        let (echo, echoed) = crossbeam_channel::unbounded();
        let receiver = thread::spawn(move || {
            loop {
                match received.try_recv() {
                    Ok(item) => echo.send(item).expect("the test waits"),
                    Err(error) if error.is_empty() => wakeup.park(),
                    Err(_) => return,
                }
            }
        });
        for item in 0..2_000 {
            sender.send(item).expect("it is open");
            assert_eq!(echoed.recv(), Ok(item));
        }
        drop(sender);
        receiver.join().expect("it ends");
    }
}
