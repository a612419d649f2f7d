//! One balancing round: the regions that it samples, and the operators that it has proposed so far.
//!
//! A store may have hundreds of thousands of regions, so each round samples a different few. The
//! sample is derived from the time, so the same view always yields the same proposals.

use std::collections::{BTreeSet, HashSet};

use esker_model::mix::splitmix64;
use esker_model::{
    Peer, PeerId, PeerLocation, RegionId, RegionReport, ReplicaChanges, ReplicaKind, StoreId,
};

use super::shares::{Amounts, Goal, Measure, Shares, of_leader, of_replica, together};
use super::{View, affinity, moves, replicas, rule_placement, transferee_on};
use crate::map::{Flows, StoreLoad};
use crate::operator::{Operator, OperatorKind, Status, Step};

/// The delay after a successful split by load before the region is split again. Until then, the
/// load of its parts is unknown.
const SPLIT_COOLDOWN_MS: u64 = 20_000;
/// The delay before a failed split by load is requested again.
pub(super) const SPLIT_RETRY_MS: u64 = 5 * 60_000;

/// The state of one balancing round. Stores are identified by their index in `shares`.
pub(super) struct Round<'a> {
    pub view: &'a View<'a>,
    pub flows: &'a Flows,
    pub shares: Shares,
    pub proposed: Vec<Operator>,
    /// The regions that already have a proposal in this round.
    taken: HashSet<RegionId>,
    /// The number of samples drawn so far, which varies the next sample.
    chosen: u64,
}

/// A leader that is worth moving.
pub(super) struct Transfer<'a> {
    pub report: &'a RegionReport,
    pub to: Peer,
    worth: f64,
}

/// A replica that is worth moving.
pub(super) struct Relocation<'a> {
    pub report: &'a RegionReport,
    from: usize,
    pub to: usize,
    /// Whether leadership moves with the replica.
    leads: bool,
    worth: f64,
}

impl<'a> Round<'a> {
    pub fn new(view: &'a View<'a>, flows: &'a Flows) -> Self {
        Self {
            view,
            flows,
            shares: Shares::of(view, flows),
            proposed: Vec::new(),
            taken: HashSet::new(),
            chosen: 0,
        }
    }

    /// The regions on the store at index `at`.
    pub fn load(&self, at: usize) -> Option<&'a StoreLoad> {
        self.view.regions.load(self.shares.store(at))
    }

    /// A sample of up to `count` of these regions. Each call returns a different one.
    pub fn some(&mut self, regions: &BTreeSet<RegionId>, count: usize) -> Vec<RegionId> {
        self.chosen += 1;
        let Some(from) = any(regions, self.view.now.0.wrapping_add(self.chosen)) else {
            return Vec::new();
        };
        regions.range(from..).chain(regions.range(..from)).take(count).copied().collect()
    }

    /// Flags the stores to skip in this round, so that about `budget` remain. The choice changes
    /// every round. Otherwise, in a very large cluster, stores for which nothing can be done would
    /// starve the others.
    pub fn skipped_stores(&self, budget: usize) -> Vec<bool> {
        (0..self.shares.count()).map(|at| !self.has_turn(at, budget)).collect()
    }

    /// Whether the store at index `at` is examined in this round, rather than
    /// [skipped](Self::skipped_stores).
    pub fn has_turn(&self, at: usize, budget: usize) -> bool {
        let groups = self.shares.count().div_ceil(budget).max(1) as u64;
        splitmix64(self.view.now.0 ^ self.shares.store(at).0).is_multiple_of(groups)
    }

    /// Whether balancing may change a region now: it has no operator or proposal, and its cooldown
    /// has passed.
    fn is_free(&self, region: RegionId, cooldown_ms: u64) -> bool {
        !self.view.is_cooling_down(region, cooldown_ms)
            && !self.taken.contains(&region)
            && self.view.operators.concerning(region).is_none()
    }

    /// The voter on the store at index `at`, if it could lead the region at once, and no rule or
    /// affinity keeps the leader where it is.
    fn can_lead(&self, report: &RegionReport, at: usize) -> Option<Peer> {
        let store = self.shares.store(at);
        let transferee = transferee_on(report, store)?;
        let is_able = self.shares.may_lead(at)
            && self.shares.may_transfer(at)
            && !rule_placement::keeps_leader(self.view, report, store);
        is_able.then_some(transferee)
    }

    /// The most valuable leader transfer among `regions`. If `only_to` is given, only transfers to
    /// the store at that index are considered.
    pub fn best_transfer(
        &self,
        regions: impl IntoIterator<Item = RegionId>,
        only_to: Option<usize>,
        goal: &Goal,
    ) -> Option<Transfer<'a>> {
        let view = self.view;
        let mut best: Option<Transfer<'a>> = None;
        for region in regions {
            let Some(report) = view.regions.get(region) else { continue };
            let Some(from) = self.shares.place(report.leader.store) else { continue };
            // The regions of a store that does not respond elect new leaders by themselves.
            let is_able = self.shares.is_live(from) && self.shares.may_transfer(from);
            if !is_able || !self.is_free(region, view.config.leader_cooldown_ms) {
                continue;
            }
            let amounts = of_leader(self.flows.of(region));
            for peer in &report.region.peers {
                let Some(to) = self.shares.place(peer.store) else { continue };
                if only_to.is_some_and(|only| only != to) {
                    continue;
                }
                let Some(peer) = self.can_lead(report, to) else { continue };
                let Some(worth) = self.shares.worth(from, to, &amounts, goal) else { continue };
                if best.as_ref().is_none_or(|best| worth > best.worth) {
                    best = Some(Transfer { report, to: peer, worth });
                }
            }
        }
        best
    }

    /// The best transfer for evicting a region's leader: to the ready voter whose store leads the
    /// fewest regions relative to its share. If the leader's disk is full, a store that should not
    /// lead is the last resort. `None` if no voter can take over.
    pub fn successor(&self, region: RegionId) -> Option<Transfer<'a>> {
        let report: &'a RegionReport = self.view.regions.get(region)?;
        if self.taken.contains(&region) || self.view.operators.concerning(region).is_some() {
            return None;
        }
        let able = report.region.peers.iter().filter_map(|peer| {
            let at = self.shares.place(peer.store)?;
            Some((self.shares.level(at, Measure::Leaders)?, self.can_lead(report, at)?))
        });
        let best = able
            .min_by(|one, other| one.0.total_cmp(&other.0).then(one.1.store.cmp(&other.1.store)));
        let to = best.map(|(_, to)| to).or_else(|| self.last_resort(report))?;
        Some(Transfer { report, to, worth: 0.0 })
    }

    /// The best voter that [relieves](View::relieves_full_disk) the leader. If its store is at its
    /// limit of transfers, returns `None`, so that the region waits for it.
    fn last_resort(&self, report: &RegionReport) -> Option<Peer> {
        let stores = report.region.peers.iter().map(|peer| peer.store);
        let stores = stores.filter(|store| self.view.relieves_full_disk(report, *store));
        let best = stores.filter_map(|store| transferee_on(report, store)).min_by_key(|peer| {
            let policy = self.view.config.tuning.store(peer.store);
            let at = self.shares.place(peer.store);
            let leaders = at.map(|at| self.shares.has(at, Measure::Leaders) as u64);
            (policy.leads_nothing, policy.is_slow, policy.leader_weight == 0, leaders, peer.store)
        });
        best.filter(|peer| {
            self.shares.place(peer.store).is_some_and(|at| self.shares.may_transfer(at))
        })
    }

    /// Proposes to move a leader.
    pub fn transfer(&mut self, transfer: Transfer<'a>, kind: OperatorKind, why: &str) {
        let Transfer { report, to, .. } = transfer;
        let (region, from) = (report.region.id, report.leader.store);
        let step = Step::TransferLeader { from, to: PeerLocation::from(to) };
        let reason = format!("region {region}: {why}");
        self.proposed.push(Operator::plan(report, kind, reason, vec![step], self.view.now));
        self.taken.insert(region);
        if let Some((from, to)) = self.shares.place(from).zip(self.shares.place(to.store)) {
            self.shares.transfer(from, to, &of_leader(self.flows.of(region)));
        }
    }

    /// The load that moves with a replica, including the leader's load if `leads`.
    fn amounts(&self, report: &RegionReport, leads: bool) -> Amounts {
        let flow = self.flows.of(report.region.id);
        let held = of_replica(report, flow);
        if leads { together(&of_leader(flow), &held) } else { held }
    }

    /// The index of the store that will lead a region after its leader's replica has moved to `to`
    /// without the leadership. That is another voter if one can take over, and otherwise `to`.
    fn transferee(&self, report: &RegionReport, to: usize) -> usize {
        let transferee = moves::transferee(self.view, report, None, |_| true);
        transferee.and_then(|transferee| self.shares.place(transferee.store)).unwrap_or(to)
    }

    /// The imbalance added when the transferee takes over the region's client load. Its extra
    /// leader is not counted: moving any other leader compensates for that, and otherwise regions
    /// with one replica could hardly move.
    fn transferee_imbalance(&self, report: &RegionReport, from: usize, to: usize) -> f64 {
        let mut asked = of_leader(self.flows.of(report.region.id));
        asked[Measure::Leaders as usize] = 0.0;
        self.shares.upset(from, self.transferee(report, to), &asked)
    }

    /// The most valuable move of a replica of one of `regions` off the store `from`. Each region is
    /// considered for the first of `targets` that can take it. With `leads`, leadership moves too,
    /// so only regions that `from` leads qualify.
    pub fn best_relocation(
        &self,
        regions: impl IntoIterator<Item = RegionId>,
        from: usize,
        targets: &[usize],
        leads: bool,
        goal: &Goal,
    ) -> Option<Relocation<'a>> {
        let (view, store) = (self.view, self.shares.store(from));
        let mut best: Option<(bool, Relocation<'a>)> = None;
        for region in regions {
            let Some(report) = view.regions.get(region) else { continue };
            // Prefer followers, because moving a leader costs its clients a retry.
            let is_follower = report.leader.store != store;
            let is_meant = !(leads && is_follower) && self.may_move(report, store);
            if !is_meant || !self.is_free(region, view.config.region_cooldown_ms) {
                continue;
            }
            let amounts = self.amounts(report, leads);
            let is_free = |to: &usize| report.region.peer_on(self.shares.store(*to)).is_none();
            for to in targets.iter().copied().filter(is_free) {
                let least = best.as_ref().map(|(follows, best)| (*follows, best.worth));
                let transfers_leadership = !is_follower && !leads;
                let upset = if transfers_leadership {
                    self.transferee_imbalance(report, from, to)
                } else {
                    0.0
                };
                // The region may be too large for this store's share, and not for the next one's.
                let Some(worth) = self.shares.worth_beside(from, to, &amounts, goal, upset) else {
                    continue;
                };
                // The remaining targets are fuller, so they cannot beat the best move.
                if least.is_some_and(|least| (is_follower, worth) <= least) {
                    break;
                }
                let target = self.shares.store(to);
                let may_hold = view.may_hold(report, store, target);
                if !may_hold || leads && rule_placement::keeps_leader(view, report, target) {
                    continue;
                }
                // A region that is still converging on its rule may have freed this store for
                // another replica.
                if view.is_whole(report) && !replicas::awaits_rule(view, report) {
                    best = Some((is_follower, Relocation { report, from, to, leads, worth }));
                }
                break;
            }
        }
        best.map(|(_, relocation)| relocation)
    }

    /// Whether the region's replica on `store` has data that can be copied elsewhere now. It does
    /// not move while another replica awaits replacement, because the repair would use the new copy
    /// to replace the lost replica instead.
    fn may_move(&self, report: &RegionReport, store: StoreId) -> bool {
        let has_data = |peer: &Peer| ReplicaKind::from(peer) != ReplicaKind::Witness;
        let is_lost = |peer: &Peer| self.view.health(peer.store).must_be_left();
        let leader = self.shares.place(report.leader.store);
        report.region.peer_on(store).is_some_and(has_data)
            && !report.region.peers.iter().any(is_lost)
            && leader.is_some_and(|leader| self.shares.may_send(leader))
            && !self.is_chosen(report.region.id)
            && affinity::store_of(self.view, report) != Some(store)
    }

    /// Whether a user has recently changed the region's replicas, or the region had a recent merge.
    fn is_chosen(&self, region: RegionId) -> bool {
        let last = self.view.operators.last_settled(region);
        let cooldown_ms = self.view.config.merge_cooldown_ms;
        last.is_some_and(|last| self.view.now.millis_since(last.at) < cooldown_ms)
    }

    /// Proposes to move a replica. Returns false if that is not possible now.
    pub fn relocate(
        &mut self,
        relocation: &Relocation<'a>,
        kind: OperatorKind,
        why: &str,
        fresh: &mut dyn FnMut() -> Option<PeerId>,
    ) -> bool {
        let Relocation { report, from, to, leads, .. } = *relocation;
        let region = report.region.id;
        let target = self.shares.store(to);
        let moved = vec![(self.shares.store(from), target)];
        let leader = leads.then_some(target);
        let changes = ReplicaChanges { moved, leader, ..ReplicaChanges::default() };
        let Ok(plan) = moves::plan(self.view, region, &changes, None, fresh) else { return false };
        if plan.steps.is_empty() {
            return false;
        }
        let reason = format!("region {region}: {why}");
        self.proposed.push(Operator::plan(report, kind, reason, plan.steps, self.view.now));
        self.taken.insert(region);
        let amounts = self.amounts(report, leads);
        if let Some(leader) = self.shares.place(report.leader.store) {
            self.shares.relocate(from, to, leader, &amounts);
            if leader == from && !leads {
                let transferee = self.transferee(report, to);
                self.shares.shift(from, transferee, &of_leader(self.flows.of(region)));
            }
        }
        true
    }

    /// Proposes to split a region by load, unless it is busy or a split was requested recently.
    pub fn split_by_load(&mut self, region: RegionId, why: &str) {
        let Some(report) = self.view.regions.get(region) else { return };
        let last = self.view.operators.last_finished(region);
        let was_asked = last.is_some_and(|last| {
            let cooldown_ms = match last.status {
                Status::Success => SPLIT_COOLDOWN_MS,
                _ => SPLIT_RETRY_MS,
            };
            let is_recent = self.view.now.millis_since(last.at) < cooldown_ms;
            last.operator.kind == OperatorKind::Split && is_recent
        });
        if was_asked || !self.is_free(region, 0) {
            return;
        }
        let (reason, steps) = (format!("region {region}: {why}"), vec![Step::SplitByLoad]);
        let operator = Operator::plan(report, OperatorKind::Split, reason, steps, self.view.now);
        self.proposed.push(operator);
        self.taken.insert(region);
    }
}

/// Picks a pseudo-random region, seeded by `number`. Ids may have large gaps, so the range of ids
/// is bisected until one is left, choosing either half with equal probability.
fn any(regions: &BTreeSet<RegionId>, number: u64) -> Option<RegionId> {
    let (mut first, mut last) = (*regions.first()?, *regions.last()?);
    let mut choices = splitmix64(number);
    while first < last {
        let middle = RegionId(first.0 + (last.0 - first.0) / 2);
        match choices % 2 {
            0 => last = *regions.range(..=middle).next_back()?,
            _ => first = *regions.range(RegionId(middle.0 + 1)..).next()?,
        }
        choices >>= 1;
    }
    Some(first)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_region_of_a_store_has_its_turn_however_large_the_gaps_between_their_ids_are() {
        // After a recovery of placement, ids jump ahead by a billion.
        let begins = [1, 1_000_000_000, 2_000_000_000];
        let ids = begins.into_iter().flat_map(|begin| (0..400).map(move |id| begin + id * 4));
        let regions: BTreeSet<RegionId> = ids.map(RegionId).collect();
        let chosen: BTreeSet<RegionId> =
            (0..40_000).filter_map(|second| any(&regions, second * 500_000_000)).collect();
        assert_eq!(chosen, regions);
        assert_eq!(any(&BTreeSet::new(), 1), None);
    }
}
