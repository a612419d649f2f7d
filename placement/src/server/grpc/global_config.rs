//! The methods of `pdpb.PD` for the settings that clients share. [`crate::global_config`] states
//! their guarantees.
//!
//! The requests have no header, and published clients do not examine the error in a response to a
//! change. So a change is refused with a gRPC status.

use std::sync::Arc;

use bytes::Bytes;
use esker_rpc::proto::pdpb;
use tonic::Status;
use tonic::codegen::BoxStream;

use super::streams;
use crate::global_config::{Change, join};
use crate::leader::{Facts, LeaderError, LeaderState};
use crate::server::{Refusal, Shared};
use crate::state::Fact;

/// The path for clients that name none.
const DEFAULT_PATH: &str = "/global/config/";
/// The most names in one request.
const MAX_NAMES: usize = 4_096;

fn path(asked: String) -> String {
    if asked.is_empty() { DEFAULT_PATH.to_owned() } else { asked }
}

fn refused(error: impl ToString) -> Status {
    Status::invalid_argument(error.to_string())
}

/// A leader error as a gRPC status, for clients that check only the status.
fn ended(error: LeaderError) -> Status {
    match Refusal::from(error) {
        Refusal::Status(status) => status,
        Refusal::Header(error) => refused(error.message),
    }
}

fn item(name: String, value: Bytes) -> pdpb::GlobalConfigItem {
    pdpb::GlobalConfigItem { name, payload: value, ..Default::default() }
}

/// Changes the named settings atomically.
pub async fn store(
    leader_state: Arc<LeaderState>,
    request: pdpb::StoreGlobalConfigRequest,
) -> Result<pdpb::StoreGlobalConfigResponse, Status> {
    let path = path(request.config_path);
    let mut changes = Vec::new();
    for change in request.changes {
        let is_gone = change.kind() == pdpb::EventType::Delete;
        let name = join(&path, &change.name).map_err(refused)?;
        let value = if change.value.is_empty() {
            // Copied, because the value is kept for long, and a slice would keep the whole request
            // in memory.
            Bytes::copy_from_slice(&change.payload)
        } else {
            Bytes::from(change.value)
        };
        changes.push(Change { name, value: (!is_gone).then_some(value) });
    }
    if changes.is_empty() {
        return Ok(pdpb::StoreGlobalConfigResponse::default());
    }
    let facts = leader_state.lock_facts().await;
    facts.global_config.check(&changes).map_err(refused)?;
    let items = changes.iter().map(|change| {
        let Change { name, value } = change.clone();
        Fact::ConfigItem(name, value)
    });
    let revision = Fact::ConfigRevision(facts.global_config.revision() + 1);
    let writes = items.chain([revision]).collect();
    let show = |_: &LeaderState, facts: &mut Facts| {
        facts.global_config.apply(changes);
        facts.changes.send_modify(|count| *count += 1);
    };
    facts.commit(writes, show).await.map_err(ended)?;
    Ok(pdpb::StoreGlobalConfigResponse::default())
}

/// The settings that are named or, without names, all below the path.
pub async fn load(
    leader_state: Arc<LeaderState>,
    request: pdpb::LoadGlobalConfigRequest,
) -> Result<pdpb::LoadGlobalConfigResponse, Status> {
    if request.names.len() > MAX_NAMES {
        let count = request.names.len();
        return Err(refused(format!("{count} names in one request: at most {MAX_NAMES}")));
    }
    let path = path(request.config_path);
    let facts = leader_state.facts.lock().await;
    let config = &facts.global_config;
    let items = if request.names.is_empty() {
        config.below(&path).map(|(name, value)| item(name.clone(), value.clone())).collect()
    } else {
        let find = |name: String| match join(&path, &name).ok().and_then(|name| config.get(&name)) {
            Some(value) => item(name, value.clone()),
            None => {
                let error = pdpb::Error {
                    r#type: pdpb::ErrorType::GlobalConfigNotFound.into(),
                    message: format!("there is no setting {name}"),
                };
                pdpb::GlobalConfigItem { name, error: Some(error), ..Default::default() }
            }
        };
        request.names.into_iter().map(find).collect()
    };
    let revision = i64::try_from(config.revision()).unwrap_or(i64::MAX);
    Ok(pdpb::LoadGlobalConfigResponse { items, revision })
}

/// Streams the changes below a path, starting at a revision. Ends with an error in the header if
/// the client must reload the settings.
pub async fn watch(
    shared: Arc<Shared>,
    leader_state: Arc<LeaderState>,
    request: pdpb::WatchGlobalConfigRequest,
) -> BoxStream<pdpb::WatchGlobalConfigResponse> {
    let path = path(request.config_path);
    let asked = u64::try_from(request.revision).unwrap_or_default();
    let (changes, now) = {
        let facts = leader_state.facts.lock().await;
        (facts.changes.subscribe(), facts.global_config.revision())
    };
    let mut next = if asked == 0 { now + 1 } else { asked };
    let poll = move |facts: &Facts| {
        let config = &facts.global_config;
        let found = config.since(next, &path).map_err(|forgotten| {
            Refusal::header(pdpb::ErrorType::DataCompacted, forgotten.to_string())
        });
        next = next.max(config.revision() + 1);
        if found.as_ref().is_ok_and(Vec::is_empty) {
            return None;
        }
        Some(found.map(|changes| pdpb::WatchGlobalConfigResponse {
            changes: changes.into_iter().map(event).collect(),
            revision: i64::try_from(config.revision()).unwrap_or(i64::MAX),
            ..Default::default()
        }))
    };
    streams::watch(shared, leader_state, changes, poll)
}

fn event(change: Change) -> pdpb::GlobalConfigItem {
    let kind = match change.value {
        Some(_) => pdpb::EventType::Put,
        None => pdpb::EventType::Delete,
    };
    let item = item(change.name, change.value.unwrap_or_default());
    pdpb::GlobalConfigItem { kind: kind.into(), ..item }
}
