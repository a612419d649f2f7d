//! Placement rules, and the store labels that they refer to. A refusal changes nothing, and returns
//! `Refused`.

use esker_model::StoreId;
use esker_rpc::proto::esker::PlacementRule;
use esker_rpc::proto::metapb;

use super::AdminClient;
use crate::error::ClientError;

#[doc(hidden)]
impl AdminClient {
    /// Sets labels of a store. See
    /// [`PlacementCalls::set_store_labels`](crate::placement::PlacementCalls::set_store_labels).
    ///
    /// # Errors
    /// `Refused` with the reason, if nothing was changed.
    pub async fn set_store_labels(
        &self,
        store: StoreId,
        labels: Vec<metapb::StoreLabel>,
        reset: bool,
    ) -> Result<(), ClientError> {
        let response = self.placement.calls().set_store_labels(store, labels, reset).await?;
        accepted(format!("store {store} was not changed"), response.refusal)
    }

    /// Adds a rule for replicas, or replaces the rule with the same name. See
    /// [`PlacementCalls::set_rule`](crate::placement::PlacementCalls::set_rule).
    ///
    /// # Errors
    /// `Refused` with the reason, if the rule is invalid or cannot be met.
    pub async fn set_rule(
        &self,
        rule: PlacementRule,
        location: Vec<String>,
    ) -> Result<(), ClientError> {
        let what = format!("the rule `{}` was not set", rule.name);
        accepted(what, self.placement.calls().set_rule(rule, location).await?.refusal)
    }

    /// Removes a rule for replicas.
    ///
    /// # Errors
    /// `Refused` if there is none of this name.
    pub async fn remove_rule(&self, name: &str) -> Result<(), ClientError> {
        let what = format!("the rule `{name}` was not removed");
        accepted(what, self.placement.calls().remove_rule(name).await?.refusal)
    }
}

fn accepted(what: String, reason: String) -> Result<(), ClientError> {
    if reason.is_empty() { Ok(()) } else { Err(ClientError::refused(what, reason)) }
}
