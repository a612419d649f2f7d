//! Leader balance: gives each store its share of the leaders.
//!
//! Balancing starts when the leader counts of two stores, relative to their shares, differ by more
//! than the tolerance and by at least two leaders. It continues until they differ by half the
//! tolerance. The store furthest from the average goes first: it gives leaders away if it has too
//! many, and receives some if it has too few. Among the sampled regions, the transfer that removes
//! the most imbalance is chosen. Once half of a round's budget has gone to stores for which nothing
//! can be done, the rest goes to a small subset of stores that changes every round.
//!
//! A transfer in flight counts as done, so that two rounds do not both correct the same imbalance.
//! A region whose leader has moved is then left alone for a cooldown.

use esker_model::RegionId;

use super::View;
use super::round::{Round, Transfer};
use super::shares::{Goal, Measure, ROUNDING_EPSILON, Shares};
use crate::map::Flows;
use crate::operator::{Operator, OperatorKind};

/// One round moves a quarter of the leaders that stores hold beyond their shares, if that is more
/// than `leader_batch` transfers. So a store with thousands of regions reaches its share within
/// seconds, while a small imbalance causes few transfers.
const SURPLUS_DIVISOR: f64 = 4.0;
/// How many regions one round examines, which bounds its duration. With a million regions, each
/// takes some microseconds, because it is rarely in the processor's caches.
const MAX_REGIONS_PER_ROUND: usize = 2_048;
/// How many of a store's regions are sampled for one transfer. The larger the batch, the smaller
/// the sample.
const SAMPLED_REGIONS: std::ops::RangeInclusive<usize> = 4..=32;

/// Proposes leader transfers. The larger the imbalance, the more it proposes.
pub fn balance(view: &View<'_>, flows: &Flows) -> Vec<Operator> {
    let (config, measure) = (view.config, Measure::Leaders);
    let mut round = Round::new(view, flows);
    // A store with a slow disk is shedding its remaining leaders, and one other store may get all
    // of them. Widen the tolerance by that many.
    let slow = view.stores.iter().filter(|store| store.stats.is_busy);
    let in_flight: usize = slow.map(|store| view.regions.leader_count(store.descriptor.id)).sum();
    let pending_transfer = in_flight as f64 / round.shares.mean(measure);
    let gap = view.gap(config.leader_tolerance, OperatorKind::Leader) + pending_transfer;
    let goal = Goal { measure, gap, min_gain_ratio: 1.0, max_overshoot: 0.0, ceiling: None };
    let wanted = (round.shares.surplus(measure) / SURPLUS_DIVISOR) as usize;
    let batch = wanted.max(config.leader_batch).min(config.max_leader_batch);
    let sample = (MAX_REGIONS_PER_ROUND / batch.max(1))
        .clamp(*SAMPLED_REGIONS.start(), *SAMPLED_REGIONS.end());
    // Transfers barely change the average, so it is computed once.
    let middle = round.shares.middle(measure);
    let mut spent = Spent::of(&round.shares);
    let (budget, mut failures) = (MAX_REGIONS_PER_ROUND / sample, 0);
    for _ in 0..budget {
        if round.proposed.len() >= batch {
            break;
        }
        let Some(end) = spent.next(&round.shares, middle, gap) else { break };
        match best(&mut round, end, sample, &goal) {
            Some(best) => {
                let why = reason(&round, &best);
                round.transfer(best, OperatorKind::Leader, &why);
            }
            None => {
                spent.mark(end);
                failures += 1;
                // Otherwise the next round would start with the same hopeless stores. Each of the
                // remaining stores takes up to two attempts.
                if failures == budget / 2 {
                    spent.skip_stores(&round.skipped_stores(budget / 4));
                }
            }
        }
    }
    round.proposed
}

/// A store that should give leaders away, or receive some.
#[derive(Clone, Copy, Debug)]
enum End {
    Gives(usize),
    Gets(usize),
}

/// The stores for which this round has found no transfer.
struct Spent {
    givers: Vec<bool>,
    getters: Vec<bool>,
}

impl Spent {
    fn of(shares: &Shares) -> Self {
        let none = vec![false; shares.count()];
        Self { givers: none.clone(), getters: none }
    }

    /// The store furthest from the average, among those that differ from some other store by more
    /// than `gap`.
    fn next(&self, shares: &Shares, middle: f64, gap: f64) -> Option<End> {
        // This runs for every transfer, and there may be a thousand stores, so it makes a single
        // pass.
        let (mut top, mut bottom) = (f64::MIN, f64::MAX);
        let (mut most, mut least) = ((f64::MIN, None), (f64::MAX, None));
        for (at, (gave, got)) in self.givers.iter().zip(&self.getters).enumerate() {
            let Some(level) = shares.level(at, Measure::Leaders) else { continue };
            if level > most.0 {
                top = top.max(level);
                most = if *gave { most } else { (level, Some(at)) };
            }
            if level < least.0 {
                bottom = bottom.min(level);
                least = if *got { least } else { (level, Some(at)) };
            }
        }
        let gives = most.1.filter(|_| most.0 - bottom > gap + ROUNDING_EPSILON).map(End::Gives);
        let gets = least.1.filter(|_| top - least.0 > gap + ROUNDING_EPSILON).map(End::Gets);
        if (least.0 - middle).abs() > (most.0 - middle).abs() {
            gets.or(gives)
        } else {
            gives.or(gets)
        }
    }

    /// Excludes the stores whose flag in `skipped` is set.
    fn skip_stores(&mut self, skipped: &[bool]) {
        for (at, _) in skipped.iter().enumerate().filter(|(_, is_out)| **is_out) {
            (self.givers[at], self.getters[at]) = (true, true);
        }
    }

    fn mark(&mut self, end: End) {
        match end {
            End::Gives(at) => self.givers[at] = true,
            End::Gets(at) => self.getters[at] = true,
        }
    }
}

/// The best transfer from or to the store, among a sample of its regions.
fn best<'a>(round: &mut Round<'a>, end: End, sample: usize, goal: &Goal) -> Option<Transfer<'a>> {
    let (at, only_to) = match end {
        End::Gives(at) => (at, None),
        End::Gets(at) => (at, Some(at)),
    };
    let load = round.load(at)?;
    let regions: Vec<RegionId> = match end {
        End::Gives(_) => round.some(&load.leaders, sample),
        End::Gets(_) => round.some(&load.replicas, sample),
    };
    round.best_transfer(regions, only_to, goal)
}

fn reason(round: &Round<'_>, transfer: &Transfer<'_>) -> String {
    let (from, to) = (transfer.report.leader.store, transfer.to.store);
    let leads = |store| {
        let at = round.shares.place(store);
        at.map_or(0.0, |at| round.shares.has(at, Measure::Leaders))
    };
    format!("store {from} leads {} regions, store {to} only {}", leads(from), leads(to))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::map::StoreStats;
    use crate::operator::Step;
    use crate::schedule::evict;
    use crate::testing::{ReportBuilder, Scene, report, stores};
    use esker_model::{StoreId, Time};

    const NOW: Time = Time::from_millis(10_000_000);

    impl Scene {
        /// Three stores that all hold every region. Stores 1, 2 and 3 lead the numbers of regions
        /// in `led`.
        fn leading(led: [usize; 3]) -> Self {
            let leaders = (1..=3u64).flat_map(|store| vec![store; led[store as usize - 1]]);
            let regions = (1..).zip(leaders).map(|(id, leader)| Self::region(id).leader(leader));
            Self::new(stores(3, NOW), regions, NOW)
        }

        fn region(id: u64) -> ReportBuilder {
            let key = |n: u64| format!("{n:05}");
            report(id, &key(id), &key(id + 1)).voters(&[1, 2, 3])
        }

        fn balance(&self) -> Vec<Operator> {
            balance(&self.view(), &Flows::default())
        }

        fn led(&self) -> [usize; 3] {
            [1, 2, 3].map(|store| self.regions.leader_count(StoreId(store)))
        }

        /// Runs one round in which all transfers succeed. Evictions go first.
        fn balance_and_obey(&mut self) -> usize {
            self.operators.expire(self.now);
            let evicted = evict::leaders(&self.view(), &Flows::default());
            self.execute_command(evicted) + self.execute_command(self.balance())
        }

        fn execute_command(&mut self, proposed: Vec<Operator>) -> usize {
            let count = proposed.len();
            for operator in proposed {
                let mut report = (**self.regions.get(operator.region).unwrap()).clone();
                let (steps, _) = operator.steps();
                let Step::TransferLeader { to, .. } = steps[0] else {
                    panic!("balance only transfers leaders, not {operator}");
                };
                self.operators.admit(operator).unwrap();
                report.leader = *report.region.peer(to.peer).unwrap();
                self.regions.report(report.clone()).unwrap();
                assert_eq!(self.operators.on_report(&report, self.now), None);
            }
            count
        }

        /// Advances the time, keeping the stores alive.
        fn wait(&mut self, millis: u64) {
            self.now = self.now.plus_millis(millis);
            self.stores = stores(3, self.now);
        }
    }

    #[test]
    fn leaders_even_out_and_then_stay() {
        let mut scene = Scene::leading([20, 1, 0]);
        for _ in 0..10 {
            scene.balance_and_obey();
            scene.wait(scene.config.leader_cooldown_ms);
        }
        assert_eq!(scene.led(), [7, 7, 7]);
        assert_eq!(scene.balance_and_obey(), 0);
    }

    #[test]
    fn thousands_of_leaders_on_one_store_are_spread_within_a_minute() {
        let mut scene = Scene::leading([9_000, 0, 0]);
        // Two rounds a second.
        for _ in 0..120 {
            scene.balance_and_obey();
            scene.wait(500);
        }
        let led = scene.led();
        assert!(led.iter().all(|led| (2_900..=3_100).contains(led)), "{led:?}");
        // The remaining imbalance is tolerated.
        scene.wait(120_000);
        assert_eq!(scene.balance_and_obey(), 0);
    }

    #[test]
    fn many_stores_for_which_nothing_can_be_done_keep_no_others_waiting() {
        const STORES: u64 = 163;
        let mut scene = Scene::leading([13, 10, 7]);
        scene.stores = stores(STORES, NOW);
        // Of the other stores, half lead twenty regions that have no other replica, and half have nothing.
        let alone = (4..=STORES).step_by(2).flat_map(|store| [store; 20]);
        for (id, store) in (100..).step_by(2).zip(alone) {
            scene.regions.report(Scene::region(id).voters(&[store]).build()).unwrap();
        }
        // Two rounds a second, for a minute.
        for _ in 0..120 {
            scene.execute_command(scene.balance());
            scene.now = scene.now.plus_millis(500);
            scene.stores = stores(STORES, scene.now);
        }
        assert_eq!(scene.led(), [10, 10, 10]);
    }

    #[test]
    fn a_difference_within_the_tolerance_is_left_alone_and_a_larger_one_is_reduced_by_half() {
        assert!(Scene::leading([3, 2, 2]).balance().is_empty());
        assert_eq!(Scene::leading([4, 2, 3]).balance().len(), 1);
        assert!(Scene::leading([102, 98, 100]).balance().is_empty());
        let mut scene = Scene::leading([106, 94, 100]);
        let moved: usize = (0..10).map(|_| scene.balance_and_obey()).sum();
        let led = scene.led();
        assert!(
            moved <= 8 && led.iter().max().unwrap() - led.iter().min().unwrap() <= 2,
            "{led:?}"
        );
    }

    #[test]
    fn a_store_with_twice_the_weight_leads_twice_as_much() {
        let mut scene = Scene::leading([40, 40, 40]);
        let mut policy = scene.config.tuning.store(StoreId(2));
        policy.leader_weight = 200;
        scene.config.tuning.decide(StoreId(2), policy);
        for _ in 0..20 {
            scene.balance_and_obey();
            scene.wait(scene.config.leader_cooldown_ms);
        }
        let led = scene.led();
        assert!((58..=62).contains(&led[1]) && led[0].abs_diff(led[2]) <= 1, "{led:?}");
        // Store 2 has slightly less than its share, but one more leader would overshoot it.
        let few = Scene { config: scene.config, ..Scene::leading([2, 2, 2]) };
        assert!(few.balance().is_empty());
    }

    #[test]
    fn a_leader_stays_where_its_requests_do_less_harm() {
        let scene = Scene::leading([4, 1, 1]);
        let mut flows = Flows::default();
        for second in (0..600).step_by(10) {
            for (id, requests) in (1..).zip([1_000, 1_000, 1_000, 1_000, 5_000, 5_000]) {
                let mut region = (**scene.regions.get(RegionId(id)).unwrap()).clone();
                region.traffic.requests_per_second = Some(requests);
                flows.take(&region, Time::from_millis(second * 1_000));
            }
        }
        assert!(balance(&scene.view(), &flows).is_empty());
        assert!(!scene.balance().is_empty(), "without requests it would move");
    }

    #[test]
    fn while_a_slow_store_hands_its_regions_over_the_others_keep_theirs() {
        let mut scene = Scene::leading([3, 1, 1]);
        assert_eq!(scene.balance().len(), 1);
        // Store 2 has given a region to store 1, and is about to give one to store 3.
        let slow = StoreStats { is_busy: true, ..Default::default() };
        scene.stores.heartbeat(StoreId(2), slow, NOW, 0);
        assert!(scene.balance().is_empty());
    }

    #[test]
    fn a_transfer_on_its_way_counts_as_done() {
        let mut scene = Scene::leading([2, 0, 2]);
        let first = scene.balance();
        assert_eq!(first.len(), 1);
        scene.operators.admit(first[0].clone()).unwrap();
        // One of the two stores that led two regions will lead one, and so will store 2.
        assert!(scene.balance().is_empty());
    }

    #[test]
    fn a_moved_region_has_a_cooldown() {
        let mut scene = Scene::leading([2, 0, 0]);
        scene.operators.admit(scene.balance()[0].clone()).unwrap();
        let moved = scene.operators.iter().next().unwrap().region;
        scene.operators.cancel(moved, "for the test", scene.now);
        let other = scene.balance();
        assert_eq!(other.len(), 1);
        assert_ne!(other[0].region, moved);
        scene.operators.admit(other[0].clone()).unwrap();
        assert!(scene.balance().is_empty());
        let other = other[0].region;
        scene.operators.cancel(other, "for the test", scene.now);
        scene.wait(scene.config.leader_cooldown_ms);
        assert_eq!(scene.balance().len(), 1);
    }

    /// Counts the proposed leader transfers by target store.
    fn targets(scene: &Scene) -> BTreeMap<StoreId, usize> {
        let mut targets = BTreeMap::new();
        for to in scene.balance().iter().filter_map(Operator::moves_leader_to) {
            *targets.entry(to).or_default() += 1;
        }
        targets
    }

    #[test]
    fn no_leader_is_moved_to_a_witness() {
        let mut scene = Scene::leading([0, 0, 0]);
        for id in 1..=4 {
            scene.regions.report(Scene::region(id).witness(2).build()).unwrap();
        }
        assert_eq!(targets(&scene), BTreeMap::from([(StoreId(3), 2)]));
    }

    #[test]
    fn only_a_caught_up_voter_on_a_living_store_gets_a_leader() {
        let mut scene = Scene::leading([0, 0, 0]);
        for id in 1..=4 {
            let behind = Scene::region(id).pending(2).build();
            scene.regions.report(behind).unwrap();
        }
        assert_eq!(targets(&scene), BTreeMap::from([(StoreId(3), 2)]));
        // Store 3 falls silent.
        scene.now = scene.now.plus_millis(scene.config.stores.disconnected_after_ms);
        scene.stores.heartbeat(StoreId(1), Default::default(), scene.now, 0);
        scene.stores.heartbeat(StoreId(2), Default::default(), scene.now, 0);
        assert!(scene.balance().is_empty());
    }

    #[test]
    fn a_store_that_does_not_respond_is_not_asked_to_give_leaders() {
        let mut scene = Scene::leading([6, 0, 0]);
        scene.now = scene.now.plus_millis(scene.config.stores.disconnected_after_ms);
        for store in [2, 3] {
            scene.stores.heartbeat(StoreId(store), Default::default(), scene.now, 0);
        }
        assert!(scene.balance().is_empty());
        scene.stores.heartbeat(StoreId(1), Default::default(), scene.now, 0);
        assert!(!scene.balance().is_empty());
    }

    #[test]
    fn a_store_with_a_full_disk_sheds_its_leaders_until_it_has_free_space() {
        let mut scene = Scene::leading([4, 4, 4]);
        let mut rounds = |full: &[u64]| {
            for _ in 0..10 {
                scene.wait(scene.config.leader_cooldown_ms);
                for store in full {
                    let stats = StoreStats { capacity: 1_000, ..StoreStats::default() };
                    scene.stores.heartbeat(StoreId(*store), stats, scene.now, 0);
                }
                scene.balance_and_obey();
            }
            scene.led()
        };
        assert_eq!(rounds(&[1]), [0, 6, 6]);
        assert_eq!(rounds(&[1, 3]), [0, 12, 0]);
        assert_eq!(rounds(&[1, 2, 3]), [0, 12, 0], "nobody would do better");
        assert_eq!(rounds(&[]), [4, 4, 4]);
    }
}
