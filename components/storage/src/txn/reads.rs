//! The requests of transactions that read, and what every read at a timestamp does around its view.
//!
//! | it is asked | before the view | the view |
//! |---|---|---|
//! | of the leader | `max_ts` is raised, and memory locks are awaited | under the lease, and confirmed since the timestamp was issued |
//! | with `replica_read` | the leader is asked to do that (tikv#8669) | as far as the leader's log is then |
//! | with `stale_read`, of a follower | nothing: its timestamp must be closed | the replica's own |
//!
//! Afterwards its timestamp is compared with the safe point.

pub mod export;
pub mod get;
pub mod mvcc_info;
pub mod read_index;
pub mod scan;
pub mod scan_lock;

use bytes::Bytes;
use esker_model::{PeerId, RegionId, Timestamp};
use esker_raftstore::RequestError;
use esker_rpc::proto::kvrpcpb::write_conflict::Reason;
use esker_rpc::proto::kvrpcpb::{Context, IsolationLevel, KeyError, KeyRange};

use super::key_error::{Loser, locked, too_old};
use super::lock_table::Span;
use super::reader::Version;
use super::record::Lock;
use crate::target::Target;
use crate::{Storage, StorageError};

/// How one request reads.
#[derive(Clone)]
struct ReadContext {
    ts: Timestamp,
    level: IsolationLevel,
    /// Transactions whose locks its client has found to be no obstacle, and those that it has found
    /// committed at its timestamp or before. Both are in order.
    resolved: Vec<KnownTxn>,
    committed: Vec<KnownTxn>,
    returns_commit_ts: bool,
    mode: ReadMode,
}

/// A start timestamp, and the primary key if the client has named it. Only Esker's own does.
type KnownTxn = (u64, Option<Bytes>);

/// The replica that serves the read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReadMode {
    Leader,
    /// Any, after the leader was asked.
    Replica,
    /// This one, at a closed timestamp.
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
    fn check_lock(&self, key: &Bytes, lock: &Lock) -> Result<LockCheck, StorageError> {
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
        // A primary that is locked is not committed, so the newest version is the one before. That is not so for an
        // async commit (tikv#8589), and a follower may not have applied the commit yet (tidb#43583).
        let is_open_primary = self.ts == Timestamp::MAX
            && lock.primary == key
            && !lock.is_async
            && self.mode == ReadMode::Leader;
        if lock.start_ts.max(lock.min_commit_ts) > self.ts || is_open_primary {
            return Ok(LockCheck::Passed);
        }
        match self.mode {
            _ if is_among(&self.committed) => Ok(LockCheck::Committed),
            // The lock may be long gone at the leader.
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

    /// Why a version at [`first_seen`](Self::first_seen) or before it keeps the key from being read, if it does.
    fn check_newer_version(&self, key: &Bytes, version: Version) -> Option<KeyError> {
        (version.ts > self.ts && !version.write.is_rollback())
            .then(|| self.conflict(key, version.span()))
    }

    fn conflict(&self, key: &Bytes, other: (Timestamp, Timestamp)) -> KeyError {
        Loser { start_ts: self.ts, primary: &Bytes::new() }.conflict(key, other, Reason::RcCheckTs)
    }

    /// What a pair says of the commit of its value.
    fn reported_commit_ts(&self, commit_ts: Timestamp) -> u64 {
        if self.returns_commit_ts { commit_ts.0 } else { 0 }
    }
}

impl Storage {
    /// Does what must come before the view of a read at `version`. Afterwards `target` leads to that view.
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
        // A lock does not say when its transaction committed.
        if returns_commit_ts {
            committed.clear();
        }
        let (region, ts) = (target.region, Timestamp(version));
        let mut reading = ReadContext {
            ts,
            level,
            resolved,
            committed,
            returns_commit_ts,
            mode: ReadMode::Leader,
        };
        self.txn().set_used();
        // A leader serves it like any other, so that it does not fail for ever (tikv#14122).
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
        // Any other read must see commits above its timestamp, too.
        if ts != Timestamp::MAX && level == IsolationLevel::Si {
            target.start = Some(self.txn().clock.read_starts.of(ts, self.store().read_start()));
        }
        match reading.mode {
            _ if level == IsolationLevel::Rc => {}
            ReadMode::Replica => Box::pin(self.announce_read(*target, ts, span)).await?,
            _ => self.txn().lock_table.before_read(ts, span).await.map_err(StorageError::Key)?,
        }
        Ok(reading)
    }

    /// Checks that the view of a read, which is done, lacked no version at its timestamp.
    async fn end_read(&self, region: RegionId, ts: Timestamp) -> Result<(), StorageError> {
        match self.safe_point(region).await? {
            safe_point if ts < safe_point => Err(too_old(ts, safe_point).into()),
            _ => Ok(()),
        }
    }
}

impl Span<'_> {
    /// As the protocol has it, in the keys of clients. A bound that is no such key becomes none.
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
