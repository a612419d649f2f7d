//! Wake-ups that reach a task while it is polled.
//!
//! Tokio puts a task that is woken during its poll at the end of its queue, and wakes another thread to
//! take it. HTTP/2 wakes a stream's task in this way for every message that the task sends. Polling
//! again costs far less.

use std::cell::Cell;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU8;
use std::sync::atomic::Ordering::{AcqRel, Acquire};
use std::task::{Context, Poll, Wake, Waker};

use futures_util::task::AtomicWaker;
use tokio::task::yield_now;

const IDLE: u8 = 0;
const POLLING: u8 = 1;
const WOKEN: u8 = 2;

thread_local! {
    /// Whether the present poll has called [`wake_after_others`].
    static YIELDS: Cell<bool> = const { Cell::new(false) };
}

/// Wakes the task after all other runnable tasks. If there are none, the runtime wakes another thread
/// needlessly.
pub(super) fn wake_after_others(context: &mut Context<'_>) {
    YIELDS.set(true);
    let _ = pin!(yield_now()).poll(context);
}

/// A substitute for one task's waker, which turns a wake-up during a poll into another poll.
pub(super) struct Repoller {
    max_polls: usize,
    signal: Arc<Signal>,
    /// Wakes `signal`.
    waker: Waker,
}

#[derive(Default)]
struct Signal {
    state: AtomicU8,
    task: AtomicWaker,
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if self.state.swap(WOKEN, AcqRel) == IDLE {
            self.task.wake();
        }
    }
}

impl Repoller {
    /// After `max_polls` in a row, the task lets others run.
    pub fn new(max_polls: usize) -> Repoller {
        let signal = Arc::new(Signal::default());
        Repoller { max_polls, waker: Arc::clone(&signal).into(), signal }
    }

    /// Calls `poll`, and again if it was woken meanwhile and does not yield.
    pub fn poll<T>(
        &self,
        task: &Context<'_>,
        mut poll: impl FnMut(&mut Context<'_>) -> Poll<T>,
    ) -> Poll<T> {
        let state = &self.signal.state;
        self.signal.task.register(task.waker());
        YIELDS.set(false);
        for _ in 0..self.max_polls {
            state.swap(POLLING, AcqRel);
            let polled = poll(&mut Context::from_waker(&self.waker));
            if polled.is_ready() || state.compare_exchange(POLLING, IDLE, AcqRel, Acquire).is_ok() {
                return polled;
            }
            if YIELDS.get() {
                break;
            }
        }
        task.waker().wake_by_ref();
        Poll::Pending
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use super::*;

    #[derive(Default)]
    struct Task(AtomicUsize);

    impl Wake for Task {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, AcqRel);
        }
    }

    /// Polls a task once. `poll` gets its own number. Returns its calls, and the task's wake-ups.
    fn count(mut poll: impl FnMut(usize, &mut Context<'_>)) -> (usize, Arc<Task>) {
        let (task, mut polls) = (Arc::new(Task::default()), 0);
        let waker = Waker::from(Arc::clone(&task));
        let polled = Repoller::new(3).poll(&Context::from_waker(&waker), |context| {
            poll(polls, context);
            polls += 1;
            Poll::<()>::Pending
        });
        assert!(polled.is_pending());
        (polls, task)
    }

    #[test]
    fn only_a_wake_up_after_the_poll_reaches_the_runtime() {
        let mut kept = Waker::noop().clone();
        let (polls, task) = count(|number, context| match number {
            0 => context.waker().wake_by_ref(),
            _ => kept.clone_from(context.waker()),
        });
        assert_eq!((polls, task.0.load(Acquire)), (2, 0));
        kept.wake();
        assert_eq!(task.0.load(Acquire), 1);
    }

    #[test]
    fn a_task_that_is_always_woken_lets_others_run() {
        let (polls, task) = count(|_, context| context.waker().wake_by_ref());
        assert_eq!((polls, task.0.load(Acquire)), (3, 1));
    }

    #[test]
    fn a_task_that_yields_is_not_polled_again_at_once() {
        let (polls, task) = count(|_, context| {
            context.waker().wake_by_ref();
            wake_after_others(context);
        });
        assert_eq!((polls, task.0.load(Acquire)), (1, 1));
    }
}
