//! The schedulers, as tools hold them back and have them go on.

use esker_model::StoreId;
use esker_rpc::proto::pdpb;

use super::accepted;
use super::store::change_store;
use crate::cluster::{ALL_SCHEDULERS, Decision, StoreChange};
use crate::leader::Lead;
use crate::schedule::registry::{SUFFIX, Scheduler};
use crate::server::{Refusal, scheduling};

/// What a scheduler does, as tools see it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Activity {
    Running,
    /// Held back for a while.
    Paused,
    /// Until somebody adds it again.
    Removed,
}

pub(super) fn activity(lead: &Lead, scheduler: Scheduler) -> Activity {
    let now = lead.clock.awake();
    let cluster = lead.cluster.read();
    let tuning = &cluster.config.tuning;
    match tuning.paused.get(&scheduler) {
        Some(None) => Activity::Removed,
        _ if tuning.is_paused(scheduler, now) => Activity::Paused,
        _ => Activity::Running,
    }
}

/// All schedulers. That which evicts leaders is one only while it has a store to evict them from.
pub fn schedulers(lead: &Lead) -> Vec<(Scheduler, Activity)> {
    let is_evicting = !evicted(lead).is_empty();
    let all = Scheduler::ALL.into_iter();
    let all = all.filter(|known| is_evicting || *known != Scheduler::EvictLeader);
    all.map(|known| (known, activity(lead, known))).collect()
}

/// The stores that are to lead nothing, because somebody wants that.
pub fn evicted(lead: &Lead) -> Vec<StoreId> {
    let cluster = lead.cluster.read();
    let stores = cluster.config.tuning.stores();
    stores.filter(|(_, policy)| policy.leads_nothing).map(|(store, _)| store).collect()
}

/// Holds a scheduler back, or `all`, for so many seconds. Zero lets it go on.
pub async fn pause_scheduler(lead: &Lead, name: &str, seconds: u64) -> Result<(), Refusal> {
    let Some(scheduler) = known_scheduler(name)? else {
        return hold_back(lead, Scheduler::ALL, seconds).await;
    };
    if activity(lead, scheduler) == Activity::Removed {
        let why = format!("scheduler not found: {scheduler} was removed, so add it first");
        return Err(Refusal::header(pdpb::ErrorType::EntryNotFound, why));
    }
    hold_back(lead, [scheduler], seconds).await
}

/// The same for several. One that was removed does not come back by that.
pub(super) async fn hold_back(
    lead: &Lead,
    schedulers: impl IntoIterator<Item = Scheduler>,
    seconds: u64,
) -> Result<(), Refusal> {
    for scheduler in schedulers {
        if activity(lead, scheduler) == Activity::Removed {
            continue;
        }
        let (name, for_ms) = (scheduler.name().to_owned(), Some(seconds.saturating_mul(1_000)));
        let decision = match seconds {
            0 => Decision::Resume { name },
            _ => Decision::Pause { name, for_ms },
        };
        accepted(scheduling::decide(lead, &decision).await?)?;
    }
    Ok(())
}

/// The scheduler of this name. `None` for all.
fn known_scheduler(name: &str) -> Result<Option<Scheduler>, Refusal> {
    match Scheduler::named(name) {
        None if name != ALL_SCHEDULERS => {
            let known = Scheduler::ALL.map(Scheduler::name).join(", ");
            let why = format!("there is no scheduler `{name}`, but {known}");
            Err(Refusal::header(pdpb::ErrorType::EntryNotFound, why))
        }
        known => Ok(known),
    }
}

fn decided_name(scheduler: Option<Scheduler>) -> String {
    scheduler.map_or(ALL_SCHEDULERS, Scheduler::name).to_owned()
}

/// Has a scheduler go on that was removed. That which evicts leaders is added for a store, which leads nothing
/// from then on.
pub async fn add_scheduler(lead: &Lead, name: &str, store: Option<StoreId>) -> Result<(), Refusal> {
    let scheduler = known_scheduler(name)?;
    if let Some(store) = store.filter(|_| scheduler == Some(Scheduler::EvictLeader)) {
        lead_nothing(lead, store).await?;
    }
    let decision = Decision::Resume { name: decided_name(scheduler) };
    accepted(scheduling::decide(lead, &decision).await?)
}

/// Has a scheduler do nothing until it is added again. Without that which evicts leaders, all stores may lead, or
/// the one in its name: `evict-leader-scheduler-4`.
pub async fn remove_scheduler(lead: &Lead, name: &str) -> Result<(), Refusal> {
    if let Some(store) = store_in_name(name) {
        return lead_again(lead, store).await;
    }
    let scheduler = known_scheduler(name)?;
    if scheduler != Some(Scheduler::EvictLeader) {
        let decision = Decision::Pause { name: decided_name(scheduler), for_ms: None };
        return accepted(scheduling::decide(lead, &decision).await?);
    }
    for store in evicted(lead) {
        lead_again(lead, store).await?;
    }
    Ok(())
}

/// The store for which a tool has added the scheduler that evicts leaders.
fn store_in_name(name: &str) -> Option<StoreId> {
    let store = name.strip_prefix(Scheduler::EvictLeader.name())?.strip_prefix(SUFFIX)?;
    store.strip_prefix('-')?.parse().ok().map(StoreId)
}

/// Has the leaders moved away from a store, which gets none until it may lead again.
pub async fn lead_nothing(lead: &Lead, store: StoreId) -> Result<(), Refusal> {
    let change = StoreChange { leads_nothing: Some(true), ..StoreChange::default() };
    change_store(lead, store, change).await
}

/// Lets a store lead that was to lead nothing.
pub async fn lead_again(lead: &Lead, store: StoreId) -> Result<(), Refusal> {
    if !evicted(lead).contains(&store) {
        let why = format!("scheduler not found: store {store} may lead");
        return Err(Refusal::header(pdpb::ErrorType::EntryNotFound, why));
    }
    let change = StoreChange { leads_nothing: Some(false), ..StoreChange::default() };
    change_store(lead, store, change).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tools_name_the_store_that_may_lead_again() {
        assert_eq!(store_in_name("evict-leader-scheduler-4"), Some(StoreId(4)));
        for other in ["evict-leader-scheduler", "evict-leader-4", "balance-leader-scheduler-4", "x"]
        {
            assert_eq!(store_in_name(other), None, "{other}");
        }
    }
}
