//! Background tasks that finish transactions: second phases, rollbacks and the release of locks.
//! They continue when a caller's deadline passes or its future is dropped. Correctness does not
//! depend on them: once a leftover lock has expired, the next client that meets it finishes the
//! work.

use std::collections::BTreeMap;
use std::sync::Arc;

use esker_model::Timestamp;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::TxnClient;
use crate::error::{ClientError, ErrorKind};

/// The most transactions that one client finishes in the background. Beyond this, a commit waits
/// for its second phase.
pub const MAX_BACKGROUND: usize = 1024;

/// The hard limit on background tasks. It is far higher, because a dropped future cannot wait.
/// Beyond it, locks are left to expire.
const MAX_TASKS: usize = 1 << 16;

pub(super) struct Background {
    running: watch::Sender<usize>,
    /// The commit timestamps of the transactions being finished, by start timestamp. This client's
    /// next transaction often meets their locks, and need not ask for their status.
    committed: Mutex<BTreeMap<Timestamp, Timestamp>>,
    /// The runtime in which the client was made, for a transaction that is dropped outside of any.
    runtime: Option<Handle>,
}

/// The permit of one transaction to run in the background.
pub(super) struct Permit {
    background: Arc<Background>,
    start: Timestamp,
}

/// Work in the background; `None` if it could not begin. It goes on when this is dropped.
pub(super) struct Task(Option<JoinHandle<Result<(), ClientError>>>);

impl Default for Background {
    fn default() -> Self {
        let (running, committed) = Default::default();
        Background { running, committed, runtime: Handle::try_current().ok() }
    }
}

impl Background {
    /// A permit for the transaction that began at `start`, if one is free. `commit` is its commit
    /// timestamp, if known.
    pub(super) fn try_permit(
        self: &Arc<Self>,
        start: Timestamp,
        commit: Option<Timestamp>,
    ) -> Option<Permit> {
        let mut is_free = false;
        // Nobody waits for the number to grow.
        self.running.send_if_modified(|running| {
            is_free = *running < MAX_TASKS;
            *running += usize::from(is_free);
            false
        });
        if let Some(commit) = commit.filter(|_| is_free) {
            self.committed.lock().insert(start, commit);
        }
        is_free.then(|| Permit { background: Arc::clone(self), start })
    }

    /// The commit timestamp of a transaction that this client is still finishing.
    pub(super) fn commit_of(&self, start: Timestamp) -> Option<Timestamp> {
        self.committed.lock().get(&start).copied()
    }

    /// How many transactions hold a permit.
    pub(super) fn running(&self) -> usize {
        *self.running.borrow()
    }

    pub(super) async fn idle(&self) {
        // `self` owns the sender, so the wait cannot fail.
        let _ = self.running.subscribe().wait_for(|running| *running == 0).await;
    }
}

impl TxnClient {
    /// A clone for background work, which a caller's short deadline must not end.
    pub(super) fn for_background(&self) -> TxnClient {
        let client = self.clone();
        TxnClient { kv: client.kv.for_background(), ..client }
    }

    /// Finishes the transaction that began at `start` in the background. [`flush`](Self::flush) waits
    /// for it. `commit` says when the transaction committed, if that is known.
    pub(super) fn finish<F>(
        &self,
        start: Timestamp,
        commit: Option<Timestamp>,
        work: impl FnOnce(TxnClient) -> F,
    ) -> Task
    where
        F: Future<Output = Result<(), ClientError>> + Send + 'static,
    {
        let runtime = Handle::try_current().ok().or_else(|| self.background.runtime.clone());
        let permit = self.background.try_permit(start, commit);
        Task(runtime.zip(permit).map(|(runtime, permit)| {
            let work = Box::pin(work(self.for_background()));
            runtime.spawn(async move {
                let ended = work.await;
                log_failure(start, &ended);
                drop(permit);
                ended
            })
        }))
    }

    /// Waits for a task, until the deadline.
    pub(super) async fn join(&self, task: Task) -> Result<(), ClientError> {
        let why = match task.0 {
            Some(task) => match self.kv.within_deadline(task).await {
                Some(ended) => return ended.unwrap_or_else(|_| Err(ClientError::closed())),
                None => "the deadline has passed, and their release goes on in the background",
            },
            None => "too many transactions are being finished, so they are left to expire",
        };
        let message = format!("the transaction's locks are not released yet: {why}");
        Err(ClientError::labelled(ErrorKind::Unavailable, message))
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.background.committed.lock().remove(&self.start);
        self.background.running.send_if_modified(|running| {
            assert!((1..=MAX_TASKS).contains(running), "every permit is counted");
            *running -= 1;
            *running == 0
        });
    }
}

/// Logs a failure that changes nothing about a transaction's outcome.
pub(super) fn log_failure(start: Timestamp, ended: &Result<(), ClientError>) {
    if let Err(error) = ended {
        tracing::debug!(start_ts = start.0, %error, "locks are left for others to resolve");
    }
}
