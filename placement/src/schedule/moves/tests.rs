//! Tests of manual replica changes.

use std::cell::Cell;

use super::ReplicaKind::{Learner, Voter, Witness};
use super::*;
use crate::map::{RegionMap, StoreDescriptor, StoreMap, StoreState, StoreStats};
use crate::operator::{Operator, OperatorKind, OperatorLimits, OperatorSet, Status};
use crate::schedule::{ScheduleConfig, replicas};
use crate::testing::{
    ReportBuilder, constraints, execute_command, labelled, peer_id, report, rule, stores,
};
use esker_model::{KeyRange, Role, Time};

const NOW: Time = Time::from_millis(10_000_000);
const REGION: RegionId = RegionId(1);

struct Scene {
    stores: StoreMap,
    regions: RegionMap,
    operators: OperatorSet,
    config: ScheduleConfig,
    /// The last id given to a new replica.
    last_id: Cell<u64>,
}

impl Scene {
    /// Six stores, and one region.
    fn new(region: ReportBuilder) -> Self {
        let mut regions = RegionMap::default();
        regions.report(region.build()).unwrap();
        Self {
            stores: stores(6, NOW),
            regions,
            operators: OperatorSet::new(OperatorLimits::default()),
            config: ScheduleConfig::default(),
            last_id: Cell::new(1_000),
        }
    }

    fn view(&self) -> View<'_> {
        View {
            stores: &self.stores,
            regions: &self.regions,
            operators: &self.operators,
            config: &self.config,
            now: NOW,
        }
    }

    fn with(mut self, store: u64, state: StoreState) -> Self {
        let known = self.stores.get(StoreId(store)).unwrap().descriptor.clone();
        self.stores.put(StoreDescriptor { state, ..known }, NOW);
        self
    }

    fn plan(
        &self,
        changes: &ReplicaChanges,
        begun: Option<ReplicaCounts>,
    ) -> Result<Plan, MoveError> {
        plan(&self.view(), REGION, changes, begun, &mut || {
            self.last_id.set(self.last_id.get() + 1);
            Some(PeerId(self.last_id.get()))
        })
    }

    fn refused(&self, changes: &ReplicaChanges) -> String {
        self.plan(changes, None).expect_err("it makes no sense").to_string()
    }

    /// Plans the changes and executes all their commands. `watch` sees the region after each
    /// command.
    fn change(&mut self, changes: &ReplicaChanges, mut watch: impl FnMut(&RegionReport, &str)) {
        let Plan { steps, wanted } = self.plan(changes, None).unwrap();
        let mut region = (**self.regions.get(REGION).unwrap()).clone();
        let reason = "for the test".to_owned();
        let operator = Operator::plan(&region, OperatorKind::Admin, reason, steps, NOW);
        let described = operator.to_string();
        self.operators.admit(operator).unwrap();
        while let Some(command) = self.operators.on_report(&region, NOW) {
            execute_command(&mut region, &command.action);
            watch(&region, &described);
        }
        let ended = self.operators.last_finished(REGION).expect(&described);
        assert_eq!(ended.status, Status::Success, "{described}");
        self.config.choose(&region.region.range, wanted);
        self.regions = RegionMap::default();
        self.regions.report(region).unwrap();
    }

    fn peers(&self) -> Vec<(u64, ReplicaKind)> {
        let region = &self.regions.get(REGION).unwrap().region;
        let mut peers: Vec<_> =
            region.peers.iter().map(|peer| (peer.store.0, ReplicaKind::from(peer))).collect();
        peers.sort_by_key(|(store, _)| *store);
        peers
    }

    /// The operator that the replica checker proposes for the region.
    fn checked(&self) -> Option<String> {
        let region = self.regions.get(REGION).unwrap();
        let proposed = replicas::check(&self.view(), region, &mut || Some(PeerId(7_777)));
        proposed.map(|operator| operator.to_string())
    }
}

fn changes(added: &[(u64, ReplicaKind)], removed: &[u64]) -> ReplicaChanges {
    let new =
        |(store, kind): &(u64, ReplicaKind)| NewReplica { store: StoreId(*store), kind: *kind };
    ReplicaChanges {
        added: added.iter().map(new).collect(),
        removed: removed.iter().copied().map(StoreId).collect(),
        ..ReplicaChanges::default()
    }
}

fn three() -> ReportBuilder {
    report(1, "", "").voters(&[1, 2, 3])
}

#[test]
fn what_makes_no_sense_is_refused_with_the_reason_and_what_to_do() {
    let one = || report(1, "", "");
    type Case = (ReportBuilder, ReplicaChanges, &'static str);
    let cases: Vec<Case> = vec![
        (
            three(),
            changes(&[(9, Voter)], &[]),
            "there is no store 9: `esker store list` shows those that exist",
        ),
        (
            three(),
            changes(&[], &[9]),
            "there is no store 9: `esker store list` shows those that exist",
        ),
        (three(), changes(&[], &[4]), "store 4 has no replica of it: choose one of 1, 2, 3"),
        (
            three(),
            changes(&[(2, Voter)], &[1]),
            "store 2 has a voter of it already: choose another store, or remove that first",
        ),
        (
            three().witness(4),
            changes(&[(4, Voter)], &[]),
            "store 4 has a witness of it already: choose another store, or remove that first",
        ),
        (three(), changes(&[(4, Voter), (4, Learner)], &[]), "store 4 is named twice"),
        (three(), changes(&[], &[2, 2]), "store 2 is named twice"),
        (
            three(),
            changes(&[(2, Learner)], &[2]),
            "store 2 cannot lose its replica and get one in the same change: remove the one, and add \
             the other when that is done",
        ),
        (
            one(),
            changes(&[], &[1]),
            "no voter with data would be left: move it to another store instead",
        ),
        (
            report(1, "", "").voters(&[1, 2]).witness(3),
            changes(&[], &[1, 2]),
            "no voter with data would be left: move it to another store instead",
        ),
        (
            three().down(3, 30),
            changes(&[], &[2]),
            "only 1 of 2 voters would respond, and it needs a majority: start the stores that are \
             down, or replace their replicas first",
        ),
        (
            three().witness(4).witness(5),
            changes(&[], &[1, 2]),
            "2 of its 3 voters would be witnesses, which hold no data, and at most half may be: add \
             other voters first",
        ),
        (
            three().witness(4),
            changes(&[(5, Witness)], &[]),
            "it would have several witnesses, but may have only one: add a voter with data instead",
        ),
        (
            three(),
            changes(&[(4, Witness), (5, Witness)], &[]),
            "it would have several witnesses, but may have only one: add a voter with data instead",
        ),
        (
            one(),
            changes(&[(2, Witness)], &[]),
            "the voters that respond would not be a majority without the new witness: add voters, or start \
             the stores that are down, first",
        ),
        (
            three().with(4, Role::Learner),
            ReplicaChanges { leader: Some(StoreId(4)), ..ReplicaChanges::default() },
            "store 4 cannot lead it, because it would have no voter with data there",
        ),
        (
            three().with(4, Role::IncomingVoter),
            changes(&[], &[1]),
            "another change of its members is not finished; try again",
        ),
    ];
    for (region, changes, expected) in cases {
        assert_eq!(Scene::new(region).refused(&changes), expected, "{changes:?}");
    }
}

#[test]
fn a_store_that_cannot_take_a_replica_is_named_with_what_is_wrong() {
    let add = changes(&[(4, Voter)], &[]);
    let full = StoreStats { capacity: 1_000, ..StoreStats::default() };
    let corrupt = StoreStats { corruption: "000012.sst".to_owned(), ..StoreStats::default() };
    let mut scene = Scene::new(three());
    for (stats, why) in [(full, "has a full disk"), (corrupt, "is down or corrupt")] {
        scene.stores.heartbeat(StoreId(4), stats, NOW, 0);
        assert_eq!(scene.refused(&add), format!("store 4 {why}: choose another one"));
    }
    let marked = |state| Scene::new(three()).with(4, state).refused(&add);
    assert_eq!(marked(StoreState::Offline), "store 4 is being emptied: choose another one");
    assert_eq!(marked(StoreState::Tombstone), "store 4 has left the cluster: choose another one");
    let mut scene = Scene::new(three());
    scene.stores = stores(6, Time(NOW.0 - Time::from_millis(30_000).0));
    for store in [1, 2, 3] {
        scene.stores.heartbeat(StoreId(store), StoreStats::default(), NOW, 0);
    }
    assert_eq!(scene.refused(&add), "store 4 does not respond: choose another one");
}

#[test]
fn a_replica_that_placement_would_move_again_is_refused_with_a_better_store_or_the_rule() {
    let mut scene = Scene::new(three());
    scene.stores = labelled(&["zone=a", "zone=b", "zone=c", "zone=a", "zone=d", "zone=c"], NOW);
    let near = "store 4 is nearer to its other replicas than store 5, to which placement would move it: choose \
                that one";
    assert_eq!(scene.refused(&changes(&[(4, Voter)], &[])), near);
    // Stores 2 and 3 are equally well isolated, but the region is leaving them.
    let near = near.replace("store 5", "store 6");
    assert_eq!(scene.refused(&changes(&[(4, Voter), (5, Voter)], &[2, 3])), near);
    for fine in [
        changes(&[(4, Voter)], &[1]),
        changes(&[(5, Voter)], &[1]),
        changes(&[(4, Learner)], &[]),
        // There is no fifth zone.
        changes(&[(4, Voter), (5, Voter)], &[]),
    ] {
        assert!(scene.plan(&fine, None).is_ok(), "{fine:?}");
    }
    let on = constraints("zone!=d");
    scene.config.rules.set(rule("here", "", "", &[(Voter, 3, on)])).unwrap();
    let unwanted = "the rule `here` has no place for a replica on store 5: choose another one, or change the rule";
    assert_eq!(scene.refused(&changes(&[(5, Voter)], &[1])), unwanted);
}

#[test]
fn a_region_loses_most_of_its_voters_only_by_force() {
    let few = "only 1 of the 3 voters that the rules want would be left: if that is meant, add --force to `esker \
               region remove-replica`";
    let both = changes(&[], &[1, 2]);
    assert_eq!(Scene::new(three()).refused(&both), few);
    let forced = ReplicaChanges { force: true, ..both };
    let mut scene = Scene::new(three());
    scene.change(&forced, |_, _| {});
    assert_eq!((scene.peers(), scene.checked()), (vec![(3, Voter)], None));
    // The region already has too few voters. Adding or moving one loses nothing.
    for fine in [changes(&[(4, Voter)], &[]), changes(&[(4, Voter)], &[3])] {
        assert!(scene.plan(&fine, None).is_ok(), "{fine:?}");
    }
    // Two of three voters are still a majority.
    assert!(Scene::new(three()).plan(&changes(&[], &[1]), None).is_ok());
}

#[test]
fn a_user_who_moves_a_replica_away_from_its_best_place_is_told_to_leave_it_there() {
    let mut scene = Scene::new(three());
    scene.stores = labelled(&["zone=a", "zone=b", "zone=c", "zone=a", "zone=a", "zone=c"], NOW);
    let back = "store 4 is nearer to its other replicas than store 2, where it has one now, and placement would \
                move it back: leave it there";
    assert_eq!(scene.refused(&changes(&[(4, Voter)], &[2])), back);
    assert!(scene.plan(&changes(&[(4, Voter)], &[1]), None).is_ok());
}

#[test]
fn a_region_that_placement_is_at_work_on_is_left_alone_until_that_is_done() {
    let mut scene = Scene::new(report(1, "", "").voters(&[1, 2]));
    let view = scene.view();
    let region = scene.regions.get(REGION).unwrap();
    let repair = replicas::check(&view, region, &mut || Some(PeerId(900))).unwrap();
    scene.operators.admit(repair).unwrap();
    let refused = scene.plan(&changes(&[(5, Voter)], &[]), None).unwrap_err();
    let said = "placement is at work on region 1: 2 voters where 3 are wanted; wait until that is \
                done, or end it with `esker operator cancel 1`";
    assert_eq!((refused.to_string().as_str(), refused.is_passing()), (said, true));
}

#[test]
fn whichever_replicas_move_together_three_vote_at_every_moment_and_the_leader_is_one_of_them() {
    for bits in 1..8 {
        let is_in = |store: &u64| (bits >> (store - 1)) & 1 == 1;
        let from: Vec<u64> = (1..=3).filter(is_in).collect();
        for leader in 1..=3 {
            let mut scene = Scene::new(three().leader(leader));
            let to = &[(4, Voter), (5, Voter), (6, Voter)][..from.len()];
            scene.change(&changes(to, &from), |region, described| {
                let votes = |peer: &&Peer| matches!(peer.role, Role::Voter | Role::IncomingVoter);
                let voters = region.region.peers.iter().filter(votes).count();
                assert!(voters >= 3, "{voters} voters: {described}");
                let leader = region.region.peer(region.leader.id).expect("it is a member");
                assert_eq!(leader.role, Role::Voter, "{described}");
            });
            let stay = [1, 2, 3].into_iter().filter(|store| !from.contains(store));
            let mut expected: Vec<_> = stay.map(|store| (store, Voter)).collect();
            expected.extend(to);
            assert_eq!(scene.peers(), expected, "{from:?}, led by {leader}");
            assert_eq!(scene.config.chosen.iter().count(), 0, "it has as many as before");
            assert_eq!(scene.checked(), None);
        }
    }
}

#[test]
fn several_votes_change_hands_in_one_joint_change() {
    let scene = Scene::new(three());
    let plan = scene.plan(&changes(&[(4, Voter), (5, Voter)], &[1, 2]), None).unwrap();
    let described: Vec<_> = plan.steps.iter().map(Step::to_string).collect();
    let expected = [
        "add learner 1001 on store 4",
        "add learner 1002 on store 5",
        "fill replica 1001 on store 4",
        "fill replica 1002 on store 5",
        "promote replica 1001 on store 4 and replica 1002 on store 5 and demote replica 101 on store 1 and replica 102 on store 2",
        "leave the joint configuration",
        "remove replica 101 on store 1",
        "remove replica 102 on store 2",
    ];
    assert_eq!(described, expected);
}

#[test]
fn what_a_user_asked_for_is_not_undone_and_can_be_taken_back() {
    let steps: [(ReplicaChanges, &[(u64, ReplicaKind)]); 6] = [
        (changes(&[(4, Voter)], &[]), &[(1, Voter), (2, Voter), (3, Voter), (4, Voter)]),
        (changes(&[], &[1, 2]), &[(3, Voter), (4, Voter)]),
        (changes(&[(5, Witness)], &[]), &[(3, Voter), (4, Voter), (5, Witness)]),
        (changes(&[(6, Witness)], &[5]), &[(3, Voter), (4, Voter), (6, Witness)]),
        (
            changes(&[(1, Learner), (2, Voter)], &[6]),
            &[(1, Learner), (2, Voter), (3, Voter), (4, Voter)],
        ),
        (changes(&[(1, Voter)], &[2]), &[(1, Voter), (3, Voter), (4, Voter)]),
    ];
    let mut scene = Scene::new(three());
    for (changes, expected) in steps {
        scene.change(&changes, |_, _| {});
        assert_eq!(scene.peers(), expected, "{changes:?}");
        assert_eq!(scene.checked(), None, "{changes:?}");
    }
    assert_eq!(scene.config.chosen.iter().count(), 0, "it is as all others are");
}

/// The kind of a moved replica is read when the move is planned, because a learner that the user
/// saw may have been promoted since.
#[test]
fn a_replica_that_moves_is_what_it_is_when_it_moves() {
    let moved = vec![(StoreId(3), StoreId(4))];
    let changes = ReplicaChanges { moved, ..ReplicaChanges::default() };
    let two = || report(1, "", "").voters(&[1, 2]);
    for (region, kind) in [(three(), Voter), (two().with(3, Role::Learner), Learner)] {
        let mut scene = Scene::new(region);
        scene.change(&changes, |_, _| {});
        assert_eq!(scene.peers(), [(1, Voter), (2, Voter), (4, kind)]);
        assert_eq!(scene.checked().is_some(), kind == Learner, "it becomes a voter there");
    }
}

#[test]
fn a_witness_leaves_a_store_that_does_not_respond() {
    let mut scene = Scene::new(report(1, "", "").voters(&[1, 2]).witness(3).down(3, 30));
    scene.change(&changes(&[(4, Witness)], &[3]), |region, described| {
        let votes = |peer: &&Peer| matches!(peer.role, Role::Voter | Role::IncomingVoter);
        assert_eq!(region.region.peers.iter().filter(votes).count(), 3, "{described}");
    });
    assert_eq!(scene.peers(), [(1, Voter), (2, Voter), (4, Witness)]);
}

#[test]
fn a_lost_replica_is_replaced_as_often_as_a_user_wants_it() {
    let mut scene = Scene::new(three());
    scene.change(&changes(&[(4, Voter), (5, Learner)], &[]), |_, _| {});
    let scene = scene.with(2, StoreState::Tombstone);
    let promoted = "region 1: store 2 is gone: promote replica 1002 on store 5 and demote replica 102 on store 2, \
                    leave the joint configuration, remove replica 102 on store 2";
    assert_eq!(scene.checked().as_deref(), Some(promoted));
    let mut scene = Scene::new(report(1, "", "").voters(&[1, 3, 4, 5]));
    scene
        .config
        .choose(&KeyRange::all(), [Voter, Voter, Voter, Voter, Learner].into_iter().collect());
    let added = "region 1: 0 learners where 1 is wanted: add learner 7777 on store 2";
    assert_eq!(scene.checked().as_deref(), Some(added));
}

#[test]
fn a_learner_that_a_user_wants_outlives_a_restart_of_its_store() {
    let mut scene = Scene::new(three().with(4, Role::Learner).down(4, 30));
    scene.config.choose(&KeyRange::all(), [Voter, Voter, Voter, Learner].into_iter().collect());
    scene.stores = stores(6, Time(NOW.0 - Time::from_millis(30_000).0));
    for store in [1, 2, 3, 5, 6] {
        scene.stores.heartbeat(StoreId(store), StoreStats::default(), NOW, 0);
    }
    assert_eq!(scene.checked(), None);
}

#[test]
fn a_region_is_to_have_as_many_replicas_as_a_user_meant() {
    let counts = |voters, learners| ReplicaCounts { voters, learners, witnesses: 0 };
    let two = || report(1, "", "").voters(&[1, 2]);
    type Case = (ReportBuilder, ReplicaChanges, ReplicaCounts);
    let cases: Vec<Case> = vec![
        (three(), changes(&[(4, Voter)], &[]), counts(4, 0)),
        (three(), changes(&[(4, Voter)], &[1]), counts(3, 0)),
        (three(), changes(&[], &[1]), counts(2, 0)),
        (three(), changes(&[(4, Learner)], &[]), counts(3, 1)),
        // The region lacked a voter, which would have been added anyway.
        (two(), changes(&[(4, Voter)], &[]), counts(3, 0)),
        // The region had a surplus voter, which would have been removed anyway.
        (report(1, "", "").voters(&[1, 2, 3, 4]), changes(&[], &[4]), counts(3, 0)),
        (two().with(3, Role::Learner), changes(&[(3, Voter)], &[]), counts(3, 0)),
        (three().with(4, Role::Learner), changes(&[], &[4]), counts(3, 0)),
    ];
    for (region, changes, expected) in cases {
        assert_eq!(
            Scene::new(region).plan(&changes, None).unwrap().wanted,
            expected,
            "{changes:?}"
        );
    }
    // Five voters are wanted, one is missing, and another is removed. The missing one is still
    // added.
    let mut scene = Scene::new(report(1, "", "").voters(&[1, 2, 3, 4]));
    scene.config.choose(&KeyRange::all(), counts(5, 0));
    assert_eq!(scene.plan(&changes(&[], &[4]), None).unwrap().wanted, counts(4, 0));
    // A replica that had to leave its store anyway is replaced.
    let scene = Scene::new(three()).with(3, StoreState::Offline);
    for added in [&[][..], &[(4, Voter)]] {
        assert_eq!(scene.plan(&changes(added, &[3]), None).unwrap().wanted, counts(3, 0));
    }
}

#[test]
fn what_another_leader_of_placement_has_begun_goes_on_from_where_it_is() {
    let wanted = ReplicaCounts { voters: 3, ..ReplicaCounts::default() };
    let asked = changes(&[(4, Voter)], &[1]);
    let left = |region: ReportBuilder| {
        let plan = Scene::new(region).plan(&asked, Some(wanted)).unwrap();
        assert_eq!(plan.wanted, wanted);
        plan.steps.iter().map(Step::to_string).collect::<Vec<_>>().join(", ")
    };
    let exchange = "fill replica 104 on store 4, promote replica 104 on store 4 and demote replica 101 on store 1, leave the \
                    joint configuration, remove replica 101 on store 1";
    assert_eq!(left(three().with(4, Role::Learner)), exchange);
    let demoted = report(1, "", "").voters(&[2, 3, 4]).with(1, Role::Learner);
    assert_eq!(left(demoted), "remove replica 101 on store 1");
    assert_eq!(left(report(1, "", "").voters(&[2, 3, 4])), "");

    // The change is not done until the learner has caught up.
    let unfilled = Scene::new(three().with(4, Role::Learner).pending(4));
    let plan = unfilled.plan(&changes(&[(4, Learner)], &[]), Some(wanted)).unwrap();
    assert_eq!(
        plan.steps,
        [Step::CatchUp(PeerLocation { peer: peer_id(1, 4), store: StoreId(4) })]
    );
}

#[test]
fn a_new_leader_asks_to_try_again_until_it_has_heard_from_the_stores() {
    let mut scene = Scene::new(three());
    for store in [1, 2] {
        let known = scene.stores.get(StoreId(store)).unwrap().descriptor.clone();
        scene.stores.resume(known, 0, 0, NOW);
    }
    let add = changes(&[(4, Voter)], &[]);
    let refused = scene.plan(&add, None).unwrap_err();
    assert!(refused.is_passing() && refused.to_string().contains("not heard"), "{refused}");
    scene.stores.heartbeat(StoreId(1), StoreStats::default(), NOW, 1).unwrap();
    assert!(scene.plan(&add, None).is_ok());
}
