//! Tests of the replica checker.

use super::ReplicaKind::{Learner, Voter, Witness};
use super::*;
use crate::map::{RegionMap, StoreDescriptor, StoreMap, StoreState, StoreStats};
use crate::operator::{OperatorLimits, OperatorSet};
use crate::rules::Rule;
use crate::schedule::ScheduleConfig;
use crate::testing::{ReportBuilder, constraints, execute_command, labelled, report, rule, stores};
use esker_model::labels::Constraint;
use esker_model::{DownPeer, Time};
use proptest::prelude::*;

const NOW: Time = Time::from_millis(10_000_000);
const NEW_PEER: PeerId = PeerId(7_777);

/// Five stores, each up and alive unless `marks` gives it another state.
fn five_stores(marks: &[(u64, StoreState)]) -> StoreMap {
    let mut map = stores(5, NOW);
    for (id, state) in marks {
        let known = map.get(StoreId(*id)).unwrap().descriptor.clone();
        map.put(StoreDescriptor { state: *state, ..known }, NOW);
    }
    map
}

fn checked(stores: &StoreMap, report: ReportBuilder) -> String {
    checked_by(&ScheduleConfig::default(), stores, report)
}

fn checked_by(config: &ScheduleConfig, stores: &StoreMap, report: ReportBuilder) -> String {
    let report = report.build();
    let mut regions = RegionMap::default();
    regions.report(report.clone()).unwrap();
    let operators = OperatorSet::new(OperatorLimits::default());
    let view = View { stores, regions: &regions, operators: &operators, config, now: NOW };
    check(&view, &report, &mut || Some(NEW_PEER))
        .map_or_else(|| "nothing".to_owned(), |operator| operator.to_string())
}

#[test]
fn a_learner_whose_store_went_away_before_it_was_filled_is_not_waited_for() {
    let mut stores = stores(5, Time(NOW.0 - Time::from_millis(60_000).0));
    for id in [1, 2, 4, 5] {
        stores.heartbeat(StoreId(id), StoreStats::default(), NOW, 1);
    }
    let region = || report(1, "", "").voters(&[1, 2]).with(3, Role::Learner);
    let unfilled = || region().pending(3).down(3, 30);
    let removed =
        "region 1: a learner is on a store that does not respond: remove replica 103 on store 3";
    assert_eq!(checked(&stores, unfilled()), removed);
    let promoted = "region 1: 2 voters where 3 are wanted: promote replica 103 on store 3";
    assert_eq!(checked(&stores, region()), promoted, "it has all");
    let filled = region().pending(3);
    assert_eq!(checked(&stores, filled), promoted, "its leader hears of it");
    stores.heartbeat(StoreId(3), StoreStats::default(), NOW, 1);
    assert_eq!(checked(&stores, unfilled()), promoted, "its store responds");
}

#[test]
fn a_learner_that_is_behind_on_a_full_disk_is_not_waited_for() {
    let mut stores = five_stores(&[]);
    let full = || StoreStats { capacity: 1 << 30, available: 0, ..StoreStats::default() };
    stores.heartbeat(StoreId(3), full(), NOW, 1);
    let region = || report(1, "", "").voters(&[1, 2]).with(3, Role::Learner);
    let removed =
        "region 1: a learner is on a store whose disk is full: remove replica 103 on store 3";
    assert_eq!(checked(&stores, region().pending(3)), removed);
    let promoted = "region 1: 2 voters where 3 are wanted: promote replica 103 on store 3";
    assert_eq!(checked(&stores, region()), promoted, "it has all");
    for id in [4, 5] {
        stores.heartbeat(StoreId(id), full(), NOW, 1);
    }
    assert_eq!(checked(&stores, region().pending(3)), promoted, "no other store has space");
}

/// Each case is a defect of a region, and the checker's remedy for it.
#[test]
fn every_defect_of_a_region_has_its_remedy() {
    use StoreState::{Offline, Tombstone};
    let region = || report(1, "", "");
    type Case = (&'static [(u64, StoreState)], ReportBuilder, &'static str);
    let cases: Vec<Case> = vec![
        (&[], region().voters(&[1, 2, 3]), "nothing"),
        (
            &[],
            region(),
            "region 1: 1 voter where 3 are wanted: \
             add learner 7777 on store 2, promote replica 7777 on store 2",
        ),
        (
            &[],
            region().with(2, Role::Learner),
            "region 1: 1 voter where 3 are wanted: promote replica 102 on store 2",
        ),
        (
            &[],
            region().voters(&[1, 2, 3]).with(4, Role::Learner),
            "region 1: it has an unneeded learner: remove replica 104 on store 4",
        ),
        (
            &[(4, Tombstone)],
            region().voters(&[1, 2]).with(4, Role::Learner),
            "region 1: a learner is on a store that is down or gone: remove replica 104 on store 4",
        ),
        (
            &[(2, Tombstone)],
            region().voters(&[1, 2, 3]),
            "region 1: store 2 is gone: add learner 7777 on store 4, \
             promote replica 7777 on store 4 and demote replica 102 on store 2, \
             leave the joint configuration, remove replica 102 on store 2",
        ),
        (
            &[(2, Tombstone)],
            region().voters(&[1, 2, 3]).with(4, Role::Learner),
            "region 1: store 2 is gone: promote replica 104 on store 4 and demote replica 102 on store 2, \
             leave the joint configuration, remove replica 102 on store 2",
        ),
        (
            &[(1, Offline)],
            region().voters(&[1, 2, 3]),
            "region 1: store 1 is being emptied: add learner 7777 on store 4, \
             move the leader from store 1 to store 2, \
             promote replica 7777 on store 4 and demote replica 101 on store 1, \
             leave the joint configuration, remove replica 101 on store 1",
        ),
        // There is no other store, and a draining replica is better than none.
        (&[(2, Offline), (4, Offline), (5, Offline)], region().voters(&[1, 2, 3]), "nothing"),
        (
            &[],
            region().voters(&[1, 2, 3]).down(3, 3_600),
            "region 1: replica 103 on store 3 is down: add learner 7777 on store 4, \
             promote replica 7777 on store 4 and demote replica 103 on store 3, \
             leave the joint configuration, remove replica 103 on store 3",
        ),
        // A replica that is silent for a minute is not down yet.
        (&[], region().voters(&[1, 2, 3]).down(3, 60), "nothing"),
        (
            &[],
            region().voters(&[1, 2, 3, 4]),
            "region 1: 4 voters where 3 are wanted: remove replica 104 on store 4",
        ),
        (
            &[(2, Tombstone)],
            region().voters(&[1, 2, 3, 4]),
            "region 1: 4 voters where 3 are wanted: remove replica 102 on store 2",
        ),
        // One of four is silent. No other may be removed before it is back or down.
        (&[], region().voters(&[1, 2, 3, 4]).down(2, 60), "nothing"),
        // One of four has not caught up yet.
        (&[], region().voters(&[1, 2, 3, 4]).pending(2), "nothing"),
        (
            &[],
            region().voters(&[1, 2]).with(3, Role::DemotingVoter).with(4, Role::IncomingVoter),
            "region 1: its configuration is still joint: leave the joint configuration",
        ),
        // A witness counts as a voter, and is replaced by another witness.
        (&[], region().voters(&[1, 2, 3]).witness(3), "nothing"),
        (
            &[(3, Tombstone)],
            region().voters(&[1, 2, 3]).witness(3),
            "region 1: store 3 is gone: add witness 7777 on store 4 and remove replica 103 on store 3, \
             leave the joint configuration",
        ),
        (
            &[(2, Tombstone)],
            region().voters(&[1, 2, 3]).witness(3),
            "region 1: store 2 is gone: add learner 7777 on store 4, \
             promote replica 7777 on store 4 and demote replica 102 on store 2, \
             leave the joint configuration, remove replica 102 on store 2",
        ),
        // A witness never gets the leadership, and a learner does not replace it.
        (
            &[(1, Offline)],
            region().voters(&[1, 3, 2]).witness(2),
            "region 1: store 1 is being emptied: add learner 7777 on store 4, \
             move the leader from store 1 to store 3, \
             promote replica 7777 on store 4 and demote replica 101 on store 1, \
             leave the joint configuration, remove replica 101 on store 1",
        ),
        (
            &[(3, Tombstone)],
            region().voters(&[1, 2, 3]).witness(3).with(4, Role::Learner),
            "region 1: it has an unneeded learner: remove replica 104 on store 4",
        ),
        // The region would have no quorum until the new witness responded.
        (&[(3, Offline)], region().voters(&[1, 2, 3]).witness(3).down(2, 60), "nothing"),
        // No user asked for the witness, or the request was withdrawn.
        (
            &[],
            region().voters(&[1, 3, 4]).witness(2),
            "region 1: 4 voters where 3 are wanted: remove replica 102 on store 2",
        ),
        // Of three voters two must have data.
        (
            &[],
            region().voters(&[1, 2, 3, 4]).witness(1).witness(2).leader(3),
            "region 1: 4 voters where 3 are wanted: remove replica 102 on store 2",
        ),
        (
            &[(4, Tombstone)],
            region().voters(&[1, 2, 3, 4]).witness(1).witness(2).leader(3),
            "region 1: store 4 is gone: add learner 7777 on store 5, \
             promote replica 7777 on store 5 and demote replica 104 on store 4, \
             leave the joint configuration, remove replica 104 on store 4",
        ),
    ];
    for (marks, report, expected) in cases {
        let found = checked(&five_stores(marks), report);
        assert_eq!(found, expected, "with stores {marks:?}");
    }
}

#[test]
fn a_store_without_free_disk_takes_no_replica_and_one_without_time_only_if_no_other_can() {
    let mut map = stores(4, NOW);
    let stats = |capacity, available, is_busy| crate::map::StoreStats {
        capacity,
        available,
        is_busy,
        ..crate::map::StoreStats::default()
    };
    map.heartbeat(StoreId(2), stats(1_000, 10, false), NOW, 0);
    map.heartbeat(StoreId(3), stats(1_000, 900, true), NOW, 0);
    map.heartbeat(StoreId(4), stats(1_000, 10, false), NOW, 0);
    assert!(checked(&map, report(1, "", "")).contains("add learner 7777 on store 3"));
    map.heartbeat(StoreId(4), stats(1_000, 900, false), NOW, 0);
    assert!(checked(&map, report(1, "", "")).contains("add learner 7777 on store 4"));
    map.heartbeat(StoreId(3), stats(1_000, 10, true), NOW, 0);
    map.heartbeat(StoreId(4), stats(1_000, 10, false), NOW, 0);
    assert_eq!(checked(&map, report(1, "", "")), "nothing");
}

#[test]
fn repair_reaches_three_voters_and_never_has_fewer_live_ones_on_the_way() {
    // Store 3 is permanently gone. The region's leader carries out its commands.
    let stores = five_stores(&[(3, StoreState::Tombstone)]);
    let mut region = report(1, "", "").voters(&[1, 2, 3]).build();
    let mut operators = OperatorSet::new(OperatorLimits::default());
    let config = ScheduleConfig::default();
    let mut next_peer = 1_000;
    let mut live_voters = 2;
    for round in 0..20 {
        let now = NOW.plus_millis(round);
        let mut regions = RegionMap::default();
        regions.report(region.clone()).unwrap();
        let view = View {
            stores: &stores,
            regions: &regions,
            operators: &operators,
            config: &config,
            now,
        };
        if operators.get(region.region.id).is_none() {
            let proposed = check(&view, &region, &mut || {
                next_peer += 1;
                Some(PeerId(next_peer))
            });
            match proposed {
                Some(operator) => operators.admit(operator).unwrap(),
                None => break,
            }
        }
        if let Some(command) = operators.on_report(&region, now) {
            execute_command(&mut region, &command.action);
        }
        let live = region
            .region
            .peers
            .iter()
            .filter(|peer| matches!(peer.role, Role::Voter | Role::IncomingVoter))
            .filter(|peer| peer.store != StoreId(3))
            .count();
        assert!(live >= live_voters, "round {round}: {live} live voters");
        live_voters = live;
    }
    let mut left: Vec<_> = region.region.peers.iter().map(|peer| peer.store.0).collect();
    left.sort_unstable();
    assert_eq!(left, [1, 2, 4]);
    assert!(region.region.peers.iter().all(|peer| peer.role == Role::Voter));
}

/// A configuration with one rule for all keys.
fn ruled(rule: Rule) -> ScheduleConfig {
    let mut config = ScheduleConfig::default();
    config.rules.set(rule).unwrap();
    config
}

#[test]
fn a_new_replica_comes_as_far_from_the_others_as_it_can() {
    let at = ["zone=a,host=x", "zone=a,host=x", "zone=a,host=y", "zone=b", "zone=b"];
    let stores = labelled(&at, NOW);
    for (voters, expected) in [
        (&[1][..], "add learner 7777 on store 4"),
        (&[1, 4], "add learner 7777 on store 3"),
        (&[4, 5], "add learner 7777 on store 1"),
    ] {
        let described = checked(&stores, report(1, "", "").voters(voters));
        assert!(described.contains(expected), "{voters:?}: {described}");
    }
    // Of four voters, the least isolated one is removed, although its store is no fuller than the
    // others.
    let described = checked(&stores, report(1, "", "").voters(&[1, 2, 3, 4]));
    assert!(described.ends_with("remove replica 102 on store 2"), "{described}");
}

#[test]
fn a_rule_says_where_which_replicas_are() {
    let stores = labelled(&["zone=a", "zone=a", "zone=b", "zone=b", "zone=c"], NOW);
    let region = || report(1, "", "");
    let apart = [(Voter, 2, constraints("zone=a")), (Voter, 1, constraints("zone=b"))];
    let with_learner = [(Voter, 2, constraints("zone=a")), (Learner, 1, constraints("zone=c"))];
    let with_witness = [(Voter, 2, vec![]), (Witness, 1, constraints("zone=c"))];
    type Case<'a> = (&'a [(ReplicaKind, usize, Vec<Constraint>)], ReportBuilder, &'static str);
    let cases: Vec<Case<'_>> = vec![
        (
            &apart,
            region().voters(&[1, 3]),
            "add learner 7777 on store 2, promote replica 7777 on store 2",
        ),
        (
            &apart,
            region().voters(&[1, 2]),
            "add learner 7777 on store 3, promote replica 7777 on store 3",
        ),
        // One zone has too many voters and the other too few. A voter in the first zone is removed.
        (&apart, region().voters(&[1, 2, 3, 4]), "remove replica 104 on store 4"),
        // The rule allows no voter on the learner's store.
        (
            &apart,
            region().voters(&[1, 2]).with(5, Role::Learner),
            "add learner 7777 on store 3, promote replica 7777 on store 3",
        ),
        (
            &with_learner,
            region().voters(&[1, 2]),
            "0 learners where 1 is wanted: add learner 7777 on store 5",
        ),
        (&with_learner, region().voters(&[1, 2]).with(5, Role::Learner), "nothing"),
        (&with_witness, region().voters(&[1, 2]), "add witness 7777 on store 5"),
        (
            &with_witness,
            region().voters(&[1, 2, 3]),
            "0 witnesses where 1 is wanted: add witness 7777 on store 5",
        ),
        (&with_witness, region().voters(&[1, 2, 3]).witness(5), "remove replica 102 on store 2"),
    ];
    for (parts, region, expected) in cases {
        let described = checked_by(&ruled(rule("here", "", "", parts)), &stores, region);
        assert!(described.ends_with(expected), "{parts:?}: {described}");
    }
}

#[test]
fn a_region_loses_no_replica_to_a_rule_that_is_for_a_part_of_its_keys() {
    let stores = five_stores(&[]);
    let rule_for = |start: &str, end: &str, voters, learners| {
        let parts = [(Voter, voters, vec![]), (Learner, learners, vec![])];
        ruled(rule("some", start, end, &parts))
    };
    let few = rule_for("", "m", 1, 0);
    let region = |end: &str| report(1, "", end).voters(&[1, 2, 3]);
    assert_eq!(checked_by(&few, &stores, region("")), "nothing", "it is to be split");
    let removed = "region 1: 3 voters where 1 is wanted: remove replica 103 on store 3";
    assert_eq!(checked_by(&few, &stores, region("m")), removed);
    let many = rule_for("m", "", 4, 1);
    let region = || report(1, "", "").voters(&[1, 2, 3, 4]).with(5, Role::Learner);
    assert_eq!(checked_by(&many, &stores, region()), "nothing", "the last keys need all of them");
    assert!(checked(&stores, region()).contains("4 voters where 3 are wanted"));
}

#[test]
fn the_only_replica_of_a_region_leaves_its_store_when_the_new_one_leads() {
    let config = ScheduleConfig { max_replicas: 1, ..ScheduleConfig::default() };
    let stores = five_stores(&[(1, StoreState::Offline)]);
    let region = converged(&config, &stores, report(1, "", "").build()).unwrap();
    assert_eq!(region.region.peers.len(), 1);
    assert_eq!(region.leader.store, StoreId(2));
}

#[test]
fn a_store_that_takes_the_place_of_another_gets_what_that_has() {
    let mut stores = five_stores(&[(2, StoreState::Offline)]);
    let region = || report(1, "", "").voters(&[1, 2, 3]);
    assert!(checked(&stores, region()).contains("add learner 7777 on store 4"));
    let settings = crate::map::StoreSettings { successor: Some(StoreId(5)), ..Default::default() };
    stores.set(StoreId(2), settings, NOW);
    assert!(checked(&stores, region()).contains("add learner 7777 on store 5"));
}

/// Store labels for the property test below.
const PLACES: [&str; 7] = [
    "zone=a,host=x",
    "zone=a,host=x,disk=ssd",
    "zone=a,host=y",
    "zone=b",
    "zone=b,disk=ssd",
    "zone=c",
    "",
];

/// One of several replica requirements for the property test.
fn wanted(number: usize) -> ScheduleConfig {
    let ssd = || constraints("disk=ssd");
    let parts = match number {
        0 => return ScheduleConfig::default(),
        1 => return ScheduleConfig { max_replicas: 1, ..ScheduleConfig::default() },
        2 => vec![(Voter, 3, constraints("zone!=c"))],
        3 => vec![(Voter, 2, constraints("zone=a")), (Voter, 1, constraints("zone=b,zone=c"))],
        4 => vec![(Voter, 2, vec![]), (Witness, 1, ssd())],
        5 => vec![(Voter, 3, vec![]), (Learner, 1, ssd())],
        _ => vec![(Voter, 5, vec![]), (Learner, 2, constraints("zone=b"))],
    };
    let mut rule = rule("here", "", "", &parts);
    rule.isolation = [2, 4].contains(&number).then(|| "host".to_owned());
    ruled(rule)
}

/// The region's final state after every proposed operator has been executed. `Err` if the checker
/// never finishes, or an operator gets stuck.
fn converged(
    config: &ScheduleConfig,
    stores: &StoreMap,
    mut region: RegionReport,
) -> Result<RegionReport, String> {
    /// Far more than convergence needs.
    const MAX_OPERATORS: usize = 50;
    let mut next = 1_000;
    let mut described = Vec::new();
    let is_live = |peer: &Peer| {
        let store = stores.get(peer.store);
        store.is_some_and(|store| store.descriptor.state != StoreState::Tombstone)
    };
    for _ in 0..MAX_OPERATORS {
        let lost = region.region.peers.iter().filter(|peer| !is_live(peer));
        region.down = lost.map(|peer| DownPeer { peer: peer.id, seconds: 60 }).collect();
        let mut regions = RegionMap::default();
        regions.report(region.clone()).unwrap();
        let mut operators = OperatorSet::new(OperatorLimits::default());
        let proposed = {
            let view = View { stores, regions: &regions, operators: &operators, config, now: NOW };
            let mut fresh = || {
                next += 1;
                Some(PeerId(next))
            };
            let first = check(&view, &region, &mut fresh);
            first.or_else(|| misplaced(&view, &region, &mut fresh))
        };
        let Some(operator) = proposed else { return Ok(region) };
        described.push(operator.to_string());
        let votes = |region: &RegionReport| {
            let peers = region.region.peers.iter().filter(|peer| is_live(peer));
            peers.filter(|peer| matches!(peer.role, Role::Voter | Role::IncomingVoter)).count()
        };
        let least = votes(&region).min(config.wanted(&region.region.range).votes());
        operators.admit(operator).unwrap();
        while let Some(command) = operators.on_report(&region, NOW) {
            execute_command(&mut region, &command.action);
            if votes(&region) < least {
                return Err(format!("{} of {least} live voters: {described:#?}", votes(&region)));
            }
        }
        if operators.get(region.region.id).is_some() {
            return Err(format!("the last one does not go on: {described:#?}"));
        }
    }
    Err(format!("it never converges: {described:#?}"))
}

proptest! {
    /// The property holds from any state, on any stores. A region that has lost its majority has no
    /// leader, and is not checked.
    #[test]
    fn a_checked_region_converges_and_never_has_fewer_live_voters_than_before(
        at in prop::collection::vec((0..PLACES.len(), 0u8..8, 0u8..8), 1..9),
        number in 0usize..7,
    ) {
        let places: Vec<&str> = at.iter().map(|(place, ..)| PLACES[*place]).collect();
        let mut stores = labelled(&places, NOW);
        let mut region = report(1, "", "").build();
        region.region.peers.clear();
        for (id, (_, state, role)) in (1..).zip(&at) {
            let state = match state {
                0 => StoreState::Tombstone,
                1 => StoreState::Offline,
                _ => StoreState::Up,
            };
            stores.set_state(StoreId(id), state, NOW);
            let peer = Peer::voter(PeerId(100 + id), StoreId(id));
            region.region.peers.extend(match role {
                0..=2 => None,
                3 => Some(Peer { role: Role::Learner, ..peer }),
                4 => Some(Peer { witness: true, ..peer }),
                _ => Some(peer),
            });
        }
        let is_live = |peer: &&Peer| {
            stores.get(peer.store).unwrap().descriptor.state != StoreState::Tombstone
        };
        let voters = region.region.peers.iter().filter(|peer| peer.role == Role::Voter);
        let (all, live) = (voters.clone().count(), voters.clone().filter(is_live).count());
        let witnesses = voters.clone().filter(|peer| peer.witness).count();
        let leader = voters.filter(is_live).find(|peer| !peer.witness).copied();
        if let Some(leader) = leader.filter(|_| live * 2 > all && witnesses * 2 < all) {
            region.leader = leader;
            let settled = converged(&wanted(number), &stores, region);
            prop_assert!(settled.is_ok(), "{}", settled.unwrap_err());
        }
    }

    /// For any layout of zones, the three replicas end up in as many zones as possible.
    #[test]
    fn converged_replicas_share_no_zone_if_another_zone_has_a_store(
        at in prop::collection::vec(0usize..4, 3..8),
    ) {
        let zones = ["zone=a", "zone=b", "zone=c", "zone=d"];
        let places: Vec<&str> = at.iter().map(|zone| zones[*zone]).collect();
        let stores = labelled(&places, NOW);
        let region = report(1, "", "").voters(&[1, 2, 3]).build();
        let settled = converged(&ScheduleConfig::default(), &stores, region).unwrap();
        let zones_of = |stores: &mut dyn Iterator<Item = u64>| {
            let mut zones: Vec<_> = stores.map(|store| at[store as usize - 1]).collect();
            zones.sort_unstable();
            zones.dedup();
            zones.len()
        };
        let used = zones_of(&mut settled.region.peers.iter().map(|peer| peer.store.0));
        let all = zones_of(&mut (1..=at.len() as u64));
        prop_assert_eq!(used, all.min(3));
    }
}

#[test]
fn a_second_witness_makes_place_for_a_voter_with_data_also_where_there_is_no_rule() {
    let mut config = ScheduleConfig::default();
    let chosen = esker_model::ReplicaCounts { voters: 4, learners: 0, witnesses: 1 };
    config.choose(&esker_model::KeyRange::all(), chosen);
    let region = || report(1, "", "").voters(&[1, 2, 3]).witness(4).witness(5);
    let first = checked_by(&config, &stores(6, NOW), region());
    assert!(
        first.ends_with("add learner 7777 on store 6, promote replica 7777 on store 6"),
        "{first}"
    );
    let then = checked_by(&config, &stores(6, NOW), region().with(6, Role::Voter));
    assert!(then.ends_with("remove replica 105 on store 5"), "{then}");
}
