//! The replica checker: gives every region the healthy replicas that its rule, or a user's
//! override, asks for.
//!
//! It examines one region and proposes the next operator, if any. It reads only the current state,
//! so it also finishes what an earlier operator left half done: it leaves a joint configuration,
//! and promotes or removes a leftover learner.
//!
//! The most urgent defect comes first: missing replicas, then surplus ones, then those on stores
//! that are down, and then those on draining stores. When none is left, [`misplaced`] moves a
//! replica to a better store, as defined by [`super::fit`].
//!
//! Where the parts of a rule compete for stores, one replica at a time is not enough: see `target.rs`.
//!
//! Every proposal keeps two invariants. First, a responsive replica loses its vote only if the
//! wanted number of other voters are caught up and remain, or in the same change that promotes a
//! caught-up replica. Second, leadership is transferred before the leader's replica is touched.
//!
//! A region that straddles a rule boundary is split first. Until then it loses no healthy replica,
//! because some of its keys may need that replica.
//!
//! A witness counts as a voter, and is replaced by another witness. Without a rule, the checker
//! does not decide whether a region has a witness. But when there are too many voters, a witness
//! that no user asked for is removed first.

pub mod audit;
mod target;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::HashMap;

use esker_model::{Peer, PeerId, PeerLocation, RegionReport, ReplicaKind, Role, StoreId};
use esker_mutants::bug;

use self::target::Target;
use super::fit::{Fit, Held, PlacementScore};
use super::{View, moves, placeholder_peer};
use crate::map::{Store, StoreHealth};
use crate::operator::{Operator, OperatorKind, Step};

/// Proposes the next operator that the region needs. `fresh_peer` allocates the id of a new
/// replica, and returns `None` if no id is available.
pub fn check(
    view: &View<'_>,
    report: &RegionReport,
    fresh_peer: &mut dyn FnMut() -> Option<PeerId>,
) -> Option<Operator> {
    if report.region.in_joint() {
        return Some(operator(
            view,
            report,
            "its configuration is still joint",
            vec![Step::LeaveJoint],
        ));
    }
    let replicas = Replicas::of(view, report);
    let target = if replicas.is_complete() { None } else { Target::of(&replicas) };
    let Some(target) = target else { return replicas.remedy(fresh_peer) };
    // A learner has the data already, so it is the quickest repair, even if the rule wants it back afterwards.
    let needs_voter = replicas.lacks_data() || replicas.bad_voter().is_some();
    if needs_voter
        && !target.needs_rebuild()
        && let Some(repair) = replicas.learner()
    {
        return Some(repair);
    }
    // Repair a missing voter even if no safe step leads towards the rule.
    if needs_voter && !target.has_next_step() {
        return replicas.missing(fresh_peer);
    }
    target.approach(OperatorKind::Replica, |fresh_peer| replicas.remedy(fresh_peer), fresh_peer)
}

/// Whether a region that needs a voter would remove its learner on `store`, rather than wait for it
/// to catch up.
pub(crate) fn abandons_learner(view: &View<'_>, report: &RegionReport, store: StoreId) -> bool {
    let replicas = Replicas::of(view, report);
    let is_removed =
        |next: Operator| matches!(next.steps().0, [Step::Remove(at)] if at.store == store);
    (replicas.lacks_data() || replicas.bad_voter().is_some())
        && replicas.learners.iter().any(|learner| learner.peer.store == store)
        && check(view, report, &mut placeholder_peer).is_some_and(is_removed)
}

/// Whether a region violates its rule, although the stores allow a placement that meets it.
pub fn awaits_rule(view: &View<'_>, report: &RegionReport) -> bool {
    Target::of(&Replicas::of(view, report)).is_some()
}

/// Whether a region has the wanted replicas, each on a store that its rule allows.
pub fn meets_rule(view: &View<'_>, report: &RegionReport) -> bool {
    let replicas = Replicas::of(view, report);
    replicas.is_complete() && !replicas.has_misfit()
}

/// Whether no store at all could improve the placement of the region's replicas. This check is
/// cheap, whereas searching for a better store is expensive.
pub fn is_well_placed(view: &View<'_>, report: &RegionReport) -> bool {
    Fit::of(view, &report.region.range).is_indifferent()
        || Replicas::of(view, report).badly_placed().is_empty()
}

/// Proposes to move one of a region's replicas to a better store. Does nothing while [`check`] has
/// work to do, or while a replica does not respond.
pub fn misplaced(
    view: &View<'_>,
    report: &RegionReport,
    fresh_peer: &mut dyn FnMut() -> Option<PeerId>,
) -> Option<Operator> {
    if check(view, report, &mut placeholder_peer).is_some() {
        return None;
    }
    let replicas = Replicas::of(view, report);
    let is_well = |replica: &Replica| replica.health == StoreHealth::Good && replica.is_caught_up;
    if !replicas.all().all(is_well) || replicas.needs_split() {
        return None;
    }
    match Target::of(&replicas) {
        Some(target) => {
            target.approach(OperatorKind::Place, |fresh| replicas.misplaced(fresh), fresh_peer)
        }
        None => replicas.misplaced(fresh_peer),
    }
}

fn operator(view: &View<'_>, report: &RegionReport, why: &str, steps: Vec<Step>) -> Operator {
    let reason = format!("region {}: {why}", report.region.id);
    Operator::plan(report, OperatorKind::Replica, reason, steps, view.now)
}

/// The reason for an operator that changes the number of replicas of one kind.
fn mismatch(kind: ReplicaKind, present: usize, wanted: usize) -> String {
    let verb = if wanted == 1 { "is" } else { "are" };
    format!("{} where {wanted} {verb} wanted", kind.counted(present))
}

fn location(peer: &Peer) -> PeerLocation {
    PeerLocation { peer: peer.id, store: peer.store }
}

/// A replica and the state of its store.
#[derive(Clone, Copy)]
struct Replica {
    peer: Peer,
    health: StoreHealth,
    is_caught_up: bool,
}

/// One region's replicas, grouped by role.
struct Replicas<'a> {
    view: &'a View<'a>,
    report: &'a RegionReport,
    voters: Vec<Replica>,
    learners: Vec<Replica>,
    /// The region's requirements.
    fit: Fit<'a>,
    /// The wanted number of voters, including witnesses.
    wanted: usize,
    wanted_learners: usize,
    wanted_witnesses: usize,
}

impl<'a> Replicas<'a> {
    fn of(view: &'a View<'a>, report: &'a RegionReport) -> Self {
        let worth = |peer: &Peer| {
            let health = view.replica_health(report, peer);
            Replica { peer: *peer, health, is_caught_up: report.is_caught_up(peer.id) }
        };
        let (learners, voters) = report
            .region
            .peers
            .iter()
            .map(worth)
            .partition(|replica| replica.peer.role == Role::Learner);
        let fit = Fit::of(view, &report.region.range);
        let wanted = fit.counts();
        Self {
            view,
            report,
            voters,
            learners,
            fit,
            wanted: wanted.votes(),
            wanted_learners: wanted.learners,
            wanted_witnesses: wanted.witnesses,
        }
    }

    /// The remedy for the most urgent defect.
    fn remedy(&self, fresh_peer: &mut dyn FnMut() -> Option<PeerId>) -> Option<Operator> {
        self.surplus()
            .or_else(|| self.learner())
            .or_else(|| self.missing(fresh_peer))
            .or_else(|| self.witness(fresh_peer))
            .or_else(|| self.other_kind(fresh_peer))
    }

    /// A full voter that must be replaced. An unresponsive one is chosen before a responsive one.
    fn bad_voter(&self) -> Option<&Replica> {
        self.bad(|voter| !voter.peer.witness)
    }

    fn bad(&self, is_meant: impl Fn(&Replica) -> bool) -> Option<&Replica> {
        if bug!(KeepReplicasOnLostStore) {
            return None;
        }
        self.voters
            .iter()
            .filter(|voter| voter.health.must_be_left())
            .filter(|voter| is_meant(voter))
            .min_by_key(|voter| (voter.health.is_live(), voter.peer.id))
    }

    /// Whether at most half of the remaining voters would be witnesses without `replica`.
    fn can_do_without(&self, replica: &Replica) -> bool {
        let others = self.voters.iter().filter(|voter| voter.peer.id != replica.peer.id);
        let witnesses = others.filter(|voter| voter.peer.witness).count();
        witnesses <= (self.voters.len() - 1) / 2
    }

    fn witnesses(&self) -> usize {
        self.voters.iter().filter(|voter| voter.peer.witness).count()
    }

    /// Whether the region has too many voters of this replica's kind: full voters, or witnesses.
    fn is_of_surplus_kind(&self, replica: &Replica) -> bool {
        if replica.peer.witness {
            self.witnesses() > self.wanted_witnesses
        } else {
            self.voters.len() - self.witnesses() > self.wanted - self.wanted_witnesses
        }
    }

    /// Whether the region lacks a voter, and the missing one is a witness.
    fn lacks_witness(&self) -> bool {
        let with_data = self.voters.len() - self.witnesses();
        self.voters.len() < self.wanted
            && self.witnesses() < self.wanted_witnesses
            && with_data >= self.wanted - self.wanted_witnesses
    }

    /// Whether the region lacks a full voter.
    fn lacks_data(&self) -> bool {
        self.voters.len() < self.wanted && !self.lacks_witness()
    }

    /// The number of responsive, caught-up voters other than `gone`.
    fn able_beside(&self, gone: &Replica) -> usize {
        let others = self.voters.iter().filter(|voter| voter.peer.id != gone.peer.id);
        others.filter(|voter| voter.health.is_live() && voter.is_caught_up).count()
    }

    /// Whether a rule begins or ends inside the region.
    fn needs_split(&self) -> bool {
        self.view.config.rules.have_bound_in(&self.report.region.range)
    }

    fn is_leader(&self, replica: &Replica) -> bool {
        replica.peer.id == self.report.leader.id
    }

    fn held(&self, replica: &Replica) -> Option<Held<'a>> {
        let store = self.view.stores.get(replica.peer.store)?;
        Some(Held { store, kind: ReplicaKind::from(&replica.peer) })
    }

    /// The replicas that will remain: all but those in `gone` and those that must be replaced.
    fn beside(&self, gone: &[PeerId]) -> Vec<Held<'a>> {
        let all = self.voters.iter().chain(&self.learners);
        all.filter(|replica| !gone.contains(&replica.peer.id) && !replica.health.must_be_left())
            .filter_map(|replica| self.held(replica))
            .collect()
    }

    /// The steps that move leadership away from `replica`. Empty if it does not lead, and `None` if
    /// no other replica can lead.
    fn lead_elsewhere(&self, replica: &Replica) -> Option<Vec<Step>> {
        if !self.is_leader(replica) {
            return Some(Vec::new());
        }
        self.voters
            .iter()
            .filter(|voter| voter.health == StoreHealth::Good && voter.is_caught_up)
            .filter(|voter| voter.peer.id != replica.peer.id && !voter.peer.witness)
            .min_by_key(|voter| {
                let store = voter.peer.store;
                let known = self.view.stores.get(store);
                let should_shed_leaders = self.view.should_shed_leaders(store);
                let is_meant = known.is_some_and(|store| self.fit.leads_well(store));
                (should_shed_leaders, !is_meant, self.view.regions.leader_count(store), store)
            })
            .map(|voter| {
                vec![Step::TransferLeader { from: replica.peer.store, to: location(&voter.peer) }]
            })
    }

    /// Removes a voter if there are more than wanted.
    fn surplus(&self) -> Option<Operator> {
        if self.voters.len() <= self.wanted || self.needs_split() {
            return None;
        }
        let removable = self.voters.iter().filter(|voter| self.can_do_without(voter));
        let chosen = match self.bad(|_| true) {
            Some(bad) if self.can_do_without(bad) => bad,
            // The bad voter cannot be spared, so it must be replaced first.
            Some(_) => return None,
            // Prefer a voter of the surplus kind, so that an extra witness never costs a copy of
            // the data. Then prefer the worst placed, then a follower, and then the one on the
            // fullest store.
            None => removable.max_by_key(|voter| {
                let store = voter.peer.store;
                let is_follower = !self.is_leader(voter);
                let count = self.view.regions.replica_count(store);
                (self.is_of_surplus_kind(voter), self.lying(voter), is_follower, count, store)
            })?,
        };
        // Keep a live voter until enough others are responsive and caught up. A silent voter may
        // still return, and a lagging one may catch up.
        if chosen.health.is_live() && self.able_beside(chosen) < self.wanted {
            return None;
        }
        let mut steps = self.lead_elsewhere(chosen)?;
        steps.push(Step::Remove(location(&chosen.peer)));
        let why = mismatch(ReplicaKind::Voter, self.voters.len(), self.wanted);
        Some(operator(self.view, self.report, &why, steps))
    }

    /// Promotes or removes an existing learner.
    fn learner(&self) -> Option<Operator> {
        if let Some(lost) = self.learners.iter().find(|learner| learner.health.must_be_left()) {
            let steps = vec![Step::Remove(location(&lost.peer))];
            return Some(operator(
                self.view,
                self.report,
                "a learner is on a store that is down or gone",
                steps,
            ));
        }
        let (bad, lacks_voter) = (self.bad_voter(), self.lacks_data());
        if !lacks_voter && bad.is_none() {
            return self.surplus_learner();
        }
        // Prefer a caught-up learner. Otherwise the operator waits for one to catch up.
        let able = self.learners.iter().filter(|learner| self.may_vote(learner, bad));
        let learner = able.min_by_key(|learner| (!learner.is_caught_up, learner.peer.id))?;
        // Give up on a learner that has not caught up if its disk is full, or if both its leader
        // and placement find it unreachable. It holds nothing of value, and the region lacks a
        // voter for as long as it waits. Any other learner is given as much time as a voter.
        let is_away = self.report.down.iter().any(|down| down.peer == learner.peer.id)
            && self.view.is_silent(learner.peer.store);
        if !learner.is_caught_up
            && (is_away || self.view.is_full(learner.peer.store))
            && self.choose_store(ReplicaKind::Voter, bad).is_some()
        {
            let why = if is_away {
                "a learner is on a store that does not respond"
            } else {
                "a learner is on a store whose disk is full"
            };
            let steps = vec![Step::Remove(location(&learner.peer))];
            return Some(operator(self.view, self.report, why, steps));
        }
        let promote = location(&learner.peer);
        if lacks_voter {
            let why = mismatch(ReplicaKind::Voter, self.voters.len(), self.wanted);
            return Some(operator(self.view, self.report, &why, vec![Step::Promote(promote)]));
        }
        let bad = bad?;
        let steps = self.replace(bad, promote);
        Some(operator(self.view, self.report, &self.why(bad), steps))
    }

    /// Whether the rule allows this learner to become a voter, replacing `bad`.
    fn may_vote(&self, learner: &Replica, bad: Option<&Replica>) -> bool {
        let gone: Vec<_> = bad.into_iter().chain([learner]).map(|gone| gone.peer.id).collect();
        let Some(held) = self.held(learner) else { return false };
        self.fit.takes(Held { kind: ReplicaKind::Voter, ..held }, &self.beside(&gone))
    }

    /// Removes a learner if there are more than wanted.
    fn surplus_learner(&self) -> Option<Operator> {
        if self.learners.len() <= self.wanted_learners || self.needs_split() {
            return None;
        }
        // A learner on a better store is probably an interrupted placement move, for example after
        // a change of placement's leader. Finish that move.
        let moving = self.learners.iter().find_map(|learner| {
            let worse =
                self.voters.iter().find(|voter| self.is_placed_worse_than(voter, learner))?;
            Some((worse, self.replace(worse, location(&learner.peer))))
        });
        if let Some((worse, steps)) = moving {
            return Some(operator(self.view, self.report, &self.why_misplaced(worse), steps));
        }
        let worth =
            |learner: &&Replica| (self.lying(learner).0, !learner.is_caught_up, learner.peer.id);
        let least = self.learners.iter().max_by_key(worth)?;
        let steps = vec![Step::Remove(location(&least.peer))];
        Some(operator(self.view, self.report, "it has an unneeded learner", steps))
    }

    /// The kind of replica that is missing, or of which one must be replaced.
    fn missing_kind(&self) -> Option<ReplicaKind> {
        if self.lacks_data() || self.bad_voter().is_some() {
            Some(ReplicaKind::Voter)
        } else if self.lacks_witness() {
            // A witness counts as a voter before it responds, so it is added only when the full
            // voters are healthy.
            Some(ReplicaKind::Witness)
        } else {
            (self.learners.len() < self.wanted_learners).then_some(ReplicaKind::Learner)
        }
    }

    /// The kind of voter to add, if the region has the right number of voters but the wrong mix of
    /// full voters and witnesses.
    fn kind_instead(&self) -> Option<ReplicaKind> {
        let (witnesses, wanted) = (self.witnesses(), self.wanted_witnesses);
        let differs = self.voters.len() == self.wanted && witnesses != wanted;
        let kind = if witnesses < wanted { ReplicaKind::Witness } else { ReplicaKind::Voter };
        // A second witness can only come from an earlier release, and is replaced even without a
        // rule.
        (differs && (self.fit.rule_of_kinds().is_some() || witnesses > 1)).then_some(kind)
    }

    /// Adds a replica if there are too few voters or learners, or if a voter has to be replaced.
    fn missing(&self, fresh_peer: &mut dyn FnMut() -> Option<PeerId>) -> Option<Operator> {
        let kind = self.missing_kind()?;
        let (bad, lacks_data) = (self.bad_voter(), self.lacks_data());
        let location = PeerLocation { store: self.choose_store(kind, bad)?, peer: fresh_peer()? };
        if kind == ReplicaKind::Witness {
            let why = mismatch(ReplicaKind::Voter, self.voters.len(), self.wanted);
            return Some(operator(self.view, self.report, &why, vec![Step::AddWitness(location)]));
        }
        let mut steps = vec![Step::AddLearner(location)];
        let why = if lacks_data {
            steps.push(Step::Promote(location));
            mismatch(ReplicaKind::Voter, self.voters.len(), self.wanted)
        } else if let Some(bad) = bad {
            steps.extend(self.replace(bad, location));
            self.why(bad)
        } else {
            mismatch(ReplicaKind::Learner, self.learners.len(), self.wanted_learners)
        };
        Some(operator(self.view, self.report, &why, steps))
    }

    /// Replaces a witness that is lost or must leave its store.
    fn witness(&self, fresh_peer: &mut dyn FnMut() -> Option<PeerId>) -> Option<Operator> {
        let bad = self.bad(|voter| voter.peer.witness)?;
        // The new witness counts as a voter before it responds. Until the others form a quorum
        // without it, propose nothing, so that the region stays free for other repairs.
        let stays = |voter: &&Replica| voter.peer.id != bad.peer.id && voter.health.is_live();
        if self.voters.iter().filter(stays).count() * 2 <= self.voters.len() {
            return None;
        }
        let store = self.choose_store(ReplicaKind::Witness, Some(bad))?;
        let add = PeerLocation { peer: fresh_peer()?, store };
        let exchange = Step::ExchangeWitness { add, remove: location(&bad.peer) };
        let steps = vec![exchange, Step::LeaveJoint];
        Some(operator(self.view, self.report, &self.why(bad), steps))
    }

    /// Adds a voter of the wanted kind if the region has one of the other kind instead. That one
    /// then becomes surplus, and is removed. A region that is already on every store stays as it
    /// is.
    fn other_kind(&self, fresh_peer: &mut dyn FnMut() -> Option<PeerId>) -> Option<Operator> {
        let is_well = |voter: &Replica| voter.health == StoreHealth::Good && voter.is_caught_up;
        let kind = self.kind_instead().filter(|_| self.voters.iter().all(is_well))?;
        let (witnesses, wanted) = (self.witnesses(), self.wanted_witnesses);
        let store = self.choose_store(kind, None)?;
        let location = PeerLocation { peer: fresh_peer()?, store };
        let steps = match kind {
            ReplicaKind::Witness => vec![Step::AddWitness(location)],
            _ => vec![Step::AddLearner(location), Step::Promote(location)],
        };
        let why = mismatch(ReplicaKind::Witness, witnesses, wanted);
        Some(operator(self.view, self.report, &why, steps))
    }

    /// How badly a replica is placed: whether removing it would reduce the violations of the rule,
    /// and its score.
    fn lying(&self, replica: &Replica) -> (bool, PlacementScore) {
        let Some(held) = self.held(replica) else { return Default::default() };
        let others = self.beside(&[replica.peer.id]);
        (self.fit.is_misfit(held, &others), self.fit.standing(held, &others))
    }

    /// Whether `voter` would be better placed on the learner's store.
    fn is_placed_worse_than(&self, voter: &Replica, learner: &Replica) -> bool {
        let others = self.beside(&[voter.peer.id, learner.peer.id]);
        let (Some(here), Some(there)) = (self.held(voter), self.held(learner)) else {
            return false;
        };
        let there = Held { kind: here.kind, ..there };
        !voter.peer.witness
            && self.fit.takes(there, &others)
            && self.fit.standing(there, &others) < self.fit.standing(here, &others)
    }

    /// The replicas whose placement could be improved given suitable stores, worst first. Learners
    /// need not be isolated from the other replicas.
    fn badly_placed(&self) -> Vec<&Replica> {
        let is_bad = |replica: &Replica, (is_misfit, standing): (bool, PlacementScore)| {
            is_misfit || replica.peer.role != Role::Learner && standing.is_bad()
        };
        let all = self.voters.iter().chain(&self.learners);
        let all = all.map(|replica| (self.lying(replica), replica));
        let mut badly: Vec<_> = all.filter(|&(lying, replica)| is_bad(replica, lying)).collect();
        badly.sort_by_key(|(lying, replica)| {
            (Reverse(*lying), self.is_leader(replica), replica.peer.id)
        });
        badly.into_iter().map(|(_, replica)| replica).collect()
    }

    /// Moves the worst-placed replica for which a better store exists.
    fn misplaced(&self, fresh_peer: &mut dyn FnMut() -> Option<PeerId>) -> Option<Operator> {
        let mut badly = self.badly_placed().into_iter();
        let (worse, store) = badly.find_map(|worse| Some((worse, self.better_store(worse)?)))?;
        let (add, remove) = (PeerLocation { peer: fresh_peer()?, store }, location(&worse.peer));
        let steps = match ReplicaKind::from(&worse.peer) {
            ReplicaKind::Witness => vec![Step::ExchangeWitness { add, remove }, Step::LeaveJoint],
            ReplicaKind::Learner => {
                vec![Step::AddLearner(add), Step::CatchUp(add), Step::Remove(remove)]
            }
            ReplicaKind::Voter => [vec![Step::AddLearner(add)], self.replace(worse, add)].concat(),
        };
        let reason = format!("region {}: {}", self.report.region.id, self.why_misplaced(worse));
        Some(Operator::plan(self.report, OperatorKind::Place, reason, steps, self.view.now))
    }

    /// The steps that promote `promote` and demote `bad` in one joint change, and then remove
    /// `bad`. If `bad` leads and no voter can take over, it keeps its vote until its successor can.
    fn replace(&self, bad: &Replica, promote: PeerLocation) -> Vec<Step> {
        let demote = location(&bad.peer);
        let mut steps = match self.lead_elsewhere(bad) {
            Some(steps) => [steps, moves::exchange(vec![promote], vec![demote], None)].concat(),
            None => [
                moves::exchange(vec![promote], Vec::new(), None),
                moves::exchange(Vec::new(), vec![demote], Some(promote)),
            ]
            .concat(),
        };
        steps.push(Step::Remove(demote));
        steps
    }

    fn why(&self, bad: &Replica) -> String {
        let store = bad.peer.store;
        match bad.health {
            StoreHealth::Draining => format!("store {store} is being emptied"),
            StoreHealth::Gone => format!("store {store} is gone"),
            _ => format!("replica {} on store {store} is down", bad.peer.id),
        }
    }

    fn why_misplaced(&self, worse: &Replica) -> String {
        let store = worse.peer.store;
        if self.lying(worse).0 {
            format!("the rule `{}` wants it elsewhere than on store {store}", self.fit.rule_name())
        } else {
            format!("store {store} is nearer to its other replicas than it could be")
        }
    }

    /// Chooses the store for a new replica, which may replace an outgoing one.
    fn choose_store(
        &self,
        kind: ReplicaKind,
        replaced_replica: Option<&Replica>,
    ) -> Option<StoreId> {
        let gone: Vec<_> = replaced_replica.map(|replica| replica.peer.id).into_iter().collect();
        let candidates = self.candidates(kind, &self.beside(&gone));
        self.best(candidates, replaced_replica, OperatorKind::Replica)
    }

    /// The stores on which a replica would be better placed than it is now.
    fn better_stores(&self, worse: &Replica) -> Vec<(PlacementScore, &'a Store)> {
        let others = self.beside(&[worse.peer.id]);
        let Some(held) = self.held(worse) else { return Vec::new() };
        let here = self.fit.standing(held, &others);
        let mut candidates = self.candidates(held.kind, &others);
        candidates.retain(|(there, _)| *there < here);
        candidates
    }

    /// The best of the `better_stores` that has capacity now.
    fn better_store(&self, worse: &Replica) -> Option<StoreId> {
        self.best(self.better_stores(worse), None, OperatorKind::Place)
    }

    /// The stores that can take a new replica, given the region's other replicas.
    fn candidates(
        &self,
        kind: ReplicaKind,
        others: &[Held<'_>],
    ) -> Vec<(PlacementScore, &'a Store)> {
        self.fit.candidates(kind, others, |store| {
            let is_free = self.report.region.peer_on(store).is_none();
            bug!(PlaceTwoReplicasOnOneStore, is_free = !is_free);
            is_free
        })
    }

    /// Chooses among the candidates with the best score. It prefers the successor of the replaced
    /// replica's store, and otherwise the store with the fewest replicas. If the best stores have
    /// no capacity now, it returns `None` and waits, because a replica on a worse store would only
    /// have to move again.
    fn best(
        &self,
        mut candidates: Vec<(PlacementScore, &Store)>,
        replaced_replica: Option<&Replica>,
        kind: OperatorKind,
    ) -> Option<StoreId> {
        let least = candidates.iter().map(|(standing, _)| *standing).min()?;
        let successor = replaced_replica
            .and_then(|replaced_replica| self.view.stores.get(replaced_replica.peer.store));
        let successor = successor.and_then(|store| store.settings.successor);
        let is_successor = |store: &Store| Some(store.descriptor.id) == successor;
        candidates.retain(|(standing, _)| *standing == least);
        if candidates.iter().any(|&(_, store)| is_successor(store)) {
            candidates.retain(|&(_, store)| is_successor(store));
        }
        let has_weight = |store: &Store| !self.view.has_no_data_weight(store.descriptor.id);
        if candidates.iter().any(|&(_, store)| has_weight(store)) {
            candidates.retain(|&(_, store)| has_weight(store));
        }
        let mut coming: HashMap<StoreId, usize> = HashMap::new();
        for store in self.view.operators.iter().filter_map(Operator::adds_replica_on) {
            *coming.entry(store).or_default() += 1;
        }
        candidates
            .into_iter()
            .map(|(_, store)| (self.view.is_slow(store), store.descriptor.id))
            .filter(|(_, store)| self.view.has_capacity(*store, kind))
            // Slow stores come last, but a slow disk is better than a missing replica.
            .min_by_key(|(is_slow, store)| {
                let coming = coming.get(store).copied().unwrap_or(0);
                (*is_slow, self.view.regions.replica_count(*store) + coming, *store)
            })
            .map(|(_, store)| store)
    }
}
