//! The interface to placement and to other stores, which a store needs to serve requests.

use esker_model::{NewRegion, Region, StoreId, Timestamp};
use esker_rpc::proto::bulkpb::Bypass;
use esker_rpc::proto::kvrpcpb::{CheckTxnStatusRequest, CheckTxnStatusResponse, LockInfo};
use esker_rpc::proto::ownershippb::GetOwnershipResponse;
use esker_rpc::service::{Reply, Request};
use futures_util::future::BoxFuture;

/// The response of placement or another store, or an error message. It has no timeout: the caller
/// must set one.
pub type ClusterFuture<'a, T> = BoxFuture<'a, Result<T, String>>;

/// The placement driver and the other stores.
pub trait Cluster: Send + Sync + 'static {
    /// Ids for `count` regions that a split of `region` creates.
    fn split_ids(&self, region: Region, count: u32) -> ClusterFuture<'_, Vec<NewRegion>>;

    /// The region that holds `key`, or the keys just `below` it, and the store that leads that region.
    fn locate(&self, key: bytes::Bytes, below: bool) -> ClusterFuture<'_, (Region, StoreId)>;

    /// A timestamp greater than all that were issued before this call.
    fn timestamp(&self) -> ClusterFuture<'_, Timestamp> {
        self.timestamps(1)
    }

    /// Allocates `count` consecutive new timestamps, and returns the last.
    fn timestamps(&self, count: u32) -> ClusterFuture<'_, Timestamp>;

    /// Sends a status check to the leader of its primary key, as a client would.
    fn check_txn_status(
        &self,
        request: CheckTxnStatusRequest,
    ) -> ClusterFuture<'_, CheckTxnStatusResponse>;

    /// The safe point of garbage collection, at least as recent as when this call began.
    fn safe_point(&self) -> ClusterFuture<'_, Timestamp>;

    /// Asks placement to advance the safe point to `safe_point`.
    fn request_safe_point(&self, safe_point: Timestamp) -> ClusterFuture<'_, ()>;

    /// The stores that have not left the cluster.
    fn stores(&self) -> ClusterFuture<'_, Vec<StoreId>>;

    /// Commits or rolls back the async commit of this lock, on all its keys, as a client would.
    fn end_async_commit(&self, lock: LockInfo) -> ClusterFuture<'_, ()>;

    /// Resolves the lock on `key` if its transaction has finished or expired, as a client would.
    fn resolve_abandoned(&self, key: bytes::Bytes) -> ClusterFuture<'_, ()>;

    /// Fetches the ownership table. With `claims_default`, placement first gives the keyspace
    /// `DEFAULT` its range.
    fn ownership(&self, claims_default: bool) -> ClusterFuture<'_, GetOwnershipResponse>;

    /// Durably records that the versions in a range are about to be deleted, or have been.
    fn record_bypass(&self, bypass: Bypass) -> ClusterFuture<'_, ()>;

    /// The recorded ranges whose versions may have been deleted after `since`.
    fn bypasses(&self, since: Timestamp) -> ClusterFuture<'_, Vec<Bypass>>;

    /// Sends a request to another store, once.
    fn call_store(&self, store: StoreId, request: Request) -> ClusterFuture<'_, Reply>;
}
