//! Inline execution: a short command runs in its caller's task, while a watchdog ensures that it ends.
//!
//! A task for each command wakes a second thread twice, and separates the responses to one Raft write.
//! But a caller may go away or cease to poll, as the stream of a client does that reads nothing. The
//! command's latches must neither go nor stay with it. So a command that is not done after two
//! [`WATCHDOG_INTERVAL`]s at most is *detached*: it goes on in a task of its own.

use std::future::poll_fn;
use std::mem::{replace, take};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::time::sleep;

/// Longer than most writes take.
const WATCHDOG_INTERVAL: Duration = Duration::from_millis(20);

/// Commands that begin inline in one interval. Further ones are detached at once.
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
    /// Without one, nothing runs inline.
    watchdogs: usize,
    /// The commands of this interval and of the one before, done or not.
    current: Vec<Arc<Command>>,
    previous: Vec<Arc<Command>>,
}

/// A future, and the waker of the caller that polls it. `None` when it is done or detached.
struct Command(Mutex<Option<(BoxFuture<'static, ()>, Waker)>>);

impl Command {
    fn poll(&self, context: &mut Context<'_>) -> Poll<()> {
        let mut inline = self.0.lock();
        if let Some((future, caller)) = &mut *inline
            && future.poll_unpin(context).is_pending()
        {
            caller.clone_from(context.waker());
            return Poll::Pending;
        }
        *inline = None;
        Poll::Ready(())
    }

    fn detach(&self, runtime: &Handle) {
        let inline = self.0.lock().take();
        if let Some((future, caller)) = inline {
            runtime.spawn(future);
            caller.wake();
        }
    }
}

impl InlineCommands {
    /// Runs `future` to its end, whatever the caller does after its first poll. Returns when it is done or
    /// detached. A panic ends only `future`, as in a task.
    pub fn run(
        &self,
        future: impl Future<Output = ()> + Send + 'static,
    ) -> impl Future<Output = ()> {
        let future = AssertUnwindSafe(future).catch_unwind().map(drop).boxed();
        let command = Arc::new(Command(Mutex::new(Some((future, Waker::noop().clone())))));
        let mut is_new = true;
        poll_fn(move |context| {
            if take(&mut is_new) && !self.watch(&command) {
                command.detach(&Handle::current());
            }
            command.poll(context)
        })
    }

    /// Returns whether a watchdog will detach the command.
    fn watch(&self, command: &Arc<Command>) -> bool {
        let mut watched = self.watched.lock();
        if watched.watchdogs == 0 || watched.current.len() == MAX_WATCHED_COMMANDS {
            return false;
        }
        if watched.current.is_empty() && watched.previous.is_empty() {
            self.begun.notify_one();
        }
        watched.current.push(Arc::clone(command));
        true
    }

    /// Never completes. When it is dropped, all commands are detached.
    pub async fn run_watchdog(&self) {
        let watchdog = Watchdog::new(self);
        loop {
            sleep(WATCHDOG_INTERVAL).await;
            if !watchdog.end_interval() {
                self.begun.notified().await;
            }
        }
    }
}

struct Watchdog<'a> {
    watched: &'a Mutex<Watched>,
    runtime: Handle,
}

impl<'a> Watchdog<'a> {
    fn new(commands: &'a InlineCommands) -> Self {
        commands.watched.lock().watchdogs += 1;
        Watchdog { watched: &commands.watched, runtime: Handle::current() }
    }

    /// Detaches the commands of the interval before. Returns whether others are left.
    fn end_interval(&self) -> bool {
        let mut watched = self.watched.lock();
        let current = take(&mut watched.current);
        let has_others = !current.is_empty();
        let overdue = replace(&mut watched.previous, current);
        drop(watched);
        overdue.iter().for_each(|command| command.detach(&self.runtime));
        has_others
    }
}

impl Drop for Watchdog<'_> {
    fn drop(&mut self) {
        self.watched.lock().watchdogs -= 1;
        self.end_interval();
        self.end_interval();
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use tokio::sync::oneshot;
    use tokio::task::{self, JoinHandle, yield_now};
    use tokio::time::{Instant, timeout};

    use super::*;

    async fn with_watchdog() -> (Arc<InlineCommands>, JoinHandle<()>) {
        let commands = Arc::new(InlineCommands::default());
        let watched = Arc::clone(&commands);
        let watchdog = tokio::spawn(async move { watched.run_watchdog().await });
        // It is idle then.
        sleep(3 * WATCHDOG_INTERVAL).await;
        (commands, watchdog)
    }

    /// A command that waits once, and then sends the task in which it ends. A test's body is no task.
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
        commands.run(future).await;
        assert!(!ends_detached(ended).await);
    }

    #[tokio::test(start_paused = true)]
    async fn a_command_ends_although_its_caller_stalls_or_goes_away() {
        let (commands, _watchdog) = with_watchdog().await;
        let (future, ended) = command();
        let mut stalled = pin!(commands.run(future));
        assert!(stalled.as_mut().now_or_never().is_none());
        assert!(ends_detached(ended).await);
        assert!(stalled.now_or_never().is_some());

        let (future, ended) = command();
        assert!(commands.run(future).now_or_never().is_none());
        assert!(ends_detached(ended).await);
    }

    #[tokio::test(start_paused = true)]
    async fn a_waiting_caller_is_woken_when_its_command_is_detached() {
        let ((commands, _watchdog), began) = (with_watchdog().await, Instant::now());
        timeout(100 * WATCHDOG_INTERVAL, commands.run(std::future::pending())).await.unwrap();
        assert!((WATCHDOG_INTERVAL..3 * WATCHDOG_INTERVAL).contains(&began.elapsed()));
    }

    #[tokio::test(start_paused = true)]
    async fn all_commands_are_detached_without_a_watchdog() {
        let ((commands, watchdog), (future, ended)) = (with_watchdog().await, command());
        assert!(commands.run(future).now_or_never().is_none());
        watchdog.abort();
        assert!(ends_detached(ended).await);

        let (future, ended) = command();
        commands.run(future).await;
        assert!(ends_detached(ended).await);
    }

    #[tokio::test(start_paused = true)]
    async fn a_command_above_the_bound_is_detached_at_once() {
        let ((commands, _watchdog), (future, ended)) = (with_watchdog().await, command());
        for _ in 0..MAX_WATCHED_COMMANDS {
            commands.run(async {}).await;
        }
        commands.run(future).await;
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
        commands.run(future).await;
        assert!(ended.now_or_never().is_some_and(|ended| ended.is_err()));
    }
}
