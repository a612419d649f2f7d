//! The transactional requests that read, and the steps before and after the view of every read at a
//! timestamp.
//!
//! | the read is | before the view | the view |
//! |---|---|---|
//! | at the leader | `max_ts` is raised, and memory locks are awaited | under the lease, and confirmed since the timestamp was issued |
//! | a `replica_read` | the leader is asked to do that (tikv#8669) | includes the leader's log up to that moment |
//! | a `stale_read` at a follower | nothing: its timestamp must be closed | the replica's own |
//!
//! Afterwards its timestamp is compared with the safe point.

pub mod export;
pub mod get;
pub mod mvcc_info;
mod operands;
pub mod read_index;
pub mod scan;
pub mod scan_lock;
pub mod validate;

use bytes::Bytes;
use esker_model::{PeerId, RegionId, Timestamp};
use esker_mutants::bug;
use esker_raftstore::RequestError;
use esker_rpc::proto::kvrpcpb::write_conflict::Reason;
use esker_rpc::proto::kvrpcpb::{Context, IsolationLevel, KeyError, KeyRange};

use super::key_error::{Loser, locked, too_old};
use super::lock_table::Span;
use super::reader::Version;
use super::record::Lock;
use crate::target::Target;
use crate::{Storage, StorageError};

/// The parameters of one read request.
#[derive(Clone)]
struct ReadContext {
    ts: Timestamp,
    /// The timestamp by which values expire. It is `ts`, unless the read asks for the newest versions.
    now: Timestamp,
    level: IsolationLevel,
    /// The transactions whose locks the client has found harmless, and those that it has found
    /// committed at or before its timestamp. Both lists are sorted.
    resolved: Vec<KnownTxn>,
    committed: Vec<KnownTxn>,
    returns_commit_ts: bool,
    mode: ReadMode,
}

/// A start timestamp, and the primary key if the client has sent it. Only Esker's client does.
type KnownTxn = (u64, Option<Bytes>);

/// The replica that serves the read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReadMode {
    Leader,
    /// Any replica, after asking the leader.
    Replica,
    /// The local replica, at a closed timestamp.
    Closed(RegionId, PeerId),
}

/// What a lock means for a read.
enum LockCheck {
    /// Its transaction commits after the read, or not at all.
    Passed,
    /// Its transaction is committed, and the lock has the value.
    Committed,
    Blocks(Box<KeyError>),
}

impl ReadContext {
    /// What one transaction's lock on a key means for this read.
    fn check_holder(&self, key: &Bytes, lock: &Lock) -> Result<LockCheck, StorageError> {
        self.check_any_lock(key, lock, false)
    }

    /// Fails if a range lock blocks the read of this key. The read never takes such a lock for
    /// committed: it may be a late duplicate, above which others have written since.
    fn check_range_lock(&self, key: &Bytes, lock: &Lock) -> Result<(), StorageError> {
        match self.check_any_lock(key, lock, true)? {
            LockCheck::Blocks(error) if !bug!(ReadPastRangeLocks) => Err(StorageError::Key(error)),
            _ => Ok(()),
        }
    }

    fn check_any_lock(
        &self,
        key: &Bytes,
        lock: &Lock,
        is_range: bool,
    ) -> Result<LockCheck, StorageError> {
        let is_among = |known: &[KnownTxn]| {
            let first = known.partition_point(|(start_ts, _)| *start_ts < lock.start_ts.0);
            let mut same = known[first..].iter().take_while(|(ts, _)| *ts == lock.start_ts.0);
            same.any(|(_, primary)| primary.as_ref().is_none_or(|primary| *primary == lock.primary))
        };
        if !lock.changes_data() || self.level == IsolationLevel::Rc || is_among(&self.resolved) {
            return Ok(LockCheck::Passed);
        }
        if self.level == IsolationLevel::RcCheckTs {
            return Ok(LockCheck::Blocks(Box::new(
                self.conflict(key, (lock.start_ts, Timestamp::ZERO)),
            )));
        }
        // A locked primary is not committed, so the newest value is the previous version. That does
        // not hold for an async commit (tikv#8589), or on a follower, which may not have applied
        // the commit yet (tidb#43583).
        let is_open_primary = self.ts == Timestamp::MAX
            && lock.primary == key
            && !is_range
            && !lock.is_async
            && self.mode == ReadMode::Leader;
        if lock.start_ts.max(lock.min_commit_ts) > self.ts || is_open_primary {
            return Ok(LockCheck::Passed);
        }
        match self.mode {
            // A lock does not say when its value expires, because that depends on the commit timestamp.
            _ if is_among(&self.committed) && !is_range && lock.value_ttl_ms.is_none() => {
                Ok(LockCheck::Committed)
            }
            // Do not report the lock: the leader may have removed it long ago.
            ReadMode::Closed(region, peer) => Err(RequestError::DataIsNotReady {
                region,
                peer,
                safe_ts: lock.start_ts.previous(),
            }
            .into()),
            ReadMode::Leader | ReadMode::Replica => {
                Ok(LockCheck::Blocks(Box::new(locked(key, lock))))
            }
        }
    }

    /// The timestamp of the first version that the read must look at.
    fn first_seen(&self) -> Timestamp {
        if self.level == IsolationLevel::RcCheckTs { Timestamp::MAX } else { self.ts }
    }

    /// The conflict, if any, that a version at or before [`first_seen`](Self::first_seen) causes
    /// for this read.
    fn check_newer_version(&self, key: &Bytes, version: Version) -> Option<KeyError> {
        (version.ts > self.ts && !version.write.is_rollback())
            .then(|| self.conflict(key, version.span()))
    }

    fn conflict(&self, key: &Bytes, other: (Timestamp, Timestamp)) -> KeyError {
        Loser { start_ts: self.ts, primary: &Bytes::new() }.conflict(key, other, Reason::RcCheckTs)
    }

    /// The commit timestamp to report with a value, or 0 if the client did not ask for it.
    fn reported_commit_ts(&self, commit_ts: Timestamp) -> u64 {
        if self.returns_commit_ts { commit_ts.0 } else { 0 }
    }
}

impl Storage {
    /// Performs the steps that must precede the view of a read at `version`, and points `target` at
    /// that view.
    async fn begin_read(
        &self,
        target: &mut Target,
        (context, version, returns_commit_ts): (Option<&Context>, u64, bool),
        span: Span<'_>,
    ) -> Result<ReadContext, StorageError> {
        let level = context.map(Context::isolation_level).unwrap_or_default();
        let known = |asked: &Context| {
            let mut primaries = asked.lock_primaries.iter().cloned();
            let mut with_primaries = |starts: &[u64]| -> Vec<KnownTxn> {
                starts.iter().map(|start_ts| (*start_ts, primaries.next())).collect()
            };
            (with_primaries(&asked.resolved_locks), with_primaries(&asked.committed_locks))
        };
        let (mut resolved, mut committed) = context.map(known).unwrap_or_default();
        resolved.sort_unstable();
        committed.sort_unstable();
        // A lock has no commit timestamp, so such a read cannot take its value from a lock.
        if returns_commit_ts {
            committed.clear();
        }
        let (region, ts) = (target.region, Timestamp(version));
        let mut reading = ReadContext {
            ts,
            now: if ts == Timestamp::MAX { self.txn().clock.issued() } else { ts },
            level,
            resolved,
            committed,
            returns_commit_ts,
            mode: ReadMode::Leader,
        };
        self.txn().set_used();
        // A leader serves a stale read as an ordinary one, so that it does not fail forever
        // (tikv#14122).
        if context.is_some_and(|context| context.stale_read)
            && version != 0
            && let Some(peer) = self.route_stale_read(target, ts)?
        {
            reading.mode = ReadMode::Closed(region, peer);
            return Ok(reading);
        }
        if ts != Timestamp::MAX {
            self.checked(region, version).await?;
        }
        if target.context.replica_read {
            reading.mode = ReadMode::Replica;
        }
        // Only a snapshot read can use an earlier confirmation. Any other read must also see
        // commits above its timestamp.
        if ts != Timestamp::MAX && level == IsolationLevel::Si {
            target.start = Some(self.txn().clock.read_starts.of(ts, self.store().read_start()));
        }
        self.txn().reservations.yield_to_earlier(ts, span).await;
        match reading.mode {
            _ if level == IsolationLevel::Rc => {}
            ReadMode::Replica => Box::pin(self.announce_read(*target, ts, span)).await?,
            _ => self.txn().lock_table.before_read(ts, span).await.map_err(StorageError::Key)?,
        }
        Ok(reading)
    }

    /// Like `begin_read`, for a read of many keys. A read of the newest versions judges expiry by a
    /// fresh timestamp, because the store's latest one may be old. Dropping expired rows afterwards,
    /// as a get does, would shorten a page, which clients take for the end of the region.
    async fn begin_read_of_many(
        &self,
        target: &mut Target,
        asked: (Option<&Context>, u64, bool),
        span: Span<'_>,
    ) -> Result<ReadContext, StorageError> {
        let mut reading = self.begin_read(target, asked, span).await?;
        if reading.ts == Timestamp::MAX {
            reading.now = Box::pin(self.fresh_timestamp(target.region)).await?;
        }
        Ok(reading)
    }

    /// Checks, after a read, that garbage collection had removed no version that the read needed.
    pub(crate) async fn end_read(
        &self,
        region: RegionId,
        ts: Timestamp,
    ) -> Result<(), StorageError> {
        match self.safe_point(region).await? {
            safe_point if ts < safe_point => Err(too_old(ts, safe_point).into()),
            _ => Ok(()),
        }
    }
}

impl Span<'_> {
    /// Converts the span to the protocol's ranges of client keys. A bound that does not decode
    /// becomes unbounded.
    fn to_ranges(self) -> Vec<KeyRange> {
        let plain =
            |stored: &Bytes| esker_model::memcomparable::decode(stored).unwrap_or_default().into();
        match self {
            Span::Keys(keys) => {
                let next = |key: &Bytes| [key, &[0][..]].concat().into();
                keys.iter()
                    .map(|key| KeyRange { start_key: key.plain.clone(), end_key: next(&key.plain) })
                    .collect()
            }
            Span::Ranges(ranges) => ranges
                .iter()
                .map(|range| KeyRange {
                    start_key: plain(range.start()),
                    end_key: range.end().map(plain).unwrap_or_default(),
                })
                .collect(),
        }
    }
}
