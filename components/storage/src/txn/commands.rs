//! The transactional requests that write. Each file opens with a table of its request's cases.
//!
//! Each request may arrive twice, late, or after another client has resolved its transaction.

pub mod check_secondary_locks;
pub mod check_txn_status;
pub mod commit;
pub mod delete_range;
pub mod ingest;
pub mod pessimistic_lock;
pub mod pessimistic_rollback;
pub mod prewrite;
pub mod resolve_lock;
mod response_quota;
pub mod rollback;
pub mod txn_heart_beat;

use std::sync::Arc;

use bytes::Bytes;
use esker_model::Timestamp;
use esker_model::limits::MAX_COMMAND_BYTES;
use esker_raftstore::RequestError;
use esker_raftstore::config::RETRY_TIMEOUT;
use esker_rpc::proto::kvrpcpb::LockInfo;
use tokio::time::timeout;

use super::key::Key;
use super::operands::MAX_SHARED_LOCK_BYTES;
use super::reader::Reader;
use super::record::{Lock, MAX_SHORT_VALUE_BYTES};
use super::scheduler::{CommandContext, MAX_NONBLOCKING_KEYS, Needs};
use crate::target::{Target, check_key};
use crate::{Storage, StorageError};

/// The number of locks that a request for a whole region finds and resolves in one step.
const LOCKS_PER_STEP: usize = 200;

/// An upper bound on what the commit or rollback of an ordinary lock adds to a log entry.
fn ending_bytes(key: &Key) -> usize {
    /// A mutation's size apart from its key and a short value: framing, a timestamp and a record
    /// header.
    const MUTATION_BYTES: usize = 64;
    /// A rollback removes a lock, a long value and an older rollback, and writes a record.
    const MUTATIONS_PER_KEY: usize = 4;
    MUTATIONS_PER_KEY * (key.stored.len() + MUTATION_BYTES) + MAX_SHORT_VALUE_BYTES
}

/// Divides keys into parts whose commit or rollback fits into one log entry, whatever their ordinary
/// locks contain. So every transaction that could be prewritten can also be finished.
fn parts(mut keys: &[Key]) -> impl Iterator<Item = &[Key]> {
    std::iter::from_fn(move || {
        let mut bytes = 0;
        let fits = |key: &&Key| {
            bytes += ending_bytes(key);
            bytes <= MAX_COMMAND_BYTES
        };
        let part = keys.split_off(..keys.iter().take_while(fits).count())?;
        (!part.is_empty()).then_some(part)
    })
}

/// Runs `per_key` on the keys of a part, and returns for how many it did. It stops early if shared
/// locks, which are larger than ordinary ones, might make the log entry too large.
fn decide_part(
    cx: &mut CommandContext<'_>,
    per_key: &impl KeyAction,
) -> Result<usize, StorageError> {
    let (keys, mut bytes) = (cx.keys, 0);
    for (done, key) in keys.iter().enumerate() {
        let (edits, ordinary) = (cx.changes.edits.len(), ending_bytes(key));
        // The lock's key is counted twice: for the lock itself, and for a rollback.
        let shared = ordinary.max(MAX_SHARED_LOCK_BYTES + 2 * key.stored.len());
        if edits > 0 && bytes + shared > MAX_COMMAND_BYTES {
            return Ok(done);
        }
        per_key(cx, key)?;
        bytes += if cx.changes.edits.len() > edits { shared } else { ordinary };
    }
    Ok(keys.len())
}

/// Moves the primary to the front of sorted keys, so that no other key is changed if the primary
/// fails. Returns whether the primary is among the keys.
fn move_to_front(keys: &mut [Key], primary: &Bytes) -> bool {
    keys.binary_search_by(|key| key.plain.cmp(primary)).map(|at| keys.swap(0, at)).is_ok()
}

/// The action on each key of a request that can run in parts.
pub(super) trait KeyAction:
    Fn(&mut CommandContext<'_>, &Key) -> Result<(), StorageError> + Send + Sync + 'static
{
}

impl<F: Fn(&mut CommandContext<'_>, &Key) -> Result<(), StorageError> + Send + Sync + 'static>
    KeyAction for F
{
}

impl Storage {
    /// Resolves an async commit on behalf of a client that would get it wrong. To that client, it
    /// looks as if another client had been faster. The caller must hold no latch.
    async fn end_async_commit(&self, target: Target, lock: LockInfo) -> Result<(), StorageError> {
        match timeout(RETRY_TIMEOUT, self.shared.cluster.end_async_commit(lock)).await {
            Ok(Ok(())) => Ok(()),
            // The client retries, and the work done so far stays.
            Ok(Err(_)) | Err(_) => Err(RequestError::Undetermined(target.region).into()),
        }
    }

    /// The primary key that the transaction's prewritten locks on `keys` name, or `None` if there
    /// are no such locks.
    async fn primary_of(
        &self,
        target: Target,
        start_ts: Timestamp,
        keys: &[Key],
    ) -> Result<Option<Bytes>, StorageError> {
        let (view, keys) = (self.view(target).await?, keys.to_vec());
        let is_short = keys.len() <= MAX_NONBLOCKING_KEYS;
        let find = move || {
            keys.iter().try_for_each(|key| check_key(view.descriptor(), &key.stored))?;
            for key in &keys {
                // Ignore leftover pessimistic locks, which may name an abandoned primary.
                let lock = Reader::new(view.uncounted()).own_lock(key, start_ts)?;
                if let Some(lock) = lock.filter(|lock| !lock.is_pessimistic()) {
                    return Ok(Some(lock.primary));
                }
            }
            Ok(None)
        };
        if is_short { find() } else { Box::pin(self.read_long(target.region, find)).await }
    }

    /// Runs `per_key` for each key, in as many commands as are needed.
    ///
    /// A region error may follow after some parts were applied. The client then repeats the
    /// request, which is harmless. The caller must report the part that decides a commit
    /// separately: see `commit`.
    pub(super) async fn execute_in_parts(
        &self,
        target: Target,
        mut keys: &[Key],
        per_key: &Arc<impl KeyAction>,
    ) -> Result<(), StorageError> {
        while let Some(part) = parts(keys).next() {
            let per_key = per_key.clone();
            let done = self.execute(target, part, Needs::batched(), move |mut cx| {
                decide_part(&mut cx, &*per_key)
            });
            keys = &keys[done.await?..];
        }
        Ok(())
    }

    /// Runs `per_key` for every key of the region whose lock is `wanted`, in as many commands as
    /// are needed.
    async fn execute_on_locks(
        &self,
        target: Target,
        wanted: impl Fn(&Lock) -> bool + Clone + Send + Sync + 'static,
        per_key: impl Fn(&mut CommandContext<'_>, &Key) -> Result<(), StorageError>
        + Send
        + Sync
        + 'static,
    ) -> Result<(), StorageError> {
        let (per_key, mut remaining) = (Arc::new(per_key), Some(esker_model::KeyRange::all()));
        while let Some(range) = remaining.take() {
            let (locks, _) =
                self.locks(target, range, LOCKS_PER_STEP, wanted.clone(), None).await?;
            let is_full = locks.len() >= LOCKS_PER_STEP;
            let mut keys: Vec<Key> = locks.into_iter().map(|(key, _)| key).collect();
            keys.dedup();
            self.execute_in_parts(target, &keys, &per_key).await?;
            let last = keys.last().filter(|_| is_full);
            remaining =
                last.map(|last| esker_model::KeyRange::from(Bytes::from(last.at(Timestamp::ZERO))));
        }
        Ok(())
    }
}
