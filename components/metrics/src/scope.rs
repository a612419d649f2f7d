//! The scope: which node the running code works for.
//!
//! A node's threads and tasks run in its scope, and pass it on to those that they start. Code outside
//! any scope, such as a client's background task, counts for the oldest node of the process.

use std::cell::Cell;
use std::pin::Pin;
use std::task::{Context, Poll};

use crate::registry::NodeRecorder;

thread_local! {
    static CURRENT: Cell<Option<Scope>> = const { Cell::new(None) };
}

/// Identifies a [`Registry`](crate::Registry) without keeping it alive, so a copy needs no reference
/// count. No registry receives measurements of the default scope, or of a dropped registry's scope.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Scope(pub(crate) u64);

impl Scope {
    /// The scope in which the caller runs.
    #[inline]
    pub fn current() -> Scope {
        CURRENT.get().unwrap_or_else(NodeRecorder::oldest_scope)
    }

    /// Runs `work` in this scope.
    #[inline]
    pub fn run<T>(self, work: impl FnOnce() -> T) -> T {
        struct Restore(Option<Scope>);
        impl Drop for Restore {
            #[inline]
            fn drop(&mut self) {
                CURRENT.set(self.0);
            }
        }
        let _restore = Restore(CURRENT.replace(Some(self)));
        work()
    }

    /// Makes `future` run in this scope, whichever thread polls it.
    pub fn wrap<F: Future>(self, future: F) -> Scoped<F> {
        Scoped { scope: self, future }
    }
}

/// Makes `future` run in the caller's scope. Wrap a task in it before spawning the task.
pub fn scoped<F: Future>(future: F) -> Scoped<F> {
    Scope::current().wrap(future)
}

pin_project_lite::pin_project! {
    /// A future that is polled in a scope.
    #[must_use = "a future does nothing unless it is polled"]
    pub struct Scoped<F> {
        scope: Scope,
        #[pin]
        future: F,
    }
}

impl<F: Future> Future for Scoped<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.project();
        let (scope, future) = (*this.scope, this.future);
        scope.run(|| future.poll(context))
    }
}
