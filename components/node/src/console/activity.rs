//! The view of placement's work: operators with their reasons, schedulers and settings.

use esker_model::Time;
use esker_placement::operator::{Finished, Operator, Status};
use esker_placement::schedule::registry::Scheduler;
use serde_json::{Value, json};

use super::{Leader, printable};

/// The most running operators that are listed, and the most finished ones.
const MAX_LISTED_OPERATORS: usize = 100;

pub fn running(operator: &Operator, now: Time) -> Value {
    let (steps, done) = operator.steps();
    json!({
        "region": operator.region.0,
        "kind": operator.kind.name(),
        "reason": printable(&operator.reason),
        "steps": steps.iter().map(ToString::to_string).collect::<Value>(),
        "done": done,
        "age_ms": now.millis_since(operator.created),
    })
}

pub fn finished(ended: &Finished, now: Time) -> Value {
    let mut json = running(&ended.operator, ended.at);
    json["ended_ms"] = now.millis_since(ended.at).into();
    json["outcome"] = match &ended.status {
        Status::Running => "running",
        Status::Success => "success",
        Status::Timeout => "timeout",
        Status::Cancelled(why) => {
            json["why"] = printable(why).into();
            "cancelled"
        }
    }
    .into();
    json
}

/// The view `placement`.
pub(super) fn view(leader: &Leader) -> Value {
    let (cluster, now) = (leader.state.cluster.read(), leader.state.clock.awake());
    let operators = &cluster.operators;
    let active: Vec<Operator> = operators.iter().take(MAX_LISTED_OPERATORS).cloned().collect();
    let ended: Vec<_> = operators.finished().rev().take(MAX_LISTED_OPERATORS).cloned().collect();
    let (count, settings) = (operators.iter().count(), cluster.settings());
    let paused = Scheduler::ALL.map(|it| (it, cluster.config.tuning.is_paused(it, now)));
    drop(cluster);
    let schedulers = paused.iter().map(|(scheduler, is_paused)| {
        json!({ "name": scheduler.name(), "purpose": scheduler.purpose(), "is_paused": is_paused })
    });
    let settings = settings.iter().map(|state| {
        let spec = &state.setting.spec;
        json!({
            "name": spec.name,
            "value": state.value,
            "default": state.default,
            "description": spec.description,
        })
    });
    json!({
        "running_count": count,
        "running": active.iter().map(|it| running(it, now)).collect::<Value>(),
        "finished": ended.iter().map(|it| finished(it, now)).collect::<Value>(),
        "schedulers": schedulers.collect::<Value>(),
        "settings": settings.collect::<Value>(),
    })
}
