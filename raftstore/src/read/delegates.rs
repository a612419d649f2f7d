//! The read delegates of all regions of a store, and the store-wide state that readers need.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use esker_engine::{KvEngine, KvSnapshot};
use esker_model::{Region, RegionId, StoreId, Timestamp};
use esker_raft::Time;
use parking_lot::RwLock;

use super::notifier::Watches;
use super::{ReadDelegate, RegionSnapshot};
use crate::apply::tap::Tap;
use crate::apply::untagged::UntaggedWrites;
use crate::message::RequestContext;

const SHARDS: usize = 16;

/// The regions that one store leads.
#[derive(Clone, Copy, Debug, Default)]
pub struct StoreLeaders {
    pub regions: usize,
    /// Whether the store already leads a region, as opposed to only being the target of transfers.
    pub leads: bool,
}

/// The delegates of all of a store's regions, which readers look up without involving a worker.
#[derive(Debug)]
pub struct ReadDelegates {
    hasher: RandomState,
    shards: [RwLock<HashMap<RegionId, Arc<ReadDelegate>>>; SHARDS],
    collected: AtomicU64,
    collections: AtomicU64,
    snapshots: AtomicU64,
    newest_version: AtomicU64,
    tap: Arc<Tap>,
    untagged_writes: UntaggedWrites,
    pub(super) watches: Arc<Watches>,
}

impl Default for ReadDelegates {
    fn default() -> Self {
        ReadDelegates {
            hasher: RandomState::new(),
            shards: std::array::from_fn(|_| RwLock::default()),
            collected: AtomicU64::new(0),
            collections: AtomicU64::new(0),
            snapshots: AtomicU64::new(0),
            newest_version: AtomicU64::new(0),
            tap: Arc::default(),
            untagged_writes: UntaggedWrites::default(),
            watches: Arc::default(),
        }
    }
}

impl ReadDelegates {
    /// An empty set for a store that has garbage-collected versions up to the safe point
    /// `collected`.
    pub(crate) fn new(collected: Timestamp, tap_bytes: usize) -> Self {
        let tap = Arc::new(Tap::new(tap_bytes));
        ReadDelegates { collected: AtomicU64::new(collected.0), tap, ..Self::default() }
    }

    fn shard(&self, region: RegionId) -> &RwLock<HashMap<RegionId, Arc<ReadDelegate>>> {
        &self.shards[(self.hasher.hash_one(region) as usize) % SHARDS]
    }

    pub fn insert(&self, region: RegionId, delegate: Arc<ReadDelegate>) {
        self.shard(region).write().insert(region, delegate.clone());
        delegate.notifier.begin(region, &self.watches);
    }

    pub fn remove(&self, region: RegionId) {
        self.shard(region).write().remove(&region);
        self.watches.notify(region);
    }

    pub fn get(&self, region: RegionId) -> Option<Arc<ReadDelegate>> {
        self.shard(region).read().get(&region).cloned()
    }

    /// The highest safe point for which this store has applied a garbage collection. Read it after
    /// taking a view.
    pub fn collected(&self) -> Timestamp {
        Timestamp(self.collected.load(Ordering::SeqCst))
    }

    /// How many garbage-collection commands this store has applied since it started.
    pub fn collections(&self) -> u64 {
        self.collections.load(Ordering::Relaxed)
    }

    pub(crate) fn collects(&self, safe_point: Timestamp) {
        self.collections.fetch_add(1, Ordering::Relaxed);
        self.collected.fetch_max(safe_point.0, Ordering::SeqCst);
    }

    /// How many snapshots this store has begun to install since it started. Versions that were
    /// removed before such a snapshot was taken are not reflected in
    /// [`collected`](Self::collected).
    pub fn snapshots(&self) -> u64 {
        self.snapshots.load(Ordering::SeqCst)
    }

    pub(crate) fn installs_snapshot(&self) {
        self.snapshots.fetch_add(1, Ordering::SeqCst);
    }

    /// The highest timestamp of a version or rollback that this store has applied since it started.
    /// Records that came in a snapshot do not count. Read it after taking a view.
    pub fn newest_version(&self) -> Timestamp {
        Timestamp(self.newest_version.load(Ordering::SeqCst))
    }

    /// Notes the key of a record in the family `write`, which ends with its inverted timestamp.
    pub(crate) fn applies_version(&self, record: &[u8]) {
        let ts = record.last_chunk().map_or(0, |inverted| !u64::from_be_bytes(*inverted));
        if ts > self.newest_version.load(Ordering::SeqCst) {
            self.newest_version.fetch_max(ts, Ordering::SeqCst);
        }
    }

    /// The tap, which copies the changes of watched keys.
    pub fn tap(&self) -> &Arc<Tap> {
        &self.tap
    }

    /// The untagged raw writes that the store has applied recently.
    pub fn untagged_writes(&self) -> &UntaggedWrites {
        &self.untagged_writes
    }

    /// Calls `check` for every region of the store. Regions cannot be added or removed meanwhile,
    /// so it must be quick.
    pub fn for_each(&self, mut check: impl FnMut(&Arc<ReadDelegate>)) {
        for shard in &self.shards {
            shard.read().values().for_each(&mut check);
        }
    }

    /// The number of regions on the store, whatever their role.
    pub fn count(&self) -> usize {
        self.shards.iter().map(|shard| shard.read().len()).sum()
    }

    /// Counts this store's regions by the store that leads them. The key `None` counts those
    /// without a leader.
    pub fn led(&self) -> HashMap<Option<StoreId>, StoreLeaders> {
        let mut led: HashMap<Option<StoreId>, StoreLeaders> = HashMap::new();
        for shard in &self.shards {
            for delegate in shard.read().values() {
                let led = led.entry(delegate.leader()).or_default();
                led.regions += 1;
                led.leads = true;
            }
        }
        led
    }

    /// How many regions are led here and have another replica that could lead.
    pub fn transferable_leaders(&self) -> usize {
        let could_go = |delegate: &&Arc<ReadDelegate>| {
            let region = delegate.descriptor.load();
            delegate.leads() && region.peers.iter().filter(|peer| !peer.witness).count() > 1
        };
        self.shards.iter().map(|shard| shard.read().values().filter(could_go).count()).sum()
    }

    /// Every region's descriptor as this store has applied it.
    pub fn descriptors(&self) -> Vec<Arc<Region>> {
        self.shards
            .iter()
            .flat_map(|shard| {
                shard.read().values().map(|delegate| delegate.descriptor()).collect::<Vec<_>>()
            })
            .collect()
    }

    /// A view of the region under its leader's lease, or `None` if the read must go through the
    /// region's worker. The caller must have read `now` for this request, from the clock that the
    /// workers use.
    pub fn lease_read(
        &self,
        kv: &KvEngine,
        region: RegionId,
        context: &RequestContext,
        now: Time,
    ) -> Option<RegionSnapshot> {
        self.lease_read_with(region, context, now, || kv.snapshot())
    }

    /// Like `lease_read`, but calls `snapshot` to take the view, after the lease has been checked.
    pub fn lease_read_with(
        &self,
        region: RegionId,
        context: &RequestContext,
        now: Time,
        snapshot: impl FnOnce() -> KvSnapshot,
    ) -> Option<RegionSnapshot> {
        if context.replica_read {
            return None;
        }
        self.get(region)?.lease_read(snapshot, context, now)
    }
}
