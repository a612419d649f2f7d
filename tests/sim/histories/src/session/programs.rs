//! A session's [programs](crate::program): it runs them, and finds out how each attempt ended.
//!
//! The checker needs every commit timestamp. So an attempt is recorded as unknown before its commit,
//! and holds garbage collection back until its outcome is known.

use bytes::Bytes;
use esker_client::txn::{Isolation, Transaction, TxnOptions};
use esker_client::{ClientError, ErrorKind};
use esker_model::{KeyRange, Timestamp};
use parking_lot::Mutex;
use rand::RngExt as _;

use super::interpreter::{Interpreter, last_key, row, scan, tail};
use super::{LONG_AGO, RECENT, Session, kind, within_steps};
use crate::attempt::{Attempt, Found, Op};
use crate::history::{Moment, Outcome, Unsettled};
use crate::program::{FUNCTION, Generator, Role, Step, all_keys, decode_row, is_counter_key};

const SNAPSHOT_ISOLATED: f64 = 0.2;
const PESSIMISTIC: f64 = 0.35;
/// The share of programs that `TxnClient::run` runs.
const RETRIED: f64 = 0.3;
/// The share of programs that are dropped, each after at most `MAX_STEPS` steps of its commit, or
/// twice as many of its run.
const DROPPED: f64 = 0.08;
const MAX_STEPS: u32 = 8;
/// The chance that a session settles its unknown outcomes before an action. It is low, so that other
/// clients meet their locks first.
const SETTLES: f64 = 0.3;
/// How many reads a poller or a reader makes in one action.
const READS_PER_ACTION: usize = 3;

/// One program, and what its attempts share.
struct Job {
    steps: Vec<Step>,
    options: TxnOptions,
    began: Moment,
    /// The index in the history of the latest attempt.
    latest: Mutex<Option<usize>>,
}

impl Job {
    /// A key by which `resolve_outcome` can settle the program.
    fn written_key(&self) -> Option<Bytes> {
        self.steps.iter().fold(None, |written, step| match step {
            Step::Put { key, .. } | Step::Delete(key) | Step::Apply(key, _) => Some(key.clone()),
            Step::DeleteRange(range) => written.filter(|key| !range.contains(key)),
            _ => written,
        })
    }
}

impl Session {
    /// Runs one program, or a few reads. Returns lines for the log.
    pub async fn play(&mut self, role: Role) -> String {
        let mut lines = Vec::new();
        if !self.unsettled.is_empty() && self.rng.random_bool(SETTLES) {
            for index in std::mem::take(&mut self.unsettled) {
                match self.settle(index).await {
                    Ok(()) => lines.push(self.line(index)),
                    Err(_) => self.unsettled.push(index),
                }
            }
        }
        if matches!(role, Role::Poller | Role::Reader) {
            for _ in 0..READS_PER_ACTION {
                let read = if role == Role::Poller { self.poll().await } else { self.look().await };
                lines.push(read.unwrap_or_else(|error| {
                    self.count(format!("reads failed: {}", kind(&error)));
                    format!("a read failed: {error}")
                }));
            }
        } else {
            lines.push(Box::pin(self.run_program(role)).await);
        }
        lines.join("\n")
    }

    /// Settles all unknown outcomes.
    pub(super) async fn settle_all(&self) -> Result<(), ClientError> {
        let unsettled: Vec<usize> = self.history.lock().unsettled.keys().copied().collect();
        for index in unsettled {
            self.settle(index).await?;
        }
        Ok(())
    }

    /// Reads all keys of the programs at a new timestamp.
    pub(super) async fn read_all_keys(&self) -> Result<(), ClientError> {
        let (began, now) = self.now().await?;
        let found = Found::Rows(self.client.snapshot(now).range(all_keys()).to_vec().await?);
        self.record_read(began, now, all_keys(), found);
        Ok(())
    }

    fn line(&self, index: usize) -> String {
        self.history.lock().attempts[index].to_string()
    }

    async fn settle(&self, index: usize) -> Result<(), ClientError> {
        let (start_ts, key) = {
            let history = self.history.lock();
            let key = history.unsettled[&index].key.clone();
            (history.attempts[index].start_ts, key.expect("an unknown outcome has a key"))
        };
        let (outcome, counted) = match self.client.resolve_outcome(start_ts, key).await {
            Ok(Some(commit_ts)) => (Outcome::Committed(commit_ts), "committed"),
            Ok(None) => (Outcome::Failed, "failed"),
            Err(ClientError::OutcomeUnknown { reason, .. }) if reason.contains("garbage") => {
                (Outcome::Unknown, "unknowable")
            }
            Err(error) => return Err(error),
        };
        self.count(format!("programs settled: {counted}"));
        self.decide(index, outcome);
        Ok(())
    }

    fn decide(&self, index: usize, outcome: Outcome) {
        let mut history = self.history.lock();
        let ended = history.now();
        history.unsettled.remove(&index);
        let attempt = &mut history.attempts[index];
        (attempt.ended, attempt.outcome) = (ended, outcome);
        if attempt.commit_ts().is_some() {
            let names: Vec<_> = attempt.ops.iter().map(Op::name).collect();
            names.into_iter().for_each(|name| history.count(format!("committed: {name}")));
        }
    }

    async fn run_program(&mut self, role: Role) -> String {
        let steps = Generator::new(&mut self.rng).program(role);
        let (protocol, mut options) = self.options();
        options.pessimistic =
            self.rng.random_bool(if role == Role::Ranges { 0.6 } else { PESSIMISTIC });
        if !self.rng.random_bool(SNAPSHOT_ISOLATED) {
            options.isolation = Isolation::Serializable;
        }
        let job =
            Job { steps, options, began: self.history.lock().now(), latest: Mutex::default() };
        // Garbage collection may pass a program during a long pause, and its outcome could then not be
        // settled.
        let is_slow = |step: &Step| matches!(step, Step::Pause(pause) if pause.as_secs() > 0);
        let may_drop = job.written_key().is_some() && !job.steps.iter().any(is_slow);
        let polls = (may_drop && self.rng.random_bool(DROPPED))
            .then(|| self.rng.random_range(0..=MAX_STEPS));
        let (way, ended) = if self.rng.random_bool(RETRIED) {
            ("runs", within_steps(polls.map(|polls| 2 * polls), self.run_retried(&job)).await)
        } else {
            ("programs", self.run_once(&job, polls).await)
        };
        let result = match &ended {
            Some(Ok(_)) => "committed".to_owned(),
            Some(Err(error)) => format!("failed: {}", kind(error)),
            None => "dropped".to_owned(),
        };
        self.count(format!("{way} {result}"));
        let latest = *job.latest.lock();
        if let Some(index) = latest {
            self.end_attempt(&job, index, ended.as_ref());
        }
        let attempt = latest.map_or("no attempt".to_owned(), |index| self.line(index));
        let error = ended.and_then(Result::err).map(|error| format!(": {error}"));
        let error = error.unwrap_or_default();
        format!("{attempt} ({role:?}, {protocol}; {way} {result}{error})")
    }

    /// Records how the last attempt of a program ended. `None` means that the program was dropped.
    fn end_attempt(
        &mut self,
        job: &Job,
        index: usize,
        ended: Option<&Result<Timestamp, ClientError>>,
    ) {
        let mut history = self.history.lock();
        let attempt = &history.attempts[index];
        let (start_ts, is_read_only) = (attempt.start_ts, attempt.is_read_only());
        let nonsense = match ended {
            Some(Err(ClientError::NotAnInteger { key })) if is_counter_key(key) => true,
            Some(Err(error)) => {
                is_read_only
                    && error.kind() == ErrorKind::Conflict
                    && attempt.outcome == Outcome::Unknown
            }
            _ => false,
        };
        if nonsense {
            let what = format!("{attempt}: {ended:?}");
            history.nonsense.push(what);
        }
        let Some(unsettled) = history.unsettled.get_mut(&index) else { return };
        let outcome = match ended {
            Some(Ok(commit_ts)) if is_read_only || *commit_ts == start_ts => Outcome::Read,
            Some(Ok(commit_ts)) => Outcome::Committed(*commit_ts),
            Some(Err(ClientError::OutcomeUnknown { key, .. })) => {
                unsettled.key = Some(key.clone());
                return self.unsettled.push(index);
            }
            Some(Err(_)) => Outcome::Failed,
            None => {
                unsettled.key = job.written_key();
                return self.unsettled.push(index);
            }
        };
        drop(history);
        self.decide(index, outcome);
    }

    async fn run_once(
        &self,
        job: &Job,
        polls: Option<u32>,
    ) -> Option<Result<Timestamp, ClientError>> {
        let prepared = async {
            let mut txn = self.client.begin(job.options).await?;
            self.attempt(&mut txn, job).await.map(|()| txn)
        };
        match prepared.await {
            Ok(txn) => within_steps(polls, Box::pin(txn.commit())).await,
            Err(error) => Some(Err(error)),
        }
    }

    async fn run_retried(&self, job: &Job) -> Result<Timestamp, ClientError> {
        let work = async |txn: &mut Transaction| self.attempt(txn, job).await;
        let (ended, stats) = self.client.run_with_stats(job.options, work).await;
        if stats.attempts > 1 {
            self.count("runs repeated");
        }
        ended.map(|()| stats.commit_ts.expect("a run that succeeds has committed"))
    }

    /// Runs the steps of a program in a transaction, and records them.
    async fn attempt(&self, txn: &mut Transaction, job: &Job) -> Result<(), ClientError> {
        let mut attempt = Attempt::new(self.history.lock().fresh_id(), job.began, txn.start_ts());
        attempt.is_pessimistic = job.options.pessimistic;
        let previous = job.latest.lock().take();
        if let Some(previous) = previous {
            // `run` promises that it has failed. If it has not, later reads find its writes.
            self.decide(previous, Outcome::Failed);
            // `run` may have made this attempt pessimistic, and may have locked anything for it.
            (attempt.is_pessimistic, attempt.has_unrecorded_locks) = (true, true);
        }
        attempt.is_serializable = job.options.isolation == Isolation::Serializable;
        let mut interpreter = Interpreter { txn, attempt };
        let mut ended = Ok(());
        for step in &job.steps {
            ended = Box::pin(interpreter.step(step)).await;
            if ended.is_err() {
                break;
            }
        }
        let (mut attempt, mut history) = (interpreter.attempt, self.history.lock());
        let index = history.attempts.len();
        history.newest = history.newest.max(attempt.start_ts);
        if ended.is_ok() {
            attempt.outcome = Outcome::Unknown;
            let hold = self.client.snapshot(attempt.start_ts);
            history.unsettled.insert(index, Unsettled { key: None, hold });
        }
        history.end_attempt(attempt);
        *job.latest.lock() = Some(index);
        ended
    }

    fn record_read(&self, began: Moment, at: Timestamp, range: KeyRange, found: Found) -> String {
        let mut history = self.history.lock();
        let ops = vec![Op::Read { range, found, is_protected: false }];
        let new = Attempt::new(history.fresh_id(), began, at);
        let attempt = Attempt { ops, outcome: Outcome::Read, ..new };
        let line = attempt.to_string();
        history.end_attempt(attempt);
        line
    }

    /// Reads the items behind this session's own cursor.
    async fn poll(&mut self) -> Result<String, ClientError> {
        let (began, now) = self.now().await?;
        let step = tail(self.cursor.as_ref(), self.rng.random_range(1..=8));
        let (range, found) = scan(self.client.snapshot(now).range(&step.range), &step).await?;
        self.cursor = last_key(&found).or(self.cursor.take());
        self.count("queue polls");
        Ok(self.record_read(began, now, range, found))
    }

    /// The timestamp of an earlier commit or the one before it, and a moment before that commit.
    fn past_commit(&mut self) -> Option<(Moment, Timestamp)> {
        let history = self.history.lock();
        let reach = if self.rng.random_bool(0.8) { RECENT } else { LONG_AGO };
        let mut earlier = history.attempts.iter().rev().skip(self.rng.random_range(0..reach));
        let (began, at) = earlier.find_map(|it| Some((it.began, it.commit_ts()?)))?;
        let at = if self.rng.random_bool(0.5) { at } else { at.previous() };
        (at <= history.newest).then_some((began, at))
    }

    /// Reads a range of a snapshot in one of all ways.
    async fn look(&mut self) -> Result<String, ClientError> {
        let (began, at) = match self.past_commit().filter(|_| self.rng.random_bool(0.4)) {
            Some(past) => past,
            None => self.now().await?,
        };
        let snapshot = match self.rng.random_range(0..5) {
            0 => self.client.snapshot(at).on_followers(),
            1 => self.client.snapshot(at).stale(),
            _ => self.client.snapshot(at),
        };
        let step = Generator::new(&mut self.rng).scan();
        let (range, has_function) = (step.range.clone(), self.history.lock().has_function);
        let (way, (range, found)) = match self.rng.random_range(0..5) {
            0 => ("counts", (range.clone(), Found::Count(snapshot.count(range).await?))),
            1 if has_function => {
                let results = snapshot.call(FUNCTION, range.clone(), "").to_vec().await?;
                ("function calls", (range, Found::Rows(results.iter().map(decode_row).collect())))
            }
            2 => ("gets", row(range.start(), snapshot.get(range.start()).await?)),
            _ => ("scans", scan(snapshot.range(range), &step).await?),
        };
        self.count(format!("snapshot {way}"));
        Ok(self.record_read(began, at, range, found))
    }
}
