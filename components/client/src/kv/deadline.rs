//! Deadlines of operations, and timeouts of their attempts.
//!
//! | limit | counts |
//! |---|---|
//! | an attempt's [`Timeout`] | silence: it does not end while a large request or response moves |
//! | the default deadline | the time without progress. It restarts with each step that succeeds |
//! | a deadline that the program has set | all the time of one [`Operation`], whatever its steps |
//!
//! The start of an operation is a task-local value. So every nested step finds it, and work that
//! the operation hands to another task is not bound by it.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use pin_project_lite::pin_project;
use tokio::time::{Instant, timeout};
use tracing::Span;

use super::KvClient;
use crate::error::{ClientError, show, waited_since};
use crate::txn::profile::Profile;

/// For how long an operation may make no progress, retries included, unless
/// [`with_deadline`](KvClient::with_deadline) sets a limit for the whole of it.
pub const DEFAULT_DEADLINE: Duration = Duration::from_secs(20);

/// How long a store may be silent before the client looks for the leader again.
pub(super) const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// The additional timeout for each MiB of a request, because the leader must also send it to its
/// followers.
const TIMEOUT_PER_MIB: Duration = Duration::from_secs(2);

/// How often an overdue attempt checks whether it still has a reason to wait.
const OVERDUE_CHECK_INTERVAL: Duration = Duration::from_millis(50);

tokio::task_local! {
    /// When the running operation began, if its client has a fixed deadline.
    static STARTED: Option<Instant>;
}

/// One call of a program, with all its steps.
#[derive(Clone, Debug)]
pub(crate) struct Operation {
    started: Option<Instant>,
    profile: Option<Arc<Profile>>,
    span: Span,
}

impl Operation {
    /// Makes the operation a `tracing` span. `key` is its first key, or empty if it has none.
    pub(crate) fn named(self, name: &'static str, key: &[u8]) -> Self {
        let span = tracing::debug_span!(
            target: "esker::client",
            "operation",
            call = name,
            key = (!key.is_empty()).then(|| tracing::field::display(show(key))),
            start_ts = self.profile.as_deref().and_then(Profile::start_ts).map(|start| start.0),
        );
        Operation { span, ..self }
    }

    /// Runs all steps of `work` under one deadline. A transaction's profile learns of its error.
    pub(crate) fn run<F>(self, work: F) -> Running<F> {
        Running { work, operation: self }
    }
}

pin_project! {
    /// The future of [`Operation::run`]. An `async fn` would hold `work` twice.
    pub(crate) struct Running<F> {
        #[pin]
        work: F,
        operation: Operation,
    }
}

impl<T, F: Future<Output = Result<T, ClientError>>> Future for Running<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.project();
        let Operation { started, profile, span } = &*this.operation;
        let _entered = span.enter();
        let polled = STARTED.sync_scope(*started, || this.work.poll(cx));
        if let (Poll::Ready(Err(error)), Some(profile)) = (&polled, profile) {
            profile.note_failure(error);
        }
        polled
    }
}

impl KvClient {
    /// The operation that is running, or else one that begins now.
    pub(crate) fn operation(&self) -> Operation {
        let started = self.operation_start();
        Operation { started, profile: self.profile.clone(), span: Span::none() }
    }

    /// When the operation began, if the client has a fixed deadline. All calls within one
    /// [`run`](crate::TxnClient::run) are one operation, in whichever task they are made.
    fn operation_start(&self) -> Option<Instant> {
        self.is_deadline_fixed.then(|| {
            let of_run = self.profile.as_deref().and_then(Profile::deadline_start);
            of_run.or_else(|| STARTED.try_get().ok().flatten()).unwrap_or_else(Instant::now)
        })
    }

    /// When the deadline started to count, for a step that begins now.
    pub(crate) fn deadline_start(&self) -> Instant {
        self.operation_start().unwrap_or_else(Instant::now)
    }

    /// The time until a fixed deadline; `None` if the client has none.
    pub(crate) fn time_left(&self) -> Option<Duration> {
        self.operation_start().map(|started| self.deadline.saturating_sub(started.elapsed()))
    }

    /// Waits for a step that has a time limit of its own. Returns `None` if a fixed deadline passes first.
    pub(crate) async fn within_deadline<F: Future>(&self, step: F) -> Option<F::Output> {
        match self.time_left() {
            Some(left) => timeout(left, step).await.ok(),
            None => Some(step.await),
        }
    }

    /// Waits for a call of placement, until the deadline.
    pub(crate) async fn call_placement<T>(
        &self,
        call: impl Future<Output = Result<T, ClientError>>,
    ) -> Result<T, ClientError> {
        let Some(started) = self.operation_start() else { return call.await };
        let left = self.deadline.saturating_sub(started.elapsed());
        Box::pin(timeout(left, call)).await.unwrap_or_else(|_| {
            let failure = self.placement().search_failure_since(started);
            Err(ClientError::PlacementUnreachable {
                endpoints: self.placement().leader_address(),
                waited: waited_since(started),
                reason: failure.unwrap_or_else(|| "no response before the deadline".to_owned()),
            })
        })
    }

    /// Adapts the client for background work, which a caller's short deadline must not end.
    pub(crate) fn for_background(mut self) -> Self {
        (self.deadline, self.is_deadline_fixed) = (DEFAULT_DEADLINE, false);
        self.profile = None;
        self
    }
}

/// How long one attempt may take.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timeout {
    /// The longest time without a sign that the request or its response is moving.
    pub(super) silence: Duration,
    /// The longest time in total. It is no shorter than `silence`.
    pub(super) total: Duration,
}

/// The timeout of an attempt whose request has this many bytes.
pub(crate) fn attempt_timeout(bytes: usize) -> Timeout {
    let mibs = u32::try_from(bytes >> 20).unwrap_or(u32::MAX);
    Timeout::of_silence(ATTEMPT_TIMEOUT + TIMEOUT_PER_MIB * mibs)
}

impl From<Duration> for Timeout {
    /// A timeout that no activity extends.
    fn from(total: Duration) -> Self {
        Timeout { silence: total, total }
    }
}

impl Timeout {
    pub(super) fn of_silence(silence: Duration) -> Self {
        Timeout { silence, total: Duration::MAX }
    }

    /// The timeout that remains after `spent` has passed.
    pub(super) fn after(self, spent: Duration) -> Self {
        Timeout {
            silence: self.silence.saturating_sub(spent),
            total: self.total.saturating_sub(spent),
        }
    }

    /// Waits for a response, or returns `None` on a timeout. `last_activity` is called only once
    /// the response is overdue. It returns when the link last moved bytes of this response or of
    /// one ahead of it, or `None` if there is no reason to keep waiting.
    pub(super) async fn wait<F: Future>(
        self,
        mut response: Pin<&mut F>,
        mut last_activity: impl FnMut() -> Option<Instant>,
    ) -> Option<F::Output> {
        let (started, mut wait) = (Instant::now(), self.silence);
        loop {
            if let Ok(response) = timeout(wait, response.as_mut()).await {
                return Some(response);
            }
            let silence_left = self.silence.saturating_sub(last_activity()?.elapsed());
            let total_left = self.total.saturating_sub(started.elapsed());
            wait = silence_left.min(total_left).min(OVERDUE_CHECK_INTERVAL);
            if wait.is_zero() {
                return None;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::pin::pin;

    use super::*;

    /// When an attempt gives up, if its link is active for this many seconds.
    async fn gives_up_after(timeout: Timeout, active_s: u64) -> Duration {
        let started = Instant::now();
        let last = || Some(Instant::now().min(started + Duration::from_secs(active_s)));
        assert_eq!(timeout.wait(pin!(pending::<()>()), last).await, None);
        started.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn an_attempt_ends_after_its_silence_or_at_the_fixed_deadline() {
        let (timeout, total) = (attempt_timeout(0), Duration::from_secs(5));
        assert_eq!(gives_up_after(timeout, 0).await, ATTEMPT_TIMEOUT);
        assert_eq!(gives_up_after(timeout, 60).await, Duration::from_secs(60) + ATTEMPT_TIMEOUT);
        assert_eq!(gives_up_after(Timeout { total, ..timeout }, 60).await, total);
    }
}
