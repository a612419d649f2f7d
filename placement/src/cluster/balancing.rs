//! The balancing loop: runs the balancing schedulers one after another, and admits the operators
//! that they propose.

use esker_model::{Peer, RegionId, RegionReport, SchedulingCommand, Time};
use tracing::{info, warn};

use super::{Cluster, FreshPeer};
use crate::operator::{Operator, OperatorKind, Step};
use crate::schedule::moves;
use crate::schedule::registry::Scheduler;
use crate::schedule::scatter::{self, ScatterError};
use crate::schedule::tuning::StorePolicy;
use crate::schedule::{evict, hot, leaders, regions, slow};

/// By this time, a placement leader has heard from every region that will report, because stores
/// report all theirs to a new leader within seconds. If some keys still have no region then, the
/// known regions are balanced anyway.
const WARM_UP_MS: u64 = 60_000;

impl Cluster {
    /// Runs the schedulers that are not paused. Nothing moves until all regions have reported or
    /// the warm-up is over, because with a partial map, leaders and replicas would move to stores
    /// that merely have not reported yet.
    pub(super) fn balance(&mut self, now: Time, fresh: FreshPeer<'_>) -> Vec<SchedulingCommand> {
        for scheduler in self.config.tuning.end_pauses(now) {
            info!(%scheduler, "the scheduler's pause is over");
        }
        let mut commands = Vec::new();
        let had_time = self.began.is_some_and(|began| now.millis_since(began) >= WARM_UP_MS);
        if !had_time && !self.regions.covers_all_keys() {
            return commands;
        }
        for scheduler in Scheduler::ALL {
            if self.is_paused(scheduler, now) {
                continue;
            }
            if scheduler == Scheduler::EvictSlowStore {
                self.detect_slow_stores(now);
            }
            let (view, flows) = (self.view(now), &self.flows);
            let may_schedule = |kind| self.operators.may_schedule(kind);
            let proposed = match scheduler {
                Scheduler::EvictLeader => evict::leaders(&view, flows),
                Scheduler::EvictSlowStore => evict::slow_stores(&view, flows),
                // Skip these when they are at their limit, because they allocate replica ids that
                // would be wasted.
                Scheduler::BalanceHotRegion if !may_schedule(OperatorKind::Hot) => Vec::new(),
                Scheduler::BalanceRegion if !may_schedule(OperatorKind::Region) => Vec::new(),
                Scheduler::BalanceLeader => leaders::balance(&view, flows),
                Scheduler::BalanceHotRegion => hot::balance(&view, flows, &mut *fresh),
                Scheduler::BalanceRegion => regions::balance(&view, flows, &mut *fresh),
                // These run in `tick`, on the patrolled regions.
                Scheduler::Place | Scheduler::Merge => Vec::new(),
            };
            for operator in proposed {
                commands.extend(self.start(operator, now));
            }
        }
        commands
    }

    /// Whether a user has paused this scheduler.
    pub(super) fn is_paused(&self, scheduler: Scheduler, now: Time) -> bool {
        self.config.tuning.is_paused(scheduler, now)
    }

    /// Finds the stores that have become slow, and those that have recovered.
    fn detect_slow_stores(&mut self, now: Time) {
        let (changed, suspicions) = slow::judge(&self.view(now), &self.suspicions);
        self.suspicions = suspicions;
        for (store, is_slow) in changed {
            let known = self.config.tuning.store(store);
            self.config.tuning.decide(store, StorePolicy { is_slow, ..known });
            if is_slow {
                warn!(%store, "the store is slow, and leads no regions until it is healthy")
            } else {
                info!(%store, "the store is healthy again, and may lead regions")
            }
        }
    }

    /// Why a region's operator must yield to a repair, if it must: one of the region's replicas is
    /// lost. The data that the operator has copied so far can replace the lost replica.
    pub(super) fn is_to_be_repaired(&self, report: &RegionReport, now: Time) -> Option<String> {
        let running = self.operators.get(report.region.id)?;
        let yields = running.yields_to_repair() || running.is_stalled(report, now);
        if !yields || running.is_merging() {
            return None;
        }
        let (view, removed) = (self.view(now), running.outcome(report).removed);
        // The operator may remove the lost replica itself. But it never gets that far if it must
        // first add or remove a witness, because that step waits for the voter that is down.
        let (steps, done) = running.steps();
        let waits_for = |peer: &Peer| match steps.get(done) {
            Some(Step::AddWitness(_) | Step::ExchangeWitness { .. }) => true,
            Some(Step::Remove(location)) => {
                location.peer != peer.id
                    && report.region.peer(location.peer).is_some_and(|next| next.witness)
            }
            _ => false,
        };
        let is_exchanged = |peer: &Peer| match steps.get(done) {
            Some(Step::ExchangeWitness { remove, .. }) => remove.peer == peer.id,
            _ => false,
        };
        let is_lost = |peer: &&Peer| {
            let health = view.replica_health(report, peer);
            health.must_be_left()
                && (running.yields_to_repair() || !is_exchanged(peer))
                && (!removed.contains(&peer.store) || !health.is_live() && waits_for(peer))
        };
        let lost = report.region.peers.iter().find(is_lost)?;
        Some(format!("the replica on store {} must be replaced first", lost.store))
    }

    /// Scatters regions at a client's request. Returns the first commands, and the reasons why some
    /// regions are not scattered. A region that is already well placed is left alone.
    pub fn scatter(
        &mut self,
        regions: &[RegionId],
        now: Time,
        fresh: FreshPeer<'_>,
    ) -> (Vec<SchedulingCommand>, Vec<ScatterError>) {
        let (changes, mut refused) = scatter::plan_each(&self.view(now), regions);
        let mut commands = Vec::new();
        for (region, changes) in changes {
            let Some(report) = self.regions.get(region).cloned() else { continue };
            let plan = moves::plan(&self.view(now), region, &changes, None, &mut *fresh);
            let begun = plan.and_then(|plan| {
                if plan.steps.is_empty() {
                    return Ok(None);
                }
                let (kind, why) = (OperatorKind::Scatter, "scattered on request");
                let reason = format!("region {region}: {why}");
                Ok(self.admit(Operator::plan(&report, kind, reason, plan.steps, now), now)?)
            });
            match begun {
                Ok(command) => commands.extend(command),
                // The region stays where it is.
                Err(why) if why.is_misplaced() => {}
                Err(why) => refused.push(ScatterError::Refused { region, why }),
            }
        }
        (commands, refused)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use esker_model::{Action, PeerId, PeerLocation, Role, StoreId};

    use super::*;
    use crate::map::{StoreDescriptor, StoreState};
    use crate::operator::{Exchange, OperatorLimits, Status, StoreLimits};
    use crate::schedule::ScheduleConfig;
    use crate::testing::{execute_command, labelled, peers_after, report, stores};

    const NOW: Time = Time::from_millis(1_000);

    fn cluster(count: u64) -> Cluster {
        Cluster::new(stores(count, NOW), ScheduleConfig::default(), OperatorLimits::default())
    }

    /// Allocates ids above 900.
    #[test]
    fn a_paused_scheduler_does_nothing_until_its_pause_ends() {
        let mut cluster = cluster(3);
        for (id, start, end) in [(1, "", "f"), (2, "f", "m"), (3, "m", "")] {
            let region = report(id, start, end).voters(&[1, 2, 3]).build();
            cluster.heartbeat(region, NOW, &mut || None).unwrap();
        }
        let until = NOW.plus_millis(500);
        cluster.config.tuning.paused.insert(Scheduler::BalanceLeader, Some(until));
        assert!(cluster.tick(NOW, &mut || None).is_empty());
        assert!(!cluster.tick(until, &mut || None).is_empty());
        assert!(cluster.config.tuning.paused.is_empty());
    }

    #[test]
    fn one_hole_in_the_map_keeps_the_others_unbalanced_for_a_minute_only() {
        let mut cluster = cluster(3);
        for (id, start, end) in [(1, "", "f"), (2, "f", "m")] {
            let region = report(id, start, end).voters(&[1, 2, 3]).build();
            cluster.heartbeat(region, NOW, &mut || None).unwrap();
        }
        let later = NOW.plus_millis(WARM_UP_MS);
        cluster.stores = stores(3, later);
        assert!(cluster.tick(Time(later.0 - 1), &mut || None).is_empty());
        assert!(!cluster.tick(later, &mut || None).is_empty());
    }

    #[test]
    fn a_region_that_loses_a_replica_while_it_is_moved_is_repaired_first_with_what_was_copied() {
        let mut cluster = cluster(4);
        let mut fresh = peers_after(900);
        let mut region = report(1, "", "").voters(&[1, 2, 3]).build();
        cluster.heartbeat(region.clone(), NOW, &mut fresh).unwrap();
        let moved = vec![(StoreId(2), StoreId(4))];
        let changes = esker_model::ReplicaChanges { moved, ..Default::default() };
        let plan = moves::plan(&cluster.view(NOW), RegionId(1), &changes, None, &mut fresh);
        let (kind, why) = (OperatorKind::Region, "for the test".to_owned());
        let operator = Operator::plan(&region, kind, why, plan.unwrap().steps, NOW);
        let command = cluster.start(operator, NOW).expect("a new replica");
        execute_command(&mut region, &command.action);
        let next = cluster.heartbeat(region.clone(), NOW, &mut fresh).unwrap();
        assert!(next.is_some(), "it is filled, and could vote");

        let lost = cluster.stores.get(StoreId(3)).unwrap().descriptor.clone();
        let lost = StoreDescriptor { state: StoreState::Tombstone, ..lost };
        cluster.put_store(lost, NOW);
        let command = cluster.heartbeat(region.clone(), NOW, &mut fresh).unwrap().unwrap();
        let ended = cluster.operators.last_finished(RegionId(1)).unwrap();
        let said = "the replica on store 3 must be replaced first";
        assert_eq!(ended.status, Status::Cancelled(said.to_owned()));
        // The new replica replaces the lost one, and store 2 keeps its own.
        let mut command = Some(command);
        while let Some(SchedulingCommand { action, .. }) = command {
            execute_command(&mut region, &action);
            command = cluster.heartbeat(region.clone(), NOW, &mut fresh).unwrap();
        }
        let mut at: Vec<_> = region.region.peers.iter().map(|peer| peer.store.0).collect();
        at.sort_unstable();
        assert_eq!(at, [1, 2, 4]);
    }

    #[test]
    fn a_move_that_would_replace_a_lost_voter_after_the_witness_yields_to_the_repair() {
        let mut cluster = cluster(5);
        let mut region = report(1, "", "").voters(&[1, 2, 3]).build();
        region.region.peers[2].witness = true;
        cluster.heartbeat(region.clone(), NOW, &mut || None).unwrap();
        let location = |at: usize| PeerLocation::from(region.region.peers[at]);
        let add = PeerLocation { peer: PeerId(800), store: StoreId(4) };
        let steps =
            vec![Step::ExchangeWitness { add, remove: location(2) }, Step::Remove(location(1))];
        cluster.operators.cancel(RegionId(1), "for the test", NOW);
        let operator =
            Operator::plan(&region, OperatorKind::Region, "for the test".into(), steps, NOW);
        assert!(cluster.start(operator, NOW).is_some());
        assert_eq!(cluster.is_to_be_repaired(&region, NOW), None);
        cluster.stores.set_state(StoreId(2), StoreState::Tombstone, NOW);
        let said = cluster.is_to_be_repaired(&region, NOW);
        assert_eq!(said.as_deref(), Some("the replica on store 2 must be replaced first"));
    }

    #[test]
    fn a_region_that_waits_for_its_repair_is_not_moved_for_balance() {
        // The best store for the replicas of store 3 is store 4, which takes one replica at a time.
        let stores = labelled(&["zone=a", "zone=b", "zone=c", "zone=c", "zone=a"], NOW);
        let one = StoreLimits { incoming: 1, ..StoreLimits::INHERITED };
        let limits = BTreeMap::from([(StoreId(4), one)]);
        let limits = OperatorLimits { stores: limits, ..OperatorLimits::default() };
        let mut cluster = Cluster::new(stores, ScheduleConfig::default(), limits);
        cluster.stores.set_state(StoreId(3), StoreState::Offline, NOW);
        let mut fresh = peers_after(900);
        for (id, start, end) in [(1, "", "m"), (2, "m", "")] {
            let region = report(id, start, end).voters(&[1, 2, 3]).leader(id).size(10 << 30);
            cluster.heartbeat(region.build(), NOW, &mut fresh).unwrap();
        }
        let changed = |cluster: &Cluster| {
            cluster.operators.iter().map(|running| running.region.0).collect::<Vec<_>>()
        };
        assert_eq!(changed(&cluster), [1]);
        // Store 5 is empty, but gets nothing.
        cluster.tick(NOW, &mut fresh);
        assert_eq!(changed(&cluster), [1]);
    }

    #[test]
    fn the_leader_of_a_region_moves_also_while_a_replica_cannot_be_replaced() {
        let mut cluster = cluster(3);
        let region = report(1, "", "").voters(&[1, 2, 3]).build();
        cluster.heartbeat(region.clone(), NOW, &mut || None).unwrap();
        cluster.stores.set_state(StoreId(3), StoreState::Tombstone, NOW);
        let step = Step::TransferLeader {
            from: StoreId(1),
            to: PeerLocation::from(region.region.peers[1]),
        };
        let (kind, why) = (OperatorKind::Leader, "for the test".to_owned());
        let transfer = Operator::plan(&region, kind, why, vec![step], NOW);
        assert!(cluster.start(transfer, NOW).is_some());
        cluster.heartbeat(region, NOW, &mut || None).unwrap();
        assert!(cluster.operators.get(RegionId(1)).is_some(), "it goes on");
    }

    #[test]
    fn a_manual_removal_that_stalls_yields_to_the_repair_of_a_lost_replica() {
        let mut cluster = cluster(5);
        let region = report(1, "", "").voters(&[1, 2, 3, 4]).build();
        cluster.heartbeat(region.clone(), NOW, &mut || None).unwrap();
        cluster.operators.cancel(RegionId(1), "for the test", NOW);
        cluster.stores.set_state(StoreId(3), StoreState::Tombstone, NOW);
        let step = Step::Remove(PeerLocation::from(region.region.peers[1]));
        let (kind, why) = (OperatorKind::Admin, "for the test".to_owned());
        cluster.operators.admit(Operator::plan(&region, kind, why, vec![step], NOW)).unwrap();
        assert_eq!(cluster.is_to_be_repaired(&region, NOW.plus_millis(9_999)), None);
        let why = cluster.is_to_be_repaired(&region, NOW.plus_millis(10_000));
        assert_eq!(why.as_deref(), Some("the replica on store 3 must be replaced first"));
    }

    #[test]
    fn a_stalled_replacement_of_a_live_replica_yields_to_that_of_a_lost_one() {
        let kinds = [OperatorKind::Replica, OperatorKind::Admin];
        for (role, kind) in
            [Role::Voter, Role::Learner].into_iter().flat_map(|role| kinds.map(|kind| (role, kind)))
        {
            let mut cluster = cluster(4);
            let region = report(1, "", "").voters(&[1, 2]).witness(3).with(4, role).build();
            cluster.heartbeat(region.clone(), NOW, &mut || None).unwrap();
            cluster.operators.cancel(RegionId(1), "for the test", NOW);
            let [back, new] = [0, 3].map(|at| PeerLocation::from(region.region.peers[at]));
            let promote = if role == Role::Learner { vec![new] } else { Vec::new() };
            let votes = Exchange { promote, demote: vec![back], transferee: None };
            let steps = vec![Step::Exchange(votes), Step::LeaveJoint, Step::Remove(back)];
            let why = "for the test".to_owned();
            cluster.operators.admit(Operator::plan(&region, kind, why, steps, NOW)).unwrap();
            cluster.stores.set_state(StoreId(2), StoreState::Tombstone, NOW);
            let later = NOW.plus_millis(10_000);
            assert_eq!(cluster.is_to_be_repaired(&region, NOW.plus_millis(9_999)), None);
            let why = cluster.is_to_be_repaired(&region, later);
            assert_eq!(why.as_deref(), Some("the replica on store 2 must be replaced first"));
            let mut copying = region.clone();
            copying.pending.push(new.peer);
            let goes_on = cluster.is_to_be_repaired(&copying, later).is_none();
            assert_eq!(goes_on, role == Role::Learner);
            cluster.heartbeat(region.clone(), later, &mut peers_after(900)).unwrap();
            let next = cluster.operators.get(RegionId(1)).unwrap();
            assert_eq!(next.outcome(&region).removed, [StoreId(2)]);
        }
    }

    #[test]
    fn a_stalled_change_of_the_witness_yields_to_the_repair_of_another_replica() {
        let add = PeerLocation { peer: PeerId(800), store: StoreId(4) };
        let voters = || report(1, "", "").voters(&[1, 2]);
        let remove = PeerLocation::from(voters().witness(3).build().region.peers[2]);
        let exchange = Step::ExchangeWitness { add, remove };
        for kind in [OperatorKind::Replica, OperatorKind::Admin] {
            for (region, step, lost, yields) in [
                (voters().witness(3), exchange.clone(), 2, true),
                (voters().witness(3), exchange.clone(), 3, false),
                (voters(), Step::AddWitness(add), 2, true),
            ] {
                let (mut cluster, region) = (cluster(5), region.down(lost, 60).build());
                cluster.heartbeat(region.clone(), NOW, &mut || None).unwrap();
                let operator = Operator::plan(&region, kind, "a test".into(), vec![step], NOW);
                cluster.operators.admit(operator).unwrap();
                cluster.stores.set_state(StoreId(lost), StoreState::Tombstone, NOW);
                assert_eq!(cluster.is_to_be_repaired(&region, NOW.plus_millis(9_999)), None);
                let later = NOW.plus_millis(10_000);
                cluster.heartbeat(region.clone(), later, &mut peers_after(900)).unwrap();
                let running = cluster.operators.get(RegionId(1)).unwrap();
                assert_eq!(matches!(running.steps().0[0], Step::AddLearner(_)), yields);
                assert_eq!(running.created == later, yields);
            }
        }
    }

    #[test]
    fn a_stalled_removal_yields_to_the_repair_of_a_replica_that_is_down_on_a_live_store() {
        let mut cluster = cluster(4);
        let region = || report(1, "", "").voters(&[1, 2, 4]).witness(3);
        let well = region().build();
        cluster.heartbeat(well.clone(), NOW, &mut || None).unwrap();
        cluster.operators.cancel(RegionId(1), "for the test", NOW);
        let steps = vec![Step::Remove(PeerLocation::from(well.region.peers[2]))];
        let (kind, why) = (OperatorKind::Replica, "for the test".to_owned());
        cluster.operators.admit(Operator::plan(&well, kind, why, steps, NOW)).unwrap();
        let (later, down_after) = (NOW.plus_millis(10_000), cluster.config.stores.down_after_ms);
        let after = |ms| cluster.is_to_be_repaired(&region().down(2, ms / 1_000).build(), later);
        assert_eq!(after(down_after - 1), None);
        let why = after(down_after);
        assert_eq!(why.as_deref(), Some("the replica on store 2 must be replaced first"));
    }

    #[test]
    fn a_repair_whose_new_store_goes_silent_begins_anew_if_there_is_another() {
        for (count, has_another) in [(4, true), (3, false)] {
            let mut cluster = cluster(count);
            let region = || report(1, "", "").voters(&[1, 2]);
            let copying = || region().with(3, Role::Learner).pending(3);
            cluster.heartbeat(copying().build(), NOW, &mut peers_after(900)).unwrap();
            let steps =
                |cluster: &Cluster| cluster.operators.get(RegionId(1)).unwrap().steps().0.to_vec();
            let learner = PeerLocation::from(copying().build().region.peers[2]);
            assert_eq!(steps(&cluster), [Step::Promote(learner)]);

            let silence = cluster.config.stores.disconnected_after_ms + 1;
            let later = NOW.plus_millis(silence);
            for store in (1..=count).filter(|store| *store != 3) {
                cluster.stores.heartbeat(StoreId(store), Default::default(), later, 1);
            }
            cluster
                .heartbeat(copying().down(3, silence / 1_000).build(), later, &mut peers_after(900))
                .unwrap();
            let next = if has_another { Step::Remove(learner) } else { Step::Promote(learner) };
            assert_eq!(steps(&cluster), [next]);
        }
    }

    #[test]
    fn regions_that_a_client_names_are_spread_and_the_others_are_told_why_not() {
        let mut cluster = cluster(5);
        let mut fresh = peers_after(900);
        let key = |id: u64| if id == 1 || id == 5 { String::new() } else { format!("{id}") };
        for id in 1..=4 {
            let region = report(id, &key(id), &key(id + 1)).voters(&[1, 2, 3]).build();
            cluster.heartbeat(region, NOW, &mut fresh).unwrap();
        }
        let named: Vec<_> = (1..=5).map(RegionId).collect();
        let (commands, refused) = cluster.scatter(&named, NOW, &mut fresh);
        assert_eq!(refused, [ScatterError::Unknown { region: RegionId(5) }]);
        let copies =
            commands.iter().filter(|command| matches!(command.action, Action::ChangePeers(_)));
        assert!(copies.count() >= 2, "two stores have nothing: {commands:?}");
        let region = commands[0].region;
        // A client's retry changes nothing.
        assert_eq!(cluster.scatter(&[region], NOW, &mut fresh), (vec![], vec![]));
        cluster.operators.cancel(region, "for the test", NOW);
        let known = cluster.regions.get(region).unwrap().clone();
        let (kind, why) = (OperatorKind::Admin, "for the test".to_owned());
        let other = Operator::plan(&known, kind, why, vec![Step::LeaveJoint], NOW);
        cluster.operators.admit(other).unwrap();
        let (none, refused) = cluster.scatter(&[region], NOW, &mut fresh);
        assert!(none.is_empty());
        assert_eq!(refused, [ScatterError::Busy { region }]);
    }
}
