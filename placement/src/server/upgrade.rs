//! Cluster upgrades: the advance of the cluster version, and the service `upgradepb.Upgrade`.
//!
//! Flows in: the releases of stores and members, and an operator's hold. Flows out: [`Versions`], in two
//! durable steps.
//!
//! 1. The **floor** rises when no hold is set and every member and every store that is not a tombstone is
//!    running a release that supports the new version. Older nodes are refused from then on, and each
//!    node *seals* its directories, so that no older release opens them.
//! 2. The **version** follows when all have sealed. Only that opens the feature gates.
//!
//! So whatever a feature writes is never read by an older release. A node that is down blocks both steps,
//! because it may be in the middle of a rollback. A new cluster has no data to protect, and takes both steps
//! with its bootstrap.
//!
//! The one exception is the step from 0.1.0 to 0.2.0, which a leader takes at once: see [`initial_raise`].

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use esker_model::{ClusterVersion, StoreId};
use esker_rpc::auth::Access;
use esker_rpc::proto::pdpb::ErrorType;
use esker_rpc::proto::upgradepb::{self as wire, upgrade_server::Upgrade};
use esker_rpc::version::{HOLD_NAME, HOLD_PATH, sync_member};
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};
use tonic::{Request, Response, Status};

use super::grpc::pd;
use super::{Refusal, Shared, rights, stores};
use crate::leader::upgrade_state::SealReport;
use crate::leader::{Facts, LeaderError, LeaderState, WriteGuard};
use crate::map::{StoreDescriptor, StoreState};
use crate::state::{Fact, MemberInfo, Versions};

const LATEST: ClusterVersion = ClusterVersion::LATEST;
/// How often the leader tries the next step.
const STEP_INTERVAL: Duration = Duration::from_millis(250);
/// How long a store counts as running after its report. It reports several times in this period.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// The write that raises a cluster from version 0.1.0 to 0.2.0 before a leader of this release serves, even
/// during a hold.
///
/// This release uses the features of 0.2.0 unconditionally. After the write, nodes of 0.1.0 are refused, and
/// those of 0.2.0 use the features too. Otherwise a later leader of 0.2.0 would serve etcd's API from
/// the old copy of etcd's keys in placement, and miss the writes that were made meanwhile.
pub(crate) fn initial_raise(stored: Versions) -> Option<Fact> {
    let current = ClusterVersion::V0_2;
    let raised = Versions { current, floor: stored.floor.max(current) };
    (stored.current < current).then_some(Fact::Versions(raised))
}

/// Applies versions that have become durable.
pub(super) fn show(leader_state: &LeaderState, versions: Versions) {
    *leader_state.upgrade.floor.lock() = versions.floor;
    leader_state.features.advance(versions.current);
}

fn is_older(store: &StoreDescriptor, version: ClusterVersion) -> bool {
    ClusterVersion::of_release(&store.version).is_some_and(|series| series < version)
}

/// Refuses a store whose release is below the floor. A caller that registers the store holds the write lock.
pub(super) fn check_release(
    leader_state: &LeaderState,
    store: &StoreDescriptor,
) -> Result<(), Refusal> {
    let floor = leader_state.upgrade.floor();
    if !is_older(store, floor) {
        return Ok(());
    }
    let why = format!(
        "the node at {} runs Esker {}, but the cluster version has advanced to {floor}: start it with \
         Esker {floor} or later",
        store.address, store.version
    );
    super::validation::log_foreign_caller(&why);
    Err(Refusal::header(ErrorType::IncompatibleVersion, why))
}

/// Whether all members support the latest version. A member that is still bootstrapping also
/// responds to this.
pub(super) async fn members_support_latest(shared: &Shared) -> bool {
    let members = shared.state.members();
    let responses =
        join_all(members.into_iter().map(|member| async move { ask(shared, &member).await })).await;
    responses.iter().all(|said| said.as_ref().is_ok_and(|said| said.latest >= LATEST.to_bits()))
}

/// The versions of a new cluster whose first store is `first`. `None` if it cannot start at the
/// latest version.
pub(super) fn initial_versions(facts: &Facts, first: &StoreDescriptor) -> Option<Versions> {
    let versions = Versions { current: LATEST, floor: LATEST };
    (!is_held(facts) && !is_older(first, LATEST)).then_some(versions)
}

fn is_held(facts: &Facts) -> bool {
    facts.global_config.get(&format!("{HOLD_PATH}{HOLD_NAME}")).is_some()
}

/// Advances the version whenever possible, and makes members that join later seal their
/// directories.
pub(crate) async fn run(shared: &Shared, leader_state: &LeaderState) -> Infallible {
    let mut ready_since = None;
    loop {
        sleep(STEP_INTERVAL).await;
        // A write fails only when the term ends, which drops this future.
        if leader_state.is_bootstrapped() && leader_state.is_current() {
            let _ = raise_floor(shared, leader_state, &mut ready_since).await;
            let _ = follow_floor(shared, leader_state).await;
        }
    }
}

/// The first step: raises the floor. `ready_since` is the time since which nothing has blocked it.
async fn raise_floor(
    shared: &Shared,
    leader_state: &LeaderState,
    ready_since: &mut Option<Instant>,
) -> Result<(), LeaderError> {
    let members = shared.state.members();
    if leader_state.upgrade.floor() >= LATEST
        || is_held(&*leader_state.facts.lock().await)
        || !unready_stores(leader_state, None).is_empty()
        || !unready_members(shared, leader_state).await.is_empty()
    {
        *ready_since = None;
        return Ok(());
    }
    // A store may have been stopped for a rollback just after its last report, so each reports once more.
    let since = *ready_since.get_or_insert_with(Instant::now);
    // Neither a hold nor a store's start can come between this check and the write.
    let guard = leader_state.lock_facts().await;
    if is_held(&guard)
        || shared.state.members() != members
        || !unready_stores(leader_state, Some(since)).is_empty()
    {
        return Ok(());
    }
    commit(guard, Versions { current: leader_state.features.version(), floor: LATEST }).await?;
    tracing::info!("every node supports cluster version {LATEST}; older releases are refused");
    Ok(())
}

/// The second step: raises the version to the floor once every node has sealed its directories.
async fn follow_floor(shared: &Shared, leader_state: &LeaderState) -> Result<(), LeaderError> {
    let floor = leader_state.upgrade.floor();
    if !unsealed_members(shared, leader_state).await.is_empty()
        || leader_state.features.version() >= floor
    {
        return Ok(());
    }
    let guard = leader_state.lock_facts().await;
    if unsealed_stores(leader_state).is_empty() {
        commit(guard, Versions { current: floor, floor }).await?;
        tracing::info!("the cluster version is {floor}");
    }
    Ok(())
}

async fn commit(guard: WriteGuard, versions: Versions) -> Result<(), LeaderError> {
    debug_assert!(versions.floor >= versions.current, "the floor is never below the version");
    guard
        .commit(vec![Fact::Versions(versions)], move |leader_state, _| show(leader_state, versions))
        .await
        .map(drop)
}

/// One line for each store that is not a tombstone and for which `obstacle` returns something.
fn stores_with(
    leader_state: &LeaderState,
    obstacle: impl Fn(&StoreDescriptor, Option<&SealReport>) -> Option<String>,
) -> Vec<String> {
    let cluster = leader_state.cluster.read();
    let reports = leader_state.upgrade.stores.lock();
    let stores = cluster.stores.iter().map(|store| &store.descriptor);
    let line = |store: &StoreDescriptor| {
        let obstacle = obstacle(store, reports.get(&store.id))?;
        Some(format!("store {} at {} {obstacle}", store.id, store.address))
    };
    stores.filter(|store| store.state != StoreState::Tombstone).filter_map(line).collect()
}

/// The stores that run an older release, have not reported recently, or have not reported since
/// `after`.
fn unready_stores(leader_state: &LeaderState, after: Option<Instant>) -> Vec<String> {
    let is_recent =
        |report: &SealReport| report.at.elapsed() < REPORT_TIMEOUT && Some(report.at) > after;
    stores_with(leader_state, |store, report| {
        if is_older(store, LATEST) {
            return Some(format!("runs {}: upgrade or remove it", store.version));
        }
        (!report.is_some_and(is_recent)).then(|| "does not report: start or remove it".to_owned())
    })
}

fn unsealed_stores(leader_state: &LeaderState) -> Vec<String> {
    let floor = leader_state.upgrade.floor();
    stores_with(leader_state, |_, report| {
        report.is_none_or(|report| report.sealed < floor).then(|| not_sealed(floor))
    })
}

fn not_sealed(floor: ClusterVersion) -> String {
    format!("has not sealed its directory: run it with {floor} or later, and check its log")
}

fn member_line(member: &MemberInfo, obstacle: &str) -> String {
    format!("placement member {} at {} {obstacle}", member.name, member.address)
}

/// The members that run an older release, or do not respond.
async fn unready_members(shared: &Shared, leader_state: &LeaderState) -> Vec<String> {
    let check = |member: MemberInfo| async move {
        let obstacle = match ask(shared, &member).await {
            Ok(said) if said.latest < LATEST.to_bits() => "runs an older release: upgrade it",
            Ok(said) if is_from(&said, &member, leader_state) => return None,
            _ => "does not respond: start or remove it",
        };
        Some(member_line(&member, obstacle))
    };
    join_all(shared.state.members().into_iter().map(check)).await.into_iter().flatten().collect()
}

/// Asks each member to seal its directory, until it has done so in this term. Returns those that
/// have not.
async fn unsealed_members(shared: &Shared, leader_state: &LeaderState) -> Vec<String> {
    let (floor, sealed) = (leader_state.upgrade.floor(), &leader_state.upgrade.members);
    let mut members = shared.state.members();
    members
        .retain(|member| *sealed.lock().entry(member.id).or_insert(ClusterVersion::V0_1) < floor);
    let seal = |member: MemberInfo| async move {
        match ask(shared, &member).await {
            Ok(said) if is_from(&said, &member, leader_state) && said.sealed >= floor.to_bits() => {
                sealed.lock().insert(member.id, floor);
                None
            }
            _ => Some(member_line(&member, &not_sealed(floor))),
        }
    };
    join_all(members.into_iter().map(seal)).await.into_iter().flatten().collect()
}

/// Whether the response is from `member`. Another process may have taken its address.
fn is_from(
    response: &wire::SyncMemberResponse,
    member: &MemberInfo,
    leader_state: &LeaderState,
) -> bool {
    (response.cluster_id, response.member_id) == (leader_state.cluster_id, member.id.0)
}

async fn ask(shared: &Shared, member: &MemberInfo) -> Result<wire::SyncMemberResponse, String> {
    if member.id == shared.state.me() {
        return Ok(sync_self(shared).await);
    }
    sync_member(&shared.config.dialer, &member.address).await
}

/// Seals this member's directory for the floor that it has applied, never for one that a caller names.
async fn sync_self(shared: &Shared) -> wire::SyncMemberResponse {
    let floor = Versions::applied(&*shared.state).await.floor;
    let is_sealed = floor > ClusterVersion::V0_1 && shared.state.seal(floor);
    wire::SyncMemberResponse {
        cluster_id: shared.cluster_id().unwrap_or(0),
        member_id: shared.state.me().0,
        latest: LATEST.to_bits(),
        sealed: if is_sealed { floor.to_bits() } else { 0 },
    }
}

async fn sync_store(
    leader_state: Arc<LeaderState>,
    request: wire::SyncStoreRequest,
) -> Result<wire::SyncStoreResponse, Refusal> {
    let id = StoreId(request.store_id);
    if leader_state.cluster.read().stores.get(id).is_none() {
        return Err(stores::unknown_store(id));
    }
    let report =
        SealReport { at: Instant::now(), sealed: ClusterVersion::from_bits(request.sealed) };
    leader_state.upgrade.stores.lock().insert(id, report);
    // The version is read before the floor, so that the floor in the response is never behind it.
    let version = leader_state.features.version().to_bits();
    Ok(wire::SyncStoreResponse {
        header: None,
        version,
        floor: leader_state.upgrade.floor().to_bits(),
    })
}

async fn cluster_version(
    shared: &Shared,
    leader_state: &LeaderState,
) -> wire::GetClusterVersionResponse {
    let (version, floor) = (leader_state.features.version(), leader_state.upgrade.floor());
    let waiting_for = if version < floor {
        [unsealed_stores(leader_state), unsealed_members(shared, leader_state).await].concat()
    } else if version < LATEST {
        [unready_stores(leader_state, None), unready_members(shared, leader_state).await].concat()
    } else {
        Vec::new()
    };
    wire::GetClusterVersionResponse {
        header: None,
        version: version.to_bits(),
        floor: floor.to_bits(),
        latest: LATEST.to_bits(),
        waiting_for,
    }
}

/// The `upgradepb.Upgrade` service of one placement member.
pub struct UpgradeService(pub(super) Arc<Shared>);

#[tonic::async_trait]
impl Upgrade for UpgradeService {
    async fn get_cluster_version(
        &self,
        request: Request<wire::GetClusterVersionRequest>,
    ) -> Result<Response<wire::GetClusterVersionResponse>, Status> {
        let shared = &*self.0;
        let respond = |leader_state: Arc<LeaderState>, _| async move {
            Ok(cluster_version(shared, &leader_state).await)
        };
        pd::unary(shared, request, respond).await
    }

    async fn sync_store(
        &self,
        request: Request<wire::SyncStoreRequest>,
    ) -> Result<Response<wire::SyncStoreResponse>, Status> {
        let check = |access: &Access, state: &LeaderState, request: &wire::SyncStoreRequest| {
            rights::check_store(access, state, request.store_id)
        };
        pd::checked_unary(&self.0, request, check, sync_store).await
    }

    async fn sync_member(
        &self,
        _: Request<wire::SyncMemberRequest>,
    ) -> Result<Response<wire::SyncMemberResponse>, Status> {
        Ok(Response::new(sync_self(&self.0).await))
    }
}
