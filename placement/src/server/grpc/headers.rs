//! Access to the header that every request and response carries.

use esker_rpc::proto::{bulkpb, esker, keyspacepb, ownershippb, pdpb, upgradepb};

/// A request whose header names the cluster that it is for.
pub(crate) trait RequestWithHeader: Send + 'static {
    fn header(&self) -> Option<&pdpb::RequestHeader>;
}

/// A response whose header names the cluster that responds, or the error.
pub(crate) trait ResponseWithHeader: Default + Send + 'static {
    fn set_header(&mut self, header: pdpb::ResponseHeader);
}

macro_rules! requests {
    ($($package:ident::$name:ident),* $(,)?) => {$(
        impl RequestWithHeader for $package::$name {
            fn header(&self) -> Option<&pdpb::RequestHeader> {
                self.header.as_ref()
            }
        }
    )*};
}

macro_rules! responses {
    ($($package:ident::$name:ident),* $(,)?) => {$(
        impl ResponseWithHeader for $package::$name {
            fn set_header(&mut self, header: pdpb::ResponseHeader) {
                self.header = Some(header);
            }
        }
    )*};
}

// `service!` implements the trait for the requests in its tables.
requests![
    esker::SchedulingRequest,
    keyspacepb::GetAllKeyspacesRequest,
    keyspacepb::LoadKeyspaceByIdRequest,
    keyspacepb::LoadKeyspaceRequest,
    keyspacepb::LookupKeyspaceRequest,
    keyspacepb::CreateKeyspaceRequest,
    keyspacepb::UpdateKeyspaceStateRequest,
    pdpb::AskBatchSplitRequest,
    pdpb::AskSplitRequest,
    pdpb::BatchScanRegionsRequest,
    pdpb::BootstrapRequest,
    pdpb::GetRegionByIdRequest,
    pdpb::GetRegionRequest,
    pdpb::PutStoreRequest,
    pdpb::ReportBatchSplitRequest,
    pdpb::ScanRegionsRequest,
    pdpb::StoreHeartbeatRequest,
    upgradepb::GetClusterVersionRequest,
    upgradepb::SyncStoreRequest,
];

responses![
    bulkpb::Done,
    bulkpb::GetBypassesResponse,
    bulkpb::GetMetadataResponse,
    bulkpb::GetStatusResponse,
    bulkpb::RestoreMetadataResponse,
    esker::CancelOperatorResponse,
    esker::ChangeReplicasResponse,
    esker::GcStatusResponse,
    esker::HoldSnapshotsResponse,
    ownershippb::GetOwnershipResponse,
    esker::MapFaultsResponse,
    esker::MergeProgressResponse,
    esker::MergeRegionResponse,
    esker::OperatorsResponse,
    esker::PlanScatterResponse,
    esker::RemoveRuleResponse,
    esker::RemoveStoresResponse,
    esker::RetireStoreResponse,
    esker::RulesResponse,
    esker::SchedulingResponse,
    esker::SetRuleResponse,
    esker::SetStoreResponse,
    esker::StoreStatesResponse,
    keyspacepb::GetAllKeyspacesResponse,
    keyspacepb::LoadKeyspaceResponse,
    keyspacepb::LookupKeyspaceResponse,
    keyspacepb::CreateKeyspaceResponse,
    keyspacepb::UpdateKeyspaceStateResponse,
    keyspacepb::WatchKeyspacesResponse,
    pdpb::AdvanceGcSafePointResponse,
    pdpb::AdvanceTxnSafePointResponse,
    pdpb::AllocIdResponse,
    pdpb::AskBatchSplitResponse,
    pdpb::AskSplitResponse,
    pdpb::BatchScanRegionsResponse,
    pdpb::BootstrapResponse,
    pdpb::DeleteGcBarrierResponse,
    pdpb::GetAllStoresResponse,
    pdpb::GetClusterConfigResponse,
    pdpb::GetClusterInfoResponse,
    pdpb::GetExternalTimestampResponse,
    pdpb::GetGcSafePointResponse,
    pdpb::GetGcStateResponse,
    pdpb::GetMembersResponse,
    pdpb::GetMinTsResponse,
    pdpb::GetOperatorResponse,
    pdpb::GetRegionResponse,
    pdpb::GetStoreResponse,
    pdpb::IsBootstrappedResponse,
    pdpb::PutClusterConfigResponse,
    pdpb::PutStoreResponse,
    pdpb::QueryRegionResponse,
    pdpb::RegionHeartbeatResponse,
    pdpb::ReportBatchSplitResponse,
    pdpb::ScanRegionsResponse,
    pdpb::ScatterRegionResponse,
    pdpb::SetExternalTimestampResponse,
    pdpb::SetGcBarrierResponse,
    pdpb::SplitAndScatterRegionsResponse,
    pdpb::SplitRegionsResponse,
    pdpb::StoreHeartbeatResponse,
    pdpb::TsoResponse,
    pdpb::UpdateGcSafePointResponse,
    pdpb::UpdateServiceGcSafePointResponse,
    pdpb::WatchGlobalConfigResponse,
    upgradepb::GetClusterVersionResponse,
    upgradepb::SyncStoreResponse,
];
