//! Rule fit: how well stores match the replicas that a region should have.
//!
//! A replica is badly placed if its store lacks the labels that the region's rule requires, or if
//! it is closer to the other replicas than it would be elsewhere. [`PlacementScore`] ranks
//! placements, and lower is better. A move made for placement must lower the score, and a move made
//! for any other reason must not raise it ([`may_move`]). So placement converges: each placement
//! move improves the region, and a region has finitely many placements.
//!
//! A rule's label constraints are hard: no replica is ever placed in violation of them. Isolation
//! between replicas is best-effort.

use std::fmt;

use esker_model::labels::Constraint;
use esker_model::{KeyRange, RegionReport, ReplicaCounts, ReplicaKind, StoreId};

use super::View;
use super::matching::KINDS;
use crate::map::{Label, Proximity, Store};
use crate::rules::{self, Part, Rule, labels};

/// An existing or hypothetical replica of a region.
#[derive(Clone, Copy, Debug)]
pub struct Held<'a> {
    pub store: &'a Store,
    pub kind: ReplicaKind,
}

/// How badly a replica is placed, given the other replicas of its region. Lower is better.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct PlacementScore {
    /// The number of replicas of its kind that match no part of the rule.
    misfits: usize,
    near: Proximity,
}

/// A region's requirements, evaluated against the cluster's stores.
pub struct Fit<'a> {
    view: &'a View<'a>,
    rule: Option<&'a Rule>,
    counts: ReplicaCounts,
    /// The location level at which no two replicas should share a location.
    isolation: Option<usize>,
}

impl<'a> Fit<'a> {
    /// The requirements of the region with this range.
    pub fn of(view: &'a View<'a>, region: &KeyRange) -> Self {
        let rule = view.config.rules.of(region);
        let isolation = rule.and_then(|rule| rule.isolation.as_ref());
        let isolation = isolation.or(view.config.isolation.as_ref());
        let isolation = isolation.and_then(|label| view.stores.site().level(label));
        Self { view, rule, counts: view.config.wanted(region), isolation }
    }

    /// Replaces the required replica counts.
    pub fn with(self, counts: ReplicaCounts) -> Self {
        Self { counts, ..self }
    }

    /// How many replicas of each kind the region should have.
    pub fn counts(&self) -> ReplicaCounts {
        self.counts
    }

    /// The region's rule, unless a user has overridden its replica counts.
    pub fn rule_of_kinds(&self) -> Option<&'a Rule> {
        self.rule.filter(|rule| rule.counts() == self.counts)
    }

    /// The parts of the region's rule, if it has one, plus unconstrained parts for any replicas
    /// that a user has added beyond the rule's counts.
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

    /// How many of these replicas of one kind match no part of the rule. `stores` holds their
    /// stores' labels.
    fn misfits(&self, kind: ReplicaKind, stores: &[&[Label]]) -> usize {
        let parts = self.rule.iter().flat_map(|rule| &rule.parts);
        let parts: Vec<&Part> = parts.filter(|part| part.kind == kind).collect();
        if parts.iter().all(|part| part.on.is_empty()) {
            return 0;
        }
        let placed: usize = rules::assign(&parts, stores).iter().sum();
        // Replicas that a user has added beyond the rule's count may be on any store.
        let asked: usize = parts.iter().map(|part| part.count).sum();
        let free = self.counts.of(kind).saturating_sub(asked);
        (stores.len() - placed).saturating_sub(free)
    }

    fn misfits_among(&self, kind: ReplicaKind, replicas: &[Held<'_>]) -> usize {
        let alike = replicas.iter().filter(|held| held.kind == kind);
        let stores: Vec<_> = alike.map(|held| held.store.labels.as_slice()).collect();
        self.misfits(kind, &stores)
    }

    /// The score of the replica `one`, given the region's other replicas.
    pub fn standing(&self, one: Held<'_>, others: &[Held<'_>]) -> PlacementScore {
        let alike = others.iter().filter(|held| held.kind == one.kind).chain([&one]);
        let stores: Vec<_> = alike.map(|held| held.store.labels.as_slice()).collect();
        PlacementScore {
            misfits: self.misfits(one.kind, &stores),
            near: self.nearness(one.store, others),
        }
    }

    /// How close a store is to the voters among `others`.
    pub fn nearness(&self, store: &Store, others: &[Held<'_>]) -> Proximity {
        // Learners do not count: isolation exists so that one location's failure cannot take two
        // votes.
        let votes = others.iter().filter(|held| held.kind != ReplicaKind::Learner);
        let places = votes.map(|held| held.store.place);
        self.view.stores.site().nearness(store.place, places, self.isolation)
    }

    /// Whether any of these replicas matches no part of the rule.
    pub fn has_misfit(&self, replicas: &[Held<'_>]) -> bool {
        KINDS.into_iter().any(|kind| self.misfits_among(kind, replicas) > 0)
    }

    /// Whether `one` can join `others` without adding a violation of the rule.
    pub fn takes(&self, one: Held<'_>, others: &[Held<'_>]) -> bool {
        self.standing(one, others).misfits <= self.misfits_among(one.kind, others)
    }

    /// Whether removing `one` would reduce the violations of the rule.
    pub fn is_misfit(&self, one: Held<'_>, others: &[Held<'_>]) -> bool {
        self.misfits_among(one.kind, others) < self.standing(one, others).misfits
    }

    /// The stores that can take a new replica, each with the score it would have there. `is_free`
    /// tells whether a store has no replica of the region yet.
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

    /// Whether all stores are equally good for the region: it has no rule, and no store has
    /// location labels.
    pub fn is_indifferent(&self) -> bool {
        self.rule.is_none() && !self.view.stores.site().has_locations()
    }

    /// Whether `store` meets the rule's preference for leaders.
    pub fn leads_well(&self, store: &Store) -> bool {
        self.rule.is_none_or(|rule| labels::are_met(&rule.leaders, &store.labels))
    }
}

impl PlacementScore {
    /// Whether the placement could be improved, given a suitable store.
    pub fn is_bad(self) -> bool {
        self != Self::default()
    }
}

/// The region's replicas other than the one on `store`. `voters` lists the planned stores of all
/// its full voters, and takes the place of the reported ones.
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

/// Whether a replica may move from `from` to `to` for a reason other than placement, such as
/// balancing. `voters` lists the planned stores of all the region's full voters. A caller that
/// skips this check may see the replica moved back.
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

/// The best-scoring stores for the voter on `from`, if they are better than its current store.
/// `voters` is as for [`may_move`].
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

/// A shortage of stores for one part of a rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shortage {
    pub part: Part,
    /// How many more stores are needed.
    pub missing: usize,
    /// The stores that match the part. Some of them may be needed for other parts.
    pub there: Vec<StoreId>,
}

/// The parts for which there are too few stores. Briefly silent stores count as available; stores
/// that are down or leaving do not.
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
            // The first part does not take the store that the second one needs.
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
