//! The calls for decommissioning, store labels and placement rules. Only Esker's placement driver
//! serves them.

use esker_model::StoreId;
use esker_rpc::proto::esker::placement_admin_client::PlacementAdminClient;
use esker_rpc::proto::esker::{
    PlacementRule, RemoveRuleRequest, RemoveRuleResponse, RetireStoreRequest, RetireStoreResponse,
    Retirement, RulesRequest, RulesResponse, SetRuleRequest, SetRuleResponse, SetStoreRequest,
    SetStoreResponse,
};
use esker_rpc::proto::metapb::StoreLabel;
use esker_rpc::proto::pdpb::ResponseHeader;
use esker_rpc::server::MAX_MESSAGE_BYTES;

use super::{HasHeader, PlacementCalls};
use crate::error::ClientError;

impl_has_header!(
    RemoveRuleResponse,
    RetireStoreResponse,
    RulesResponse,
    SetRuleResponse,
    SetStoreResponse,
);

impl PlacementCalls {
    /// Starts or cancels the decommissioning of a store, and returns at once, with the reason if
    /// placement refuses. `successor` is the store that takes over its replicas, if there is one.
    /// [`AdminClient::decommission_store`](crate::AdminClient::decommission_store) also retries
    /// transient refusals.
    pub async fn decommission_store(
        &self,
        store: StoreId,
        how: Retirement,
        successor: Option<StoreId>,
    ) -> Result<RetireStoreResponse, ClientError> {
        let (how, successor) = (i32::from(how), successor.map_or(0, |store| store.0));
        call!(
            self,
            PlacementAdminClient::retire_store,
            RetireStoreRequest { store_id: store.0, how: how, successor_store_id: successor }
        )
        .await
    }

    /// Sets labels of a store, which override those that it was started with. A label without a
    /// value is removed. With `reset`, all earlier overrides are dropped first.
    pub async fn set_store_labels(
        &self,
        store: StoreId,
        labels: Vec<StoreLabel>,
        reset: bool,
    ) -> Result<SetStoreResponse, ClientError> {
        call!(
            self,
            PlacementAdminClient::set_store,
            SetStoreRequest { store_id: store.0, labels: labels, reset_labels: reset }
        )
        .await
    }

    /// The placement rules, and the stores that they lack. With `with_regions`, placement also
    /// counts the regions that violate the rules.
    pub async fn rules(&self, with_regions: bool) -> Result<RulesResponse, ClientError> {
        call!(self, PlacementAdminClient::rules, RulesRequest { with_regions: with_regions }).await
    }

    /// Adds a placement rule, or replaces the rule with the same name. `location` lists the labels
    /// that describe where a store is, and only the rule `default` sets it.
    pub async fn set_rule(
        &self,
        rule: PlacementRule,
        location: Vec<String>,
    ) -> Result<SetRuleResponse, ClientError> {
        let rule = Some(rule);
        call!(
            self,
            PlacementAdminClient::set_rule,
            SetRuleRequest { rule: rule, location_labels: location }
        )
        .await
    }

    /// Removes a rule for replicas.
    pub async fn remove_rule(&self, name: &str) -> Result<RemoveRuleResponse, ClientError> {
        let name = name.to_string();
        call!(self, PlacementAdminClient::remove_rule, RemoveRuleRequest { name: name }).await
    }
}
