//! The gRPC service `pdpb.PD`: all its methods. Their logic is in the other modules of [`crate::server`].

use std::future::Future;
use std::sync::Arc;

use esker_rpc::auth::{Access, Denied};
use esker_rpc::proto::pdpb;
use esker_rpc::proto::pdpb::pd_server::Pd;
use esker_rpc::server::scheme;
use tokio::time::Instant;
use tonic::codegen::BoxStream;
use tonic::{Request, Response, Status, Streaming};

use super::headers::{RequestWithHeader, ResponseWithHeader};
use super::{global_config, service, streams, tikv_client, timestamps};
use crate::leader::LeaderState;
use crate::server::lookup::Client;
use crate::server::{MIN_STREAM_LIFE, Refusal, Shared, gc, regions, rights, splits, stores};
use crate::state::MemberInfo;

/// The `pdpb.PD` service of one placement member.
pub struct PdService {
    shared: Arc<Shared>,
}

impl PdService {
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        Self { shared }
    }

    /// Serves a lookup of one region, whose result the client caches.
    async fn lookup<Q, F>(
        &self,
        request: Request<Q>,
        handle: impl Fn(Arc<LeaderState>, Q, Client) -> F + Send + Sync,
    ) -> Result<Response<pdpb::GetRegionResponse>, Status>
    where
        Q: RequestWithHeader + Clone + Sync,
        F: Future<Output = Result<pdpb::GetRegionResponse, Refusal>> + Send,
    {
        let client = Client::of(&request);
        if !tikv_client::is_sender(request.metadata().as_ref()) {
            return unary(&self.shared, request, |leader_state, request| {
                handle(leader_state, request, client)
            })
            .await;
        }
        unary(&self.shared, request, |leader_state, request| async move {
            let lookup = || handle(Arc::clone(&leader_state), request.clone(), client.clone());
            tikv_client::with_live_leader(&leader_state, lookup).await
        })
        .await
    }
}

/// Serves a unary request, if this member leads and the request is for its cluster.
pub(in crate::server) async fn unary<Q, R, F>(
    shared: &Shared,
    request: Request<Q>,
    handle: impl FnOnce(Arc<LeaderState>, Q) -> F + Send,
) -> Result<Response<R>, Status>
where
    Q: RequestWithHeader,
    R: ResponseWithHeader,
    F: Future<Output = Result<R, Refusal>> + Send,
{
    let request = request.into_inner();
    record_cluster_id(shared, request.header());
    let result = on_leader(shared, |leader_state| async move {
        shared.check_cluster(&leader_state, request.header())?;
        handle(leader_state, request).await
    });
    shared.respond(result.await?)
}

/// Like [`unary`], but `check` must first authorise the caller.
pub(in crate::server) async fn checked_unary<Q, R, F>(
    shared: &Shared,
    request: Request<Q>,
    check: impl FnOnce(&Access, &LeaderState, &Q) -> Result<(), Denied> + Send,
    handle: impl FnOnce(Arc<LeaderState>, Q) -> F + Send,
) -> Result<Response<R>, Status>
where
    Q: RequestWithHeader,
    R: ResponseWithHeader,
    F: Future<Output = Result<R, Refusal>> + Send,
{
    let access = Access::of(request.extensions());
    unary(shared, request, |leader_state, request| async move {
        check(&access, &leader_state, &request)?;
        handle(leader_state, request).await
    })
    .await
}

/// Runs a handler that only the leader may serve. Fails if this member does not lead, or has
/// stopped leading when the handler returns.
pub(in crate::server) async fn on_leader<R, F>(
    shared: &Shared,
    handler: impl FnOnce(Arc<LeaderState>) -> F + Send,
) -> Result<R, Status>
where
    R: Send,
    F: Future<Output = R> + Send,
{
    let leader_state = shared.leader_state().await?;
    let result = handler(Arc::clone(&leader_state)).await;
    // The leader was confirmed before the handler ran. A term that has ended since may have cut it short.
    if leader_state.current().await.is_err() {
        return Err(shared.not_leader());
    }
    Ok(result)
}

/// Tells the replicated state which cluster a request is for.
fn record_cluster_id(shared: &Shared, header: Option<&pdpb::RequestHeader>) {
    if let Some(header) = header
        && header.cluster_id != 0
    {
        shared.state.heard_of_cluster(header.cluster_id);
    }
}

/// A member as a message. Its URLs have `scheme`, by which the caller connected.
pub(in crate::server) fn member_message(scheme: &str, member: &MemberInfo) -> pdpb::Member {
    let url = format!("{scheme}://{}", member.address);
    pdpb::Member {
        name: member.name.clone(),
        member_id: member.id.0,
        peer_urls: vec![url.clone()],
        client_urls: vec![url],
        binary_version: env!("CARGO_PKG_VERSION").to_owned(),
        ..Default::default()
    }
}

service! {
    impl Pd for PdService;

    unary {
        is_bootstrapped(pdpb::IsBootstrappedRequest)
            -> pdpb::IsBootstrappedResponse = stores::is_bootstrapped,
        alloc_id(pdpb::AllocIdRequest) -> pdpb::AllocIdResponse = stores::alloc_id,
        get_store(pdpb::GetStoreRequest) -> pdpb::GetStoreResponse = stores::get_store,
        get_all_stores(pdpb::GetAllStoresRequest)
            -> pdpb::GetAllStoresResponse = stores::get_all_stores,
        get_cluster_config(pdpb::GetClusterConfigRequest)
            -> pdpb::GetClusterConfigResponse = stores::get_cluster_config,
        put_cluster_config(pdpb::PutClusterConfigRequest)
            -> pdpb::PutClusterConfigResponse = stores::put_cluster_config,
        get_gc_safe_point(pdpb::GetGcSafePointRequest)
            -> pdpb::GetGcSafePointResponse = stores::get_gc_safe_point,
        update_gc_safe_point(pdpb::UpdateGcSafePointRequest)
            -> pdpb::UpdateGcSafePointResponse = stores::update_gc_safe_point,
        update_service_gc_safe_point(pdpb::UpdateServiceGcSafePointRequest)
            -> pdpb::UpdateServiceGcSafePointResponse = stores::update_service_gc_safe_point,
        get_min_ts(pdpb::GetMinTsRequest) -> pdpb::GetMinTsResponse = stores::get_min_ts,
        scatter_region(pdpb::ScatterRegionRequest)
            -> pdpb::ScatterRegionResponse = regions::scatter_region,
        get_operator(pdpb::GetOperatorRequest) -> pdpb::GetOperatorResponse = regions::get_operator,
        split_regions(pdpb::SplitRegionsRequest)
            -> pdpb::SplitRegionsResponse = splits::split_regions,
        split_and_scatter_regions(pdpb::SplitAndScatterRegionsRequest)
            -> pdpb::SplitAndScatterRegionsResponse = splits::split_and_scatter_regions,
        advance_gc_safe_point(pdpb::AdvanceGcSafePointRequest)
            -> pdpb::AdvanceGcSafePointResponse = gc::advance_gc_safe_point,
        advance_txn_safe_point(pdpb::AdvanceTxnSafePointRequest)
            -> pdpb::AdvanceTxnSafePointResponse = gc::advance_txn_safe_point,
        set_gc_barrier(pdpb::SetGcBarrierRequest)
            -> pdpb::SetGcBarrierResponse = gc::set_gc_barrier,
        delete_gc_barrier(pdpb::DeleteGcBarrierRequest)
            -> pdpb::DeleteGcBarrierResponse = gc::delete_gc_barrier,
        get_gc_state(pdpb::GetGcStateRequest) -> pdpb::GetGcStateResponse = gc::get_gc_state,
        set_external_timestamp(pdpb::SetExternalTimestampRequest)
            -> pdpb::SetExternalTimestampResponse = gc::set_external_timestamp,
        get_external_timestamp(pdpb::GetExternalTimestampRequest)
            -> pdpb::GetExternalTimestampResponse = gc::get_external_timestamp,
    }

    async fn get_cluster_info(
        &self,
        _: Request<pdpb::GetClusterInfoRequest>,
    ) -> Result<Response<pdpb::GetClusterInfoResponse>, Status> {
        self.shared.respond(Ok(pdpb::GetClusterInfoResponse {
            service_modes: vec![pdpb::ServiceMode::PdSvcMode.into()],
            tso_urls: Vec::new(),
            ..Default::default()
        }))
    }

    /// Every member serves this, for any header, because clients learn from it which cluster this
    /// is and which member leads. The order of the members matters: see `server/member_probe.rs`.
    async fn get_members(
        &self,
        request: Request<pdpb::GetMembersRequest>,
    ) -> Result<Response<pdpb::GetMembersResponse>, Status> {
        let shared = &self.shared;
        let scheme = scheme(request.extensions());
        let member_message = |member: &MemberInfo| member_message(scheme, member);
        record_cluster_id(shared, request.into_inner().header.as_ref());
        // Clients call this once when they connect, so it is worth waiting for a leader that is
        // just being elected.
        let probe = shared.probe_members().await;
        if shared.cluster_id().is_none() {
            return Err(Status::unavailable("the cluster's id is not known yet"));
        }
        let leader = probe.leader.as_ref().map(member_message);
        shared.respond(Ok(pdpb::GetMembersResponse {
            members: probe.members.iter().map(member_message).collect(),
            etcd_leader: leader.clone(),
            leader,
            ..Default::default()
        }))
    }

    async fn tso(
        &self,
        request: Request<Streaming<pdpb::TsoRequest>>,
    ) -> Result<Response<BoxStream<pdpb::TsoResponse>>, Status> {
        let opened = Instant::now();
        let leader_state = self.shared.leader_state_within(MIN_STREAM_LIFE).await?;
        let outlives_term = tikv_client::is_sender(request.metadata().as_ref());
        let (shared, requests) = (Arc::clone(&self.shared), request.into_inner());
        let responses = timestamps::respond(shared, leader_state, requests, opened, outlives_term);
        Ok(Response::new(responses))
    }

    async fn region_heartbeat(
        &self,
        request: Request<Streaming<pdpb::RegionHeartbeatRequest>>,
    ) -> Result<Response<BoxStream<pdpb::RegionHeartbeatResponse>>, Status> {
        let leader_state = self.shared.leader_state().await?;
        let (access, reports) = (Access::of(request.extensions()), request.into_inner());
        let commands =
            streams::region_heartbeats(Arc::clone(&self.shared), leader_state, access, reports);
        Ok(Response::new(commands))
    }

    async fn query_region(
        &self,
        request: Request<Streaming<pdpb::QueryRegionRequest>>,
    ) -> Result<Response<BoxStream<pdpb::QueryRegionResponse>>, Status> {
        let leader_state = self.shared.leader_state().await?;
        let client = Client::of_stream(&request);
        let requests = request.into_inner();
        let responses =
            streams::region_queries(Arc::clone(&self.shared), leader_state, requests, client);
        Ok(Response::new(responses))
    }

    async fn bootstrap(
        &self,
        request: Request<pdpb::BootstrapRequest>,
    ) -> Result<Response<pdpb::BootstrapResponse>, Status> {
        let check = |access: &Access, state: &LeaderState, request: &pdpb::BootstrapRequest| {
            rights::check_registration(access, state, request.store.as_ref())
        };
        checked_unary(&self.shared, request, check, |leader_state, request| {
            stores::bootstrap(&self.shared, leader_state, request)
        })
        .await
    }

    async fn put_store(
        &self,
        request: Request<pdpb::PutStoreRequest>,
    ) -> Result<Response<pdpb::PutStoreResponse>, Status> {
        let check = |access: &Access, state: &LeaderState, request: &pdpb::PutStoreRequest| {
            rights::check_registration(access, state, request.store.as_ref())
        };
        checked_unary(&self.shared, request, check, stores::put_store).await
    }

    async fn store_heartbeat(
        &self,
        request: Request<pdpb::StoreHeartbeatRequest>,
    ) -> Result<Response<pdpb::StoreHeartbeatResponse>, Status> {
        let check = |access: &Access,
                     state: &LeaderState,
                     request: &pdpb::StoreHeartbeatRequest| {
            rights::check_store(access, state, request.stats.as_ref().map_or(0, |it| it.store_id))
        };
        checked_unary(&self.shared, request, check, stores::store_heartbeat).await
    }

    async fn get_region(
        &self,
        request: Request<pdpb::GetRegionRequest>,
    ) -> Result<Response<pdpb::GetRegionResponse>, Status> {
        self.lookup(request, regions::get_region).await
    }

    async fn get_prev_region(
        &self,
        request: Request<pdpb::GetRegionRequest>,
    ) -> Result<Response<pdpb::GetRegionResponse>, Status> {
        let client = Client::of(&request);
        unary(&self.shared, request, |leader_state, request| {
            regions::get_prev_region(leader_state, request, client)
        })
        .await
    }

    async fn get_region_by_id(
        &self,
        request: Request<pdpb::GetRegionByIdRequest>,
    ) -> Result<Response<pdpb::GetRegionResponse>, Status> {
        self.lookup(request, regions::get_region_by_id).await
    }

    async fn scan_regions(
        &self,
        request: Request<pdpb::ScanRegionsRequest>,
    ) -> Result<Response<pdpb::ScanRegionsResponse>, Status> {
        let client = Client::of(&request);
        unary(&self.shared, request, |leader_state, request| {
            regions::scan_regions(leader_state, request, client)
        })
        .await
    }

    async fn batch_scan_regions(
        &self,
        request: Request<pdpb::BatchScanRegionsRequest>,
    ) -> Result<Response<pdpb::BatchScanRegionsResponse>, Status> {
        let client = Client::of(&request);
        unary(&self.shared, request, |leader_state, request| {
            regions::batch_scan_regions(leader_state, request, client)
        })
        .await
    }

    async fn ask_split(
        &self,
        request: Request<pdpb::AskSplitRequest>,
    ) -> Result<Response<pdpb::AskSplitResponse>, Status> {
        let check = |access: &Access, state: &LeaderState, request: &pdpb::AskSplitRequest| {
            rights::check_peers(access, state, &request.region)
        };
        checked_unary(&self.shared, request, check, regions::ask_split).await
    }

    async fn ask_batch_split(
        &self,
        request: Request<pdpb::AskBatchSplitRequest>,
    ) -> Result<Response<pdpb::AskBatchSplitResponse>, Status> {
        let check = |access: &Access, state: &LeaderState, request: &pdpb::AskBatchSplitRequest| {
            rights::check_peers(access, state, &request.region)
        };
        checked_unary(&self.shared, request, check, regions::ask_batch_split).await
    }

    async fn report_batch_split(
        &self,
        request: Request<pdpb::ReportBatchSplitRequest>,
    ) -> Result<Response<pdpb::ReportBatchSplitResponse>, Status> {
        let check =
            |access: &Access, state: &LeaderState, request: &pdpb::ReportBatchSplitRequest| {
                rights::check_peers(access, state, &request.regions)
            };
        checked_unary(&self.shared, request, check, regions::report_batch_split).await
    }

    /// This method and the next two do not check the cluster id, because their requests have no
    /// header.
    async fn store_global_config(
        &self,
        request: Request<pdpb::StoreGlobalConfigRequest>,
    ) -> Result<Response<pdpb::StoreGlobalConfigResponse>, Status> {
        let request = request.into_inner();
        on_leader(&self.shared, |leader_state| global_config::store(leader_state, request))
            .await?
            .map(Response::new)
    }

    async fn load_global_config(
        &self,
        request: Request<pdpb::LoadGlobalConfigRequest>,
    ) -> Result<Response<pdpb::LoadGlobalConfigResponse>, Status> {
        let request = request.into_inner();
        on_leader(&self.shared, |leader_state| global_config::load(leader_state, request))
            .await?
            .map(Response::new)
    }

    async fn watch_global_config(
        &self,
        request: Request<pdpb::WatchGlobalConfigRequest>,
    ) -> Result<Response<BoxStream<pdpb::WatchGlobalConfigResponse>>, Status> {
        let leader_state = self.shared.leader_state().await?;
        let shared = Arc::clone(&self.shared);
        Ok(Response::new(global_config::watch(shared, leader_state, request.into_inner()).await))
    }
}
