//! Wake-ups from the store's threads, delivered through the runtime's I/O driver.
//!
//! When a task is woken from outside the runtime, Tokio unparks one of its threads, which unparks a
//! second to search for more work. When it is woken by I/O, the driver's thread runs the task itself.
//! That saves a context switch and two system calls for each round of writes. It needs an `eventfd`, so
//! only Linux has it.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Weak};
use std::task::{Context, Wake, Waker};

use futures_util::task::AtomicWaker;
use parking_lot::Mutex;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

/// The relay of one port. Its task ends when the port and its last [`RelayedWaker`] are gone.
pub(super) struct WakeRelay {
    queue: Arc<Queue>,
    task: JoinHandle<()>,
}

struct Queue {
    /// The `eventfd`. It is never read, because each write triggers a new edge.
    event: AsyncFd<OwnedFd>,
    /// The woken targets, each at most once. `event` is written when the first is added.
    woken: Mutex<Vec<Weak<Target>>>,
}

#[cfg(target_os = "linux")]
fn eventfd() -> io::Result<OwnedFd> {
    use rustix::event::EventfdFlags;
    Ok(rustix::event::eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?)
}

#[cfg(not(target_os = "linux"))]
fn eventfd() -> io::Result<OwnedFd> {
    Err(io::ErrorKind::Unsupported.into())
}

impl WakeRelay {
    /// Starts a relay on the current runtime.
    pub fn start() -> io::Result<Arc<WakeRelay>> {
        // SAFETY: An `OwnedFd` stays open and the same until it is dropped.
        let event = unsafe { AsyncFd::register_with_interest(eventfd()?, Interest::READABLE) }?;
        let queue = Arc::new(Queue { event, woken: Mutex::default() });
        let task = tokio::spawn(Arc::clone(&queue).deliver());
        Ok(Arc::new(WakeRelay { queue, task }))
    }

    /// A waker for one task of the relay's runtime.
    pub fn waker(self: &Arc<Self>) -> RelayedWaker {
        let (task, is_queued) = (AtomicWaker::new(), AtomicBool::new(false));
        let target = Arc::new(Target { relay: Arc::clone(self), task, is_queued });
        RelayedWaker { waker: Arc::clone(&target).into(), target }
    }
}

impl Drop for WakeRelay {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Queue {
    /// Returns whether the relay's task will see the target.
    fn push(&self, target: &Arc<Target>) -> bool {
        let mut woken = self.woken.lock();
        woken.push(Arc::downgrade(target));
        let is_first = woken.len() == 1;
        drop(woken);
        !is_first || rustix::io::write(&self.event, &1_u64.to_ne_bytes()).is_ok()
    }

    async fn deliver(self: Arc<Self>) {
        // An error means that the runtime shuts down.
        while let Ok(mut ready) = self.event.readable().await {
            ready.clear_ready();
            self.wake_all();
        }
    }

    fn wake_all(&self) {
        let woken = std::mem::take(&mut *self.woken.lock());
        for target in woken.iter().filter_map(Weak::upgrade) {
            target.is_queued.store(false, SeqCst);
            target.task.wake();
        }
    }
}

struct Target {
    relay: Arc<WakeRelay>,
    task: AtomicWaker,
    is_queued: AtomicBool,
}

impl Wake for Target {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if Handle::try_current().is_ok() {
            self.task.wake();
        } else if !self.is_queued.swap(true, SeqCst) && !self.relay.queue.push(self) {
            self.relay.queue.wake_all();
        }
    }
}

/// A substitute for a task's waker. Wake-ups from outside a runtime go through the relay.
pub(super) struct RelayedWaker {
    target: Arc<Target>,
    waker: Waker,
}

impl RelayedWaker {
    /// The context to poll with in place of the task's.
    pub fn context(&self, task: &Context<'_>) -> Context<'_> {
        self.target.task.register(task.waker());
        Context::from_waker(&self.waker)
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::future::poll_fn;

    use futures_util::FutureExt as _;
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn no_wake_up_from_another_thread_is_lost() {
        let relay = WakeRelay::start().expect("a relay");
        let (requests, received) = std::sync::mpsc::channel::<oneshot::Sender<()>>();
        let store =
            std::thread::spawn(move || received.iter().filter_map(|it| it.send(()).ok()).count());
        let tasks = [(); 4].map(|()| {
            let (waker, requests) = (relay.waker(), requests.clone());
            tokio::spawn(async move {
                for _ in 0..1_000 {
                    let (reply, mut response) = oneshot::channel();
                    requests.send(reply).expect("the thread runs");
                    let response = poll_fn(|task| response.poll_unpin(&mut waker.context(task)));
                    response.await.expect("a response");
                }
            })
        });
        drop((relay, requests));
        for task in tasks {
            task.await.expect("no panic");
        }
        assert_eq!(store.join().expect("no panic"), 4_000);
    }

    #[tokio::test]
    async fn a_task_is_queued_once_however_often_it_is_woken() {
        let relay = WakeRelay::start().expect("a relay");
        let relayed = relay.waker();
        std::thread::scope(|threads| {
            threads.spawn(|| (0..3).for_each(|_| relayed.waker.wake_by_ref()));
        });
        assert_eq!(relay.queue.woken.lock().len(), 1);
    }
}
