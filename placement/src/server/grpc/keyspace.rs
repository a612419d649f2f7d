//! The gRPC service `keyspacepb.Keyspace`, and the operations behind the HTTP endpoints for
//! keyspaces. [`crate::keyspaces`] defines which changes are allowed.
//!
//! Clients that scan a key space to its end rely on a region that ends there. So the regions are
//! split at the key space's bounds before the first client that loads it gets its response. They are
//! not split earlier, because a client without key spaces may see fewer keys where there are more
//! regions.

use std::collections::HashMap;
use std::sync::Arc;

use esker_common::text::display_key;
use esker_rpc::auth::{Access, Denied, KeyScope, Tenant};
use esker_rpc::proto::keyspacepb::keyspace_server::Keyspace;
use esker_rpc::proto::keyspacepb::{KeyspaceMeta, KeyspaceState};
use esker_rpc::proto::{keyspacepb, pdpb};
use tonic::codegen::BoxStream;
use tonic::{Request, Response, Status};

use super::{pd, streams};
use crate::keyspaces::{DEFAULT_ID, KeyspaceError, MAX_KEYSPACE_ID, MAX_KEYSPACES, Settings};
use crate::leader::{Facts, LeaderError, LeaderState, REQUEST_TIMEOUT, WriteGuard};
use crate::map::bounds;
use crate::server::ownership::{ENFORCEMENT_TIMEOUT, await_enforcement, claim};
use crate::server::{Refusal, Shared, splits, stores};
use crate::state::Fact;

/// The `keyspacepb.Keyspace` service of one placement member.
pub struct KeyspaceService {
    shared: Arc<Shared>,
}

impl KeyspaceService {
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        Self { shared }
    }
}

impl From<KeyspaceError> for Refusal {
    fn from(error: KeyspaceError) -> Self {
        let kind = match error {
            KeyspaceError::Unknown { .. } => pdpb::ErrorType::EntryNotFound,
            KeyspaceError::Exists { .. }
            | KeyspaceError::IdTaken { .. }
            | KeyspaceError::Precondition { .. } => pdpb::ErrorType::DuplicatedEntry,
            KeyspaceError::BadName { .. }
            | KeyspaceError::IdNotSkipped { .. }
            | KeyspaceError::TooMany
            | KeyspaceError::Full
            | KeyspaceError::NoEmptyRange
            | KeyspaceError::DefaultOccupied
            | KeyspaceError::Default
            | KeyspaceError::Transition { .. }
            | KeyspaceError::BadSettings => pdpb::ErrorType::InvalidValue,
        };
        Self::header(kind, error.to_string())
    }
}

/// Splits the regions at a keyspace's bounds, and waits for the splits.
async fn split_at_bounds(
    leader_state: &LeaderState,
    keyspace: &KeyspaceMeta,
) -> Result<(), Refusal> {
    if !leader_state.is_bootstrapped() {
        return Err(stores::not_bootstrapped());
    }
    let bounds = bounds::of_keyspace(keyspace.id.unwrap_or(DEFAULT_ID)).to_vec();
    let splitting = async {
        let _one_at_a_time = leader_state.splitting.lock().await;
        splits::split_and_wait(leader_state, bounds, REQUEST_TIMEOUT).await
    };
    match tokio::time::timeout(REQUEST_TIMEOUT, splitting).await {
        Ok(Ok(left)) if left.is_empty() => Ok(()),
        Ok(Err(deposed)) => Err(deposed.into()),
        Ok(Ok(_)) | Err(_) => Err(Refusal::Status(Status::unavailable(format!(
            "the regions are not split at the bounds of key space {} yet; ask again",
            keyspace.name
        )))),
    }
}

/// Prepares a keyspace for a client that loads it. Regions are split only for an enabled keyspace.
async fn loaded(
    leader_state: &Arc<LeaderState>,
    keyspace: KeyspaceMeta,
) -> Result<keyspacepb::LoadKeyspaceResponse, Refusal> {
    if keyspace.id() == DEFAULT_ID {
        claim::claim_default(leader_state).await?;
    }
    if keyspace.state() == KeyspaceState::Enabled {
        split_at_bounds(leader_state, &keyspace).await?;
    }
    Ok(keyspacepb::LoadKeyspaceResponse { keyspace: Some(keyspace), ..Default::default() })
}

async fn load(
    leader_state: Arc<LeaderState>,
    request: keyspacepb::LoadKeyspaceRequest,
) -> Result<keyspacepb::LoadKeyspaceResponse, Refusal> {
    let keyspace = leader_state.facts.lock().await.keyspaces.find_named(&request.name)?.clone();
    loaded(&leader_state, keyspace).await
}

async fn load_by_id(
    leader_state: Arc<LeaderState>,
    request: keyspacepb::LoadKeyspaceByIdRequest,
) -> Result<keyspacepb::LoadKeyspaceResponse, Refusal> {
    let id = request.id.unwrap_or(DEFAULT_ID);
    let keyspace = leader_state.facts.lock().await.keyspaces.find(id)?.clone();
    loaded(&leader_state, keyspace).await
}

async fn lookup(
    leader_state: Arc<LeaderState>,
    request: keyspacepb::LookupKeyspaceRequest,
) -> Result<keyspacepb::LookupKeyspaceResponse, Refusal> {
    let keyspace = leader_state.facts.lock().await.keyspaces.find_named(&request.name)?.clone();
    Ok(keyspacepb::LookupKeyspaceResponse { keyspaces: vec![keyspace], ..Default::default() })
}

/// Up to `limit` key spaces from an id on. Zero means all.
pub(in crate::server) async fn page(
    leader_state: &LeaderState,
    from: u32,
    limit: usize,
) -> Vec<KeyspaceMeta> {
    let limit = if limit == 0 { MAX_KEYSPACES } else { limit };
    leader_state.facts.lock().await.keyspaces.from(from).take(limit).cloned().collect()
}

async fn all(
    leader_state: Arc<LeaderState>,
    request: keyspacepb::GetAllKeyspacesRequest,
) -> Result<keyspacepb::GetAllKeyspacesResponse, Refusal> {
    let from = request.start_id.unwrap_or(DEFAULT_ID);
    let keyspaces = page(&leader_state, from, request.limit as usize).await;
    Ok(keyspacepb::GetAllKeyspacesResponse { keyspaces, ..Default::default() })
}

/// Persists a keyspace, and then makes it visible.
pub(in crate::server) async fn put(
    guard: WriteGuard,
    keyspace: KeyspaceMeta,
) -> Result<KeyspaceMeta, LeaderError> {
    let shown = keyspace.clone();
    guard
        .commit(vec![Fact::Keyspace(keyspace.clone())], |_, facts| {
            facts.keyspaces.put(shown);
            facts.changes.send_modify(|count| *count += 1);
        })
        .await?;
    Ok(keyspace)
}

/// Creates a keyspace, in a range without plain keys unless `id` is given. Its regions are split
/// when the first client loads it.
pub(in crate::server) async fn create(
    leader_state: &Arc<LeaderState>,
    name: &str,
    id: Option<u64>,
    config: HashMap<String, String>,
) -> Result<KeyspaceMeta, Refusal> {
    let claims = Arc::clone(&leader_state.ownership.claims).lock_owned().await;
    let (claimant, name) = (Arc::clone(leader_state), name.to_owned());
    // The claim runs as its own task, because it can outlast the timeout of a client's attempt.
    let task = tokio::spawn(metrics::scoped(async move {
        let _claims = claims;
        claim_and_put(&claimant, &name, id, config).await
    }));
    task.await.unwrap_or_else(|_| Err(leader_state.deposed().into()))
}

async fn claim_and_put(
    leader_state: &LeaderState,
    name: &str,
    id: Option<u64>,
    config: HashMap<String, String>,
) -> Result<KeyspaceMeta, Refusal> {
    let check = |facts: &Facts| {
        facts.keyspaces.check_create(name, id, config.clone(), leader_state.time_s())
    };
    let first = check(&*leader_state.facts.lock().await)?.id();
    let reservation = match id {
        Some(_) => None,
        None => Some(claim::reserve_empty(leader_state, first, name).await?),
    };
    let facts = leader_state.lock_facts().await;
    let mut keyspace = check(&facts)?;
    if let Some(reserved) = &reservation {
        (keyspace.id, keyspace.esker_claim) = (Some(reserved.id), reserved.claim.into());
    }
    enforced(leader_state, put(facts, keyspace).await?).await
}

/// Waits until the stores enforce a persisted keyspace's state, and returns the keyspace.
async fn enforced(
    leader_state: &LeaderState,
    keyspace: KeyspaceMeta,
) -> Result<KeyspaceMeta, Refusal> {
    let state = keyspace.state().as_str_name();
    let what = format!("key space {} is stored as {state}, but not yet enforced", keyspace.name);
    let ranges = claim::ranges_of(keyspace.id());
    await_enforcement(leader_state, &what, &ranges, ENFORCEMENT_TIMEOUT).await?;
    Ok(keyspace)
}

/// Enables a key space, disables it, archives it, or makes it a tombstone. Its data stays.
pub(in crate::server) async fn set_state(
    leader_state: &LeaderState,
    id: u32,
    state: KeyspaceState,
) -> Result<KeyspaceMeta, Refusal> {
    let facts = leader_state.lock_facts().await;
    let keyspace = match facts.keyspaces.check_state(id, state, leader_state.time_s())? {
        Some(changed) => put(facts, changed).await?,
        // An earlier request may have ended before the stores enforced it.
        None => {
            let known = facts.keyspaces.find(id)?.clone();
            drop(facts);
            known
        }
    };
    enforced(leader_state, keyspace).await
}

/// Changes a keyspace's settings, if the `expected` ones have the given values.
pub(in crate::server) async fn set_settings(
    leader_state: &LeaderState,
    name: &str,
    changes: Settings,
    expected: &Settings,
) -> Result<KeyspaceMeta, Refusal> {
    let facts = leader_state.lock_facts().await;
    let changed = facts.keyspaces.check_settings(name, changes, expected)?;
    Ok(put(facts, changed).await?)
}

async fn create_unless_present(
    leader_state: Arc<LeaderState>,
    request: keyspacepb::CreateKeyspaceRequest,
) -> Result<keyspacepb::CreateKeyspaceResponse, Refusal> {
    if let Err(refusal) = create(&leader_state, &request.name, None, HashMap::new()).await {
        let known =
            leader_state.facts.lock().await.keyspaces.find_named(&request.name).ok().cloned();
        // An earlier request may have ended before the stores enforced it.
        enforced(&leader_state, known.ok_or(refusal)?).await?;
    }
    Ok(keyspacepb::CreateKeyspaceResponse::default())
}

async fn update_state(
    leader_state: Arc<LeaderState>,
    request: keyspacepb::UpdateKeyspaceStateRequest,
) -> Result<keyspacepb::UpdateKeyspaceStateResponse, Refusal> {
    let id = request.id.unwrap_or(DEFAULT_ID);
    let state = KeyspaceState::try_from(request.state).map_err(|_| {
        Refusal::invalid(format!(
            "{} is not a keyspace state: choose enabled, disabled, archived or tombstone",
            request.state
        ))
    })?;
    let keyspace = Some(set_state(&leader_state, id, state).await?);
    Ok(keyspacepb::UpdateKeyspaceStateResponse { keyspace, ..Default::default() })
}

/// Checks that a tenant asks only for its own keyspace.
fn check_name<Q>(request: &Request<Q>, name: &str) -> Result<(), Denied> {
    let access = Access::of(request.extensions());
    match access.identity().and_then(|identity| identity.grant().tenant()) {
        Some(Tenant::Keyspace(own)) if own == name => Ok(()),
        Some(_) => {
            Err(access.deny(&format!("may not load keyspace {}", display_key(name.as_bytes()))))
        }
        None => Ok(()),
    }
}

#[tonic::async_trait]
impl Keyspace for KeyspaceService {
    async fn load_keyspace(
        &self,
        request: Request<keyspacepb::LoadKeyspaceRequest>,
    ) -> Result<Response<keyspacepb::LoadKeyspaceResponse>, Status> {
        check_name(&request, &request.get_ref().name)?;
        pd::unary(&self.shared, request, load).await
    }

    async fn lookup_keyspace(
        &self,
        request: Request<keyspacepb::LookupKeyspaceRequest>,
    ) -> Result<Response<keyspacepb::LookupKeyspaceResponse>, Status> {
        check_name(&request, &request.get_ref().name)?;
        pd::unary(&self.shared, request, lookup).await
    }

    async fn load_keyspace_by_id(
        &self,
        request: Request<keyspacepb::LoadKeyspaceByIdRequest>,
    ) -> Result<Response<keyspacepb::LoadKeyspaceResponse>, Status> {
        let (access, id) =
            (Access::of(request.extensions()), request.get_ref().id.unwrap_or(DEFAULT_ID));
        if access
            .keys()
            .is_some_and(|own| id > MAX_KEYSPACE_ID || *own != KeyScope::of_keyspace(id))
        {
            return Err(access.deny(&format!("may not load keyspace {id}")).into());
        }
        pd::unary(&self.shared, request, load_by_id).await
    }

    async fn get_all_keyspaces(
        &self,
        request: Request<keyspacepb::GetAllKeyspacesRequest>,
    ) -> Result<Response<keyspacepb::GetAllKeyspacesResponse>, Status> {
        pd::unary(&self.shared, request, all).await
    }

    async fn create_keyspace(
        &self,
        request: Request<keyspacepb::CreateKeyspaceRequest>,
    ) -> Result<Response<keyspacepb::CreateKeyspaceResponse>, Status> {
        pd::unary(&self.shared, request, create_unless_present).await
    }

    async fn update_keyspace_state(
        &self,
        request: Request<keyspacepb::UpdateKeyspaceStateRequest>,
    ) -> Result<Response<keyspacepb::UpdateKeyspaceStateResponse>, Status> {
        pd::unary(&self.shared, request, update_state).await
    }

    /// Streams all keyspaces once, and then each one that changes.
    async fn watch_keyspaces(
        &self,
        request: Request<keyspacepb::WatchKeyspacesRequest>,
    ) -> Result<Response<BoxStream<keyspacepb::WatchKeyspacesResponse>>, Status> {
        let leader_state = self.shared.leader_state().await?;
        let header = request.into_inner().header;
        let mut refused = self.shared.check_cluster(&leader_state, header.as_ref()).err();
        let changes = leader_state.facts.lock().await.changes.subscribe();
        let mut seen = 0;
        let poll = move |facts: &Facts| {
            if let Some(refusal) = refused.take() {
                return Some(Err(refusal));
            }
            let (now, keyspaces) = facts.keyspaces.since(seen);
            seen = now;
            let response = keyspacepb::WatchKeyspacesResponse { keyspaces, ..Default::default() };
            (!response.keyspaces.is_empty()).then_some(Ok(response))
        };
        let shared = Arc::clone(&self.shared);
        Ok(Response::new(streams::watch(shared, leader_state, changes, poll)))
    }
}
