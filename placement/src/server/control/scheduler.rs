//! Scheduler control for tools: pause, resume, add and remove.

use esker_model::StoreId;
use esker_rpc::proto::pdpb;

use super::accepted;
use super::store::change_store;
use crate::cluster::{ALL_SCHEDULERS, Decision, StoreChange};
use crate::leader::LeaderState;
use crate::schedule::registry::{SUFFIX, Scheduler};
use crate::server::{Refusal, scheduling};

/// A scheduler's state, as tools see it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Activity {
    Running,
    /// Paused for a limited time.
    Paused,
    /// Paused until a tool adds it again.
    Removed,
}

pub(super) fn activity(leader_state: &LeaderState, scheduler: Scheduler) -> Activity {
    let now = leader_state.clock.awake();
    let cluster = leader_state.cluster.read();
    let tuning = &cluster.config.tuning;
    match tuning.paused.get(&scheduler) {
        Some(None) => Activity::Removed,
        _ if tuning.is_paused(scheduler, now) => Activity::Paused,
        _ => Activity::Running,
    }
}

/// All schedulers with their states. `evict-leader` is listed only while it has a store to evict.
pub fn schedulers(leader_state: &LeaderState) -> Vec<(Scheduler, Activity)> {
    let is_evicting = !evicted(leader_state).is_empty();
    let all = Scheduler::ALL.into_iter();
    let all = all.filter(|known| is_evicting || *known != Scheduler::EvictLeader);
    all.map(|known| (known, activity(leader_state, known))).collect()
}

/// The stores whose leaders a user has evicted.
pub fn evicted(leader_state: &LeaderState) -> Vec<StoreId> {
    let cluster = leader_state.cluster.read();
    let stores = cluster.config.tuning.stores();
    stores.filter(|(_, policy)| policy.leads_nothing).map(|(store, _)| store).collect()
}

/// Pauses the scheduler `name`, or `all`, for `seconds`. Zero resumes it.
pub async fn pause_scheduler(
    leader_state: &LeaderState,
    name: &str,
    seconds: u64,
) -> Result<(), Refusal> {
    let Some(scheduler) = known_scheduler(name)? else {
        return pause_schedulers(leader_state, Scheduler::ALL, seconds).await;
    };
    if activity(leader_state, scheduler) == Activity::Removed {
        let why = format!("scheduler not found: {scheduler} was removed, so add it first");
        return Err(Refusal::header(pdpb::ErrorType::EntryNotFound, why));
    }
    pause_schedulers(leader_state, [scheduler], seconds).await
}

/// Pauses or resumes several schedulers. A removed scheduler stays removed.
pub(super) async fn pause_schedulers(
    leader_state: &LeaderState,
    schedulers: impl IntoIterator<Item = Scheduler>,
    seconds: u64,
) -> Result<(), Refusal> {
    for scheduler in schedulers {
        if activity(leader_state, scheduler) == Activity::Removed {
            continue;
        }
        let (name, for_ms) = (scheduler.name().to_owned(), Some(seconds.saturating_mul(1_000)));
        let decision = match seconds {
            0 => Decision::Resume { name },
            _ => Decision::Pause { name, for_ms },
        };
        accepted(scheduling::decide(leader_state, &decision).await?)?;
    }
    Ok(())
}

/// The scheduler of this name. `None` for all.
fn known_scheduler(name: &str) -> Result<Option<Scheduler>, Refusal> {
    match Scheduler::named(name) {
        None if name != ALL_SCHEDULERS => {
            let known = Scheduler::ALL.map(Scheduler::name).join(", ");
            let why = format!("there is no scheduler `{name}`: choose one of {known}");
            Err(Refusal::header(pdpb::ErrorType::EntryNotFound, why))
        }
        known => Ok(known),
    }
}

fn decided_name(scheduler: Option<Scheduler>) -> String {
    scheduler.map_or(ALL_SCHEDULERS, Scheduler::name).to_owned()
}

/// Resumes a removed scheduler. For `evict-leader`, it also starts to evict the leaders of `store`.
pub async fn add_scheduler(
    leader_state: &LeaderState,
    name: &str,
    store: Option<StoreId>,
) -> Result<(), Refusal> {
    let scheduler = known_scheduler(name)?;
    if let Some(store) = store.filter(|_| scheduler == Some(Scheduler::EvictLeader)) {
        lead_nothing(leader_state, store).await?;
    }
    let decision = Decision::Resume { name: decided_name(scheduler) };
    accepted(scheduling::decide(leader_state, &decision).await?)
}

/// Pauses a scheduler until it is added again. Removing `evict-leader` instead ends the eviction of
/// all stores, or of the one in the name, as in `evict-leader-scheduler-4`.
pub async fn remove_scheduler(leader_state: &LeaderState, name: &str) -> Result<(), Refusal> {
    if let Some(store) = store_in_name(name) {
        return lead_again(leader_state, store).await;
    }
    let scheduler = known_scheduler(name)?;
    if scheduler != Some(Scheduler::EvictLeader) {
        let decision = Decision::Pause { name: decided_name(scheduler), for_ms: None };
        return accepted(scheduling::decide(leader_state, &decision).await?);
    }
    for store in evicted(leader_state) {
        lead_again(leader_state, store).await?;
    }
    Ok(())
}

/// The store in a name such as `evict-leader-scheduler-4`.
fn store_in_name(name: &str) -> Option<StoreId> {
    let store = name.strip_prefix(Scheduler::EvictLeader.name())?.strip_prefix(SUFFIX)?;
    store.strip_prefix('-')?.parse().ok().map(StoreId)
}

/// Evicts a store's leaders. The store gets no new ones until [`lead_again`].
pub async fn lead_nothing(leader_state: &LeaderState, store: StoreId) -> Result<(), Refusal> {
    let change = StoreChange { leads_nothing: Some(true), ..StoreChange::default() };
    change_store(leader_state, store, change).await
}

/// Ends the eviction of a store's leaders.
pub async fn lead_again(leader_state: &LeaderState, store: StoreId) -> Result<(), Refusal> {
    if !evicted(leader_state).contains(&store) {
        let why = format!("scheduler not found: store {store} may lead");
        return Err(Refusal::header(pdpb::ErrorType::EntryNotFound, why));
    }
    let change = StoreChange { leads_nothing: Some(false), ..StoreChange::default() };
    change_store(leader_state, store, change).await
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
