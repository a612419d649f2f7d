//! Tests of the merge checker.

use super::*;
use crate::testing::{ReportBuilder, Scene, execute_command, peers_after, report, rule, stores};
use esker_model::limits::KEYS_TOP;
use esker_model::{Action, KeyRange, ReplicaCounts, ReplicaKind, Role, Time};

const BEGIN: Time = Time::from_millis(10_000_000);
const MIB: u64 = 1 << 20;

impl Scene {
    /// Five stores, and regions that were reported at the start of the placement leader's term.
    fn of_five(regions: impl IntoIterator<Item = ReportBuilder>) -> Self {
        let mut scene = Self::new(stores(5, BEGIN), [], BEGIN);
        scene.regions.advance(BEGIN);
        for region in regions {
            scene.regions.report(region.build()).unwrap();
        }
        scene
    }

    /// Advances the time, keeping the stores alive.
    fn advance(&mut self, millis: u64) {
        self.now = self.now.plus_millis(millis);
        self.stores = stores(5, self.now);
        self.regions.advance(self.now);
    }

    /// The plan of a merge, or why there is none.
    fn plan(&self, region: u64, into: u64) -> Result<Operator, MergeError> {
        plan(&self.view(), RegionId(region), RegionId(into), "asked for", &mut peers_after(1_000))
    }

    fn proposal(&self) -> Option<Operator> {
        let part = self.regions.scan(&KeyRange::all(), usize::MAX);
        small_neighbours(&self.view(), &part, &mut peers_after(1_000))
    }

    fn merge(&self) -> Option<String> {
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
            "region 2 must gain or lose a replica first",
        ),
        (
            vec![left().with(4, Role::Learner), right()],
            "region 1 must gain or lose a replica first",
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
        let refused = Scene::of_five(regions).plan(1, 2).unwrap_err();
        assert_eq!(refused.to_string(), expected);
    }
    let whole = Scene::of_five([left(), right()]);
    assert_eq!(whole.plan(1, 1).unwrap_err(), MergeError::NotNeighbours);
}

#[test]
fn a_region_with_a_learner_that_a_user_wants_is_not_merged() {
    let with_learner = on_three(1, "", "m").with(4, Role::Learner);
    let mut scene = Scene::of_five([with_learner, on_three(2, "m", "")]);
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
        let mut scene = Scene::of_five([]);
        let (mut left, mut right) = (on_three(1, "", "m").build(), on_three(2, "m", "").build());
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
    let mut scene = Scene::of_five([on_three(1, "", "m"), on_three(2, "m", "")]);
    assert!(scene.plan(1, 2).is_ok());
    let voters = [(ReplicaKind::Voter, 3, vec![])];
    scene.config.rules.set(rule("low", "", "m", &voters)).unwrap();
    assert_eq!(scene.plan(1, 2).unwrap_err(), MergeError::OtherRule);
}

#[test]
fn regions_that_want_different_numbers_of_replicas_stay_apart() {
    let mut scene = Scene::of_five([on_three(1, "", "m"), on_three(2, "m", "")]);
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
    let mut scene = Scene::of_five(regions);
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
    let all =
        (1..=5).flat_map(|a| (a + 1..=5).flat_map(move |b| (b + 1..=5).map(move |c| [a, b, c])));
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
        let mut scene = Scene::of_five([left, right]);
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

/// Runs a merge up to its last step, and returns the source region's state at that point.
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
    let region = |id, start, end, on: [u64; 3]| report(id, start, end).voters(&on).witness(on[2]);
    let permutations = |[a, b, c]: [u64; 3]| [[a, b, c], [a, c, b], [b, c, a], [c, b, a]];
    for ours in threes().into_iter().flat_map(permutations) {
        for theirs in threes().into_iter().flat_map(permutations) {
            let layout = format!("from {ours:?} to {theirs:?}");
            let parts = [region(1, "", "m", ours), region(2, "m", "", theirs)];
            let mut scene = Scene::of_five(parts);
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
    let mut scene = Scene::of_five([left(), right()]);
    let operator = scene.plan(1, 2).unwrap();
    assert_eq!(obstacle(&scene.view(), &operator), None);
    let cases = [
        (right().leader(2).term(2), "region 2 is led by another store, or has moved"),
        (right().with(4, Role::Learner).conf_ver(2), "region 2 must gain or lose a replica first"),
        (on_three(2, "p", "").version(2).conf_ver(2), "region 2 is no longer a neighbour"),
    ];
    for (changed, expected) in cases {
        scene.regions.report(changed.build()).unwrap();
        assert_eq!(obstacle(&scene.view(), &operator).as_deref(), Some(expected));
    }
    // The source has stopped serving requests, so the stores finish the merge.
    scene.regions.report_merging(left().version(2).build()).unwrap();
    assert_eq!(obstacle(&scene.view(), &operator), None);
}

#[test]
fn small_regions_that_are_hardly_used_are_merged_after_an_hour() {
    let parts = || [on_three(1, "", "m").size(MIB), on_three(2, "m", "").size(2 * MIB)];
    let mut scene = Scene::of_five(parts());
    let hour = scene.config.merge_cooldown_ms;
    scene.advance(hour - 1);
    assert_eq!(scene.merge(), None);
    scene.advance(1);
    let merge = "region 1: it is small and hardly used: merge into region 2";
    assert_eq!(scene.merge().as_deref(), Some(merge));
    scene.config.merge_below = 0;
    assert_eq!(scene.merge(), None, "it is turned off");
    scene.config.merge_below = MIB;
    assert_eq!(scene.merge(), None, "a mebibyte is not below a mebibyte");
    scene.config.merge_below = 2 * MIB;
    assert!(scene.merge().is_some());

    // The region was in use.
    let [mut used, _] = parts().map(ReportBuilder::build);
    used.traffic.keys_read = 1_000;
    scene.regions.report(used).unwrap();
    assert_eq!(scene.merge(), None);
    scene.advance(hour / IDLE_PERIOD_DIVISOR);
    assert!(scene.merge().is_some());

    // A merge is abandoned, and afterwards the region's leader moves.
    scene.operators.admit(scene.proposal().unwrap()).unwrap();
    scene.operators.cancel(RegionId(1), "for the test", scene.now);
    let (region, why) = (on_three(1, "", "m").build(), "for the test".to_owned());
    let away = vec![Step::MoveLeader(PeerLocation::from(region.region.peers[1]))];
    let moved = Operator::plan(&region, OperatorKind::Leader, why, away, scene.now);
    scene.operators.admit(moved).unwrap();
    scene.operators.cancel(RegionId(1), "for the test", scene.now);
    assert_eq!(scene.merge(), None);
    scene.advance(hour);
    assert!(scene.merge().is_some());

    // Its neighbour was split.
    scene.regions.report(on_three(2, "m", "t").version(2).build()).unwrap();
    scene.advance(hour - 1);
    assert_eq!(scene.merge(), None);
    scene.advance(1);
    assert!(scene.merge().is_some());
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
        let mut scene = Scene::of_five(parts);
        scene.advance(scene.config.merge_cooldown_ms);
        assert_eq!(scene.merge().is_some(), is_merged, "{left} and {right} bytes");
    }
}

#[test]
fn few_merges_run_at_once_unless_a_user_asks() {
    let key = |at: u64| format!("{at:02}");
    let regions = (1..=20).map(|id| {
        let region = report(id, &key(id), &key(id + 1));
        if id > 2 && id % 2 == 0 { region.voters(&[3, 4, 5]) } else { region.voters(&[1, 2, 3]) }
    });
    let mut scene = Scene::of_five(regions);
    scene.advance(scene.config.merge_cooldown_ms);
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
    let mut scene = Scene::of_five(regions);
    scene.advance(scene.config.merge_cooldown_ms);
    // Region 1 has only one neighbour.
    let first = scene.proposal().unwrap();
    assert_eq!((first.region, first.merges_into()), (RegionId(1), Some(RegionId(2))));
    let part = scene.regions.scan(&KeyRange::from("d".into()), 1);
    let second = small_neighbours(&scene.view(), &part, &mut || None).unwrap();
    assert_eq!((second.region, second.merges_into()), (RegionId(2), Some(RegionId(3))));
}
