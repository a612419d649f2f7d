//! Inline calls: those that a connection's task runs itself, in rounds.
//!
//! A round polls every inline call that is ready, sends their responses with one write, and reads every
//! request that has arrived. A task for each call would cost more than serving a cached key does, and each
//! response would take a system call. All other calls get a task.

use std::future::poll_fn;
use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use axum::extract::Request;
use axum::response::Response;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use parking_lot::Mutex;
use tokio::task::coop::unconstrained;

use super::cork::Cork;
use super::repoll::Repoller;

/// Rounds after which a connection lets other tasks run.
const MAX_ROUNDS: usize = 8;

/// The polls in a row after which a call's own task lets others run: one that sends a message, and the
/// next.
const MAX_CALL_POLLS: usize = 2;

/// gRPC methods that are served before the router, in the task of their connection. A call must not block or
/// compute for long, because the connection's other calls wait meanwhile.
pub trait InlineService: Send + Sync + 'static {
    /// Whether the method with this path is one of them.
    fn serves(&self, path: &str) -> bool;

    /// Serves a call that has passed the port's checks.
    fn call(self: Arc<Self>, request: Request) -> BoxFuture<'static, Response>;
}

/// The executor of one connection's calls.
#[derive(Clone, Default)]
pub(super) struct Executor(Arc<Shared>);

#[derive(Default)]
struct Shared {
    is_next_inline: AtomicBool,
    /// Inline calls that have begun in this round.
    begun: Mutex<Vec<BoxFuture<'static, ()>>>,
}

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Executor {
    fn execute(&self, call: F) {
        if self.0.is_next_inline.swap(false, Ordering::Relaxed) {
            // A panic resets its own stream only, as in a task.
            self.0.begun.lock().push(Box::pin(AssertUnwindSafe(call).catch_unwind().map(drop)));
        } else {
            let (repoller, mut call) = (Repoller::new(MAX_CALL_POLLS), Box::pin(call));
            tokio::spawn(poll_fn(move |task| repoller.poll(task, |it| call.as_mut().poll(it))));
        }
    }
}

impl Executor {
    /// Marks the call that has just been accepted. HTTP/2 executes it before it accepts another.
    pub fn inline_next(&self) {
        self.0.is_next_inline.store(true, Ordering::Relaxed);
    }

    /// Runs a connection and its inline calls, until the connection ends.
    pub async fn run<T>(
        &self,
        mut connection: Pin<&mut impl Future<Output = T>>,
        cork: &Cork,
    ) -> T {
        let (shared, mut calls) = (&self.0, FuturesUnordered::new());
        let mut round = |context: &mut Context<'_>| {
            cork.set(!calls.is_empty());
            // Poll the calls unconstrained, so that the runtime's budget is left for the socket. Flow
            // control bounds their work.
            while let Poll::Ready(Some(())) = unconstrained(calls.next()).poll_unpin(context) {}
            let mut ended = connection.as_mut().poll(context);
            if ended.is_pending() && cork.release() {
                ended = connection.as_mut().poll(context);
            }
            for call in std::mem::take(&mut *shared.begun.lock()) {
                calls.push(call);
                context.waker().wake_by_ref();
            }
            ended
        };
        let repoller = Repoller::new(MAX_ROUNDS);
        poll_fn(|task| repoller.poll(task, &mut round)).await
    }
}
