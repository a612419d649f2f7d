//! The `place` scheduler, for rule work that is not urgent. It moves badly placed replicas, moves
//! leaders to the stores that their rules prefer, and splits regions at rule boundaries.
//!
//! A region that needs a repair is left to the replica checker. A replica moves only to a better
//! store, and a leader only to a store that the rule prefers, so the scheduler converges and never
//! oscillates. After stores join, leave or change labels, replicas stay in place for a cooldown,
//! because more changes may follow and copying is expensive.

use std::sync::Arc;

use esker_model::{Action, Peer, PeerId, PeerLocation, RegionReport, SchedulingCommand, StoreId};

use super::fit::Fit;
use super::{View, affinity, replicas, transferee_on};
use crate::map::{Store, StoreHealth};
use crate::operator::{Operator, OperatorKind, Step};
use crate::rules::labels;

/// The maximum number of moves in one round.
const MAX_MOVES_PER_ROUND: usize = 8;
/// The maximum number of store comparisons in one round. Each search for a better store compares
/// all stores.
const MAX_COMPARED_STORES: usize = 50_000;

/// Proposes to move replicas and leaders of the regions in `part` to better stores.
pub fn improve(
    view: &View<'_>,
    part: &[Arc<RegionReport>],
    fresh_peer: &mut dyn FnMut() -> Option<PeerId>,
) -> Vec<Operator> {
    let is_settled = view.now.millis_since(view.stores.changed()) >= view.config.place_cooldown_ms;
    let mut searches = MAX_COMPARED_STORES / view.stores.iter().count().max(1);
    let mut proposed = Vec::new();
    for report in rotated(view, part) {
        if proposed.len() == MAX_MOVES_PER_ROUND || view.operators.is_full() {
            break;
        }
        if view.operators.concerning(report.region.id).is_some() {
            continue;
        }
        if let Some(transfer) = lead_where_wanted(view, report) {
            proposed.push(transfer);
        } else if is_settled && searches > 0 && !replicas::is_well_placed(view, report) {
            searches -= 1;
            proposed.extend(replicas::misplaced(view, report, &mut *fresh_peer));
        }
    }
    proposed
}

/// The regions, starting at a different one in each round. So no region is starved when there is
/// more work than one round can do.
fn rotated<'a>(
    view: &View<'_>,
    part: &'a [Arc<RegionReport>],
) -> impl Iterator<Item = &'a Arc<RegionReport>> {
    let since_ever = view.now.millis_since(Default::default());
    let offset = usize::try_from(since_ever).unwrap_or(0).checked_rem(part.len()).unwrap_or(0);
    let (before, from) = part.split_at(offset);
    from.iter().chain(before)
}

/// Proposes to move a region's leader to a store that its rule prefers, if a replica there can
/// lead.
fn lead_where_wanted(view: &View<'_>, report: &RegionReport) -> Option<Operator> {
    let (region, from) = (report.region.id, report.leader.store);
    let fit = Fit::of(view, &report.region.range);
    let is_wanted = |store| view.stores.get(store).is_none_or(|store| fit.leads_well(store));
    if is_wanted(from) || view.is_cooling_down(region, view.config.leader_cooldown_ms) {
        return None;
    }
    let transferees =
        report.region.peers.iter().filter_map(|peer| transferee_on(report, peer.store));
    let may_lead = |transferee: &Peer| {
        is_wanted(transferee.store)
            && view.health(transferee.store) == StoreHealth::Good
            && !view.should_shed_leaders(transferee.store)
            && view.operators.headroom(transferee.store).leaders > 0
    };
    let to = transferees
        .filter(may_lead)
        .min_by_key(|transferee| (view.regions.leader_count(transferee.store), transferee.store))?;
    let rule = fit.rule_name();
    let reason = format!(
        "region {region}: the rule `{rule}` wants its leader elsewhere than on store {from}"
    );
    let steps = vec![Step::TransferLeader { from, to: PeerLocation::from(to) }];
    Some(Operator::plan(report, OperatorKind::Leader, reason, steps, view.now))
}

/// Whether a region's affinity or rule keeps its leader on the current store, rather than on `to`.
/// A rule does not keep a leader on a store that should shed its leaders.
pub(super) fn keeps_leader(view: &View<'_>, report: &RegionReport, to: StoreId) -> bool {
    let here = report.leader.store;
    if affinity::store_of(view, report) == Some(here) {
        return true;
    }
    let Some(rule) = view.config.rules.of(&report.region.range) else { return false };
    let is_wanted = |store: &Store| labels::are_met(&rule.leaders, &store.labels);
    let is_wanted = |store| view.stores.get(store).is_some_and(is_wanted);
    !view.should_shed_leaders(here) && is_wanted(here) && !is_wanted(to)
}

/// Commands that split regions at rule boundaries. They are resent until the regions have split.
pub fn split_commands(view: &View<'_>, part: &[Arc<RegionReport>]) -> Vec<SchedulingCommand> {
    let is_idle = |report: &&Arc<RegionReport>| {
        !report.region.in_joint() && view.operators.concerning(report.region.id).is_none()
    };
    let split = |report: &Arc<RegionReport>| {
        let keys = view.config.rules.split_keys(&report.region.range);
        let (region, epoch, leader) = (report.region.id, report.region.epoch, report.leader);
        (!keys.is_empty()).then(|| SchedulingCommand {
            region,
            epoch,
            leader,
            action: Action::Split(keys),
        })
    };
    part.iter().filter(is_idle).filter_map(split).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::map::RegionMap;
    use crate::schedule::ScheduleConfig;
    use crate::schedule::replicas::audit::{Verdict, verdict};
    use crate::testing::{Scene, constraints, execute_command, labelled, report, rule};
    use esker_model::{KeyRange, RegionId, ReplicaKind, Role, Time};

    const BEGIN: Time = Time::from_millis(10_000_000);

    impl Scene {
        /// Stores with these labels, and a region on the first three.
        fn labelled(labels: &[&str]) -> Self {
            let now = BEGIN.plus_millis(ScheduleConfig::default().place_cooldown_ms);
            let mut stores = labelled(labels, BEGIN);
            for id in (1..).map(StoreId).take(labels.len()) {
                stores.heartbeat(id, Default::default(), now, 0).unwrap();
            }
            Self::new(stores, [report(1, "", "").voters(&[1, 2, 3])], now)
        }

        fn part(&self) -> Vec<Arc<RegionReport>> {
            self.regions.scan(&KeyRange::all(), usize::MAX)
        }

        fn proposed(&self) -> Vec<Operator> {
            improve(&self.view(), &self.part(), &mut || Some(PeerId(7_777)))
        }

        fn described(&self) -> Vec<String> {
            self.proposed().iter().map(Operator::to_string).collect()
        }

        /// Executes the proposed operator on the region.
        fn carry_out(&mut self) {
            let operator = self.proposed().pop().expect("something is to be done");
            let mut region = (**self.regions.get(RegionId(1)).unwrap()).clone();
            self.operators.admit(operator).unwrap();
            while let Some(command) = self.operators.on_report(&region, self.now) {
                execute_command(&mut region, &command.action);
                let votes = |role| matches!(role, Role::Voter | Role::IncomingVoter);
                let voters = region.region.peers.iter().filter(|peer| votes(peer.role)).count();
                assert!(voters >= 3, "{region:?}");
            }
            self.regions = RegionMap::default();
            self.regions.report(region).unwrap();
        }
    }

    #[test]
    fn replicas_move_apart_when_all_stores_have_been_where_they_are_for_a_while() {
        let mut scene = Scene::labelled(&["zone=a,host=x", "zone=a,host=x", "zone=b", "zone=c"]);
        scene.now = Time(scene.now.0 - 1);
        assert_eq!(scene.described(), [""; 0], "more labels may follow");
        scene.now = Time(scene.now.0 + 1);
        let moved = "region 1: store 2 is nearer to its other replicas than it could be: add learner 7777 on \
                     store 4, promote replica 7777 on store 4 and demote replica 102 on store 2, leave the joint \
                     configuration, remove replica 102 on store 2";
        let is_as_wanted = |scene: &Scene| {
            let region = scene.regions.get(RegionId(1)).unwrap();
            verdict(&scene.view(), region, &mut 0) == Verdict::AsWanted
        };
        assert_eq!(scene.described(), [moved]);
        assert!(!is_as_wanted(&scene));
        scene.carry_out();
        assert_eq!(scene.described(), [""; 0]);
        assert!(is_as_wanted(&scene));
        // With only two zones, three replicas cannot all be isolated.
        let mut scene = Scene::labelled(&["zone=a", "zone=b", "zone=b", "zone=a"]);
        assert_eq!(scene.described(), [""; 0]);
        assert!(is_as_wanted(&scene));
        scene.config.isolation = Some("zone".to_owned());
        assert_eq!(scene.described(), [""; 0]);
    }

    #[test]
    fn a_replica_that_is_missing_or_does_not_respond_comes_first() {
        let labels = ["zone=a", "zone=a", "zone=b", "zone=c"];
        for region in [
            report(1, "", "").voters(&[1, 2]),
            report(1, "", "").voters(&[1, 2, 3]).down(3, 60),
            report(1, "", "").voters(&[1, 2, 3]).pending(3),
        ] {
            let mut scene = Scene::labelled(&labels);
            scene.regions = RegionMap::default();
            scene.regions.report(region.build()).unwrap();
            assert_eq!(scene.described(), [""; 0]);
        }
    }

    #[test]
    fn a_region_is_led_where_its_rule_wants_that_and_balance_leaves_it_there() {
        let mut scene = Scene::labelled(&["zone=a", "zone=b", "zone=c"]);
        let mut wanted = rule("near", "", "", &[(ReplicaKind::Voter, 3, vec![])]);
        wanted.leaders = constraints("zone=c");
        scene.config.rules.set(wanted).unwrap();
        let moved = "region 1: the rule `near` wants its leader elsewhere than on store 1: move the leader from \
                     store 1 to store 3";
        assert_eq!(scene.described(), [moved]);
        scene.carry_out();
        assert_eq!(scene.described(), [""; 0]);
        let known = scene.regions.get(RegionId(1)).unwrap();
        let stays = |store| keeps_leader(&scene.view(), known, StoreId(store));
        assert!(stays(1) && stays(2) && !stays(3));
    }

    #[test]
    fn a_region_is_split_where_a_rule_begins_and_ends_unless_it_is_being_changed() {
        let mut scene = Scene::labelled(&["", "", "", ""]);
        let voters = [(ReplicaKind::Voter, 3, vec![])];
        scene.config.rules.set(rule("some", "g", "p", &voters)).unwrap();
        let commands = split_commands(&scene.view(), &scene.part());
        let keys = vec!["g".into(), "p".into()];
        assert_eq!(commands.len(), 1);
        assert_eq!((commands[0].region, &commands[0].action), (RegionId(1), &Action::Split(keys)));
        let region = scene.regions.get(RegionId(1)).unwrap().clone();
        let (why, steps) = ("for the test".to_owned(), vec![crate::operator::Step::LeaveJoint]);
        let busy = Operator::plan(&region, OperatorKind::Admin, why, steps, scene.now);
        scene.operators.admit(busy).unwrap();
        assert!(split_commands(&scene.view(), &scene.part()).is_empty());
    }
}
