//! etcd's API on a placement member. Without the feature `etcd`, only the few calls that TiKV's Go
//! clients need are served.

use std::sync::Arc;

use esker_client::TxnClient;
use esker_model::StoreId;
use esker_placement::{PlacementServer, ReplicatedState};
use esker_rpc::channel::Dialer;
use esker_rpc::server::InlineService;
use tokio::task::JoinHandle;
use tonic::service::Routes;

use crate::NodeSettings;

#[cfg(feature = "etcd")]
pub(super) struct Etcd(esker_etcd::EtcdServer);

#[cfg(feature = "etcd")]
impl Etcd {
    /// Adds the services to `routes`.
    pub fn serve(
        routes: Routes,
        placement: &PlacementServer,
        member: Arc<dyn ReplicatedState>,
        dialer: Dialer,
        settings: &NodeSettings,
    ) -> (Routes, Etcd) {
        let bytes = settings.etcd_bytes();
        let server = esker_etcd::EtcdServer::new(placement.clone(), member, dialer, bytes);
        (routes.into_axum_router().merge(server.router()).into(), Etcd(server))
    }

    pub fn inline_service(&self) -> Option<Arc<dyn InlineService>> {
        Some(self.0.inline_service())
    }

    /// Starts the sequencer's task.
    pub fn start(self, client: TxnClient, store: Option<StoreId>) -> Option<JoinHandle<()>> {
        let client = client.on_behalf_of(esker_rpc::proto::kvrpcpb::Requester::Etcd);
        Some(super::critical_task::spawn("the etcd sequencer", self.0.run(client, store)))
    }
}

#[cfg(not(feature = "etcd"))]
pub(super) struct Etcd;

#[cfg(not(feature = "etcd"))]
impl Etcd {
    pub fn serve(
        routes: Routes,
        placement: &PlacementServer,
        _: Arc<dyn ReplicatedState>,
        _: Dialer,
        _: &NodeSettings,
    ) -> (Routes, Etcd) {
        let routes = routes.add_service(placement.etcd_kv_service());
        (routes.add_service(placement.etcd_cluster_service()), Etcd)
    }

    pub fn inline_service(&self) -> Option<Arc<dyn InlineService>> {
        None
    }

    pub fn start(self, _: TxnClient, _: Option<StoreId>) -> Option<JoinHandle<()>> {
        None
    }
}
