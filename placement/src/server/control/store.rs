//! Store control for tools: decommissioning, its cancellation, labels, weights and limits.

use std::sync::Arc;

use esker_model::StoreId;
use esker_rpc::proto::{esker as wire, metapb};
use serde_json::{Value, json};

use super::{accepted, unchanged};
use crate::cluster::{Decision, StoreChange};
use crate::leader::LeaderState;
use crate::map::Label;
use crate::operator::StoreLimits;
use crate::server::{Refusal, drain, scheduling, stores};

/// The default store weight, in hundredths.
const HUNDREDTHS: f64 = 100.0;
/// Seconds in a minute.
const MINUTE_S: f64 = 60.0;

fn is_known(leader_state: &LeaderState, id: StoreId) -> Result<(), Refusal> {
    match leader_state.cluster.read().stores.get(id).filter(|store| !store.settings.is_pruned) {
        Some(_) => Ok(()),
        None => Err(stores::unknown_store(id)),
    }
}

pub(super) async fn change_store(
    leader_state: &LeaderState,
    store: StoreId,
    change: StoreChange,
) -> Result<(), Refusal> {
    is_known(leader_state, store)?;
    accepted(scheduling::decide(leader_state, &Decision::Store { store, change }).await?)
}

async fn decommission(
    leader_state: &Arc<LeaderState>,
    id: StoreId,
    how: wire::Retirement,
) -> Result<(), Refusal> {
    is_known(leader_state, id)?;
    let (store_id, how) = (id.0, how.into());
    let request = wire::RetireStoreRequest { store_id, how, ..Default::default() };
    let response = drain::decommission_store(Arc::clone(leader_state), request).await?;
    if response.refusal.is_empty() {
        Ok(())
    } else {
        let why = format!("store {id} stays as it is: {}", response.refusal);
        Err(unchanged(response.is_passing, true, why))
    }
}

/// Starts to drain a store. If it does not respond, its replicas are rebuilt from the others. It
/// leaves the cluster once it is empty.
pub async fn remove_store(leader_state: &Arc<LeaderState>, id: StoreId) -> Result<(), Refusal> {
    decommission(leader_state, id, wire::Retirement::Remove).await
}

/// Removes a store at once, because its disk is lost.
pub async fn force_remove_store(
    leader_state: &Arc<LeaderState>,
    id: StoreId,
) -> Result<(), Refusal> {
    decommission(leader_state, id, wire::Retirement::Force).await
}

/// Cancels a store's removal.
pub async fn keep_store(leader_state: &Arc<LeaderState>, id: StoreId) -> Result<(), Refusal> {
    decommission(leader_state, id, wire::Retirement::Cancel).await
}

/// Sets a store's labels. An empty value removes a label. With `all`, the labels that were set
/// earlier are dropped.
pub async fn label_store(
    leader_state: &Arc<LeaderState>,
    id: StoreId,
    labels: Vec<Label>,
    all: bool,
) -> Result<(), Refusal> {
    is_known(leader_state, id)?;
    let message = |label: Label| metapb::StoreLabel { key: label.key, value: label.value };
    let request = wire::SetStoreRequest {
        store_id: id.0,
        labels: labels.into_iter().map(message).collect(),
        reset_labels: all,
        ..Default::default()
    };
    accepted(Some(drain::set_store(Arc::clone(leader_state), request).await?.refusal))
}

/// Sets a store's weights for leaders and for data, relative to a default store's 1.
pub async fn weigh_store(
    leader_state: &LeaderState,
    id: StoreId,
    leaders: f64,
    data: f64,
) -> Result<(), Refusal> {
    // The range is checked with the change, whose error names it. A positive weight never rounds to
    // zero.
    let hundredths =
        |weight: f64| ((weight * HUNDREDTHS).round() as u32).max((weight > 0.0).into());
    let [leaders, data] = [leaders, data].map(hundredths);
    let (leader_weight, data_weight) = (Some(leaders), Some(data));
    change_store(leader_state, id, StoreChange { leader_weight, data_weight, ..Default::default() })
        .await
}

/// The direction of the replica copies that a limit applies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Copies {
    /// Copies to the store.
    Incoming,
    /// Copies from the store.
    Outgoing,
    All,
}

impl Copies {
    fn limit(self, known: StoreLimits, bytes: u64) -> StoreLimits {
        match self {
            Self::Incoming => StoreLimits { bytes_in: bytes, ..known },
            Self::Outgoing => StoreLimits { bytes_out: bytes, ..known },
            Self::All => StoreLimits { bytes_in: bytes, bytes_out: bytes, ..known },
        }
    }
}

/// Converts PD's limit, in replicas per minute, to bytes per second. A replica counts with the
/// maximum region size. Only a rate of zero gives zero bytes.
fn bytes_of(per_minute: f64, region_max: u64) -> u64 {
    (per_minute * region_max as f64 / MINUTE_S).ceil() as u64
}

/// Sets a store's limit in replicas per minute. With zero, the cluster-wide limit applies.
pub async fn limit_store(
    leader_state: &LeaderState,
    id: StoreId,
    copies: Copies,
    per_minute: f64,
) -> Result<(), Refusal> {
    let limits = {
        let cluster = leader_state.cluster.read();
        let known = cluster.config.tuning.store(id).limits.unwrap_or(StoreLimits::INHERITED);
        copies.limit(known, bytes_of(per_minute, cluster.config.region_max))
    };
    change_store(leader_state, id, StoreChange { limits: Some(limits), ..StoreChange::default() })
        .await
}

/// Sets the cluster-wide limit, and drops the stores' own limits in that direction. Zero restores
/// the default.
pub async fn limit_stores(
    leader_state: &LeaderState,
    copies: Copies,
    per_minute: f64,
) -> Result<(), Refusal> {
    let (bytes, own) = {
        let cluster = leader_state.cluster.read();
        let own = cluster.config.tuning.stores();
        let own = own.filter_map(|(store, policy)| Some((store, policy.limits?)));
        (bytes_of(per_minute, cluster.config.region_max), own.collect::<Vec<_>>())
    };
    let value = if bytes == 0 { "default".to_owned() } else { bytes.div_ceil(1 << 20).to_string() };
    let settings: &[&str] = match copies {
        Copies::Incoming => &["store-incoming-mib"],
        Copies::Outgoing => &["store-outgoing-mib"],
        Copies::All => &["store-incoming-mib", "store-outgoing-mib"],
    };
    for name in settings {
        let decision = Decision::Set { name: (*name).to_owned(), value: value.clone() };
        accepted(scheduling::decide(leader_state, &decision).await?)?;
    }
    for (store, known) in own {
        let limits = Some(copies.limit(known, 0));
        change_store(leader_state, store, StoreChange { limits, ..StoreChange::default() }).await?;
    }
    Ok(())
}

/// How many replicas a minute may be copied to each store, and from it.
pub fn store_limits(leader_state: &LeaderState) -> Value {
    let cluster = leader_state.cluster.read();
    let region = cluster.config.region_max as f64;
    let per_minute = |bytes: u64| (bytes as f64 * MINUTE_S / region).round();
    let stores = cluster.stores.listed().map(|store| store.descriptor.id);
    let limits = stores.map(|store| {
        let limits = cluster.operators.limits.of(store);
        let (to, from) = (per_minute(limits.bytes_in), per_minute(limits.bytes_out));
        (store.to_string(), json!({ "add-peer": to, "remove-peer": from }))
    });
    Value::Object(limits.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_for_one_direction_leaves_the_other_and_none_is_so_small_that_it_is_no_limit() {
        let region = 96 << 20;
        let known = StoreLimits { incoming: 3, bytes_out: 7, ..StoreLimits::INHERITED };
        let bytes = bytes_of(15.0, region);
        assert_eq!(bytes, 24 << 20);
        let limited = Copies::Incoming.limit(known, bytes);
        assert_eq!(limited, StoreLimits { bytes_in: bytes, ..known });
        assert_eq!(Copies::Outgoing.limit(limited, 0), StoreLimits { bytes_out: 0, ..limited });
        assert_eq!((bytes_of(0.0, region), bytes_of(1e-12, region)), (0, 1));
    }
}
