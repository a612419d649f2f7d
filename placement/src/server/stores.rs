//! Bootstrap, ids, stores, the cluster's settings and the GC safe points.

use std::sync::Arc;

use esker_model::{KeyRange, StoreId};
use esker_rpc::proto::{esker as wire, pdpb};

use super::gc::{MAX_GC_SERVICE_ID, MAX_GC_SERVICES};
use super::{Refusal, Shared, convert, gc, scheduling, upgrade, validation};
use crate::cluster::Decision;
use crate::leader::{Facts, LeaderState};
use crate::map::{PutStoreError, Store, StoreDescriptor, StoreState};
use crate::schedule::settings::MAX_REPLICAS;
use crate::schedule::{View, drain};
use crate::state::{Fact, ServiceSafePoint};

/// The most stores whose stamps are persisted in one write.
const MAX_STORES_PER_WRITE: usize = 256;

pub fn not_bootstrapped() -> Refusal {
    Refusal::header(
        pdpb::ErrorType::NotBootstrapped,
        "the cluster is not bootstrapped: no store has started it yet",
    )
}

/// Registers the cluster's first store and first region. Only the first call succeeds.
pub(super) async fn bootstrap(
    shared: &Shared,
    leader_state: Arc<LeaderState>,
    request: pdpb::BootstrapRequest,
) -> Result<pdpb::BootstrapResponse, Refusal> {
    let are_members_new =
        !leader_state.is_bootstrapped() && upgrade::members_support_latest(shared).await;
    let guard = leader_state.lock_facts().await;
    if leader_state.is_bootstrapped() {
        return Err(Refusal::header(
            pdpb::ErrorType::AlreadyBootstrapped,
            "the cluster is bootstrapped already; join it with PutStore",
        ));
    }
    let store = named_store(&leader_state, request.store)?;
    let store = leader_state.cluster.read().stores.check_put(store)?;
    let region =
        convert::region(request.region).map_err(|error| Refusal::invalid(error.to_string()))?;
    let ids = region.peers.iter().map(|peer| peer.id.0).chain([region.id.0]);
    if let Some(id) = ids.into_iter().find(|id| !leader_state.may_have_allocated(*id)) {
        return Err(Refusal::invalid(format!(
            "id {id} was never handed out by this cluster: ask for one with AllocID"
        )));
    }
    if region.range != KeyRange::all() {
        return Err(Refusal::invalid(format!(
            "the first region, {}, must hold all keys",
            region.id
        )));
    }
    let is_on_store = region.peers.len() == 1 && region.peers[0].store == store.id;
    if !is_on_store {
        return Err(Refusal::invalid(format!(
            "the first region, {}, must have its only peer on store {}",
            region.id, store.id
        )));
    }
    let mut facts =
        vec![Fact::Store(Box::new(convert::descriptor_message(&store))), Fact::Bootstrapped];
    let versions = upgrade::initial_versions(&guard, &store).filter(|_| are_members_new);
    facts.extend(versions.map(Fact::Versions));
    // In a cluster that starts at this version, no earlier release can have used the keyspace
    // `DEFAULT`.
    let default = versions.map(|_| guard.keyspaces.unused_default());
    facts.extend(default.clone().map(Fact::Keyspace));
    guard
        .commit(facts, move |leader_state, facts| {
            if let Some(default) = default {
                facts.keyspaces.put(default);
            }
            if let Some(versions) = versions {
                upgrade::show(leader_state, versions);
            }
            let now = leader_state.clock.awake();
            leader_state.cluster.write().stores.put(store, now);
            leader_state.set_bootstrapped();
        })
        .await?;
    Ok(pdpb::BootstrapResponse::default())
}

pub async fn is_bootstrapped(
    leader_state: Arc<LeaderState>,
    _: pdpb::IsBootstrappedRequest,
) -> Result<pdpb::IsBootstrappedResponse, Refusal> {
    Ok(pdpb::IsBootstrappedResponse {
        bootstrapped: leader_state.is_bootstrapped(),
        ..Default::default()
    })
}

/// Consecutive ids. The response has the last, as clients expect.
pub async fn alloc_id(
    leader_state: Arc<LeaderState>,
    request: pdpb::AllocIdRequest,
) -> Result<pdpb::AllocIdResponse, Refusal> {
    let count = request.count.max(1);
    Ok(pdpb::AllocIdResponse { id: leader_state.ids(count).await?, count, ..Default::default() })
}

/// The descriptor of a store that registers, if this cluster has allocated its id and accepts its
/// release.
fn named_store(
    leader_state: &LeaderState,
    store: Option<esker_rpc::proto::metapb::Store>,
) -> Result<StoreDescriptor, Refusal> {
    let store = store.ok_or_else(|| Refusal::invalid("the request has no store"))?;
    let store =
        convert::store_descriptor(store).inspect_err(|why| validation::log_foreign_caller(why))?;
    if !leader_state.may_have_allocated(store.id.0) {
        return Err(Refusal::invalid(format!(
            "store id {} was never handed out by this cluster: ask for one with AllocID",
            store.id
        )));
    }
    upgrade::check_release(leader_state, &store)?;
    Ok(store)
}

impl From<PutStoreError> for Refusal {
    fn from(error: PutStoreError) -> Self {
        let kind = match error {
            PutStoreError::Tombstone { .. } => pdpb::ErrorType::StoreTombstone,
            PutStoreError::DuplicateAddress { .. }
            | PutStoreError::StillAlive { .. }
            | PutStoreError::OtherStart { .. } => pdpb::ErrorType::DuplicatedEntry,
            PutStoreError::NoAddress { .. }
            | PutStoreError::OnlyStore { .. }
            | PutStoreError::OlderCopy { .. } => pdpb::ErrorType::InvalidValue,
        };
        // A drained store learns from this error that it may stop, so it is not worth a log line.
        if kind != pdpb::ErrorType::StoreTombstone {
            validation::log_foreign_caller(&error);
        }
        Refusal::header(kind, error.to_string())
    }
}

/// Returns the tombstone for the store whose address a new store takes. A store that a region's
/// majority needs is not replaced, because its disk may only be unmounted, and a tombstone can
/// never return.
fn check_replace(
    view: &View<'_>,
    new: &StoreDescriptor,
) -> Result<Option<StoreDescriptor>, Refusal> {
    let Some(old) = view.stores.check_replace(new, view.now)? else { return Ok(None) };
    match drain::check_majorities(view, old.id) {
        Ok(()) => Ok(Some(old)),
        // The new store tries again for some seconds after this type of error.
        Err(why) => Err(Refusal::header(
            pdpb::ErrorType::DuplicatedEntry,
            format!("store {} is not replaced: {why}", old.id),
        )),
    }
}

pub async fn put_store(
    leader_state: Arc<LeaderState>,
    request: pdpb::PutStoreRequest,
) -> Result<pdpb::PutStoreResponse, Refusal> {
    if !leader_state.is_bootstrapped() {
        return Err(not_bootstrapped());
    }
    let guard = leader_state.lock_facts().await;
    let store = named_store(&leader_state, request.store)?;
    let now = leader_state.clock.awake();
    let replaced = if request.esker_replace {
        check_replace(&leader_state.cluster.read().view(now), &store)?
    } else {
        None
    };
    let mut put = Vec::new();
    if let Some(replaced) = replaced {
        tracing::warn!(store = %replaced.id, by = %store.id, "a store is permanently replaced");
        put.push(replaced);
        put.push(StoreDescriptor { state: StoreState::Up, ..store });
    } else {
        put.push(leader_state.cluster.read().stores.check_put(store)?);
    }
    // Both changes are one write, so the address always belongs to exactly one store.
    let facts = put.iter().map(|store| Fact::Store(Box::new(convert::descriptor_message(store))));
    guard
        .commit(facts.collect(), move |leader_state, _| {
            let mut cluster = leader_state.cluster.write();
            for store in put {
                cluster.put_store(store, now);
            }
        })
        .await?;
    Ok(pdpb::PutStoreResponse::default())
}

/// Atomically removes stores that are permanently lost. They cannot come back, and their replicas
/// are replaced from now on.
pub async fn remove_stores(
    leader_state: Arc<LeaderState>,
    request: wire::RemoveStoresRequest,
) -> Result<wire::RemoveStoresResponse, Refusal> {
    let guard = leader_state.lock_facts().await;
    let now = leader_state.clock.awake();
    let mut ids = request.store_ids;
    ids.sort_unstable();
    ids.dedup();
    let removed = {
        let cluster = leader_state.cluster.read();
        let is_in_use = |store: &&Store| store.descriptor.state != StoreState::Tombstone;
        let (mut removed, mut missed) = (Vec::new(), Vec::new());
        for id in ids.into_iter().map(StoreId) {
            match cluster.stores.get(id) {
                Some(store) if is_in_use(&store) => removed.push(store.to_tombstone(now)?),
                Some(_) => {}
                // Reports of regions with a peer on this store are refused until the store has a
                // record.
                None if leader_state.may_have_missed(id) => {
                    let store =
                        StoreDescriptor { id, address: "unknown".to_owned(), ..Default::default() };
                    missed.push(store.into_tombstone(leader_state.silence_of_unknown(id, now))?);
                }
                None => return Err(unknown_store(id)),
            }
        }
        if removed.len() == cluster.stores.iter().filter(is_in_use).count() {
            return Err(Refusal::invalid("no store would be left in the cluster"));
        }
        [removed, missed].concat()
    };
    if removed.is_empty() {
        return Ok(wire::RemoveStoresResponse::default());
    }
    let facts =
        removed.iter().map(|store| Fact::Store(Box::new(convert::descriptor_message(store))));
    guard
        .commit(facts.collect(), move |leader_state, _| {
            let mut cluster = leader_state.cluster.write();
            for store in removed {
                tracing::warn!(store = %store.id, "a store is permanently removed");
                cluster.put_store(store, now);
            }
        })
        .await?;
    Ok(wire::RemoveStoresResponse::default())
}

pub(super) fn unknown_store(id: StoreId) -> Refusal {
    Refusal::header(
        pdpb::ErrorType::EntryNotFound,
        format!("store {id} is not known to this cluster"),
    )
}

pub async fn get_store(
    leader_state: Arc<LeaderState>,
    request: pdpb::GetStoreRequest,
) -> Result<pdpb::GetStoreResponse, Refusal> {
    let id = StoreId(request.store_id);
    let cluster = leader_state.cluster.read();
    // Go clients recognise this error by PD's wording, and retry every other.
    let store = cluster.stores.get(id).ok_or_else(|| {
        Refusal::header(pdpb::ErrorType::EntryNotFound, format!("invalid store ID {id}, not found"))
    })?;
    Ok(pdpb::GetStoreResponse {
        store: Some(convert::advertised_store(store)),
        stats: Some(convert::stats_message(store)),
        ..Default::default()
    })
}

pub async fn get_all_stores(
    leader_state: Arc<LeaderState>,
    request: pdpb::GetAllStoresRequest,
) -> Result<pdpb::GetAllStoresResponse, Refusal> {
    let cluster = leader_state.cluster.read();
    let stores = cluster
        .stores
        .listed()
        .filter(|store| {
            let is_gone = store.descriptor.state == StoreState::Tombstone;
            !(is_gone && request.exclude_tombstone_stores)
        })
        .map(convert::advertised_store)
        .collect();
    Ok(pdpb::GetAllStoresResponse { stores, ..Default::default() })
}

pub async fn store_heartbeat(
    leader_state: Arc<LeaderState>,
    request: pdpb::StoreHeartbeatRequest,
) -> Result<pdpb::StoreHeartbeatResponse, Refusal> {
    if !leader_state.is_bootstrapped() {
        return Err(not_bootstrapped());
    }
    let reported = request.stats.ok_or_else(|| Refusal::invalid("the heartbeat has no stats"))?;
    let id = StoreId(reported.store_id);
    let stats = convert::stats(&reported)?;
    // This is the time of timestamps, not the wall clock. With a wrong clock here, the next leader
    // would think that the stores had long been silent.
    let (now, time_ms) = (leader_state.clock.awake(), leader_state.time_ms());
    let (state, unsaved) = {
        let mut cluster = leader_state.cluster.write();
        cluster.stores.check_start(id, &stats)?;
        // A store of 0.1.0 that still runs cannot exchange Raft messages with this release, so it must
        // not count as up and be given replicas.
        if let Some(store) = cluster.stores.get(id) {
            upgrade::check_release(&leader_state, &store.descriptor)?;
        }
        let Some(store) = cluster.stores.heartbeat(id, stats, now, time_ms) else {
            validation::log_foreign_caller(&format_args!(
                "a heartbeat came from store {id}, which is not known"
            ));
            leader_state.heard_of_unknown(id, now);
            return Err(unknown_store(id));
        };
        if store.descriptor.state == StoreState::Tombstone {
            return Err(PutStoreError::Tombstone { id }.into());
        }
        (convert::store_message(store).node_state, cluster.stores.take_unsaved(id, now))
    };
    leader_state.record_clock(&reported);
    if unsaved {
        save_stamps(&leader_state, id).await?;
    }
    let esker_lease_reads = leader_state.cluster.read().config.lease_reads;
    let esker_time_ms = Some(leader_state.cluster_time_ms().unwrap_or(0));
    Ok(pdpb::StoreHeartbeatResponse {
        state,
        esker_lease_reads,
        esker_time_ms,
        ..Default::default()
    })
}

/// Persists a store's stamp and the time of its heartbeat, so that a later leader also recognises
/// an older copy of the store's directory. Other stores that are due share the write; under a new
/// leader, all are due.
async fn save_stamps(leader_state: &LeaderState, id: StoreId) -> Result<(), Refusal> {
    let guard = leader_state.lock_facts().await;
    let facts: Vec<Fact> = {
        let mut cluster = leader_state.cluster.write();
        let due = cluster.stores.take_due(id, MAX_STORES_PER_WRITE);
        // Write the stores' current state, which may have changed during the wait for the lock.
        let stores = due.into_iter().filter_map(|id| cluster.stores.get(id));
        stores.map(|store| Fact::Store(Box::new(convert::stored_store(store)))).collect()
    };
    if !facts.is_empty() {
        // The map is already up to date, so nothing is applied after the write.
        guard.commit(facts, |_, _| ()).await?;
    }
    Ok(())
}

pub async fn get_cluster_config(
    leader_state: Arc<LeaderState>,
    _: pdpb::GetClusterConfigRequest,
) -> Result<pdpb::GetClusterConfigResponse, Refusal> {
    let max_replicas = leader_state.cluster.read().config.max_replicas;
    Ok(pdpb::GetClusterConfigResponse {
        cluster: Some(esker_rpc::proto::metapb::Cluster {
            id: leader_state.cluster_id,
            max_peer_count: u32::try_from(max_replicas).unwrap_or(u32::MAX),
        }),
        esker_time_ms: Some(leader_state.cluster_time_ms().unwrap_or(0)),
        ..Default::default()
    })
}

pub async fn put_cluster_config(
    leader_state: Arc<LeaderState>,
    request: pdpb::PutClusterConfigRequest,
) -> Result<pdpb::PutClusterConfigResponse, Refusal> {
    let count = request
        .cluster
        .ok_or_else(|| Refusal::invalid("the request has no cluster"))?
        .max_peer_count;
    let (name, value) = (MAX_REPLICAS.to_owned(), count.to_string());
    match scheduling::decide(&leader_state, &Decision::Set { name, value }).await? {
        Some(refusal) => Err(Refusal::invalid(refusal)),
        None => Ok(pdpb::PutClusterConfigResponse::default()),
    }
}

pub async fn get_gc_safe_point(
    leader_state: Arc<LeaderState>,
    _: pdpb::GetGcSafePointRequest,
) -> Result<pdpb::GetGcSafePointResponse, Refusal> {
    Ok(pdpb::GetGcSafePointResponse {
        safe_point: gc::published_safe_point(&leader_state).await,
        ..Default::default()
    })
}

/// Requests that the safe point advance, as far as the service safe points allow. An older point
/// changes nothing. Returns the accepted point.
pub async fn update_gc_safe_point(
    leader_state: Arc<LeaderState>,
    request: pdpb::UpdateGcSafePointRequest,
) -> Result<pdpb::UpdateGcSafePointResponse, Refusal> {
    gc::check_not_future(&leader_state, request.safe_point).await?;
    Ok(pdpb::UpdateGcSafePointResponse {
        new_safe_point: gc::request(
            &leader_state,
            leader_state.lock_facts().await,
            request.safe_point,
        )
        .await?,
        ..Default::default()
    })
}

/// Sets or moves a service's safe point, or removes it if the request has no time to live. A point
/// below the smallest one that any service holds is ignored, because its versions may already be
/// collected. The response has the smallest safe point and its service.
///
/// The safe point of `gc_worker` is the transactions' safe point, which never goes back and passes
/// no other.
pub async fn update_service_gc_safe_point(
    leader_state: Arc<LeaderState>,
    request: pdpb::UpdateServiceGcSafePointRequest,
) -> Result<pdpb::UpdateServiceGcSafePointResponse, Refusal> {
    let id = request.service_id.to_vec();
    if id.is_empty() || id.len() > MAX_GC_SERVICE_ID {
        return Err(Refusal::invalid(format!(
            "a service's name has 1 to {MAX_GC_SERVICE_ID} bytes, not {}",
            id.len()
        )));
    }
    // A removal is not checked, because tools send any point with it, even the largest.
    if request.ttl > 0 {
        gc::check_not_future(&leader_state, request.safe_point).await?;
    }
    let mut facts = leader_state.lock_facts().await;
    let now_s = leader_state.time_s();
    if id == gc::GC_WORKER {
        if request.ttl != i64::MAX {
            return Err(Refusal::invalid(
                "the safe point of `gc_worker` is that of the transactions: it is held for ever, and only \
                 moves forward",
            ));
        }
        let (facts, _) = gc::advance(&leader_state, facts, request.safe_point).await?;
        return Ok(smallest(&facts, now_s));
    }
    let mut writes: Vec<_> = facts
        .services
        .iter()
        .filter(|(_, point)| point.expires_at_s <= now_s)
        .map(|(id, _)| Fact::ServiceGone(id.clone()))
        .collect();
    let mut services = facts.services.clone();
    services.retain(|_, point| point.expires_at_s > now_s);
    if request.ttl <= 0 {
        if services.remove(&id).is_some() {
            writes.push(Fact::ServiceGone(id));
        }
    } else {
        let smallest = services.values().map(|point| point.safe_point).min();
        let floor = smallest.unwrap_or(0).max(gc::accepted_safe_point(&facts));
        if request.safe_point >= floor {
            if services.len() >= MAX_GC_SERVICES && !services.contains_key(&id) {
                return Err(Refusal::invalid(format!(
                    "{MAX_GC_SERVICES} services hold safe points already"
                )));
            }
            let point = ServiceSafePoint {
                safe_point: request.safe_point,
                expires_at_s: now_s.saturating_add(request.ttl),
            };
            writes.push(Fact::Service(id.clone(), point.clone()));
            services.insert(id, point);
        }
    }
    if !writes.is_empty() {
        facts = facts.commit(writes, |_, facts| facts.services = services).await?;
    }
    Ok(smallest(&facts, now_s))
}

/// The smallest service safe point, with its service. Without any, the cluster's GC safe point.
fn smallest(facts: &Facts, now_s: i64) -> pdpb::UpdateServiceGcSafePointResponse {
    let held = facts.services.iter().filter(|(_, point)| point.expires_at_s > now_s);
    match held.min_by_key(|(id, point)| (point.safe_point, *id)) {
        Some((id, point)) => pdpb::UpdateServiceGcSafePointResponse {
            service_id: id.clone().into(),
            ttl: point.expires_at_s.saturating_sub(now_s),
            // A caller that asked for an earlier point learns from this that its versions are not
            // kept.
            min_safe_point: point.safe_point.max(gc::accepted_safe_point(facts)),
            ..Default::default()
        },
        None => pdpb::UpdateServiceGcSafePointResponse {
            min_safe_point: gc::accepted_safe_point(facts),
            ..Default::default()
        },
    }
}

/// The whole cluster has one sequence, so its next timestamp is the smallest that any caller will get.
pub async fn get_min_ts(
    leader_state: Arc<LeaderState>,
    _: pdpb::GetMinTsRequest,
) -> Result<pdpb::GetMinTsResponse, Refusal> {
    Ok(pdpb::GetMinTsResponse {
        timestamp: Some(leader_state.timestamps(1).await?.into()),
        ..Default::default()
    })
}
