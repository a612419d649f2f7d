//! Critical tasks, which a node cannot run without. A panic in one ends the process.

use std::any::Any;
use std::panic::AssertUnwindSafe;

use futures_util::future::maybe_done;
use futures_util::{FutureExt, poll};
use tokio::task::JoinHandle;

/// Spawns a task that the node cannot run without. A node without its scheduler, its port or its
/// heartbeats would look alive. If the task panics, the process ends with a line on standard error,
/// and its supervisor starts it again.
pub(super) fn spawn(
    what: &'static str,
    task: impl Future<Output = ()> + Send + 'static,
) -> JoinHandle<()> {
    tokio::spawn(abort_on_panic(what, task))
}

/// The same for a task that must have run up to its first wait when this returns.
pub(super) async fn start(
    what: &'static str,
    task: impl Future<Output = ()> + Send + 'static,
) -> JoinHandle<()> {
    let mut task = Box::pin(maybe_done(abort_on_panic(what, task)));
    let _ = poll!(&mut task);
    tokio::spawn(task)
}

fn abort_on_panic(what: &'static str, task: impl Future<Output = ()>) -> impl Future<Output = ()> {
    metrics::scoped(watch(task, move |panic| {
        eprintln!("esker: {what} stops: an invariant of its own is broken: {panic}");
        std::process::abort();
    }))
}

/// Runs a task. If the task panics, calls `ends` with the panic's message.
async fn watch(task: impl Future<Output = ()>, ends: impl FnOnce(String)) {
    if let Err(panic) = AssertUnwindSafe(task).catch_unwind().await {
        ends(text(&*panic));
    }
}

fn text(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().map(ToString::to_string);
    text.or_else(|| panic.downcast_ref().cloned()).unwrap_or_else(|| "see above".to_owned())
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn a_started_task_has_begun_and_goes_on_after_its_first_wait() {
        let ((begin, mut begun), (resume, resumed)) = (oneshot::channel(), oneshot::channel());
        let task = async move {
            begin.send(()).unwrap();
            resumed.await.unwrap()
        };
        let task = start("a task", task).now_or_never().expect("it does not wait");
        assert_eq!(begun.try_recv(), Ok(()));
        resume.send(()).unwrap();
        task.await.unwrap();
    }

    #[tokio::test]
    async fn a_panic_in_a_critical_task_is_reported() {
        let mut reported = None;
        watch(async { panic!("period of {} ms", 0) }, |panic| reported = Some(panic)).await;
        assert_eq!(reported.as_deref(), Some("period of 0 ms"));
        watch(async {}, |panic| panic!("a task that ends is no panic: {panic}")).await;
    }
}
