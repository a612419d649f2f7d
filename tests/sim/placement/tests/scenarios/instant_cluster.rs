//! A small cluster whose regions carry out every command at once.

use std::collections::BTreeMap;

use esker_model::{
    Action, DownPeer, Peer, PeerId, RegionId, RegionReport, Role, SchedulingCommand, StoreId, Time,
};
use esker_placement::cluster::{Cluster, Decision};
use esker_placement::map::{StoreState, StoreStats};
use esker_placement::operator::{OperatorKind, OperatorLimits};
use esker_placement::schedule::ScheduleConfig;

use crate::testing::{ReportBuilder, execute_command, labelled, report};

/// The time of one round.
const ROUND_MS: u64 = 5_000;
/// Far more consecutive commands than any region needs.
const MAX_COMMANDS: usize = 200;

pub struct InstantCluster {
    pub cluster: Cluster,
    pub regions: BTreeMap<RegionId, RegionReport>,
    /// The statistics of the stores that do not report the defaults.
    pub stats: BTreeMap<StoreId, StoreStats>,
    pub now: Time,
    /// The fewest live voters that each region may have during its present operator.
    floors: BTreeMap<RegionId, usize>,
    next_peer: u64,
}

/// Region number `id` of `count` regions that together cover the key space.
pub fn one_of(id: u64, count: u64) -> ReportBuilder {
    let key = |id: u64| if id == 1 || id > count { String::new() } else { format!("{id:05}") };
    report(id, &key(id), &key(id + 1))
}

impl InstantCluster {
    /// A cluster with one store for each entry of `labels`, numbered from 1. The stores' cooldown
    /// has passed.
    pub fn new(labels: &[&str], regions: impl IntoIterator<Item = RegionReport>) -> Self {
        let (config, limits) = (ScheduleConfig::default(), OperatorLimits::default());
        Self {
            now: Time::from_millis(config.place_cooldown_ms),
            cluster: Cluster::new(labelled(labels, Time(0)), config, limits),
            regions: regions.into_iter().map(|report| (report.region.id, report)).collect(),
            stats: BTreeMap::new(),
            floors: BTreeMap::new(),
            next_peer: 1_000_000,
        }
    }

    pub fn set(&mut self, name: &str, value: u64) {
        let decision = Decision::Set { name: name.to_owned(), value: value.to_string() };
        self.cluster.decide(&decision, self.now).unwrap();
    }

    /// How many operators of a kind have begun.
    pub fn begun(&self, kind: OperatorKind) -> usize {
        let operators = &self.cluster.operators;
        let all = operators.iter().chain(operators.finished().map(|ended| &ended.operator));
        all.filter(|operator| operator.kind == kind).count()
    }

    /// The operators that have ended, for a failure's message.
    pub fn history(&self) -> String {
        let ended = self.cluster.operators.finished().take(20);
        ended.map(|ended| format!("\n  {} ({:?})", ended.operator, ended.status)).collect()
    }

    fn is_lost(&self, peer: &Peer) -> bool {
        self.cluster.stores.get(peer.store).unwrap().descriptor.state == StoreState::Tombstone
    }

    fn live_voters(&self, region: RegionId) -> usize {
        let votes = |peer: &&Peer| matches!(peer.role, Role::Voter | Role::IncomingVoter);
        let voters = self.regions[&region].region.peers.iter().filter(votes);
        voters.filter(|peer| !self.is_lost(peer)).count()
    }

    fn heartbeat(&mut self, region: RegionId) -> Option<SchedulingCommand> {
        let mut report = self.regions[&region].clone();
        let lost = report.region.peers.iter().filter(|peer| self.is_lost(peer));
        report.down = lost.map(|peer| DownPeer { peer: peer.id, seconds: 60 }).collect();
        let mut fresh = || {
            self.next_peer += 1;
            Some(PeerId(self.next_peer))
        };
        self.cluster.heartbeat(report, self.now, &mut fresh).unwrap()
    }

    /// Advances time by one round, sends all heartbeats, and runs the schedulers. Returns their
    /// commands.
    pub fn plan(&mut self) -> Vec<SchedulingCommand> {
        self.now = self.now.plus_millis(ROUND_MS);
        let stores: Vec<_> = self.cluster.stores.iter().map(|store| store.descriptor.id).collect();
        for store in stores {
            let stats = self.stats.get(&store).cloned().unwrap_or_default();
            self.cluster.stores.heartbeat(store, stats, self.now, 1);
        }
        let regions: Vec<_> = self.regions.keys().copied().collect();
        let mut commands: Vec<_> =
            regions.into_iter().filter_map(|id| self.heartbeat(id)).collect();
        let mut fresh = || {
            self.next_peer += 1;
            Some(PeerId(self.next_peer))
        };
        commands.extend(self.cluster.tick(self.now, &mut fresh));
        commands
    }

    /// Executes a command and all that follow from it. Asserts that no operator reduces a region's
    /// live voters, except down to the number that its rule wants.
    fn follow(&mut self, first: SchedulingCommand) {
        let (region, mut action) = (first.region, first.action);
        for _ in 0..MAX_COMMANDS {
            if !matches!(action, Action::ChangePeers(_) | Action::TransferLeader(_)) {
                return;
            }
            if self.cluster.operators.get(region).is_some_and(|running| running.steps().1 == 0) {
                let wanted = self.cluster.config.wanted(&self.regions[&region].region.range);
                self.floors.insert(region, self.live_voters(region).min(wanted.votes()));
            }
            execute_command(self.regions.get_mut(&region).unwrap(), &action);
            let floor = self.floors.get(&region).copied().unwrap_or(0);
            assert!(self.live_voters(region) >= floor, "{action:?} after{}", self.history());
            let Some(next) = self.heartbeat(region) else { return };
            action = next.action;
        }
        panic!("the orders never end:{}", self.history());
    }

    /// Runs one round. Returns whether any command was issued.
    pub fn round(&mut self) -> bool {
        let commands = self.plan();
        let has_commands = !commands.is_empty();
        commands.into_iter().for_each(|command| self.follow(command));
        has_commands
    }

    /// Runs rounds until no command has been issued for longer than a new region keeps its surplus
    /// replicas.
    pub fn settle(&mut self) {
        let mut quiet = 0;
        for _ in 0..400 {
            quiet = if self.round() { 0 } else { quiet + 1 };
            if quiet == 4 {
                return;
            }
        }
        panic!("the cluster never settles:{}", self.history());
    }
}
