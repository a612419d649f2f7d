//! The interface to placement and to other stores, which a store needs to serve requests.

use esker_model::{NewRegion, Region, StoreId, Timestamp};
use esker_rpc::proto::bulkpb::Bypass;
use esker_rpc::proto::kvrpcpb::{CheckTxnStatusRequest, CheckTxnStatusResponse, LockInfo};
use esker_rpc::proto::ownershippb::GetOwnershipResponse;
use esker_rpc::service::{Reply, Request};
use futures_util::future::BoxFuture;

/// The response of placement or of another store, or why there is none. It may take any time: the
/// caller sets the limit.
pub type ClusterFuture<'a, T> = BoxFuture<'a, Result<T, String>>;

/// The placement driver and the other stores.
pub trait Cluster: Send + Sync + 'static {
    /// Ids for `count` regions that a split of `region` creates.
    fn split_ids(&self, region: Region, count: u32) -> ClusterFuture<'_, Vec<NewRegion>>;

    /// The region that holds `key`, or the keys just `below` it, and the store that leads that region.
    fn locate(&self, key: bytes::Bytes, below: bool) -> ClusterFuture<'_, (Region, StoreId)>;

    /// A timestamp after all that were handed out before this call.
    fn timestamp(&self) -> ClusterFuture<'_, Timestamp> {
        self.timestamps(1)
    }

    /// The last of `count` consecutive such timestamps.
    fn timestamps(&self, count: u32) -> ClusterFuture<'_, Timestamp>;

    /// Sends a status check to the leader of its primary key, as a client would.
    fn check_txn_status(
        &self,
        request: CheckTxnStatusRequest,
    ) -> ClusterFuture<'_, CheckTxnStatusResponse>;

    /// The safe point of garbage collection, no older than it was at this call.
    fn safe_point(&self) -> ClusterFuture<'_, Timestamp>;

    /// Asks placement to move the safe point forward to this one.
    fn request_safe_point(&self, safe_point: Timestamp) -> ClusterFuture<'_, ()>;

    /// The stores that have not left the cluster.
    fn stores(&self) -> ClusterFuture<'_, Vec<StoreId>>;

    /// Commits or rolls back the async commit of this lock, on all its keys, as a client would.
    fn end_async_commit(&self, lock: LockInfo) -> ClusterFuture<'_, ()>;

    /// Ends the lock on this key if its transaction is over or has expired, as a client would.
    fn resolve_abandoned(&self, key: bytes::Bytes) -> ClusterFuture<'_, ()>;

    /// Who owns which keys. With `claims_default`, the keyspace `DEFAULT` is to own its keys first.
    fn ownership(&self, claims_default: bool) -> ClusterFuture<'_, GetOwnershipResponse>;

    /// Makes it durable that versions of a range are about to be deleted, or have been.
    fn record_bypass(&self, bypass: Bypass) -> ClusterFuture<'_, ()>;

    /// The records of versions that may have been deleted after a timestamp.
    fn bypasses(&self, since: Timestamp) -> ClusterFuture<'_, Vec<Bypass>>;

    /// Sends a request to another store, once.
    fn call_store(&self, store: StoreId, request: Request) -> ClusterFuture<'_, Reply>;
}
