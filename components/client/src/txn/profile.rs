//! Where a transaction's time goes, and the log of slow transactions.
//!
//! A transaction's client carries its [`Profile`], so every request made for it reports here, from any
//! task. Steps overlap, and each moment is charged to one [`Phase`] only, so the phases never add up
//! to more than the transaction took. Work in the background carries no profile.

use std::cmp::Reverse;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use esker_model::Timestamp;
use esker_rpc::proto::kvrpcpb::{LockInfo, Requester};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{Transaction, TxnClient};
use crate::error::{ClientError, show};
use crate::kv::KvClient;

/// A transaction that takes this long is logged, unless
/// [`with_slow_threshold`](TxnClient::with_slow_threshold) sets another time.
pub const DEFAULT_SLOW_THRESHOLD: Duration = Duration::from_secs(1);

/// The most lock waits that a transaction remembers. It keeps the longest.
pub const MAX_LOCK_WAITS: usize = 8;

/// Where a transaction's time went, over all its attempts. The parts add up to `total`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TxnStats {
    /// The start timestamp of the last attempt that got one.
    pub start_ts: Option<Timestamp>,
    /// The commit timestamp, if the transaction is known to have committed.
    pub commit_ts: Option<Timestamp>,
    /// How often the transaction was begun. Only [`TxnClient::run`] begins it more than once.
    pub attempts: u32,
    /// The time since the first attempt began.
    pub total: Duration,
    /// Getting timestamps from placement.
    pub timestamps: Duration,
    /// Gets and scans.
    pub reads: Duration,
    /// Taking pessimistic locks, and waiting for the locks of other transactions.
    pub locks: Duration,
    /// Checking that what was read has not changed.
    pub validation: Duration,
    /// The first phase of the commit, which is all of a one-phase or async commit.
    pub prewrite: Duration,
    /// Committing the primary key, rolling back, and settling an unknown outcome.
    pub commit: Duration,
    /// Pauses between attempts.
    pub backoff: Duration,
    /// The rest, which is mostly the program's own work.
    pub other: Duration,
    /// The longest waits for other transactions, longest first.
    pub lock_waits: Vec<LockWait>,
}

/// A wait for the lock of another transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LockWait {
    /// The locked key.
    pub key: Bytes,
    /// The start timestamp of the transaction that was last seen holding it.
    pub holder: Timestamp,
    /// How long the wait lasted.
    pub waited: Duration,
}

impl fmt::Display for LockWait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.1?} for {} of transaction {}", self.waited, show(&self.key), self.holder.0)
    }
}

/// What a transaction is waiting for. Of phases that overlap, the first in this order is charged.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Phase {
    Backoff,
    Commit,
    Locks,
    Timestamps,
    Prewrite,
    Validation,
    Reads,
}

const PHASES: usize = Phase::Reads as usize + 1;

impl Phase {
    /// The phase of a request, by its name in errors. Nobody waits for a heartbeat.
    fn of_request(call: &str) -> Option<Phase> {
        Some(match call {
            "heartbeat" => return None,
            "prewrite" => Phase::Prewrite,
            "commit" | "rollback" => Phase::Commit,
            "lock" | "unlock" | "status check" | "lock check" | "lock resolution" => Phase::Locks,
            _ if call.starts_with("validat") => Phase::Validation,
            _ => Phase::Reads,
        })
    }
}

/// The record of one transaction. It logs the transaction when it is dropped, if that was slow.
#[derive(Debug)]
pub(crate) struct Profile {
    began: Instant,
    /// Whether the client's deadline counts from `began`, and not from the start of each call.
    has_one_deadline: bool,
    slow_threshold: Duration,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    start_ts: Option<Timestamp>,
    commit_ts: Option<Timestamp>,
    attempts: u32,
    /// The number of running steps of each phase.
    running: [u32; PHASES],
    spent: [Duration; PHASES],
    /// The time up to which `spent` is complete.
    charged_until: Instant,
    lock_waits: Vec<LockWait>,
    /// The last error of a call, and the attempt that made the call.
    failure: Option<(u32, ClientError)>,
}

impl State {
    fn charge(&mut self) {
        let now = Instant::now();
        if let Some(phase) = self.running.iter().position(|steps| *steps > 0) {
            self.spent[phase] += now - self.charged_until;
        }
        self.charged_until = now;
    }
}

impl Profile {
    pub(crate) fn deadline_start(&self) -> Option<Instant> {
        self.has_one_deadline.then_some(self.began)
    }

    pub(crate) fn start_ts(&self) -> Option<Timestamp> {
        self.state.lock().start_ts
    }

    pub(super) fn began(&self) -> Instant {
        self.began
    }

    pub(super) fn note_attempt(&self) {
        self.state.lock().attempts += 1;
    }

    pub(super) fn note_start(&self, start: Timestamp) {
        self.state.lock().start_ts = Some(start);
    }

    pub(super) fn note_commit(&self, commit: Timestamp) {
        self.state.lock().commit_ts = Some(commit);
    }

    pub(crate) fn note_failure(&self, error: &ClientError) {
        let mut state = self.state.lock();
        state.failure = Some((state.attempts, error.clone()));
    }

    /// The last error that a call of the current attempt has returned.
    pub(super) fn failure(&self) -> Option<ClientError> {
        let state = self.state.lock();
        let (attempt, error) = state.failure.as_ref()?;
        (*attempt == state.attempts).then(|| error.clone())
    }

    fn enter(&self, phase: Phase) {
        let mut state = self.state.lock();
        state.charge();
        state.running[phase as usize] += 1;
    }

    fn leave(&self, phase: Phase) {
        let mut state = self.state.lock();
        state.charge();
        state.running[phase as usize] -= 1;
    }

    pub(super) fn stats(&self) -> TxnStats {
        let mut state = self.state.lock();
        state.charge();
        let total = state.charged_until - self.began;
        let [backoff, commit, locks, timestamps, prewrite, validation, reads] = state.spent;
        TxnStats {
            start_ts: state.start_ts,
            commit_ts: state.commit_ts,
            attempts: state.attempts,
            total,
            timestamps,
            reads,
            locks,
            validation,
            prewrite,
            commit,
            backoff,
            other: total.saturating_sub(state.spent.iter().sum()),
            lock_waits: state.lock_waits.clone(),
        }
    }
}

impl Drop for Profile {
    fn drop(&mut self) {
        if self.began.elapsed() < self.slow_threshold {
            return;
        }
        let (stats, millis) = (self.stats(), super::millis);
        let longest = stats.lock_waits.first();
        let failure = self.state.get_mut().failure.take();
        tracing::warn!(
            target: "esker::slow",
            start_ts = stats.start_ts.map(|start| start.0),
            attempts = stats.attempts,
            total_ms = millis(stats.total),
            timestamps_ms = millis(stats.timestamps),
            reads_ms = millis(stats.reads),
            locks_ms = millis(stats.locks),
            validation_ms = millis(stats.validation),
            prewrite_ms = millis(stats.prewrite),
            commit_ms = millis(stats.commit),
            backoff_ms = millis(stats.backoff),
            other_ms = millis(stats.other),
            lock_key = longest.map(|wait| tracing::field::display(show(&wait.key))),
            lock_holder = longest.map(|wait| wait.holder.0),
            lock_wait_ms = longest.map(|wait| millis(wait.waited)),
            last_error = failure.map(|(_, error)| tracing::field::display(error)),
            "slow transaction"
        );
    }
}

/// Charges the time until it is dropped to a phase.
pub(crate) struct Timer<'a>(&'a Profile, Phase);

impl Drop for Timer<'_> {
    fn drop(&mut self) {
        self.0.leave(self.1);
    }
}

impl KvClient {
    /// Times a step, if this client acts for a transaction.
    pub(crate) fn time(&self, phase: Phase) -> Option<Timer<'_>> {
        let profile = self.profile.as_deref()?;
        profile.enter(phase);
        Some(Timer(profile, phase))
    }

    /// Times a request with all its retries. `call` is the request's name in errors.
    pub(crate) fn time_request(&self, call: &str) -> Option<Timer<'_>> {
        self.profile.as_ref()?;
        self.time(Phase::of_request(call)?)
    }
}

/// Reports one call's wait for locks: to the log while it lasts, and to the profile when it ends.
pub(super) struct LockWaitReport {
    profile: Option<Arc<Profile>>,
    started: Instant,
    /// The key and the holder of the lock that last blocked the call.
    blocker: Option<(Bytes, Timestamp)>,
    is_logged_as_slow: bool,
}

impl LockWaitReport {
    pub(super) fn new(kv: &KvClient, started: Instant) -> Self {
        let profile = kv.profile.clone();
        LockWaitReport { profile, started, blocker: None, is_logged_as_slow: false }
    }

    /// Notes that a lock blocks the call.
    pub(super) fn note_blocked(&mut self, lock: &LockInfo) {
        let (holder, profile) = (lock.lock_version, self.profile.as_deref());
        let blocker = (lock.key.clone(), Timestamp(holder));
        if let Some(profile) = profile.filter(|_| self.blocker.is_none()) {
            profile.enter(Phase::Locks);
        }
        let waited = self.started.elapsed();
        let is_slow = waited >= profile.map_or(DEFAULT_SLOW_THRESHOLD, |it| it.slow_threshold);
        let start_ts = profile.and_then(Profile::start_ts).map(|start| start.0);
        if is_slow && !self.is_logged_as_slow {
            self.is_logged_as_slow = true;
            tracing::info!(
                target: "esker::slow",
                start_ts,
                key = %show(&lock.key),
                holder,
                waited_ms = super::millis(waited),
                "still waiting for a lock"
            );
        } else if self.blocker.as_ref() != Some(&blocker) {
            tracing::debug!(
                target: "esker::client",
                start_ts,
                key = %show(&lock.key),
                holder,
                "waiting for a lock"
            );
        }
        self.blocker = Some(blocker);
    }
}

impl Drop for LockWaitReport {
    fn drop(&mut self) {
        let (Some(profile), Some((key, holder))) = (&self.profile, self.blocker.take()) else {
            return;
        };
        profile.leave(Phase::Locks);
        let waits = &mut profile.state.lock().lock_waits;
        waits.push(LockWait { key, holder, waited: self.started.elapsed() });
        waits.sort_by_key(|wait| Reverse(wait.waited));
        waits.truncate(MAX_LOCK_WAITS);
    }
}

impl TxnClient {
    /// Returns a client that logs the transactions that take `threshold` or longer, instead of one
    /// second. `Duration::MAX` logs none. The event has the level `WARN`, the target `esker::slow` and
    /// the figures of [`TxnStats`].
    #[must_use]
    pub fn with_slow_threshold(&self, threshold: Duration) -> Self {
        TxnClient { slow_threshold: threshold, ..self.clone() }
    }

    /// A clone for one transaction that begins now.
    pub(super) fn profiled(&self, has_one_deadline: bool) -> (TxnClient, Arc<Profile>) {
        let began = Instant::now();
        // Esker's own parts report their delays themselves.
        let is_logged = self.kv.requester == Requester::Client;
        let profile = Arc::new(Profile {
            began,
            has_one_deadline,
            slow_threshold: if is_logged { self.slow_threshold } else { Duration::MAX },
            state: Mutex::new(State {
                start_ts: None,
                commit_ts: None,
                attempts: 0,
                running: [0; PHASES],
                spent: [Duration::ZERO; PHASES],
                charged_until: began,
                lock_waits: Vec::new(),
                failure: None,
            }),
        });
        let mut client = self.clone();
        client.kv.profile = Some(Arc::clone(&profile));
        (client, profile)
    }
}

impl Transaction {
    /// Where the transaction's time has gone so far.
    pub fn stats(&self) -> TxnStats {
        self.profile().stats()
    }

    /// Commits as [`commit`](Self::commit) does, and also returns where the transaction's time went.
    pub async fn commit_with_stats(self) -> (Result<Timestamp, ClientError>, TxnStats) {
        let profile = Arc::clone(self.profile());
        let ended = self.commit().await.inspect(|commit| profile.note_commit(*commit));
        (ended, profile.stats())
    }

    fn profile(&self) -> &Arc<Profile> {
        self.client().kv.profile.as_ref().expect("a transaction begins with a profile")
    }
}
