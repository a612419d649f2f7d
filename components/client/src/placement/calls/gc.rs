//! The calls of garbage collection. [`TxnClient::gc`](crate::TxnClient::gc) makes them in the right
//! order.

use std::time::Duration;

use esker_model::Timestamp;
use esker_rpc::proto::esker::placement_admin_client::PlacementAdminClient;
use esker_rpc::proto::esker::{
    GcStatusRequest, GcStatusResponse, HoldSnapshotsRequest, HoldSnapshotsResponse,
};
use esker_rpc::proto::pdpb::pd_client::PdClient;
use esker_rpc::proto::pdpb::*;
use esker_rpc::server::MAX_MESSAGE_BYTES;

use crate::error::ClientError;
use crate::placement::{HasHeader, PlacementCalls, PlacementClient};

impl_has_header!(
    AdvanceGcSafePointResponse,
    AdvanceTxnSafePointResponse,
    DeleteGcBarrierResponse,
    GcStatusResponse,
    GetGcStateResponse,
    HoldSnapshotsResponse,
    SetGcBarrierResponse,
);

/// The state of garbage collection.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct GcStatus {
    /// The setting `gc-life-time`. `None` if automatic collection is off.
    pub life_time: Option<Duration>,
    /// The point up to which stores collect. It trails a requested point until the locks below that
    /// point are resolved.
    pub safe_point: Timestamp,
    /// What holds the safe point back, as placement describes it.
    pub held_by: Option<String>,
}

impl PlacementClient {
    /// Keeps garbage collection from removing the versions that a snapshot at `at` sees, for
    /// `time`, which must be at least a second. It replaces a barrier of the same name, and is
    /// refused if the safe point has passed `at`.
    pub async fn set_gc_barrier(
        &self,
        name: &str,
        at: Timestamp,
        time: Duration,
    ) -> Result<(), ClientError> {
        let (name, seconds) = (name.to_owned(), i64::try_from(time.as_secs()).unwrap_or(i64::MAX));
        let set = call!(
            self.calls,
            PdClient::set_gc_barrier,
            SetGcBarrierRequest { barrier_id: name, barrier_ts: at.0, ttl_seconds: seconds }
        );
        set.await.map(|_| ())
    }

    /// Removes a barrier, whether it exists or not.
    pub async fn delete_gc_barrier(&self, name: &str) -> Result<(), ClientError> {
        let name = name.to_owned();
        let deleted = call!(
            self.calls,
            PdClient::delete_gc_barrier,
            DeleteGcBarrierRequest { barrier_id: name }
        );
        deleted.await.map(|_| ())
    }
}

impl PlacementCalls {
    /// The state of garbage collection. Only Esker's placement driver serves this call.
    pub async fn gc_status(&self) -> Result<GcStatus, ClientError> {
        let status = call!(self, PlacementAdminClient::gc_status, GcStatusRequest {}).await?;
        Ok(GcStatus {
            life_time: (status.life_time_ms != 0)
                .then(|| Duration::from_millis(status.life_time_ms)),
            safe_point: Timestamp(status.safe_point),
            held_by: Some(status.held_by).filter(|description| !description.is_empty()),
        })
    }

    /// Reports a client's oldest live snapshot, or that it has none. Returns the safe point.
    pub(crate) async fn hold_snapshots(
        &self,
        client: u64,
        oldest: Option<Timestamp>,
    ) -> Result<Timestamp, ClientError> {
        let oldest = oldest.map(|oldest| oldest.0);
        let held = call!(
            self,
            PlacementAdminClient::hold_snapshots,
            HoldSnapshotsRequest { client_id: client, oldest_ts: oldest }
        );
        Ok(Timestamp(held.await?.safe_point))
    }

    /// The two safe points, and the barriers that hold them back.
    pub async fn gc_state(&self) -> Result<GcState, ClientError> {
        let response = call!(self, PdClient::get_gc_state, GetGcStateRequest {}).await?;
        response.gc_state.ok_or_else(|| ClientError::malformed("get_gc_state", "no state"))
    }

    /// Advances the transaction safe point, below which transactions may not read. Returns the new
    /// point, and what kept it from reaching `target`.
    pub(crate) async fn advance_txn_safe_point(
        &self,
        target: Timestamp,
    ) -> Result<(Timestamp, Option<String>), ClientError> {
        let moved = call!(
            self,
            PdClient::advance_txn_safe_point,
            AdvanceTxnSafePointRequest { target: target.0 }
        );
        let moved = moved.await?;
        let held_by = Some(moved.blocker_description).filter(|description| !description.is_empty());
        Ok((Timestamp(moved.new_txn_safe_point), held_by))
    }

    /// Requests the point up to which versions may be removed.
    pub(crate) async fn advance_gc_safe_point(
        &self,
        target: Timestamp,
    ) -> Result<Timestamp, ClientError> {
        let moved = call!(
            self,
            PdClient::advance_gc_safe_point,
            AdvanceGcSafePointRequest { target: target.0 }
        );
        Ok(Timestamp(moved.await?.new_gc_safe_point))
    }
}
