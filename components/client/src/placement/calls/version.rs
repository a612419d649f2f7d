//! The calls about the cluster version.

use std::time::Duration;

use esker_model::{ClusterVersion, FeatureGate, StoreId};
use esker_rpc::proto::pdpb::pd_client::PdClient;
use esker_rpc::proto::pdpb::{
    EventType, GlobalConfigItem, LoadGlobalConfigRequest, ResponseHeader, StoreGlobalConfigRequest,
};
use esker_rpc::proto::upgradepb::upgrade_client::UpgradeClient;
use esker_rpc::proto::upgradepb::{
    GetClusterVersionRequest, GetClusterVersionResponse, SyncStoreRequest, SyncStoreResponse,
};
use esker_rpc::server::MAX_MESSAGE_BYTES;
use esker_rpc::version::{HOLD_NAME, HOLD_PATH};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::error::ClientError;
use crate::placement::{HasHeader, PlacementCalls, PlacementClient};

impl_has_header!(GetClusterVersionResponse, SyncStoreResponse);

/// The cluster version, and what keeps it from advancing.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClusterVersionStatus {
    /// The version whose features are in use.
    pub version: ClusterVersion,
    /// The oldest version that a node may have. It is briefly ahead of `version` during an advance.
    pub floor: ClusterVersion,
    /// The newest version that placement's leader supports.
    pub latest: ClusterVersion,
    /// Whether an operator holds the version back.
    pub is_held: bool,
    /// One line for each node that keeps the version from advancing.
    pub waiting_for: Vec<String>,
}

/// The cluster version as a client knows it.
pub(in crate::placement) struct KnownVersion {
    gate: FeatureGate,
    /// When placement last told it.
    told: Mutex<Option<Instant>>,
}

impl Default for KnownVersion {
    fn default() -> Self {
        KnownVersion { gate: FeatureGate::new(ClusterVersion::V0_2), told: Mutex::default() }
    }
}

impl PlacementClient {
    /// The features that this client knows the cluster to have.
    pub(crate) fn features(&self) -> &FeatureGate {
        &self.calls.shared.version.gate
    }

    /// Asks for the cluster's features, unless the last response is younger than `max_age`.
    pub(crate) async fn refresh_features(&self, max_age: Duration) -> Result<(), ClientError> {
        let known = &self.calls.shared.version;
        if known.told.lock().is_some_and(|told| told.elapsed() < max_age) {
            return Ok(());
        }
        let status =
            call!(self.calls, UpgradeClient::get_cluster_version, GetClusterVersionRequest {});
        known.gate.advance(ClusterVersion::from_bits(status.await?.version));
        *known.told.lock() = Some(Instant::now());
        Ok(())
    }
}

/// A response that has no header, because its call is refused with a gRPC status.
struct Headerless<T>(T);

impl<T> HasHeader for Headerless<T> {
    fn header(&self) -> Option<&ResponseHeader> {
        static SUCCESS: ResponseHeader = ResponseHeader { cluster_id: 0, error: None };
        Some(&SUCCESS)
    }
}

impl PlacementCalls {
    /// The cluster version, and what keeps it from advancing.
    pub async fn cluster_version(&self) -> Result<ClusterVersionStatus, ClientError> {
        let status = call!(self, UpgradeClient::get_cluster_version, GetClusterVersionRequest {});
        let status = status.await?;
        let hold = self.shared.call("load_global_config", |route, _| async move {
            let (names, config_path) = (vec![HOLD_NAME.to_owned()], HOLD_PATH.to_owned());
            let request = LoadGlobalConfigRequest { names, config_path };
            let loaded = PdClient::new(route.channel).load_global_config(request).await;
            loaded.map(|response| response.map(Headerless))
        });
        let Headerless(hold) = hold.await?;
        Ok(ClusterVersionStatus {
            version: ClusterVersion::from_bits(status.version),
            floor: ClusterVersion::from_bits(status.floor),
            latest: ClusterVersion::from_bits(status.latest),
            is_held: hold.items.iter().any(|item| item.error.is_none()),
            waiting_for: status.waiting_for,
        })
    }

    /// Keeps the cluster version where it is, or lets it advance again. A hold is durable. It does not stop
    /// an advance that has begun: see [`ClusterVersionStatus::floor`].
    pub async fn hold_cluster_version(&self, is_held: bool) -> Result<(), ClientError> {
        let kind = if is_held { EventType::Put } else { EventType::Delete };
        let stored = self.shared.call("store_global_config", |route, _| async move {
            let change = GlobalConfigItem {
                name: HOLD_NAME.to_owned(),
                value: "held".to_owned(),
                kind: kind.into(),
                ..Default::default()
            };
            let (changes, config_path) = (vec![change], HOLD_PATH.to_owned());
            let request = StoreGlobalConfigRequest { changes, config_path };
            let stored = PdClient::new(route.channel).store_global_config(request).await;
            stored.map(|response| response.map(Headerless))
        });
        stored.await.map(drop)
    }

    /// For stores. Reports the version for which the store has sealed its directory. Returns the cluster
    /// version, and the floor for which it is to be sealed.
    pub async fn sync_cluster_version(
        &self,
        store: StoreId,
        sealed: ClusterVersion,
    ) -> Result<(ClusterVersion, ClusterVersion), ClientError> {
        let synced = call!(
            self,
            UpgradeClient::sync_store,
            SyncStoreRequest { store_id: store.0, sealed: sealed.to_bits() }
        );
        let synced = synced.await?;
        Ok((ClusterVersion::from_bits(synced.version), ClusterVersion::from_bits(synced.floor)))
    }
}
