//! Critical tasks, which a node cannot run without. A node without its scheduler, its port or its
//! heartbeats would look alive, so a panic in one of them fails the whole node.
//!
//! A node's start and its critical tasks run in the [`scope`] of its failure latch.

use std::error::Error;
use std::panic::AssertUnwindSafe;

use esker_raftstore::FailureLatch;
use futures_util::future::maybe_done;
use futures_util::{FutureExt, poll};
use tokio::task::JoinHandle;

tokio::task_local! {
    static FAILURE: FailureLatch;
}

/// Runs `future` with this failure latch, which identifies the node that it belongs to.
pub(super) fn scope<F: Future>(
    failure: FailureLatch,
    future: F,
) -> impl Future<Output = F::Output> {
    FAILURE.scope(failure, future)
}

/// The failure latch of the calling task's node.
pub(super) fn failure() -> FailureLatch {
    FAILURE.get()
}

/// Fails the calling task's node.
pub(super) fn fail(what: &str, cause: impl Error + Send + Sync + 'static) {
    failure().set(what, cause);
}

/// Spawns a critical task.
pub(super) fn spawn(
    what: &'static str,
    task: impl Future<Output = ()> + Send + 'static,
) -> JoinHandle<()> {
    tokio::spawn(fail_on_panic(what, task))
}

/// Spawns a critical task, after polling it once so that it has run up to its first wait.
pub(super) async fn start(
    what: &'static str,
    task: impl Future<Output = ()> + Send + 'static,
) -> JoinHandle<()> {
    let mut task = Box::pin(maybe_done(fail_on_panic(what, task)));
    let _ = poll!(&mut task);
    tokio::spawn(task)
}

fn fail_on_panic(what: &'static str, task: impl Future<Output = ()>) -> impl Future<Output = ()> {
    let caught = AssertUnwindSafe(task).catch_unwind().map(move |outcome| {
        if let Err(panic) = outcome {
            failure().set_panic(what, &*panic);
        }
    });
    metrics::scoped(scope(failure(), caught))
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
        let failure = FailureLatch::default();
        let started = scope(failure.clone(), start("a task", task));
        let task = started.now_or_never().expect("it does not wait");
        assert_eq!(begun.try_recv(), Ok(()));
        resume.send(()).unwrap();
        task.await.unwrap();
        assert!(!failure.is_set(), "a task that ends is no failure");
    }

    #[tokio::test]
    async fn a_panic_in_a_task_of_a_critical_task_fails_its_node() {
        let failure = FailureLatch::default();
        let outer = async { drop(spawn("the scheduler", async { panic!("period of {} ms", 0) })) };
        scope(failure.clone(), async { drop(spawn("placement", outer)) }).await;
        let message = failure.wait().await.to_string();
        assert!(message.starts_with("the scheduler stops: ") && message.contains("period of 0 ms"));
    }
}
