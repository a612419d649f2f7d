//! The requests of transactions that write. Each file opens with the cases of its request.
//!
//! Every one of them may arrive twice, late, or after others have ended its transaction.

pub mod check_secondary_locks;
pub mod check_txn_status;
pub mod commit;
pub mod delete_range;
pub mod heart_beat;
pub mod pessimistic_lock;
pub mod pessimistic_rollback;
pub mod prewrite;
pub mod resolve_lock;
pub mod rollback;

use std::sync::Arc;

use esker_model::Timestamp;
use esker_raftstore::RequestError;
use esker_raftstore::config::HOLD_PATIENCE;
use esker_rpc::proto::kvrpcpb::LockInfo;
use tokio::time::timeout;

use super::key::Key;
use super::reader::Reader;
use super::record::Lock;
use super::scheduler::{Needs, Work};
use crate::target::Target;
use crate::{Storage, StorageError};

/// Keys that one command commits or rolls back. With the longest keys and the longest short values they fit
/// into an entry. So no transaction that could be prewritten is too large to be ended.
const KEYS_PER_PART: usize = 200;

/// What is done to each key of a request that can be carried out in parts.
trait Settle: Fn(&mut Work<'_>, &Key) -> Result<(), StorageError> + Send + Sync + 'static {}

impl<F: Fn(&mut Work<'_>, &Key) -> Result<(), StorageError> + Send + Sync + 'static> Settle for F {}

impl Storage {
    /// Decides an async commit in the place of a client that would get it wrong. To that client it is as if
    /// another one had been faster. The caller must hold no latch.
    async fn end_async_commit(&self, target: Target, lock: LockInfo) -> Result<(), StorageError> {
        match timeout(HOLD_PATIENCE, self.shared.cluster.end_async_commit(lock)).await {
            Ok(Ok(())) => Ok(()),
            // Clients ask again, and what was done so far stays.
            Ok(Err(_)) | Err(_) => Err(RequestError::Undetermined(target.region).into()),
        }
    }

    /// Ends a transaction on these keys, which are in order. Of more than one command takes, the primary is in
    /// the first part: if it refuses, no other key has been touched.
    async fn settle_txn(
        &self,
        target: Target,
        start_ts: Timestamp,
        mut keys: Vec<Key>,
        settle: impl Fn(&mut Work<'_>, &Key) -> Result<(), StorageError> + Send + Sync + 'static,
    ) -> Result<(), StorageError> {
        if keys.len() > KEYS_PER_PART {
            let view = self.view(target).await?;
            let primary_first = move || {
                keys.iter().try_for_each(|key| key.check_in(view.descriptor()))?;
                let own = |key| Reader(view.uncounted()).own_lock(key, start_ts).transpose();
                // A pessimistic lock that is left over may name a primary that was given up.
                let prewritten = keys
                    .iter()
                    .filter_map(own)
                    .find(|lock| !lock.as_ref().is_ok_and(Lock::is_pessimistic));
                if let Some(lock) = prewritten.transpose()?
                    && let Ok(at) = keys.binary_search_by(|key| key.plain.cmp(&lock.primary))
                {
                    keys.swap(0, at);
                }
                Ok(keys)
            };
            keys = Box::pin(self.read_long(target.region, primary_first)).await?;
        }
        self.settle(target, &keys, &Arc::new(settle)).await
    }

    /// Carries out `settle` for each key, in as many commands as it takes.
    async fn settle(
        &self,
        target: Target,
        keys: &[Key],
        settle: &Arc<impl Settle>,
    ) -> Result<(), StorageError> {
        for (before, part) in keys.chunks(KEYS_PER_PART).enumerate() {
            let settle = settle.clone();
            let settled = self.execute(target, part, Needs::default(), move |mut work| {
                work.keys.iter().try_for_each(|key| settle(&mut work, key))
            });
            match settled.await {
                // Any other region error would promise that nothing has happened.
                Err(StorageError::Region(_)) if before > 0 => {
                    return Err(RequestError::Undetermined(target.region).into());
                }
                settled => settled?,
            }
        }
        Ok(())
    }

    /// The same for all keys of the region whose locks are `wanted`. A region error may come after a part: such
    /// a request decides nothing, so its client loses nothing by not knowing that.
    async fn settle_region(
        &self,
        target: Target,
        wanted: impl Fn(&Lock) -> bool + Clone + Send + Sync + 'static,
        settle: impl Fn(&mut Work<'_>, &Key) -> Result<(), StorageError> + Send + Sync + 'static,
    ) -> Result<(), StorageError> {
        let (settle, mut rest) = (Arc::new(settle), Some(esker_model::KeyRange::all()));
        while let Some(range) = rest.take() {
            let (locks, _) = self.locks(target, range, KEYS_PER_PART, wanted.clone(), None).await?;
            let keys: Vec<Key> = locks.into_iter().map(|(key, _)| key).collect();
            self.settle(target, &keys, &settle).await?;
            let last = keys.last().filter(|_| keys.len() == KEYS_PER_PART);
            rest = last.map(|last| {
                esker_model::KeyRange::from(bytes::Bytes::from(last.at(Timestamp::ZERO)))
            });
        }
        Ok(())
    }
}
