//! Manual replica changes: the plans that add, remove and move replicas at a user's request.
//!
//! Changes that are requested together are made together. New replicas join as learners and catch
//! up in parallel. One joint change then promotes them and demotes the outgoing voters. An outgoing
//! leader transfers leadership first; only if all voters are outgoing does it stay until a new one
//! can take over. A witness has no data to copy, so it is moved by exchanging it for a new one in a
//! separate change.
//!
//! In every intermediate configuration, a majority of the voters is responsive, and at most half of
//! them are witnesses. No second witness is added. A request that cannot be met this way, or makes
//! no sense, is refused with the reason.
//!
//! The request also determines the replica counts that the region should have afterwards: see
//! `wanted`.

#[cfg(test)]
mod tests;

use std::cmp::Ordering;

use esker_model::limits::MAX_PEERS;
use esker_model::{
    NewReplica, Peer, PeerId, PeerLocation, Region, RegionId, RegionReport, ReplicaChanges,
    ReplicaCounts, ReplicaKind, StoreId,
};
use thiserror::Error;

use super::View;
use super::fit::{Fit, Held};
use crate::map::{Liveness, StoreHealth, StoreMap};
use crate::operator::{AdmissionError, Exchange, Step};

/// Why a change of replicas is refused. Each message is worded to follow "the replicas of region A
/// were not changed".
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum MoveError {
    #[error("placement knows of no such region")]
    Unknown { is_passing: bool },
    #[error(
        "placement is at work on {reason}; wait until that is done, or end it with `esker operator \
         cancel {of}`"
    )]
    Busy { reason: String, of: RegionId },
    #[error("another change of its members is not finished; try again")]
    Joint,
    #[error("store {store} is named twice")]
    Twice { store: StoreId },
    #[error(
        "store {store} cannot lose its replica and get one in the same change: remove the one, and \
         add the other when that is done"
    )]
    BothWays { store: StoreId },
    #[error("there is no store {store}: `esker store list` shows those that exist")]
    NoStore { store: StoreId },
    #[error("store {store} {why}: choose another one")]
    UnfitStore { store: StoreId, why: &'static str, is_passing: bool },
    #[error("store {store} has a {kind} of it already: choose another store, or remove that first")]
    Taken { store: StoreId, kind: ReplicaKind },
    #[error("store {store} has no replica of it: choose one of {}", list(.replicas))]
    NoReplica { store: StoreId, replicas: Vec<StoreId> },
    #[error("no voter with data would be left: move it to another store instead")]
    NoVoter,
    #[error(
        "{witnesses} of its {voters} voters would be witnesses, which hold no data, and at most half \
         may be: add other voters first"
    )]
    WitnessMajority { witnesses: usize, voters: usize },
    #[error(
        "it would have several witnesses, but may have only one: add a voter with data instead"
    )]
    SecondWitness,
    #[error(
        "only {responsive} of {voters} voters would respond, and it needs a majority: start the stores \
         that are down, or replace their replicas first"
    )]
    TooFewResponsive { responsive: usize, voters: usize },
    #[error("placement's new leader has not heard from store {store} yet; try again")]
    Unheard { store: StoreId },
    #[error(
        "only {left} of the {wanted} voters that the rules want would be left: if that is meant, add --force to \
         `esker region remove-replica`"
    )]
    TooFewLeft { left: usize, wanted: usize },
    #[error(
        "the voters that respond would not be a majority without the new witness: add voters, or start the \
         stores that are down, first"
    )]
    WitnessNeeded,
    #[error(
        "the rule `{rule}` has no place for a replica on store {store}: choose another one, or change the \
         rule"
    )]
    Unwanted { store: StoreId, rule: String },
    #[error(
        "store {store} is nearer to its other replicas than store {better}, to which placement would move it: \
         choose that one"
    )]
    TooNear { store: StoreId, better: StoreId },
    #[error(
        "store {store} is nearer to its other replicas than store {from}, where it has one now, and placement \
         would move it back: leave it there"
    )]
    WouldReturn { store: StoreId, from: StoreId },
    #[error("store {store} cannot lead it, because it would have no voter with data there")]
    CannotLead { store: StoreId },
    #[error("it would have more than {MAX_PEERS} replicas for a while: change fewer at once")]
    TooMany,
    #[error(
        "too many regions have a manually chosen replica count: reset some with `esker \
         region scatter --reset`"
    )]
    TooManyChosen,
    #[error("placement has no id available for a new replica; try again")]
    NoId,
    #[error(transparent)]
    NotAdmitted(#[from] AdmissionError),
}

impl MoveError {
    /// Whether the error is transient, so that a retry within seconds may succeed.
    pub fn is_passing(&self) -> bool {
        match self {
            Self::Unknown { is_passing } | Self::UnfitStore { is_passing, .. } => *is_passing,
            Self::Busy { .. }
            | Self::Unheard { .. }
            | Self::Joint
            | Self::NoId
            | Self::NotAdmitted(_) => true,
            Self::Twice { .. }
            | Self::BothWays { .. }
            | Self::NoStore { .. }
            | Self::Taken { .. }
            | Self::NoReplica { .. }
            | Self::NoVoter
            | Self::WitnessMajority { .. }
            | Self::SecondWitness
            | Self::TooFewResponsive { .. }
            | Self::TooFewLeft { .. }
            | Self::WitnessNeeded
            | Self::Unwanted { .. }
            | Self::TooNear { .. }
            | Self::WouldReturn { .. }
            | Self::CannotLead { .. }
            | Self::TooMany
            | Self::TooManyChosen => false,
        }
    }

    /// Whether the change was refused because placement would move the new replica again.
    pub fn is_misplaced(&self) -> bool {
        matches!(self, Self::Unwanted { .. } | Self::TooNear { .. } | Self::WouldReturn { .. })
    }
}

/// Formats store ids as a list for users.
fn list(stores: &[StoreId]) -> String {
    let names: Vec<_> = stores.iter().map(StoreId::to_string).collect();
    names.join(", ")
}

/// A plan for changing a region's replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// Empty if the region is already in the requested state.
    pub steps: Vec<Step>,
    /// The replica counts that the region should have afterwards.
    pub wanted: ReplicaCounts,
}

/// Plans a change of a region's replicas.
///
/// `begun` is set if an earlier placement leader began the same change, and holds the replica
/// counts that it decided on. Parts of the change that are already done are then not errors.
/// `fresh_peer` allocates the id of a new replica, and returns `None` if no id is available.
pub fn plan(
    view: &View<'_>,
    region: RegionId,
    changes: &ReplicaChanges,
    begun: Option<ReplicaCounts>,
    fresh_peer: &mut dyn FnMut() -> Option<PeerId>,
) -> Result<Plan, MoveError> {
    let report = view.regions.get(region).ok_or(MoveError::Unknown { is_passing: false })?;
    if let Some(running) = view.operators.concerning(region) {
        return Err(MoveError::Busy { reason: running.reason.clone(), of: running.region });
    }
    if report.region.in_joint() {
        return Err(MoveError::Joint);
    }
    let changes = resolved(&report.region, changes, begun.is_some());
    check_names(&changes)?;
    let change = Change::new(view, report, &changes, begun.is_some())?;
    let wanted = begun.unwrap_or_else(|| change.wanted());
    let is_new = wanted != view.config.wanted(&report.region.range);
    if is_new && !view.config.chosen.has_capacity() {
        return Err(MoveError::TooManyChosen);
    }
    let outgoing = change.check().map_err(|refused| {
        // A new placement leader treats a store as silent until its first heartbeat. Report that as
        // a transient error.
        let mut stores = report.region.peers.iter().filter_map(|peer| view.stores.get(peer.store));
        let unheard = stores.find(|store| {
            let liveness = StoreMap::liveness(store, &view.config.stores, view.now);
            !store.is_heard && liveness == Liveness::Alive
        });
        match (&refused, unheard) {
            (
                MoveError::TooFewResponsive { .. }
                | MoveError::WitnessNeeded
                | MoveError::CannotLead { .. },
                Some(store),
            ) => MoveError::Unheard { store: store.descriptor.id },
            _ => refused,
        }
    })?;
    if begun.is_none() {
        if !changes.force {
            change.check_number()?;
        }
        change.check_locations(wanted)?;
    }
    Ok(Plan { steps: change.steps(outgoing, fresh_peer)?, wanted })
}

/// Whether placement would leave the region's replicas where these changes put them.
pub fn are_kept(view: &View<'_>, report: &RegionReport, changes: &ReplicaChanges) -> bool {
    let change = Change::new(view, report, changes, false);
    change.is_ok_and(|change| change.check_locations(change.wanted()).is_ok())
}

/// Rewrites each move as an addition on one store and a removal on another. The new replica gets
/// the kind that the old one has now. If the move has already begun and the new replica already
/// votes, it keeps its own kind.
fn resolved(region: &Region, changes: &ReplicaChanges, has_begun: bool) -> ReplicaChanges {
    let kind_on = |store| region.peer_on(store).map(ReplicaKind::from);
    let mut resolved = changes.clone();
    for (from, to) in std::mem::take(&mut resolved.moved) {
        let there = kind_on(to).filter(|_| has_begun);
        let kind = match (kind_on(from), there) {
            (_, Some(kind @ (ReplicaKind::Voter | ReplicaKind::Witness))) => kind,
            (Some(kind), _) | (None, Some(kind)) => kind,
            (None, None) => ReplicaKind::Voter,
        };
        resolved.added.push(NewReplica { store: to, kind });
        resolved.removed.push(from);
    }
    resolved
}

/// Checks that no store is named twice.
fn check_names(changes: &ReplicaChanges) -> Result<(), MoveError> {
    let added: Vec<_> = changes.added.iter().map(|new| new.store).collect();
    for stores in [&added, &changes.removed] {
        let is_twice = |(at, store): &(usize, &StoreId)| stores[..*at].contains(store);
        if let Some((_, store)) = stores.iter().enumerate().find(is_twice) {
            return Err(MoveError::Twice { store: *store });
        }
    }
    match added.into_iter().find(|store| changes.removed.contains(store)) {
        Some(store) => Err(MoveError::BothWays { store }),
        None => Ok(()),
    }
}

/// Checks that a store can take a new replica now.
fn check_store(view: &View<'_>, store: StoreId) -> Result<(), MoveError> {
    let known = view.stores.get(store).ok_or(MoveError::NoStore { store })?;
    let why = match view.health(store) {
        StoreHealth::Good if view.is_full(store) => "has a full disk",
        StoreHealth::Good => return Ok(()),
        StoreHealth::Silent => "does not respond",
        StoreHealth::Down => "is down or corrupt",
        StoreHealth::Draining => "is being emptied",
        StoreHealth::Gone => "has left the cluster",
    };
    // The error is transient if placement's leader is new, and has not yet heard from the store.
    Err(MoveError::UnfitStore { store, why, is_passing: !known.is_heard })
}

/// A voter in one of the region's intermediate configurations.
#[derive(Clone, Copy, Debug)]
struct Vote {
    store: StoreId,
    has_data: bool,
    is_responsive: bool,
}

/// Checks that these voters have a responsive majority, and that enough of them hold data.
fn check_votes(votes: &[Vote]) -> Result<(), MoveError> {
    let voters = votes.len();
    let witnesses = votes.iter().filter(|vote| !vote.has_data).count();
    let responsive = votes.iter().filter(|vote| vote.is_responsive).count();
    if witnesses == voters {
        return Err(MoveError::NoVoter);
    }
    if witnesses * 2 > voters {
        return Err(MoveError::WitnessMajority { witnesses, voters });
    }
    if responsive * 2 <= voters {
        return Err(MoveError::TooFewResponsive { responsive, voters });
    }
    Ok(())
}

/// A requested change, resolved against the region's current replicas.
struct Change<'a> {
    view: &'a View<'a>,
    report: &'a RegionReport,
    /// Existing learners to promote.
    promoted: Vec<PeerLocation>,
    /// Replicas that an earlier placement leader added, and that have not caught up yet.
    unfilled: Vec<PeerLocation>,
    added: Vec<NewReplica>,
    removed: Vec<Peer>,
    leader: Option<StoreId>,
}

/// The voters to demote in the joint change, and the one to demote after it.
struct Demotions {
    at_once: Vec<PeerLocation>,
    /// The leader, if no voter can take over before the joint change.
    later: Option<PeerLocation>,
}

impl<'a> Change<'a> {
    fn new(
        view: &'a View<'a>,
        report: &'a RegionReport,
        changes: &ReplicaChanges,
        has_begun: bool,
    ) -> Result<Self, MoveError> {
        let region = &report.region;
        let (mut promoted, mut unfilled) = (Vec::new(), Vec::new());
        let (mut added, mut removed) = (Vec::new(), Vec::new());
        for new in &changes.added {
            let store = new.store;
            let Some(peer) = region.peer_on(store) else {
                check_store(view, store)?;
                added.push(*new);
                continue;
            };
            match ReplicaKind::from(peer) {
                ReplicaKind::Learner if new.kind == ReplicaKind::Voter => {
                    promoted.push(PeerLocation::from(peer));
                }
                kind if has_begun && kind == new.kind => {
                    if kind != ReplicaKind::Voter && !report.is_caught_up(peer.id) {
                        unfilled.push(PeerLocation::from(peer));
                    }
                }
                kind => return Err(MoveError::Taken { store, kind }),
            }
        }
        for &store in &changes.removed {
            match region.peer_on(store) {
                Some(peer) => removed.push(*peer),
                None if has_begun => {}
                None if view.stores.get(store).is_none() => {
                    return Err(MoveError::NoStore { store });
                }
                None => {
                    let mut replicas: Vec<_> = region.peers.iter().map(|peer| peer.store).collect();
                    replicas.sort_unstable();
                    return Err(MoveError::NoReplica { store, replicas });
                }
            }
        }
        if region.peers.len() + added.len() > MAX_PEERS {
            return Err(MoveError::TooMany);
        }
        Ok(Self { view, report, promoted, unfilled, added, removed, leader: changes.leader })
    }

    fn is_responsive(&self, peer: &Peer) -> bool {
        self.view.health(peer.store).is_live()
            && !self.report.down.iter().any(|down| down.peer == peer.id)
    }

    fn is_removed(&self, peer: &Peer) -> bool {
        self.removed.iter().any(|removed| removed.id == peer.id)
    }

    /// The outgoing witness, if the change replaces one witness with another.
    fn moved_witness(&self) -> Option<PeerLocation> {
        let come = self.added.iter().filter(|new| new.kind == ReplicaKind::Witness).count();
        let gone: Vec<&Peer> = self.removed.iter().filter(|peer| peer.witness).collect();
        match gone[..] {
            [one] if come == 1 => Some(PeerLocation::from(one)),
            _ => None,
        }
    }

    /// The stores that gain a full voter.
    fn gains(&self) -> impl Iterator<Item = StoreId> {
        let added = self.added.iter().filter(|new| new.kind == ReplicaKind::Voter);
        self.promoted.iter().map(|location| location.store).chain(added.map(|new| new.store))
    }

    /// The replica counts that the region should have afterwards: see [`wanted`].
    fn wanted(&self) -> ReplicaCounts {
        let present = self.report.region.peers.iter().map(ReplicaKind::from).collect();
        let promoted = self.promoted.iter();
        let come = self.added.iter().map(|new| new.kind);
        let come = come.chain(promoted.clone().map(|_| ReplicaKind::Voter)).collect();
        let promoted = promoted.map(|_| ReplicaKind::Learner);
        let removed = self.removed.iter().map(ReplicaKind::from);
        let gone = removed.chain(promoted.clone()).collect();
        let is_good = |peer: &&Peer| self.view.health(peer.store) == StoreHealth::Good;
        let released = self.removed.iter().filter(is_good).map(ReplicaKind::from);
        let released = released.chain(promoted).collect();
        let known = self.view.config.wanted(&self.report.region.range);
        wanted(known, present, come, gone, released)
    }

    /// Checks each intermediate configuration of the region.
    fn check(&self) -> Result<Demotions, MoveError> {
        let peers = &self.report.region.peers;
        let voters = peers.iter().filter(|peer| ReplicaKind::from(*peer) != ReplicaKind::Learner);
        let mut votes: Vec<Vote> = voters
            .map(|peer| Vote {
                store: peer.store,
                has_data: !peer.witness,
                is_responsive: self.is_responsive(peer),
            })
            .collect();
        check_votes(&votes)?;
        for new in self.added.iter().filter(|new| new.kind == ReplicaKind::Witness) {
            votes.retain(|vote| self.moved_witness().is_none_or(|old| old.store != vote.store));
            if self.moved_witness().is_none() && votes.iter().any(|vote| !vote.has_data) {
                return Err(MoveError::SecondWitness);
            }
            // The new witness counts as a voter before it responds, so the others must form a
            // quorum without it.
            let unheard = Vote { store: new.store, has_data: false, is_responsive: false };
            let beside = check_votes(&[&votes[..], &[unheard]].concat());
            beside.map_err(|error| match error {
                MoveError::TooFewResponsive { .. } => MoveError::WitnessNeeded,
                other => other,
            })?;
            votes.push(Vote { is_responsive: true, ..unheard });
        }
        let outgoing = self.outgoing();
        votes.retain(|vote| !outgoing.at_once.iter().any(|location| location.store == vote.store));
        votes.extend(self.gains().map(|store| Vote { store, has_data: true, is_responsive: true }));
        check_votes(&votes)?;
        let witnesses = self.removed.iter().filter(|peer| peer.witness).map(|peer| peer.store);
        for store in outgoing.later.iter().map(|location| location.store).chain(witnesses) {
            votes.retain(|vote| vote.store != store);
            check_votes(&votes)?;
        }
        let can_lead = |store: &StoreId| {
            votes.iter().any(|vote| vote.store == *store && vote.has_data && vote.is_responsive)
        };
        match self.leader.filter(|store| !can_lead(store)) {
            Some(store) => Err(MoveError::CannotLead { store }),
            None => Ok(outgoing),
        }
    }

    /// Checks that a change which removes voters leaves more than half of the number that the rules
    /// ask for.
    fn check_number(&self) -> Result<(), MoveError> {
        let votes = |peer: &&Peer| ReplicaKind::from(*peer) != ReplicaKind::Learner;
        let present = self.report.region.peers.iter().filter(votes).count();
        let gone = self.removed.iter().filter(votes).count();
        let new = self.added.iter().filter(|new| new.kind != ReplicaKind::Learner).count();
        let left = present + self.promoted.len() + new - gone;
        let wanted = self.view.config.usual(&self.report.region.range).votes();
        if left < present && left * 2 <= wanted {
            Err(MoveError::TooFewLeft { left, wanted })
        } else {
            Ok(())
        }
    }

    /// Checks that placement would not move the new replicas again.
    fn check_locations(&self, wanted: ReplicaCounts) -> Result<(), MoveError> {
        let held = |store, kind| Some(Held { store: self.view.stores.get(store)?, kind });
        let stay = self.report.region.peers.iter().filter(|peer| {
            !self.is_removed(peer) && !self.promoted.contains(&PeerLocation::from(**peer))
        });
        let stay = stay.filter_map(|peer| held(peer.store, ReplicaKind::from(peer)));
        let promoted = self.promoted.iter().map(|location| (location.store, ReplicaKind::Voter));
        let come = promoted.chain(self.added.iter().map(|new| (new.store, new.kind)));
        let come = come.filter_map(|(store, kind)| held(store, kind));
        let (stay, come): (Vec<_>, Vec<_>) = (stay.collect(), come.collect());
        let fit = Fit::of(self.view, &self.report.region.range).with(wanted);
        for (at, one) in come.iter().copied().enumerate() {
            let others = [&stay[..], &come[..at], &come[at + 1..]].concat();
            let store = one.store.descriptor.id;
            if !fit.takes(one, &others) {
                return Err(MoveError::Unwanted { store, rule: fit.rule_name().to_owned() });
            }
            let here = fit.standing(one, &others);
            if one.kind == ReplicaKind::Learner || !here.is_bad() {
                continue;
            }
            let is_free = |store: StoreId| {
                stay.iter().chain(&come).all(|held| held.store.descriptor.id != store)
            };
            let is_left = |store: StoreId| self.removed.iter().any(|peer| peer.store == store);
            let elsewhere = fit.candidates(one.kind, &others, is_free).into_iter();
            let elsewhere = elsewhere.map(|(there, store)| (there, store.descriptor.id));
            let better = elsewhere.filter(|(there, _)| *there < here);
            // Among equally good stores, prefer to suggest one that the region is not leaving.
            match better.map(|(there, store)| (there, is_left(store), store)).min() {
                None => {}
                Some((_, true, from)) => return Err(MoveError::WouldReturn { store, from }),
                Some((_, false, better)) => return Err(MoveError::TooNear { store, better }),
            }
        }
        Ok(())
    }

    fn outgoing(&self) -> Demotions {
        let is_voter = |peer: &&Peer| ReplicaKind::from(*peer) == ReplicaKind::Voter;
        let mut at_once: Vec<PeerLocation> =
            self.removed.iter().filter(is_voter).map(PeerLocation::from).collect();
        let leader = PeerLocation::from(self.report.leader);
        let has_transferee = self.transferee().is_some() || self.gains().next().is_none();
        if has_transferee || !at_once.contains(&leader) {
            return Demotions { at_once, later: None };
        }
        at_once.retain(|location| *location != leader);
        Demotions { at_once, later: Some(leader) }
    }

    /// The voter that takes over if the leader is removed.
    fn transferee(&self) -> Option<PeerLocation> {
        transferee(self.view, self.report, self.leader, |peer| !self.is_removed(peer))
    }

    fn steps(
        &self,
        outgoing: Demotions,
        fresh_peer: &mut dyn FnMut() -> Option<PeerId>,
    ) -> Result<Vec<Step>, MoveError> {
        let (mut filled, mut witnesses) = (Vec::new(), Vec::new());
        let mut gained = self.promoted.clone();
        for new in &self.added {
            let location =
                PeerLocation { peer: fresh_peer().ok_or(MoveError::NoId)?, store: new.store };
            match new.kind {
                ReplicaKind::Voter => {
                    filled.push(location);
                    gained.push(location);
                }
                ReplicaKind::Learner => filled.push(location),
                ReplicaKind::Witness => witnesses.push(location),
            }
        }
        // Additions come first, because the new ids are valid only for the current membership.
        let mut steps: Vec<Step> = filled.iter().copied().map(Step::AddLearner).collect();
        for add in witnesses {
            match self.moved_witness() {
                Some(remove) => {
                    let exchange = Step::ExchangeWitness { add, remove };
                    steps.extend([exchange, Step::LeaveJoint, Step::CatchUp(add)]);
                }
                None => steps.push(Step::AddWitness(add)),
            }
        }
        let there = self.promoted.iter().chain(&self.unfilled).copied();
        steps.extend(filled.into_iter().chain(there).map(Step::CatchUp));
        let successor = gained.first().copied();
        let present = self.report.region.peers.iter().map(PeerLocation::from);
        let mut locations = present.chain(gained.iter().copied());
        let leader =
            self.leader.and_then(|store| locations.find(|location| location.store == store));
        steps.extend(exchange(gained.clone(), outgoing.at_once, self.transferee()));
        if let Some(last) = outgoing.later {
            steps.extend(exchange(Vec::new(), vec![last], leader.or(successor)));
        }
        if let Some(leader) = leader
            && (!steps.is_empty() || leader.store != self.report.leader.store)
        {
            steps.push(Step::MoveLeader(leader));
        }
        steps.extend(self.removed.iter().map(PeerLocation::from).map(Step::Remove));
        Ok(steps)
    }
}

/// The best remaining voter that could lead at once: the one on the store `to_lead`, or else the
/// one whose store has the fewest leaders.
pub(super) fn transferee(
    view: &View<'_>,
    report: &RegionReport,
    to_lead: Option<StoreId>,
    stays: impl Fn(&Peer) -> bool,
) -> Option<PeerLocation> {
    let is_able = |peer: &&Peer| {
        ReplicaKind::from(*peer) == ReplicaKind::Voter
            && peer.id != report.leader.id
            && stays(peer)
            && report.is_caught_up(peer.id)
            && view.health(peer.store) == StoreHealth::Good
    };
    let best = report.region.peers.iter().filter(is_able).min_by_key(|peer| {
        let store = peer.store;
        (
            Some(store) != to_lead,
            view.should_shed_leaders(store),
            view.regions.leader_count(store),
            store,
        )
    });
    best.map(PeerLocation::from)
}

/// The steps that promote and demote replicas in one membership change.
pub(super) fn exchange(
    promote: Vec<PeerLocation>,
    demote: Vec<PeerLocation>,
    transferee: Option<PeerLocation>,
) -> Vec<Step> {
    match promote.len() + demote.len() {
        0 => Vec::new(),
        1 => vec![Step::Exchange(Exchange { promote, demote, transferee })],
        _ => vec![Step::Exchange(Exchange { promote, demote, transferee }), Step::LeaveJoint],
    }
}

/// The replica counts that a region should have after a user has added `come` and removed `gone`.
/// `known` is the previous target, and `present` the current counts. Each kind is handled
/// separately:
///
/// - If more are added than removed, the target rises to the resulting count. So a user who adds a
///   replica that was missing anyway does not get a further one.
/// - If fewer are added than removed, the target falls by the difference. A replica that was
///   missing before is still added, and removing a surplus one does not lower the target.
/// - If the numbers are equal, the replicas only moved, and the target stays.
///
/// `released` counts the removed replicas that are on healthy stores. Removing any other replica
/// does not lower the target, so placement replaces it unless the user has.
fn wanted(
    known: ReplicaCounts,
    present: ReplicaCounts,
    come: ReplicaCounts,
    gone: ReplicaCounts,
    released: ReplicaCounts,
) -> ReplicaCounts {
    let pick = |of: fn(&ReplicaCounts) -> usize| {
        let gone = of(&gone).min(of(&come)).max(of(&released));
        let after = of(&present) + of(&come) - gone;
        match of(&come).cmp(&gone) {
            Ordering::Greater => of(&known).max(after),
            Ordering::Less => {
                let missing = of(&known).saturating_sub(of(&present));
                of(&known).min(after + missing)
            }
            Ordering::Equal => of(&known),
        }
    };
    ReplicaCounts {
        voters: pick(|counts| counts.voters),
        learners: pick(|counts| counts.learners),
        witnesses: pick(|counts| counts.witnesses),
    }
}
