//! A set of futures that one task polls, each only after it was woken.
//!
//! `FuturesUnordered` would do this too, but it allocates for each future, and it wakes its own task
//! whenever it has polled all of them, for which the runtime wakes another thread. Here slots and their
//! wakers are reused, and a future that is ready at once never enters the set.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::task::{Context, Poll, Wake, Waker};

use futures_util::task::AtomicWaker;
use parking_lot::Mutex;
use tokio::task::coop::has_budget_remaining;

/// An empty set with more slots frees them.
const MAX_IDLE_SLOTS: usize = 512;

/// The futures. Their owner bounds their number.
pub(super) struct InFlight<F> {
    slots: Vec<Slot<F>>,
    /// The slots without a future.
    free: Vec<usize>,
    /// Slots that were taken from `woken`, and are not polled yet.
    due: VecDeque<usize>,
    /// Whether `due` was refilled since [`take_progress`](Self::take_progress).
    has_progressed: bool,
    woken: Arc<Woken>,
}

struct Slot<F> {
    future: Option<F>,
    signal: Arc<Signal>,
    /// Wakes `signal`.
    waker: Waker,
}

#[derive(Default)]
struct Woken {
    slots: Mutex<VecDeque<usize>>,
    task: AtomicWaker,
}

/// The waker of one slot. A late wake-up for an earlier future costs the present one a poll.
struct Signal {
    slot: usize,
    is_queued: AtomicBool,
    woken: Arc<Woken>,
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if !self.is_queued.swap(true, SeqCst) {
            self.woken.slots.lock().push_back(self.slot);
            self.woken.task.wake();
        }
    }
}

impl<F: Future + Unpin> InFlight<F> {
    pub fn new() -> Self {
        InFlight {
            slots: Vec::new(),
            free: Vec::new(),
            due: VecDeque::new(),
            has_progressed: false,
            woken: Arc::default(),
        }
    }

    pub fn len(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub fn clear(&mut self) {
        (self.slots, self.free, self.due) = Default::default();
    }

    /// Polls a future for the first time, and keeps it unless it is ready. Its wake-up reaches the
    /// task for which [`poll_next`](Self::poll_next) was last pending.
    pub fn begin(&mut self, mut future: F) -> Poll<F::Output> {
        if self.free.is_empty() {
            let (slot, woken) = (self.slots.len(), Arc::clone(&self.woken));
            let signal = Arc::new(Signal { slot, is_queued: AtomicBool::new(false), woken });
            self.slots.push(Slot { future: None, waker: Arc::clone(&signal).into(), signal });
            self.free.push(slot);
        }
        let slot = &mut self.slots[*self.free.last().expect("a slot is free")];
        let polled = Pin::new(&mut future).poll(&mut Context::from_waker(&slot.waker));
        if polled.is_pending() {
            slot.future = Some(future);
            self.free.pop();
        }
        polled
    }

    /// The output of a future that has become ready. An empty set is pending.
    pub fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<F::Output> {
        // Refill only once, or a future that wakes itself would never release the thread.
        let mut has_refilled = false;
        loop {
            if self.due.is_empty() && !std::mem::replace(&mut has_refilled, true) {
                self.has_progressed = true;
                self.woken.task.register(context.waker());
                std::mem::swap(&mut self.due, &mut *self.woken.slots.lock());
            }
            // Without the runtime's budget, every future would be polled in vain.
            if !self.due.is_empty() && !has_budget_remaining() {
                context.waker().wake_by_ref();
                return Poll::Pending;
            }
            let Some(index) = self.due.pop_front() else {
                if self.is_empty() && self.slots.len() > MAX_IDLE_SLOTS {
                    self.clear();
                }
                return Poll::Pending;
            };
            let Some(slot) = self.slots.get_mut(index) else { continue };
            slot.signal.is_queued.store(false, SeqCst);
            let Some(future) = &mut slot.future else { continue };
            let polled = Pin::new(future).poll(&mut Context::from_waker(&slot.waker));
            if polled.is_ready() {
                slot.future = None;
                self.free.push(index);
                return polled;
            }
        }
    }

    /// Whether the set has finished a round of woken futures since the last call. Single polls do not
    /// count as progress, because a future may wait behind thousands.
    pub fn take_progress(&mut self) -> bool {
        std::mem::take(&mut self.has_progressed)
    }

    /// Stops the futures from waking the task until the next [`poll_next`](Self::poll_next).
    pub fn mute(&mut self) {
        self.woken.task.take();
    }

    /// Passes every future to `change`. Those for which it returns true are polled again.
    pub fn update(&mut self, mut change: impl FnMut(&mut F) -> bool) {
        for slot in &mut self.slots {
            if slot.future.as_mut().is_some_and(&mut change) {
                slot.waker.wake_by_ref();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use tokio::sync::oneshot;

    use super::*;

    #[derive(Default)]
    struct WakeUps(AtomicUsize);

    impl Wake for WakeUps {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, SeqCst);
        }
    }

    #[test]
    fn the_task_is_woken_by_a_ready_future_and_not_by_the_set() {
        let wake_ups = Arc::new(WakeUps::default());
        let waker = Waker::from(Arc::clone(&wake_ups));
        let (mut context, mut set) = (Context::from_waker(&waker), InFlight::new());
        for round in 0..3 {
            assert!(set.poll_next(&mut context).is_pending());
            let ((first, one), (second, other)) = (oneshot::channel(), oneshot::channel());
            assert!(set.begin(one).is_pending() && set.begin(other).is_pending());
            assert!(set.poll_next(&mut context).is_pending());
            assert_eq!((wake_ups.0.load(SeqCst), set.len()), (round, 2));
            second.send(2).expect("it is in the set");
            first.send(1).expect("it is in the set");
            assert_eq!(wake_ups.0.load(SeqCst), round + 1);
            assert_eq!(set.poll_next(&mut context), Poll::Ready(Ok(2)));
            assert_eq!(set.poll_next(&mut context), Poll::Ready(Ok(1)));
            assert!(set.is_empty());
        }
        assert_eq!(set.slots.len(), 2, "slots are reused");
    }
}
