//! The scheduling API: it lists schedulers and cluster settings, and applies users' changes to them
//! and to store policies.

use std::sync::Arc;

use esker_model::{StoreId, Time};
use esker_rpc::proto::esker as wire;
use esker_rpc::proto::esker::scheduling_request::Change;

use super::{Refusal, convert, rules};
use crate::cluster::{Cluster, Decision, SettingState, StoreChange};
use crate::leader::LeaderState;
use crate::schedule::registry::Scheduler;
use crate::schedule::settings::MAX_REPLICAS;

/// Applies the request's change, if it has one, and returns the resulting schedulers and settings.
pub async fn scheduling(
    leader_state: Arc<LeaderState>,
    request: wire::SchedulingRequest,
) -> Result<wire::SchedulingResponse, Refusal> {
    let refusal = match request.change.map(decision) {
        Some(decision) => decide(&leader_state, &decision).await?,
        None => None,
    };
    let now = leader_state.clock.awake();
    let cluster = leader_state.cluster.read();
    Ok(wire::SchedulingResponse {
        refusal: refusal.unwrap_or_default(),
        schedulers: Scheduler::ALL.iter().map(|known| scheduler(&cluster, *known, now)).collect(),
        settings: cluster.settings().iter().map(setting_message).collect(),
        ..Default::default()
    })
}

/// Applies a user's decision, and persists it. Returns the reason if it is refused.
pub(super) async fn decide(
    leader_state: &LeaderState,
    decision: &Decision,
) -> Result<Option<String>, Refusal> {
    if let Decision::Set { name, value } = decision
        && name == MAX_REPLICAS
    {
        // The placement rules depend on the number of replicas, so they apply this change.
        return rules::set_voters(leader_state, value).await;
    }
    let now = leader_state.clock.awake();
    let decided = leader_state.cluster.write().decide(decision, now);
    if let Err(error) = decided {
        return Ok(Some(error.to_string()));
    }
    tracing::info!("a user changed the scheduling: {decision}");
    leader_state.save_tuning().await?;
    Ok(None)
}

fn decision(change: Change) -> Decision {
    match change {
        Change::Pause(wire::PauseSchedulers { name, for_ms }) => {
            Decision::Pause { name, for_ms: Some(for_ms).filter(|for_ms| *for_ms != 0) }
        }
        Change::Resume(name) => Decision::Resume { name },
        Change::Set(wire::ChangeSetting { name, value }) => Decision::Set { name, value },
        Change::Store(change) => Decision::Store {
            store: StoreId(change.store_id),
            change: StoreChange {
                leader_weight: change.leader_weight,
                data_weight: change.data_weight,
                leads_nothing: change.leads_nothing,
                limits: change.limits.map(convert::limits),
            },
        },
    }
}

fn scheduler(cluster: &Cluster, known: Scheduler, now: Time) -> wire::SchedulerState {
    let tuning = &cluster.config.tuning;
    let until = tuning.paused.get(&known).copied().flatten();
    let is_paused = tuning.is_paused(known, now);
    wire::SchedulerState {
        name: known.name().to_owned(),
        purpose: known.purpose().to_owned(),
        is_paused,
        for_ms: until.filter(|_| is_paused).map_or(0, |until| until.millis_since(now).max(1)),
    }
}

fn setting_message(known: &SettingState) -> wire::SettingState {
    let spec = &known.setting.spec;
    wire::SettingState {
        name: spec.name.to_owned(),
        value: known.value,
        default: known.default,
        low: *spec.range.start(),
        high: *spec.range.end(),
        meaning: spec.description.to_owned(),
    }
}
