//! Store shares: each store's amount of every balanced measure, and its fair share of that.
//!
//! A store's *level* is what it has divided by its share. At 1.1 it has a tenth too much. A usual store has
//! the same share of the leaders as any other, and of the data a share that fits its disk. A user may give
//! it another weight. Running operators count as if they had succeeded.
//!
//! **A move has to be worth it** ([`Shares::worth`]). It evens out two stores in some measures, and may
//! drive them apart in others. What it evens out must outweigh that. The sum of all differences, squared,
//! falls with every move of every scheduler, so the moves come to an end, however the schedulers differ in
//! what they want. And no move turns a difference around in what it is made for, unless much less of it is left
//! ([`Goal::max_overshoot`]).
//!
//! Where there is little of something, differences do not matter: each measure has a least share. What costs a
//! copy is not moved for what clients do with a store that is not [`busy`].

use std::cmp::Ordering;
use std::collections::HashMap;

use esker_model::{RegionReport, StoreId};

use super::View;
use crate::map::{BUSY_THRESHOLD, Flow, Flows, Store, StoreHealth, StoreState};
use crate::operator::{Operator, StoreHeadroom};

/// Something that is spread over the stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Measure {
    /// Regions that a store leads.
    Leaders,
    /// What clients ask of the regions that a store leads, in a second.
    Requests,
    BytesRead,
    KeysRead,
    /// Bytes of a store's replicas.
    Data,
    /// The number of its replicas.
    Replicas,
    /// What is written to its replicas in a second.
    BytesWritten,
    KeysWritten,
}

const MEASURE_COUNT: usize = 8;

/// So much of each [`Measure`].
pub type Amounts = [f64; MEASURE_COUNT];

/// The least share of a store. A hundredth of it makes no difference to anybody. A store has time for many more
/// requests than this. But a leader moves at next to no cost, and users see a store that has thrice as many as the
/// others.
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

/// With how much of something a store is busy. Zero for what it only has.
pub fn busy(measure: Measure) -> f64 {
    BUSY_THRESHOLDS[measure as usize]
}

/// What a difference weighs. What is read shows in three measures, and what is written in two. A region more or
/// less costs a store little, so the number of regions yields to their data. And where no store is busy, what
/// clients do yields to the other measures.
const MEASURE_WEIGHTS: Amounts = [1.0, 1.0 / 3.0, 1.0 / 3.0, 1.0 / 3.0, 1.0, 0.2, 0.5, 0.5];

/// Differences that are smaller come from rounding.
pub(super) const ROUNDING_EPSILON: f64 = 1e-9;

fn in_order(one: &(f64, usize), other: &(f64, usize)) -> Ordering {
    one.0.total_cmp(&other.0).then(one.1.cmp(&other.1))
}

/// What a region adds to the store that leads it.
pub fn of_leader(flow: Flow) -> Amounts {
    let (requests, bytes, keys) = (flow.requests, flow.bytes_read, flow.keys_read);
    [1.0, requests as f64, bytes as f64, keys as f64, 0.0, 0.0, 0.0, 0.0]
}

/// What a region adds to each store that has its data.
pub fn of_replica(report: &RegionReport, flow: Flow) -> Amounts {
    let (bytes, keys) = (flow.bytes_written as f64, flow.keys_written as f64);
    [0.0, 0.0, 0.0, 0.0, report.approximate_size as f64, 1.0, bytes, keys]
}

/// Both.
pub fn together(one: &Amounts, other: &Amounts) -> Amounts {
    std::array::from_fn(|at| one[at] + other[at])
}

/// What a move is made for.
#[derive(Clone, Copy, Debug)]
pub struct Goal {
    pub measure: Measure,
    /// The levels of two stores must differ by more than this.
    pub gap: f64,
    /// What the move evens out must be worth so many times what it upsets.
    pub min_gain_ratio: f64,
    /// Which part of the difference there may be afterwards the other way round. Always less than one: then the same
    /// thing does not move back for what is left.
    pub max_overshoot: f64,
    /// The highest level of a store that gets something.
    pub ceiling: Option<f64>,
}

/// What a move does to one measure.
struct Effect {
    /// The measure's place in [`Amounts`].
    at: usize,
    /// By how much the giver's level is above the taker's.
    before: f64,
    after: f64,
    /// By so much falls the sum of the squares.
    change: f64,
}

/// One store.
#[derive(Clone, Debug)]
struct Row {
    store: StoreId,
    has: Amounts,
    /// Zero where the store is to have none.
    share: Amounts,
    /// How much it leads, and how much data it has, beside other stores. Zero if it is to get none.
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
        // A disk that does not keep up gets no more to do. A store of weight 0 would give the replica away again.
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

/// All stores with what they have and what their shares are.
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
        // A disk twice as large gets twice as much. One of unknown size counts as an average one.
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

    /// Gives each store its share of what those have that are to have some.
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

    /// How many stores there are. Each is named by its place among them.
    pub fn count(&self) -> usize {
        self.rows.len()
    }

    /// The place of a store.
    pub fn place(&self, store: StoreId) -> Option<usize> {
        self.row_index.get(&store).copied()
    }

    /// The store at a place.
    pub fn store(&self, at: usize) -> StoreId {
        self.rows[at].store
    }

    /// Whether the store at a place responds.
    pub fn is_live(&self, at: usize) -> bool {
        self.rows[at].is_live
    }

    /// What a store has of something.
    pub fn has(&self, at: usize, measure: Measure) -> f64 {
        self.rows[at].has[measure as usize]
    }

    /// A store's share of something; zero if it is to have none.
    pub fn share(&self, at: usize, measure: Measure) -> f64 {
        self.rows[at].share[measure as usize]
    }

    /// What a store has of something, divided by its share. `None` if it is to have none.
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

    /// The levels of some of the stores that are to have something.
    fn levels(
        &self,
        measure: Measure,
        is_meant: impl Fn(usize) -> bool,
    ) -> impl Iterator<Item = (f64, usize)> {
        let meant = (0..self.count()).filter(move |at| is_meant(*at));
        meant.filter_map(move |at| Some((self.level(at, measure)?, at)))
    }

    /// Of some stores, the one that has most for its share. Of equals it is the first.
    pub fn most(&self, measure: Measure, is_meant: impl Fn(usize) -> bool) -> Option<usize> {
        let levels = self.levels(measure, is_meant);
        let most = levels.max_by(|one, other| one.0.total_cmp(&other.0).then(other.1.cmp(&one.1)));
        most.map(|(_, at)| at)
    }

    /// Of some stores, so many that have least for their shares. The one that has least comes first.
    pub fn lowest(
        &self,
        measure: Measure,
        count: usize,
        is_meant: impl Fn(usize) -> bool,
    ) -> Vec<usize> {
        let mut levels: Vec<_> = self.levels(measure, is_meant).collect();
        // There may be a thousand stores, and this is asked for each move.
        if levels.len() > count {
            levels.select_nth_unstable_by(count, in_order);
            levels.truncate(count);
        }
        levels.sort_unstable_by(in_order);
        levels.into_iter().map(|(_, at)| at).collect()
    }

    /// What the stores that are to have something have beyond their shares, all together.
    pub fn surplus(&self, measure: Measure) -> f64 {
        let meant = (0..self.count()).filter(|at| self.share(*at, measure) > 0.0);
        meant.map(|at| (self.has(at, measure) - self.share(at, measure)).max(0.0)).sum()
    }

    /// Whether a store is to lead regions.
    pub fn may_lead(&self, at: usize) -> bool {
        self.rows[at].weights.0 > 0.0
    }

    /// Whether a store may take part in one more transfer of a leader.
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

    /// What it is worth to move so much from one store to another. `None` if it is not worth it.
    pub fn worth(&self, from: usize, to: usize, amounts: &Amounts, goal: &Goal) -> Option<f64> {
        self.worth_beside(from, to, amounts, goal, 0.0)
    }

    /// The same for a move that upsets so much elsewhere: see [`Shares::upset`].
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
        // A store of weight 0 has no share of the replicas, so each that leaves it is worth the move.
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

    /// What it upsets to move so much from one store to another, whatever it evens out.
    pub fn upset(&self, from: usize, to: usize, amounts: &Amounts) -> f64 {
        self.effects(from, to, amounts).map(|effect| (-effect.change).max(0.0)).sum()
    }

    /// What a move does to each measure that it changes, and of which both stores are to have something.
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

    /// Counts a leader as moved.
    pub fn transfer(&mut self, from: usize, to: usize, amounts: &Amounts) {
        self.shift(from, to, amounts);
        for at in [from, to] {
            let leaders = &mut self.rows[at].headroom.leaders;
            *leaders = leaders.saturating_sub(1);
        }
    }

    /// Counts a replica as moved, which is copied from the store that leads its region.
    pub fn relocate(&mut self, from: usize, to: usize, leader: usize, amounts: &Amounts) {
        self.shift(from, to, amounts);
        // Of large ones, only one begins at a time: the store has to have the time for it.
        let is_large = amounts[Measure::Data as usize] > LARGE_REPLICA_BYTES;
        let headroom = &mut self.rows[to].headroom.incoming;
        *headroom = if is_large { 0 } else { headroom.saturating_sub(1) };
        let headroom = &mut self.rows[leader].headroom.outgoing;
        *headroom = if is_large { 0 } else { headroom.saturating_sub(1) };
    }

    /// Counts so much as moved, which takes none of the stores' headroom for operators.
    pub fn shift(&mut self, from: usize, to: usize, amounts: &Amounts) {
        for (at, amount) in amounts.iter().enumerate() {
            let has = &mut self.rows[from].has[at];
            *has = (*has - amount).max(0.0);
            self.rows[to].has[at] += amount;
        }
    }
}

/// Bytes of a replica that takes a while to copy.
const LARGE_REPLICA_BYTES: f64 = (1u64 << 20) as f64;
