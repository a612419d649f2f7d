//! Merges: a region is merged into its neighbour on request, and small regions that are hardly used by
//! themselves.
//!
//! The stores merge two regions only where both have their replicas and their leaders on the same
//! stores. So the replicas of the region that is to go move to its neighbour's stores first. As with the
//! replica checker, a voter loses its vote in the same change in which a caught-up replica gets it. A
//! witness has to meet a witness, and makes place for a new one on the neighbour's store.
//!
//! The neighbour gets no operator meanwhile. What else becomes of it, by an election or a split, may
//! end the merge: see [`obstacle`].

use std::sync::Arc;

use bytes::Bytes;
use esker_model::{Peer, PeerId, PeerLocation, Region, RegionId, RegionReport, Role, StoreId};
use thiserror::Error;

use super::{View, moves};
use crate::map::{StoreHealth, bounds};
use crate::operator::{AdmissionError, Operator, OperatorKind, Step};

/// For this part of [`ScheduleConfig::merge_cooldown_ms`](super::ScheduleConfig) (one in so many) neither
/// region may have been in use.
const IDLE_PERIOD_DIVISOR: u64 = 6;

/// Why a region is not merged into another. Each message goes on from "region A was not merged into
/// region B".
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum MergeError {
    #[error("there is no region {region} that placement knows of")]
    Unknown { region: RegionId },
    #[error("they are not neighbours")]
    NotNeighbours,
    #[error("the bound between them stays for ever, because clients rely on it")]
    FixedBound,
    #[error("a rule begins or ends between them: see `esker rule list`")]
    OtherRule,
    #[error(
        "together they have {} MiB, and a region is split at {} MiB", .together >> 20, .limit >> 20
    )]
    TooLarge { together: u64, limit: u64 },
    #[error("the replica of region {region} on store {store} is down or not caught up")]
    ReplicaAway { region: RegionId, store: StoreId },
    #[error("region {region} is to get or to lose a replica first")]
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
    #[error("placement has no id at hand for a new replica")]
    NoId,
    #[error(transparent)]
    NotAdmitted(#[from] AdmissionError),
}

impl MergeError {
    /// Whether the reason may pass within seconds. Right after a split, for example, the sizes of the
    /// parts are guessed, and new leaders take their followers for behind.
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

/// Plans to merge region `source` into region `into`. `why` is for a user. `fresh_peer` draws the id
/// of a new replica, and returns `None` when no id is at hand.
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
    // One may lack a replica that no store can take yet. The merged region would forget that.
    if view.config.wanted(&report.region.range) != view.config.wanted(&target.region.range) {
        return Err(MergeError::OtherReplicas);
    }
    let steps = steps(report, target, fresh_peer)?;
    let reason = format!("region {source}: {why}");
    Ok(Operator::plan(report, OperatorKind::Merge, reason, steps, view.now))
}

/// The bound at which one of two regions ends and the other begins.
fn bound_between<'a>(one: &'a Region, other: &'a Region) -> Option<&'a Bytes> {
    let end_of = |left: &'a Region, right: &'a Region| {
        left.range.end().filter(|end| *end == right.range.start())
    };
    end_of(one, other).or_else(|| end_of(other, one))
}

/// Checks that nothing is being done to a region, or is to be done first.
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

/// Checks that a region has no learner. One that somebody asked for has no place in the neighbour.
fn check_learners(region: &Region) -> Result<(), MergeError> {
    match region.peers.iter().find(|peer| peer.role == Role::Learner) {
        Some(Peer { store, .. }) => Err(MergeError::Learner { region: region.id, store: *store }),
        None => Ok(()),
    }
}

/// The replicas of one region on stores where the other has none of the same kind.
fn only_in<'a>(one: &'a Region, other: &'a Region) -> impl Iterator<Item = &'a Peer> {
    one.peers.iter().filter(move |peer| {
        other.peer_on(peer.store).is_none_or(|there| there.witness != peer.witness)
    })
}

/// The steps that move the replicas and the leader of a region to where its neighbour has its own, and
/// then merge it.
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
    // The new leader's replica is the first to vote, and the old one's the last to lose its vote.
    coming.sort_by_key(|store| *store != goal);
    outgoing.sort_by_key(|location| *location == leader);
    let mut steps = Vec::new();
    let mut added = Vec::new();
    for store in coming {
        let location = PeerLocation { peer: fresh_peer().ok_or(MergeError::NoId)?, store };
        steps.push(Step::AddLearner(location));
        added.push(location);
    }
    // Only one: an operator adds nobody after a joint change, as it would not know the members' version.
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

/// Why a merge that was planned cannot go on, if it cannot. When the region has stopped taking requests
/// for it, its stores decide.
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
        return Some(format!("region {into} is no neighbour any more"));
    }
    if !view.is_whole(target) {
        return Some(format!("region {into} is to get or to lose a replica first"));
    }
    let is_apart = report.leader.store != target.leader.store
        || only_in(&target.region, &report.region).next().is_some();
    (operator.is_merging() && is_apart)
        .then(|| format!("region {into} is led by another store, or has moved"))
}

/// Proposes to merge one of `part` of the regions into a neighbour. It must be small, neither of the two
/// may have been in use lately, and both must have had their ranges for long. So what was just split, by
/// hand or by the stores, stays so for a while.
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
        // Zero stands for a size that is not known.
        let is_small =
            size < config.merge_below && report.approximate_keys <= config.max_merge_keys;
        if size == 0 || !is_small || !is_settled(view, report) {
            return None;
        }
        // What was merged must not be split again when it grows a little. And the smaller one moves.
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

/// Whether a region has had its range for long, was not in use lately, and was neither to be merged in
/// vain nor changed by a user lately. A leader of placement knows that only of its own time. A region that
/// is being restored is not settled.
fn is_settled(view: &View<'_>, report: &RegionReport) -> bool {
    let (region, cooldown_ms) = (report.region.id, view.config.merge_cooldown_ms);
    let is_past = |time, for_ms| view.now.millis_since(time) >= for_ms;
    let is_quiet = view.regions.history(region).is_some_and(|history| {
        is_past(history.range_changed_at, cooldown_ms)
            && is_past(history.used, cooldown_ms / IDLE_PERIOD_DIVISOR)
    });
    // Its leader may have moved since.
    let last = view.operators.last_settled(region);
    is_quiet
        && last.is_none_or(|last| is_past(last.at, cooldown_ms))
        && !view.config.merge_holds.holds(&report.region.range, view.now)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::map::{RegionMap, StoreMap};
    use crate::operator::{OperatorLimits, OperatorSet};
    use crate::schedule::ScheduleConfig;
    use crate::testing::{ReportBuilder, execute_command, report, rule, stores};
    use esker_model::limits::KEYS_TOP;
    use esker_model::{Action, KeyRange, ReplicaCounts, ReplicaKind, Role, Time};

    const BEGIN: Time = Time::from_millis(10_000_000);
    const MIB: u64 = 1 << 20;

    struct Scene {
        stores: StoreMap,
        regions: RegionMap,
        operators: OperatorSet,
        config: ScheduleConfig,
        now: Time,
    }

    impl Scene {
        /// Five stores, and regions that were reported when placement's leader began to lead.
        fn new(regions: impl IntoIterator<Item = ReportBuilder>) -> Self {
            let mut scene = Self {
                stores: stores(5, BEGIN),
                regions: RegionMap::default(),
                operators: OperatorSet::new(OperatorLimits::default()),
                config: ScheduleConfig::default(),
                now: BEGIN,
            };
            scene.regions.advance(BEGIN);
            for region in regions {
                scene.regions.report(region.build()).unwrap();
            }
            scene
        }

        /// Lets time pass in which the stores live.
        fn wait(&mut self, millis: u64) {
            self.now = self.now.plus_millis(millis);
            self.stores = stores(5, self.now);
            self.regions.advance(self.now);
        }

        fn view(&self) -> View<'_> {
            View {
                stores: &self.stores,
                regions: &self.regions,
                operators: &self.operators,
                config: &self.config,
                now: self.now,
            }
        }

        /// The plan of a merge, or why there is none.
        fn plan(&self, region: u64, into: u64) -> Result<Operator, MergeError> {
            let mut next = 1_000;
            let mut fresh = || {
                next += 1;
                Some(PeerId(next))
            };
            plan(&self.view(), RegionId(region), RegionId(into), "asked for", &mut fresh)
        }

        fn proposal(&self) -> Option<Operator> {
            let part = self.regions.scan(&KeyRange::all(), usize::MAX);
            let mut next = 1_000;
            small_neighbours(&self.view(), &part, &mut || {
                next += 1;
                Some(PeerId(next))
            })
        }

        fn proposed(&self) -> Option<String> {
            self.proposal().map(|operator| operator.to_string())
        }
    }

    fn on_three(id: u64, start: &str, end: &str) -> ReportBuilder {
        report(id, start, end).voters(&[1, 2, 3])
    }

    #[test]
    fn what_cannot_be_merged_is_refused_with_the_reason() {
        let left = || on_three(1, "", "m");
        let right = || on_three(2, "m", "");
        type Case = (Vec<ReportBuilder>, &'static str);
        let cases: Vec<Case> = vec![
            (vec![left()], "there is no region 2 that placement knows of"),
            (vec![left(), on_three(2, "n", "")], "they are not neighbours"),
            (
                vec![left().size(100 * MIB), right().size(50 * MIB)],
                "together they have 150 MiB, and a region is split at 144 MiB",
            ),
            (
                vec![left(), right().down(3, 30)],
                "the replica of region 2 on store 3 is down or not caught up",
            ),
            (
                vec![left().pending(2), right()],
                "the replica of region 1 on store 2 is down or not caught up",
            ),
            (
                vec![left(), report(2, "m", "").voters(&[1, 2])],
                "region 2 is to get or to lose a replica first",
            ),
            (
                vec![left().with(4, Role::Learner), right()],
                "region 1 is to get or to lose a replica first",
            ),
            (
                vec![left(), right().witness(3)],
                "store 3 has a witness of one and data of the other: move one of the two first",
            ),
            (
                vec![left(), report(2, "m", "").voters(&[1, 2, 4]).witness(4)],
                "they do not have the same number of replicas and of witnesses",
            ),
        ];
        for (regions, expected) in cases {
            let refused = Scene::new(regions).plan(1, 2).unwrap_err();
            assert_eq!(refused.to_string(), expected);
        }
        let whole = Scene::new([left(), right()]);
        assert_eq!(whole.plan(1, 1).unwrap_err(), MergeError::NotNeighbours);
    }

    #[test]
    fn a_region_with_a_learner_that_a_user_wants_is_not_merged() {
        let with_learner = on_three(1, "", "m").with(4, Role::Learner);
        let mut scene = Scene::new([with_learner, on_three(2, "m", "")]);
        let wanted = ReplicaCounts { voters: 3, learners: 1, witnesses: 0 };
        scene.config.choose(&KeyRange::new(Bytes::new(), Some("m".into())).unwrap(), wanted);
        for (region, into) in [(1, 2), (2, 1)] {
            let refused = scene.plan(region, into).unwrap_err().to_string();
            assert_eq!(refused, "region 1 has a learner on store 4: remove it first");
        }
    }

    #[test]
    fn bounds_on_which_clients_rely_stay() {
        for bound in bounds::of_keyspace(0).into_iter().chain([Bytes::from_static(&KEYS_TOP)]) {
            let mut scene = Scene::new([]);
            let (mut left, mut right) =
                (on_three(1, "", "m").build(), on_three(2, "m", "").build());
            left.region.range = KeyRange::new(Bytes::new(), Some(bound.clone())).unwrap();
            right.region.range = KeyRange::from(bound);
            for report in [left, right] {
                scene.regions.report(report).unwrap();
            }
            for (region, into) in [(1, 2), (2, 1)] {
                assert_eq!(scene.plan(region, into).unwrap_err(), MergeError::FixedBound);
            }
        }
    }

    #[test]
    fn regions_with_different_rules_stay_apart() {
        let mut scene = Scene::new([on_three(1, "", "m"), on_three(2, "m", "")]);
        assert!(scene.plan(1, 2).is_ok());
        let voters = [(ReplicaKind::Voter, 3, vec![])];
        scene.config.rules.set(rule("low", "", "m", &voters)).unwrap();
        assert_eq!(scene.plan(1, 2).unwrap_err(), MergeError::OtherRule);
    }

    #[test]
    fn regions_that_want_different_numbers_of_replicas_stay_apart() {
        let mut scene = Scene::new([on_three(1, "", "m"), on_three(2, "m", "")]);
        scene.stores = stores(3, scene.now);
        let right = on_three(2, "m", "").build().region.range;
        let mut wanted = scene.config.wanted(&right);
        wanted.voters = 5;
        scene.config.choose(&right, wanted);
        assert_eq!(scene.plan(1, 2).unwrap_err(), MergeError::OtherReplicas);
    }

    #[test]
    fn both_regions_are_left_alone_while_one_is_merged() {
        let parts = [("", "d"), ("d", "m"), ("m", "")];
        let regions = (1..).zip(parts).map(|(id, (start, end))| on_three(id, start, end));
        let mut scene = Scene::new(regions);
        scene.operators.admit(scene.plan(1, 2).unwrap()).unwrap();
        for (region, into) in [(1, 2), (2, 1), (2, 3), (3, 2)] {
            let refused = scene.plan(region, into).unwrap_err();
            let is_busy = matches!(refused, MergeError::NotAdmitted(AdmissionError::Busy { .. }));
            assert!(is_busy && refused.is_passing(), "{region} into {into}: {refused}");
        }
        scene.operators.cancel(RegionId(1), "for the test", scene.now);
        assert!(scene.plan(3, 2).is_ok());
    }

    /// All ways to choose three of five stores.
    fn threes() -> Vec<[u64; 3]> {
        let all = (1..=5)
            .flat_map(|a| (a + 1..=5).flat_map(move |b| (b + 1..=5).map(move |c| [a, b, c])));
        all.collect()
    }

    #[test]
    fn wherever_two_regions_lie_one_moves_to_the_other_with_all_its_voters_and_is_merged() {
        let ways = threes()
            .into_iter()
            .flat_map(|ours| threes().into_iter().map(move |theirs| (ours, theirs)));
        let leaders = |(ours, theirs): ([u64; 3], [u64; 3])| {
            ours.into_iter().flat_map(move |from| theirs.map(|to| (ours, from, theirs, to)))
        };
        for layout @ (ours, from, theirs, to) in ways.flat_map(leaders) {
            let left = report(1, "", "m").voters(&ours).leader(from);
            let right = report(2, "m", "").voters(&theirs).leader(to);
            let mut scene = Scene::new([left, right]);
            let operator = scene.plan(1, 2).unwrap();
            let region = moved(&mut scene, operator, &format!("{layout:?}"));
            assert_eq!(
                (stores_of(&region), region.leader.store.0),
                (theirs.to_vec(), to),
                "{layout:?}"
            );
        }
    }

    fn stores_of(report: &RegionReport) -> Vec<u64> {
        let mut at: Vec<_> = report.region.peers.iter().map(|peer| peer.store.0).collect();
        at.sort_unstable();
        at
    }

    /// Carries out a merge up to its last step, and returns where the region is then.
    fn moved(scene: &mut Scene, operator: Operator, layout: &str) -> RegionReport {
        let described = format!("{layout}: {operator}");
        scene.operators.admit(operator).unwrap();
        let mut region = (**scene.regions.get(RegionId(1)).unwrap()).clone();
        loop {
            let command = scene.operators.on_report(&region, scene.now);
            let action = command.unwrap_or_else(|| panic!("{described}: it ended early")).action;
            if action == Action::Merge(RegionId(2)) {
                return region;
            }
            execute_command(&mut region, &action);
            let votes = |peer: &&Peer| matches!(peer.role, Role::Voter | Role::IncomingVoter);
            assert_eq!(region.region.peers.iter().filter(votes).count(), 3, "{described}");
            let leader = region.region.peer(region.leader.id).expect("the leader stays");
            assert!(leader.role == Role::Voter && !leader.witness, "{described}");
        }
    }

    #[test]
    fn a_witness_moves_to_the_witness_of_the_neighbour() {
        // The first two of three stores have data, and the first one leads.
        let region =
            |id, start, end, on: [u64; 3]| report(id, start, end).voters(&on).witness(on[2]);
        let permutations = |[a, b, c]: [u64; 3]| [[a, b, c], [a, c, b], [b, c, a], [c, b, a]];
        for ours in threes().into_iter().flat_map(permutations) {
            for theirs in threes().into_iter().flat_map(permutations) {
                let layout = format!("from {ours:?} to {theirs:?}");
                let parts = [region(1, "", "m", ours), region(2, "m", "", theirs)];
                let mut scene = Scene::new(parts);
                let is_taken = ours[..2].contains(&theirs[2]) || theirs[..2].contains(&ours[2]);
                let planned = scene.plan(1, 2);
                if is_taken {
                    let is_refused = matches!(planned, Err(MergeError::OtherKinds { .. }));
                    assert!(is_refused, "{layout}: {planned:?}");
                    continue;
                }
                let after = moved(&mut scene, planned.unwrap(), &layout);
                let mut sorted = theirs;
                sorted.sort_unstable();
                assert_eq!((stores_of(&after), after.leader.store.0), (sorted.to_vec(), theirs[0]));
                let witnesses = after.region.peers.iter().filter(|peer| peer.witness);
                let on: Vec<_> = witnesses.map(|peer| peer.store.0).collect();
                assert_eq!(on, theirs[2..], "{layout}");
            }
        }
    }

    #[test]
    fn a_merge_ends_when_the_neighbour_moves_away_or_needs_repair() {
        let left = || on_three(1, "", "m");
        let right = || on_three(2, "m", "");
        let mut scene = Scene::new([left(), right()]);
        let operator = scene.plan(1, 2).unwrap();
        assert_eq!(obstacle(&scene.view(), &operator), None);
        let cases = [
            (right().leader(2).term(2), "region 2 is led by another store, or has moved"),
            (
                right().with(4, Role::Learner).conf_ver(2),
                "region 2 is to get or to lose a replica first",
            ),
            (on_three(2, "p", "").version(2).conf_ver(2), "region 2 is no neighbour any more"),
        ];
        for (changed, expected) in cases {
            scene.regions.report(changed.build()).unwrap();
            assert_eq!(obstacle(&scene.view(), &operator).as_deref(), Some(expected));
        }
        // The region has stopped, and the stores finish the merge.
        scene.regions.report_merging(left().version(2).build()).unwrap();
        assert_eq!(obstacle(&scene.view(), &operator), None);
    }

    #[test]
    fn small_regions_that_are_hardly_used_are_merged_after_an_hour() {
        let parts = || [on_three(1, "", "m").size(MIB), on_three(2, "m", "").size(2 * MIB)];
        let mut scene = Scene::new(parts());
        let hour = scene.config.merge_cooldown_ms;
        scene.wait(hour - 1);
        assert_eq!(scene.proposed(), None);
        scene.wait(1);
        let merge = "region 1: it is small and hardly used: merge into region 2";
        assert_eq!(scene.proposed().as_deref(), Some(merge));
        scene.config.merge_below = 0;
        assert_eq!(scene.proposed(), None, "it is turned off");
        scene.config.merge_below = MIB;
        assert_eq!(scene.proposed(), None, "a mebibyte is not below a mebibyte");
        scene.config.merge_below = 2 * MIB;
        assert!(scene.proposed().is_some());

        // The region was in use.
        let [mut used, _] = parts().map(ReportBuilder::build);
        used.traffic.keys_read = 1_000;
        scene.regions.report(used).unwrap();
        assert_eq!(scene.proposed(), None);
        scene.wait(hour / IDLE_PERIOD_DIVISOR);
        assert!(scene.proposed().is_some());

        // A merge was abandoned, and another store leads the region since.
        scene.operators.admit(scene.proposal().unwrap()).unwrap();
        scene.operators.cancel(RegionId(1), "for the test", scene.now);
        let (region, why) = (on_three(1, "", "m").build(), "for the test".to_owned());
        let away = vec![Step::MoveLeader(PeerLocation::from(region.region.peers[1]))];
        let moved = Operator::plan(&region, OperatorKind::Leader, why, away, scene.now);
        scene.operators.admit(moved).unwrap();
        scene.operators.cancel(RegionId(1), "for the test", scene.now);
        assert_eq!(scene.proposed(), None);
        scene.wait(hour);
        assert!(scene.proposed().is_some());

        // Its neighbour was split.
        scene.regions.report(on_three(2, "m", "t").version(2).build()).unwrap();
        scene.wait(hour - 1);
        assert_eq!(scene.proposed(), None);
        scene.wait(1);
        assert!(scene.proposed().is_some());
    }

    #[test]
    fn what_is_not_known_to_be_small_or_would_be_large_together_is_not_merged() {
        for (left, right, is_merged) in [
            (0, MIB, false),
            (MIB, 0, false),
            (19 * MIB, 53 * MIB, true),
            (19 * MIB, 54 * MIB, false),
            (20 * MIB, 20 * MIB, false),
        ] {
            let parts = [on_three(1, "", "m").size(left), on_three(2, "m", "").size(right)];
            let mut scene = Scene::new(parts);
            scene.wait(scene.config.merge_cooldown_ms);
            assert_eq!(scene.proposed().is_some(), is_merged, "{left} and {right} bytes");
        }
    }

    #[test]
    fn few_merges_run_at_once_unless_a_user_asks() {
        let key = |at: u64| format!("{at:02}");
        let regions = (1..=20).map(|id| {
            let region = report(id, &key(id), &key(id + 1));
            if id > 2 && id % 2 == 0 {
                region.voters(&[3, 4, 5])
            } else {
                region.voters(&[1, 2, 3])
            }
        });
        let mut scene = Scene::new(regions);
        scene.wait(scene.config.merge_cooldown_ms);
        let mut proposed = Vec::new();
        while let Some(operator) = scene.proposal() {
            proposed.push((operator.region.0, operator.merges_into().unwrap().0));
            scene.operators.admit(operator).unwrap();
        }
        assert_eq!(proposed, [(1, 2), (3, 4), (5, 6), (7, 8)]);
        assert!(scene.plan(9, 10).is_ok());
    }

    #[test]
    fn a_region_goes_to_the_neighbour_that_is_on_its_stores() {
        let regions = [
            report(1, "", "d").voters(&[3, 4, 5]),
            on_three(2, "d", "m"),
            on_three(3, "m", "").size(MIB),
        ];
        let mut scene = Scene::new(regions);
        scene.wait(scene.config.merge_cooldown_ms);
        // Region 1 has only one neighbour.
        let first = scene.proposal().unwrap();
        assert_eq!((first.region, first.merges_into()), (RegionId(1), Some(RegionId(2))));
        let part = scene.regions.scan(&KeyRange::from("d".into()), 1);
        let second = small_neighbours(&scene.view(), &part, &mut || None).unwrap();
        assert_eq!((second.region, second.merges_into()), (RegionId(2), Some(RegionId(3))));
    }
}
