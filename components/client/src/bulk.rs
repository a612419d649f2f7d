//! Bulk export and ingest, and the cluster's part in backup and restore. All of it needs the admin role.
//!
//! | module | what it does |
//! |---|---|
//! | `export` | committed versions of transactional keys, at or between timestamps |
//! | `raw` | raw pairs, from one view of each region or one cut of the cluster |
//! | `ingest` | many writes at once, through Raft |
//! | `regions` | the parts of a range, and splits before a load |
//! | `state` | placement's records: metadata, deleted ranges, the last backup, unfinished restores |
//!
//! Transactional keys are given as clients write them, with the prefix of their keyspace. Raw keys
//! are *stored* keys: those of a keyspace are in memcomparable form. [`keyspace_range`] gives
//! either range.
//!
//! ```no_run
//! use std::time::Duration;
//!
//! use esker_client::bulk::{BulkClient, BulkError, KeyModes, Space, Versions};
//! use esker_model::KeyRange;
//!
//! # async fn example(from: BulkClient, to: BulkClient) -> Result<(), BulkError> {
//! // Copies a snapshot of one cluster's transactional keys into another.
//! let at = from.txn().timestamp().await?;
//! from.placement().set_gc_barrier("copy", at, Duration::from_secs(3_600)).await?;
//! let mut export = from.export_txn(KeyRange::all(), Versions::At(at));
//! while let Some(entries) = export.next().await? {
//!     to.ingest(Space::Txn, entries, KeyModes::Check).await?;
//! }
//! from.placement().delete_gc_barrier("copy").await?;
//! # Ok(())
//! # }
//! ```

mod export;
mod ingest;
mod raw;
mod regions;
mod state;

use std::time::Duration;

use bytes::Bytes;
use esker_common::backoff::Backoff;
use esker_model::limits::KEYS_TOP;
use esker_model::{Feature, FeatureGate, KeyRange, Timestamp, memcomparable};
use esker_rpc::convert::end_key;
use esker_rpc::feed::Keys;
use esker_rpc::proto::bulkpb::{self, TxnId};
use esker_rpc::proto::esker::KeyBounds;
use esker_rpc::proto::kvrpcpb::{LockInfo, Requester};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use crate::error::{ClientError, waited_since};
use crate::{KvClient, PlacementClient, TxnClient};

pub use export::{TxnExport, Versions};
pub use ingest::KeyModes;
pub use raw::{RawCut, RawView};
pub use regions::MergeHold;
pub use state::{BackupStatus, Bypass, LastBackup, Metadata, UnfinishedRestore};

/// The size of a chunk of an export, unless [`BulkClient::with_chunk_bytes`] sets another.
const DEFAULT_CHUNK_BYTES: u32 = 1 << 20;

/// How long to wait for the cluster version, which advances shortly after the last node is
/// upgraded.
const FEATURE_TIMEOUT: Duration = Duration::from_secs(3);
const FEATURE_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How often pins and merge holds are renewed. A pin lasts 30 s, and a merge hold a minute.
const RENEW_INTERVAL: Duration = Duration::from_secs(5);

/// The backoff while a live transaction holds a lock.
const MIN_LOCK_BACKOFF: Duration = Duration::from_millis(1);
const MAX_LOCK_BACKOFF: Duration = Duration::from_millis(100);

/// Why a bulk operation failed.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BulkError {
    /// A request failed, as that of any client may.
    #[error(transparent)]
    Client(#[from] ClientError),

    /// Garbage collection has passed a timestamp that was to be read.
    #[error(
        "timestamp {} is too old: versions up to the GC safe point {} may be gone",
        at.0, safe_point.0
    )]
    TooOld {
        /// The earliest timestamp of the request.
        at: Timestamp,
        /// The safe point.
        safe_point: Timestamp,
    },

    /// A store has lost a view of raw keys. Pairs already read from it are not consistent with any
    /// other view.
    #[error("a view of the raw keys was lost: {reason}")]
    ViewLost {
        /// What happened to the store.
        reason: String,
    },

    /// The cluster version does not allow the operation yet.
    #[error("{reason}")]
    Unsupported {
        /// The cluster version, and what to do.
        reason: String,
    },

    /// The operation is impossible with these arguments.
    #[error("{reason}")]
    Declined {
        /// Why, for the user.
        reason: String,
    },
}

/// A version of a transactional key, or a raw pair.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Entry {
    /// The key.
    pub key: Bytes,
    /// `None` for a deletion.
    pub value: Option<Bytes>,
    /// When an exported version was committed. Zero for a raw pair. An ingest ignores it.
    pub commit_ts: Timestamp,
    /// When a raw pair expires, in seconds since 1970.
    pub expires_at_s: Option<u64>,
    /// When a transactional value expires, in milliseconds of placement's time.
    pub expires_at_ms: Option<u64>,
}

impl Entry {
    /// A key with a value.
    pub fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Entry {
        Entry { value: Some(value.into()), ..Entry::delete(key) }
    }

    /// The deletion of a key.
    pub fn delete(key: impl Into<Bytes>) -> Entry {
        Entry {
            key: key.into(),
            value: None,
            commit_ts: Timestamp::ZERO,
            expires_at_s: None,
            expires_at_ms: None,
        }
    }

    /// Sets the commit timestamp.
    #[must_use]
    pub fn with_commit_ts(self, commit_ts: Timestamp) -> Entry {
        Entry { commit_ts, ..self }
    }

    /// Sets the expiry.
    #[must_use]
    pub fn with_expiry(self, expires_at_s: Option<u64>) -> Entry {
        Entry { expires_at_s, ..self }
    }

    fn from_wire(entry: bulkpb::Entry) -> Entry {
        Entry {
            key: entry.key,
            value: (!entry.is_deleted).then_some(entry.value),
            commit_ts: Timestamp(entry.commit_ts),
            expires_at_s: Some(entry.expires_at_s).filter(|at_s| *at_s != 0),
            expires_at_ms: Some(entry.expires_at_ms).filter(|at_ms| *at_ms != 0),
        }
    }

    fn into_wire(self) -> bulkpb::Entry {
        bulkpb::Entry {
            key: self.key,
            is_deleted: self.value.is_none(),
            value: self.value.unwrap_or_default(),
            commit_ts: 0,
            // On the wire zero means never.
            expires_at_s: self.expires_at_s.map_or(0, |at_s| at_s.max(1)),
            expires_at_ms: self.expires_at_ms.map_or(0, |at_ms| at_ms.max(1)),
        }
    }
}

/// A column family of raw keys. Most clients use only the default one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Family {
    /// `default`.
    Default,
    /// `lock`.
    Lock,
    /// `write`.
    Write,
}

impl Family {
    /// All families, in the order in which a [`RawView`] returns them.
    pub const ALL: [Family; 3] = [Family::Default, Family::Lock, Family::Write];

    /// The family's name in the protocol.
    pub const fn name(self) -> &'static str {
        match self {
            Family::Default => "default",
            Family::Lock => "lock",
            Family::Write => "write",
        }
    }

    fn to_wire(self) -> i32 {
        let family = match self {
            Family::Default => bulkpb::Family::Default,
            Family::Lock => bulkpb::Family::Lock,
            Family::Write => bulkpb::Family::Write,
        };
        family.into()
    }
}

/// One ordered map of keys. The same key may be in several.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Space {
    /// The keys of transactions.
    Txn,
    /// The raw keys of one column family.
    Raw(Family),
}

impl Space {
    /// All spaces, which together hold all data of a cluster.
    pub const ALL: [Space; 4] = [
        Space::Txn,
        Space::Raw(Family::Default),
        Space::Raw(Family::Lock),
        Space::Raw(Family::Write),
    ];

    /// The kind of its keys.
    pub fn keys(self) -> Keys {
        if self == Space::Txn { Keys::Transactional } else { Keys::Raw }
    }

    /// A bound in its stored form, which can be compared with region boundaries.
    fn stored(self, bound: &Bytes) -> Bytes {
        if self == Space::Txn && !bound.is_empty() {
            memcomparable::encode(bound)
        } else {
            bound.clone()
        }
    }

    fn stored_range(self, range: &KeyRange) -> KeyRange {
        KeyRange::new(self.stored(range.start()), range.end().map(|end| self.stored(end)))
            .expect("encoding keeps the order of keys")
    }
}

/// The keys of the keyspace with this id, which has up to 24 bits.
pub fn keyspace_range(id: u32, space: Space) -> KeyRange {
    let mode = if space == Space::Txn { b'x' } else { b'r' };
    let first = (u32::from(mode) << 24) | (id & 0x00ff_ffff);
    let [start, end] = [first, first + 1].map(|prefix| match space {
        Space::Txn => Bytes::copy_from_slice(&prefix.to_be_bytes()),
        Space::Raw(_) => memcomparable::encode(&prefix.to_be_bytes()),
    });
    KeyRange::new(start, Some(end)).expect("the next prefix is above this one")
}

/// A client for bulk operations. Cheap to clone: clones share the cache and the connections.
///
/// Each request has the deadline of the [`KvClient`] below it, and follows splits, merges and new leaders.
#[derive(Clone)]
pub struct BulkClient {
    txn: TxnClient,
    chunk_bytes: u32,
    /// The keyspace that ingests write to.
    keyspace: Option<u32>,
}

impl BulkClient {
    /// A client that reaches the cluster as `txn` does. It reads the keys of every owner, outside the fences of
    /// restores, and writes plain keys.
    pub fn new(txn: TxnClient) -> Self {
        let txn = txn.on_behalf_of(Requester::Maintenance);
        BulkClient { txn, chunk_bytes: DEFAULT_CHUNK_BYTES, keyspace: None }
    }

    /// Sets the approximate size of an export's chunks: 1 MiB by default, and at most 4 MiB. A
    /// chunk always has at least one whole entry.
    #[must_use]
    pub fn with_chunk_bytes(self, chunk_bytes: u32) -> Self {
        BulkClient { chunk_bytes, ..self }
    }

    /// Makes this a client for a restore, which reads all keys and writes only inside the restore's
    /// fence.
    #[must_use]
    pub fn for_restore(self) -> Self {
        BulkClient { txn: self.txn.on_behalf_of(Requester::Restore), ..self }
    }

    /// Makes this client ingest into the keyspace with this id, and into no other keys.
    #[must_use]
    pub fn in_keyspace(self, id: u32) -> Self {
        BulkClient { keyspace: Some(id), ..self }
    }

    /// The client for transactions and timestamps.
    pub fn txn(&self) -> &TxnClient {
        &self.txn
    }

    /// The client of placement.
    pub fn placement(&self) -> &PlacementClient {
        self.kv().placement()
    }

    fn kv(&self) -> &KvClient {
        self.txn.kv()
    }

    /// The first key of a range that has a value now; `None` if the range is empty.
    pub async fn first_key(
        &self,
        space: Space,
        range: KeyRange,
    ) -> Result<Option<Bytes>, BulkError> {
        let client = self.clone().with_chunk_bytes(1);
        let Space::Raw(family) = space else {
            let snapshot = self.txn.snapshot(self.txn.timestamp().await?);
            let mut export = client.export_txn(range, Versions::At(snapshot.timestamp()));
            while let Some(entries) = export.next().await? {
                if let Some(first) = entries.into_iter().next() {
                    return Ok(Some(first.key));
                }
            }
            return Ok(None);
        };
        client.first_raw_key(family, range).await
    }

    /// Waits briefly for the cluster version to allow a feature.
    async fn await_feature(&self, feature: Feature) -> Result<(), BulkError> {
        let until = Instant::now() + FEATURE_TIMEOUT;
        loop {
            let version = self.placement().calls().cluster_version().await?.version;
            match FeatureGate::new(version).require(feature) {
                Ok(()) => return Ok(()),
                Err(_) if Instant::now() < until => sleep(FEATURE_POLL_INTERVAL).await,
                Err(refusal) => return Err(BulkError::Unsupported { reason: refusal.to_string() }),
            }
        }
    }
}

fn bounds(range: &KeyRange) -> KeyBounds {
    KeyBounds { start_key: range.start().clone(), end_key: end_key(range) }
}

/// The end of a region, or `None` if no key can lie beyond it.
fn inner_bound(end: &Bytes) -> Option<&Bytes> {
    Some(end).filter(|end| !end.is_empty() && end[..] < KEYS_TOP[..])
}

/// Tracks how long locks have blocked an operation.
struct LockWait {
    since: Instant,
    backoff: Backoff,
}

impl LockWait {
    fn new() -> Self {
        LockWait {
            since: Instant::now(),
            backoff: Backoff::new(MIN_LOCK_BACKOFF, MAX_LOCK_BACKOFF),
        }
    }

    /// Resolves locks for a reader at a timestamp, or for a writer, and pauses.
    /// Returns the transactions whose locks the reader may pass.
    async fn resolve(
        &mut self,
        client: &TxnClient,
        locks: Vec<LockInfo>,
        reader: Option<Timestamp>,
    ) -> Result<Vec<TxnId>, ClientError> {
        if let Some(lock) = locks.first().filter(|_| self.since.elapsed() >= client.kv().deadline) {
            return Err(ClientError::LockWaitTimeout {
                key: lock.key.clone(),
                other: Timestamp(lock.lock_version),
                waited: waited_since(self.since),
            });
        }
        let passed = client.resolve_for_bulk(locks, reader).await?;
        // Pause even if all these transactions have ended: an in-memory lock stays until its write
        // completes.
        sleep(self.backoff.step()).await;
        Ok(passed)
    }
}

/// Renews a pin or a hold in the background, until this value is dropped.
struct Renewal {
    _dropped: oneshot::Sender<()>,
}

impl Renewal {
    /// Calls `send` with false at every interval, and with true after the drop.
    fn spawn<F>(send: impl Fn(bool) -> F + Send + 'static) -> Renewal
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let (_dropped, mut ended) = oneshot::channel();
        tokio::spawn(async move {
            loop {
                let is_dropped = timeout(RENEW_INTERVAL, &mut ended).await.is_ok();
                let sent = send(is_dropped);
                sent.await;
                if is_dropped {
                    return;
                }
            }
        });
        Renewal { _dropped }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_keyspace_has_plain_transactional_bounds_and_encoded_raw_ones() {
        let txn = keyspace_range(0x0102, Space::Txn);
        assert_eq!(
            (&txn.start()[..], &txn.end().unwrap()[..]),
            (&b"x\0\x01\x02"[..], &b"x\0\x01\x03"[..])
        );
        let raw = keyspace_range(0x0102, Space::Raw(Family::Lock));
        assert!(raw.contains(&memcomparable::encode(b"r\0\x01\x02\xff\xff\xff\xff\xff")));
        assert!(!raw.contains(&memcomparable::encode(b"r\0\x01\x03")));
    }
}
