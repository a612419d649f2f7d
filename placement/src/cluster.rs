//! The cluster state that placement's leader holds in memory. Heartbeats and ticks flow in, and scheduling commands
//! for regions' leaders flow out. There is no I/O and no clock: the time is an argument.

mod availability;
mod balancing;
mod faults;
mod lookups;
mod manual_ops;
mod overrides;
mod stores;

use bytes::Bytes;
use esker_model::{
    DownPeer, KeyRange, PeerId, Region, RegionId, RegionReport, SchedulingCommand, StoreId, Time,
};
use tracing::{debug, info};

use crate::map::{
    CLAIM_MS, Flows, RefusedReport, RegionCache, RegionMap, StoreDescriptor, StoreMap, StoreState,
    bare,
};
use crate::operator::{
    AdmissionError, Finished, ManualRequest, Operator, OperatorKind, OperatorLimits, OperatorSet,
    Status, Step,
};
use crate::schedule::merges::MergeError;
use crate::schedule::registry::Scheduler;
use crate::schedule::slow::Suspicions;
use crate::schedule::{ScheduleConfig, View, affinity, merges, replicas, rule_placement};

pub use availability::Availability;
pub use faults::{Leaderless, MapFaults};
pub use lookups::DirtyRegion;
pub use manual_ops::{CancelError, MoveProgress, MoveRequest};
pub use overrides::{ALL_SCHEDULERS, Decision, DecisionError, SettingState, StoreChange};

/// How many regions one tick examines, in addition to those with an operator. This bounds the
/// duration of a tick.
const PATROL_BATCH_REGIONS: usize = 512;
/// Placement's leader removes no replica from a region that it has known for less than this. An
/// earlier leader may have added the replica at a user's request. The user's client retries that
/// request, but may have to wait until all stores have reported, which they do every five seconds.
const REMOVAL_GRACE_MS: u64 = 10_000;

/// Allocates the id of a new replica, or returns `None` if no id is available.
pub type FreshPeer<'a> = &'a mut dyn FnMut() -> Option<PeerId>;

/// The cluster map and its operators.
pub struct Cluster {
    pub stores: StoreMap,
    pub regions: RegionMap,
    pub operators: OperatorSet,
    pub config: ScheduleConfig,
    /// The regions as earlier placement leaders knew them. Lookups use this, and schedulers do not.
    pub region_cache: RegionCache,
    /// The read and write rates of regions and stores.
    pub flows: Flows,
    /// The initial value of each setting, in the order of `SETTINGS`.
    defaults: Vec<u64>,
    /// The stores that may have become slow, or may have recovered.
    suspicions: Suspicions,
    /// When the first region was reported.
    began: Option<Time>,
    /// The key at which the patrol of all regions continues.
    patrol_from: Bytes,
}

impl Cluster {
    /// A cluster with the durable stores, and no regions yet.
    pub fn new(stores: StoreMap, config: ScheduleConfig, limits: OperatorLimits) -> Self {
        Self {
            stores,
            regions: RegionMap::default(),
            flows: Flows::default(),
            defaults: overrides::settings(&config, &limits),
            operators: OperatorSet::new(limits),
            config,
            region_cache: RegionCache::default(),
            suspicions: Suspicions::default(),
            began: None,
            patrol_from: Bytes::new(),
        }
    }

    /// The view that the schedulers read.
    pub fn view(&self, now: Time) -> View<'_> {
        View {
            stores: &self.stores,
            regions: &self.regions,
            operators: &self.operators,
            config: &self.config,
            now,
        }
    }

    /// Applies a store's durable descriptor. The reports of a permanently removed store stop
    /// counting against other reports.
    pub fn put_store(&mut self, store: StoreDescriptor, now: Time) {
        if store.state == StoreState::Tombstone {
            self.regions.release(store.id);
            self.forget_store(store.id);
        }
        self.stores.put(store, now);
    }

    /// Handles a region heartbeat, and returns the command for its leader, if any.
    pub fn heartbeat(
        &mut self,
        report: RegionReport,
        now: Time,
        fresh: FreshPeer<'_>,
    ) -> Result<Option<SchedulingCommand>, RefusedReport> {
        let id = report.region.id;
        self.regions.advance(now);
        let last = self.regions.get(id);
        let last = last.filter(|last| !last.rests && last.leader.store == report.leader.store);
        let before = last.and_then(|_| self.regions.history(id)).map(|history| history.heard);
        let displaced = self.learn(report, now)?;
        self.began.get_or_insert(now);
        if let Some(known) = self.regions.get(id) {
            self.flows.take_if_used(known, before, now);
        }
        for displaced in displaced {
            info!(region = %displaced, by = %id, "a newer region took this one's range");
            if self.operators.taken_over(displaced, id, now) {
                self.log_end(displaced);
            }
        }
        Ok(self.check_region(id, now, fresh))
    }

    /// Applies a report to the map, and returns the regions that it displaced. It marks a region's
    /// durable record as dirty if the routing that clients get has changed.
    fn learn(&mut self, report: RegionReport, now: Time) -> Result<Vec<RegionId>, RefusedReport> {
        let id = report.region.id;
        let known = self.regions.get(id).or_else(|| self.region_cache.recorded(id));
        let is_recorded = known
            .is_some_and(|known| known.region == report.region && known.leader == report.leader);
        let whole = self.has_split(&report.region);
        let displaced = if self.may_merge(id, now) {
            self.regions.report_merging(report)?
        } else {
            self.regions.report(report)?
        };
        if !is_recorded {
            self.region_cache.mark_dirty(id);
        }
        let known = self.regions.get(id);
        for displaced in &displaced {
            match known.filter(|_| whole == Some(*displaced)) {
                Some(part) => self.flows.on_split(*displaced, part, now),
                None => self.flows.forget(*displaced),
            }
            self.region_cache.mark_dirty(*displaced);
        }
        if let Some(known) = known {
            self.region_cache.invalidate(&known.region);
            // A region that was split and merged again before its leader reported it exists only in
            // the flows.
            known.absorbed.iter().for_each(|gone| self.flows.forget(*gone));
        }
        Ok(displaced)
    }

    /// The known region from which `new` has just been split, if any.
    fn has_split(&self, new: &Region) -> Option<RegionId> {
        if self.regions.get(new.id).is_some() {
            return None;
        }
        let whole = &self.regions.by_key(new.range.start())?.region;
        let has_part = whole.range.contains_range(&new.range) && whole.range != new.range;
        has_part.then_some(whole.id)
    }

    /// Whether a region may have been asked to merge, and has not yet reported the outcome.
    fn may_merge(&self, id: RegionId, now: Time) -> bool {
        let is_merge = |operator: &Operator| operator.merges_into().is_some();
        self.operators.get(id).is_some_and(is_merge)
            || self.operators.last_finished(id).is_some_and(|ended| {
                is_merge(&ended.operator) && now.millis_since(ended.at) < CLAIM_MS
            })
    }

    /// Continues a region's operator, or plans one if the region needs one.
    fn check_region(
        &mut self,
        id: RegionId,
        now: Time,
        fresh: FreshPeer<'_>,
    ) -> Option<SchedulingCommand> {
        let report = self.regions.get(id)?.clone();
        if let Some(why) = self.lost_store_of(&report, now) {
            // Otherwise the operator would wait for that store until it timed out, and nothing else
            // could be planned for the region meanwhile.
            self.operators.cancel(id, &why, now);
            self.log_end(id);
        }
        let running = self.operators.get(id);
        if let Some(why) = running.and_then(|merge| merges::obstacle(&self.view(now), merge)) {
            self.operators.cancel(id, &why, now);
            self.log_end(id);
        }
        if let Some(why) = self.is_to_be_repaired(&report, now) {
            self.operators.cancel(id, &why, now);
            self.log_end(id);
        }
        if self.operators.get(id).is_some() {
            let command = self.proceed(&report, now);
            if self.operators.get(id).is_some() {
                return command;
            }
        }
        // The region may be the target of another region's merge.
        if self.operators.is_full() || self.operators.concerning(id).is_some() {
            return None;
        }
        // A new replica would be copied from the leader. If the leader cannot send one now,
        // withhold the id, so that none is planned.
        let may_send = self.operators.may_send(report.leader.store)
            && self.operators.may_schedule(OperatorKind::Replica);
        let mut fresh = || if may_send { fresh() } else { None };
        let proposed = replicas::check(&self.view(now), &report, &mut fresh)?;
        if self.is_early(&proposed, now) { None } else { self.start(proposed, now) }
    }

    /// Whether an operator would remove a replica that a user may have requested: see
    /// [`REMOVAL_GRACE_MS`].
    fn is_early(&self, proposed: &Operator, now: Time) -> bool {
        let known = self.regions.history(proposed.region);
        let is_new =
            known.is_some_and(|known| now.millis_since(known.range_changed_at) < REMOVAL_GRACE_MS);
        let view = self.view(now);
        let must_go = |store| view.health(store).must_be_left();
        let removes =
            |step: &Step| matches!(step, Step::Remove(location) if !must_go(location.store));
        is_new && proposed.steps().0.iter().any(removes)
    }

    /// Why a store that the region's operator depends on has become unsuitable, if one has. A
    /// user's operator fails as soon as the store has been silent for a while. A repair is then
    /// planned again, if another store can take the copy.
    fn lost_store_of(&self, report: &RegionReport, now: Time) -> Option<String> {
        let (operator, view) = (self.operators.get(report.region.id)?, self.view(now));
        // A balancing transfer is pointless if its target has since become slow or full, or has
        // stalled.
        let is_for_share = matches!(operator.kind, OperatorKind::Leader | OperatorKind::Hot);
        let transferee = operator.moves_leader_to().filter(|_| is_for_share);
        let should_shed_leaders = |store: &StoreId| {
            view.should_shed_leaders(*store) && !view.relieves_full_disk(report, *store)
        };
        if let Some(store) = transferee.filter(should_shed_leaders) {
            return Some(format!("store {store} cannot accept leaders now"));
        }
        operator.counts_on().into_iter().find_map(|store| {
            if view.health(store).must_be_left() {
                Some(format!("store {store} is down or gone"))
            } else if view.is_silent(store)
                && (operator.asked.is_some() || replicas::abandons_learner(&view, report, store))
            {
                Some(format!("store {store} does not respond"))
            } else if view.is_full(store) && replicas::abandons_learner(&view, report, store) {
                Some(format!("the disk of store {store} is full"))
            } else {
                None
            }
        })
    }

    /// Advances a region's operator by a report. When a user's operator succeeds, the resulting
    /// replica counts become the region's override.
    fn proceed(&mut self, report: &RegionReport, now: Time) -> Option<SchedulingCommand> {
        let id = report.region.id;
        let command = self.operators.on_report(report, now);
        if self.operators.get(id).is_none() {
            self.log_end(id);
            if let Some(Finished { operator, status: Status::Success, .. }) =
                self.operators.last_finished(id)
                && let Some(ManualRequest { wanted, .. }) = operator.asked
            {
                self.config.choose(operator.range(), wanted);
            }
        }
        command
    }

    fn log_end(&self, id: RegionId) {
        if let Some(ended) = self.operators.last_finished(id) {
            info!(region = %id, status = %ended.status, operator = %ended.operator, "operator ended");
        }
    }

    /// Admits an operator that a scheduler proposes, and returns its first command.
    fn start(&mut self, operator: Operator, now: Time) -> Option<SchedulingCommand> {
        // Leaving a joint configuration is exempt from the limits, because a joint configuration
        // needs two majorities.
        let leaves_joint = operator.steps().0 == [Step::LeaveJoint];
        if !leaves_joint && !self.operators.may_schedule(operator.kind) {
            return None;
        }
        self.admit(operator, now).unwrap_or_default()
    }

    /// Admits an operator like [`Cluster::start`], but returns the reason if it is refused.
    fn admit(
        &mut self,
        operator: Operator,
        now: Time,
    ) -> Result<Option<SchedulingCommand>, AdmissionError> {
        let region = operator.region;
        let described = operator.to_string();
        if let Err(refused) = self.operators.admit(operator) {
            debug!(%region, %refused, operator = described, "operator not admitted");
            return Err(refused);
        }
        info!(%region, operator = described, "operator starts");
        let report = self.regions.get(region).cloned();
        Ok(report.and_then(|report| self.proceed(&report, now)))
    }

    /// Examines the next batch of regions, and balances the cluster once all regions are known.
    pub fn tick(&mut self, now: Time, fresh: FreshPeer<'_>) -> Vec<SchedulingCommand> {
        self.operators.expire(now);
        self.expire_overrides(now);
        self.regions.advance(now);
        self.region_cache.advance(now);
        let from = KeyRange::from(self.patrol_from.clone());
        let part = self.regions.scan(&from, PATROL_BATCH_REGIONS);
        self.regions.detect_silent(&part);
        part.iter().for_each(|report| self.flows.expire(report.region.id, now));
        self.patrol_from =
            part.last().and_then(|last| last.region.range.end().cloned()).unwrap_or_default();
        // Check every region with an operator too. A command may have been lost, and a quiescent
        // region's next report is minutes away.
        let mut regions: Vec<_> = self.operators.iter().map(|operator| operator.region).collect();
        regions.extend(part.iter().map(|report| report.region.id));
        let mut commands: Vec<_> =
            regions.into_iter().filter_map(|id| self.check_region(id, now, &mut *fresh)).collect();
        if !self.is_paused(Scheduler::Place, now) {
            if let Some(proposed) = affinity::transfer(&self.view(now)) {
                commands.extend(self.start(proposed, now));
            }
            let may_move = self.operators.may_schedule(OperatorKind::Place);
            let mut fresh = || if may_move { fresh() } else { None };
            for proposed in rule_placement::improve(&self.view(now), &part, &mut fresh) {
                commands.extend(self.start(proposed, now));
            }
        }
        commands.extend(rule_placement::split_commands(&self.view(now), &part));
        if !self.is_paused(Scheduler::Merge, now)
            && let Some(proposed) = merges::small_neighbours(&self.view(now), &part, &mut *fresh)
        {
            commands.extend(self.start(proposed, now));
        }
        commands.extend(self.balance(now, fresh));
        commands
    }

    /// Merges a region into its neighbour on request. Does nothing if that merge is already in
    /// progress.
    pub fn merge(
        &mut self,
        region: RegionId,
        into: RegionId,
        now: Time,
        fresh: FreshPeer<'_>,
    ) -> Result<Option<SchedulingCommand>, MergeError> {
        let running = self.operators.get(region);
        if running.is_some_and(|running| running.merges_into() == Some(into)) {
            return Ok(None);
        }
        let why = "merged on request";
        let operator = merges::plan(&self.view(now), region, into, why, fresh)?;
        Ok(self.admit(operator, now)?)
    }

    /// Applies the outcome of a split before its regions' own heartbeats arrive. The store that led
    /// the parent will almost always lead the parts, so they are entered with its replicas as their
    /// leaders. If that is wrong, the first heartbeat corrects it. Without this, the map would have
    /// no region for a new part's keys until its first heartbeat.
    pub fn split_happened(&mut self, regions: Vec<Region>, now: Time) {
        self.regions.advance(now);
        let Some(whole) = regions.iter().find_map(|region| self.regions.get(region.id)) else {
            return;
        };
        let (whole, parts) = (whole.clone(), u64::try_from(regions.len()).unwrap_or(u64::MAX));
        for region in regions {
            let Some(leader) = region.peer_on(whole.leader.store).copied() else {
                continue;
            };
            let is_known =
                self.regions.get(region.id).is_some_and(|known| known.region.epoch == region.epoch);
            if is_known {
                continue;
            }
            let id = region.id;
            // A replica that lagged in the parent lags in each part. Otherwise an empty learner
            // could replace a voter.
            let in_part = |peer| Some(region.peer_on(whole.region.peer(peer)?.store)?.id);
            let down = |down: &DownPeer| Some(DownPeer { peer: in_part(down.peer)?, ..*down });
            let report = RegionReport {
                approximate_size: whole.approximate_size / parts,
                approximate_keys: whole.approximate_keys / parts,
                pending: whole.pending.iter().copied().filter_map(in_part).collect(),
                down: whole.down.iter().filter_map(down).collect(),
                ..bare(region, leader)
            };
            match self.learn(report, now) {
                Ok(displaced) => {
                    for displaced in displaced {
                        self.operators.taken_over(displaced, id, now);
                    }
                }
                Err(refused) => {
                    debug!(region = %id, %refused, "the reported split conflicts with the region map")
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::map::StoreStats;
    use crate::operator::RESEND_AFTER_MS;
    use crate::testing::{peers_after, report, stores};
    use esker_model::{Action, PeerChange, PeerLocation, Role};

    fn adds_learner_on(command: Option<SchedulingCommand>, store: u64) -> bool {
        let Some(SchedulingCommand { action: Action::ChangePeers(changes), .. }) = command else {
            return false;
        };
        matches!(&changes[..], [PeerChange::AddLearner(location)] if location.store == StoreId(store))
    }

    fn cluster(count: u64) -> Cluster {
        Cluster::new(
            stores(count, Time::from_millis(0)),
            ScheduleConfig::default(),
            OperatorLimits::default(),
        )
    }

    #[test]
    fn a_heartbeat_returns_the_next_step_of_its_region() {
        let mut cluster = cluster(3);
        let mut fresh = peers_after(900);
        let alone = report(1, "", "").build();
        let command = cluster.heartbeat(alone, Time::from_millis(1), &mut fresh).unwrap();
        assert!(adds_learner_on(command, 2));
        // The region has two voters of three. The heartbeat that shows the first operator done also
        // starts the next one, for store 3.
        let mut two = report(1, "", "").with(2, Role::Voter).conf_ver(3).build();
        two.region.peers[1].id = PeerId(901);
        let command = cluster.heartbeat(two, Time::from_millis(2), &mut fresh).unwrap();
        assert!(adds_learner_on(command, 3));
    }

    #[test]
    fn an_operator_is_cancelled_when_the_store_that_it_counts_on_is_lost() {
        let mut cluster = cluster(4);
        let mut fresh = peers_after(900);
        let now = Time::from_millis(1);
        let two = || report(1, "", "").voters(&[1, 2]);
        let command = cluster.heartbeat(two().build(), now, &mut fresh).unwrap();
        assert!(adds_learner_on(command, 3));
        let mut pending = two().with(3, Role::Learner).conf_ver(4).pending(3).build();
        let learner = PeerId(901);
        pending.region.peers[2].id = learner;
        pending.pending[0] = learner;
        assert_eq!(
            cluster.heartbeat(pending.clone(), now, &mut fresh),
            Ok(None),
            "it is waited for"
        );
        let known = cluster.stores.get(StoreId(3)).unwrap().descriptor.clone();
        cluster.stores.put(StoreDescriptor { state: StoreState::Tombstone, ..known }, now);
        let command = cluster.heartbeat(pending, now, &mut fresh).unwrap().expect("it goes on");
        let remove = PeerChange::Remove(PeerLocation { peer: learner, store: StoreId(3) });
        assert_eq!(command.action, Action::ChangePeers(vec![remove]));
    }

    #[test]
    fn a_leader_does_not_move_to_a_store_that_has_got_slow_since_that_was_planned() {
        let mut cluster = cluster(3);
        let region = report(1, "", "").voters(&[1, 2, 3]).build();
        let now = Time::from_millis(1);
        assert_eq!(cluster.heartbeat(region.clone(), now, &mut || None), Ok(None));
        let to = PeerLocation::from(region.region.peers[1]);
        let step = Step::TransferLeader { from: StoreId(1), to };
        let reason = "it leads too few".to_owned();
        let planned = Operator::plan(&region, OperatorKind::Leader, reason, vec![step], now);
        assert!(cluster.admit(planned, now).unwrap().is_some());
        let slow = StoreStats { is_busy: true, ..StoreStats::default() };
        cluster.stores.heartbeat(StoreId(2), slow, now, 1).unwrap();
        assert_eq!(cluster.heartbeat(region, now, &mut || None), Ok(None));
        let ended = cluster.operators.last_finished(RegionId(1)).unwrap();
        let why = "store 2 cannot accept leaders now".to_owned();
        assert_eq!(ended.status, Status::Cancelled(why));
    }

    #[test]
    fn a_leader_goes_on_from_a_full_disk_to_a_store_that_is_not_to_lead() {
        let (mut cluster, now) = (cluster(3), Time::from_millis(1));
        let region = report(1, "", "").voters(&[1, 2, 3]).build();
        assert_eq!(cluster.heartbeat(region.clone(), now, &mut || None), Ok(None));
        let full = StoreStats { capacity: 1_000, ..StoreStats::default() };
        cluster.stores.heartbeat(StoreId(1), full, now, 1).unwrap();
        let mut standby = cluster.config.tuning.store(StoreId(2));
        standby.leader_weight = 0;
        cluster.config.tuning.decide(StoreId(2), standby);
        let step = Step::TransferLeader { from: StoreId(1), to: region.region.peers[1].into() };
        let reason = "its disk is full".to_owned();
        let planned = Operator::plan(&region, OperatorKind::Leader, reason, vec![step], now);
        assert!(cluster.admit(planned, now).unwrap().is_some());
        cluster.heartbeat(region, now, &mut || None).unwrap();
        assert!(cluster.operators.get(RegionId(1)).is_some());
    }

    #[test]
    fn a_lost_command_for_a_region_that_nobody_reports_is_sent_again_however_many_others_there_are()
    {
        let mut cluster = cluster(4);
        let (now, count) = (Time::from_millis(1), PATROL_BATCH_REGIONS as u64 + 3);
        let key = |id: u64| if id == 1 { String::new() } else { format!("{id:04}") };
        for id in 1..=count {
            let end = if id == count { String::new() } else { key(id + 1) };
            let region = report(id, &key(id), &end).voters(&[1, 2, 3]).leader(id % 3 + 1);
            assert_eq!(cluster.heartbeat(region.build(), now, &mut || None), Ok(None));
        }
        let last = report(count, &key(count), "").voters(&[1, 2]).leader(1).conf_ver(2).build();
        let mut fresh = || Some(PeerId(900_000));
        let lost = cluster.heartbeat(last, now, &mut fresh).unwrap().expect("it lacks a replica");
        let commands = cluster.tick(now.plus_millis(RESEND_AFTER_MS), &mut || None);
        assert!(commands.contains(&lost), "{commands:?}");
    }

    #[test]
    fn reports_of_a_replaced_store_yield_to_a_new_region() {
        let mut cluster = cluster(2);
        let now = Time::from_millis(1);
        for _ in 0..2 {
            let quiescent = RegionReport { rests: true, ..report(1, "", "").version(5).build() };
            cluster.heartbeat(quiescent, now, &mut || None).unwrap();
        }
        let mut empty = report(9, "", "").build();
        empty.leader.store = StoreId(2);
        empty.region.peers[0].store = StoreId(2);
        assert!(cluster.heartbeat(empty.clone(), now, &mut || None).is_err());
        let known = cluster.stores.get(StoreId(1)).unwrap().descriptor.clone();
        cluster.put_store(StoreDescriptor { state: StoreState::Tombstone, ..known }, now);
        assert!(cluster.heartbeat(empty, now, &mut || None).is_ok());
    }

    /// Two regions on stores 1 to 3, led by store 1, of which the first is being merged into the second.
    fn merging(count: u64) -> Cluster {
        let mut cluster = cluster(count);
        let now = Time::from_millis(1);
        for (id, start, end) in [(1, "", "m"), (2, "m", "")] {
            let region = report(id, start, end).voters(&[1, 2, 3]).build();
            assert_eq!(cluster.heartbeat(region, now, &mut || None), Ok(None));
        }
        let mut merge = || cluster.merge(RegionId(1), RegionId(2), now, &mut || None).unwrap();
        let command = merge().expect("all is ready");
        assert_eq!((command.region, command.action), (RegionId(1), Action::Merge(RegionId(2))));
        assert_eq!(merge(), None, "it is in progress");
        cluster
    }

    #[test]
    fn two_regions_are_left_alone_until_one_has_been_merged_into_the_other() {
        let mut cluster = merging(3);
        let now = Time::from_millis(2);
        assert!(cluster.regions.covers_all_keys());
        assert!(cluster.tick(now, &mut || None).is_empty(), "no leader moves to another store");
        let stopped = report(1, "", "m").voters(&[1, 2, 3]).version(2).build();
        assert_eq!(cluster.heartbeat(stopped, now, &mut || None), Ok(None));
        let whole = report(2, "", "").voters(&[1, 2, 3]).version(3).absorbed(&[1]).build();
        assert_eq!(cluster.heartbeat(whole, now, &mut || None), Ok(None));
        assert_eq!(cluster.operators.last_finished(RegionId(1)).unwrap().status, Status::Success);
        assert_eq!((cluster.regions.len(), cluster.regions.covers_all_keys()), (1, true));
    }

    #[test]
    fn a_lost_replica_is_replaced_before_a_merge_goes_on() {
        let mut cluster = merging(4);
        let now = Time::from_millis(2);
        let known = cluster.stores.get(StoreId(3)).unwrap().descriptor.clone();
        cluster.stores.put(StoreDescriptor { state: StoreState::Tombstone, ..known }, now);
        for (id, start, end) in [(1, "", "m"), (2, "m", "")] {
            let region = report(id, start, end).voters(&[1, 2, 3]).build();
            let command = cluster.heartbeat(region, now, &mut || Some(PeerId(900 + id))).unwrap();
            assert!(adds_learner_on(command, 4), "region {id}");
        }
        let status = &cluster.operators.last_finished(RegionId(1)).unwrap().status;
        assert!(matches!(status, Status::Cancelled(why) if why.contains("region 2")), "{status:?}");
    }

    #[test]
    fn without_a_fresh_id_nothing_is_planned_and_nothing_breaks() {
        let mut cluster = cluster(3);
        let command =
            cluster.heartbeat(report(1, "", "").build(), Time::from_millis(1), &mut || None);
        assert_eq!(command, Ok(None));
        assert_eq!(cluster.operators.iter().count(), 0);
    }

    #[test]
    fn leaders_are_balanced_only_when_every_key_is_accounted_for() {
        let mut cluster = cluster(3);
        let mut none = || None;
        let parts = [(1, "", "b"), (2, "b", "c"), (3, "c", "")];
        for (id, start, end) in &parts[..2] {
            let full = report(*id, start, end).voters(&[1, 2, 3]).build();
            cluster.heartbeat(full, Time::from_millis(1), &mut none).unwrap();
        }
        assert!(!cluster.regions.covers_all_keys());
        assert!(cluster.tick(Time::from_millis(2), &mut none).is_empty());
        let (id, start, end) = parts[2];
        let last = report(id, start, end).voters(&[1, 2, 3]).build();
        cluster.heartbeat(last, Time::from_millis(3), &mut none).unwrap();
        assert!(cluster.regions.covers_all_keys());
        let commands = cluster.tick(Time::from_millis(4), &mut none);
        assert_eq!(commands.len(), 2);
        assert!(commands.iter().all(|command| matches!(command.action, Action::TransferLeader(_))));
    }

    #[test]
    fn replicas_that_are_behind_stay_so_in_the_parts_of_a_split() {
        let mut cluster = cluster(4);
        let region = |id, start, end| report(id, start, end).voters(&[1, 2, 3, 4]);
        let whole = region(1, "", "").pending(3).down(4, 30).build();
        cluster.heartbeat(whole, Time::default(), &mut || None).unwrap();
        let parts = [region(2, "", "m"), region(1, "m", "")].map(|it| it.version(2).build().region);
        cluster.split_happened(parts.to_vec(), Time::from_millis(1_000));
        for part in parts {
            let known = cluster.regions.get(part.id).unwrap();
            let caught_up = part.peers.iter().filter(|peer| known.is_caught_up(peer.id));
            assert_eq!(caught_up.map(|peer| peer.store.0).collect::<Vec<_>>(), [1, 2]);
        }
    }

    #[test]
    fn the_parts_of_a_split_are_found_before_their_first_heartbeat() {
        let mut cluster = cluster(3);
        let whole = || report(1, "", "").voters(&[1, 2, 3]).leader(2).requests(6_000).build();
        for second in 0..2 {
            cluster.heartbeat(whole(), Time::from_millis(second * 1_000), &mut || None).unwrap();
        }
        let parts = [(2, "", "m"), (1, "m", "")].map(|(id, start, end)| {
            report(id, start, end).voters(&[1, 2, 3]).version(2).build().region
        });
        let requests = |cluster: &Cluster| cluster.flows.led_by(StoreId(2)).requests;
        let before = requests(&cluster);
        cluster.split_happened(parts.to_vec(), Time::from_millis(2_000));
        // Rounding may lose one.
        let is_as_busy = before > 2 && requests(&cluster).abs_diff(before) <= 1;
        assert!(is_as_busy, "{before} and then {}", requests(&cluster));
        assert!(cluster.regions.covers_all_keys());
        let found = cluster.regions.by_key(b"a").unwrap();
        assert_eq!((found.region.id.0, found.leader.store.0), (2, 2));
        // The split is reported twice, and late. Nothing changes.
        let newer = report(2, "", "g").voters(&[1, 2, 3]).version(3).build();
        cluster.heartbeat(newer, Time::from_millis(3_000), &mut || None).unwrap();
        cluster.split_happened(parts.to_vec(), Time::from_millis(4_000));
        assert_eq!(cluster.regions.by_key(b"a").unwrap().region.epoch.version, 3);
    }
}
