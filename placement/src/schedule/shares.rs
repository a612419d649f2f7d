//! Store shares: each store's amount of every balanced measure, and its fair share of that.
//!
//! A store's *level* in a measure is its amount divided by its share, so at 1.1 it has a tenth too
//! much. By default all stores have equal shares of the leaders, and shares of the data in
//! proportion to their disks. A user may give a store other weights. Running operators count as if
//! they had succeeded.
//!
//! **A move must be worthwhile** ([`Shares::worth`]). It evens out two stores in some measures, and
//! may unbalance them in others. The gain must outweigh that loss. So every move of every scheduler
//! lowers the sum of all squared differences, and the moves come to an end even though the
//! schedulers have different goals. No move reverses the difference in its own goal's measure,
//! unless the reversed difference is much smaller ([`Goal::max_overshoot`]).
//!
//! Differences between small amounts do not matter, so each measure has a minimum share. No replica
//! is copied to balance the client load of a store that is not [`busy`].

use std::cmp::Ordering;
use std::collections::HashMap;

use esker_model::{RegionReport, StoreId};

use super::View;
use crate::map::{BUSY_THRESHOLD, Flow, Flows, Store, StoreHealth, StoreState};
use crate::operator::{Operator, StoreHeadroom};

/// A quantity that is balanced across the stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Measure {
    /// The number of regions that a store leads.
    Leaders,
    /// Client requests per second to the regions that a store leads.
    Requests,
    BytesRead,
    KeysRead,
    /// The total size of a store's replicas, in bytes.
    Data,
    /// The number of a store's replicas.
    Replicas,
    /// Bytes written per second to a store's replicas.
    BytesWritten,
    KeysWritten,
}

const MEASURE_COUNT: usize = 8;

/// One amount for each [`Measure`].
pub type Amounts = [f64; MEASURE_COUNT];

/// The minimum share of a store in each measure, chosen so that 1 % of it is negligible. A store
/// can serve many more requests than this minimum. But a leader transfer is nearly free, and users
/// notice a store that has three times the requests of the others.
const MIN_SHARES: Amounts = [
    25.0,
    1_500.0,
    BUSY_THRESHOLD.bytes_read as f64,
    BUSY_THRESHOLD.keys_read as f64,
    (4u64 << 30) as f64,
    200.0,
    BUSY_THRESHOLD.bytes_written as f64,
    BUSY_THRESHOLD.keys_written as f64,
];

/// See [`busy`].
const BUSY_THRESHOLDS: Amounts = [
    0.0,
    BUSY_THRESHOLD.requests as f64,
    BUSY_THRESHOLD.bytes_read as f64,
    BUSY_THRESHOLD.keys_read as f64,
    0.0,
    0.0,
    BUSY_THRESHOLD.bytes_written as f64,
    BUSY_THRESHOLD.keys_written as f64,
];

/// The load at which a store counts as busy. Zero for the measures that are not rates.
pub fn busy(measure: Measure) -> f64 {
    BUSY_THRESHOLDS[measure as usize]
}

/// The weight of an imbalance in each measure. Reads appear in three measures and writes in two, so
/// they divide their weight. One region more or less costs a store little, so replica count yields
/// to data size. While no store is busy, client load also yields to the other measures: see
/// `Shares::effects`.
const MEASURE_WEIGHTS: Amounts = [1.0, 1.0 / 3.0, 1.0 / 3.0, 1.0 / 3.0, 1.0, 0.2, 0.5, 0.5];

/// Smaller differences are rounding errors.
pub(super) const ROUNDING_EPSILON: f64 = 1e-9;

fn in_order(one: &(f64, usize), other: &(f64, usize)) -> Ordering {
    one.0.total_cmp(&other.0).then(one.1.cmp(&other.1))
}

/// The load that a region puts on the store that leads it.
pub fn of_leader(flow: Flow) -> Amounts {
    let (requests, bytes, keys) = (flow.requests, flow.bytes_read, flow.keys_read);
    [1.0, requests as f64, bytes as f64, keys as f64, 0.0, 0.0, 0.0, 0.0]
}

/// The load that a region puts on each store that holds its data.
pub fn of_replica(report: &RegionReport, flow: Flow) -> Amounts {
    let (bytes, keys) = (flow.bytes_written as f64, flow.keys_written as f64);
    [0.0, 0.0, 0.0, 0.0, report.approximate_size as f64, 1.0, bytes, keys]
}

/// The sum of two loads.
pub fn together(one: &Amounts, other: &Amounts) -> Amounts {
    std::array::from_fn(|at| one[at] + other[at])
}

/// The purpose of a move, and the conditions that it must meet.
#[derive(Clone, Copy, Debug)]
pub struct Goal {
    pub measure: Measure,
    /// The difference between two stores' levels above which a move is considered.
    pub gap: f64,
    /// The move must remove this many times the imbalance that it adds.
    pub min_gain_ratio: f64,
    /// The largest reversed difference that the move may leave, as a fraction of the original one.
    /// It is always below one, so that the same load is never moved back.
    pub max_overshoot: f64,
    /// The highest level that the receiving store may have.
    pub ceiling: Option<f64>,
}

/// The effect of a move on one measure.
struct Effect {
    /// The measure's index in [`Amounts`].
    at: usize,
    /// How far the source's level is above the target's before the move.
    before: f64,
    after: f64,
    /// The decrease in the sum of squared differences. Negative if the move adds imbalance.
    change: f64,
}

/// One store's amounts and shares.
#[derive(Clone, Debug)]
struct Row {
    store: StoreId,
    has: Amounts,
    /// Zero in a measure of which the store should have nothing.
    share: Amounts,
    /// The store's relative weights for leaders and for data. Zero if it should receive none.
    weights: (f64, f64),
    is_live: bool,
    headroom: StoreHeadroom,
}

impl Row {
    fn new(view: &View<'_>, flows: &Flows, store: &Store) -> Self {
        let id = store.descriptor.id;
        let (load, policy) = (view.regions.load(id), view.config.tuning.store(id));
        let health = view.health(id);
        let is_good = health == StoreHealth::Good;
        let leads = load.map_or(0, |load| load.leaders.len());
        let replicas = load.map_or(0, |load| load.replicas.len());
        let (led, held) = (flows.led_by(id), flows.held_by(id));
        let mut has = of_leader(led);
        has[Measure::Leaders as usize] = leads as f64;
        has[Measure::Data as usize] = load.map_or(0, |load| load.size) as f64;
        has[Measure::Replicas as usize] = replicas as f64;
        has[Measure::BytesWritten as usize] = held.bytes_written as f64;
        has[Measure::KeysWritten as usize] = held.keys_written as f64;
        let leader_weight = if is_good && !view.should_shed_leaders(id) {
            f64::from(policy.leader_weight)
        } else {
            0.0
        };
        let data_weight = if is_good { f64::from(policy.data_weight) } else { 0.0 };
        let mut headroom = view.operators.headroom(id);
        // A store with a full or slow disk gets no new replica. A store of weight 0 would only give
        // it away again.
        if !view.has_free_disk(store) || view.is_slow(store) || view.has_no_data_weight(id) {
            headroom.incoming = 0;
        }
        headroom.incoming = headroom.incoming.min(view.pending_headroom(id));
        Self {
            store: id,
            has,
            share: [0.0; MEASURE_COUNT],
            weights: (leader_weight, data_weight),
            is_live: health.is_live(),
            headroom,
        }
    }
}

/// The amounts and fair shares of all stores.
#[derive(Clone, Debug)]
pub struct Shares {
    rows: Vec<Row>,
    row_index: HashMap<StoreId, usize>,
    /// The share of an average store.
    mean: Amounts,
}

impl Shares {
    /// The shares as they will be when all running operators have succeeded.
    pub fn of(view: &View<'_>, flows: &Flows) -> Self {
        let known = view.stores.iter();
        let known: Vec<&Store> =
            known.filter(|store| store.descriptor.state != StoreState::Tombstone).collect();
        let mut rows: Vec<Row> = known.iter().map(|store| Row::new(view, flows, store)).collect();
        // Data weights scale with disk capacity. A disk of unknown size counts as an average one.
        let sizes = known.iter().map(|store| store.stats.capacity as f64);
        let sizes: Vec<f64> = sizes.filter(|size| *size > 0.0).collect();
        let average = sizes.iter().sum::<f64>() / sizes.len().max(1) as f64;
        for (row, store) in rows.iter_mut().zip(&known) {
            if average > 0.0 && store.stats.capacity > 0 {
                row.weights.1 *= store.stats.capacity as f64 / average;
            }
        }
        let row_index = rows.iter().enumerate().map(|(at, row)| (row.store, at)).collect();
        let mut shares = Self { rows, row_index, mean: [0.0; MEASURE_COUNT] };
        for operator in view.operators.iter() {
            shares.anticipate(view, flows, operator);
        }
        shares.assign_shares();
        shares
    }

    /// Counts a running operator as if it had succeeded.
    fn anticipate(&mut self, view: &View<'_>, flows: &Flows, operator: &Operator) {
        let Some(report) = view.regions.get(operator.region) else { return };
        let (flow, outcome) = (flows.of(operator.region), operator.outcome(report));
        let held = of_replica(report, flow);
        for (stores, sign) in [(&outcome.added, 1.0), (&outcome.removed, -1.0)] {
            for store in stores {
                self.add(*store, &held, sign);
            }
        }
        if let Some(to) = outcome.leader {
            let led = of_leader(flow);
            self.add(report.leader.store, &led, -1.0);
            self.add(to, &led, 1.0);
        }
    }

    fn add(&mut self, store: StoreId, amounts: &Amounts, sign: f64) {
        if let Some(at) = self.place(store) {
            for (has, amount) in self.rows[at].has.iter_mut().zip(amounts) {
                *has = (*has + sign * amount).max(0.0);
            }
        }
    }

    /// Divides each measure's total among the stores by weight. Stores of weight zero do not
    /// contribute to the total.
    fn assign_shares(&mut self) {
        for (at, least) in MIN_SHARES.iter().enumerate() {
            let of_leaders = at < Measure::Data as usize;
            let weight = |row: &Row| if of_leaders { row.weights.0 } else { row.weights.1 };
            let weights: f64 = self.rows.iter().map(weight).sum();
            let count = self.rows.iter().filter(|row| weight(row) > 0.0).count().max(1) as f64;
            let with_some = self.rows.iter().filter(|row| weight(row) > 0.0);
            let all = with_some.map(|row| row.has[at]).sum::<f64>().max(least * count);
            self.mean[at] = all / count;
            for row in &mut self.rows {
                row.share[at] = if weights > 0.0 { all * weight(row) / weights } else { 0.0 };
            }
        }
    }

    /// The number of stores. The other methods identify a store by its index, from zero to this
    /// count.
    pub fn count(&self) -> usize {
        self.rows.len()
    }

    /// The index of a store.
    pub fn place(&self, store: StoreId) -> Option<usize> {
        self.row_index.get(&store).copied()
    }

    /// The store at an index.
    pub fn store(&self, at: usize) -> StoreId {
        self.rows[at].store
    }

    /// Whether the store at index `at` responds.
    pub fn is_live(&self, at: usize) -> bool {
        self.rows[at].is_live
    }

    /// A store's amount of a measure.
    pub fn has(&self, at: usize, measure: Measure) -> f64 {
        self.rows[at].has[measure as usize]
    }

    /// A store's fair share of a measure. Zero if it should have none.
    pub fn share(&self, at: usize, measure: Measure) -> f64 {
        self.rows[at].share[measure as usize]
    }

    /// A store's amount of a measure, divided by its share. `None` if its share is zero.
    pub fn level(&self, at: usize, measure: Measure) -> Option<f64> {
        let share = self.share(at, measure);
        (share > 0.0).then(|| self.has(at, measure) / share)
    }

    /// The share of an average store.
    pub fn mean(&self, measure: Measure) -> f64 {
        self.mean[measure as usize]
    }

    /// The average level.
    pub fn middle(&self, measure: Measure) -> f64 {
        let levels = (0..self.count()).filter_map(|at| self.level(at, measure));
        let (sum, count) =
            levels.fold((0.0, 0.0), |(sum, count), level| (sum + level, count + 1.0));
        if count > 0.0 { sum / count } else { 0.0 }
    }

    /// The level and index of each store that has a share and satisfies `is_meant`.
    fn levels(
        &self,
        measure: Measure,
        is_meant: impl Fn(usize) -> bool,
    ) -> impl Iterator<Item = (f64, usize)> {
        let meant = (0..self.count()).filter(move |at| is_meant(*at));
        meant.filter_map(move |at| Some((self.level(at, measure)?, at)))
    }

    /// The store with the highest level among those that satisfy `is_meant`. Ties go to the lowest
    /// index.
    pub fn most(&self, measure: Measure, is_meant: impl Fn(usize) -> bool) -> Option<usize> {
        let levels = self.levels(measure, is_meant);
        let most = levels.max_by(|one, other| one.0.total_cmp(&other.0).then(other.1.cmp(&one.1)));
        most.map(|(_, at)| at)
    }

    /// The `count` stores with the lowest levels among those that satisfy `is_meant`, lowest first.
    pub fn lowest(
        &self,
        measure: Measure,
        count: usize,
        is_meant: impl Fn(usize) -> bool,
    ) -> Vec<usize> {
        let mut levels: Vec<_> = self.levels(measure, is_meant).collect();
        // Avoid a full sort: there may be a thousand stores, and this runs for every move.
        if levels.len() > count {
            levels.select_nth_unstable_by(count, in_order);
            levels.truncate(count);
        }
        levels.sort_unstable_by(in_order);
        levels.into_iter().map(|(_, at)| at).collect()
    }

    /// The total amount that stores hold beyond their shares. Stores with a share of zero are not
    /// counted.
    pub fn surplus(&self, measure: Measure) -> f64 {
        let meant = (0..self.count()).filter(|at| self.share(*at, measure) > 0.0);
        meant.map(|at| (self.has(at, measure) - self.share(at, measure)).max(0.0)).sum()
    }

    /// Whether a store should lead regions.
    pub fn may_lead(&self, at: usize) -> bool {
        self.rows[at].weights.0 > 0.0
    }

    /// Whether a store may take part in one more leader transfer.
    pub fn may_transfer(&self, at: usize) -> bool {
        self.rows[at].headroom.leaders > 0
    }

    /// Whether one more replica may be copied to a store.
    pub fn may_receive(&self, at: usize) -> bool {
        self.rows[at].headroom.incoming > 0
    }

    /// Whether one more replica may be copied from a store.
    pub fn may_send(&self, at: usize) -> bool {
        self.rows[at].headroom.outgoing > 0
    }

    /// The net gain of moving `amounts` from one store to another, or `None` if the move is not
    /// worthwhile.
    pub fn worth(&self, from: usize, to: usize, amounts: &Amounts, goal: &Goal) -> Option<f64> {
        self.worth_beside(from, to, amounts, goal, 0.0)
    }

    /// Like `worth`, for a move that also adds the imbalance `upset` elsewhere: see
    /// [`Shares::upset`].
    pub fn worth_beside(
        &self,
        from: usize,
        to: usize,
        amounts: &Amounts,
        goal: &Goal,
        mut upset: f64,
    ) -> Option<f64> {
        let level = self.level(to, goal.measure)?;
        if amounts[goal.measure as usize] <= 0.0 || goal.ceiling.is_some_and(|most| level > most) {
            return None;
        }
        // A store of weight 0 has no share of the replicas, so moving any replica off it is
        // worthwhile.
        if goal.measure == Measure::Replicas && self.level(from, goal.measure).is_none() {
            return Some(1.0);
        }
        let mut evened = 0.0;
        for Effect { at, before, after, change } in self.effects(from, to, amounts) {
            let is_goal = at == goal.measure as usize;
            debug_assert!(
                goal.max_overshoot < 1.0,
                "a move that may reverse a difference would be undone"
            );
            let overshoots = after < -ROUNDING_EPSILON - goal.max_overshoot * before;
            if is_goal && (before <= goal.gap + ROUNDING_EPSILON || overshoots) {
                return None;
            }
            if change > 0.0 { evened += change } else { upset -= change }
        }
        let is_worth = evened > 0.0 && evened >= upset * goal.min_gain_ratio;
        is_worth.then_some(evened - upset)
    }

    /// The imbalance that moving `amounts` from one store to another adds, ignoring any that it
    /// removes.
    pub fn upset(&self, from: usize, to: usize, amounts: &Amounts) -> f64 {
        self.effects(from, to, amounts).map(|effect| (-effect.change).max(0.0)).sum()
    }

    /// The effect of a move on each measure that it changes and in which both stores have a share.
    fn effects(&self, from: usize, to: usize, amounts: &Amounts) -> impl Iterator<Item = Effect> {
        let (giver, taker) = (&self.rows[from], &self.rows[to]);
        amounts.iter().enumerate().filter_map(move |(at, amount)| {
            let (share, other) = (giver.share[at], taker.share[at]);
            if *amount <= 0.0 || share <= 0.0 || other <= 0.0 {
                return None;
            }
            let before = giver.has[at] / share - taker.has[at] / other;
            let after = before - amount / share - amount / other;
            let weight = MEASURE_WEIGHTS[at] / self.mean[at].max(BUSY_THRESHOLDS[at]);
            Some(Effect { at, before, after, change: weight * amount * (before + after) })
        })
    }

    /// Accounts for a proposed leader transfer.
    pub fn transfer(&mut self, from: usize, to: usize, amounts: &Amounts) {
        self.shift(from, to, amounts);
        for at in [from, to] {
            let leaders = &mut self.rows[at].headroom.leaders;
            *leaders = leaders.saturating_sub(1);
        }
    }

    /// Accounts for a proposed replica move. The data is copied from the store `leader`.
    pub fn relocate(&mut self, from: usize, to: usize, leader: usize, amounts: &Amounts) {
        self.shift(from, to, amounts);
        // A large copy uses up the rate limits of both stores, so only one starts per round.
        let is_large = amounts[Measure::Data as usize] > LARGE_REPLICA_BYTES;
        let headroom = &mut self.rows[to].headroom.incoming;
        *headroom = if is_large { 0 } else { headroom.saturating_sub(1) };
        let headroom = &mut self.rows[leader].headroom.outgoing;
        *headroom = if is_large { 0 } else { headroom.saturating_sub(1) };
    }

    /// Moves `amounts` between two stores, without using their headroom for operators.
    pub fn shift(&mut self, from: usize, to: usize, amounts: &Amounts) {
        for (at, amount) in amounts.iter().enumerate() {
            let has = &mut self.rows[from].has[at];
            *has = (*has - amount).max(0.0);
            self.rows[to].has[at] += amount;
        }
    }
}

/// The size above which a replica takes a noticeable time to copy.
const LARGE_REPLICA_BYTES: f64 = (1u64 << 20) as f64;
