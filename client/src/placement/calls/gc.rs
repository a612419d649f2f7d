//! The calls of garbage collection. [`TxnClient::gc`](crate::TxnClient::gc) makes them in the right
//! order.

use std::time::Duration;

use esker_model::Timestamp;
use esker_rpc::proto::pdpb::pd_client::PdClient;
use esker_rpc::proto::pdpb::*;
use esker_rpc::server::MAX_MESSAGE_BYTES;

use super::wrong;
use crate::error::ClientError;
use crate::placement::{Answered, PlacementClient};

answered!(
    AdvanceGcSafePointResponse,
    AdvanceTxnSafePointResponse,
    DeleteGcBarrierResponse,
    GetGcStateResponse,
    SetGcBarrierResponse,
);

impl PlacementClient {
    /// The two safe points, and the barriers that hold them back.
    pub async fn gc_state(&self) -> Result<GcState, ClientError> {
        let answer = call!(self, PdClient::get_gc_state, GetGcStateRequest {}).await?;
        answer.gc_state.ok_or_else(|| wrong("get_gc_state", "no state"))
    }

    /// Keeps the versions that a snapshot at `at` sees, for a time of at least a second. A barrier of
    /// the same name is replaced. Refused if the safe point has passed `at`.
    pub async fn set_gc_barrier(
        &self,
        name: &str,
        at: Timestamp,
        time: Duration,
    ) -> Result<(), ClientError> {
        let (name, seconds) = (name.to_owned(), i64::try_from(time.as_secs()).unwrap_or(i64::MAX));
        let set = call!(
            self,
            PdClient::set_gc_barrier,
            SetGcBarrierRequest { barrier_id: name, barrier_ts: at.0, ttl_seconds: seconds }
        );
        set.await.map(|_| ())
    }

    /// Removes a barrier, whether it exists or not.
    pub async fn delete_gc_barrier(&self, name: &str) -> Result<(), ClientError> {
        let name = name.to_owned();
        let deleted =
            call!(self, PdClient::delete_gc_barrier, DeleteGcBarrierRequest { barrier_id: name });
        deleted.await.map(|_| ())
    }

    /// Moves the point from which on transactions may read. Returns where it is then, and what has
    /// kept it before `target`.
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
        let held_by = Some(moved.blocker_description).filter(|said| !said.is_empty());
        Ok((Timestamp(moved.new_txn_safe_point), held_by))
    }

    /// Moves the point up to which versions may be removed. No lock may be left before it.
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
