//! The client of one store's admin service. Each connection carries one request, with a timeout.

use std::time::Duration;

use esker_model::{LogIndex, RegionId, StoreId, Term};
use esker_rpc::channel::Dialer;
use esker_rpc::proto::esker as wire;
use esker_rpc::proto::esker::admin_client::AdminClient;
use esker_rpc::server::MAX_MESSAGE_BYTES;
use tonic::transport::{Channel, Endpoint};

use crate::error::ClientError;

/// How long a store may take to accept a connection, and to respond.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// The response timeout of a consistency check, which the store ends after 5 minutes.
pub(super) const CHECK_TIMEOUT: Duration = Duration::from_secs(310);

/// Connects to one of the cluster's servers, or returns why that failed.
pub(super) async fn connect(
    dialer: &Dialer,
    address: &str,
    adjusted: impl FnOnce(Endpoint) -> Endpoint,
) -> Result<Channel, String> {
    let with_timeout = |endpoint: Endpoint| adjusted(endpoint.connect_timeout(CONNECT_TIMEOUT));
    dialer.connect_as(address, with_timeout).await
}

/// A connection to the admin service of one store, for one request. A request ends within 10 s, and
/// the check of a region within 310 s. An error that concerns a region (the store does not lead it,
/// say) is a `region_error` in the response. If the store does not respond in time, or responds
/// with a status, the call fails with `OutcomeUnknown`.
pub struct StoreAdmin {
    store: StoreId,
    address: String,
    client: AdminClient<Channel>,
}

impl StoreAdmin {
    pub(super) async fn connect(
        dialer: &Dialer,
        store: StoreId,
        address: String,
        max_wait: Duration,
    ) -> Result<Self, ClientError> {
        match connect(dialer, &address, |endpoint| endpoint.timeout(max_wait)).await {
            Ok(channel) => {
                // A page of replicas may have many long bounds.
                let client = AdminClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
                Ok(StoreAdmin { store, address, client })
            }
            Err(reason) => Err(ClientError::StoreUnreachable { store, address, reason }),
        }
    }

    /// Fails if the address leads to another store.
    pub(super) async fn check_identity(mut self, cluster_id: u64) -> Result<Self, ClientError> {
        let response = self.client.store_detail(wire::StoreDetailRequest::default()).await;
        let reason = match response.map(tonic::Response::into_inner) {
            Ok(detail) => match (detail.store.map_or(0, |store| store.id), detail.cluster_id) {
                found if found == (self.store.0, cluster_id) => return Ok(self),
                (store, cluster) => format!("this is store {store} of cluster {cluster}"),
            },
            Err(status) => status.message().to_owned(),
        };
        Err(ClientError::StoreUnreachable { store: self.store, address: self.address, reason })
    }

    /// The term of an entry in the log of the store's replica, if the log still has it.
    pub(super) async fn log_term(
        mut self,
        region: RegionId,
        index: LogIndex,
    ) -> Result<Option<Term>, ClientError> {
        let request = wire::LogTermRequest { region_id: region.0, index: index.0 };
        let response = self.client.log_term(request).await;
        let term = self.unwrap_response(response)?.term;
        Ok((term > 0).then_some(Term(term)))
    }

    fn unwrap_response<T>(
        self,
        response: Result<tonic::Response<T>, tonic::Status>,
    ) -> Result<T, ClientError> {
        match response {
            Ok(response) => Ok(response.into_inner()),
            Err(status) => Err(ClientError::StoreUnreachable {
                store: self.store,
                address: self.address,
                reason: status.message().to_owned(),
            }),
        }
    }
}

/// Defines a method for each call that returns the store's response as it is.
macro_rules! calls {
    ($($(#[$doc:meta])* $name:ident($request:ident) -> $response:ident;)*) => {
        impl StoreAdmin {$(
            $(#[$doc])*
            pub async fn $name(
                mut self,
                request: wire::$request,
            ) -> Result<wire::$response, ClientError> {
                let response = self.client.$name(request).await;
                self.unwrap_response(response)
            }
        )*}
    };
}

calls! {
    /// Asks the store to split a region that it leads, without retrying.
    split_region(SplitRegionRequest) -> SplitRegionResponse;
    /// Asks the store to transfer a region's leadership, without retrying. Only placement's map
    /// shows whether the transfer succeeded.
    transfer_leader(TransferLeaderRequest) -> TransferLeaderResponse;
    /// The state of the store's replica of a region.
    region_detail(RegionDetailRequest) -> RegionDetailResponse;
    /// Runs a consistency check on the replicas of a region that it leads.
    check_region(CheckRegionRequest) -> CheckRegionResponse;
    /// A page of all replicas that the store has.
    replicas(ReplicasRequest) -> ReplicasResponse;
    /// Removes all permanently lost replicas from a region that has no leader.
    recover_region(RecoverRegionRequest) -> RecoverRegionResponse;
    /// Removes the witnesses of regions that have no other replica left.
    remove_witnesses(RemoveWitnessesRequest) -> RemoveWitnessesResponse;
    /// Creates an empty region.
    create_region(CreateRegionRequest) -> CreateRegionResponse;
}
