//! The schedulers: pure functions from a view of the cluster to operators.
//!
//! - [`replicas`] brings every region to the healthy replicas that it is to have.
//! - [`rule_placement`] moves replicas and leaders to where they lie better, and has regions split where a rule begins
//!   or ends. [`affinity`] keeps one leader beside its writer.
//! - [`leaders`], [`regions`] and [`hot`] balance: leaders, data, and what is read and written.
//! - [`evict`] moves the leaders away from stores that are not to lead, and [`slow`] finds those that are
//!   slow.
//! - [`merges`] merges small regions that are hardly used, and others on request.
//! - [`moves`] changes the replicas of a region as a user asks, and [`scatter`] spreads those of many
//!   regions. The others heed what a user chose so.
//! - [`drain`] decides whether a store can leave the cluster.
//!
//! What regions are to have is said by [`crate::rules`], and [`fit`] compares stores with that.
//!
//! They read nothing but the view, and change nothing. The caller decides whether to admit what
//! they propose.
//!
//! **What balances has one measure** ([`shares`]): what a store has, beside its share. Each says when a
//! store has too much of something. A move is made only if it evens out more than it upsets, in everything
//! that is balanced. So no scheduler undoes for ever what another one does.
//!
//! **A balanced cluster is left alone.** Nothing moves until the stores differ by more than a tolerance. Then
//! it goes on until they differ by half of that ([`View::gap`]). A move is followed by a cooldown.
//!
//! **No scheduler examines all regions.** The sums for each store are kept up to date with the reports
//! ([`crate::map`]), and of a store's regions a few are examined each time (`round.rs`).
//!
//! Users pause the schedulers that are in the [`registry`], and change the [`settings`]. What they have
//! decided is in [`tuning`].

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
    /// Voters of a region for which there is no rule, unless somebody has chosen otherwise.
    pub max_replicas: usize,
    /// What the replicas of regions in some ranges are to be.
    pub rules: Rules,
    /// What operators have chosen for single regions.
    pub chosen: ChosenReplicas,
    /// The location label of which no two replicas of a region are to have the same value, if other stores are
    /// there, and no rule names another label.
    pub isolation: Option<String>,
    /// For how many milliseconds all stores must have been where they are before replicas move for their places.
    pub place_cooldown_ms: u64,
    pub stores: StoreConfig,
    /// By how many hundredths of their shares two stores may differ in the regions that they lead.
    pub leader_tolerance: u64,
    /// The same for their data.
    pub data_tolerance: u64,
    /// The same for the number of their replicas.
    pub region_tolerance: u64,
    /// By how many hundredths a store may be read or written more than the average.
    pub hot_tolerance: u64,
    /// For how many milliseconds balance does not move a region's leader again, because each move
    /// costs its clients a retry.
    pub leader_cooldown_ms: u64,
    /// The same for its replicas, because each move copies all data.
    pub region_cooldown_ms: u64,
    /// Transfers that one round of balance proposes at most where the stores differ little.
    pub leader_batch: usize,
    /// The same however much they differ.
    pub max_leader_batch: usize,
    /// Transfers that one round proposes at most for each store that is not to lead.
    pub evict_batch: usize,
    /// By how many hundredths a store must be less busy than the average to get a hot region. Zero: it only has to
    /// be less busy than the store that gives the region.
    pub hot_target_tolerance: u64,
    /// A region with fewer bytes a second is not moved for its bytes.
    pub min_hot_bytes: u64,
    /// The same for keys.
    pub min_hot_keys: u64,
    /// The same for requests.
    pub min_hot_requests: u64,
    /// A store with so many replicas that are not caught up gets no further one. Zero: no limit.
    pub max_pending_peers: u64,
    /// Regions with more keys than this are not merged unless a user asks for it. Zero: none are.
    pub max_merge_keys: u64,
    /// Regions with less than so many bytes are merged into a neighbour if they are hardly used. Zero:
    /// none are.
    pub merge_below: u64,
    /// For how many milliseconds both must have had their ranges before that.
    pub merge_cooldown_ms: u64,
    /// For how many milliseconds old versions are kept. See [`crate::gc::life_time`].
    pub gc_life_time_ms: u64,
    /// Whether leaders serve reads and timestamps under their leases alone.
    pub lease_reads: bool,
    /// Stores split a region that has so many bytes.
    pub region_max: u64,
    /// A store that uses more than so many thousandths of its disk gets no replica.
    pub low_space_permille: u64,
    /// What users have decided of the schedulers and the stores.
    pub tuning: Tuning,
    /// The ranges in which restores keep small regions from being merged.
    pub merge_holds: MergeHolds,
    /// The region that is to be led on a certain store.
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
    /// How many replicas a region has for which nobody has chosen a number.
    pub fn usual(&self, region: &KeyRange) -> ReplicaCounts {
        let without = ReplicaCounts { voters: self.max_replicas, ..ReplicaCounts::default() };
        self.rules.of(region).map_or(without, Rule::counts)
    }

    /// How many replicas a region with these keys is to have.
    pub fn wanted(&self, region: &KeyRange) -> ReplicaCounts {
        let chosen = self.chosen.of(region);
        chosen.copied().unwrap_or_else(|| self.usual(region))
    }

    /// Remembers how many replicas somebody wants a region with these keys to have.
    pub fn choose(&mut self, region: &KeyRange, wanted: ReplicaCounts) {
        let chosen = Some(wanted).filter(|wanted| *wanted != self.usual(region));
        if self.chosen.of(region) != chosen.as_ref() {
            self.chosen.set(region, chosen);
        }
    }
}

/// The replica on `store`, if it could take over from the region's leader at once. Whether the store is to lead is
/// another question.
fn transferee_on(report: &RegionReport, store: StoreId) -> Option<Peer> {
    let peer = *report.region.peer_on(store)?;
    let is_able = peer.role == Role::Voter
        && !peer.witness
        && peer.id != report.leader.id
        && !report.region.in_joint()
        && report.is_caught_up(peer.id);
    is_able.then_some(peer)
}

/// The id of a new replica in a plan that is only examined. No command comes of it, so the id does not matter.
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
    /// The state of `store`, as far as a replica on it is concerned.
    pub fn health(&self, store: StoreId) -> StoreHealth {
        self.stores.health(store, &self.config.stores, self.now)
    }

    /// The state of a replica: that of its store, unless the store lives and the replica does not respond.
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

    /// Whether a store has disk for a further replica.
    pub fn has_free_disk(&self, store: &Store) -> bool {
        let (capacity, available) = (store.stats.capacity, store.stats.available);
        let reserved = 1_000_u64.saturating_sub(self.config.low_space_permille);
        !store.stats.is_full()
            && u128::from(available) * 1_000 >= u128::from(capacity) * u128::from(reserved)
    }

    /// Whether an operator wants `store` to hold no replica that another store can hold as well.
    pub fn has_no_data_weight(&self, store: StoreId) -> bool {
        self.config.tuning.store(store).data_weight == 0
    }

    /// Whether `store` is to lead as few regions as possible, because its disk is full or slow, or because a
    /// user wants that.
    pub fn should_shed_leaders(&self, store: StoreId) -> bool {
        let policy = self.config.tuning.store(store);
        let reports = self.stores.get(store).is_none_or(|store| store.stats.should_shed_leaders());
        policy.leads_nothing || policy.leader_weight == 0 || policy.is_slow || reports
    }

    /// Whether a region's leader refuses writes because its disk is full, and one on `store` would take them.
    pub(crate) fn relieves_full_disk(&self, report: &RegionReport, store: StoreId) -> bool {
        self.is_full(report.leader.store)
            && self.health(store) == StoreHealth::Good
            && self.stores.get(store).is_some_and(|store| !store.stats.should_shed_leaders())
    }

    /// Whether the disk of a store does not keep up, or did not lately.
    pub fn is_slow(&self, store: &Store) -> bool {
        store.stats.is_busy || self.config.tuning.store(store.descriptor.id).is_slow
    }

    /// How far apart two stores may be: their tolerance in hundredths, as a part of a share. While such
    /// operators are at work, half of it.
    pub fn gap(&self, tolerance: u64, kind: OperatorKind) -> f64 {
        let gap = tolerance as f64 / 100.0;
        if self.operators.is_at_work(kind, self.now) { gap / 2.0 } else { gap }
    }

    /// Whether the replica checker has nothing to do for a region.
    pub fn is_whole(&self, report: &RegionReport) -> bool {
        replicas::check(self, report, &mut placeholder_peer).is_none()
    }

    /// Whether something was done to a region so lately that balance leaves it alone for now.
    pub fn is_cooling_down(&self, region: RegionId, cooldown_ms: u64) -> bool {
        self.operators.last_finished(region).is_some_and(|last| {
            // The parts of a region that was split are to be spread.
            let counts = !matches!(last.operator.kind, OperatorKind::Replica | OperatorKind::Split);
            counts && self.now.millis_since(last.at) < cooldown_ms
        })
    }

    /// Whether balance may move a region's replica from one store to another, as far as the region itself is
    /// concerned. Otherwise placement would move it back.
    pub fn may_hold(&self, report: &RegionReport, from: StoreId, to: StoreId) -> bool {
        let voters = report.region.peers.iter();
        let voters = voters.filter(|peer| ReplicaKind::from(*peer) == ReplicaKind::Voter);
        let voters: Vec<_> = voters.map(|peer| peer.store).collect();
        report.region.peer_on(to).is_none() && fit::may_move(self, report, &voters, from, to)
    }

    /// Stores that take new leaders and replicas.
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

    /// How many more replicas `store` may get before it has too many that are not caught up.
    pub fn pending_headroom(&self, store: StoreId) -> usize {
        if self.config.max_pending_peers == 0 {
            return usize::MAX;
        }
        let pending = self.regions.load(store).map_or(0, |load| load.pending);
        usize::try_from(self.config.max_pending_peers).unwrap_or(usize::MAX).saturating_sub(pending)
    }
}
