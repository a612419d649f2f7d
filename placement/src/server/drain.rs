//! Store administration: decommissioning, its cancellation, and labels. Weights and limits are in
//! [`super::scheduling`].
//!
//! Every change is durable before it is acknowledged.

use std::sync::Arc;

use esker_model::StoreId;
use esker_model::labels::canonical_key;
use esker_model::limits::MAX_LABEL_BYTES;
use esker_rpc::proto::{esker as wire, metapb};
use thiserror::Error;

use super::validation::{self, MAX_LABELS};
use super::{Refusal, convert};
use crate::leader::LeaderState;
use crate::map::{Label, StoreSettings, StoreState};
use crate::schedule::drain::{self, DrainPlan, RemovalMode};
use crate::state::Fact;

/// Why a store's labels were not changed. Each message continues "store A was not changed".
#[derive(Clone, Debug, PartialEq, Eq, Error)]
enum SettingError {
    #[error("there is no such store: `esker store list` shows those that exist")]
    Unknown,
    #[error("it has left the cluster")]
    Gone,
    #[error("the label `{key}` is given twice")]
    Twice { key: String },
    #[error(
        "a label needs a name, and its name and value may each have up to {MAX_LABEL_BYTES} bytes"
    )]
    Label,
    #[error("a store can have at most {MAX_LABELS} labels")]
    TooMany,
}

/// Starts or cancels the removal of a store.
pub async fn decommission_store(
    leader_state: Arc<LeaderState>,
    request: wire::RetireStoreRequest,
) -> Result<wire::RetireStoreResponse, Refusal> {
    let id = StoreId(request.store_id);
    let named = Some(StoreId(request.successor_store_id)).filter(|store| *store != StoreId(0));
    let how = match request.how() {
        wire::Retirement::Drain => RemovalMode::Drain,
        wire::Retirement::Remove => RemovalMode::Remove,
        wire::Retirement::Replace => RemovalMode::Replace(named),
        wire::Retirement::Force => RemovalMode::Force,
        wire::Retirement::Cancel => RemovalMode::Cancel,
        wire::Retirement::Unknown => {
            return Err(Refusal::invalid("the request does not say how the store is to leave"));
        }
    };
    let guard = leader_state.lock_facts().await;
    let now = leader_state.clock.awake();
    let planned = drain::plan(&leader_state.cluster.read().view(now), id, how);
    let DrainPlan { state, successor } = match planned {
        Ok(planned) => planned,
        Err(refused) => {
            return Ok(wire::RetireStoreResponse {
                refusal: refused.to_string(),
                is_passing: refused.is_passing(),
                ..Default::default()
            });
        }
    };
    let mut store =
        leader_state.cluster.read().stores.get(id).cloned().ok_or_else(|| unknown(id))?;
    let is_new = store.descriptor.state != state;
    store.descriptor.state = state;
    if state == StoreState::Tombstone {
        // A tombstone's id is never reused, so its settings no longer matter.
        store.settings =
            StoreSettings { is_pruned: store.settings.is_pruned, ..Default::default() };
    }
    store.settings.successor = successor;
    let mut facts = vec![settings_fact(id, &store.settings)];
    if is_new {
        facts.push(Fact::Store(Box::new(convert::stored_store(&store))));
    }
    guard
        .commit(facts, move |leader_state, _| {
            let request = match how {
                RemovalMode::Drain => "drain",
                RemovalMode::Remove => "remove",
                RemovalMode::Replace(_) => "replace",
                RemovalMode::Force => "remove by force",
                RemovalMode::Cancel => "cancel",
            };
            tracing::info!(store = %id, request, "a store's removal was requested or cancelled");
            let mut cluster = leader_state.cluster.write();
            cluster.stores.set(id, store.settings, now);
            if state == StoreState::Tombstone {
                cluster.put_store(store.descriptor, now);
            } else if is_new {
                cluster.stores.set_state(id, state, now);
            }
        })
        .await?;
    let successor_store_id = successor.map_or(0, |store| store.0);
    Ok(wire::RetireStoreResponse { successor_store_id, ..Default::default() })
}

/// Hides the tombstones from all lists. A tombstone that still holds a region's replica stays
/// listed, because a recovery of that region must know that the store is lost.
pub(super) async fn prune_tombstones(leader_state: &LeaderState) -> Result<(), Refusal> {
    let guard = leader_state.lock_facts().await;
    let pruned: Vec<StoreId> = {
        let cluster = leader_state.cluster.read();
        let gone = cluster.stores.listed().map(|store| &store.descriptor);
        let gone = gone.filter(|store| store.state == StoreState::Tombstone).map(|store| store.id);
        let gone: Vec<_> = gone.filter(|id| cluster.regions.replica_count(*id) == 0).collect();
        if gone.is_empty() {
            return Ok(());
        }
        if !cluster.regions.covers_all_keys() {
            let why = "placement has not heard of all regions yet: try again in 10 s";
            return Err(Refusal::Status(tonic::Status::unavailable(why)));
        }
        gone
    };
    let settings = StoreSettings { is_pruned: true, ..StoreSettings::default() };
    let facts = pruned.iter().map(|id| settings_fact(*id, &settings)).collect();
    guard
        .commit(facts, move |leader_state, _| {
            let mut cluster = leader_state.cluster.write();
            // The set of stores is unchanged, so the cooldown before replicas move does not start
            // again.
            let changed = cluster.stores.changed();
            for id in pruned {
                cluster.stores.set(id, settings.clone(), changed);
            }
        })
        .await?;
    Ok(())
}

fn unknown(id: StoreId) -> Refusal {
    Refusal::invalid(format!("store {id} is not known to this cluster"))
}

fn settings_fact(id: StoreId, settings: &StoreSettings) -> Fact {
    Fact::StoreSettings(id.0, convert::rules::settings_message(settings))
}

/// Sets labels of a store.
pub async fn set_store(
    leader_state: Arc<LeaderState>,
    request: wire::SetStoreRequest,
) -> Result<wire::SetStoreResponse, Refusal> {
    let id = StoreId(request.store_id);
    let guard = leader_state.lock_facts().await;
    let known = leader_state.cluster.read().stores.get(id).cloned();
    let settings = match known {
        None => Err(SettingError::Unknown),
        Some(store) if store.descriptor.state == StoreState::Tombstone => Err(SettingError::Gone),
        Some(store) => changed(store.settings, request),
    };
    let settings = match settings {
        Ok(settings) => settings,
        Err(refused) => {
            validation::log_refused(&format_args!("store {id} was not changed: {refused}"));
            let refusal = refused.to_string();
            return Ok(wire::SetStoreResponse { refusal, ..Default::default() });
        }
    };
    guard
        .commit(vec![settings_fact(id, &settings)], move |leader_state, _| {
            leader_state.cluster.write().stores.set(id, settings, leader_state.clock.awake());
        })
        .await?;
    Ok(wire::SetStoreResponse::default())
}

/// A store's settings with the request applied.
fn changed(
    mut settings: StoreSettings,
    request: wire::SetStoreRequest,
) -> Result<StoreSettings, SettingError> {
    if request.reset_labels {
        settings.labels.clear();
    }
    let mut seen = Vec::new();
    for metapb::StoreLabel { key, value } in request.labels {
        let (key, value) = (canonical_key(&key), value.trim().to_owned());
        if key.is_empty() || key.len() > MAX_LABEL_BYTES || value.len() > MAX_LABEL_BYTES {
            return Err(SettingError::Label);
        }
        if seen.contains(&key) {
            return Err(SettingError::Twice { key });
        }
        seen.push(key.clone());
        settings.label(Label { key, value });
        if settings.labels.len() > MAX_LABELS {
            return Err(SettingError::TooMany);
        }
    }
    Ok(settings)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::labels;

    fn request(text: &str) -> wire::SetStoreRequest {
        let labels = convert::rules::label_messages(&labels(text));
        wire::SetStoreRequest { labels, ..Default::default() }
    }

    #[test]
    fn labels_are_set_together_or_not_at_all() {
        let set = changed(StoreSettings::default(), request("zone=a,host=x")).unwrap();
        let set = changed(set, request("zone=b")).unwrap();
        assert_eq!(set.labels, labels("host=x,zone=b"));
        let reset = wire::SetStoreRequest { reset_labels: true, ..request("disk=ssd") };
        assert_eq!(changed(set, reset).unwrap().labels, labels("disk=ssd"));

        let refused = |request| changed(StoreSettings::default(), request).unwrap_err();
        assert_eq!(refused(request("a=b,a=c")), SettingError::Twice { key: "a".to_owned() });
        assert_eq!(refused(request("=b")), SettingError::Label);
    }
}
