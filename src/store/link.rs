//! How the requests of a store reach the rest of its cluster.

use esker_client::{KvClient, PlacementClient, TxnClient};
use esker_model::{NewRegion, Region, StoreId, Timestamp};
use esker_rpc::proto::kvrpcpb::{CheckTxnStatusRequest, CheckTxnStatusResponse, LockInfo};
use esker_rpc::proto::pdpb::SplitReason;
use esker_rpc::service::{Reply, Request};
use esker_storage::cluster::{Cluster, ClusterFuture};

/// The placement driver and the other stores, by way of a client.
pub struct ClusterLink(KvClient);

impl ClusterLink {
    pub fn new(placement: PlacementClient) -> ClusterLink {
        ClusterLink(KvClient::new(placement, []))
    }
}

fn asked<'a, T, E: ToString>(
    call: impl Future<Output = Result<T, E>> + Send + 'a,
) -> ClusterFuture<'a, T> {
    Box::pin(async { call.await.map_err(|error| error.to_string()) })
}

impl Cluster for ClusterLink {
    fn split_ids(&self, region: Region, count: u32) -> ClusterFuture<'_, Vec<NewRegion>> {
        asked(async move {
            self.0.placement().ask_batch_split(&region, count, SplitReason::Admin).await
        })
    }

    fn locate(&self, key: bytes::Bytes, below: bool) -> ClusterFuture<'_, (Region, StoreId)> {
        Box::pin(async move {
            let placement = self.0.placement();
            let mut found = asked(placement.region_by_key(key.clone())).await?;
            if below && found.as_ref().is_some_and(|found| *found.region.range.start() == key) {
                found = asked(placement.previous_region(key)).await?;
            }
            let led = found.and_then(|found| Some((found.region, found.leader?.store)));
            led.ok_or_else(|| "placement knows no leader for the key".to_owned())
        })
    }

    fn timestamps(&self, count: u32) -> ClusterFuture<'_, Timestamp> {
        asked(self.0.placement().tso(count))
    }

    fn check_txn_status(
        &self,
        request: CheckTxnStatusRequest,
    ) -> ClusterFuture<'_, CheckTxnStatusResponse> {
        asked(async { TxnClient::new(self.0.clone()).check_txn_status(request).await })
    }

    fn safe_point(&self) -> ClusterFuture<'_, Timestamp> {
        asked(async { self.0.placement().gc_safe_point().await.map(Timestamp) })
    }

    fn stores(&self) -> ClusterFuture<'_, Vec<StoreId>> {
        asked(async {
            let stores = self.0.placement().get_stores(true).await;
            stores.map(|stores| stores.iter().map(|store| StoreId(store.id)).collect())
        })
    }

    fn end_async_commit(&self, lock: LockInfo) -> ClusterFuture<'_, ()> {
        asked(async { TxnClient::new(self.0.clone()).evict(lock).await })
    }

    fn call_store(&self, store: StoreId, request: Request) -> ClusterFuture<'_, Reply> {
        asked(self.0.send_to_store(store, request))
    }
}
