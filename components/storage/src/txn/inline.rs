//! Inline execution: a short command runs in its caller's task, while a watchdog ensures that it ends.
//!
//! A task for each command would wake a second thread twice, and would separate the responses to
//! one Raft write. But a caller may be cancelled or stop polling, as happens when its client stops
//! reading the stream. The command's latches must be neither released early nor held forever
//! because of that. So a command whose caller is gone, or that is unfinished after one or two
//! [`WATCHDOG_INTERVAL`]s, is *detached*: it continues in its own task.
//!
//! An embedded caller's runtime may shut down at any time, so tasks and timers use the watchdog's
//! runtime. Without a watchdog, each command is a task of its caller's runtime, and ends with it.

use std::mem::{replace, take};
use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::time::sleep;

/// Longer than most writes take.
const WATCHDOG_INTERVAL: Duration = Duration::from_millis(20);

/// The maximum number of commands that begin inline in one interval. Further ones get a task at
/// once.
const MAX_WATCHED_COMMANDS: usize = 16 << 10;

/// The inline commands of a store.
#[derive(Default)]
pub(super) struct InlineCommands {
    watched: Mutex<Watched>,
    /// Wakes an idle watchdog.
    begun: Notify,
}

#[derive(Default)]
struct Watched {
    /// The watchdog's runtime. Without one, nothing runs inline.
    runtime: Option<Handle>,
    /// The commands of this interval and of the previous one, finished or not.
    current: Vec<Arc<Command>>,
    previous: Vec<Arc<Command>>,
}

/// An inline command. It is `None` once the command is finished or detached.
type Command = Mutex<Option<Running>>;

struct Running {
    future: BoxFuture<'static, ()>,
    runtime: Handle,
    caller: Option<Waker>,
}

fn detach(mut command: MutexGuard<'_, Option<Running>>) {
    let Some(Running { future, runtime, caller }) = command.take() else { return };
    drop(command);
    runtime.spawn(future);
    caller.into_iter().for_each(Waker::wake);
}

/// A future that polls a command, and completes when the command is finished or detached.
#[derive(Default)]
pub(super) struct Inline(Option<Arc<Command>>);

impl Future for Inline {
    type Output = ();

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let Some(command) = &self.0 else { return Poll::Ready(()) };
        let mut command = command.lock();
        if let Some(Running { future, runtime, caller }) = &mut *command {
            let _entered = runtime.enter();
            if future.poll_unpin(context).is_pending() {
                *caller = Some(context.waker().clone());
                return Poll::Pending;
            }
        }
        *command = None;
        Poll::Ready(())
    }
}

impl Drop for Inline {
    fn drop(&mut self) {
        if let Some(command) = &self.0 {
            detach(command.lock());
        }
    }
}

impl InlineCommands {
    /// Runs `future` to completion, even if the caller stalls or is cancelled. A panic ends only
    /// `future`, as in a task.
    pub fn begin(
        &self,
        future: impl Future<Output = ()> + Send + 'static,
        may_run_inline: bool,
    ) -> Inline {
        let future = AssertUnwindSafe(future).catch_unwind().map(drop).boxed();
        let mut watched = self.watched.lock();
        match watched.runtime.clone() {
            Some(runtime) if may_run_inline && watched.current.len() < MAX_WATCHED_COMMANDS => {
                if watched.current.is_empty() && watched.previous.is_empty() {
                    self.begun.notify_one();
                }
                let command = Arc::new(Mutex::new(Some(Running { future, runtime, caller: None })));
                watched.current.push(Arc::clone(&command));
                Inline(Some(command))
            }
            runtime => {
                drop(watched);
                runtime.unwrap_or_else(Handle::current).spawn(future);
                Inline(None)
            }
        }
    }

    /// Never completes. When it is dropped, all commands are detached.
    pub async fn run_watchdog(&self) {
        self.watched.lock().runtime = Some(Handle::current());
        let watchdog = Watchdog(&self.watched);
        loop {
            sleep(WATCHDOG_INTERVAL).await;
            if !watchdog.end_interval() {
                self.begun.notified().await;
            }
        }
    }
}

struct Watchdog<'a>(&'a Mutex<Watched>);

impl Watchdog<'_> {
    /// Detaches the commands of the previous interval. Returns whether any commands are left to
    /// watch.
    fn end_interval(&self) -> bool {
        let mut watched = self.0.lock();
        let current = take(&mut watched.current);
        let mut overdue = replace(&mut watched.previous, current);
        drop(watched);
        // Skip a command that is being polled: it may be waiting for the disk, and must not hold up
        // the others.
        overdue.retain(|command| command.try_lock().map(detach).is_none());
        let mut watched = self.0.lock();
        watched.previous.append(&mut overdue);
        !watched.previous.is_empty() || !watched.current.is_empty()
    }
}

impl Drop for Watchdog<'_> {
    fn drop(&mut self) {
        let Watched { current, previous, .. } = take(&mut *self.0.lock());
        previous.iter().chain(&current).for_each(|command| detach(command.lock()));
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use tokio::runtime::Builder;
    use tokio::sync::oneshot;
    use tokio::task::{self, JoinHandle, yield_now};
    use tokio::time::{Instant, timeout};

    use super::*;

    async fn with_watchdog() -> (Arc<InlineCommands>, JoinHandle<()>) {
        let commands = Arc::new(InlineCommands::default());
        let watched = Arc::clone(&commands);
        let watchdog = tokio::spawn(async move { watched.run_watchdog().await });
        // Wait until the watchdog is idle.
        sleep(3 * WATCHDOG_INTERVAL).await;
        (commands, watchdog)
    }

    /// A command that waits once, and then sends the id of the task in which it finishes. A test's
    /// body has no task id.
    fn command() -> (impl Future<Output = ()>, oneshot::Receiver<Option<task::Id>>) {
        let (done, ended) = oneshot::channel();
        let future = async move {
            yield_now().await;
            let _ = done.send(task::try_id());
        };
        (future, ended)
    }

    async fn ends_detached(ended: oneshot::Receiver<Option<task::Id>>) -> bool {
        let ended = timeout(2 * WATCHDOG_INTERVAL + Duration::from_millis(2), ended).await;
        ended.expect("it ends in time").expect("it is not dropped").is_some()
    }

    #[tokio::test(start_paused = true)]
    async fn a_short_command_ends_in_its_callers_task() {
        let ((commands, _watchdog), (future, ended)) = (with_watchdog().await, command());
        commands.begin(future, true).await;
        assert!(!ends_detached(ended).await);
    }

    #[tokio::test(start_paused = true)]
    async fn a_command_ends_although_its_caller_stalls() {
        let (commands, _watchdog) = with_watchdog().await;
        let (future, ended) = command();
        let mut stalled = pin!(commands.begin(future, true));
        assert!(stalled.as_mut().now_or_never().is_none());
        assert!(ends_detached(ended).await);
        assert!(stalled.now_or_never().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_command_whose_caller_is_gone_goes_on_at_once() {
        let ((commands, _watchdog), (future, ended)) = (with_watchdog().await, command());
        let began = Instant::now();
        assert!(commands.begin(future, true).now_or_never().is_none());
        assert!(ends_detached(ended).await);
        assert_eq!(began.elapsed(), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    #[expect(clippy::await_holding_lock, reason = "it stands for a poll on another thread")]
    async fn a_command_that_is_being_polled_holds_up_no_other_and_is_detached_later() {
        let (commands, _watchdog) = with_watchdog().await;
        let [(busy, busy_ended), (other, other_ended)] = [command(), command()];
        let (busy, _other) = (commands.begin(busy, true), commands.begin(other, true));
        let polled = busy.0.as_ref().unwrap().lock();
        assert!(ends_detached(other_ended).await);
        drop(polled);
        assert!(ends_detached(busy_ended).await);
    }

    #[tokio::test(start_paused = true)]
    async fn a_command_outlives_its_callers_runtime() {
        let (commands, _watchdog) = with_watchdog().await;
        for may_run_inline in [true, false] {
            let (done, ended) = oneshot::channel();
            let future = async move {
                sleep(WATCHDOG_INTERVAL).await;
                let _ = done.send(task::try_id());
            };
            let caller = || {
                let runtime = Builder::new_current_thread().enable_time().build().unwrap();
                runtime.block_on(async { commands.begin(future, may_run_inline).now_or_never() });
            };
            std::thread::scope(|scope| scope.spawn(caller).join().unwrap());
            assert!(ends_detached(ended).await);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_waiting_caller_is_woken_when_its_command_is_detached() {
        let ((commands, _watchdog), began) = (with_watchdog().await, Instant::now());
        timeout(100 * WATCHDOG_INTERVAL, commands.begin(std::future::pending(), true))
            .await
            .unwrap();
        assert!((WATCHDOG_INTERVAL..3 * WATCHDOG_INTERVAL).contains(&began.elapsed()));
    }

    #[tokio::test(start_paused = true)]
    async fn all_commands_are_detached_without_a_watchdog() {
        let ((commands, watchdog), (future, ended)) = (with_watchdog().await, command());
        let _stalled = commands.begin(future, true);
        watchdog.abort();
        assert!(ends_detached(ended).await);

        let (future, ended) = command();
        commands.begin(future, true).await;
        assert!(ends_detached(ended).await);
    }

    #[tokio::test(start_paused = true)]
    async fn a_command_above_the_bound_is_detached_at_once() {
        let ((commands, _watchdog), (future, ended)) = (with_watchdog().await, command());
        for _ in 0..MAX_WATCHED_COMMANDS {
            commands.begin(async {}, true).await;
        }
        commands.begin(future, true).await;
        assert!(ends_detached(ended).await);
    }

    #[tokio::test(start_paused = true)]
    async fn a_panic_drops_the_command_and_spares_its_caller() {
        let ((commands, _watchdog), (done, ended)) =
            (with_watchdog().await, oneshot::channel::<()>());
        let future = async move {
            let _done = done;
            panic!("a command has failed");
        };
        commands.begin(future, true).await;
        assert!(ended.now_or_never().is_some_and(|ended| ended.is_err()));
    }
}
