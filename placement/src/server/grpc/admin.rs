//! The gRPC service `esker.PlacementAdmin`: the calls for operators that PD's protocol lacks.

use std::sync::Arc;

use esker_model::{KeyRange, RegionId, ReplicaChanges, ReplicaCounts, Time};
use esker_rpc::auth::{Access, Need};
use esker_rpc::convert::end_key;
use esker_rpc::proto::esker as wire;
use esker_rpc::proto::esker::placement_admin_server::PlacementAdmin;
use esker_rpc::proto::ownershippb::{GetOwnershipRequest, GetOwnershipResponse};
use tonic::{Request, Response, Status};

use super::{pd, service};
use crate::cluster::{Leaderless, MapFaults, MoveRequest};
use crate::leader::LeaderState;
use crate::map::{Liveness, Store, StoreMap};
use crate::operator::{self, Operator, OperatorKind};
use crate::schedule;
use crate::schedule::scatter::{self, ScatterPlan};
use crate::server::validation::Malformed;
use crate::server::{Refusal, Shared, convert, drain, gc, ownership, rules, scheduling, stores};

/// The most regions that one request may scatter.
const MAX_SCATTER_REGIONS: usize = 1_024;
/// How many regions of a draining store are checked for a destination whenever its state is
/// requested.
const MAX_CHECKED_REGIONS: usize = 16;

/// The `esker.PlacementAdmin` service of one placement member.
pub struct AdminService {
    shared: Arc<Shared>,
}

impl AdminService {
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        Self { shared }
    }
}

service! {
    impl PlacementAdmin for AdminService;

    unary {
        store_states(wire::StoreStatesRequest) -> wire::StoreStatesResponse = store_states,
        remove_stores(wire::RemoveStoresRequest)
            -> wire::RemoveStoresResponse = stores::remove_stores,
        merge_region(wire::MergeRegionRequest) -> wire::MergeRegionResponse = merge_region,
        merge_progress(wire::MergeProgressRequest) -> wire::MergeProgressResponse = merge_progress,
        change_replicas(wire::ChangeReplicasRequest)
            -> wire::ChangeReplicasResponse = change_replicas,
        plan_scatter(wire::PlanScatterRequest) -> wire::PlanScatterResponse = plan_scatter,
        operators(wire::OperatorsRequest) -> wire::OperatorsResponse = operators,
        cancel_operator(wire::CancelOperatorRequest)
            -> wire::CancelOperatorResponse = cancel_operator,
        map_faults(wire::MapFaultsRequest) -> wire::MapFaultsResponse = map_faults,
        get_ownership(GetOwnershipRequest) -> GetOwnershipResponse = ownership::get_ownership,
        hold_snapshots(wire::HoldSnapshotsRequest)
            -> wire::HoldSnapshotsResponse = gc::hold_snapshots,
        gc_status(wire::GcStatusRequest) -> wire::GcStatusResponse = gc::gc_status,
        retire_store(wire::RetireStoreRequest)
            -> wire::RetireStoreResponse = drain::decommission_store,
        set_store(wire::SetStoreRequest) -> wire::SetStoreResponse = drain::set_store,
        rules(wire::RulesRequest) -> wire::RulesResponse = rules::rules,
        set_rule(wire::SetRuleRequest) -> wire::SetRuleResponse = rules::set_rule,
        remove_rule(wire::RemoveRuleRequest) -> wire::RemoveRuleResponse = rules::remove_rule,
    }

    async fn scheduling(
        &self,
        request: Request<wire::SchedulingRequest>,
    ) -> Result<Response<wire::SchedulingResponse>, Status> {
        if request.get_ref().change.is_some() {
            Access::of(request.extensions())
                .check_named(Need::Admin, "Scheduling with a change")?;
        }
        pd::unary(&self.shared, request, scheduling::scheduling).await
    }
}

/// All ages are by this member's own clock, by which it also judges the stores. The caller's clock
/// may differ.
async fn store_states(
    leader_state: Arc<LeaderState>,
    _: wire::StoreStatesRequest,
) -> Result<wire::StoreStatesResponse, Refusal> {
    let now = leader_state.clock.awake();
    let cluster = leader_state.cluster.read();
    let policy = |store: &Store| {
        let id = store.descriptor.id;
        convert::policy_message(id, &cluster.config.tuning.store(id))
    };
    let load = |store: &Store| cluster.regions.load(store.descriptor.id);
    let stranded = |store: &Store| {
        let view = cluster.view(now);
        let is_draining = schedule::drain::is_draining(store);
        is_draining
            .then(|| schedule::drain::stranded(&view, store.descriptor.id, MAX_CHECKED_REGIONS))
            .flatten()
    };
    let stores = cluster.stores.listed().map(|store| wire::StoreState {
        store: Some(convert::store_message(store)),
        replicas: load(store).map_or(0, |load| load.replicas.len() as u64),
        leaders: load(store).map_or(0, |load| load.leaders.len() as u64),
        pending_replicas: load(store).map_or(0, |load| load.pending as u64),
        bytes: load(store).map_or(0, |load| load.size),
        settings: Some(convert::rules::settings_message(&store.settings)),
        stranded_region_id: stranded(store).map_or(0, |region| region.0),
        liveness: match StoreMap::liveness(store, &cluster.config.stores, now) {
            Liveness::Alive => wire::StoreLiveness::Alive,
            Liveness::Disconnected => wire::StoreLiveness::Disconnected,
            Liveness::Down => wire::StoreLiveness::Down,
        }
        .into(),
        silent_ms: store.silent_ms(now),
        is_heard: store.is_heard && store.last_heartbeat_ms != 0,
        damaged: store.stats.corruption.clone(),
        disk_full: store.stats.is_full(),
        policy: Some(policy(store)),
    });
    Ok(wire::StoreStatesResponse { stores: stores.collect(), ..Default::default() })
}

async fn merge_region(
    leader_state: Arc<LeaderState>,
    request: wire::MergeRegionRequest,
) -> Result<wire::MergeRegionResponse, Refusal> {
    let [region, into] = [request.region_id, request.into_region_id].map(RegionId);
    let now = leader_state.clock.awake();
    let begun =
        leader_state.cluster.write().merge(region, into, now, &mut || leader_state.fresh_peer());
    Ok(match begun {
        Ok(command) => {
            leader_state.send_commands(command);
            wire::MergeRegionResponse::default()
        }
        Err(refused) => wire::MergeRegionResponse {
            refusal: refused.to_string(),
            is_passing: refused.is_passing(),
            ..Default::default()
        },
    })
}

async fn merge_progress(
    leader_state: Arc<LeaderState>,
    request: wire::MergeProgressRequest,
) -> Result<wire::MergeProgressResponse, Refusal> {
    let region = RegionId(request.region_id);
    let cluster = leader_state.cluster.read();
    let is_merge =
        |operator: &Operator| operator.region == region && operator.kind == OperatorKind::Merge;
    let (state, reason) = if cluster.operators.get(region).is_some_and(is_merge) {
        (wire::MergeState::Running, "")
    } else {
        let mut ended = cluster.operators.finished().rev();
        match ended.find(|ended| is_merge(&ended.operator)).map(|ended| &ended.status) {
            None => (wire::MergeState::Unknown, ""),
            Some(operator::Status::Success) => (wire::MergeState::Done, ""),
            Some(operator::Status::Cancelled(why)) => (wire::MergeState::GivenUp, why.as_str()),
            Some(operator::Status::Timeout | operator::Status::Running) => {
                (wire::MergeState::GivenUp, "the stores did not carry it out in time")
            }
        }
    };
    Ok(wire::MergeProgressResponse {
        state: state.into(),
        reason: reason.to_owned(),
        ..Default::default()
    })
}

async fn change_replicas(
    leader_state: Arc<LeaderState>,
    request: wire::ChangeReplicasRequest,
) -> Result<wire::ChangeReplicasResponse, Refusal> {
    if request.ticket == 0 {
        return Err(Refusal::invalid("the request has no ticket"));
    }
    let changes = ReplicaChanges::try_from(request.changes.unwrap_or_default());
    let begun = request.wanted.map(ReplicaCounts::try_from).transpose();
    let request = MoveRequest {
        region: RegionId(request.region_id),
        changes: changes.map_err(Malformed::from)?,
        ticket: request.ticket,
        begun: begun.map_err(Malformed::from)?,
    };
    let now = leader_state.clock.awake();
    let outcome = leader_state
        .cluster
        .write()
        .change_replicas(&request, now, &mut || leader_state.fresh_peer());
    let begun = match outcome {
        Ok(begun) => begun,
        Err(refused) => {
            return Ok(wire::ChangeReplicasResponse {
                refusal: refused.to_string(),
                is_passing: refused.is_passing(),
                is_misplaced: refused.is_misplaced(),
                ..Default::default()
            });
        }
    };
    leader_state.send_commands(begun.command);
    if begun.is_done {
        leader_state.save_chosen().await?;
    }
    Ok(wire::ChangeReplicasResponse {
        is_done: begun.is_done,
        wanted: Some(begun.wanted.into()),
        ..Default::default()
    })
}

async fn plan_scatter(
    leader_state: Arc<LeaderState>,
    request: wire::PlanScatterRequest,
) -> Result<wire::PlanScatterResponse, Refusal> {
    let mut regions: Vec<_> = request.region_ids.into_iter().map(RegionId).collect();
    regions.sort_unstable();
    regions.dedup();
    if regions.len() > MAX_SCATTER_REGIONS {
        return Err(Refusal::invalid(format!(
            "{} regions in one request: at most {MAX_SCATTER_REGIONS} are spread",
            regions.len()
        )));
    }
    if request.reset {
        {
            let cluster = &mut *leader_state.cluster.write();
            for report in regions.iter().filter_map(|region| cluster.regions.get(*region)) {
                cluster.config.chosen.set(&report.region.range, None);
            }
        }
        leader_state.save_chosen().await?;
    }
    let cluster = leader_state.cluster.read();
    Ok(match scatter::plan(&cluster.view(leader_state.clock.awake()), &regions) {
        Ok(ScatterPlan { changes, unsettled }) => wire::PlanScatterResponse {
            changes: changes
                .iter()
                .map(|(region, changes)| wire::RegionChange {
                    region_id: region.0,
                    changes: Some(changes.into()),
                })
                .collect(),
            unsettled: unsettled.into_iter().map(|region| region.0).collect(),
            ..Default::default()
        },
        Err(unknown) => wire::PlanScatterResponse {
            refusal: format!("placement knows of no region {unknown}"),
            // A new leader may not have heard from all regions yet.
            is_passing: !cluster.regions.covers_all_keys(),
            ..Default::default()
        },
    })
}

async fn operators(
    leader_state: Arc<LeaderState>,
    request: wire::OperatorsRequest,
) -> Result<wire::OperatorsResponse, Refusal> {
    let region = RegionId(request.region_id);
    let now = leader_state.clock.awake();
    let response = {
        let cluster = leader_state.cluster.read();
        let set = &cluster.operators;
        let last = || set.last_finished(region).map(|last| (&last.operator, &last.status));
        let running = |operator| (operator, &operator::Status::Running);
        let found: Vec<_> = match (request.region_id, request.ticket) {
            (0, _) => set.iter().map(running).collect(),
            (_, 0) => set.get(region).map(running).or_else(last).into_iter().collect(),
            (_, ticket) => cluster.asked_for(region, ticket).into_iter().collect(),
        };
        let operators =
            found.into_iter().map(|(operator, status)| operator_message(operator, status, now));
        let known = cluster.region(region);
        let chosen = known.and_then(|report| cluster.config.chosen.of(&report.region.range));
        let chosen = chosen.copied();
        wire::OperatorsResponse {
            operators: operators.collect(),
            chosen: chosen.map(Into::into),
            ..Default::default()
        }
    };
    // Persist first: once the caller hears that a change is done, no later leader may undo it.
    leader_state.save_chosen().await?;
    Ok(response)
}

async fn cancel_operator(
    leader_state: Arc<LeaderState>,
    request: wire::CancelOperatorRequest,
) -> Result<wire::CancelOperatorResponse, Refusal> {
    let now = leader_state.clock.awake();
    let mut cluster = leader_state.cluster.write();
    Ok(match cluster.cancel(RegionId(request.region_id), now) {
        Ok(ended) => wire::CancelOperatorResponse {
            operator: Some(operator_message(&ended.operator, &ended.status, now)),
            ..Default::default()
        },
        Err(refused) => {
            wire::CancelOperatorResponse { refusal: refused.to_string(), ..Default::default() }
        }
    })
}

async fn map_faults(
    leader_state: Arc<LeaderState>,
    _: wire::MapFaultsRequest,
) -> Result<wire::MapFaultsResponse, Refusal> {
    let MapFaults { holes, leaderless, conflicts } =
        leader_state.cluster.read().map_faults(leader_state.clock.awake());
    let bounds = |range: &KeyRange| wire::KeyBounds {
        start_key: range.start().clone(),
        end_key: end_key(range),
    };
    Ok(wire::MapFaultsResponse {
        holes: holes.iter().map(bounds).collect(),
        leaderless: leaderless
            .iter()
            .map(|Leaderless { report, silent_ms }| wire::LeaderlessRegion {
                region: Some((&report.region).into()),
                store_id: report.leader.store.0,
                silent_ms: *silent_ms,
            })
            .collect(),
        disputes: conflicts
            .iter()
            .map(|conflict| wire::RegionDispute {
                region_id: conflict.region.0,
                store_id: conflict.store.0,
                keys: Some(bounds(&conflict.range)),
                known_region_id: conflict.known.0,
            })
            .collect(),
        ..Default::default()
    })
}

/// An operator as users see it. One that timed out names the step that it was waiting for.
fn operator_message(operator: &Operator, status: &operator::Status, now: Time) -> wire::Operator {
    let (steps, done) = operator.steps();
    let (state, given_up) = match status {
        operator::Status::Running => (wire::OperatorState::Running, String::new()),
        operator::Status::Success => (wire::OperatorState::Done, String::new()),
        operator::Status::Cancelled(why) => (wire::OperatorState::GivenUp, why.clone()),
        operator::Status::Timeout => {
            let seconds = operator.timeout_ms() / 1_000;
            let step = steps.get(done).map_or_else(String::new, |step| format!(": {step}"));
            (wire::OperatorState::GivenUp, format!("not done within {seconds} s{step}"))
        }
    };
    let steps = steps
        .iter()
        .enumerate()
        .map(|(at, step)| wire::OperatorStep { what: step.to_string(), is_done: at < done });
    wire::Operator {
        region_id: operator.region.0,
        kind: operator.kind.to_string(),
        reason: operator.reason.clone(),
        steps: steps.collect(),
        state: state.into(),
        given_up,
        age_ms: now.millis_since(operator.created),
    }
}
