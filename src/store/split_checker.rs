//! Regions that have outgrown their size, or have most of their store's requests, are cut by the store
//! that leads them. So are those that an operator has cut without a key.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use esker_client::PlacementClient;
use esker_model::{Epoch, NewRegion, Region, RegionId};
use esker_raftstore::{HotRegion, ReadDelegate};
use esker_rpc::display_key;
use esker_rpc::proto::pdpb::SplitReason;
use esker_storage::cluster::ClusterFuture;
use esker_storage::{Storage, StorageError};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

/// To find out where to cut a region takes a read of all its data: one at a time.
const AT_ONCE: usize = 1;
/// How long the region may take to be cut where it is known.
const CUT_WITHIN: Duration = Duration::from_secs(10);

/// Why a region is to be cut.
#[derive(Debug)]
pub enum Cause {
    /// It may have outgrown its size. Where to cut it is yet to be found.
    Size(RegionId),
    /// It has most of its store's requests.
    Load(HotRegion),
    /// An operator asks for it, and does not say where.
    Asked(RegionId),
}

/// The parts into which a region is cut when an operator asks for that.
const ASKED_PARTS: u32 = 2;

impl Cause {
    fn region(&self) -> RegionId {
        match self {
            Cause::Size(region) | Cause::Load(HotRegion { region, .. }) | Cause::Asked(region) => {
                *region
            }
        }
    }

    /// Tells operators that the region was cut, and why.
    fn tell(&self, parts: usize) {
        let reason = match self {
            Cause::Size(region) => {
                tracing::info!(%region, parts, "cut, because it had grown too large");
                "size"
            }
            Cause::Load(HotRegion { region, key, requests, percent, .. }) => {
                tracing::info!(
                    %region, parts, requests, percent, key = %display_key(key),
                    "cut, because it had most of its store's requests"
                );
                "load"
            }
            Cause::Asked(region) => {
                tracing::info!(%region, parts, "cut, because an operator asked for it");
                "asked"
            }
        };
        metrics::counter!("esker_region_splits_total", "reason" => reason).increment(1);
        // Its deprecated name.
        metrics::counter!("esker_regions_cut_total", "reason" => reason).increment(1);
    }
}

/// Cuts regions. Cheap to clone.
#[derive(Clone)]
pub struct SplitChecker {
    storage: Storage,
    placement: PlacementClient,
    turn: Arc<Semaphore>,
    /// Regions that are being looked at, or wait for that.
    under_way: Arc<Mutex<HashSet<RegionId>>>,
    on_one_thread: bool,
}

impl SplitChecker {
    pub fn new(storage: Storage, placement: PlacementClient) -> SplitChecker {
        let turn = Arc::new(Semaphore::new(AT_ONCE));
        SplitChecker { storage, placement, turn, under_way: Arc::default(), on_one_thread: false }
    }

    /// Reads on the calling thread, for a simulator that has only one.
    #[cfg(feature = "simulation")]
    #[must_use]
    pub fn on_one_thread(self) -> SplitChecker {
        SplitChecker { on_one_thread: true, ..self }
    }

    /// Cuts a region; nothing if that is under way. The store says so again for as long as there is
    /// cause: so what fails is tried again.
    pub fn cut(&self, cause: Cause) -> Option<impl Future<Output = ()> + Send + 'static> {
        let region = cause.region();
        if !self.under_way.lock().insert(region) {
            return None;
        }
        let split_checker = self.clone();
        Some(async move {
            match split_checker.cut_now(&cause).await {
                Ok(Some(parts)) => cause.tell(parts),
                Ok(None) => {}
                // A change of members may be under way, or another store lead by now.
                Err(error) => tracing::debug!(?cause, %error, "not cut"),
            }
            let was_in_flight = split_checker.under_way.lock().remove(&region);
            debug_assert!(was_in_flight, "a region has one split check at a time");
        })
    }

    /// Returns the number of parts, or nothing where there was nothing to cut.
    async fn cut_now(&self, cause: &Cause) -> Result<Option<usize>, String> {
        let region = cause.region();
        let (reason, (epoch, keys)) = match cause {
            Cause::Size(_) | Cause::Asked(_) => {
                let Some(delegate) = self.storage.store().delegates().get(region) else {
                    return Ok(None);
                };
                let is_asked = matches!(cause, Cause::Asked(_));
                let reason = if is_asked { SplitReason::Admin } else { SplitReason::Size };
                (reason, self.find_keys(delegate, is_asked).await?)
            }
            Cause::Load(hot) => (SplitReason::Load, (hot.epoch, vec![hot.key.clone()])),
        };
        let Some(known) = self.storage.store().delegates().get(region) else { return Ok(None) };
        let is_too_large = matches!(cause, Cause::Size(_)) && !keys.is_empty();
        let keys =
            esker_storage::split::split_keys(self.storage.store(), &known.descriptor(), keys);
        if keys.is_empty() {
            if is_too_large {
                self.storage.store().postpone_size_check(&known);
            }
            return Ok(None);
        }
        // A region that has lost its majority does not answer.
        let parts = timeout(CUT_WITHIN, self.split(region, epoch, keys, reason)).await;
        let parts = parts.map_err(|_| format!("no answer within {CUT_WITHIN:?}"))?;
        parts.map(|parts| Some(parts.len())).map_err(|error| format!("{error:?}"))
    }

    /// Splits a region at these keys, and tells placement the reason.
    pub async fn split(
        &self,
        region: RegionId,
        epoch: Epoch,
        keys: Vec<Bytes>,
        reason: SplitReason,
    ) -> Result<Vec<Region>, StorageError> {
        let ids = |region: Region, count| -> ClusterFuture<'_, Vec<NewRegion>> {
            Box::pin(async move {
                let ids = self.placement.ask_batch_split(&region, count, reason).await;
                ids.map_err(|error| error.to_string())
            })
        };
        self.storage.split_with(region, epoch, keys, ids).await
    }

    /// Where to cut the region, and its epoch when the search for that began. One that an operator asks
    /// for is cut in the middle, however small it is.
    async fn find_keys(
        &self,
        region: Arc<ReadDelegate>,
        is_asked: bool,
    ) -> Result<(Epoch, Vec<Bytes>), String> {
        let _turn = self.turn.acquire().await.map_err(|error| error.to_string())?;
        let (store, epoch) = (self.storage.store().clone(), region.descriptor().epoch);
        let find = move || {
            if is_asked {
                store
                    .middle_keys(&region.descriptor(), ASKED_PARTS)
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
