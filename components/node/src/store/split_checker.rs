//! The split checker, which splits the regions that its store leads. A region flows in when it has
//! outgrown its size, has most of its store's requests, or an operator splits it without a key.
//! Each region has at most one check in flight.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use esker_client::PlacementClient;
use esker_common::text::display_key;
use esker_model::{Epoch, NewRegion, Region, RegionId};
use esker_raftstore::{HotRegion, ReadDelegate};
use esker_rpc::proto::pdpb::SplitReason;
use esker_storage::cluster::ClusterFuture;
use esker_storage::{Storage, StorageError};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

/// Finding a split key reads all of a region's data, so only one such scan runs at a time.
const MAX_CONCURRENT_SIZE_SCANS: usize = 1;
/// How long a split may take once its keys are known.
const SPLIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Why a region is to be split.
#[derive(Debug)]
pub enum SplitCause {
    /// The region may have outgrown its size. The split keys are not known yet.
    Size(RegionId),
    /// The region gets most of its store's requests.
    Load(HotRegion),
    /// An operator has asked for a split without giving a key.
    Manual(RegionId),
}

/// The number of parts in a manual split without a key.
const MANUAL_SPLIT_PARTS: u32 = 2;

impl SplitCause {
    fn region(&self) -> RegionId {
        match self {
            SplitCause::Size(region)
            | SplitCause::Load(HotRegion { region, .. })
            | SplitCause::Manual(region) => *region,
        }
    }

    /// Logs and counts that the region was split, and why.
    fn record_split(&self, parts: usize) {
        let reason = match self {
            SplitCause::Size(region) => {
                tracing::info!(%region, parts, "split, because it had grown too large");
                "size"
            }
            SplitCause::Load(HotRegion { region, key, requests, percent, .. }) => {
                tracing::info!(
                    %region, parts, requests, percent, key = %display_key(key),
                    "split, because it had most of its store's requests"
                );
                "load"
            }
            SplitCause::Manual(region) => {
                tracing::info!(%region, parts, "split, because an operator asked for it");
                "asked"
            }
        };
        metrics::counter!("esker_region_splits_total", "reason" => reason).increment(1);
    }
}

/// Whether the key belongs to etcd's API. One sequencer writes all of those keys, so a split
/// spreads no load, and only makes each batch need two writes.
#[cfg(feature = "etcd")]
fn is_etcd_key(key: &[u8]) -> bool {
    let [_, id @ ..] = esker_etcd::KEYSPACE_ID.to_be_bytes();
    key.strip_prefix(b"x").is_some_and(|key| key.starts_with(&id))
}

#[cfg(not(feature = "etcd"))]
fn is_etcd_key(_: &[u8]) -> bool {
    false
}

/// Splits regions. Cheap to clone.
#[derive(Clone)]
pub struct SplitChecker {
    storage: Storage,
    placement: PlacementClient,
    scan_permits: Arc<Semaphore>,
    /// Regions that are being checked, or wait for that.
    in_flight: Arc<Mutex<HashSet<RegionId>>>,
    on_one_thread: bool,
}

impl SplitChecker {
    pub fn new(storage: Storage, placement: PlacementClient) -> SplitChecker {
        let scan_permits = Arc::new(Semaphore::new(MAX_CONCURRENT_SIZE_SCANS));
        SplitChecker {
            storage,
            placement,
            scan_permits,
            in_flight: Arc::default(),
            on_one_thread: false,
        }
    }

    /// The store's request layer.
    pub fn storage(&self) -> &Storage {
        &self.storage
    }

    /// Reads on the calling thread, for a simulator that has only one.
    #[cfg(feature = "simulation")]
    #[must_use]
    pub fn on_one_thread(self) -> SplitChecker {
        SplitChecker { on_one_thread: true, ..self }
    }

    /// Returns the task that checks and splits a region, or `None` if one is already in flight. The
    /// store keeps reporting the cause while it lasts, so a failed split is retried.
    pub fn schedule(&self, cause: SplitCause) -> Option<impl Future<Output = ()> + Send + 'static> {
        let region = cause.region();
        if !self.in_flight.lock().insert(region) {
            return None;
        }
        let split_checker = self.clone();
        Some(async move {
            match split_checker.check_and_split(&cause).await {
                Ok(Some(parts)) => cause.record_split(parts),
                Ok(None) => {}
                // A membership change may be in flight, or another store may lead by now.
                Err(error) => tracing::debug!(?cause, %error, "not split"),
            }
            let was_in_flight = split_checker.in_flight.lock().remove(&region);
            debug_assert!(was_in_flight, "a region has one split check at a time");
        })
    }

    /// Returns the number of parts, or `None` if the region was not split.
    async fn check_and_split(&self, cause: &SplitCause) -> Result<Option<usize>, String> {
        let region = cause.region();
        let (reason, (epoch, keys)) = match cause {
            SplitCause::Size(_) | SplitCause::Manual(_) => {
                let Some(delegate) = self.storage.store().delegates().get(region) else {
                    return Ok(None);
                };
                let is_manual = matches!(cause, SplitCause::Manual(_));
                let reason = if is_manual { SplitReason::Admin } else { SplitReason::Size };
                (reason, self.find_keys(delegate, is_manual).await?)
            }
            SplitCause::Load(hot) if is_etcd_key(&hot.key) => {
                tracing::info!(%region, "not split by load, because it has etcd's keys");
                return Ok(None);
            }
            SplitCause::Load(hot) => (SplitReason::Load, (hot.epoch, vec![hot.key.clone()])),
        };
        let Some(known) = self.storage.store().delegates().get(region) else { return Ok(None) };
        let is_too_large = matches!(cause, SplitCause::Size(_)) && !keys.is_empty();
        let keys =
            esker_storage::split::split_keys(self.storage.store(), &known.descriptor(), keys);
        if keys.is_empty() {
            if is_too_large {
                self.storage.store().postpone_size_check(&known);
            }
            return Ok(None);
        }
        // A region that has lost its majority does not respond.
        let parts = timeout(SPLIT_TIMEOUT, self.split(region, epoch, keys, reason)).await;
        let parts = parts.map_err(|_| format!("no response within {SPLIT_TIMEOUT:?}"))?;
        parts.map(|parts| Some(parts.len())).map_err(|error| format!("{error:?}"))
    }

    /// Splits a region at these keys, and reports the reason to placement.
    pub async fn split(
        &self,
        region: RegionId,
        epoch: Epoch,
        keys: Vec<Bytes>,
        reason: SplitReason,
    ) -> Result<Vec<Region>, StorageError> {
        let ids = |region: Region, count| -> ClusterFuture<'_, Vec<NewRegion>> {
            Box::pin(async move {
                let ids = self.placement.calls().ask_batch_split(&region, count, reason).await;
                ids.map_err(|error| error.to_string())
            })
        };
        self.storage.split_with(region, epoch, keys, ids).await
    }

    /// Returns the region's epoch at the start of the search, and its split keys. A manual split is
    /// in the middle, however small the region is.
    async fn find_keys(
        &self,
        region: Arc<ReadDelegate>,
        is_manual: bool,
    ) -> Result<(Epoch, Vec<Bytes>), String> {
        let _permit = self.scan_permits.acquire().await.map_err(|error| error.to_string())?;
        let (store, epoch) = (self.storage.store().clone(), region.descriptor().epoch);
        let find = move || {
            if is_manual {
                store
                    .middle_keys(&region.descriptor(), MANUAL_SPLIT_PARTS)
                    .map_err(|error| error.to_string())
            } else {
                store.size_keys(&region).map_err(|error| error.to_string())
            }
        };
        let keys = if self.on_one_thread {
            find()
        } else {
            spawn_blocking(find).await.map_err(|error| error.to_string())?
        };
        Ok((epoch, keys?))
    }
}
