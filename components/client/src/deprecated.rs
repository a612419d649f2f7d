//! Deprecated aliases: the former names of methods, which forward to their present names.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use esker_model::{RegionId, ReplicaChanges, StoreId};
use esker_rpc::proto::esker::scheduling_request::Change;
use esker_rpc::proto::esker::{
    MapFaultsResponse, RetireStoreResponse, Retirement, SchedulingResponse, SetStoreResponse,
};
use esker_rpc::proto::metapb::StoreLabel;
use esker_rpc::service::{Reply, Request};

use crate::admin::UnsafeRecoveryPlan;
use crate::kv::Pair;
use crate::{AdminClient, ClientError, Dialer, KvClient, LocalOracle, PlacementClient};

impl AdminClient {
    /// The former name of [`decommission_store`](Self::decommission_store).
    #[deprecated(since = "0.2.0", note = "use `decommission_store`")]
    pub async fn retire_store(
        &self,
        store: StoreId,
        how: Retirement,
        successor: Option<StoreId>,
    ) -> Result<Option<StoreId>, ClientError> {
        self.decommission_store(store, how, successor).await
    }

    /// The former name of [`set_store_labels`](Self::set_store_labels).
    #[deprecated(since = "0.2.0", note = "use `set_store_labels`")]
    pub async fn set_store(
        &self,
        store: StoreId,
        labels: Vec<StoreLabel>,
        reset: bool,
    ) -> Result<(), ClientError> {
        self.set_store_labels(store, labels, reset).await
    }

    /// The former name of [`plan_unsafe_recovery`](Self::plan_unsafe_recovery).
    #[deprecated(since = "0.2.0", note = "use `plan_unsafe_recovery`")]
    pub async fn losses(&self, lost: &[StoreId]) -> Result<UnsafeRecoveryPlan, ClientError> {
        self.plan_unsafe_recovery(lost).await
    }

    /// The former name of [`remove_failed_stores`](Self::remove_failed_stores).
    #[deprecated(since = "0.2.0", note = "use `remove_failed_stores`")]
    pub async fn give_up_stores(&self, lost: &[StoreId]) -> Result<(), ClientError> {
        self.remove_failed_stores(lost).await
    }

    /// The former name of [`plan_moves`](Self::plan_moves).
    #[deprecated(since = "0.2.0", note = "use `plan_moves`")]
    pub async fn moves(
        &self,
        region: RegionId,
        moves: &[(StoreId, StoreId)],
    ) -> Result<ReplicaChanges, ClientError> {
        self.plan_moves(region, moves).await
    }
}

impl PlacementClient {
    /// The former name of [`connect_with_dialer`](Self::connect_with_dialer).
    #[deprecated(since = "0.2.0", note = "use `connect_with_dialer`")]
    pub async fn connect_as_of(
        dialer: Dialer,
        endpoints: Vec<String>,
        cluster: Option<u64>,
        deadline: Duration,
    ) -> Result<Self, ClientError> {
        Self::connect_with_dialer(dialer, endpoints, cluster, deadline).await
    }

    /// The former name of [`with_local_oracles`](Self::with_local_oracles).
    #[deprecated(since = "0.2.0", note = "use `with_local_oracles`")]
    #[must_use]
    pub fn beside(&self, members: impl IntoIterator<Item = Arc<dyn LocalOracle>>) -> Self {
        self.with_local_oracles(members)
    }

    /// The former name of [`decommission_store`](Self::decommission_store).
    #[deprecated(since = "0.2.0", note = "use `decommission_store`")]
    pub async fn retire_store(
        &self,
        store: StoreId,
        how: Retirement,
        successor: Option<StoreId>,
    ) -> Result<RetireStoreResponse, ClientError> {
        self.decommission_store(store, how, successor).await
    }

    /// The former name of [`set_store_labels`](Self::set_store_labels).
    #[deprecated(since = "0.2.0", note = "use `set_store_labels`")]
    pub async fn set_store(
        &self,
        store: StoreId,
        labels: Vec<StoreLabel>,
        reset: bool,
    ) -> Result<SetStoreResponse, ClientError> {
        self.set_store_labels(store, labels, reset).await
    }

    /// The former name of [`check_region_map`](Self::check_region_map).
    #[deprecated(since = "0.2.0", note = "use `check_region_map`")]
    pub async fn map_faults(&self) -> Result<MapFaultsResponse, ClientError> {
        self.check_region_map().await
    }

    /// The former name of [`configure_scheduling`](Self::configure_scheduling).
    #[deprecated(since = "0.2.0", note = "use `configure_scheduling`")]
    pub async fn scheduling(
        &self,
        change: Option<Change>,
    ) -> Result<SchedulingResponse, ClientError> {
        self.configure_scheduling(change).await
    }
}

impl KvClient {
    /// The former name of [`scan_reverse`](Self::scan_reverse).
    #[deprecated(since = "0.2.0", note = "use `scan_reverse`")]
    pub async fn reverse_scan(
        &self,
        start: impl Into<Bytes>,
        end: impl Into<Bytes>,
        limit: u32,
    ) -> Result<Vec<Pair>, ClientError> {
        self.scan_reverse(start, end, limit).await
    }

    /// The former name of [`send_to_store`](Self::send_to_store).
    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "use `send_to_store`")]
    pub async fn ask_store(&self, store: StoreId, request: Request) -> Result<Reply, String> {
        self.send_to_store(store, request).await
    }
}
