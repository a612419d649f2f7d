//! The operations behind the HTTP API: changes to regions, schedulers, settings, stores and
//! members. Each is one function here, with the effect of the matching `esker` command. The
//! endpoints only translate requests.
//!
//! An unsupported operation is refused with a message that names an alternative.

mod scheduler;
mod settings;
mod store;

use std::time::Duration;

use bytes::Bytes;
use esker_model::limits::MAX_SPLIT_KEYS;
use esker_model::{MemberId, RegionId, ReplicaChanges, Timestamp};
use esker_rpc::members;
use esker_rpc::proto::{esker as wire, pdpb};
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::validation::{MAX_AHEAD_MS, Malformed};
use super::{Refusal, Shared, gc, splits};
use crate::cluster::{CancelError, MoveRequest};
use crate::leader::LeaderState;
use crate::schedule::merges::MergeError;
use crate::schedule::moves::MoveError;

pub use scheduler::{
    Activity, add_scheduler, evicted, lead_again, lead_nothing, pause_scheduler, remove_scheduler,
    schedulers,
};
pub use settings::{
    change_scheduler_settings, change_settings, change_settings_for, replication_settings,
    schedule_settings, scheduler_settings,
};
pub use store::{
    Copies, force_remove_store, keep_store, label_store, limit_store, limit_stores, remove_store,
    store_limits, weigh_store,
};

/// The timeout for removing a member, or for transferring placement's leadership.
const MEMBER_CHANGE_TIMEOUT: Duration = Duration::from_secs(8);
/// The pause before a membership change is retried after a change of leader.
const MEMBER_CHANGE_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Milliseconds in an hour.
const HOUR_MS: u64 = 60 * 60 * 1_000;
/// How far ahead of the present a forced request may move timestamps: a year.
const MAX_FORCED_AHEAD_MS: u64 = 365 * 24 * HOUR_MS;
/// How far one request may move ids ahead. The bound keeps ids from running out. It also keeps a
/// new leader's start fast, because the leader searches for region records by id.
const MAX_IDS_AHEAD: u64 = 1_000_000_000;

/// The refusal of an operation that placement does not support.
fn unsupported(what: &str) -> Refusal {
    Refusal::Status(Status::unimplemented(what))
}

/// The refusal of a change. `is_passing` means that a retry may succeed soon, and `is_known` that
/// its target exists.
fn unchanged(is_passing: bool, is_known: bool, why: String) -> Refusal {
    match (is_passing, is_known) {
        (true, _) => Refusal::Status(Status::unavailable(why)),
        (false, true) => Refusal::invalid(why),
        (false, false) => Refusal::header(pdpb::ErrorType::RegionNotFound, why),
    }
}

/// Turns the refusal text of a gRPC response into an error. An empty text means success.
fn accepted(refusal: Option<String>) -> Result<(), Refusal> {
    match refusal.filter(|refusal| !refusal.is_empty()) {
        Some(refusal) => Err(Refusal::invalid(refusal)),
        None => Ok(()),
    }
}

impl From<MoveError> for Refusal {
    fn from(error: MoveError) -> Self {
        let is_known = !matches!(error, MoveError::Unknown { .. });
        unchanged(error.is_passing(), is_known, format!("the region was not changed: {error}"))
    }
}

impl From<MergeError> for Refusal {
    fn from(error: MergeError) -> Self {
        let is_known = !matches!(error, MergeError::Unknown { .. });
        unchanged(error.is_passing(), is_known, format!("the regions were not merged: {error}"))
    }
}

impl From<CancelError> for Refusal {
    fn from(error: CancelError) -> Self {
        let kind = match error {
            CancelError::Idle { .. } => pdpb::ErrorType::EntryNotFound,
            CancelError::Merging { .. } => pdpb::ErrorType::InvalidValue,
        };
        Self::header(kind, error.to_string())
    }
}

/// Starts an operator that changes a region's replicas or its leader.
pub async fn change_replicas(
    leader_state: &LeaderState,
    region: RegionId,
    changes: ReplicaChanges,
) -> Result<(), Refusal> {
    // The round trip through the wire form validates the changes as it does those of an `esker`
    // command.
    let changes = ReplicaChanges::try_from(wire::ReplicaChanges::from(&changes));
    let changes = changes.map_err(Malformed::from)?;
    // An HTTP caller never retries under the same ticket, so a random one is enough.
    let ticket = rand::random::<u64>().max(1);
    let request = MoveRequest { region, changes, ticket, begun: None };
    let now = leader_state.clock.awake();
    let begun = leader_state
        .cluster
        .write()
        .change_replicas(&request, now, &mut || leader_state.fresh_peer())?;
    leader_state.send_commands(begun.command);
    if begun.is_done {
        leader_state.save_chosen().await?;
    }
    Ok(())
}

/// Starts to merge a region into a neighbour.
pub fn merge(leader_state: &LeaderState, region: RegionId, into: RegionId) -> Result<(), Refusal> {
    let now = leader_state.clock.awake();
    let command =
        leader_state.cluster.write().merge(region, into, now, &mut || leader_state.fresh_peer())?;
    leader_state.send_commands(command);
    Ok(())
}

/// Cancels the operator of a region.
pub fn cancel(leader_state: &LeaderState, region: RegionId) -> Result<(), Refusal> {
    let now = leader_state.clock.awake();
    leader_state.cluster.write().cancel(region, now)?;
    Ok(())
}

/// Cancels all operators. Merges that the stores have already begun continue.
pub fn cancel_all(leader_state: &LeaderState) {
    let now = leader_state.clock.awake();
    let mut cluster = leader_state.cluster.write();
    let regions: Vec<_> = cluster.operators.iter().map(|operator| operator.region).collect();
    for region in regions {
        let _ = cluster.cancel(region, now);
    }
}

/// Asks a region's leader to split it at `keys`, or in the middle if there are none.
pub fn split(
    leader_state: &LeaderState,
    region: RegionId,
    keys: Vec<Bytes>,
) -> Result<(), Refusal> {
    let known = leader_state.cluster.read().regions.get(region).cloned();
    let Some(report) = known else {
        return Err(MoveError::Unknown { is_passing: false }.into());
    };
    let keys = if keys.is_empty() { keys } else { splits::checked_keys(keys)? };
    if keys.len() > MAX_SPLIT_KEYS || report.region.range.split_at(&keys).is_none() {
        return Err(Refusal::invalid(format!(
            "region {region} is split at up to {MAX_SPLIT_KEYS} keys that lie inside it"
        )));
    }
    leader_state.ask_split(&report, keys);
    Ok(())
}

/// Transfers placement's leadership to the member named `to`, or to any that responds. Works on
/// every member.
pub async fn transfer_leadership(shared: &Shared, to: Option<&str>) -> Result<(), Refusal> {
    let leader = shared.leader().ok_or_else(|| Refusal::Status(shared.not_leader()))?;
    // The leader picks the target, because it knows which members vote and respond.
    let name = to.unwrap_or_default().to_owned();
    let (dialer, within) = (&shared.config.dialer, MEMBER_CHANGE_TIMEOUT);
    let asked = members::transfer_leader(dialer, &leader.address, name.clone(), within).await;
    of_member(shared, &name, asked.map_err(unavailable)?)
}

/// Permanently removes a placement member. Works on every member.
pub async fn remove_member(shared: &Shared, name: &str) -> Result<(), Refusal> {
    let (dialer, within) = (&shared.config.dialer, MEMBER_CHANGE_TIMEOUT);
    let until = Instant::now() + within;
    loop {
        let asked = match shared.leader() {
            Some(leader) => members::remove(dialer, &leader.address, name.to_owned(), within).await,
            None => Err("no member of placement leads".to_owned()),
        };
        match asked {
            Ok(refusal) => return of_member(shared, name, refusal),
            Err(why) if Instant::now() >= until => return Err(unavailable(why)),
            // A leader that is being removed first transfers its leadership, so the request is
            // repeated at its successor.
            Err(_) => sleep(MEMBER_CHANGE_RETRY_DELAY).await,
        }
    }
}

/// The name of a member of placement.
pub fn member_name(shared: &Shared, id: MemberId) -> Result<String, Refusal> {
    let found = shared.state.members().into_iter().find(|member| member.id == id);
    found.map(|member| member.name).ok_or_else(|| {
        let why = format!("not found: placement has no member {id}");
        Refusal::header(pdpb::ErrorType::EntryNotFound, why)
    })
}

/// Converts the leader's response to a membership change. An unknown member gets "not found", which
/// tools take to mean that the removal is already done.
fn of_member(shared: &Shared, name: &str, refusal: String) -> Result<(), Refusal> {
    let is_known =
        name.is_empty() || shared.state.members().iter().any(|member| member.name == name);
    if refusal.is_empty() || is_known {
        accepted(Some(refusal))
    } else {
        Err(Refusal::header(pdpb::ErrorType::EntryNotFound, refusal))
    }
}

fn unavailable(why: String) -> Refusal {
    Refusal::Status(Status::unavailable(why))
}

/// Advances timestamps past `last`, which is in use elsewhere. They never go back. With
/// `is_forced`, it is not an error if they have already passed `last`, and `last` may be further
/// ahead.
pub async fn raise_timestamps(
    leader_state: &LeaderState,
    last: u64,
    is_forced: bool,
) -> Result<(), Refusal> {
    let last = Timestamp(last);
    let ahead_ms = last.physical().saturating_sub(leader_state.time_ms());
    let most = if is_forced { MAX_FORCED_AHEAD_MS } else { MAX_AHEAD_MS };
    if ahead_ms > most {
        return Err(Refusal::invalid(format!(
            "the timestamp {} is {} hours ahead of the present, and timestamps never go back: at most {} hours are allowed",
            last.0,
            ahead_ms / HOUR_MS,
            most / HOUR_MS
        )));
    }
    let known = leader_state.timestamps(1).await?;
    if known >= last {
        return if is_forced {
            Ok(())
        } else {
            Err(Refusal::invalid(format!(
                "timestamps are at {} already, and never go back to {}",
                known.0, last.0
            )))
        };
    }
    // The guard keeps anybody from setting a barrier by the old time until the jump is done.
    let _guard =
        gc::extend_barriers(leader_state, leader_state.lock_facts().await, ahead_ms).await?;
    leader_state.advance_timestamps_past(last).await?;
    tracing::warn!(%last, "timestamps were moved ahead, because a tool asked for it");
    Ok(())
}

/// Advances ids past `last`, which is in use elsewhere. Does nothing if they have already passed
/// it.
pub async fn raise_ids(leader_state: &LeaderState, last: u64) -> Result<(), Refusal> {
    let known = leader_state.ids(1).await?;
    if last > known.saturating_add(MAX_IDS_AHEAD) {
        return Err(Refusal::invalid(format!(
            "ids are at {known}, and can advance by at most {MAX_IDS_AHEAD}: {last} is too far ahead"
        )));
    }
    leader_state.advance_ids_past(last).await?;
    tracing::info!(last, "ids were advanced past this one, because a tool asked for it");
    Ok(())
}

/// Refuses PD's marker for a recovery from disk snapshots, which Esker does not support.
pub fn recover_from_snapshots() -> Result<(), Refusal> {
    Err(unsupported("recovery from disk snapshots is not supported: use `esker backup restore`"))
}
