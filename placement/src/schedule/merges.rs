//! Region merges: plans a merge on request, and proposes merges of small idle regions
//! automatically.
//!
//! Stores merge two regions only if both have their replicas and their leaders on the same stores.
//! So the source region's replicas first move to the target's stores. As in the replica checker, a
//! voter is demoted in the same change that promotes a caught-up replica. A witness must be paired
//! with a witness, so the source's witness is exchanged for a new one on the store of the target's.
//!
//! The target gets no operator meanwhile. Other changes to it, such as an election or a split, may
//! end the merge: see [`obstacle`].

use std::sync::Arc;

use bytes::Bytes;
use esker_model::{Peer, PeerId, PeerLocation, Region, RegionId, RegionReport, Role, StoreId};
use thiserror::Error;

use super::{View, moves};
use crate::map::{StoreHealth, bounds};
use crate::operator::{AdmissionError, Operator, OperatorKind, Step};

/// Both regions must have been idle for
/// [`ScheduleConfig::merge_cooldown_ms`](super::ScheduleConfig) divided by this.
const IDLE_PERIOD_DIVISOR: u64 = 6;

/// Why a merge is refused. Each message is worded to follow "region A was not merged into region
/// B".
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum MergeError {
    #[error("there is no region {region} that placement knows of")]
    Unknown { region: RegionId },
    #[error("they are not neighbours")]
    NotNeighbours,
    #[error("the boundary between them is permanent, because clients rely on it")]
    FixedBound,
    #[error("a rule begins or ends between them: see `esker rule list`")]
    OtherRule,
    #[error(
        "together they have {} MiB, and a region is split at {} MiB", .together >> 20, .limit >> 20
    )]
    TooLarge { together: u64, limit: u64 },
    #[error("the replica of region {region} on store {store} is down or not caught up")]
    ReplicaAway { region: RegionId, store: StoreId },
    #[error("region {region} must gain or lose a replica first")]
    Incomplete { region: RegionId },
    #[error("they do not have the same number of replicas and of witnesses")]
    OtherReplicas,
    #[error("region {region} has a learner on store {store}: remove it first")]
    Learner { region: RegionId, store: StoreId },
    #[error("store {store} has a witness of one and data of the other: move one of the two first")]
    OtherKinds { store: StoreId },
    #[error("region {region} has several witnesses on other stores: move all but one first")]
    ManyWitnesses { region: RegionId },
    #[error("region {region} has no other replica that could lead it while its leader moves")]
    NoOtherLeader { region: RegionId },
    #[error("placement has no id available for a new replica")]
    NoId,
    #[error(transparent)]
    NotAdmitted(#[from] AdmissionError),
}

impl MergeError {
    /// Whether the error is transient, so that a retry within seconds may succeed. Right after a
    /// split, for example, the parts' sizes are only estimates, and new leaders report their
    /// followers as lagging.
    pub fn is_passing(&self) -> bool {
        match self {
            Self::TooLarge { .. }
            | Self::ReplicaAway { .. }
            | Self::Incomplete { .. }
            | Self::NoId
            | Self::NotAdmitted(_) => true,
            Self::Unknown { .. }
            | Self::NotNeighbours
            | Self::FixedBound
            | Self::OtherRule
            | Self::OtherReplicas
            | Self::Learner { .. }
            | Self::OtherKinds { .. }
            | Self::ManyWitnesses { .. }
            | Self::NoOtherLeader { .. } => false,
        }
    }
}

/// Plans to merge region `source` into region `into`. `why` is the reason shown to users.
/// `fresh_peer` allocates the id of a new replica, and returns `None` if no id is available.
pub fn plan(
    view: &View<'_>,
    source: RegionId,
    into: RegionId,
    why: &str,
    fresh_peer: &mut dyn FnMut() -> Option<PeerId>,
) -> Result<Operator, MergeError> {
    let find = |region| view.regions.get(region).ok_or(MergeError::Unknown { region });
    let (report, target) = (find(source)?, find(into)?);
    let bound = bound_between(&report.region, &target.region).ok_or(MergeError::NotNeighbours)?;
    if bounds::is_fixed(bound) {
        return Err(MergeError::FixedBound);
    }
    if view.config.rules.have_bound(bound) {
        return Err(MergeError::OtherRule);
    }
    let together = report.approximate_size.saturating_add(target.approximate_size);
    let limit = view.config.region_max;
    if together >= limit {
        return Err(MergeError::TooLarge { together, limit });
    }
    for report in [report, target] {
        check_ready(view, report)?;
        check_learners(&report.region)?;
    }
    // Compare the wanted counts too: one region may lack a replica that no store can take yet, and
    // the merged region would lose that requirement.
    if view.config.wanted(&report.region.range) != view.config.wanted(&target.region.range) {
        return Err(MergeError::OtherReplicas);
    }
    let steps = steps(report, target, fresh_peer)?;
    let reason = format!("region {source}: {why}");
    Ok(Operator::plan(report, OperatorKind::Merge, reason, steps, view.now))
}

/// The boundary between two regions, if they are adjacent.
fn bound_between<'a>(one: &'a Region, other: &'a Region) -> Option<&'a Bytes> {
    let end_of = |left: &'a Region, right: &'a Region| {
        left.range.end().filter(|end| *end == right.range.start())
    };
    end_of(one, other).or_else(|| end_of(other, one))
}

/// Checks that a region has no operator, that its replicas are healthy, and that it needs no
/// repair.
fn check_ready(view: &View<'_>, report: &RegionReport) -> Result<(), MergeError> {
    let region = report.region.id;
    if let Some(running) = view.operators.concerning(region) {
        return Err(AdmissionError::Busy { region, running: running.to_string() }.into());
    }
    let is_away = |peer: &&Peer| {
        !report.is_caught_up(peer.id)
            || view.health(peer.store) != StoreHealth::Good
            || view.is_full(peer.store)
    };
    if let Some(Peer { store, .. }) = report.region.peers.iter().find(is_away).copied() {
        return Err(MergeError::ReplicaAway { region, store });
    }
    if view.is_whole(report) { Ok(()) } else { Err(MergeError::Incomplete { region }) }
}

/// Checks that a region has no learner. A learner that a user requested would have no counterpart
/// in the merged region.
fn check_learners(region: &Region) -> Result<(), MergeError> {
    match region.peers.iter().find(|peer| peer.role == Role::Learner) {
        Some(Peer { store, .. }) => Err(MergeError::Learner { region: region.id, store: *store }),
        None => Ok(()),
    }
}

/// The replicas of `one` on stores where `other` has no replica of the same kind.
fn only_in<'a>(one: &'a Region, other: &'a Region) -> impl Iterator<Item = &'a Peer> {
    one.peers.iter().filter(move |peer| {
        other.peer_on(peer.store).is_none_or(|there| there.witness != peer.witness)
    })
}

/// The steps that move the source's replicas and leader to the target's stores, and then merge it.
fn steps(
    report: &RegionReport,
    target: &RegionReport,
    fresh_peer: &mut dyn FnMut() -> Option<PeerId>,
) -> Result<Vec<Step>, MergeError> {
    let (here, there) = (&report.region, &target.region);
    let goal = target.leader.store;
    if let Some(taken) = only_in(there, here).find(|peer| here.peer_on(peer.store).is_some()) {
        return Err(MergeError::OtherKinds { store: taken.store });
    }
    let (outgoing_witnesses, outgoing): (Vec<&Peer>, Vec<&Peer>) =
        only_in(here, there).partition(|peer| peer.witness);
    let (coming_witnesses, coming): (Vec<&Peer>, Vec<&Peer>) =
        only_in(there, here).partition(|peer| peer.witness);
    if coming.len() != outgoing.len() || coming_witnesses.len() != outgoing_witnesses.len() {
        return Err(MergeError::OtherReplicas);
    }
    if coming_witnesses.len() > 1 {
        return Err(MergeError::ManyWitnesses { region: here.id });
    }
    let stays = |peer: &&Peer| !peer.witness && there.peer_on(peer.store).is_some();
    let mut voters: Vec<PeerLocation> =
        here.peers.iter().filter(stays).map(PeerLocation::from).collect();
    let mut outgoing: Vec<PeerLocation> = outgoing.into_iter().map(PeerLocation::from).collect();
    let mut coming: Vec<StoreId> = coming.into_iter().map(|peer| peer.store).collect();
    let mut leader = PeerLocation::from(report.leader);
    // Promote the future leader's replica first, and demote the current leader's last.
    coming.sort_by_key(|store| *store != goal);
    outgoing.sort_by_key(|location| *location == leader);
    let mut steps = Vec::new();
    let mut added = Vec::new();
    for store in coming {
        let location = PeerLocation { peer: fresh_peer().ok_or(MergeError::NoId)?, store };
        steps.push(Step::AddLearner(location));
        added.push(location);
    }
    // This loop runs at most once. An operator cannot add a peer after a joint change, because it
    // could not predict `conf_ver`.
    for (coming, outgoing) in coming_witnesses.into_iter().zip(outgoing_witnesses) {
        let add = PeerLocation { peer: fresh_peer().ok_or(MergeError::NoId)?, store: coming.store };
        let exchange = Step::ExchangeWitness { add, remove: PeerLocation::from(outgoing) };
        steps.extend([exchange, Step::LeaveJoint]);
    }
    let mut lead = |steps: &mut Vec<Step>, to: PeerLocation| {
        if leader != to {
            steps.push(Step::TransferLeader { from: leader.store, to });
            leader = to;
        }
    };
    for (promote, demote) in added.into_iter().zip(&outgoing) {
        if demote.peer == report.leader.id {
            let other =
                voters.iter().min_by_key(|location| (location.store != goal, location.store));
            let other = other.ok_or(MergeError::NoOtherLeader { region: here.id })?;
            lead(&mut steps, *other);
        }
        steps.extend(moves::exchange(vec![promote], vec![*demote], None));
        voters.push(promote);
    }
    steps.extend(outgoing.into_iter().map(Step::Remove));
    let successor = voters.iter().find(|location| location.store == goal);
    lead(&mut steps, *successor.ok_or(MergeError::OtherReplicas)?);
    steps.push(Step::Merge { into: there.id });
    Ok(steps)
}

/// Why a planned merge cannot continue, if it cannot. Once the source has stopped serving requests
/// for the merge, only its stores decide the outcome.
pub fn obstacle(view: &View<'_>, operator: &Operator) -> Option<String> {
    let into = operator.merges_into()?;
    let report = view.regions.get(operator.region)?;
    if report.region.epoch.version != operator.version {
        return None;
    }
    let Some(target) = view.regions.get(into) else {
        return Some(format!("region {into} is not known any more"));
    };
    if bound_between(&report.region, &target.region).is_none() {
        return Some(format!("region {into} is no longer a neighbour"));
    }
    if !view.is_whole(target) {
        return Some(format!("region {into} must gain or lose a replica first"));
    }
    let is_apart = report.leader.store != target.leader.store
        || only_in(&target.region, &report.region).next().is_some();
    (operator.is_merging() && is_apart)
        .then(|| format!("region {into} is led by another store, or has moved"))
}

/// Proposes to merge one of the regions in `part` into a neighbour. The region must be small, and
/// both must have been idle recently and have kept their ranges for the merge cooldown. So a fresh
/// split, whether manual or automatic, is not undone at once.
pub fn small_neighbours(
    view: &View<'_>,
    part: &[Arc<RegionReport>],
    fresh_peer: &mut dyn FnMut() -> Option<PeerId>,
) -> Option<Operator> {
    let config = view.config;
    let is_off = config.merge_below == 0 || config.max_merge_keys == 0;
    if is_off || !view.operators.may_schedule(OperatorKind::Merge) {
        return None;
    }
    part.iter().find_map(|report| {
        let (region, size) = (&report.region, report.approximate_size);
        // A size of zero means unknown.
        let is_small =
            size < config.merge_below && report.approximate_keys <= config.max_merge_keys;
        if size == 0 || !is_small || !is_settled(view, report) {
            return None;
        }
        // The smaller region is the one that moves. The result must be small enough not to be split
        // again as soon as it grows a little.
        let is_fit = |into: &&Arc<RegionReport>| {
            into.approximate_size >= size
                && into.approximate_size.saturating_add(size) <= config.region_max / 2
                && is_settled(view, into)
        };
        let before = view.regions.previous(region.range.start());
        let after = region.range.end().and_then(|end| view.regions.by_key(end));
        let mut targets: Vec<_> = before.into_iter().chain(after).filter(is_fit).collect();
        targets.sort_by_key(|into| only_in(&into.region, region).count());
        targets.into_iter().find_map(|into| {
            let why = "it is small and hardly used";
            plan(view, region.id, into.region.id, why, &mut *fresh_peer).ok()
        })
    })
}

/// Whether a region may be merged automatically: its range is old enough, it has been idle, it has
/// had no recent merge attempt or change by a user, and it is not being restored. Placement's
/// leader knows this history only for its own term.
fn is_settled(view: &View<'_>, report: &RegionReport) -> bool {
    let (region, cooldown_ms) = (report.region.id, view.config.merge_cooldown_ms);
    let is_past = |time, for_ms| view.now.millis_since(time) >= for_ms;
    let is_quiet = view.regions.history(region).is_some_and(|history| {
        is_past(history.range_changed_at, cooldown_ms)
            && is_past(history.used, cooldown_ms / IDLE_PERIOD_DIVISOR)
    });
    // Not `last_finished`: a leader transfer may have run since.
    let last = view.operators.last_settled(region);
    is_quiet
        && last.is_none_or(|last| is_past(last.at, cooldown_ms))
        && !view.config.merge_holds.holds(&report.region.range, view.now)
}

#[cfg(test)]
mod tests;
