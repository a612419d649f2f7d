//! Target placement: the steps that make a region meet its rule, whenever the stores allow that.
//!
//! Each of the checker's remedies considers one replica. That is not enough where the parts of a
//! rule compete for stores: the only store that may hold the learner may hold a voter now. So for a
//! region that violates its rule, a [`matching`] finds the nearest placement that meets it, the
//! *target*. A remedy is used only if it shortens the distance to the nearest target. Otherwise the
//! next step towards the target is taken. The distance cannot fall forever, so the region reaches a
//! target.
//!
//! No operator reduces the number of live voters, unless as many remain as the rule asks for. A
//! witness counts as a voter. Voters and learners change roles in place. But to change between a
//! witness and a replica with data, a store must be *rebuilt*: it loses the old replica before it
//! gets the new one. A spare store may have to hold a vote meanwhile, and if the rule allows no
//! spare store, the change is not made.

use std::collections::BTreeMap;

use esker_model::ReplicaKind::{Learner, Voter, Witness};
use esker_model::{PeerId, PeerLocation, ReplicaCounts, ReplicaKind, StoreId};

use super::{Replica, Replicas, location};
use crate::map::{Store, StoreHealth};
use crate::operator::{Operator, OperatorKind, Step};
use crate::rules::{Part, labels};
use crate::schedule::placeholder_peer;
use crate::schedule::{matching, moves};

/// The distance that is charged when a store must switch between a witness and a replica with data.
/// It exceeds the distance of any placement without such a switch.
const REBUILD_DISTANCE: i64 = 1_000;
/// The matching's cost per unit of distance. It is large so that preferences among stores only
/// break ties.
const COST_PER_DISTANCE: i64 = 1 << 32;

/// The kind of replica on each store that has one.
type Placement = BTreeMap<StoreId, ReplicaKind>;
type FreshPeer<'a> = &'a mut dyn FnMut() -> Option<PeerId>;

/// The cost of changing the kind of replica that one store holds.
fn distance(from: Option<ReplicaKind>, to: Option<ReplicaKind>) -> i64 {
    match (from, to) {
        _ if from == to => 0,
        (_, None) => 1,
        (None, _) => 4,
        (Some(Witness), _) | (_, Some(Witness)) => REBUILD_DISTANCE,
        _ => 2,
    }
}

/// The placement after some steps.
fn after(mut placement: Placement, steps: &[Step]) -> Placement {
    for step in steps {
        match step {
            Step::AddLearner(location) => drop(placement.insert(location.store, Learner)),
            Step::AddWitness(location) => drop(placement.insert(location.store, Witness)),
            Step::Promote(location) => drop(placement.insert(location.store, Voter)),
            Step::Remove(location) => drop(placement.remove(&location.store)),
            Step::Exchange(votes) => {
                placement.extend(votes.promote.iter().map(|location| (location.store, Voter)));
                placement.extend(votes.demote.iter().map(|location| (location.store, Learner)));
            }
            Step::ExchangeWitness { add, remove } => {
                placement.insert(add.store, Witness);
                placement.remove(&remove.store);
            }
            Step::CatchUp(_)
            | Step::LeaveJoint
            | Step::TransferLeader { .. }
            | Step::MoveLeader(_)
            | Step::SplitByLoad
            | Step::Merge { .. } => {}
        }
    }
    placement
}

/// The nearest placement that meets the rule of a region that violates it.
pub(super) struct Target<'a> {
    replicas: &'a Replicas<'a>,
    parts: Vec<Part>,
    /// The stores that may hold a replica, the preferred ones first.
    stores: Vec<&'a Store>,
    placement: Placement,
    distance: i64,
}

impl Replicas<'_> {
    pub(super) fn all(&self) -> impl Iterator<Item = &Replica> {
        self.voters.iter().chain(&self.learners)
    }

    fn on(&self, store: StoreId) -> Option<&Replica> {
        self.all().find(|replica| replica.peer.store == store)
    }

    fn placement(&self) -> Placement {
        self.all().map(|replica| (replica.peer.store, ReplicaKind::from(&replica.peer))).collect()
    }

    /// Whether the region has the wanted number of each kind of replica, and none of them must be
    /// replaced.
    pub(super) fn is_complete(&self) -> bool {
        let counts: ReplicaCounts = self.all().map(|one| ReplicaKind::from(&one.peer)).collect();
        counts == self.fit.counts() && !self.all().any(|replica| replica.health.must_be_left())
    }

    /// Whether any replica is on a store that the rule does not allow.
    pub(super) fn has_misfit(&self) -> bool {
        self.fit.has_misfit(&self.beside(&[]))
    }
}

impl<'a> Target<'a> {
    /// Returns `None` if the region has no rule, meets it, or cannot meet it on the existing
    /// stores.
    pub fn of(replicas: &'a Replicas<'a>) -> Option<Self> {
        let parts = replicas.fit.parts()?;
        // If a user has overridden the counts, placement does not convert between witnesses and
        // full voters.
        let decides_kinds = replicas.fit.rule_of_kinds().is_some()
            || replicas.witnesses() == replicas.wanted_witnesses;
        if !decides_kinds || replicas.is_complete() && !replicas.has_misfit() {
            return None;
        }
        let stores = Self::usable_stores(replicas, &parts);
        let mut target = Self { replicas, parts, stores, placement: Placement::new(), distance: 0 };
        (target.placement, target.distance) = target.nearest(&replicas.placement())?;
        Some(target)
    }

    /// The stores whose replicas may stay, plus enough of the best free stores for each part. This
    /// keeps the matching small however many stores there are.
    fn usable_stores(replicas: &Replicas<'a>, parts: &[Part]) -> Vec<&'a Store> {
        let (view, others) = (replicas.view, replicas.beside(&[]));
        let mut staying: Vec<_> = replicas.all().filter(|one| !one.health.must_be_left()).collect();
        staying.sort_by_key(|replica| !replica.is_caught_up);
        let staying = staying.into_iter().filter_map(|one| view.stores.get(one.peer.store));
        let mut usable: Vec<&Store> = staying.collect();
        let successors: Vec<StoreId> = replicas
            .all()
            .filter_map(|replica| view.stores.get(replica.peer.store)?.settings.successor)
            .collect();
        let is_free = |store: &&Store| replicas.on(store.descriptor.id).is_none();
        let mut free: Vec<&Store> =
            view.good_stores().filter(is_free).filter(|store| view.has_free_disk(store)).collect();
        free.sort_by_cached_key(|store| {
            let id = store.descriptor.id;
            (
                replicas.fit.nearness(store, &others),
                !successors.contains(&id),
                view.has_no_data_weight(id),
                !view.has_capacity(id, OperatorKind::Replica),
                view.is_slow(store),
                view.regions.replica_count(id),
            )
        });
        // One more than the rule needs, as a spare.
        let mut left = vec![replicas.wanted + replicas.wanted_learners + 1; parts.len()];
        for store in free {
            let mut is_needed = false;
            for (part, left) in parts.iter().zip(&mut left) {
                if *left > 0 && labels::are_met(&part.on, &store.labels) {
                    (*left, is_needed) = (*left - 1, true);
                }
            }
            usable.extend(is_needed.then_some(store));
        }
        usable
    }

    /// The placement that meets the rule and is nearest to `from`, with its distance.
    fn nearest(&self, from: &Placement) -> Option<(Placement, i64)> {
        let labels: Vec<_> = self.stores.iter().map(|store| store.labels.as_slice()).collect();
        let cost = |rank: usize, kind| {
            let held = from.get(&self.stores[rank].descriptor.id).copied();
            (distance(held, Some(kind)) - distance(held, None)) * COST_PER_DISTANCE + rank as i64
        };
        let kinds = matching::cheapest(&self.parts, self.replicas.fit.counts(), &labels, cost)?;
        let assigned = self.stores.iter().zip(kinds);
        let to: Placement =
            assigned.filter_map(|(store, kind)| Some((store.descriptor.id, kind?))).collect();
        let stores = from.keys().chain(to.keys().filter(|store| !from.contains_key(store)));
        let changes =
            stores.map(|store| distance(from.get(store).copied(), to.get(store).copied()));
        let sum = changes.sum();
        // A store without free disk space keeps its replica, but cannot be rebuilt.
        let view = self.replicas.view;
        let cannot_be_rebuilt = |store: &&Store| {
            let [from, to] = [from, &to].map(|of| of.get(&store.descriptor.id).copied());
            distance(from, to) == REBUILD_DISTANCE && !view.has_free_disk(store)
        };
        (!self.stores.iter().any(cannot_be_rebuilt)).then_some((to, sum))
    }

    /// Whether some store has to change between a witness and a replica with data. The checker's remedies would use
    /// up the spare stores that this needs.
    pub fn needs_rebuild(&self) -> bool {
        self.distance >= REBUILD_DISTANCE
    }

    /// Proposes the operator from `remedy` if it brings the region closer to its rule, and
    /// otherwise the next step towards the target.
    pub fn approach(
        &self,
        kind: OperatorKind,
        remedy: impl Fn(FreshPeer<'_>) -> Option<Operator>,
        fresh_peer: FreshPeer<'_>,
    ) -> Option<Operator> {
        let Replicas { view, report, .. } = *self.replicas;
        // Each proposal is first tried with a placeholder id, so that no real id is wasted.
        let is_nearer = |proposed: Operator| {
            let reached = self.nearest(&after(self.replicas.placement(), proposed.steps().0));
            reached.is_some_and(|(_, distance)| distance < self.distance)
        };
        if !self.needs_rebuild() && remedy(&mut placeholder_peer).is_some_and(is_nearer) {
            return remedy(fresh_peer);
        }
        let lacks_capacity = |step: &Step| match step {
            Step::AddLearner(location) => !view.has_capacity(location.store, kind),
            _ => false,
        };
        if self.next_steps(&mut placeholder_peer)?.iter().any(lacks_capacity) {
            return None;
        }
        let rule = self.replicas.fit.rule_name();
        let reason = format!("region {}: the rule `{rule}` is not met", report.region.id);
        Some(Operator::plan(report, kind, reason, self.next_steps(fresh_peer)?, view.now))
    }

    /// Whether a safe step towards the target exists now, ignoring the stores' operator limits.
    pub fn has_next_step(&self) -> bool {
        self.next_steps(&mut placeholder_peer).is_some()
    }

    /// The steps of the next operator. Votes are added before any is removed.
    fn next_steps(&self, fresh_peer: FreshPeer<'_>) -> Option<Vec<Step>> {
        let learners = || self.replicas.learners.iter();
        let remove = |learner: &Replica| vec![Step::Remove(location(&learner.peer))];
        let is_obstacle = |learner: &&Replica| {
            learner.health.must_be_left() || self.goal(learner) == Some(Witness)
        };
        (learners().find(is_obstacle).map(remove))
            .or_else(|| self.add_voter(fresh_peer))
            .or_else(|| self.add_witness(fresh_peer))
            .or_else(|| self.remove_vote())
            .or_else(|| self.add_learner(fresh_peer))
            .or_else(|| self.add_spare_vote(fresh_peer))
            .or_else(|| learners().find(|learner| self.goal(learner).is_none()).map(remove))
    }

    /// The kind of replica that the target puts on this replica's store.
    fn goal(&self, replica: &Replica) -> Option<ReplicaKind> {
        self.placement.get(&replica.peer.store).copied()
    }

    /// The stores on which the target puts a replica of this kind.
    fn stores_for(&self, kind: ReplicaKind) -> impl Iterator<Item = StoreId> {
        self.placement.iter().filter(move |(_, goal)| **goal == kind).map(|(store, _)| *store)
    }

    fn is_free(&self, store: &StoreId) -> bool {
        self.replicas.on(*store).is_none()
    }

    /// Whether a store can get a full voter: it has no replica of the region, or a responsive
    /// learner.
    fn can_gain_vote(&self, store: &StoreId) -> bool {
        self.replicas.on(*store).is_none_or(|replica| {
            ReplicaKind::from(&replica.peer) == Learner && replica.health == StoreHealth::Good
        })
    }

    fn needs_rebuild_of(&self, replica: &Replica) -> bool {
        distance(Some(ReplicaKind::from(&replica.peer)), self.goal(replica)) == REBUILD_DISTANCE
    }

    fn are_votes_healthy(&self) -> bool {
        self.replicas.voters.iter().all(|voter| voter.health.is_live() && voter.is_caught_up)
    }

    /// The voters and witnesses that are not in the target, in order of removal: lost ones, those
    /// whose stores must be rebuilt, those on draining stores, other followers, and the leader.
    fn outgoing(&self) -> Vec<&'a Replica> {
        let voters = self.replicas.voters.iter();
        let mut outgoing: Vec<_> = voters
            .filter(|voter| self.goal(voter) != Some(ReplicaKind::from(&voter.peer)))
            .collect();
        outgoing.sort_by_key(|voter| {
            let must_go = voter.health.must_be_left();
            let is_lost = must_go && !voter.health.is_live();
            (!is_lost, !self.needs_rebuild_of(voter), !must_go, self.replicas.is_leader(voter))
        });
        outgoing
    }

    /// The learner on a store, with the step that adds it if there is none.
    fn learner_on(
        &self,
        store: StoreId,
        fresh_peer: FreshPeer<'_>,
    ) -> Option<(PeerLocation, Vec<Step>)> {
        if let Some(learner) = self.replicas.on(store) {
            return Some((location(&learner.peer), Vec::new()));
        }
        let location = PeerLocation { peer: fresh_peer()?, store };
        Some((location, vec![Step::AddLearner(location)]))
    }

    /// Adds a voter of the target, in exchange for an outgoing one where possible.
    fn add_voter(&self, fresh_peer: FreshPeer<'_>) -> Option<Vec<Step>> {
        let replicas = self.replicas;
        let stores = self.stores_for(Voter).filter(|store| self.can_gain_vote(store));
        let store = stores.min_by_key(|store| self.is_free(store))?;
        let has_enough =
            replicas.voters.len() - replicas.witnesses() >= replicas.fit.counts().voters;
        let (is_healthy, outgoing) = (self.are_votes_healthy(), self.outgoing());
        let replaced = outgoing.iter().filter(|voter| !voter.peer.witness).find(|voter| {
            // First free a store that must be rebuilt, because this may be the last vote that can
            // be added.
            (is_healthy && self.needs_rebuild_of(voter))
                || (has_enough && (is_healthy || voter.health.must_be_left()))
        });
        if has_enough && replaced.is_none() {
            return None;
        }
        let (promoted, mut steps) = self.learner_on(store, fresh_peer)?;
        if let Some(replaced) = replaced {
            steps.extend(replicas.replace(replaced, promoted));
            if self.goal(replaced) == Some(Learner) {
                steps.retain(|step| !matches!(step, Step::Remove(_)));
            }
            return Some(steps);
        }
        steps.push(Step::Promote(promoted));
        // Likewise, free the store of a witness that no other witness will replace.
        if is_healthy && replicas.wanted_witnesses == 0 {
            let witness = outgoing.iter().find(|voter| self.needs_rebuild_of(voter));
            steps.extend(witness.map(|witness| Step::Remove(location(&witness.peer))));
        }
        Some(steps)
    }

    /// Adds the witness of the target, in exchange for an outgoing one if there is one.
    fn add_witness(&self, fresh_peer: FreshPeer<'_>) -> Option<Vec<Step>> {
        let store = self.stores_for(Witness).find(|store| self.is_free(store))?;
        let replaced = self.outgoing().into_iter().find(|voter| voter.peer.witness);
        // A witness votes before it responds, so the others must be a majority without it.
        let voters = self.replicas.voters.iter();
        let staying = voters.filter(|voter| replaced.is_none_or(|old| old.peer != voter.peer));
        let live = staying.clone().filter(|voter| voter.health.is_live()).count();
        if live * 2 <= staying.count() + 1 {
            return None;
        }
        let add = PeerLocation { peer: fresh_peer()?, store };
        Some(match replaced.map(|old| location(&old.peer)) {
            Some(remove) => vec![Step::ExchangeWitness { add, remove }, Step::LeaveJoint],
            None => vec![Step::AddWitness(add)],
        })
    }

    /// Removes or demotes an outgoing voter, if enough others remain.
    fn remove_vote(&self) -> Option<Vec<Step>> {
        let replicas = self.replicas;
        let is_surplus = |gone: &&Replica| {
            // A live voter is removed only if enough of the others are responsive and caught up.
            let counts = |other: &&Replica| {
                let is_able = other.health.is_live() && other.is_caught_up;
                other.peer != gone.peer && (is_able || !gone.health.is_live())
            };
            let others = replicas.voters.iter().filter(counts);
            let with_data = others.clone().filter(|other| !other.peer.witness).count();
            // A lost voter that a witness will replace is removed first. Otherwise the others could
            // not form a quorum while the witness is added.
            let is_lost = gone.health.must_be_left() && !gone.health.is_live();
            (others.count() >= replicas.wanted || is_lost && !gone.peer.witness)
                && (gone.peer.witness || with_data >= replicas.fit.counts().voters)
                && replicas.can_do_without(gone)
        };
        let gone = self.outgoing().into_iter().find(is_surplus)?;
        let mut steps = replicas.lead_elsewhere(gone)?;
        if self.goal(gone) == Some(Learner) && !gone.peer.witness {
            steps.extend(moves::exchange(Vec::new(), vec![location(&gone.peer)], None));
        } else {
            steps.push(Step::Remove(location(&gone.peer)));
        }
        Some(steps)
    }

    fn add_learner(&self, fresh_peer: FreshPeer<'_>) -> Option<Vec<Step>> {
        let store = self.stores_for(Learner).find(|store| self.is_free(store))?;
        let location = PeerLocation { peer: fresh_peer()?, store };
        Some(vec![Step::AddLearner(location), Step::CatchUp(location)])
    }

    /// Adds a temporary voter, so that a store which must be rebuilt can give up its vote. The
    /// voter goes to a store on which the rule allows the region's data.
    fn add_spare_vote(&self, fresh_peer: FreshPeer<'_>) -> Option<Vec<Step>> {
        let voters = &self.replicas.voters;
        let live = voters.iter().filter(|voter| voter.health.is_live()).count();
        let is_blocked = live <= self.replicas.wanted
            && voters.iter().any(|voter| self.needs_rebuild_of(voter))
            && voters.iter().all(|voter| voter.health != StoreHealth::Silent);
        let may_hold_data = |store: &&&Store| {
            let mut parts = self.parts.iter().filter(|part| part.kind != Witness);
            parts.any(|part| labels::are_met(&part.on, &store.labels))
        };
        let mut spares = self.stores.iter().filter(may_hold_data).map(|store| store.descriptor.id);
        let store = spares.find(|store| is_blocked && self.can_gain_vote(store))?;
        let (promoted, mut steps) = self.learner_on(store, fresh_peer)?;
        steps.push(Step::Promote(promoted));
        Some(steps)
    }
}
