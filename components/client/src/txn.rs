//! Transactions over any keys of a cluster, strictly serializable by default. The client is their coordinator.
//!
//! Reads are served from the snapshot at the transaction's start. Writes are buffered here until
//! the commit. Requests use the routes and retries of [`KvClient`].
//!
//! | module | what it does |
//! |---|---|
//! | `transaction` | what a transaction has read, written and locked |
//! | `view`, `read_set` | the snapshot that it reads, and the keys and ranges that it has read |
//! | `buffer`, `integer` | its writes and operands, and the scans that include them |
//! | `run`, `escalation` | the retries of a closure, and the locks that keep it from starving |
//! | `profile` | where a transaction's time goes |
//! | `autocommit` | writes of one key that are whole transactions |
//! | `snapshot` | reads at a timestamp |
//! | `functions` | counts, and calls of functions next to the data |
//! | `pessimistic` | locks that are taken before the commit, and the heartbeat that keeps them |
//! | `commit` | the three commit protocols, and the outcome of a failed commit |
//! | `validate` | the check that its reads still hold at its commit |
//! | `range_set` | sets of ranges, and requests to their regions |
//! | `second_phase` | the commit of secondaries, shared among transactions under load |
//! | `resolve` | the resolution of other transactions' locks |
//! | `background` | cleanup after the caller has its result, or has gone |
//! | `inspect`, `gc` | inspection of locks and versions, and garbage collection |
//!
//! It guarantees that
//!
//! - a transaction takes effect as a whole or not at all, wherever its coordinator stops;
//! - a commit that fails with any error but [`ClientError::OutcomeUnknown`] has not happened and
//!   never will;
//! - the writes of a program's transaction that failed are never run again. They may depend on reads
//!   that are out of date, and only the caller can repeat those (tidb#10075);
//! - a future that is dropped leaves its locks to a task that finishes or releases them.

mod autocommit;
mod background;
mod buffer;
mod clients;
mod commit;
mod escalation;
mod faults;
mod foreign;
mod functions;
mod gc;
mod inspect;
mod integer;
mod keyspace;
mod pessimistic;
pub(crate) mod profile;
mod range_set;
mod read_set;
mod regions;
mod resolve;
mod run;
mod second_phase;
mod snapshot;
mod transaction;
mod validate;
mod view;
mod watch;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use esker_model::{Feature, Timestamp};
use esker_rpc::proto::kvrpcpb::write_conflict::Reason;
use esker_rpc::proto::kvrpcpb::{KeyError, LockInfo, PrewriteRequest, Requester};
use tokio::time::Instant;

use crate::error::{ClientError, ErrorKind};
use crate::kv::{KvClient, RegionRequest};

pub use background::MAX_BACKGROUND;
pub(crate) use clients::TxnClients;
pub use commit::{MAX_ASYNC_KEY_BYTES, MAX_ASYNC_KEYS};
#[doc(hidden)]
pub use foreign::ForeignReader;
pub use functions::{FunctionFailure, Results};
pub use gc::Collected;
pub use inspect::{Change, History, Lock, Version};
pub use pessimistic::MAX_LOCK_LIFE;
pub use profile::{DEFAULT_SLOW_THRESHOLD, LockWait, MAX_LOCK_WAITS, TxnStats};
pub use read_set::{MAX_READ_SET_BYTES, MAX_READ_SET_ENTRIES};
pub use resolve::Resolved;
pub use run::DEFAULT_RUN_DEADLINE;
pub use snapshot::Snapshot;
pub use transaction::{Transaction, TxnSnapshot};

/// The size counted for each key on top of its bytes. It bounds the number of short keys in one
/// request.
const KEY_OVERHEAD: usize = 128;

/// Which changes by others fail a transaction's commit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Isolation {
    /// Changes of what it wrote or read, including new keys in a range that it scanned. Transactions
    /// take effect as if each ran alone, at one moment between its start and its end.
    #[default]
    Serializable,
    /// Only changes of what it wrote or locked. Two transactions may each read a key that the other
    /// writes, and both commit: that is *write skew*.
    Snapshot,
}

/// How a transaction locks and commits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TxnOptions {
    /// Whether the commit validates the transaction's reads. Serializable by default.
    pub isolation: Isolation,
    /// Whether a key is locked when it is written, and not only at the commit. Transactions that
    /// want the same key then wait for each other instead of failing. Off by default.
    pub pessimistic: bool,
    /// Whether a small transaction is committed as soon as all its keys are prewritten, which saves
    /// the caller the second phase. On by default.
    pub async_commit: bool,
    /// Whether a transaction that fits into one request commits by that request. On by default.
    pub one_phase: bool,
    /// Whether an async or one-phase commit skips the fresh timestamp, which saves a request to
    /// placement. The commit is still ordered after every commit that ended before the transaction
    /// *began*. But a snapshot taken while the transaction ran may contain it. It has no effect
    /// on a commit that has reads to validate. Off by default.
    pub causal: bool,
    /// How long locks outlive this client's last heartbeat. Other transactions wait this long for a
    /// client that has died. 3 s by default.
    pub lock_ttl: Duration,
    /// How long one call waits for the locks of others before it locks a key or commits. 10 s by
    /// default, and never beyond the client's deadline. Reads wait until that deadline.
    pub lock_wait: Duration,
}

impl Default for TxnOptions {
    fn default() -> Self {
        TxnOptions {
            isolation: Isolation::Serializable,
            pessimistic: false,
            async_commit: true,
            one_phase: true,
            causal: false,
            lock_ttl: Duration::from_secs(3),
            lock_wait: Duration::from_secs(10),
        }
    }
}

/// A client for transactions. Cheap to clone: clones share the cache and the connections.
///
/// ```no_run
/// # use esker_client::{ClientError, KvClient, TxnClient};
/// # async fn example(kv: KvClient) -> Result<(), ClientError> {
/// let client = TxnClient::new(kv);
/// loop {
///     let mut txn = client.begin_optimistic().await?;
///     if let Some(value) = txn.get("inbox/7").await? {
///         txn.delete("inbox/7").await?;
///         txn.put("archive/7", value).await?;
///     }
///     match txn.commit().await {
///         // Another transaction came in between. Everything is done again, the read too.
///         Err(error) if error.is_retryable() => continue,
///         ended => return ended.map(|_| ()),
///     }
/// }
/// # }
/// ```
///
/// A key is for transactions or for the raw requests of [`KvClient`], never for both.
#[derive(Clone)]
pub struct TxnClient {
    kv: KvClient,
    background: Arc<background::Background>,
    gathering: Arc<second_phase::Gathering>,
    /// The latest timestamp that placement has given to this client.
    latest: Arc<AtomicU64>,
    holds: Arc<gc::holds::Holds>,
    slow_threshold: Duration,
}

impl TxnClient {
    /// A client that reaches the stores as `kv` does, and has its [deadline](KvClient::with_deadline).
    pub fn new(kv: KvClient) -> Self {
        TxnClient {
            background: kv.placement().txn_clients().add(),
            kv,
            slow_threshold: DEFAULT_SLOW_THRESHOLD,
            gathering: Arc::default(),
            latest: Arc::default(),
            holds: Arc::default(),
        }
    }

    /// Makes this client act for a part of Esker that may use other owners' keys. Stores check that
    /// right.
    #[doc(hidden)]
    #[must_use]
    pub fn on_behalf_of(mut self, requester: Requester) -> Self {
        // Such a part works on the whole cluster, with keys as they are on the wire.
        (self.kv.requester, self.kv.keyspace) = (requester, None);
        // Gathered commits are sent by any client that shares them, so clients with different
        // rights must not share them.
        self.gathering = Arc::default();
        self
    }

    /// A clone with its own connections, so that its large responses do not delay this client's
    /// requests.
    #[must_use]
    pub fn with_own_connections(&self) -> Self {
        TxnClient { kv: self.kv.with_own_connections(), gathering: Arc::default(), ..self.clone() }
    }

    /// The client that carries the requests.
    pub fn kv(&self) -> &KvClient {
        &self.kv
    }

    /// A timestamp from placement. A snapshot at it contains every commit that has returned.
    pub async fn timestamp(&self) -> Result<Timestamp, ClientError> {
        let _timer = self.kv.time(profile::Phase::Timestamps);
        let now = self.kv.call_placement(self.kv.placement().tso(1)).await?;
        self.latest.fetch_max(now.0, Relaxed);
        Ok(now)
    }

    /// Ensures that placement's oracle has passed a timestamp before reading at it. A commit
    /// timestamp may be one that placement has not issued yet, and another transaction could still
    /// commit at it.
    async fn sync_with_oracle(&self, at: Timestamp) -> Result<(), ClientError> {
        // The snapshot may have been made outside of a runtime.
        self.holds.ensure_reported(self.kv.placement());
        if at.0 > self.latest.load(Relaxed) && at != Timestamp::MAX {
            Box::pin(self.timestamp()).await?;
        }
        Ok(())
    }

    /// Fails unless every node of the cluster supports a feature.
    async fn require(&self, feature: Feature) -> Result<(), ClientError> {
        let kv = &self.kv;
        if kv.placement().features().allows(feature) {
            return Ok(());
        }
        let refresh = async {
            // A new cluster gets its version with its first region, and is unavailable until then.
            match kv.locate::<PrewriteRequest>(&Bytes::new()).await {
                Err(error) if error.kind() == ErrorKind::Unavailable => Err(error),
                _ => kv.call_placement(kv.placement().refresh_features(Duration::ZERO)).await,
            }
        };
        Box::pin(kv.operation().run(refresh)).await?;
        let allowed = kv.placement().features().require(feature);
        allowed.map_err(|refusal| {
            ClientError::new(ErrorKind::IncompatibleVersion, refusal.to_string())
        })
    }

    /// Begins a transaction that finds its conflicts when it commits.
    pub async fn begin_optimistic(&self) -> Result<Transaction, ClientError> {
        self.begin(TxnOptions::default()).await
    }

    /// Begins a transaction that locks each key when it writes it.
    pub async fn begin_pessimistic(&self) -> Result<Transaction, ClientError> {
        self.begin(TxnOptions { pessimistic: true, ..TxnOptions::default() }).await
    }

    /// Begins a transaction.
    pub async fn begin(&self, options: TxnOptions) -> Result<Transaction, ClientError> {
        let (client, profile) = self.profiled(false);
        client.begin_attempt(&profile, options).await
    }

    /// A snapshot of all keys at a timestamp, which must lie between the GC safe point and now.
    pub fn snapshot(&self, at: Timestamp) -> Snapshot {
        Snapshot::new(self.clone(), at)
    }

    /// Waits for all background work: the second phase of commits that have returned, and the
    /// cleanup after failed or dropped calls. Call this before the process exits, or other clients
    /// must wait for the remaining locks to expire.
    ///
    /// That work gives up after [`DEFAULT_DEADLINE`](crate::kv::DEFAULT_DEADLINE) without progress,
    /// whatever the client's own deadline.
    pub async fn flush(&self) {
        self.background.idle().await;
    }

    /// Sends a request to each region that holds some of the keys. Returns each region's keys with
    /// its response.
    async fn for_keys<R: RegionRequest>(
        &self,
        keys: Vec<Bytes>,
        make: impl Fn(Vec<Bytes>) -> R,
    ) -> Result<Vec<(Vec<Bytes>, R::Response)>, ClientError> {
        let fan_out = self.kv.fan_out(keys, |key| key, key_size, make).await;
        match fan_out.error {
            Some(error) => Err(error),
            None => Ok(fan_out
                .completed
                .into_iter()
                .map(|(part, response)| (part.items, response))
                .collect()),
        }
    }

    /// Like [`for_keys`](Self::for_keys), for a request whose response holds at most an error.
    async fn send_for_keys<R: RegionRequest>(
        &self,
        keys: Vec<Bytes>,
        make: impl Fn(Vec<Bytes>) -> R,
        error: fn(R::Response) -> Option<KeyError>,
    ) -> Result<(), ClientError> {
        for (keys, response) in self.for_keys(keys, make).await? {
            if let Some(error) = error(response) {
                return Err(failure(R::CALL, &keys[0], error));
            }
        }
        Ok(())
    }
}

fn key_size(key: &Bytes) -> usize {
    key.len() + KEY_OVERHEAD
}

/// Converts a key error of the protocol. `key` is used if the error names no key.
fn failure(call: &'static str, key: &[u8], error: KeyError) -> ClientError {
    let rolled_back = |key: &[u8], reason: &str| ClientError::RolledBack {
        key: Bytes::copy_from_slice(key),
        reason: reason.to_owned(),
    };
    const EXPIRED: &str = "its locks had expired";
    match error {
        KeyError { conflict: Some(conflict), .. } => match conflict.reason() {
            Reason::SelfRolledBack => rolled_back(&conflict.key, EXPIRED),
            _ => {
                ClientError::Conflict { key: conflict.key, other: Timestamp(conflict.conflict_ts) }
            }
        },
        KeyError { already_exist: Some(found), .. } => {
            ClientError::AlreadyExists { key: found.key }
        }
        KeyError { deadlock: Some(deadlock), .. } => {
            ClientError::Deadlock { key: deadlock.lock_key, other: Timestamp(deadlock.lock_ts) }
        }
        KeyError { not_an_integer: Some(at), .. } => ClientError::NotAnInteger { key: at.key },
        KeyError { overflow: Some(at), .. } => ClientError::Overflow { key: at.key },
        KeyError { commit_ts_unavailable: Some(_), .. } => {
            rolled_back(key, "a reader has passed its versionstamps")
        }
        KeyError { txn_lock_not_found: Some(lost), .. } => rolled_back(&lost.key, EXPIRED),
        KeyError { retryable, .. } if !retryable.is_empty() => rolled_back(key, &retryable),
        KeyError { is_rolled_back: true, .. } => rolled_back(key, EXPIRED),
        KeyError { abort, .. } if is_rollback_of_release_0_2(&abort) => rolled_back(key, EXPIRED),
        error => {
            let reason = if error.abort.is_empty() { format!("{error:?}") } else { error.abort };
            ClientError::TxnRefused { call, key: Bytes::copy_from_slice(key), reason }
        }
    }
}

/// Whether a text is one of the two with which a store of release 0.2.0 reports a rollback. Such a
/// store serves during a rolling upgrade, and does not set `is_rolled_back`.
fn is_rollback_of_release_0_2(abort: &str) -> bool {
    let after_start_ts = abort.strip_prefix("transaction ").and_then(|rest| rest.split_once(' '));
    abort.starts_with("PessimisticLockNotFound")
        || after_start_ts.is_some_and(|(_, rest)| rest.starts_with("is rolled back"))
}

/// The locks among a response's errors. Any other error is a failure.
fn locks_of(
    call: &'static str,
    key: &[u8],
    errors: Vec<KeyError>,
) -> Result<Vec<LockInfo>, ClientError> {
    let lock = |mut error: KeyError| match error.locked.take() {
        Some(lock) => Ok(*lock),
        None => Err(failure(call, key, error)),
    };
    errors.into_iter().map(lock).collect()
}

/// A time in whole milliseconds, as the protocol counts it.
fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// The time to live of a lock that is written now. It counts from the transaction's start, and is
/// never zero, which would mean that there is no lock.
fn lock_ttl(options: &TxnOptions, began: Instant) -> u64 {
    millis(began.elapsed().saturating_add(options.lock_ttl)).max(1)
}
