//! `GetStoreSafeTS`: a timestamp at which all of this store's replicas of a range can be read
//! without meeting a lock. It is 0 if there is none.
//!
//! Every Go client polls every store for it, so a request does bounded work. If the exact value
//! would take more, the response is the result of the last scan of the whole store. An older or
//! lower safe timestamp is still safe.

use std::sync::Arc;
use std::time::Duration;

use esker_engine::{Cf, EngineError};
use esker_model::{KeyRange, RegionId, Timestamp};
use esker_raftstore::state::bounds;
use esker_rpc::proto::kvrpcpb::{StoreSafeTsRequest, StoreSafeTsResponse};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::CLOSE_INTERVAL;
use crate::txn::key;
use crate::txn::reader::Reader;
use crate::txn::record::Lock;
use crate::{Storage, StorageError};

/// The maximum number of replicas, and of locks, that a request checks itself.
const MAX_INLINE_ITEMS: usize = 256;

/// If the last scan is older than this, nobody has polled for a while, and the request waits for a
/// new scan.
const MAX_CACHE_AGE: Duration = Duration::from_secs(10);

/// The last scan of the whole store.
#[derive(Default)]
pub(super) struct Cache {
    last: Mutex<Option<(Timestamp, Instant)>>,
    /// Held during a scan.
    refreshing: Arc<tokio::sync::Mutex<()>>,
}

impl Cache {
    fn younger_than(&self, age: Duration) -> Option<Timestamp> {
        self.last.lock().filter(|(_, at)| at.elapsed() < age).map(|(ts, _)| ts)
    }
}

pub(crate) async fn store_safe_ts(
    storage: &Storage,
    request: StoreSafeTsRequest,
) -> Result<StoreSafeTsResponse, StorageError> {
    storage.txn().set_used();
    let asked = request.key_range.unwrap_or_default();
    let Some(range) = key::range(&asked.start_key, &asked.end_key) else {
        return Ok(Default::default());
    };
    let safe_ts = match storage.safe_ts(&range, Some(MAX_INLINE_ITEMS)) {
        Ok(Some(exact)) => exact,
        Ok(None) | Err(StorageError::Engine(EngineError::TooManyDeleted)) => {
            storage.cached_safe_ts().await?
        }
        Err(error) => return Err(error),
    };
    Ok(StoreSafeTsResponse { safe_ts: safe_ts.0, region_error: None })
}

impl Storage {
    /// The safe timestamp of a range, or `None` if there are more than `limit` replicas or locks.
    /// With a limit, it also fails instead of skipping many deleted locks.
    fn safe_ts(
        &self,
        range: &KeyRange,
        limit: Option<usize>,
    ) -> Result<Option<Timestamp>, StorageError> {
        let (store, mut replicas) = (self.store(), Vec::new());
        let is_over_limit = |count: usize| limit.is_some_and(|limit| count > limit);
        if is_over_limit(store.delegates().count()) {
            return Ok(None);
        }
        store.delegates().for_each(|replica| {
            let region = replica.descriptor();
            if region.is_initialized()
                && region.range.overlaps(range)
                && !region.has_witness_on(store.store_id())
            {
                replicas.push(replica.clone());
            }
        });
        let closed = replicas.iter().map(|replica| self.txn().closed.of(replica).0);
        let (mut least, mut count) = (closed.min().unwrap_or_default(), 0);
        let ((start, end), view) = (bounds(range), store.engine().snapshot());
        let mut locks = match limit {
            Some(_) => view.iter_skip_limited(Cf::Lock, start, end),
            None => view.iter(Cf::Lock, start, end),
        };
        locks.seek_to_first();
        while least != Timestamp::ZERO && locks.valid()? {
            count += 1;
            if is_over_limit(count) {
                return Ok(None);
            }
            let lock = Lock::decode(locks.key(), locks.value())?;
            if lock.changes_data() {
                least = least.min(lock.start_ts.previous());
            }
            locks.next();
        }
        for found in Reader::new(&view).range_locks(range, usize::MAX, Lock::changes_data)? {
            least = least.min(found.lock.start_ts.previous());
        }
        Ok(Some(least))
    }

    /// The result of a recent scan. Starts the next scan in the background, at most once a round.
    async fn cached_safe_ts(&self) -> Result<Timestamp, StorageError> {
        let cache = &self.txn().closed.safe_ts;
        let Some(recent) = cache.younger_than(MAX_CACHE_AGE) else {
            let _refreshing = cache.refreshing.lock().await;
            return match cache.younger_than(MAX_CACHE_AGE) {
                Some(recent) => Ok(recent),
                None => self.refresh_safe_ts().await,
            };
        };
        if cache.younger_than(CLOSE_INTERVAL).is_none()
            && let Ok(refreshing) = cache.refreshing.clone().try_lock_owned()
        {
            let storage = self.clone();
            tokio::spawn(metrics::scoped(async move {
                // If it keeps failing, a request runs the scan itself and reports the error.
                let _ = storage.refresh_safe_ts().await;
                drop(refreshing);
            }));
        }
        Ok(recent)
    }

    async fn refresh_safe_ts(&self) -> Result<Timestamp, StorageError> {
        let storage = self.clone();
        let scan = move || storage.safe_ts(&KeyRange::all(), None);
        let safe_ts = self.scan_region(RegionId(0), scan).await?.unwrap_or_default();
        *self.txn().closed.safe_ts.last.lock() = Some((safe_ts, Instant::now()));
        Ok(safe_ts)
    }
}
