//! The hot-region scheduler: it spreads reads and writes over the stores.
//!
//! It balances client requests, bytes and keys as separate measures. A store is overloaded in a
//! measure if its load is significant, and exceeds the average by more than the tolerance. Regions
//! then leave it until the excess is within half the tolerance. The remedies are:
//!
//! 1. The leader serves all client requests, so the leadership of a hot region moves to another of
//!    its replicas. That is nearly free, so it is done even for stores that are far from saturated.
//! 2. If no other replica is on a less loaded store, the leader's replica is moved to such a store,
//!    and leads there.
//! 3. Every replica applies every write, so write load is balanced by moving replicas of the
//!    most-written regions.
//! 4. If none of that helps, and one region carries a large part of the store's share, the store is
//!    asked to split that region by load. If the load cannot be split, because it is all on one
//!    key, the region stays as it is. While one region alone exceeds the store's share, small
//!    regions stay too, because moving them would not help.
//!
//! **Moving a hot region may reverse the imbalance between two stores.** A split by load yields
//! parts of equal load, and one part often exceeds half the difference between two stores. It is
//! moved if the reversed difference is much smaller than the original one. Small regions then even
//! out the rest.
//!
//! **Copies are kept rare.** Replicas move only off a store that is really busy, and only once its
//! hottest regions have stayed in place for a while. Until then, leader transfers may still fix the
//! imbalance. And moving many quiet regions instead of a hot one that is in its cooldown would copy
//! far more data.
//!
//! Loads are averaged over half a minute, so a short burst moves nothing.

use esker_model::{PeerId, RegionId};

use super::View;
use super::regions::{reason, target_stores};
use super::round::Round;
use super::shares::{Goal, Measure, busy, of_leader, of_replica};
use crate::map::Flows;
use crate::operator::{Operator, OperatorKind};

/// How many stores one round examines for each read or write measure.
const MAX_STORES_PER_ROUND: usize = 32;
/// The maximum number of leader transfers in one round.
const MAX_TRANSFERS_PER_ROUND: usize = 32;
/// The maximum number of replica moves in one round, for each measure.
const MAX_MOVES_PER_ROUND: usize = 4;
/// How many of a store's regions are sampled, in addition to its hottest ones.
const SAMPLED_REGIONS: usize = 16;
/// No replica is copied off a store while any of this many of its hottest regions is moving or in
/// its cooldown.
const AWAITED_HOT_REGIONS: usize = 4;
/// A replica move must remove this many times the imbalance that it adds. A leader transfer only
/// has to break even.
const MIN_GAIN_RATIO: f64 = 2.0;
/// The largest reversed difference that a move may leave, as a fraction of the original difference.
const MAX_OVERSHOOT_RATIO: f64 = 0.75;
/// A region is worth splitting only if it carries this fraction of its store's share.
const MIN_SPLIT_SHARE_RATIO: f64 = 0.25;
/// A region is worth splitting only if it also carries this fraction of the load at which a store
/// counts as busy.
const MIN_SPLIT_BUSY_RATIO: f64 = 0.4;
/// Regions that carry less than 1 % of the store's excess load, or of its share if that is smaller,
/// are ignored. With a higher threshold, nothing would leave a store that holds hundreds of equal
/// parts of a split region.
const SIGNIFICANT_LOAD_DIVISOR: f64 = 100.0;
/// A store whose load is below its share is never overloaded. In a lightly loaded cluster the
/// shares are at their minimum, so this keeps insignificant loads from causing moves.
const MIN_SHARE_RATIO: f64 = 1.0;

/// Proposes to move leaders and replicas of hot regions, and to split some. `fresh` allocates the
/// id of a new replica, and returns `None` if no id is available.
pub fn balance(
    view: &View<'_>,
    flows: &Flows,
    fresh: &mut dyn FnMut() -> Option<PeerId>,
) -> Vec<Operator> {
    let mut round = Round::new(view, flows);
    let gap = view.gap(view.config.hot_tolerance, OperatorKind::Hot);
    let below = Some(view.config.hot_target_tolerance).filter(|percent| *percent > 0);
    let goal = |round: &Round<'_>, measure| {
        let ceiling = below.map(|by| round.shares.middle(measure) / (1.0 + by as f64 / 100.0));
        Goal {
            measure,
            gap,
            min_gain_ratio: MIN_GAIN_RATIO,
            max_overshoot: MAX_OVERSHOOT_RATIO,
            ceiling,
        }
    };
    for measure in [Measure::Requests, Measure::BytesRead, Measure::KeysRead] {
        let goal = goal(&round, measure);
        spread_reads(&mut round, &goal, fresh);
    }
    for measure in [Measure::BytesWritten, Measure::KeysWritten] {
        let goal = goal(&round, measure);
        spread_writes(&mut round, &goal, fresh);
    }
    round.proposed
}

/// The busiest store that this round has not yet `spent`, if it is overloaded.
fn too_busy(round: &Round<'_>, goal: &Goal, spent: &[bool]) -> Option<usize> {
    let (shares, measure) = (&round.shares, goal.measure);
    let most = shares.most(measure, |at| !spent[at])?;
    let level = shares.level(most, measure)?;
    (level >= MIN_SHARE_RATIO && level > shares.middle(measure) + goal.gap).then_some(most)
}

fn spread_reads(round: &mut Round<'_>, goal: &Goal, fresh: &mut dyn FnMut() -> Option<PeerId>) {
    let (measure, of_transfer) = (goal.measure, Goal { min_gain_ratio: 1.0, ..*goal });
    let (mut spent, mut moves) = (round.skipped_stores(MAX_STORES_PER_ROUND), 0);
    for _ in 0..MAX_STORES_PER_ROUND {
        if round.proposed.len() >= MAX_TRANSFERS_PER_ROUND {
            return;
        }
        let Some(from) = too_busy(round, goal, &spent) else { return };
        let busiest = round.flows.busiest_led(round.shares.store(from));
        let others = match round.load(from) {
            Some(load) => round.some(&load.leaders, SAMPLED_REGIONS),
            None => Vec::new(),
        };
        let known = significant_regions(round, from, measure, &busiest, others);
        if let Some(best) = round.best_transfer(known.iter().copied(), None, &of_transfer) {
            let to = round.shares.place(best.to.store).unwrap_or(from);
            let why = reason(&round.shares, from, to, measure);
            round.transfer(best, OperatorKind::Hot, &why);
            continue;
        }
        let (waits, targets) = (waits(round, &known), target_stores(round, from, goal));
        let may_copy =
            moves < MAX_MOVES_PER_ROUND && round.shares.has(from, measure) >= busy(measure);
        if may_copy && !waits && relocate(round, from, &targets, known, true, goal, fresh) {
            moves += 1;
            continue;
        }
        spent[from] = true;
        let why = "is too busy, largely because of one region";
        split_by_load(round, from, busiest.first().copied(), waits, measure, why);
    }
}

fn spread_writes(round: &mut Round<'_>, goal: &Goal, fresh: &mut dyn FnMut() -> Option<PeerId>) {
    let measure = goal.measure;
    let (mut spent, mut moves) = (round.skipped_stores(MAX_STORES_PER_ROUND), 0);
    for _ in 0..MAX_STORES_PER_ROUND {
        if moves >= MAX_MOVES_PER_ROUND {
            return;
        }
        let Some(from) = too_busy(round, goal, &spent) else { return };
        let targets = target_stores(round, from, goal);
        if targets.is_empty() {
            return;
        }
        let busiest = round.flows.busiest_held(round.shares.store(from));
        let others = match round.load(from) {
            Some(load) => round.some(&load.replicas, SAMPLED_REGIONS),
            None => Vec::new(),
        };
        let known = significant_regions(round, from, measure, &busiest, others);
        let waits = waits(round, &known);
        if !waits && relocate(round, from, &targets, known, false, goal, fresh) {
            moves += 1;
            continue;
        }
        spent[from] = true;
        let why = "has too many writes, largely because of one region";
        split_by_load(round, from, busiest.first().copied(), waits, measure, why);
    }
}

/// Whether one of a store's hottest regions is being moved, or is still in the cooldown of a move.
/// `regions` lists the hottest first.
fn waits(round: &Round<'_>, regions: &[RegionId]) -> bool {
    let (view, cooldown_ms) = (round.view, round.view.config.region_cooldown_ms);
    let moves = |region: &RegionId| {
        view.operators.concerning(*region).is_some() || view.is_cooling_down(*region, cooldown_ms)
    };
    regions.iter().take(AWAITED_HOT_REGIONS).any(moves)
}

/// Proposes to move a replica of one of `regions` from the overloaded store to one of `targets`.
/// Returns false if none can move now.
fn relocate(
    round: &mut Round<'_>,
    from: usize,
    targets: &[usize],
    regions: Vec<RegionId>,
    leads: bool,
    goal: &Goal,
    fresh: &mut dyn FnMut() -> Option<PeerId>,
) -> bool {
    let Some(best) = round.best_relocation(regions, from, targets, leads, goal) else {
        return false;
    };
    let why = reason(&round.shares, from, best.to, goal.measure);
    round.relocate(&best, OperatorKind::Hot, &why, fresh)
}

/// The regions, among `busiest` and `others`, that carry enough load for their move to relieve the
/// store.
fn significant_regions(
    round: &Round<'_>,
    from: usize,
    measure: Measure,
    busiest: &[RegionId],
    others: Vec<RegionId>,
) -> Vec<RegionId> {
    let shares = &round.shares;
    let excess = shares.level(from, measure).unwrap_or(0.0) - shares.middle(measure);
    // If one region alone exceeds the store's share, moving small regions does not help.
    let least = match busiest.first() {
        Some(first) if part_of_share(round, from, *first, measure) > 1.0 => MIN_SPLIT_SHARE_RATIO,
        _ => excess.min(1.0) / SIGNIFICANT_LOAD_DIVISOR,
    };
    let all = busiest.iter().copied().chain(others);
    all.filter(|region| part_of_share(round, from, *region, measure) >= least).collect()
}

/// A region's load as a fraction of the store's share. Zero if the region is below the minimum rate
/// that counts as hot.
fn part_of_share(round: &Round<'_>, at: usize, region: RegionId, measure: Measure) -> f64 {
    let Some(report) = round.view.regions.get(region) else { return 0.0 };
    let flow = round.flows.of(region);
    let (led, held) = (of_leader(flow), of_replica(report, flow));
    let amount = led[measure as usize].max(held[measure as usize]);
    let config = round.view.config;
    let least = match measure {
        Measure::Requests => config.min_hot_requests,
        Measure::BytesRead | Measure::BytesWritten => config.min_hot_bytes,
        Measure::KeysRead | Measure::KeysWritten => config.min_hot_keys,
        Measure::Leaders | Measure::Data | Measure::Replicas => 0,
    };
    match round.shares.share(at, measure) {
        share if share > 0.0 && amount >= least as f64 => amount / share,
        _ => 0.0,
    }
}

/// Proposes to split a store's hottest region, if it is hot enough. While other hot regions are
/// still settling (`waits`), it must exceed a whole share, and so be too hot for any store.
fn split_by_load(
    round: &mut Round<'_>,
    at: usize,
    busiest: Option<RegionId>,
    waits: bool,
    measure: Measure,
    why: &str,
) {
    let least = if waits { 1.0 } else { MIN_SPLIT_SHARE_RATIO };
    let is_large = |region: &RegionId| {
        let part = part_of_share(round, at, *region, measure);
        part >= least
            && part * round.shares.share(at, measure) >= busy(measure) * MIN_SPLIT_BUSY_RATIO
    };
    if let Some(region) = busiest.filter(is_large) {
        let why = format!("store {} {why}", round.shares.store(at));
        round.split_by_load(region, &why);
    }
}

#[cfg(test)]
mod tests {
    use esker_model::{PeerLocation, StoreId, Time};

    use super::*;
    use crate::map::RegionMap;
    use crate::operator::{OperatorLimits, OperatorSet, Step};
    use crate::schedule::ScheduleConfig;
    use crate::schedule::round::SPLIT_RETRY_MS;
    use crate::schedule::tuning::StorePolicy;
    use crate::testing::{ReportBuilder, report, stores};

    const START: Time = Time::from_millis(10_000_000);
    const MIB: u64 = 1 << 20;

    struct Scene {
        count: u64,
        regions: RegionMap,
        flows: Flows,
        operators: OperatorSet,
        config: ScheduleConfig,
        now: Time,
    }

    impl Scene {
        /// A cluster whose regions have had a steady load for some minutes.
        fn new(count: u64, regions: impl IntoIterator<Item = ReportBuilder>) -> Self {
            let mut scene = Self {
                count,
                regions: RegionMap::default(),
                flows: Flows::default(),
                operators: OperatorSet::new(OperatorLimits::default()),
                config: ScheduleConfig::default(),
                now: START,
            };
            let regions: Vec<_> = regions.into_iter().map(ReportBuilder::build).collect();
            for _ in 0..40 {
                scene.now = scene.now.plus_millis(10_000);
                for report in &regions {
                    scene.regions.report(report.clone()).unwrap();
                    scene.flows.take(report, scene.now);
                }
            }
            scene
        }

        fn balance(&self) -> Vec<Operator> {
            let view = View {
                stores: &stores(self.count, self.now),
                regions: &self.regions,
                operators: &self.operators,
                config: &self.config,
                now: self.now,
            };
            balance(&view, &self.flows, &mut || Some(PeerId(7_777)))
        }

        /// Runs leader transfers until they settle, and returns each region's leading store.
        fn settled(&mut self) -> Vec<u64> {
            for _ in 0..20 {
                let proposed = self.balance();
                let transfers = proposed
                    .into_iter()
                    .filter(|operator| matches!(operator.steps().0, [Step::TransferLeader { .. }]));
                for operator in transfers {
                    let to = operator.moves_leader_to().unwrap();
                    let mut moved = (**self.regions.get(operator.region).unwrap()).clone();
                    self.operators.admit(operator).unwrap();
                    moved.leader = *moved.region.peer_on(to).unwrap();
                    self.regions.report(moved.clone()).unwrap();
                    self.flows.take(&moved, self.now);
                    assert_eq!(self.operators.on_report(&moved, self.now), None);
                }
                self.now = self.now.plus_millis(10_000);
            }
            self.regions.iter().map(|report| report.leader.store.0).collect()
        }
    }

    /// Regions on three stores, each given as its leading store and its requests per second.
    fn led(regions: &[(u64, u64)]) -> Vec<ReportBuilder> {
        let key = |id: u64| format!("{id:04}");
        let region = |(id, (leader, requests)): (u64, &(u64, u64))| {
            let region = report(id, &key(id), &key(id + 1)).voters(&[1, 2, 3]);
            region.leader(*leader).requests(*requests)
        };
        (1..).zip(regions).map(region).collect()
    }

    #[test]
    fn busy_regions_of_one_store_are_led_by_several_in_the_end() {
        let regions = [(1, 9_000), (1, 9_100), (2, 10), (2, 0), (3, 20), (3, 0)];
        let after = Scene::new(3, led(&regions)).settled();
        assert!(after[0] != after[1] && after[2..] == [2, 2, 3, 3], "{after:?}");
    }

    #[test]
    fn small_differences_and_quiet_stores_cause_no_transfer() {
        let even = [(1, 6_000), (1, 6_000), (2, 6_000), (2, 6_500), (3, 12_900)];
        assert_eq!(Scene::new(3, led(&even)).settled(), [1, 1, 2, 2, 3]);
        let quiet = [(1, 700), (1, 700), (2, 0), (3, 0)];
        assert_eq!(Scene::new(3, led(&quiet)).settled(), [1, 1, 2, 3]);
    }

    #[test]
    fn a_part_moves_that_is_more_than_half_of_what_one_store_has_too_much() {
        let mut regions = vec![(1, 2_000); 5];
        regions.extend([(2, 3_500), (2, 3_500), (3, 3_500), (3, 3_500)]);
        let after = Scene::new(3, led(&regions)).settled();
        let stayed = after[..5].iter().filter(|store| **store == 1).count();
        assert!(stayed == 4 && after[5..] == [2, 2, 3, 3], "{after:?}");
    }

    fn described(scene: &Scene) -> String {
        let proposed = scene.balance();
        proposed.iter().map(Operator::to_string).collect::<Vec<_>>().join("; ")
    }

    #[test]
    fn a_region_that_is_too_much_for_any_store_is_to_be_split_and_moves_nothing() {
        let mut scene = Scene::new(3, led(&[(1, 40_000), (1, 300), (1, 200), (2, 100), (3, 100)]));
        let split = "region 1: store 1 is too busy, largely because of one region: \
                   split it by load";
        assert_eq!(described(&scene), split);
        // The split fails, and is not requested again until the retry delay has passed.
        scene.operators.admit(scene.balance().remove(0)).unwrap();
        scene.operators.cancel(RegionId(1), "for the test", scene.now);
        assert_eq!(described(&scene), "");
        scene.now = scene.now.plus_millis(SPLIT_RETRY_MS);
        assert_eq!(described(&scene), split);
    }

    /// Thirty regions with `requests` each, on three of five stores, which lead ten each.
    fn on_three_of_five(requests: u64) -> Scene {
        let key = |id: u64| format!("{id:04}");
        let regions = (1..=30_u64).map(|id| {
            let region = report(id, &key(id), &key(id + 1)).voters(&[1, 2, 3]);
            region.leader(id % 3 + 1).requests(requests).size(MIB)
        });
        Scene::new(5, regions)
    }

    #[test]
    fn what_clients_ask_moves_to_stores_without_replicas_if_all_others_are_as_busy() {
        let moved = described(&on_three_of_five(2_000));
        assert!(moved.contains("add learner 7777 on store 4"), "{moved}");
        assert!(moved.contains("move the leader to store 4"), "{moved}");
        // Ten regions at this rate are too little load to justify a copy.
        assert_eq!(described(&on_three_of_five(400)), "");
    }

    #[test]
    fn a_store_that_is_to_hold_no_data_gets_no_busy_region() {
        let mut scene = on_three_of_five(2_000);
        let policy = StorePolicy { data_weight: 0, ..StorePolicy::default() };
        scene.config.tuning.decide(StoreId(4), policy);
        let moved = described(&scene);
        assert!(moved.contains("7777 on store 5") && !moved.contains("on store 4"), "{moved}");
    }

    #[test]
    fn nothing_is_copied_while_leaders_of_the_busiest_regions_still_move() {
        let mut scene = on_three_of_five(2_000);
        // One region on each store.
        for id in [28, 29, 30] {
            let region = scene.regions.get(RegionId(id)).unwrap();
            let (kind, why) = (OperatorKind::Leader, "for the test".to_owned());
            let steps = vec![Step::MoveLeader(PeerLocation::from(region.region.peers[0]))];
            let moved = Operator::plan(region, kind, why, steps, scene.now);
            scene.operators.admit(moved).unwrap();
            scene.operators.cancel(RegionId(id), "for the test", scene.now);
        }
        assert_eq!(described(&scene), "");
        scene.now = scene.now.plus_millis(ScheduleConfig::default().region_cooldown_ms);
        assert!(described(&scene).contains("add learner 7777 on store 4"), "{}", described(&scene));
    }

    #[test]
    fn replicas_of_regions_that_are_written_much_move() {
        let key = |id: u64| format!("{id:04}");
        let written = |stores: [u64; 3]| {
            move |id: u64| {
                let region = report(id, &key(id), &key(id + 1)).voters(&stores).size(MIB);
                let mut region = region.build();
                // The bytes written between two reports.
                region.traffic.bytes_written = 10 * 4 * MIB;
                region
            }
        };
        let mut scene = Scene::new(5, []);
        for _ in 0..40 {
            scene.now = scene.now.plus_millis(10_000);
            for region in (1..=12).map(written([1, 2, 3])) {
                scene.regions.report(region.clone()).unwrap();
                scene.flows.take(&region, scene.now);
            }
        }
        let proposed = scene.balance();
        let to: Vec<_> = proposed.iter().filter_map(Operator::adds_replica_on).collect();
        assert!(to.contains(&StoreId(4)) && to.contains(&StoreId(5)), "{}", described(&scene));
        assert!(described(&scene).contains("of its share of what is written"));
    }

    #[test]
    fn equal_parts_leave_a_store_that_has_hundreds_of_them() {
        let key = |id: u64| format!("{id:04}");
        let mut scene = Scene::new(41, []);
        for _ in 0..40 {
            scene.now = scene.now.plus_millis(10_000);
            for id in 1..=200 {
                // Every region has a replica on store 1, and its other replicas are spread evenly.
                let stores = [2 + id % 40, 2 + (id + 1) % 40, 1];
                let region = report(id, &key(id), &key(id + 1)).voters(&stores).leader(stores[0]);
                let mut region = region.size(MIB).build();
                region.traffic.bytes_written = 10 * 4 * MIB;
                scene.regions.report(region.clone()).unwrap();
                scene.flows.take(&region, scene.now);
            }
        }
        // Each store is examined only in some rounds, so try several.
        let leaves = (0..20).any(|_| {
            scene.now = scene.now.plus_millis(500);
            described(&scene).contains("store 1 has 1367 % of its share of what is written")
        });
        assert!(leaves, "{}", described(&scene));
    }
}
