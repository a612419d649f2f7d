//! Region balance: gives each store its share of the data, and of the regions.
//!
//! A store with twice the disk, or twice the weight, gets twice the data. When two stores differ by
//! more than the tolerance relative to their shares, replicas move from the fullest store to one of
//! the emptiest, until they differ by half the tolerance.
//!
//! Even an empty region costs its store resources, so the number of replicas is balanced too, with
//! a wider tolerance. Only small regions move for that purpose. Large ones would unbalance the
//! data, and correcting that would take more copies.
//!
//! A store of weight 0 gives away every replica that another store can hold.
//!
//! Each move is the best among a sample of the store's regions. Followers are preferred to leaders.
//! Moving a leader's replica hands leadership to another voter, so the region's client load counts
//! against that move. A region that lacks a replica is repaired first. A region that was recently
//! moved, or whose replicas a user has changed, is left alone for a cooldown.

use esker_model::{PeerId, RegionId};

use super::View;
use super::round::Round;
use super::shares::{Goal, Measure, Shares};
use crate::map::Flows;
use crate::operator::{Operator, OperatorKind};

/// How many stores one round examines for data size, and again for replica count.
const MAX_STORES_PER_ROUND: usize = 128;
/// The maximum number of replica moves in one round.
const MAX_MOVES_PER_ROUND: usize = 64;
/// How many of a store's regions are sampled for one move.
const SAMPLED_REGIONS: usize = 16;
/// How many of the emptiest stores are considered as targets. The same number of other stores is
/// considered after them.
const MAX_TARGET_STORES: usize = 8;
/// A region is small if its size is below this fraction of the average.
const SMALL_REGION_RATIO: f64 = 0.5;
/// A move must remove this many times the imbalance that it adds.
const MIN_GAIN_RATIO: f64 = 2.0;

/// Proposes replica moves. `fresh` allocates the id of a new replica, and returns `None` if no id
/// is available.
pub fn balance(
    view: &View<'_>,
    flows: &Flows,
    fresh: &mut dyn FnMut() -> Option<PeerId>,
) -> Vec<Operator> {
    let config = view.config;
    let mut round = Round::new(view, flows);
    vacate(&mut round, fresh);
    for (measure, tolerance) in
        [(Measure::Data, config.data_tolerance), (Measure::Replicas, config.region_tolerance)]
    {
        let gap = view.gap(tolerance, OperatorKind::Region);
        let goal = Goal {
            measure,
            gap,
            min_gain_ratio: MIN_GAIN_RATIO,
            max_overshoot: 0.0,
            ceiling: None,
        };
        even_out(&mut round, &goal, fresh);
    }
    round.proposed
}

/// Moves replicas away from the stores of weight 0.
fn vacate(round: &mut Round<'_>, fresh: &mut dyn FnMut() -> Option<PeerId>) {
    let view = round.view;
    let goal = Goal {
        measure: Measure::Replicas,
        gap: 0.0,
        min_gain_ratio: 0.0,
        max_overshoot: 0.0,
        ceiling: None,
    };
    let stores = view.good_stores().map(|store| store.descriptor.id);
    for store in stores.filter(|store| view.has_no_data_weight(*store)) {
        let Some(from) = round.shares.place(store) else { continue };
        let Some(load) = round.load(from) else { continue };
        // The emptiest stores may all be ruled out by their labels, so in a large cluster the stores take turns.
        let skipped_stores = round.skipped_stores(MAX_STORES_PER_ROUND);
        for region in round.some(&load.replicas, SAMPLED_REGIONS) {
            if round.proposed.len() >= MAX_MOVES_PER_ROUND {
                return;
            }
            let shares = &round.shares;
            let may_take = |at: usize| !skipped_stores[at] && shares.may_receive(at);
            let targets = shares.lowest(Measure::Data, MAX_STORES_PER_ROUND, may_take);
            if let Some(best) = round.best_relocation([region], from, &targets, false, &goal) {
                let why = format!("store {store} has a region weight of 0");
                round.relocate(&best, OperatorKind::Region, &why, fresh);
            }
        }
    }
}

fn even_out(round: &mut Round<'_>, goal: &Goal, fresh: &mut dyn FnMut() -> Option<PeerId>) {
    let measure = goal.measure;
    let mut spent = round.skipped_stores(MAX_STORES_PER_ROUND);
    for _ in 0..MAX_STORES_PER_ROUND {
        if round.proposed.len() >= MAX_MOVES_PER_ROUND {
            return;
        }
        let Some(from) = round.shares.most(measure, |at| !spent[at]) else { return };
        let targets = target_stores(round, from, goal);
        if targets.is_empty() {
            // The remaining sources are even less full, or no target has capacity.
            return;
        }
        spent[from] = true;
        let Some(load) = round.load(from) else { continue };
        let mut regions = round.some(&load.replicas, SAMPLED_REGIONS);
        if measure == Measure::Replicas {
            regions.retain(|region| is_small(round, *region));
        }
        let Some(best) = round.best_relocation(regions, from, &targets, false, goal) else {
            continue;
        };
        let why = reason(&round.shares, from, best.to, measure);
        if round.relocate(&best, OperatorKind::Region, &why, fresh) {
            spent[from] = false;
        }
    }
}

/// Whether a region is small enough to be moved only to balance replica counts.
fn is_small(round: &Round<'_>, region: RegionId) -> bool {
    let bytes = round.view.regions.get(region).map_or(0, |report| report.approximate_size);
    let usual = round.shares.mean(Measure::Data) / round.shares.mean(Measure::Replicas);
    (bytes as f64) < usual * SMALL_REGION_RATIO
}

/// The stores that can receive a replica, and whose level is below that of `from` by more than the
/// goal's gap. The emptiest comes first.
pub(super) fn target_stores(round: &Round<'_>, from: usize, goal: &Goal) -> Vec<usize> {
    let (shares, measure) = (&round.shares, goal.measure);
    let level = |at| shares.level(at, measure).unwrap_or(0.0);
    let may_take = |at: usize| shares.may_receive(at) && level(from) - level(at) > goal.gap;
    let mut targets = shares.lowest(measure, MAX_TARGET_STORES, may_take);
    if targets.len() == MAX_TARGET_STORES {
        // The emptiest stores may all be ruled out by their labels, so the others take turns after them.
        let has_turn = |at| round.has_turn(at, MAX_TARGET_STORES) && !targets.contains(&at);
        let others = shares.lowest(measure, MAX_TARGET_STORES, |at| may_take(at) && has_turn(at));
        targets.extend(others);
    }
    targets
}

/// Describes the imbalance between two stores, for users.
pub(super) fn reason(shares: &Shares, from: usize, to: usize, measure: Measure) -> String {
    let what = match measure {
        Measure::Leaders => "the leaders",
        Measure::Requests => "the requests",
        Measure::BytesRead | Measure::KeysRead => "what is read",
        Measure::Data => "the data",
        Measure::Replicas => "the replicas",
        Measure::BytesWritten | Measure::KeysWritten => "what is written",
    };
    let percent = |at| shares.level(at, measure).unwrap_or(0.0) * 100.0;
    format!(
        "store {} has {:.0} % of its share of {what}, and store {} has {:.0} %",
        shares.store(from),
        percent(from),
        shares.store(to),
        percent(to)
    )
}

#[cfg(test)]
mod tests {
    use esker_model::{Role, StoreId, Time};

    use super::*;
    use crate::map::{RegionMap, StoreMap, StoreStats};
    use crate::operator::{OperatorLimits, OperatorSet};
    use crate::schedule::ScheduleConfig;
    use crate::schedule::tuning::StorePolicy;
    use crate::testing::{ReportBuilder, labelled, report, stores};

    const NOW: Time = Time::from_millis(10_000_000);
    const GIB: u64 = 1 << 30;

    /// Describes the moves proposed for some regions on four stores, or returns "nothing".
    fn balanced(
        adjust: impl FnOnce(&mut StoreMap, &mut ScheduleConfig),
        regions: impl IntoIterator<Item = ReportBuilder>,
    ) -> String {
        balanced_at(NOW, adjust, regions)
    }

    fn balanced_at(
        now: Time,
        adjust: impl FnOnce(&mut StoreMap, &mut ScheduleConfig),
        regions: impl IntoIterator<Item = ReportBuilder>,
    ) -> String {
        let (mut stores, mut config) = (stores(4, NOW), ScheduleConfig::default());
        adjust(&mut stores, &mut config);
        let (mut map, mut flows) = (RegionMap::default(), Flows::default());
        for region in regions.into_iter().map(ReportBuilder::build) {
            // Two reports far apart make the load count as steady.
            flows.take(&region, Time(0));
            flows.take(&region, NOW);
            map.report(region).unwrap();
        }
        let operators = OperatorSet::new(OperatorLimits::default());
        let view =
            View { stores: &stores, regions: &map, operators: &operators, config: &config, now };
        let proposed = balance(&view, &flows, &mut || Some(PeerId(7_777)));
        let described: Vec<_> = proposed.iter().map(Operator::to_string).collect();
        if described.is_empty() { "nothing".to_owned() } else { described.join("; ") }
    }

    fn region(id: u64, gib: u64) -> ReportBuilder {
        let key = |id: u64| format!("{id:05}");
        report(id, &key(id), &key(id + 1)).voters(&[1, 2, 3]).size(gib * GIB)
    }

    fn disk(stores: &mut StoreMap, store: u64, gib: u64, available: u64) {
        let (capacity, available) = (gib * GIB, available * GIB);
        let stats = StoreStats { capacity, available, ..StoreStats::default() };
        stores.heartbeat(StoreId(store), stats, NOW, 0);
    }

    #[test]
    fn a_replica_moves_to_the_store_without_data_and_the_reason_is_given() {
        let described = balanced(|_, _| {}, [region(1, 10), region(2, 10)]);
        // Either of the two regions may move.
        let why =
            "store 1 has 133 % of its share of the data, and store 4 has 0 %: add learner 7777";
        assert_eq!(described.matches(why).count(), 1, "{described}");
        assert_eq!(described.matches("add learner").count(), 1, "{described}");
        assert!(described.contains("promote replica 7777 on store 4 and demote"), "{described}");
    }

    #[test]
    fn useless_and_impossible_moves_are_not_proposed() {
        let nothing = |described: String, why: &str| assert_eq!(described, "nothing", "{why}");
        nothing(balanced(|_, _| {}, [region(1, 0), region(2, 0)]), "there is no data");
        let even =
            [region(1, 10), region(2, 10).voters(&[2, 3, 4]), region(3, 10).voters(&[3, 4, 1])];
        nothing(balanced(|_, _| {}, even), "a move would only turn the difference around");
        let full = |stores: &mut StoreMap, _: &mut ScheduleConfig| disk(stores, 4, 100, 0);
        nothing(balanced(full, [region(1, 10), region(2, 10)]), "the disk is full");
        let lacks = [region(1, 10).down(3, 7_200), region(2, 10).with(4, Role::Learner)];
        nothing(balanced(|_, _| {}, lacks), "they are repaired first");
        // Stores 1 to 3 have thirty regions each, and store 4 has one with as much data.
        let one = |_: &mut StoreMap, config: &mut ScheduleConfig| config.max_replicas = 1;
        let alone = |id: u64, store: u64, gib| region(id, gib).voters(&[store]);
        let many = (1..=90).map(|id| alone(id, (id - 1) / 30 + 1, 10));
        let described = balanced(one, many.chain([alone(91, 4, 300)]));
        nothing(described, "it would upset the data more than it evens out the numbers");
        // A witness holds no data, so it is not moved to balance data.
        let with_witness = |id| region(id, 10).leader(2).witness(1);
        let described = balanced(|_, _| {}, [with_witness(1), with_witness(2)]);
        let stays = |replica: &str| !described.contains(&format!("remove replica {replica}"));
        assert!(described.contains("add learner") && stays("101") && stays("201"), "{described}");
    }

    #[test]
    fn the_replica_of_a_busy_leader_stays_where_its_transferee_would_have_too_much_to_do() {
        // All stores are equally busy. Store 1 has slightly too much data, and leads the regions
        // that could move.
        let described = |requests: u64| {
            let two = |_: &mut StoreMap, config: &mut ScheduleConfig| config.max_replicas = 2;
            let on = |id, gib, stores: [u64; 2]| region(id, gib).voters(&stores).leader(stores[0]);
            let regions = [
                on(1, 10, [1, 2]).requests(requests / 2),
                on(2, 10, [1, 3]).requests(requests / 2),
                on(3, 100, [1, 2]),
                on(4, 100, [2, 3]).requests(requests),
                on(5, 100, [3, 4]).requests(requests),
                on(6, 100, [4, 1]).requests(requests),
            ];
            balanced(two, regions)
        };
        assert!(described(0).contains("add learner 7777 on store 4"), "{}", described(0));
        assert_eq!(described(20_000), "nothing");
    }

    #[test]
    fn a_larger_disk_and_a_heavier_store_get_more() {
        // Stores 1 to 3 have ten regions each, and store 4 as many.
        let regions = || {
            let three = |id: u64| {
                let all = [[1, 2, 3], [2, 3, 4], [3, 4, 1], [4, 1, 2]];
                region(id, 10).voters(&all[id as usize % 4])
            };
            (0..40).map(move |id| three(id + 1))
        };
        assert_eq!(balanced(|_, _| {}, regions()), "nothing");
        let larger = |stores: &mut StoreMap, _: &mut ScheduleConfig| {
            (1..=3).for_each(|store| disk(stores, store, 1_000, 900));
            disk(stores, 4, 2_000, 1_900);
        };
        let described = balanced(larger, regions());
        assert!(described.contains("add learner 7777 on store 4"), "{described}");
        let heavier = |_: &mut StoreMap, config: &mut ScheduleConfig| {
            let policy = config.tuning.store(StoreId(2));
            let policy = StorePolicy { data_weight: 200, ..policy };
            config.tuning.decide(StoreId(2), policy);
        };
        assert!(balanced(heavier, regions()).contains("add learner 7777 on store 2"));
    }

    #[test]
    fn a_store_gets_replicas_although_many_emptier_ones_cannot_hold_them() {
        // Each zone has one replica. Store 1 is in zone b, where store 14 is new.
        let zones = |stores: &mut StoreMap, config: &mut ScheduleConfig| {
            let all = [&["zone=b", "zone=c"][..], &["zone=a"; 11], &["zone=b"]].concat();
            *stores = labelled(&all, NOW);
            config.isolation = Some("zone".into());
        };
        let regions = || (1..=44).map(|id| region(id, 10).voters(&[3 + id % 11, 1, 2]));
        let with_some =
            || regions().chain((45..=50).map(|id| region(id, 10).voters(&[3 + id % 11, 14, 2])));
        let rounds = (0..20).map(|at| balanced_at(NOW.plus_millis(at), zones, with_some()));
        let why = "and store 14 has 56 %: add learner 7777 on store 14";
        assert!(rounds.filter(|described| described.contains(why)).count() >= 3);
    }

    #[test]
    fn an_empty_store_whose_share_is_less_than_a_region_keeps_none_from_the_others() {
        let tiny = |stores: &mut StoreMap, config: &mut ScheduleConfig| {
            *stores = crate::testing::stores(5, NOW);
            config
                .tuning
                .decide(StoreId(4), StorePolicy { data_weight: 1, ..StorePolicy::default() });
        };
        let described = balanced(tiny, (1..=10).map(|id| region(id, 10)));
        assert!(described.contains("store 5 has 0 %: add learner 7777 on store 5"), "{described}");
    }

    #[test]
    fn many_regions_without_data_are_spread_and_a_few_are_not() {
        let described = balanced(|_, _| {}, (1..=600).map(|id| region(id, 0)));
        assert!(
            described.contains("of its share of the replicas, and store 4 has 0 %"),
            "{described}"
        );
        assert_eq!(balanced(|_, _| {}, (1..=15).map(|id| region(id, 0))), "nothing");
    }
}
