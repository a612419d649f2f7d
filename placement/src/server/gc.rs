//! The calls that move the safe points of garbage collection, and the external timestamp.
//!
//! There is one state for the whole cluster, so a change that is scoped to a keyspace is refused.
//!
//! - A **barrier**, which older clients call a service safe point, keeps the versions from its
//!   timestamp on.
//! - The **transactions' safe point**, before which no transaction may read, is that of the service
//!   `gc_worker`. It never passes a barrier.
//! - The **requested safe point** follows the transactions' safe point. Older clients move only
//!   this one, and it also stops at a barrier.
//! - The **published safe point** is the one that stores collect up to. No call sets it: see
//!   [`worker`].
//!
//! Every point that a caller names passes [`check_not_future`].

pub(crate) mod upgrade;
pub(crate) mod worker;

use std::collections::HashMap;
use std::sync::Arc;

use esker_model::Timestamp;
use esker_mutants::bug;
use esker_rpc::proto::{esker as wire, pdpb};

use super::Refusal;
use crate::leader::{Facts, LeaderError, LeaderState, WriteGuard};
use crate::state::{Fact, ServiceSafePoint};

/// The most services that may hold a GC safe point.
pub(super) const MAX_GC_SERVICES: usize = 1_024;
/// The longest name of such a service, in bytes.
pub(super) const MAX_GC_SERVICE_ID: usize = 256;
/// The keyspace id by which clients name the whole cluster.
const NULL_KEYSPACE: u32 = u32::MAX;
/// The etcd key at which TiDB and client-go share the transactions' safe point, in decimal.
pub(super) const ETCD_SAFE_POINT: &[u8] = b"/tidb/store/gcworker/saved_safe_point";
/// The service whose safe point is that of the transactions.
pub(super) const GC_WORKER: &[u8] = b"gc_worker";
/// The expiry time of a barrier that never expires.
const NEVER_EXPIRES: i64 = i64::MAX;

type Services = HashMap<Vec<u8>, ServiceSafePoint>;

/// Refuses a point that is later than a fresh timestamp. A safe point never moves back, so one in
/// the future would make every transaction fail until that time.
pub(super) async fn check_not_future(
    leader_state: &LeaderState,
    point: u64,
) -> Result<(), Refusal> {
    let now = leader_state.timestamps(1).await?;
    if bug!(AcceptFutureSafePoint) {
        return Ok(());
    }
    if point <= now.0 {
        return Ok(());
    }
    let ahead_ms = Timestamp(point).physical() - now.physical();
    Err(Refusal::invalid(format!(
        "the safe point {point} lies in the future, by {ahead_ms} ms: choose a timestamp up to {}",
        now.0
    )))
}

/// Refuses an etcd put of a safe point that lies in the future. Go clients do not read before the
/// point under that key.
pub(super) async fn check_etcd_pair(
    leader_state: &LeaderState,
    key: &[u8],
    value: &[u8],
) -> Result<(), Refusal> {
    match str::from_utf8(value).ok().and_then(|text| text.parse().ok()) {
        Some(point) if key == ETCD_SAFE_POINT => check_not_future(leader_state, point).await,
        _ => Ok(()),
    }
}

/// Refuses a change that is meant for one keyspace, because it would affect all.
fn check_unscoped(scope: Option<&pdpb::KeyspaceScope>) -> Result<(), Refusal> {
    match scope.and_then(|scope| scope.keyspace_id) {
        None | Some(NULL_KEYSPACE) => Ok(()),
        Some(id) => Err(Refusal::invalid(format!(
            "keyspace {id} has no GC state of its own: safe points and barriers apply to the whole \
             cluster, so send the request without a keyspace"
        ))),
    }
}

/// The GC safe point that callers must assume: the published one, or a later requested one that
/// will soon be published.
pub(super) fn accepted_safe_point(facts: &Facts) -> u64 {
    facts.gc_requested.max(facts.gc_safe_point)
}

/// The transactions' safe point. It is never below the GC safe point, because older versions may be
/// gone.
fn txn_safe_point(facts: &Facts) -> u64 {
    let known = facts.services.get(GC_WORKER).map_or(0, |point| point.safe_point);
    known.max(accepted_safe_point(facts))
}

/// The unexpired barriers, sorted by name.
fn barriers(services: &Services, now_s: i64) -> Vec<(&[u8], &ServiceSafePoint)> {
    let mut barriers: Vec<_> = services
        .iter()
        .filter(|(id, point)| *id != GC_WORKER && point.expires_at_s > now_s)
        .map(|(id, point)| (id.as_slice(), point))
        .collect();
    barriers.sort_unstable_by_key(|(id, _)| *id);
    barriers
}

/// The first barrier before `target`, and its description.
fn first_barrier(facts: &Facts, target: u64, now_s: i64) -> Option<(u64, String)> {
    let (id, point) = barriers(&facts.services, now_s)
        .into_iter()
        .filter(|(_, point)| point.safe_point < target)
        .min_by_key(|(_, point)| point.safe_point)?;
    let at = point.safe_point;
    Some((at, format!("barrier {} at {at}", String::from_utf8_lossy(id))))
}

/// Requests a GC safe point of `target`, or of the first barrier before it. Returns the accepted
/// point. A target behind the current point changes nothing.
pub(super) async fn request(
    leader_state: &LeaderState,
    facts: WriteGuard,
    target: u64,
) -> Result<u64, LeaderError> {
    let point = first_barrier(&facts, target, leader_state.time_s()).map_or(target, |(at, _)| at);
    let point = point.max(accepted_safe_point(&facts));
    worker::submit(leader_state, facts, point).await?;
    Ok(point)
}

/// The published safe point. Stores ask for it every second once they have transactional data.
pub(super) async fn published_safe_point(leader_state: &LeaderState) -> u64 {
    leader_state.gc.automatic.lock().record_transactions();
    leader_state.facts.lock().await.gc_safe_point
}

/// Records a client's report of its oldest live transaction or snapshot.
pub async fn hold_snapshots(
    leader_state: Arc<LeaderState>,
    request: wire::HoldSnapshotsRequest,
) -> Result<wire::HoldSnapshotsResponse, Refusal> {
    // Under the lock, so that no point is published between this response and the hold.
    let facts = leader_state.facts.lock().await;
    leader_state.gc.automatic.lock().hold(request.client_id, request.oldest_ts.map(Timestamp));
    Ok(wire::HoldSnapshotsResponse { header: None, safe_point: facts.gc_safe_point })
}

/// The state of garbage collection, for operators.
pub async fn gc_status(
    leader_state: Arc<LeaderState>,
    _: wire::GcStatusRequest,
) -> Result<wire::GcStatusResponse, Refusal> {
    let report = gc_report(&leader_state).await;
    Ok(wire::GcStatusResponse {
        header: None,
        life_time_ms: report.life_time_ms,
        safe_point: report.safe_point.0,
        held_by: report.held_by.unwrap_or_default(),
    })
}

/// The state of garbage collection.
#[derive(Debug)]
pub struct GcReport {
    /// 0 if automatic collection is off.
    pub life_time_ms: u64,
    /// The point that stores collect up to.
    pub safe_point: Timestamp,
    /// No version is older than this. Zero if unknown.
    pub history_start: Timestamp,
    /// What keeps the safe point from advancing, if anything.
    pub held_by: Option<String>,
    /// The barriers, oldest first.
    pub barriers: Vec<Barrier>,
}

/// A point that the safe point does not pass.
#[derive(Debug)]
pub struct Barrier {
    pub name: Vec<u8>,
    pub point: Timestamp,
    /// The seconds until it expires; `None` if it never does.
    pub ttl_s: Option<i64>,
}

/// Reads the state of garbage collection.
pub async fn gc_report(leader_state: &LeaderState) -> GcReport {
    let facts = leader_state.facts.lock().await;
    let (obstacle, now_s) = (leader_state.gc.obstacle.lock().clone(), leader_state.time_s());
    let mut holding = barriers(&facts.services, now_s);
    holding.sort_by_key(|(_, point)| point.safe_point);
    let barrier = |(name, point): (&[u8], &ServiceSafePoint)| Barrier {
        name: name.to_vec(),
        point: Timestamp(point.safe_point),
        ttl_s: (point.expires_at_s != NEVER_EXPIRES).then(|| point.expires_at_s - now_s),
    };
    let history_start = leader_state.gc.automatic.lock().history_start();
    GcReport {
        history_start,
        life_time_ms: worker::life_time_ms(leader_state),
        safe_point: Timestamp(facts.gc_safe_point),
        held_by: obstacle.or_else(|| worker::target(leader_state, &facts).1),
        barriers: holding.into_iter().map(barrier).collect(),
    }
}

fn barrier_message(id: &[u8], point: &ServiceSafePoint, now_s: i64) -> pdpb::GcBarrierInfo {
    pdpb::GcBarrierInfo {
        barrier_id: String::from_utf8_lossy(id).into_owned(),
        barrier_ts: point.safe_point,
        ttl_seconds: match point.expires_at_s {
            NEVER_EXPIRES => NEVER_EXPIRES,
            expires_at_s => expires_at_s.saturating_sub(now_s),
        },
    }
}

/// Validates a barrier's name. `gc_worker` is reserved for the transactions' safe point.
fn barrier_id(id: &str) -> Result<Vec<u8>, Refusal> {
    if id.is_empty() || id.len() > MAX_GC_SERVICE_ID || id.as_bytes() == GC_WORKER {
        return Err(Refusal::invalid(format!(
            "a barrier's name has 1 to {MAX_GC_SERVICE_ID} bytes, and is not `gc_worker`"
        )));
    }
    Ok(id.as_bytes().to_vec())
}

/// Advances the transactions' safe point to `target`, or to the first barrier before it. Returns
/// the guard, and a description of that barrier. A target behind the current point changes nothing.
pub(super) async fn advance(
    leader_state: &LeaderState,
    mut facts: WriteGuard,
    target: u64,
) -> Result<(WriteGuard, Option<String>), LeaderError> {
    let old = txn_safe_point(&facts);
    let first = first_barrier(&facts, target, leader_state.time_s());
    let new = first.as_ref().map_or(target, |(at, _)| *at);
    if new > old {
        let point = ServiceSafePoint { safe_point: new, expires_at_s: NEVER_EXPIRES };
        let writes = vec![Fact::Service(GC_WORKER.to_vec(), point.clone())];
        let show = |_: &LeaderState, facts: &mut Facts| {
            facts.services.insert(GC_WORKER.to_vec(), point);
        };
        facts = facts.commit(writes, show).await?;
    }
    Ok((facts, first.map(|(_, description)| description)))
}

/// Moves the transactions' safe point forward, as far as barriers allow.
pub async fn advance_txn_safe_point(
    leader_state: Arc<LeaderState>,
    request: pdpb::AdvanceTxnSafePointRequest,
) -> Result<pdpb::AdvanceTxnSafePointResponse, Refusal> {
    let target = request.target;
    check_unscoped(request.keyspace_scope.as_ref())?;
    check_not_future(&leader_state, target).await?;
    let facts = leader_state.lock_facts().await;
    let old = txn_safe_point(&facts);
    if target < old {
        return Err(Refusal::invalid(format!(
            "the transactions' safe point is {old}, and does not go back to {target}"
        )));
    }
    let (facts, blocker) = advance(&leader_state, facts, target).await?;
    Ok(pdpb::AdvanceTxnSafePointResponse {
        old_txn_safe_point: old,
        new_txn_safe_point: txn_safe_point(&facts),
        blocker_description: blocker.unwrap_or_default(),
        ..Default::default()
    })
}

/// Requests that the GC safe point advance. It may not pass the transactions' safe point.
pub async fn advance_gc_safe_point(
    leader_state: Arc<LeaderState>,
    request: pdpb::AdvanceGcSafePointRequest,
) -> Result<pdpb::AdvanceGcSafePointResponse, Refusal> {
    let target = request.target;
    check_unscoped(request.keyspace_scope.as_ref())?;
    check_not_future(&leader_state, target).await?;
    let facts = leader_state.lock_facts().await;
    let (old, txn) = (accepted_safe_point(&facts), txn_safe_point(&facts));
    if target < old || target > txn {
        return Err(Refusal::invalid(format!(
            "the GC safe point is {old} and may move up to {txn}, the transactions' safe point: \
             {target} is neither"
        )));
    }
    Ok(pdpb::AdvanceGcSafePointResponse {
        old_gc_safe_point: old,
        new_gc_safe_point: self::request(&leader_state, facts, target).await?,
        ..Default::default()
    })
}

/// Sets a barrier, which keeps the versions from its timestamp on until its time to live ends.
pub async fn set_gc_barrier(
    leader_state: Arc<LeaderState>,
    request: pdpb::SetGcBarrierRequest,
) -> Result<pdpb::SetGcBarrierResponse, Refusal> {
    check_unscoped(request.keyspace_scope.as_ref())?;
    let id = barrier_id(&request.barrier_id)?;
    if request.ttl_seconds <= 0 {
        return Err(Refusal::invalid("a barrier holds for at least a second"));
    }
    check_not_future(&leader_state, request.barrier_ts).await?;
    let facts = leader_state.lock_facts().await;
    let now_s = leader_state.time_s();
    let txn = txn_safe_point(&facts);
    if request.barrier_ts < txn {
        return Err(Refusal::invalid(format!(
            "a barrier at {} comes too late: the transactions' safe point is {txn}",
            request.barrier_ts
        )));
    }
    let expired = facts.services.iter().filter(|(_, point)| point.expires_at_s <= now_s);
    let expired: Vec<_> = expired.map(|(id, _)| id.clone()).collect();
    let is_new = !facts.services.contains_key(&id);
    if is_new && facts.services.len() - expired.len() >= MAX_GC_SERVICES {
        return Err(Refusal::invalid(format!("there are {MAX_GC_SERVICES} barriers already")));
    }
    let point = ServiceSafePoint {
        safe_point: request.barrier_ts,
        expires_at_s: now_s.saturating_add(request.ttl_seconds),
    };
    let mut writes: Vec<_> =
        expired.iter().filter(|old| **old != id).cloned().map(Fact::ServiceGone).collect();
    writes.push(Fact::Service(id.clone(), point.clone()));
    let message = barrier_message(&id, &point, now_s);
    let show = move |_: &LeaderState, facts: &mut Facts| {
        for old in expired {
            facts.services.remove(&old);
        }
        facts.services.insert(id, point);
    };
    facts.commit(writes, show).await?;
    Ok(pdpb::SetGcBarrierResponse { new_barrier_info: Some(message), ..Default::default() })
}

/// Extends the barriers by `by_ms` before placement's time jumps ahead by that much, so that they
/// keep their remaining time to live.
pub(crate) async fn extend_barriers(
    leader_state: &LeaderState,
    facts: WriteGuard,
    by_ms: u64,
) -> Result<WriteGuard, LeaderError> {
    let by_s = i64::try_from(by_ms.div_ceil(1_000)).unwrap_or(i64::MAX);
    let now_s = leader_state.time_s();
    let mut services = facts.services.clone();
    services.retain(|_, point| (now_s + 1..NEVER_EXPIRES).contains(&point.expires_at_s));
    if services.is_empty() {
        return Ok(facts);
    }
    for point in services.values_mut() {
        point.expires_at_s = point.expires_at_s.saturating_add(by_s);
    }
    let writes = services.iter().map(|(id, point)| Fact::Service(id.clone(), point.clone()));
    facts.commit(writes.collect(), |_, facts| facts.services.extend(services)).await
}

/// Removes a barrier. The response has it, if there was one.
pub async fn delete_gc_barrier(
    leader_state: Arc<LeaderState>,
    request: pdpb::DeleteGcBarrierRequest,
) -> Result<pdpb::DeleteGcBarrierResponse, Refusal> {
    check_unscoped(request.keyspace_scope.as_ref())?;
    let id = barrier_id(&request.barrier_id)?;
    let facts = leader_state.lock_facts().await;
    let Some(point) = facts.services.get(&id).cloned() else {
        return Ok(pdpb::DeleteGcBarrierResponse::default());
    };
    let deleted_barrier_info = Some(barrier_message(&id, &point, leader_state.time_s()));
    let writes = vec![Fact::ServiceGone(id.clone())];
    let show = move |_: &LeaderState, facts: &mut Facts| {
        facts.services.remove(&id);
    };
    facts.commit(writes, show).await?;
    Ok(pdpb::DeleteGcBarrierResponse { deleted_barrier_info, ..Default::default() })
}

pub async fn get_gc_state(
    leader_state: Arc<LeaderState>,
    request: pdpb::GetGcStateRequest,
) -> Result<pdpb::GetGcStateResponse, Refusal> {
    let now_s = leader_state.time_s();
    let facts = leader_state.facts.lock().await;
    let barriers =
        if request.exclude_gc_barriers { Vec::new() } else { barriers(&facts.services, now_s) };
    let state = pdpb::GcState {
        keyspace_scope: request.keyspace_scope,
        is_keyspace_level_gc: false,
        txn_safe_point: txn_safe_point(&facts),
        gc_safe_point: accepted_safe_point(&facts),
        gc_barriers: barriers.iter().map(|(id, point)| barrier_message(id, point, now_s)).collect(),
    };
    Ok(pdpb::GetGcStateResponse { gc_state: Some(state), ..Default::default() })
}

/// Advances the external timestamp, at most to the present.
pub async fn set_external_timestamp(
    leader_state: Arc<LeaderState>,
    request: pdpb::SetExternalTimestampRequest,
) -> Result<pdpb::SetExternalTimestampResponse, Refusal> {
    let (asked, now) = (request.timestamp, leader_state.timestamps(1).await?.0);
    let facts = leader_state.lock_facts().await;
    let known = facts.external_timestamp;
    if asked > now || asked < known {
        return Err(Refusal::invalid(format!(
            "the external timestamp is {known} and may move up to {now}, the present: {asked} is \
             neither"
        )));
    }
    if asked > known {
        let writes = vec![Fact::ExternalTimestamp(asked)];
        facts.commit(writes, move |_, facts| facts.external_timestamp = asked).await?;
    }
    Ok(pdpb::SetExternalTimestampResponse::default())
}

pub async fn get_external_timestamp(
    leader_state: Arc<LeaderState>,
    _: pdpb::GetExternalTimestampRequest,
) -> Result<pdpb::GetExternalTimestampResponse, Refusal> {
    let timestamp = leader_state.facts.lock().await.external_timestamp;
    Ok(pdpb::GetExternalTimestampResponse { timestamp, ..Default::default() })
}
