//! The readiness check of a cluster in this process, which waits until clients can use every
//! region.

use std::time::{Duration, Instant};

use esker_client::{AdminClient, PlacementClient, RegionInfo};
use esker_model::limits::KEYS_TOP;
use esker_model::{Peer, Role, StoreId};
use esker_rpc::proto::esker::{ReplicaKind, RulePart, RulesResponse};

use crate::{Error, ErrorKind};

/// How many replicas placement gives every region, if there are that many stores.
pub(super) const REPLICAS: usize = 3;
/// One region for all keys, and the empty one above them.
const FIRST_REGIONS: usize = 2;
/// How long a cluster on one machine may take to get ready.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// The state to wait for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Goal {
    /// Every region that can have a leader has one. No action of an operator can make this
    /// unreachable, because it ignores the placement of replicas, and stores outside this process.
    Available,
    /// Every region has a leader, and has the default number of replicas unless an operator has
    /// chosen otherwise.
    Replicated,
}

/// Waits until the cluster whose running stores are `stores` has reached the goal.
pub(super) async fn wait(
    placement: &PlacementClient,
    stores: &[StoreId],
    goal: Goal,
) -> Result<(), Error> {
    let began = Instant::now();
    loop {
        let reason = match missing(placement, stores, goal).await {
            Ok(None) => return Ok(()),
            Ok(Some(reason)) => reason,
            Err(error) => error.to_string(),
        };
        if began.elapsed() > READY_TIMEOUT {
            let message =
                format!("the cluster was not ready within {} s: {reason}", READY_TIMEOUT.as_secs());
            return Err(Error::new(ErrorKind::Unavailable, message));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the first reason why the cluster has not reached the goal, if any.
async fn missing(
    placement: &PlacementClient,
    stores: &[StoreId],
    goal: Goal,
) -> Result<Option<String>, Error> {
    // Until a region has reported, placement lists it as the previous placement leader persisted
    // it, which may be outdated.
    let is_current = placement.calls().check_region_map().await?.holes.is_empty();
    let regions = AdminClient::new(placement.clone()).regions().await?;
    if regions.len() < FIRST_REGIONS {
        return Ok(Some(format!("{} of {FIRST_REGIONS} regions are there", regions.len())));
    }
    let is_awaited = |info: &&RegionInfo| goal == Goal::Replicated || has_quorum_on(info, stores);
    if !is_current && regions.iter().all(|info| is_awaited(&info)) {
        return Ok(Some("some regions have not reported yet".to_owned()));
    }
    // A cluster of format 1 gets this region after its migration.
    if regions
        .last()
        .filter(is_awaited)
        .is_some_and(|last| **last.region.range.start() < KEYS_TOP[..])
    {
        return Ok(Some("the region above all keys is not there yet".to_owned()));
    }
    let mut replicas = None;
    if goal == Goal::Replicated && is_default(&placement.calls().rules(false).await?) {
        // A store that was drained since the start takes no replicas.
        let members = placement.calls().get_stores(true).await?;
        let usable = members.iter().filter(|store| stores.contains(&StoreId(store.id))).count();
        replicas = Some(REPLICAS.min(usable));
    }
    Ok(regions.iter().filter(is_awaited).find_map(|info| missing_in(info, stores, goal, replicas)))
}

/// Whether the region can elect a leader on these stores alone. Any other stores joined from
/// outside the process, and cannot come back before this cluster is up.
fn has_quorum_on(info: &RegionInfo, stores: &[StoreId]) -> bool {
    let voters = || info.region.peers.iter().filter(|peer| peer.role != Role::Learner);
    voters().filter(|peer| stores.contains(&peer.store)).count() * 2 > voters().count()
}

fn missing_in(
    info: &RegionInfo,
    stores: &[StoreId],
    goal: Goal,
    replicas: Option<usize>,
) -> Option<String> {
    let (id, peers) = (info.region.id, &info.region.peers);
    if let Some(replicas) = replicas {
        let voters = peers.iter().filter(|peer| peer.role == Role::Voter).count();
        if voters < replicas || voters != peers.len() {
            return Some(format!("region {id} has {voters} of {replicas} replicas"));
        }
    }
    if info.leader.is_none() {
        return Some(format!("region {id} has no leader"));
    }
    let is_awaited = |peer: &&Peer| goal == Goal::Replicated || stores.contains(&peer.store);
    let is_behind = peers.iter().filter(is_awaited).any(|peer| info.pending.contains(&peer.id));
    is_behind.then(|| format!("a replica of region {id} is catching up"))
}

/// Whether the rules give every region the default replicas.
fn is_default(rules: &RulesResponse) -> bool {
    let usual =
        |part: &RulePart| part.kind() == ReplicaKind::Voter && part.count as usize == REPLICAS;
    let [only] = &rules.rules[..] else { return false };
    rules.chosen.is_empty() && only.rule.as_ref().is_none_or(|rule| rule.parts.iter().all(usual))
}
