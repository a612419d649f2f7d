//! The schedulers: pure functions from a view of the cluster to operators.
//!
//! - [`replicas`] gives every region the number of healthy replicas that it should have.
//! - [`rule_placement`] moves replicas and leaders to stores that fit the rules better, and splits
//!   regions at rule boundaries. [`affinity`] keeps one region's leader next to its writer.
//! - [`leaders`], [`regions`] and [`hot`] balance leaders, data, and read and write load.
//! - [`evict`] moves leaders off stores that should not lead, and [`slow`] detects slow stores.
//! - [`merges`] merges small idle regions, and any others on request.
//! - [`moves`] changes a region's replicas at a user's request, and [`scatter`] spreads those of
//!   many regions. The other schedulers respect these choices.
//! - [`drain`] decides whether a store can leave the cluster.
//!
//! [`crate::rules`] defines the replicas that regions should have, and [`fit`] scores stores
//! against those rules.
//!
//! Schedulers read only the view, and change nothing. The caller decides whether to admit the
//! operators that they propose.
//!
//! **All balancers share one objective** ([`shares`]): each store's load relative to its fair
//! share. A balancer decides when a store has too much of its own measure, but makes a move only if
//! the move removes more imbalance than it adds, summed over all measures. So two schedulers cannot
//! undo each other's work forever.
//!
//! **A balanced cluster is left alone.** Nothing moves until stores differ by more than a
//! tolerance. Balancing then continues until they differ by half of it ([`View::gap`]). Every move
//! is followed by a cooldown.
//!
//! **No scheduler examines all regions.** Heartbeats keep per-store totals up to date
//! ([`crate::map`]), and each round samples a few of a store's regions (`round.rs`).
//!
//! Users can pause the schedulers in the [`registry`], and change the [`settings`]. [`tuning`]
//! holds these decisions.

pub mod affinity;
pub mod drain;
pub mod evict;
pub mod fit;
pub mod hot;
pub mod leaders;
mod matching;
pub mod merges;
pub mod moves;
pub mod regions;
pub mod registry;
pub mod replicas;
mod round;
pub mod rule_placement;
pub mod scatter;
pub mod settings;
pub mod shares;
pub mod slow;
pub mod tuning;

use esker_model::{
    KeyRange, Peer, PeerId, RegionId, RegionReport, ReplicaCounts, ReplicaKind, Role, StoreId, Time,
};

use self::affinity::LeaderAffinity;
use self::tuning::Tuning;
use crate::backup::MergeHolds;
use crate::map::{Liveness, RegionMap, Store, StoreConfig, StoreHealth, StoreMap, StoreState};
use crate::operator::{OperatorKind, OperatorSet};
use crate::rules::{ChosenReplicas, Rule, Rules};

/// The goals of the schedulers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScheduleConfig {
    /// The number of voters of a region that has neither a rule nor an override.
    pub max_replicas: usize,
    /// The placement rules.
    pub rules: Rules,
    /// Users' overrides of the replica counts of individual regions.
    pub chosen: ChosenReplicas,
    /// The location label in which a region's replicas should all differ, as far as the available
    /// stores allow. A rule may name another label.
    pub isolation: Option<String>,
    /// How long the set of stores and their labels must be unchanged before replicas are moved for
    /// better placement.
    pub place_cooldown_ms: u64,
    pub stores: StoreConfig,
    /// The tolerated difference in leader count between two stores, in percent of their shares.
    pub leader_tolerance: u64,
    /// The tolerated difference in data size between two stores, in percent of their shares.
    pub data_tolerance: u64,
    /// The tolerated difference in replica count between two stores, in percent of their shares.
    pub region_tolerance: u64,
    /// How far a store's read or write load may exceed the average, in percent.
    pub hot_tolerance: u64,
    /// How long balancing waits before it moves a region's leader again. Each move costs the
    /// region's clients a retry.
    pub leader_cooldown_ms: u64,
    /// How long balancing waits before it moves a region's replicas again. Each move copies all of
    /// the region's data.
    pub region_cooldown_ms: u64,
    /// The maximum number of leader transfers per balancing round while the imbalance is small.
    pub leader_batch: usize,
    /// The maximum number of leader transfers per balancing round, however large the imbalance.
    pub max_leader_batch: usize,
    /// The maximum number of leader transfers per round for each store that is being evicted.
    pub evict_batch: usize,
    /// How far below the average load, in percent, a store must be to receive a hot region. With
    /// zero, it only has to be less busy than the source.
    pub hot_target_tolerance: u64,
    /// The byte rate, per second, below which a region is not moved to balance bytes.
    pub min_hot_bytes: u64,
    /// The key rate, per second, below which a region is not moved to balance keys.
    pub min_hot_keys: u64,
    /// The request rate, per second, below which a region is not moved to balance requests.
    pub min_hot_requests: u64,
    /// A store with this many lagging replicas gets no new one. Zero means no limit.
    pub max_pending_peers: u64,
    /// Regions with more keys than this are merged only on request. Zero disables automatic merges.
    pub max_merge_keys: u64,
    /// Idle regions with fewer bytes than this are merged into a neighbour. Zero disables automatic
    /// merges.
    pub merge_below: u64,
    /// How long the ranges of both regions must be unchanged before an automatic merge.
    pub merge_cooldown_ms: u64,
    /// How long old versions are kept. See [`crate::gc::life_time`].
    pub gc_life_time_ms: u64,
    /// Whether leaders serve reads and timestamps under their leases alone.
    pub lease_reads: bool,
    /// The size in bytes at which stores split a region.
    pub region_max: u64,
    /// A store whose disk usage exceeds this, in thousandths, gets no new replica.
    pub low_space_permille: u64,
    /// Users' decisions about schedulers and stores.
    pub tuning: Tuning,
    /// The ranges in which restores keep small regions from being merged.
    pub merge_holds: MergeHolds,
    /// The region whose leader should stay on a particular store, if any.
    pub leader_affinity: Option<LeaderAffinity>,
}

impl Default for ScheduleConfig {
    fn default() -> Self {
        Self {
            max_replicas: 3,
            rules: Rules::default(),
            chosen: ChosenReplicas::default(),
            isolation: None,
            place_cooldown_ms: 60_000,
            stores: StoreConfig::default(),
            leader_tolerance: 4,
            data_tolerance: 4,
            region_tolerance: 10,
            hot_tolerance: 12,
            leader_cooldown_ms: 10_000,
            region_cooldown_ms: 2 * 60_000,
            leader_batch: 8,
            max_leader_batch: 384,
            evict_batch: 384,
            hot_target_tolerance: 0,
            min_hot_bytes: 0,
            min_hot_keys: 0,
            min_hot_requests: 0,
            max_pending_peers: 0,
            max_merge_keys: u32::MAX.into(),
            merge_below: 20 << 20,
            merge_cooldown_ms: 60 * 60_000,
            gc_life_time_ms: crate::gc::life_time::DEFAULT_MS,
            lease_reads: false,
            region_max: 144 << 20,
            low_space_permille: 950,
            tuning: Tuning::default(),
            merge_holds: MergeHolds::default(),
            leader_affinity: None,
        }
    }
}

impl ScheduleConfig {
    /// The replica counts of a region without an override: its rule's, or else the default.
    pub fn usual(&self, region: &KeyRange) -> ReplicaCounts {
        let without = ReplicaCounts { voters: self.max_replicas, ..ReplicaCounts::default() };
        self.rules.of(region).map_or(without, Rule::counts)
    }

    /// The replica counts that the region with this range should have.
    pub fn wanted(&self, region: &KeyRange) -> ReplicaCounts {
        let chosen = self.chosen.of(region);
        chosen.copied().unwrap_or_else(|| self.usual(region))
    }

    /// Records a user's choice of replica counts for a range. Choosing the usual counts clears the
    /// override.
    pub fn choose(&mut self, region: &KeyRange, wanted: ReplicaCounts) {
        let chosen = Some(wanted).filter(|wanted| *wanted != self.usual(region));
        if self.chosen.of(region) != chosen.as_ref() {
            self.chosen.set(region, chosen);
        }
    }
}

/// The replica on `store`, if it could take over from the region's leader at once. This does not
/// check whether the store should lead.
fn transferee_on(report: &RegionReport, store: StoreId) -> Option<Peer> {
    let peer = *report.region.peer_on(store)?;
    let is_able = peer.role == Role::Voter
        && !peer.witness
        && peer.id != report.leader.id
        && !report.region.in_joint()
        && report.is_caught_up(peer.id);
    is_able.then_some(peer)
}

/// A dummy id for a new replica in a dry run. The plan is never executed, so the id does not
/// matter.
fn placeholder_peer() -> Option<PeerId> {
    Some(PeerId(0))
}

/// Everything that a scheduler may read.
pub struct View<'a> {
    pub stores: &'a StoreMap,
    pub regions: &'a RegionMap,
    pub operators: &'a OperatorSet,
    pub config: &'a ScheduleConfig,
    pub now: Time,
}

impl View<'_> {
    /// The health of `store`, as it affects the replicas on it.
    pub fn health(&self, store: StoreId) -> StoreHealth {
        self.stores.health(store, &self.config.stores, self.now)
    }

    /// The health of a replica. It is that of its store, unless the store is healthy and the leader
    /// reports the replica as down.
    pub(crate) fn replica_health(&self, report: &RegionReport, peer: &Peer) -> StoreHealth {
        let down = report.down.iter().find(|down| down.peer == peer.id);
        let down_for = down.map_or(0, |down| down.seconds.saturating_mul(1_000));
        match self.health(peer.store) {
            StoreHealth::Good if down_for >= self.config.stores.down_after_ms => StoreHealth::Down,
            StoreHealth::Good if down_for > 0 => StoreHealth::Silent,
            health => health,
        }
    }

    /// Whether `store` has been silent for so long that nothing new is placed on it.
    pub fn is_silent(&self, store: StoreId) -> bool {
        self.stores.get(store).is_some_and(|store| {
            StoreMap::liveness(store, &self.config.stores, self.now) != Liveness::Alive
        })
    }

    /// Whether the disk of `store` has no free space.
    pub fn is_full(&self, store: StoreId) -> bool {
        self.stores.get(store).is_some_and(|store| store.stats.is_full())
    }

    /// Whether a store has enough disk space for another replica.
    pub fn has_free_disk(&self, store: &Store) -> bool {
        let (capacity, available) = (store.stats.capacity, store.stats.available);
        let reserved = 1_000_u64.saturating_sub(self.config.low_space_permille);
        !store.stats.is_full()
            && u128::from(available) * 1_000 >= u128::from(capacity) * u128::from(reserved)
    }

    /// Whether a user has set the data weight of `store` to zero, so that it should hold no replica
    /// that another store could hold.
    pub fn has_no_data_weight(&self, store: StoreId) -> bool {
        self.config.tuning.store(store).data_weight == 0
    }

    /// Whether `store` should lead as few regions as possible, because its disk is full or slow, or
    /// at a user's request.
    pub fn should_shed_leaders(&self, store: StoreId) -> bool {
        let policy = self.config.tuning.store(store);
        let reports = self.stores.get(store).is_none_or(|store| store.stats.should_shed_leaders());
        policy.leads_nothing || policy.leader_weight == 0 || policy.is_slow || reports
    }

    /// Whether a region's leader refuses writes because its disk is full, while a leader on `store`
    /// would accept them.
    pub(crate) fn relieves_full_disk(&self, report: &RegionReport, store: StoreId) -> bool {
        self.is_full(report.leader.store)
            && self.health(store) == StoreHealth::Good
            && self.stores.get(store).is_some_and(|store| !store.stats.should_shed_leaders())
    }

    /// Whether a store's disk is slow now, or was recently marked as slow.
    pub fn is_slow(&self, store: &Store) -> bool {
        store.stats.is_busy || self.config.tuning.store(store.descriptor.id).is_slow
    }

    /// The tolerated difference between two stores, as a fraction of a share. `tolerance` is in
    /// percent. It is halved while operators of `kind` are active, which gives balancing its
    /// hysteresis.
    pub fn gap(&self, tolerance: u64, kind: OperatorKind) -> f64 {
        let gap = tolerance as f64 / 100.0;
        if self.operators.is_at_work(kind, self.now) { gap / 2.0 } else { gap }
    }

    /// Whether the replica checker has nothing to do for a region.
    pub fn is_whole(&self, report: &RegionReport) -> bool {
        replicas::check(self, report, &mut placeholder_peer).is_none()
    }

    /// Whether a region's last operator ended so recently that balancing must leave the region
    /// alone.
    pub fn is_cooling_down(&self, region: RegionId, cooldown_ms: u64) -> bool {
        self.operators.last_finished(region).is_some_and(|last| {
            // Repairs and splits start no cooldown. The parts of a split region should be spread at
            // once.
            let counts = !matches!(last.operator.kind, OperatorKind::Replica | OperatorKind::Split);
            counts && self.now.millis_since(last.at) < cooldown_ms
        })
    }

    /// Whether the region's placement allows balancing to move its replica from `from` to `to`. A
    /// move that made the placement worse would be reverted.
    pub fn may_hold(&self, report: &RegionReport, from: StoreId, to: StoreId) -> bool {
        let voters = report.region.peers.iter();
        let voters = voters.filter(|peer| ReplicaKind::from(*peer) == ReplicaKind::Voter);
        let voters: Vec<_> = voters.map(|peer| peer.store).collect();
        report.region.peer_on(to).is_none() && fit::may_move(self, report, &voters, from, to)
    }

    /// The stores that are up and healthy, and so can take new leaders and replicas.
    pub fn good_stores(&self) -> impl Iterator<Item = &Store> {
        self.stores.iter().filter(|store| {
            store.descriptor.state == StoreState::Up
                && self.health(store.descriptor.id) == StoreHealth::Good
        })
    }

    /// Whether the limits leave capacity for one more operator at `store`.
    pub fn has_capacity(&self, store: StoreId, kind: OperatorKind) -> bool {
        self.operators.has_capacity(store, kind) && self.pending_headroom(store) > 0
    }

    /// How many more replicas `store` may receive before it reaches its limit of lagging replicas.
    pub fn pending_headroom(&self, store: StoreId) -> usize {
        if self.config.max_pending_peers == 0 {
            return usize::MAX;
        }
        let pending = self.regions.load(store).map_or(0, |load| load.pending);
        usize::try_from(self.config.max_pending_peers).unwrap_or(usize::MAX).saturating_sub(pending)
    }
}
