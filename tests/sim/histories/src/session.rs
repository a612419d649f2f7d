//! One client, which runs transactions in every supported mode and records its observations.
//!
//! A transaction is optimistic or pessimistic, and commits in two phases, asynchronously, or in one
//! phase. Some commits are dropped midway, as if their coordinator had crashed. A snapshot is read
//! by gets, a batch get or a scan, at a new or an old timestamp, and from leaders, from followers
//! or as a stale read.

mod interpreter;
mod programs;

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use esker_client::txn::{Isolation, Snapshot, Transaction, TxnOptions};
use esker_client::{ClientError, TxnClient};
use esker_model::Timestamp;
use parking_lot::Mutex;
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

use crate::history::{History, Moment, Outcome, Record, Value, Values};
use crate::workload::Workload;

/// The TTL is short, so that the locks of a dropped coordinator expire soon, and those of a slow
/// one sometimes expire too.
const LOCK_TTL: Duration = Duration::from_millis(600);
const LOCK_WAIT: Duration = Duration::from_millis(800);
/// The share of actions that only read a snapshot.
const READS: f64 = 0.35;
/// The share of commits that are dropped. Each is dropped after at most `MAX_STEPS` steps.
const DROPPED: f64 = 0.12;
const MAX_STEPS: u32 = 6;
/// A read at an old timestamp usually goes back at most `RECENT` records, and sometimes up to
/// `LONG_AGO`.
const RECENT: usize = 12;
const LONG_AGO: usize = 400;
/// A scan limit above the size of any workload.
const ALL_PAIRS: u32 = 1 << 20;

/// How a snapshot is read.
#[derive(Clone, Copy, Debug)]
enum Way {
    Gets,
    Batch,
    Scan,
}

/// One client. Any number of them may share a history.
pub struct Session {
    client: TxnClient,
    history: Arc<Mutex<History>>,
    rng: ChaCha8Rng,
    /// The safe point of the session's next garbage collection.
    safe_point: Option<Timestamp>,
    /// The indexes of its attempts that it has yet to settle.
    unsettled: Vec<usize>,
    /// The last key of the queue that it has polled.
    cursor: Option<Bytes>,
}

impl Session {
    /// The seed determines all of the session's random choices.
    pub fn new(client: TxnClient, history: Arc<Mutex<History>>, seed: u64) -> Session {
        let rng = ChaCha8Rng::seed_from_u64(seed);
        Session { client, history, rng, safe_point: None, unsettled: Vec::new(), cursor: None }
    }

    /// Runs one transaction, or reads one snapshot. Returns a line for the log.
    pub async fn act(&mut self, workload: Workload) -> String {
        let (done, failure) = if self.rng.random_bool(READS) {
            (self.read_snapshot(workload).await, "reads failed")
        } else {
            (self.transact(workload).await, "transactions not begun")
        };
        done.unwrap_or_else(|error| {
            self.count(format!("{failure}: {}", kind(&error)));
            format!("{failure}: {error}")
        })
    }

    /// Collects garbage up to the time at which the previous call ended, so the pause between two
    /// calls sets the lag of the safe point. Returns a line for the log.
    pub async fn collect(&mut self) -> String {
        self.safe_point = self.safe_point.map(|point| self.history.lock().limit_safe_point(point));
        self.history.lock().record_safe_point(self.safe_point.unwrap_or_default());
        let line = match self.safe_point {
            None => "nothing to collect".to_owned(),
            Some(safe_point) => match self.client.gc(safe_point).await {
                Ok(_) => {
                    self.count("safe points set");
                    format!("the safe point is {safe_point}")
                }
                Err(error) => {
                    self.count(format!("safe points not set: {}", kind(&error)));
                    format!("no safe point at {safe_point}: {error}")
                }
            },
        };
        self.safe_point = self.client.timestamp().await.ok();
        line
    }

    /// Resolves all locks, and reads every key that any session tried to write. Call it after all
    /// other sessions have finished.
    ///
    /// # Errors
    /// The first request that fails.
    pub async fn conclude(&mut self) -> Result<(), ClientError> {
        self.settle_all().await?;
        let (began, now) = self.now().await?;
        self.client.resolve_locks(now).await?;
        if !self.history.lock().attempts.is_empty() {
            self.read_all_keys().await?;
        }
        for workload in Workload::ALL {
            let mut keys: Vec<String> = {
                let history = self.history.lock();
                history.of(workload).flat_map(|record| record.writes.keys().cloned()).collect()
            };
            if keys.is_empty() {
                continue;
            }
            keys.extend(workload.keys());
            keys.sort();
            keys.dedup();
            for way in [Way::Batch, Way::Scan] {
                let record = self.record(workload, began, now);
                self.read(record, &self.client.snapshot(now), &keys, way).await?;
            }
        }
        Ok(())
    }

    fn count(&self, what: impl Into<String>) {
        self.history.lock().count(what);
    }

    fn record(&self, workload: Workload, began: Moment, start_ts: Timestamp) -> Record {
        Record::new(self.history.lock().fresh_id(), workload, began, start_ts)
    }

    /// A new timestamp, and a moment before it was asked for.
    async fn now(&self) -> Result<(Moment, Timestamp), ClientError> {
        let began = self.history.lock().now();
        let now = self.client.timestamp().await?;
        let mut history = self.history.lock();
        history.newest = history.newest.max(now);
        Ok((began, now))
    }

    /// An old timestamp, and a moment before it was requested. It is an earlier transaction's
    /// start, its commit, or the timestamp just before its commit.
    fn past(&mut self) -> Option<(Moment, Timestamp)> {
        let history = self.history.lock();
        let reach = if self.rng.random_bool(0.8) { RECENT } else { LONG_AGO };
        let back = self.rng.random_range(0..reach);
        let record = history.records.iter().rev().take(back + 1).next_back()?;
        let at = match (record.outcome, self.rng.random_range(0..3)) {
            (Outcome::Committed(commit_ts), 0) => commit_ts,
            (Outcome::Committed(commit_ts), 1) => commit_ts.previous(),
            _ => record.start_ts,
        };
        // A store may calculate a commit timestamp that placement has not issued yet. Reading there
        // is not allowed.
        (at <= history.newest).then_some((record.began, at))
    }

    /// Reads all keys of a workload.
    async fn read_snapshot(&mut self, workload: Workload) -> Result<String, ClientError> {
        let place = ["at leaders", "at followers", "stale"][self.rng.random_range(0..3)];
        let of_the_past = self.rng.random_bool(if place == "stale" { 0.8 } else { 0.25 });
        let (began, at) = match self.past().filter(|_| of_the_past) {
            Some(past) => past,
            None => self.now().await?,
        };
        let snapshot = match place {
            "at followers" => self.client.snapshot(at).on_followers(),
            "stale" => self.client.snapshot(at).stale(),
            _ => self.client.snapshot(at),
        };
        // The append workload is never scanned, because a scan would also return the lists of all
        // earlier generations.
        let ways = if workload == Workload::Append { 2 } else { 3 };
        let way = [Way::Gets, Way::Batch, Way::Scan][self.rng.random_range(0..ways)];
        let keys = workload.keys_after(self.history.lock().appends);
        let read = self.read(self.record(workload, began, at), &snapshot, &keys, way).await;
        if let Err(refused @ ClientError::TxnRefused { .. }) = &read
            && !self.has_expired(at).await?
        {
            let mut history = self.history.lock();
            if at >= history.safe_point {
                history.nonsense.push(format!("a read at {at} is not too old: {refused}"));
            }
        }
        let line = read?;
        self.count(format!("snapshots read {place}"));
        Ok(format!("{line} ({way:?} {place})"))
    }

    /// Whether automatic collection may have passed a timestamp.
    async fn has_expired(&self, at: Timestamp) -> Result<bool, ClientError> {
        let Some(life_time) = self.history.lock().gc_life_time else { return Ok(false) };
        let age_ms = self.client.timestamp().await?.physical().saturating_sub(at.physical());
        Ok(Duration::from_millis(age_ms) >= life_time)
    }

    async fn read(
        &self,
        record: Record,
        snapshot: &Snapshot,
        keys: &[String],
        way: Way,
    ) -> Result<String, ClientError> {
        let mut pairs = Vec::new();
        match way {
            Way::Gets => {
                for key in keys {
                    let found = snapshot.get(key.clone()).await?;
                    pairs.extend(found.map(|found| (key.clone().into(), found)));
                }
            }
            Way::Batch => pairs = snapshot.batch_get(keys.to_vec()).await?,
            Way::Scan => {
                let (start, end) = record.workload.range();
                pairs = snapshot.scan(start, end, ALL_PAIRS).await?;
                if !pairs.is_sorted() {
                    self.history.lock().nonsense.push(format!("a scan is out of order: {record}"));
                }
            }
        }
        let record = Record { reads: self.values(keys, pairs), outcome: Outcome::Read, ..record };
        let line = record.to_string();
        self.history.lock().end(record);
        Ok(line)
    }

    /// Decodes a response into the values of the requested keys. An unexpected pair is recorded as
    /// nonsense.
    fn values(&self, keys: &[String], pairs: Vec<(Bytes, Bytes)>) -> Values {
        let mut values: Values = keys.iter().map(|key| (key.clone(), None)).collect();
        for (key, bytes) in pairs {
            let key = String::from_utf8_lossy(&key);
            match (values.get_mut(&*key), Value::decode(&bytes)) {
                (Some(place @ None), Some(value)) => *place = Some(value),
                _ => self.history.lock().nonsense.push(format!("{key} = {bytes:?}, of {keys:?}")),
            }
        }
        values
    }

    /// Draws the options of a snapshot-isolated transaction, and names its commit protocol.
    fn options(&mut self) -> (&'static str, TxnOptions) {
        let (commit, async_commit, one_phase) = [
            ("two phases", false, false),
            ("async", true, false),
            ("one phase or two", false, true),
            ("one phase or async", true, true),
        ][self.rng.random_range(0..4)];
        let options = TxnOptions {
            isolation: Isolation::Snapshot,
            pessimistic: self.rng.random_bool(0.5),
            async_commit,
            one_phase,
            causal: self.rng.random_bool(0.25),
            lock_ttl: LOCK_TTL,
            lock_wait: LOCK_WAIT,
        };
        (commit, options)
    }

    async fn transact(&mut self, workload: Workload) -> Result<String, ClientError> {
        let (commit, options) = self.options();
        let pessimistic = options.pessimistic;
        let began = self.history.lock().now();
        let mut txn = self.client.begin(options).await?;
        let mut record = self.record(workload, began, txn.start_ts());
        record.is_pessimistic = pessimistic;
        let steps = self.rng.random_bool(DROPPED).then(|| self.rng.random_range(0..=MAX_STEPS));
        let ended = match self.work(&mut txn, &mut record).await {
            Ok(()) => within_steps(steps, txn.commit()).await,
            Err(error) => {
                // If the rollback fails, other transactions resolve the remaining locks.
                let _ = txn.rollback().await;
                Some(Err(error))
            }
        };
        let counted;
        (record.outcome, counted) = match &ended {
            Some(Ok(commit_ts)) => {
                self.count(format!("commits: {commit}"));
                self.count(if pessimistic {
                    "commits: pessimistic"
                } else {
                    "commits: optimistic"
                });
                (Outcome::Committed(*commit_ts), format!("committed: {}", workload.name()))
            }
            Some(Err(ClientError::OutcomeUnknown { .. })) => {
                (Outcome::Unknown, "unknown: no response".to_owned())
            }
            Some(Err(error)) => (Outcome::Failed, format!("failed: {}", kind(error))),
            None => (Outcome::Unknown, "unknown: dropped".to_owned()),
        };
        let line = match ended {
            Some(Err(error)) => format!("{record} ({commit}): {error}"),
            _ => format!("{record} ({commit})"),
        };
        self.count(format!("transactions {counted}"));
        self.history.lock().end(record);
        Ok(line)
    }

    /// Runs a transaction's reads, writes and locks, but does not commit it.
    async fn work(
        &mut self,
        txn: &mut Transaction,
        record: &mut Record,
    ) -> Result<(), ClientError> {
        let workload = record.workload;
        let keys = {
            let mut history = self.history.lock();
            history.newest = history.newest.max(record.start_ts);
            history.appends += u64::from(workload == Workload::Append);
            workload.keys_after(history.appends)
        };
        let intent = workload.intend(&keys, &mut self.rng);
        let mut pairs = Vec::new();
        if !record.is_pessimistic && self.rng.random_bool(0.7) {
            pairs = txn.batch_get(intent.reads.clone()).await?;
        } else {
            for key in &intent.reads {
                let found = if record.is_pessimistic {
                    txn.get_for_update(key.clone()).await?
                } else {
                    txn.get(key.clone()).await?
                };
                pairs.extend(found.map(|found| (key.clone().into(), found)));
            }
        }
        record.reads = self.values(&intent.reads, pairs);
        record.writes = workload.decide(record.id, &intent, &record.reads);
        for key in &intent.writes {
            match record.writes[key].as_ref().map(Value::encode) {
                Some(bytes) if workload == Workload::Insert => {
                    txn.insert(key.clone(), bytes).await?
                }
                Some(bytes) => txn.put(key.clone(), bytes).await?,
                None => txn.delete(key.clone()).await?,
            }
        }
        record.locks.extend(intent.locks.iter().cloned());
        txn.lock(intent.locks).await
    }
}

/// Drops a future that is not ready after `steps` polls. Counting polls instead of time drops it at
/// the same points of the protocol, however fast the cluster is.
async fn within_steps<F: Future>(mut steps: Option<u32>, future: F) -> Option<F::Output> {
    let mut future = pin!(future);
    poll_fn(|context| {
        if steps == Some(0) {
            return Poll::Ready(None);
        }
        steps = steps.map(|steps| steps - 1);
        future.as_mut().poll(context).map(Some)
    })
    .await
}

/// The name of an error's variant.
fn kind(error: &ClientError) -> String {
    format!("{error:?}").chars().take_while(char::is_ascii_alphanumeric).collect()
}
