//! Scatter: spreads the replicas and leaders of a group of regions over the stores, at the request
//! of a user or a client.
//!
//! A plan lists the changes for each region. The regions are then changed one by one, like a user's
//! manual changes ([`super::moves`]). The group is spread as a whole: replicas, and then leaders,
//! move one at a time from the store that has the most of the group's to one that has the fewest.
//! Ties are broken by the stores' total counts. A move that does not improve the spread is not
//! made.
//!
//! No replica moves to a worse store, as judged by the rules and the stores' labels. A badly placed
//! replica first moves to a better store. A region with no useful move stays as it is.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use esker_model::{
    DownPeer, NewReplica, RegionId, RegionReport, ReplicaChanges, ReplicaKind, StoreId,
};
use thiserror::Error;

use super::fit::{self, Fit};
use super::moves::{self, MoveError};
use super::{View, replicas};
use crate::operator::OperatorKind;

/// The maximum number of passes over the plan in search of a useful move. A few are usually enough.
const MAX_ROUNDS: usize = 16;
/// The maximum number of candidate moves that one plan evaluates, because region lookups are
/// blocked meanwhile. Replicas that it does not reach stay in place.
const MAX_CANDIDATE_MOVES: usize = 50_000;

/// The changes for each region, or the regions that must be waited for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScatterPlan {
    /// Regions that do not change are omitted.
    pub changes: Vec<(RegionId, ReplicaChanges)>,
    /// Regions that must first gain or lose a replica. While there are any, nothing is planned.
    pub unsettled: Vec<RegionId>,
}

/// The number of replicas or leaders on a store: those of the group, and the total.
type Load = (usize, usize);

/// Loads indexed by store, and also sorted by load. There may be a thousand stores, and each region
/// looks for the least loaded one.
#[derive(Default)]
struct Loads {
    by_store: BTreeMap<StoreId, Load>,
    in_order: BTreeSet<(Load, StoreId)>,
}

impl Loads {
    fn of(&self, store: StoreId) -> Load {
        self.by_store.get(&store).copied().unwrap_or_default()
    }

    fn set(&mut self, store: StoreId, load: Load) {
        if let Some(before) = self.by_store.insert(store, load) {
            self.in_order.remove(&(before, store));
        }
        self.in_order.insert((load, store));
    }

    /// The stores, least loaded first.
    fn least(&self) -> impl Iterator<Item = StoreId> {
        self.in_order.iter().map(|(_, store)| *store)
    }

    /// Whether moving one replica or leader from `from` to `to` improves the spread. If it does,
    /// moving it back would not.
    fn is_worth(&self, from: StoreId, to: StoreId) -> bool {
        let (ours, all) = self.of(from);
        let (theirs, all_there) = self.of(to);
        ours > theirs + 1 || ours == theirs + 1 && all > all_there + 1
    }

    fn shift(&mut self, from: StoreId, to: StoreId) {
        let (ours, all) = self.of(from);
        self.set(from, (ours.saturating_sub(1), all.saturating_sub(1)));
        let (theirs, all_there) = self.of(to);
        self.set(to, (theirs + 1, all_there + 1));
    }
}

/// The planned placement of one region of the group.
struct Spread<'a> {
    report: &'a RegionReport,
    /// The stores of its full voters.
    voters: Vec<StoreId>,
    leader: StoreId,
}

/// Plans to spread a group of regions. Fails with the first region that placement does not know.
pub fn plan(view: &View<'_>, regions: &[RegionId]) -> Result<ScatterPlan, RegionId> {
    let mut settled = Vec::new();
    let mut unsettled = Vec::new();
    for region in regions {
        let report: &RegionReport = view.regions.get(*region).ok_or(*region)?;
        if view.is_whole(report) { settled.push(report) } else { unsettled.push(*region) }
    }
    // The caller retries until all regions are settled.
    let changes = if unsettled.is_empty() { changes_of(view, settled) } else { Vec::new() };
    Ok(ScatterPlan { changes, unsettled })
}

/// Why a region that a client named is not scattered.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ScatterError {
    #[error("region {region} is not known")]
    Unknown { region: RegionId },
    #[error("region {region} has an operator already")]
    Busy { region: RegionId },
    #[error("region {region} must gain or lose a replica first")]
    Incomplete { region: RegionId },
    #[error("region {region} is not spread: {why}")]
    Refused { region: RegionId, why: MoveError },
}

impl ScatterError {
    /// The region that is not scattered.
    pub fn region(&self) -> RegionId {
        match self {
            Self::Unknown { region }
            | Self::Busy { region }
            | Self::Incomplete { region }
            | Self::Refused { region, .. } => *region,
        }
    }
}

/// Plans to spread the regions that can be scattered now, and returns an error for each of the
/// others. A region that is already being scattered gets neither.
pub fn plan_each(
    view: &View<'_>,
    regions: &[RegionId],
) -> (Vec<(RegionId, ReplicaChanges)>, Vec<ScatterError>) {
    let (mut settled, mut refused) = (Vec::new(), Vec::new());
    for region in regions.iter().copied() {
        match (view.regions.get(region), view.operators.concerning(region)) {
            (None, _) => refused.push(ScatterError::Unknown { region }),
            (_, Some(running)) if running.kind == OperatorKind::Scatter => {}
            (_, Some(_)) => refused.push(ScatterError::Busy { region }),
            (Some(report), None) if view.is_whole(report) => settled.push(&**report),
            (Some(_), None) => refused.push(ScatterError::Incomplete { region }),
        }
    }
    (changes_of(view, settled), refused)
}

/// The changes that spread these regions, none of which needs a repair.
fn changes_of(view: &View<'_>, regions: Vec<&RegionReport>) -> Vec<(RegionId, ReplicaChanges)> {
    let spread = regions.into_iter().map(|report| {
        let peers = report.region.peers.iter();
        let voters = peers.filter(|peer| ReplicaKind::from(*peer) == ReplicaKind::Voter);
        let voters = voters.map(|peer| peer.store).collect();
        Spread { report, voters, leader: report.leader.store }
    });
    let mut spread: Vec<Spread<'_>> = spread.collect();
    spread_replicas(view, &mut spread);
    spread_leaders(view, &mut spread);
    let mut budget = MAX_CANDIDATE_MOVES / view.stores.iter().count().max(1);
    let mut planned = Vec::new();
    for spread in &spread {
        let Some(changes) = spread.changes() else { continue };
        // A later move may have opened a better store for a replica that moved earlier. Changes
        // beyond the budget are checked when they are executed instead.
        if budget == 0 || moves::are_kept(view, spread.report, &changes) {
            planned.push((spread.report.region.id, changes));
        }
        budget = budget.saturating_sub(1);
    }
    planned
}

fn spread_replicas(view: &View<'_>, regions: &mut [Spread<'_>]) {
    let mut loads = Loads::default();
    for store in view.stores.iter().map(|store| store.descriptor.id) {
        let here = regions.iter().filter(|spread| spread.voters.contains(&store)).count();
        loads.set(store, (here, view.regions.replica_count(store)));
    }
    let mut ways_left = MAX_CANDIDATE_MOVES;
    let targets: BTreeSet<StoreId> = view
        .good_stores()
        .filter(|store| view.has_free_disk(store) && !view.is_slow(store))
        .map(|store| store.descriptor.id)
        .filter(|store| !view.has_no_data_weight(*store) && view.pending_headroom(*store) > 0)
        .collect();
    let mut searches = MAX_CANDIDATE_MOVES / view.stores.iter().count().max(1);
    for spread in &mut *regions {
        spread.improve_placement(view, &mut loads, &targets, &mut searches);
    }
    for _ in 0..MAX_ROUNDS {
        let mut has_moved = false;
        for spread in &mut *regions {
            let region = &spread.report.region;
            // A store that the region is about to leave gets no new replica of it at the same time.
            let is_free = |store: &StoreId| {
                let has_none = region.peer_on(*store).is_none() && !spread.voters.contains(store);
                has_none && targets.contains(store)
            };
            // The leader moves only if no other voter would do as well.
            let mut from: Vec<usize> = (0..spread.voters.len()).collect();
            from.sort_by_key(|at| {
                let store = spread.voters[*at];
                Reverse((loads.of(store), store != spread.leader, store))
            });
            let Some(most) = from.first().map(|at| spread.voters[*at]) else { continue };
            // Stop at the first target that does not help the most loaded source: it helps no other
            // source, and no fuller target helps either.
            let to = loads.least().filter(is_free).take_while(|to| loads.is_worth(most, *to));
            let ways = to.flat_map(|to| from.iter().map(move |at| (*at, to)));
            let helpful = ways.filter(|(at, to)| loads.is_worth(spread.voters[*at], *to));
            let found = helpful.take(ways_left).inspect(|_| ways_left -= 1).find(|(at, to)| {
                let (voters, from) = (&spread.voters, spread.voters[*at]);
                fit::may_move(view, spread.report, voters, from, *to)
            });
            if let Some((at, to)) = found {
                loads.shift(spread.voters[at], to);
                spread.voters[at] = to;
                has_moved = true;
            }
        }
        if !has_moved {
            break;
        }
    }
}

fn spread_leaders(view: &View<'_>, regions: &mut [Spread<'_>]) {
    let mut loads = Loads::default();
    for store in view.stores.iter().map(|store| store.descriptor.id) {
        let here = regions.iter().filter(|spread| spread.leader == store).count();
        loads.set(store, (here, view.regions.leader_count(store)));
    }
    for _ in 0..MAX_ROUNDS {
        let mut has_moved = false;
        for spread in &mut *regions {
            let rule = Fit::of(view, &spread.report.region.range);
            // Placement would move a leader off such a store again.
            let is_unwanted = |store: StoreId| {
                view.stores.get(store).is_some_and(|store| !rule.leads_well(store))
            };
            let is_down = |store: StoreId| {
                let peer = spread.report.region.peer_on(store);
                let is_its = |down: &DownPeer| peer.is_some_and(|peer| peer.id == down.peer);
                !view.health(store).is_live() || spread.report.down.iter().any(is_its)
            };
            let able = spread.voters.iter().copied();
            let able = able.filter(|store| !view.should_shed_leaders(*store) && !is_down(*store));
            let best = able.min_by_key(|store| (is_unwanted(*store), loads.of(*store), *store));
            let Some(to) = best.filter(|to| *to != spread.leader) else { continue };
            let is_gone = !spread.voters.contains(&spread.leader);
            let is_better = match (is_unwanted(spread.leader), is_unwanted(to)) {
                (true, false) => true,
                (false, true) => false,
                _ => loads.is_worth(spread.leader, to),
            };
            if is_gone || is_better {
                loads.shift(spread.leader, to);
                spread.leader = to;
                has_moved = true;
            }
        }
        if !has_moved {
            break;
        }
    }
}

impl Spread<'_> {
    /// Moves badly placed voters to better stores among `targets`, as placement would do later
    /// anyway. `searches` is the remaining budget of searches for a store.
    fn improve_placement(
        &mut self,
        view: &View<'_>,
        loads: &mut Loads,
        targets: &BTreeSet<StoreId>,
        searches: &mut usize,
    ) {
        if replicas::is_well_placed(view, self.report) {
            return;
        }
        // The leader moves only if no other voter would do as well.
        let mut order: Vec<usize> = (0..self.voters.len()).collect();
        order.sort_by_key(|at| {
            let store = self.voters[*at];
            (store == self.leader, Reverse((loads.of(store), store)))
        });
        for at in order {
            if *searches == 0 {
                return;
            }
            *searches -= 1;
            let from = self.voters[at];
            let better = fit::better_locations(view, self.report, &self.voters, from).into_iter();
            let best = better
                .filter(|store| targets.contains(store))
                .min_by_key(|store| (loads.of(*store), *store));
            if let Some(to) = best {
                loads.shift(from, to);
                self.voters[at] = to;
            }
        }
    }

    /// The replica changes that the plan needs, or `None` if it leaves the region as it is.
    fn changes(&self) -> Option<ReplicaChanges> {
        let region = &self.report.region;
        let new = self.voters.iter().filter(|store| region.peer_on(**store).is_none());
        let old = region.peers.iter();
        let old = old.filter(|peer| ReplicaKind::from(*peer) == ReplicaKind::Voter);
        let gone = old.map(|peer| peer.store).filter(|store| !self.voters.contains(store));
        let has_moved = self.leader != self.report.leader.store;
        let is_able = self.voters.contains(&self.leader);
        let changes = ReplicaChanges {
            added: new
                .map(|store| NewReplica { store: *store, kind: ReplicaKind::Voter })
                .collect(),
            removed: gone.collect(),
            moved: Vec::new(),
            leader: (has_moved && is_able).then_some(self.leader),
            force: false,
        };
        (changes != ReplicaChanges::default()).then_some(changes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::Cluster;
    use crate::map::{StoreMap, StoreStats};
    use crate::operator::OperatorLimits;
    use crate::schedule::ScheduleConfig;
    use crate::testing::{ReportBuilder, constraints, labelled, report, rule, stores};
    use esker_model::{PeerId, Time};

    const NOW: Time = Time::from_millis(10_000_000);

    fn region(id: u64) -> ReportBuilder {
        let key = |id: u64| format!("{id:04}");
        report(id, &key(id), &key(id + 1)).voters(&[1, 2, 3])
    }

    fn scene(stores: StoreMap, regions: impl IntoIterator<Item = ReportBuilder>) -> Cluster {
        let mut scene = Cluster::new(stores, ScheduleConfig::default(), OperatorLimits::default());
        for region in regions {
            scene.regions.report(region.build()).unwrap();
        }
        scene
    }

    /// The stores of a region's replicas, and of its leader, after a plan has been executed.
    fn after(scene: &Cluster, plan: &ScatterPlan, id: RegionId) -> (Vec<StoreId>, StoreId) {
        let region = scene.regions.get(id).unwrap();
        let changes = plan.changes.iter().find(|(changed, _)| *changed == id);
        let changes = changes.map(|(_, changes)| changes.clone()).unwrap_or_default();
        let mut at: Vec<_> = region.region.peers.iter().map(|peer| peer.store).collect();
        at.retain(|store| !changes.removed.contains(store));
        at.extend(changes.added.iter().map(|new| new.store));
        let leader = changes.leader.unwrap_or(region.leader.store);
        assert!(at.len() == 3 && at.contains(&leader), "{id}: {changes:?}");
        (at, leader)
    }

    #[test]
    fn a_store_that_does_not_respond_gets_no_leader() {
        let (mut stores, later) = (stores(3, NOW), NOW.plus_millis(60_000));
        for store in [1, 2] {
            stores.heartbeat(StoreId(store), StoreStats::default(), later, 0);
        }
        let (scene, ids) = (scene(stores, (1..=6).map(region)), [1, 2, 3, 4, 5, 6].map(RegionId));
        let plan = plan(&scene.view(later), &ids).unwrap();
        let mut leaders = ids.map(|id| after(&scene, &plan, id).1.0);
        leaders.sort_unstable();
        assert_eq!(leaders, [1, 1, 1, 2, 2, 2]);
    }

    /// Scatters the regions in `group`. Returns each store's numbers of replicas and leaders, and
    /// how many replicas moved.
    fn scattered(
        store_count: u64,
        regions: impl IntoIterator<Item = ReportBuilder>,
        group: &[u64],
        full: &[u64],
    ) -> (Vec<usize>, Vec<usize>, usize) {
        let mut stores = stores(store_count, NOW);
        for store in full {
            let stats = StoreStats { capacity: 1_000, available: 10, ..StoreStats::default() };
            stores.heartbeat(StoreId(*store), stats, NOW, 0);
        }
        let scene = scene(stores, regions);
        let ids: Vec<_> = group.iter().copied().map(RegionId).collect();
        let plan = plan(&scene.view(NOW), &ids).unwrap();
        assert!(plan.unsettled.is_empty(), "{plan:?}");
        let (mut replicas, mut leaders) = (Vec::new(), Vec::new());
        let after: Vec<_> = ids.iter().map(|id| after(&scene, &plan, *id)).collect();
        for store in (1..=store_count).map(StoreId) {
            replicas.push(after.iter().filter(|(at, _)| at.contains(&store)).count());
            leaders.push(after.iter().filter(|(_, leader)| *leader == store).count());
        }
        let moved = plan.changes.iter().map(|(_, changes)| changes.added.len()).sum();
        (replicas, leaders, moved)
    }

    #[test]
    fn regions_that_lie_on_the_same_stores_are_spread_over_all() {
        let group: Vec<u64> = (1..=10).collect();
        let (replicas, leaders, moved) =
            scattered(5, group.iter().copied().map(region), &group, &[]);
        assert_eq!((replicas, moved), (vec![6; 5], 12));
        assert!(leaders.iter().all(|led| (1..=3).contains(led)), "{leaders:?}");
    }

    #[test]
    fn one_region_goes_where_there_is_least() {
        let (replicas, leaders, moved) = scattered(4, (1..=10).map(region), &[5], &[]);
        assert_eq!((replicas.iter().sum::<usize>(), replicas[3], moved), (3, 1, 1));
        assert_eq!(leaders[0], 0, "store 1 leads all others");
    }

    #[test]
    fn scattered_regions_stay_and_a_store_without_capacity_gets_nothing() {
        let led = |id: u64| region(id).leader(id % 3 + 1);
        let (replicas, leaders, moved) = scattered(3, (1..=6).map(led), &[1, 2, 3, 4, 5, 6], &[]);
        assert_eq!((replicas, leaders, moved), (vec![6; 3], vec![2; 3], 0));
        let (replicas, _, moved) = scattered(4, (1..=6).map(led), &[1, 2, 3, 4, 5, 6], &[4]);
        assert_eq!((replicas[3], moved), (0, 0));
    }

    #[test]
    fn leaders_are_spread_over_the_stores_on_which_the_rule_wants_them() {
        let mut scene = scene(labelled(&["zone=a", "zone=b", "zone=b"], NOW), (1..=4).map(region));
        let mut wanted = rule("near", "", "", &[(ReplicaKind::Voter, 3, vec![])]);
        wanted.leaders = constraints("zone=b");
        scene.config.rules.set(wanted).unwrap();
        let changes = plan(&scene.view(NOW), &[1, 2, 3, 4].map(RegionId)).unwrap().changes;
        let mut leaders: Vec<_> =
            changes.iter().filter_map(|(_, changes)| changes.leader).map(|led| led.0).collect();
        leaders.sort_unstable();
        assert_eq!(leaders, [2, 2, 3, 3]);
    }

    #[test]
    fn a_region_is_spread_only_to_where_placement_leaves_it() {
        // Every region needs the only store of zone a. Most lack it, or have two replicas in one
        // zone.
        let stores = labelled(&["zone=a", "zone=b", "zone=b", "zone=c", "zone=c"], NOW);
        let zone = |store: &StoreId| match store.0 {
            1 => 'a',
            2 | 3 => 'b',
            _ => 'c',
        };
        let placed = [[1, 4, 5], [1, 4, 5], [2, 4, 5], [1, 2, 4], [1, 2, 3], [1, 3, 5]];
        let scene = scene(stores, (1..).zip(placed).map(|(id, at)| region(id).voters(&at)));
        let (view, ids) = (scene.view(NOW), [1, 2, 3, 4, 5, 6].map(RegionId));
        let planned = plan(&view, &ids).unwrap();
        for id in ids {
            let zones: BTreeSet<char> = after(&scene, &planned, id).0.iter().map(zone).collect();
            assert_eq!(zones.len(), 3, "{id}: {planned:?}");
        }
        for (id, changes) in planned.changes {
            let done = moves::plan(&view, id, &changes, None, &mut || Some(PeerId(900)));
            assert!(done.is_ok(), "{id}: {done:?}");
        }
    }

    #[test]
    fn a_region_that_lacks_a_replica_is_waited_for_and_an_unknown_one_is_named() {
        let scene = scene(stores(4, NOW), [report(1, "", "").voters(&[1, 2])]);
        let view = scene.view(NOW);
        let waits = ScatterPlan { changes: Vec::new(), unsettled: vec![RegionId(1)] };
        assert_eq!(plan(&view, &[RegionId(1)]), Ok(waits));
        assert_eq!(plan(&view, &[RegionId(1), RegionId(9)]), Err(RegionId(9)));
    }
}
