//! Background completion of transactions, after the caller has its result. None of it is needed for
//! correctness: whoever meets a lock that was left behind finishes the work.

use std::collections::BTreeMap;
use std::sync::Arc;

use esker_model::Timestamp;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::watch;

use crate::error::ClientError;

/// Transactions of one client that are being finished in the background. Further ones are finished
/// before their calls return. The locks of further ones that are dropped are left to expire.
pub const MAX_BACKGROUND: usize = 1024;

#[derive(Default)]
pub(super) struct Background {
    running: watch::Sender<usize>,
    /// The commit timestamps of those that have committed, by their start. The next transaction of
    /// this client often meets their locks, and need not ask what became of them.
    committed: Mutex<BTreeMap<Timestamp, Timestamp>>,
}

/// The permit of one transaction to run in the background.
pub(super) struct Permit {
    background: Arc<Background>,
    runtime: Handle,
    start: Timestamp,
}

impl Background {
    /// A permit for the transaction that began at `start`, if one is free.
    pub(super) fn try_permit(self: &Arc<Self>, start: Timestamp) -> Option<Permit> {
        let runtime = Handle::try_current().ok()?;
        let mut is_free = false;
        // Nobody waits for the number to grow.
        self.running.send_if_modified(|running| {
            is_free = *running < MAX_BACKGROUND;
            *running += usize::from(is_free);
            false
        });
        is_free.then(|| Permit { background: Arc::clone(self), runtime, start })
    }

    /// Finishes a transaction in the background, or now if no permit is free.
    pub(super) async fn finish(
        self: &Arc<Self>,
        start: Timestamp,
        commit: Option<Timestamp>,
        work: impl Future<Output = Result<(), ClientError>> + Send + 'static,
    ) {
        match self.try_permit(start) {
            Some(permit) => {
                if let Some(commit) = commit {
                    permit.record_commit(commit);
                }
                permit.run(work);
            }
            None => log_failure(start, work.await),
        }
    }

    /// When a transaction committed whose locks this client is turning into versions.
    pub(super) fn commit_of(&self, start: Timestamp) -> Option<Timestamp> {
        self.committed.lock().get(&start).copied()
    }

    /// How many transactions hold a permit.
    pub(super) fn running(&self) -> usize {
        *self.running.borrow()
    }

    pub(super) async fn idle(&self) {
        // The sender is here, so it is not gone.
        let _ = self.running.subscribe().wait_for(|running| *running == 0).await;
    }
}

impl Permit {
    /// Notes when the transaction committed, until the permit is dropped.
    pub(super) fn record_commit(&self, commit: Timestamp) {
        self.background.committed.lock().insert(self.start, commit);
    }

    pub(super) fn run(self, work: impl Future<Output = Result<(), ClientError>> + Send + 'static) {
        self.runtime.clone().spawn(async move {
            log_failure(self.start, work.await);
            drop(self);
        });
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.background.committed.lock().remove(&self.start);
        self.background.running.send_if_modified(|running| {
            assert!((1..=MAX_BACKGROUND).contains(running), "every permit is counted");
            *running -= 1;
            *running == 0
        });
    }
}

/// Logs a failure that changes nothing about a transaction's outcome.
pub(super) fn log_failure(start: Timestamp, ended: Result<(), ClientError>) {
    if let Err(error) = ended {
        tracing::debug!(start_ts = start.0, %error, "locks are left for others to resolve");
    }
}
