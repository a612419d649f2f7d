//! Runs a closure as a transaction until it commits.
//!
//! | an attempt ends with | then |
//! |---|---|
//! | a commit | the closure's value is returned |
//! | a conflict | it runs again after a pause, and soon with locks: see `escalation` |
//! | an outage | it runs again after a pause |
//! | an unknown outcome | that is settled first, and it runs again only if it has not committed |
//! | any other error | that error is returned |
//!
//! No attempt begins while an earlier one may still commit, so at most one takes effect.

use std::sync::Arc;
use std::time::Duration;

use esker_common::backoff::Backoff;
use esker_model::Timestamp;
use tokio::time::{Instant, sleep};
use tracing::Instrument as _;

use super::escalation::Escalation;
use super::profile::{Phase, Profile, TxnStats};
use super::{Transaction, TxnClient, TxnOptions};
use crate::error::{ClientError, ErrorKind, waited_since};

/// For how long [`TxnClient::run`] retries, unless the client has a
/// [deadline](TxnClient::with_deadline).
pub const DEFAULT_RUN_DEADLINE: Duration = Duration::from_secs(60);

/// The pause between two attempts. It stays short, because after a few conflicts contenders wait in
/// the queues of locks, and each request has already waited for an outage to end.
const MIN_PAUSE: Duration = Duration::from_millis(2);
const MAX_PAUSE: Duration = Duration::from_millis(200);

impl TxnClient {
    /// Runs `work` in a transaction and commits it. After a conflict or an outage it runs `work` again
    /// in a new transaction, so `work` should have no effect outside the transaction.
    ///
    /// ```no_run
    /// # use esker_client::{ClientError, TxnClient};
    /// # async fn example(db: TxnClient) -> Result<(), ClientError> {
    /// let moved = db
    ///     .run(async |txn| {
    ///         let Some(letter) = txn.get("inbox/7").await? else { return Ok(false) };
    ///         txn.delete("inbox/7").await?;
    ///         txn.put("archive/7", letter).await?;
    ///         Ok(true)
    ///     })
    ///     .await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// The writes of at most one attempt take effect, also if the response to a commit is lost. A
    /// transaction that keeps losing conflicts locks what it needs before its next attempt, so it does
    /// not starve.
    ///
    /// Each attempt runs a clone of `work`. It may borrow, and it may consume what it owns, but it
    /// cannot hold a mutable borrow: return what you want to change.
    ///
    /// Dropping the future releases the transaction's locks in the background. If it was committing, it
    /// takes effect as a whole or not at all.
    ///
    /// # Errors
    /// - The error of `work`, which rolls the transaction back. If the last call that failed on the
    ///   transaction met a conflict or an outage, `work` runs again whatever error it returns.
    /// - An error of the commit that would recur, such as [`ClientError::AlreadyExists`].
    /// - [`ClientError::Deadline`] at the client's [deadline](Self::with_deadline). Without one, no
    ///   attempt is interrupted, and retries end after a minute.
    /// - [`ClientError::OutcomeUnknown`] if a commit could not be settled by then. After every other
    ///   error, nothing was written.
    pub async fn run<T, E: From<ClientError>>(
        &self,
        work: impl AsyncFnOnce(&mut Transaction) -> Result<T, E> + Clone,
    ) -> Result<T, E> {
        self.run_with(TxnOptions::default(), work).await
    }

    /// Like [`run`](Self::run), with other options for its transactions.
    pub async fn run_with<T, E: From<ClientError>>(
        &self,
        options: TxnOptions,
        work: impl AsyncFnOnce(&mut Transaction) -> Result<T, E> + Clone,
    ) -> Result<T, E> {
        self.run_with_stats(options, work).await.0
    }

    /// Like [`run_with`](Self::run_with), and also returns the commit timestamp, the number of attempts
    /// and where their time went.
    pub async fn run_with_stats<T, E: From<ClientError>>(
        &self,
        options: TxnOptions,
        work: impl AsyncFnOnce(&mut Transaction) -> Result<T, E> + Clone,
    ) -> (Result<T, E>, TxnStats) {
        let mut runner = Runner::new(self, options);
        let span = tracing::debug_span!(target: "esker::client", "transaction");
        // Boxed, so that the future of a caller that runs many transactions stays small.
        let ended = Box::pin(runner.run(work)).instrument(span).await;
        (ended, runner.profile.stats())
    }

    /// Returns a client whose calls each end within `deadline`. That bounds a whole
    /// [`run`](Self::run), with all its attempts and the time in its closure. In a transaction from
    /// [`begin`](Self::begin) it bounds each call.
    #[must_use]
    pub fn with_deadline(&self, deadline: Duration) -> Self {
        TxnClient { kv: self.kv.clone().with_deadline(deadline), ..self.clone() }
    }

    /// Begins a transaction, or another attempt of one, on the client that carries its profile.
    pub(super) async fn begin_attempt(
        &self,
        profile: &Profile,
        options: TxnOptions,
    ) -> Result<Transaction, ClientError> {
        profile.note_attempt();
        let start = self.kv.operation().named("txn.begin", &[]).run(self.timestamp()).await?;
        profile.note_start(start);
        Ok(Transaction::new(self.snapshot(start), options))
    }
}

/// The state of one [`TxnClient::run`] between its attempts.
struct Runner {
    client: TxnClient,
    profile: Arc<Profile>,
    options: TxnOptions,
    backoff: Backoff,
    escalation: Escalation,
    /// When the closure of the current attempt was called.
    called: Instant,
    /// Why the previous attempt failed. The last one may have had too little time to find a cause.
    retried: Option<ClientError>,
}

impl Runner {
    fn new(client: &TxnClient, options: TxnOptions) -> Self {
        let (client, profile) = client.profiled(true);
        let (backoff, called) = (Backoff::new(MIN_PAUSE, MAX_PAUSE), profile.began());
        Runner {
            client,
            profile,
            options,
            backoff,
            escalation: Escalation::default(),
            called,
            retried: None,
        }
    }

    async fn run<T, E: From<ClientError>>(
        &mut self,
        work: impl AsyncFnOnce(&mut Transaction) -> Result<T, E> + Clone,
    ) -> Result<T, E> {
        loop {
            let mut txn = self.begin().await?;
            let ended = self.client.kv.within_deadline(work.clone()(&mut txn)).await;
            self.escalation.note_attempt(&txn, self.called.elapsed());
            let failure = match ended {
                Some(Ok(value)) => match self.commit(txn).await {
                    Ok(()) => return Ok(value),
                    Err(failure) => failure,
                },
                // The closure's error type hides the cause, but the profile has seen every error.
                Some(Err(error)) => {
                    drop(txn);
                    self.profile.failure().filter(is_transient).ok_or(error)?
                }
                None => return Err(self.timed_out(self.profile.failure()).into()),
            };
            self.prepare_retry(failure).await?;
        }
    }

    /// Begins attempts until one has its timestamp and its locks.
    async fn begin(&mut self) -> Result<Transaction, ClientError> {
        loop {
            let (mut options, is_locking) = (self.options, self.escalation.is_locking());
            if is_locking {
                // An attempt that gave up its wait would begin again at the end of the queue.
                options.lock_wait = options.lock_wait.max(self.time_left());
                options.pessimistic = true;
            }
            let begun = self.client.begin_attempt(&self.profile, options).await;
            let failure = match begun {
                Ok(mut txn) => {
                    let locked =
                        if is_locking { self.escalation.lock(&mut txn).await } else { Ok(()) };
                    self.called = Instant::now();
                    match locked {
                        Ok(()) => return Ok(txn),
                        Err(error) if !is_transient(&error) && self.escalation.note_refusal() => {
                            continue;
                        }
                        Err(error) => error,
                    }
                }
                Err(error) => error,
            };
            self.prepare_retry(failure).await?;
        }
    }

    async fn commit(&self, txn: Transaction) -> Result<(), ClientError> {
        let start = txn.start_ts();
        let commit = match txn.commit().await {
            Err(unknown @ ClientError::OutcomeUnknown { .. }) => self.settle(start, unknown).await,
            ended => ended,
        };
        commit.map(|commit| self.profile.note_commit(commit))
    }

    /// Finds out whether a commit has happened. Returns `unknown` if that is impossible in time.
    async fn settle(
        &self,
        start: Timestamp,
        unknown: ClientError,
    ) -> Result<Timestamp, ClientError> {
        let _timer = self.client.kv.time(Phase::Commit);
        // Garbage collection must keep the records that tell the outcome.
        let _hold = self.client.snapshot(start);
        let key = unknown.key().cloned().unwrap_or_default();
        let mut backoff = Backoff::new(MIN_PAUSE, MAX_PAUSE);
        loop {
            let pause = backoff.step();
            match self.client.resolve_outcome(start, key.clone()).await {
                Ok(Some(commit)) => return Ok(commit),
                Ok(None) => {
                    let reason = "its commit was lost".to_owned();
                    return Err(ClientError::RolledBack { key, reason });
                }
                Err(error) if error.kind() != ErrorKind::Closed && pause < self.time_left() => {
                    sleep(pause).await;
                }
                Err(_) => return Err(unknown),
            }
        }
    }

    /// Pauses before the next attempt, or returns why there is none.
    async fn prepare_retry(&mut self, failure: ClientError) -> Result<(), ClientError> {
        if !is_transient(&failure) {
            return Err(failure);
        }
        let escalates = failure.is_retryable() && self.escalation.note_conflict(&failure);
        // The default deadline must not deny a long transaction the attempts that take locks.
        let is_owed = escalates && self.client.kv.time_left().is_none();
        let pause = self.backoff.step();
        if pause >= self.time_left() && !is_owed {
            return Err(self.timed_out(Some(failure)));
        }
        tracing::debug!(target: "esker::client", error = %failure, ?pause, "running again");
        self.retried = Some(failure);
        let _timer = self.client.kv.time(Phase::Backoff);
        sleep(pause).await;
        Ok(())
    }

    fn time_left(&self) -> Duration {
        let by_default = || DEFAULT_RUN_DEADLINE.saturating_sub(self.profile.began().elapsed());
        self.client.kv.time_left().unwrap_or_else(by_default)
    }

    fn timed_out(&self, failure: Option<ClientError>) -> ClientError {
        let attempts = self.profile.stats().attempts;
        let mut reason = match &failure {
            Some(failure) => format!("attempt {attempts} failed: {failure}"),
            None => format!("the closure of attempt {attempts} had not returned"),
        };
        if let Some(retried) = &self.retried {
            reason = format!("{reason}; before that: {retried}");
        }
        let key = failure.iter().chain(&self.retried).find_map(ClientError::key);
        ClientError::Deadline {
            call: "transaction",
            key: key.cloned().unwrap_or_default(),
            waited: waited_since(self.profile.began()),
            reason,
        }
    }
}

/// Whether an attempt that failed like this has not committed, and another may succeed.
fn is_transient(error: &ClientError) -> bool {
    matches!(error.kind(), ErrorKind::Conflict | ErrorKind::Unavailable)
}
