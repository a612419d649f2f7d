//! The gRPC service by which placement members probe each other and operators change the group.
//!
//! Requests flow in, and go to `membership` or `unsafe_recovery`. A change that has begun
//! continues when its caller disconnects.

use std::sync::Arc;

use esker_placement::{MemberId, ReplicatedState as _};
use esker_rpc::auth::Access;
use esker_rpc::channel::Dialer;
use esker_rpc::proto::esker::founding_server::Founding;
use esker_rpc::proto::esker::{
    AddMemberRequest, ChangeMemberResponse, HandOverRequest, MemberStage, MemberStageRequest,
    RecoverMemberRequest, RecoverMemberResponse, RemoveMemberRequest, ReplaceMemberRequest,
    ReplaceMemberResponse,
};
use tonic::{Request, Response, Status};

use super::ids::store_of;
use super::join::MemberSlot;
use super::membership::{self, Changed, Refusal};
use super::state::MemberState;
use super::unsafe_recovery::{self, Survivor};

/// The service by which members find each other. A node without a member responds that it has none.
pub struct MembershipService(pub Option<Arc<MemberSlot>>);

fn changed(outcome: Result<Changed, String>) -> Response<ChangeMemberResponse> {
    Response::new(match outcome {
        Ok(Changed { member, voters }) => {
            ChangeMemberResponse { refusal: String::new(), member: Some(member), voters }
        }
        Err(refusal) => ChangeMemberResponse { refusal, ..Default::default() },
    })
}

impl MembershipService {
    /// Runs a membership change if this member leads, and returns its result or a refusal. The
    /// change continues if the caller disconnects, so that it is not left half done.
    async fn change<T, F>(
        &self,
        change: impl FnOnce(Arc<MemberState>, Dialer) -> F,
    ) -> Result<Result<T, String>, Status>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Refusal>> + Send + 'static,
    {
        let not_leader = || Status::unavailable("not leader; no leader is known");
        let member = self.0.as_ref().ok_or_else(not_leader)?;
        let state = member.state().ok_or_else(not_leader)?;
        if state.lease().is_none() {
            return Err(not_leader());
        }
        let outcome = tokio::spawn(change(state, member.dialer.clone())).await;
        match outcome.map_err(|error| Status::internal(error.to_string()))? {
            Ok(done) => Ok(Ok(done)),
            Err(Refusal::Final(reason)) => Ok(Err(reason)),
            // The caller asks the next leader.
            Err(Refusal::NotLeader) => Err(not_leader()),
            Err(Refusal::Deposed) => Err(Status::unavailable(
                "this member lost its leadership before the change was finished",
            )),
        }
    }
}

#[tonic::async_trait]
impl Founding for MembershipService {
    async fn stage(
        &self,
        request: Request<MemberStageRequest>,
    ) -> Result<Response<MemberStage>, Status> {
        let Some(member) = &self.0 else { return Ok(Response::new(MemberStage::default())) };
        if let (Some(sender), Some(state)) = (&request.get_ref().memory, member.state())
            && member.group() == Some(sender.group)
            && let Some(address) =
                state.registry().address_of_store(store_of(MemberId(sender.member)))
        {
            Access::of(request.extensions()).check_address(&address)?;
        }
        let mut stage = member.stage();
        if let (Some(durable_state), Some(seen_stamps)) =
            (request.into_inner().memory, member.seen_stamps.get())
        {
            stage.given_up = member.is_declared_lost(&durable_state);
            let seen_stamps = Arc::clone(seen_stamps);
            let observed =
                tokio::task::spawn_blocking(move || seen_stamps.observe(&durable_state)).await;
            stage.known = Some(observed.map_err(|error| Status::internal(error.to_string()))?);
        }
        Ok(Response::new(stage))
    }

    async fn group(&self, _: Request<MemberStageRequest>) -> Result<Response<MemberStage>, Status> {
        Ok(Response::new(self.0.as_ref().map(|member| member.stage()).unwrap_or_default()))
    }

    async fn replace(
        &self,
        request: Request<ReplaceMemberRequest>,
    ) -> Result<Response<ReplaceMemberResponse>, Status> {
        let name = request.into_inner().name;
        let change = |state: Arc<MemberState>, dialer| async move {
            membership::replace(&state, &dialer, &name).await
        };
        Ok(Response::new(match self.change(change).await? {
            Ok((removed, added)) => ReplaceMemberResponse {
                refusal: String::new(),
                removed: Some(removed),
                added: Some(added),
            },
            Err(refusal) => ReplaceMemberResponse { refusal, ..Default::default() },
        }))
    }

    async fn add(
        &self,
        request: Request<AddMemberRequest>,
    ) -> Result<Response<ChangeMemberResponse>, Status> {
        let AddMemberRequest { name, address } = request.into_inner();
        let change = |state: Arc<MemberState>, dialer| async move {
            membership::add(&state, &dialer, &name, &address).await
        };
        Ok(changed(self.change(change).await?))
    }

    async fn remove(
        &self,
        request: Request<RemoveMemberRequest>,
    ) -> Result<Response<ChangeMemberResponse>, Status> {
        let name = request.into_inner().name;
        let change = |state: Arc<MemberState>, dialer| async move {
            membership::remove(&state, &dialer, &name).await
        };
        Ok(changed(self.change(change).await?))
    }

    async fn hand_over(
        &self,
        request: Request<HandOverRequest>,
    ) -> Result<Response<ChangeMemberResponse>, Status> {
        let name = request.into_inner().name;
        let change = |state: Arc<MemberState>, _| async move {
            membership::transfer_leader(&state, Some(name.as_str()).filter(|name| !name.is_empty()))
                .await
        };
        Ok(changed(self.change(change).await?))
    }

    async fn recover(
        &self,
        request: Request<RecoverMemberRequest>,
    ) -> Result<Response<RecoverMemberResponse>, Status> {
        let none = || Status::failed_precondition("this node runs no placement member");
        let member = self.0.clone().ok_or_else(none)?;
        let RecoverMemberRequest { lost, carry_out } = request.into_inner();
        // The recovery continues if the caller disconnects, so that it is not left half done.
        let work =
            tokio::spawn(async move { unsafe_recovery::recover(&member, lost, carry_out).await });
        let outcome = work.await.map_err(|error| Status::internal(error.to_string()))?;
        Ok(Response::new(match outcome {
            Ok(Survivor { name, silent }) => {
                RecoverMemberResponse { refusal: String::new(), survivor: name, silent }
            }
            Err(refusal) => RecoverMemberResponse { refusal, ..Default::default() },
        }))
    }
}
