//! Tests of the effects that the settings of `pd-ctl` have on the schedulers.

use esker_model::{RegionId, RegionReport, Role, StoreId};
use esker_placement::cluster::{Decision, StoreChange};
use esker_placement::map::StoreStats;
use esker_placement::operator::OperatorKind::{self, Hot, Leader, Merge, Region, Replica};

use crate::instant_cluster::{InstantCluster, one_of};
use crate::testing::ReportBuilder;

const REGIONS: u64 = 24;

/// Five stores, and regions on the first three, all led by store 1.
fn world(shape: impl Fn(u64, ReportBuilder) -> RegionReport) -> InstantCluster {
    let region = |id| shape(id, one_of(id, REGIONS).voters(&[1, 2, 3]));
    InstantCluster::new(&[""; 5], (1..=REGIONS).map(region))
}

/// A cluster in which operators of a kind are due.
fn needing(kind: OperatorKind) -> InstantCluster {
    let mut world = world(|id, region| match kind {
        Region => region.size(100 << 20).build(),
        Replica => region.voters(&[1, 2]).build(),
        // Leaders are spread evenly, but those on store 1 get all requests.
        Hot => region.leader(id % 3 + 1).requests(if id % 3 == 0 { 1_000 } else { 0 }).build(),
        _ => region.build(),
    });
    if kind == Merge {
        world.set("merge-cooldown-ms", 0);
    }
    if kind != Leader {
        world.set("leader-schedule-limit", 0);
    }
    world
}

/// The most operators of a kind that run at once, while no command is executed.
fn most_running(world: &mut InstantCluster, kind: OperatorKind) -> usize {
    let running = |_| {
        world.plan();
        world.cluster.operators.iter().filter(|running| running.kind == kind).count()
    };
    (0..12).map(running).max().unwrap()
}

#[test]
fn a_schedule_limit_caps_its_kind_of_operators_and_zero_stops_it() {
    for (name, kind) in [
        ("leader-schedule-limit", Leader),
        ("region-schedule-limit", Region),
        ("replica-schedule-limit", Replica),
        ("merge-schedule-limit", Merge),
        ("hot-region-schedule-limit", Hot),
    ] {
        assert!(most_running(&mut needing(kind), kind) > 1, "{name}");
        let mut world = needing(kind);
        for limit in [0, 1] {
            world.set(name, limit);
            assert_eq!(most_running(&mut world, kind) as u64, limit, "{name}");
        }
    }
}

#[test]
fn no_limit_holds_back_a_merge_on_request_or_keeps_a_region_in_a_joint_configuration() {
    let joint = |region: ReportBuilder| region.with(4, Role::DemotingVoter);
    let mut world = world(|id, region| if id == 9 { joint(region) } else { region }.build());
    for kind in ["leader", "region", "replica", "merge"] {
        world.set(&format!("{kind}-schedule-limit"), 0);
    }
    world.settle();
    assert!(!world.regions[&RegionId(9)].region.in_joint());
    let command = world.cluster.merge(RegionId(1), RegionId(2), world.now, &mut || None);
    assert!(command.unwrap().is_some());
}

#[test]
fn an_override_holds_for_its_time_and_is_not_shown_as_the_setting() {
    let (mut world, name) = (needing(Replica), "replica-schedule-limit");
    world.set(name, 2);
    let decision = Decision::Override { name: name.to_owned(), value: 0, for_ms: 61_000 };
    world.cluster.decide(&decision, world.now).unwrap();
    let shown = world.cluster.settings().into_iter().find(|known| known.setting.spec.name == name);
    assert_eq!(shown.unwrap().value, 2);
    assert_eq!(most_running(&mut world, Replica), 0);
    assert_eq!(most_running(&mut world, Replica), 2);
}

#[test]
fn a_region_with_too_many_keys_is_not_merged_and_one_with_an_unknown_number_goes_by_its_size() {
    for (keys, most, is_merged) in
        [(100, 100, true), (101, 100, false), (0, 100, true), (0, 0, false)]
    {
        let mut world = needing(Merge);
        world.regions.values_mut().for_each(|report| report.approximate_keys = keys);
        world.set("max-merge-region-keys", most);
        assert_eq!(most_running(&mut world, Merge) > 0, is_merged, "{keys} of {most}");
    }
}

#[test]
fn a_store_sends_no_more_snapshots_at_once_than_are_allowed() {
    for (most, expected) in [(64, 8), (3, 3), (0, 1)] {
        let mut world = needing(Replica);
        world.set("max-snapshot-count", most);
        assert_eq!(most_running(&mut world, Replica), expected);
    }
}

#[test]
fn a_store_with_too_many_pending_peers_gets_no_replica_until_they_have_caught_up() {
    let region = |id| one_of(id, 3).voters(&[1, 2]);
    let behind = |id| region(id).with(3, Role::Voter).pending(3).build();
    let mut world = InstantCluster::new(&[""; 3], [behind(1), behind(2), region(3).build()]);
    world.set("max-pending-peer-count", 2);
    world.settle();
    assert_eq!(world.begun(Replica), 0);
    world.regions.get_mut(&RegionId(1)).unwrap().pending.clear();
    world.settle();
    assert_eq!(world.begun(Replica), 1);
}

#[test]
fn a_store_above_the_low_space_ratio_gets_no_replica() {
    let mut world = InstantCluster::new(&[""; 3], [one_of(1, 1).voters(&[1, 2]).build()]);
    let stats = StoreStats { capacity: 1_000, available: 150, ..StoreStats::default() };
    world.stats.insert(StoreId(3), stats);
    for (permille, repairs) in [(800, 0), (900, 1)] {
        world.set("low-space-permille", permille);
        world.settle();
        assert_eq!(world.begun(Replica), repairs);
    }
}

#[test]
fn a_store_of_weight_zero_gives_away_what_others_can_take_and_is_the_last_resort_of_repairs() {
    let weigh = |world: &mut InstantCluster, leader_weight, data_weight| {
        let change = StoreChange { leader_weight, data_weight, ..StoreChange::default() };
        world.cluster.decide(&Decision::Store { store: StoreId(1), change }, world.now).unwrap();
        for _ in 0..60 {
            world.round();
        }
        world.settle();
        let regions = &world.cluster.regions;
        (regions.leader_count(StoreId(1)), regions.replica_count(StoreId(1)) as u64)
    };
    let mut five = world(|_, region| region.build());
    assert_eq!(weigh(&mut five, Some(0), None).0, 0);
    assert_eq!(weigh(&mut five, None, Some(0)), (0, 0));
    for (stores, expected) in [(3, 1), (4, 0)] {
        let mut few =
            InstantCluster::new(&vec![""; stores], [one_of(1, 1).voters(&[2, 3]).build()]);
        assert_eq!(weigh(&mut few, Some(0), Some(0)), (0, expected));
        assert_eq!(few.begun(Region), 0, "the replica went to its store at once");
    }
}

#[test]
fn the_settings_of_single_schedulers_change_what_they_start() {
    let mut world = needing(Leader);
    world.set("balance-leader-batch", 2);
    world.plan();
    assert_eq!(world.begun(Leader), 2);

    let mut world = needing(Leader);
    let change = StoreChange { leads_nothing: Some(true), ..StoreChange::default() };
    world.cluster.decide(&Decision::Store { store: StoreId(1), change }, world.now).unwrap();
    world.set("evict-leader-batch", 3);
    world.plan();
    assert_eq!(world.begun(Leader), 3);

    let mut world = needing(Hot);
    world.set("min-hot-query-rate", 1_001);
    assert_eq!(most_running(&mut world, Hot), 0);

    // The stores that could lead are below the average, but not at half of it.
    for (percent, moves) in [(0, true), (100, false)] {
        let requests = |id: u64| if id.is_multiple_of(3) { 1_000 } else { 500 };
        let region = |id| one_of(id, REGIONS).voters(&[1, 2, 3]).leader(id % 3 + 1);
        let regions = (1..=REGIONS).map(|id| region(id).requests(requests(id)).build());
        let mut world = InstantCluster::new(&[""; 3], regions);
        world.set("hot-target-tolerance-percent", percent);
        assert_eq!(most_running(&mut world, Hot) > 0, moves, "{percent}");
    }
}
