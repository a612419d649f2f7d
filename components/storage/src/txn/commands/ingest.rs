//! `Ingest`: blind writes of many keys, committed in one phase at a timestamp above every read so far.
//!
//! | a key has | |
//! |---|---|
//! | a lock | the locks are returned, and no key is written |
//! | a version of this `start_ts` | it was written by an earlier attempt, and is left alone |
//! | a later record of another transaction | the new version goes above it: nothing was read, so nothing conflicts |
//!
//! The results are ordinary versions. Transactions conflict with them, and snapshots, incremental backups and
//! watchers see them as any other commit.

use bytes::Bytes;
use esker_model::{Feature, Timestamp};
use esker_rpc::proto::bulkpb::{IngestRequest, IngestResponse};

use crate::txn::key::Key;
use crate::txn::key_mode;
use crate::txn::reader::Outcome;
use crate::txn::record::{Lock, LockKind, MAX_SHORT_VALUE_BYTES};
use crate::txn::scheduler::{CommandContext, Needs};
use crate::{Storage, StorageError};

/// The maximum number of other transactions' locks in one response.
const MAX_REPORTED_LOCKS: usize = 256;

/// The time to live of the lock that a reader sees if the write takes long.
const LOCK_TTL_MS: u64 = 3_000;

struct Ingest {
    /// One for each key; `None` for a deletion.
    values: Vec<Option<Bytes>>,
    /// For each key, the time at which its value expires, in placement's milliseconds. Zero for never.
    expiries: Vec<u64>,
    start_ts: Timestamp,
    ignores_key_modes: bool,
}

pub(crate) async fn ingest(
    storage: &Storage,
    request: IngestRequest,
) -> Result<IngestResponse, StorageError> {
    let IngestRequest { context, entries, start_ts, ignores_key_modes } = request;
    let target = storage.target(context.as_ref())?;
    let start_ts = storage.checked(target.region, start_ts).await?;
    if !entries.is_sorted_by(|one, next| one.key < next.key) {
        return Err(StorageError::Refused("an ingest needs its keys in order, each once".into()));
    }
    let keys = entries.iter().map(|entry| Key::new(&target, &entry.key));
    let keys = keys.collect::<Result<Vec<_>, _>>()?;
    let expiries: Vec<u64> = entries.iter().map(|entry| entry.expires_at_ms).collect();
    if expiries.iter().any(|at_ms| *at_ms != 0) {
        storage.require(Feature::RowExpiry)?;
    }
    let values: Vec<_> =
        entries.into_iter().map(|entry| (!entry.is_deleted).then_some(entry.value)).collect();
    let needs = Needs {
        bytes: values.iter().flatten().map(Bytes::len).sum(),
        safe_point: true,
        max_ts: true,
        space: values.iter().any(Option::is_some),
        ..Needs::default()
    };
    let ingest = Ingest { values, expiries, start_ts, ignores_key_modes };
    let (response, commit_ts) =
        storage.execute(target, keys, needs, move |cx| ingest.decide(cx)).await?;
    storage.commit_wait(target.region, commit_ts).await?;
    Ok(response)
}

impl Ingest {
    /// Returns the response, and the latest timestamp at which a key is committed.
    fn decide(self, cx: CommandContext<'_>) -> Result<(IngestResponse, Timestamp), StorageError> {
        let (start_ts, mut response) = (self.start_ts, IngestResponse::default());
        // Garbage collection may have removed the versions of an earlier attempt.
        if start_ts <= cx.safe_point {
            response.safe_point = cx.safe_point.0;
            return Ok((response, Timestamp::ZERO));
        }
        let (mut writes, mut newest, mut committed) = (Vec::new(), start_ts, Timestamp::ZERO);
        for ((key, value), expiry) in cx.keys.iter().zip(self.values).zip(self.expiries) {
            if cx.recent.may_have(cx.reader, key, start_ts) {
                let last = cx.reader.versions(key, Timestamp::MAX).here()?;
                if let Some(last) = last.filter(|last| last.ts > start_ts) {
                    if let Outcome::Committed(commit_ts) = cx.reader.outcome(key, start_ts)? {
                        committed = committed.max(commit_ts);
                        continue;
                    }
                    newest = newest.max(last.ts);
                }
            }
            if let Some(lock) = cx.reader.lock_for_writer(key, start_ts)? {
                response.locks.push(Lock { secondaries: Vec::new(), ..lock }.info(&key.plain));
                if response.locks.len() == MAX_REPORTED_LOCKS {
                    break;
                }
                continue;
            }
            match &value {
                _ if self.ignores_key_modes || !cx.may_have_raw_values => {}
                Some(_) => key_mode::check_not_raw(cx.reader, key, cx.now_s)?,
                None => key_mode::check_delete(cx.reader, key, start_ts, cx.now_s)?,
            }
            let expires_at_ms = (expiry != 0 && value.is_some()).then_some(expiry);
            writes.push((key, value, expires_at_ms));
        }
        let Some((primary, ..)) = writes.first().filter(|_| response.locks.is_empty()) else {
            return Ok((response, committed));
        };
        let mut lock = Lock {
            min_commit_ts: newest.next(),
            ..Lock::new(LockKind::Put, primary.plain.clone(), start_ts, LOCK_TTL_MS)
        };
        let keys = writes.iter().map(|(key, ..)| Key::clone(key)).collect();
        let published = cx.shared.lock_table.publish(keys, lock.clone());
        let commit_ts = published.min_commit_ts();
        cx.changes.published.push(published);
        for (key, value, expires_at_ms) in writes {
            lock.value_ttl_ms =
                expires_at_ms.map(|at_ms| at_ms.saturating_sub(commit_ts.physical()));
            (lock.kind, lock.short_value) = match value {
                Some(value) if value.len() > MAX_SHORT_VALUE_BYTES => {
                    cx.changes.put_long_value(key, start_ts, value);
                    (LockKind::Put, None)
                }
                Some(value) => (LockKind::Put, Some(value)),
                None => (LockKind::Delete, None),
            };
            cx.changes.commit((cx.reader, cx.recent), key, &lock, commit_ts)?;
        }
        Ok((response, commit_ts.max(committed)))
    }
}
