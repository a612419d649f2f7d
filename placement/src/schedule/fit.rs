//! Rule fit: how well stores match the replicas that a region is to have.
//!
//! A replica lies badly where its store does not have the labels that the region's rule wants, or where it is
//! nearer to the others than it would be elsewhere. [`PlacementScore`] makes that comparable: less is better. Whoever
//! moves replicas moves one only to where it stands better, or, for a reason of another kind, at least as well
//! ([`may_move`]). So replicas converge: with each move for its place, a region lies better than before, and
//! there are only so many ways for it to lie.
//!
//! What a rule asks of labels is a condition: a replica is never placed where it would be broken. That replicas are
//! apart is a wish.

use std::fmt;

use esker_model::labels::Constraint;
use esker_model::{KeyRange, RegionReport, ReplicaCounts, ReplicaKind, StoreId};

use super::View;
use super::matching::KINDS;
use crate::map::{Label, Proximity, Store};
use crate::rules::{self, Part, Rule, labels};

/// A replica that a region has, or would have.
#[derive(Clone, Copy, Debug)]
pub struct Held<'a> {
    pub store: &'a Store,
    pub kind: ReplicaKind,
}

/// How badly a replica lies beside the others of its region. Less is better.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct PlacementScore {
    /// Replicas of its kind for which the rule has no place.
    misfits: usize,
    near: Proximity,
}

/// What a region is to have, beside the stores that there are.
pub struct Fit<'a> {
    view: &'a View<'a>,
    rule: Option<&'a Rule>,
    counts: ReplicaCounts,
    /// The level of the site at which no two replicas are to be in one place.
    isolation: Option<usize>,
}

impl<'a> Fit<'a> {
    /// For a region with these keys.
    pub fn of(view: &'a View<'a>, region: &KeyRange) -> Self {
        let rule = view.config.rules.of(region);
        let isolation = rule.and_then(|rule| rule.isolation.as_ref());
        let isolation = isolation.or(view.config.isolation.as_ref());
        let isolation = isolation.and_then(|label| view.stores.site().level(label));
        Self { view, rule, counts: view.config.wanted(region), isolation }
    }

    /// The same for a region that is to have other numbers of replicas.
    pub fn with(self, counts: ReplicaCounts) -> Self {
        Self { counts, ..self }
    }

    /// How many replicas of each kind the region is to have.
    pub fn counts(&self) -> ReplicaCounts {
        self.counts
    }

    /// The rule, if it says how many replicas there are, and nobody has chosen other numbers.
    pub fn rule_of_kinds(&self) -> Option<&'a Rule> {
        self.rule.filter(|rule| rule.counts() == self.counts)
    }

    /// The parts of the rule, if there is one. Replicas that an operator has chosen beyond it may be anywhere.
    pub fn parts(&self) -> Option<Vec<Part>> {
        let rule = self.rule?;
        let asked = rule.counts();
        let beyond = KINDS
            .map(|kind| Part::anywhere(kind, self.counts.of(kind).saturating_sub(asked.of(kind))));
        Some(rule.parts.iter().cloned().chain(beyond).filter(|part| part.count > 0).collect())
    }

    /// The name of the rule, for users.
    pub fn rule_name(&self) -> &'a str {
        self.rule.map_or(rules::DEFAULT, |rule| rule.name.as_str())
    }

    /// Of replicas of one kind, how many are where the rule has no place for them.
    fn misfits(&self, kind: ReplicaKind, stores: &[&[Label]]) -> usize {
        let parts = self.rule.iter().flat_map(|rule| &rule.parts);
        let parts: Vec<&Part> = parts.filter(|part| part.kind == kind).collect();
        if parts.iter().all(|part| part.on.is_empty()) {
            return 0;
        }
        let placed: usize = rules::assign(&parts, stores).iter().sum();
        // More than the rule has may be anywhere, if somebody wants them.
        let asked: usize = parts.iter().map(|part| part.count).sum();
        let free = self.counts.of(kind).saturating_sub(asked);
        (stores.len() - placed).saturating_sub(free)
    }

    fn misfits_among(&self, kind: ReplicaKind, replicas: &[Held<'_>]) -> usize {
        let alike = replicas.iter().filter(|held| held.kind == kind);
        let stores: Vec<_> = alike.map(|held| held.store.labels.as_slice()).collect();
        self.misfits(kind, &stores)
    }

    /// How badly a replica would lie beside others.
    pub fn standing(&self, one: Held<'_>, others: &[Held<'_>]) -> PlacementScore {
        let alike = others.iter().filter(|held| held.kind == one.kind).chain([&one]);
        let stores: Vec<_> = alike.map(|held| held.store.labels.as_slice()).collect();
        PlacementScore {
            misfits: self.misfits(one.kind, &stores),
            near: self.nearness(one.store, others),
        }
    }

    /// How near a store is to the voters among some replicas.
    pub fn nearness(&self, store: &Store, others: &[Held<'_>]) -> Proximity {
        // What happens to one place is to take no two votes.
        let votes = others.iter().filter(|held| held.kind != ReplicaKind::Learner);
        let places = votes.map(|held| held.store.place);
        self.view.stores.site().nearness(store.place, places, self.isolation)
    }

    /// Whether the rule has no place for one of these replicas.
    pub fn has_misfit(&self, replicas: &[Held<'_>]) -> bool {
        KINDS.into_iter().any(|kind| self.misfits_among(kind, replicas) > 0)
    }

    /// Whether the rule has a place for a replica beside others.
    pub fn takes(&self, one: Held<'_>, others: &[Held<'_>]) -> bool {
        self.standing(one, others).misfits <= self.misfits_among(one.kind, others)
    }

    /// Whether the rule could do without a replica sooner than without another one of its kind.
    pub fn is_misfit(&self, one: Held<'_>, others: &[Held<'_>]) -> bool {
        self.misfits_among(one.kind, others) < self.standing(one, others).misfits
    }

    /// The stores that can take one more replica, each with how it would lie there. `is_free` says whether a
    /// store has none of the region yet.
    pub fn candidates(
        &self,
        kind: ReplicaKind,
        others: &[Held<'_>],
        is_free: impl Fn(StoreId) -> bool,
    ) -> Vec<(PlacementScore, &'a Store)> {
        let most = self.misfits_among(kind, others);
        let stores = self.view.good_stores().filter(|store| self.view.has_free_disk(store));
        stores
            .filter(|store| is_free(store.descriptor.id))
            .map(|store| (self.standing(Held { store, kind }, others), store))
            .filter(|(standing, _)| standing.misfits <= most)
            .collect()
    }

    /// Whether a replica would lie as well on any store as on any other: there is no rule, and no store says where it
    /// is.
    pub fn is_indifferent(&self) -> bool {
        self.rule.is_none() && !self.view.stores.site().has_locations()
    }

    /// Whether the rule likes leaders on a store.
    pub fn leads_well(&self, store: &Store) -> bool {
        self.rule.is_none_or(|rule| labels::are_met(&rule.leaders, &store.labels))
    }
}

impl PlacementScore {
    /// Whether a replica could lie better, if there were the right store for it.
    pub fn is_bad(self) -> bool {
        self != Self::default()
    }
}

/// The replicas of a region beside the one on a store. `voters` are the stores of all its voters with data, as they are
/// to be.
fn beside<'a>(
    view: &View<'a>,
    report: &RegionReport,
    voters: &[StoreId],
    store: StoreId,
) -> Vec<Held<'a>> {
    let voters = voters.iter().map(|store| (*store, ReplicaKind::Voter));
    let others = report.region.peers.iter().map(|peer| (peer.store, ReplicaKind::from(peer)));
    let all = voters.chain(others.filter(|(_, kind)| *kind != ReplicaKind::Voter));
    let others = all.filter(|(other, _)| *other != store);
    others.filter_map(|(id, kind)| Some(Held { store: view.stores.get(id)?, kind })).collect()
}

/// Whether a replica of a region may move from one store to another for a reason that has nothing to do with its
/// place, such as balance. `voters` are the stores of all its voters with data, as they are to be. Who does not ask
/// this sees the replica moved back.
pub fn may_move(
    view: &View<'_>,
    report: &RegionReport,
    voters: &[StoreId],
    from: StoreId,
    to: StoreId,
) -> bool {
    let fit = Fit::of(view, &report.region.range);
    if fit.is_indifferent() {
        return true;
    }
    let held = |store: StoreId, kind| Some(Held { store: view.stores.get(store)?, kind });
    let kind = report.region.peer_on(from).map_or(ReplicaKind::Voter, ReplicaKind::from);
    let (Some(here), Some(there)) = (held(from, kind), held(to, kind)) else { return false };
    let others = beside(view, report, voters, from);
    fit.takes(there, &others) && fit.standing(there, &others) <= fit.standing(here, &others)
}

/// The stores on which one of a region's voters would lie best, if it would lie better there than where it is. `voters`
/// as for [`may_move`].
pub fn better_locations(
    view: &View<'_>,
    report: &RegionReport,
    voters: &[StoreId],
    from: StoreId,
) -> Vec<StoreId> {
    let (fit, kind) = (Fit::of(view, &report.region.range), ReplicaKind::Voter);
    let Some(store) = view.stores.get(from) else { return Vec::new() };
    let others = beside(view, report, voters, from);
    let here = fit.standing(Held { store, kind }, &others);
    if !here.is_bad() {
        return Vec::new();
    }
    let is_free = |store| report.region.peer_on(store).is_none() && !voters.contains(&store);
    let mut better = fit.candidates(kind, &others, is_free);
    better.retain(|(there, _)| *there < here);
    let best = better.iter().map(|(there, _)| *there).min();
    better.retain(|(there, _)| Some(*there) == best);
    better.into_iter().map(|(_, store)| store.descriptor.id).collect()
}

/// Stores that are missing for a part of a rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shortage {
    pub part: Part,
    /// How many more there have to be.
    pub missing: usize,
    /// Those that there are. Some of them may be needed for other parts.
    pub there: Vec<StoreId>,
}

/// What is missing for a region to have all of these replicas. Stores that do not respond for a while are there,
/// and those that are down or to leave are not.
pub fn shortages(view: &View<'_>, parts: &[Part]) -> Vec<Shortage> {
    let is_there = |store: &&Store| !view.health(store.descriptor.id).must_be_left();
    let stores: Vec<&Store> = view.stores.iter().filter(is_there).collect();
    let labels: Vec<_> = stores.iter().map(|store| store.labels.as_slice()).collect();
    let found = rules::assign(&parts.iter().collect::<Vec<_>>(), &labels);
    let short = parts.iter().zip(found).filter(|(part, found)| *found < part.count);
    short
        .map(|(part, found)| {
            let there = stores.iter().filter(|store| labels::are_met(&part.on, &store.labels));
            Shortage {
                part: part.clone(),
                missing: part.count - found,
                there: there.map(|store| store.descriptor.id).collect(),
            }
        })
        .collect()
}

impl fmt::Display for Shortage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Part { kind, count, on } = &self.part;
        let (stores, are) = if self.missing == 1 { ("store", "is") } else { ("stores", "are") };
        write!(f, "{} more {stores}", self.missing)?;
        if !on.is_empty() {
            write!(f, " with {}", Constraint::list(on))?;
        }
        write!(f, " {are} needed for {}", kind.counted(*count))?;
        let there: Vec<_> = self.there.iter().map(StoreId::to_string).collect();
        match &there[..] {
            [] => f.write_str(", and there is none"),
            [one] => write!(f, ", and only store {one} is there"),
            several => write!(f, ", and only stores {} are there", several.join(", ")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::ReplicaKind::{Learner, Voter, Witness};
    use super::*;
    use crate::map::{RegionMap, StoreMap};
    use crate::operator::{OperatorLimits, OperatorSet};
    use crate::schedule::ScheduleConfig;
    use crate::testing::{constraints, labelled, report, rule};
    use esker_model::Time;

    const NOW: Time = Time::from_millis(10_000_000);

    fn with_view<T>(
        stores: &StoreMap,
        config: &ScheduleConfig,
        inspect: impl FnOnce(&View<'_>) -> T,
    ) -> T {
        let (regions, operators) =
            (RegionMap::default(), OperatorSet::new(OperatorLimits::default()));
        inspect(&View { stores, regions: &regions, operators: &operators, config, now: NOW })
    }

    #[test]
    fn the_stores_that_are_missing_for_a_rule_are_named_with_those_that_there_are() {
        let stores = labelled(&["zone=a", "zone=a", "zone=b"], NOW);
        let cases = [
            (vec![Part::anywhere(Voter, 3)], ""),
            (
                vec![Part::anywhere(Voter, 5)],
                "2 more stores are needed for 5 voters, and only stores 1, 2, 3 are there",
            ),
            (
                vec![Part { kind: Voter, count: 2, on: constraints("zone=b") }],
                "1 more store with zone=b is needed for 2 voters, and only store 3 is there",
            ),
            (
                vec![
                    Part::anywhere(Voter, 2),
                    Part { kind: Learner, count: 1, on: constraints("zone=c,zone=d") },
                ],
                "1 more store with zone=c,zone=d is needed for 1 learner, and there is none",
            ),
            // The first part leaves the store that the second one needs.
            (
                vec![
                    Part::anywhere(Voter, 2),
                    Part { kind: Witness, count: 1, on: constraints("zone=a") },
                ],
                "",
            ),
        ];
        for (parts, expected) in cases {
            let found =
                with_view(&stores, &ScheduleConfig::default(), |view| shortages(view, &parts));
            let described: Vec<_> = found.iter().map(Shortage::to_string).collect();
            assert_eq!(described.join("; "), expected, "{parts:?}");
        }
    }

    #[test]
    fn without_labels_a_replica_joins_no_other_on_its_host_unless_all_share_one() {
        let (region, config) = (report(1, "", "").voters(&[1, 2, 3]).build(), Default::default());
        let movable_to_4 = |addresses: [&str; 4]| {
            let mut stores = labelled(&[""; 4], NOW);
            for (id, address) in (1..).map(StoreId).zip(addresses) {
                let mut descriptor = stores.get(id).expect("it was put").descriptor.clone();
                descriptor.address = address.to_owned();
                stores.put(descriptor, NOW);
            }
            let voters = [1, 2, 3].map(StoreId);
            with_view(&stores, &config, |view| {
                voters.map(|from| may_move(view, &region, &voters, from, StoreId(4)))
            })
        };
        assert_eq!(movable_to_4(["a:1", "b:1", "c:1", "a:2"]), [true, false, false]);
        assert_eq!(movable_to_4(["a:1", "a:2", "a:3", "a:4"]), [true; 3]);
    }

    #[test]
    fn a_replica_moves_for_balance_only_where_it_lies_as_well() {
        let at = ["zone=a", "zone=b", "zone=c", "zone=a", "zone=b", "zone=d"];
        let stores = labelled(&at, NOW);
        let region = report(1, "", "").voters(&[1, 2, 3]).build();
        let mut config = ScheduleConfig::default();
        let targets = |config: &ScheduleConfig, from: u64| {
            with_view(&stores, config, |view| {
                let may = |to: &u64| {
                    let voters = [1, 2, 3].map(StoreId);
                    may_move(view, &region, &voters, StoreId(from), StoreId(*to))
                };
                (4..=6).filter(may).collect::<Vec<_>>()
            })
        };
        assert_eq!(targets(&config, 1), [4, 6]);
        assert_eq!(targets(&config, 2), [5, 6]);
        assert_eq!(targets(&config, 3), [6]);
        let on = constraints("zone!=d");
        config.rules.set(rule("not-there", "", "", &[(Voter, 3, on)])).unwrap();
        assert_eq!(targets(&config, 1), [4]);
        assert_eq!(targets(&config, 3), [] as [u64; 0]);
    }
}
