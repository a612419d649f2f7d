//! The cluster link, by which a store's requests reach placement and the other stores.

use esker_client::{KvClient, PlacementClient, TxnClient};
use esker_model::{NewRegion, Region, StoreId, Timestamp};
use esker_rpc::proto::bulkpb::Bypass;
use esker_rpc::proto::kvrpcpb::{
    CheckTxnStatusRequest, CheckTxnStatusResponse, LockInfo, Requester,
};
use esker_rpc::proto::ownershippb::GetOwnershipResponse;
use esker_rpc::proto::pdpb::SplitReason;
use esker_rpc::service::{Reply, Request};
use esker_storage::cluster::{Cluster, ClusterFuture};

/// The placement driver and the other stores, by way of a client.
///
/// It may resolve the locks of any owner, because the request that meets a lock has already been
/// authorized.
pub struct ClusterLink(KvClient);

impl ClusterLink {
    pub fn new(placement: PlacementClient) -> ClusterLink {
        let client = TxnClient::new(KvClient::new(placement, []));
        ClusterLink(client.on_behalf_of(Requester::Maintenance).kv().clone())
    }
}

fn request_future<'a, T, E: ToString>(
    call: impl Future<Output = Result<T, E>> + Send + 'a,
) -> ClusterFuture<'a, T> {
    Box::pin(async { call.await.map_err(|error| error.to_string()) })
}

impl Cluster for ClusterLink {
    fn split_ids(&self, region: Region, count: u32) -> ClusterFuture<'_, Vec<NewRegion>> {
        request_future(async move {
            self.0.placement().calls().ask_batch_split(&region, count, SplitReason::Admin).await
        })
    }

    fn locate(&self, key: bytes::Bytes, below: bool) -> ClusterFuture<'_, (Region, StoreId)> {
        Box::pin(async move {
            let placement = self.0.placement();
            let mut found = request_future(placement.calls().region_by_key(key.clone())).await?;
            if below && found.as_ref().is_some_and(|found| *found.region.range.start() == key) {
                found = request_future(placement.calls().previous_region(key)).await?;
            }
            let led = found.and_then(|found| Some((found.region, found.leader?.store)));
            led.ok_or_else(|| "placement knows no leader for the key".to_owned())
        })
    }

    fn timestamps(&self, count: u32) -> ClusterFuture<'_, Timestamp> {
        request_future(self.0.placement().tso(count))
    }

    fn check_txn_status(
        &self,
        request: CheckTxnStatusRequest,
    ) -> ClusterFuture<'_, CheckTxnStatusResponse> {
        request_future(async { TxnClient::new(self.0.clone()).check_txn_status(request).await })
    }

    fn safe_point(&self) -> ClusterFuture<'_, Timestamp> {
        request_future(async { self.0.placement().calls().gc_safe_point().await.map(Timestamp) })
    }

    fn request_safe_point(&self, safe_point: Timestamp) -> ClusterFuture<'_, ()> {
        request_future(async move {
            self.0.placement().calls().update_gc_safe_point(safe_point.0).await.map(drop)
        })
    }

    fn stores(&self) -> ClusterFuture<'_, Vec<StoreId>> {
        request_future(async {
            let stores = self.0.placement().calls().get_stores(true).await;
            stores.map(|stores| stores.iter().map(|store| StoreId(store.id)).collect())
        })
    }

    fn end_async_commit(&self, lock: LockInfo) -> ClusterFuture<'_, ()> {
        request_future(async { TxnClient::new(self.0.clone()).evict(lock).await })
    }

    fn resolve_abandoned(&self, key: bytes::Bytes) -> ClusterFuture<'_, ()> {
        let client = TxnClient::new(self.0.clone());
        request_future(async move { client.resolve_abandoned(&key..=&key).await.map(drop) })
    }

    fn ownership(&self, claims_default: bool) -> ClusterFuture<'_, GetOwnershipResponse> {
        request_future(self.0.placement().calls().ownership(claims_default))
    }

    fn record_bypass(&self, bypass: Bypass) -> ClusterFuture<'_, ()> {
        request_future(self.0.placement().calls().record_bypass(bypass))
    }

    fn bypasses(&self, since: Timestamp) -> ClusterFuture<'_, Vec<Bypass>> {
        request_future(async move {
            self.0.placement().calls().bypasses(since.0).await.map(|it| it.bypasses)
        })
    }

    fn call_store(&self, store: StoreId, request: Request) -> ClusterFuture<'_, Reply> {
        request_future(self.0.send_to_store(store, request))
    }
}
