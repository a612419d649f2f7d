//! The stores of the cluster: their descriptors, and their states as of their last report.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use esker_model::{StoreId, Time};
use thiserror::Error;

use super::{Label, Place, Site, StoreDescriptor, StoreSettings, StoreStamp, StoreState};

/// The statistics in a store's heartbeat.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoreStats {
    /// The size of its disk in bytes. Zero if the store does not know it.
    pub capacity: u64,
    pub available: u64,
    /// Equal for stores that share a file system. Zero if the store does not know.
    pub disk_id: u64,
    pub used_size: u64,
    pub region_count: u32,
    pub sending_snapshots: u32,
    pub receiving_snapshots: u32,
    pub applying_snapshots: u32,
    /// Seconds since the Unix epoch.
    pub start_time: u32,
    pub is_busy: bool,
    pub bytes_written: u64,
    pub bytes_read: u64,
    pub keys_written: u64,
    pub keys_read: u64,
    pub log_sequence: u64,
    /// The file or entry that was found to be corrupt. Empty if there is none.
    pub corruption: String,
    /// A random number drawn at the store's start. Zero from stores that do not report it.
    pub start: u64,
    /// How many times the store has started from its directory.
    pub generation: u64,
    /// The average latency of its log writes over the last seconds, in microseconds. Zero if
    /// nothing was written recently.
    pub log_write_us: u64,
    /// The store's clock at the heartbeat, in seconds since the Unix epoch. Zero if the store does
    /// not report it.
    pub clock_s: u64,
}

impl StoreStats {
    /// Whether the disk is full. A store whose remaining space is reserved reports that none is
    /// available.
    pub fn is_full(&self) -> bool {
        self.capacity != 0 && self.available == 0
    }

    /// Whether the store should lead as few regions as possible. With a slow disk it would transfer
    /// leadership away at once, and with a full disk it would refuse data.
    pub fn should_shed_leaders(&self) -> bool {
        self.is_busy || self.is_full()
    }
}

/// The periods of silence after which a store's state changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreConfig {
    /// After this many milliseconds of silence nothing new is placed on the store.
    pub disconnected_after_ms: u64,
    /// After this many milliseconds of silence the store's replicas are replaced.
    pub down_after_ms: u64,
}

impl Default for StoreConfig {
    fn default() -> Self {
        Self {
            disconnected_after_ms: 20_000,
            // Copying a store's data is expensive. A restart or a reboot takes less time than this.
            down_after_ms: 30 * 60_000,
        }
    }
}

/// How recently a store has been heard from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Liveness {
    Alive,
    Disconnected,
    Down,
}

/// The health of a store, as it affects the replicas on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreHealth {
    /// It serves, and takes more replicas.
    Good,
    /// It has been silent for a while. Nothing is placed on it, and nothing is moved away yet.
    Silent,
    /// It has been silent for so long that its replicas are replaced.
    Down,
    /// A user is draining it.
    Draining,
    /// It is permanently gone, or was never known.
    Gone,
}

impl StoreHealth {
    /// Whether a replica on such a store must be replaced.
    pub fn must_be_left(self) -> bool {
        matches!(self, Self::Down | Self::Draining | Self::Gone)
    }

    /// Whether a replica on such a store responds.
    pub fn is_live(self) -> bool {
        matches!(self, Self::Good | Self::Draining)
    }
}

/// One store as the placement driver knows it.
#[derive(Clone, Debug)]
pub struct Store {
    pub descriptor: StoreDescriptor,
    /// The settings that users have made for it.
    pub settings: StoreSettings,
    /// The effective labels: those that it was started with, overridden by users' settings.
    pub labels: Vec<Label>,
    /// Its location, from these labels and its address.
    pub place: Place,
    pub stats: StoreStats,
    /// The last sign of life, or when this leader learned of the store.
    pub last_seen: Time,
    /// A lower bound on how long the store had been silent before `last_seen`, according to an
    /// earlier leader's durable record.
    silent_before_ms: u64,
    /// The wall-clock time of the last heartbeat, in milliseconds. Zero if there has been none.
    pub last_heartbeat_ms: u64,
    /// Whether this leader has heard from the store directly.
    pub is_heard: bool,
    /// When this leader last made the store's descriptor durable, or began to.
    saved: Option<Time>,
    /// Whether that write is still pending.
    is_due: bool,
    /// When the store last reported that it has no replica.
    bare_at: Option<Time>,
    /// Since when placement has known of no replica on it.
    free_since: Option<Time>,
}

impl Store {
    /// How long the store has been silent, in milliseconds. If the silence began under an earlier
    /// leader, up to a minute of it may be missing.
    pub fn silent_ms(&self, now: Time) -> u64 {
        self.silent_before_ms.saturating_add(now.millis_since(self.last_seen))
    }

    /// The tombstone descriptor for this store, which is permanently lost.
    ///
    /// # Errors
    /// If the store was heard from less than 10 s ago.
    pub fn to_tombstone(&self, now: Time) -> Result<StoreDescriptor, PutStoreError> {
        // Count only this leader's own observation. A new leader has not heard from any store yet,
        // even a live one.
        self.descriptor.clone().into_tombstone(now.millis_since(self.last_seen))
    }
}

impl StoreDescriptor {
    /// The descriptor of this store as permanently removed, if it has been silent for long enough.
    pub(crate) fn into_tombstone(self, silent_ms: u64) -> Result<Self, PutStoreError> {
        if silent_ms < REPLACED_AFTER_MS {
            return Err(PutStoreError::StillAlive {
                address: self.address,
                holder: self.id,
                silent_ms,
            });
        }
        Ok(StoreDescriptor { state: StoreState::Tombstone, ..self })
    }
}

/// How often a store's stamp, and the fact that the store is alive, are made durable.
const SAVE_STAMP_INTERVAL_MS: u64 = 60_000;
/// How long a store must be silent before it can be removed permanently. It is longer than the
/// interval between a running store's heartbeats.
const REPLACED_AFTER_MS: u64 = 10_000;

/// Why a store was not accepted.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum PutStoreError {
    #[error(
        "store {id} was removed from the cluster; empty the store's directory, `store` in the data \
         directory, and start again"
    )]
    Tombstone { id: StoreId },
    #[error(
        "address {address} belongs to store {holder}, which store {id} cannot take; \
         use the data directory of store {holder}, or another address. If store {holder} is \
         permanently lost and store {id} never had replicas, empty this store's directory and \
         start with --replace"
    )]
    DuplicateAddress { id: StoreId, address: String, holder: StoreId },
    #[error(
        "address {address} belongs to store {holder}, which was heard from {silent_ms} ms ago; \
         stop it, and try again when it has been silent for {} s", REPLACED_AFTER_MS / 1_000
    )]
    StillAlive { address: String, holder: StoreId, silent_ms: u64 },
    #[error(
        "address {address} belongs to store {holder}, the only one of the cluster: no other store has \
         its data; put its data directory back, or bootstrap a new cluster"
    )]
    OnlyStore { address: String, holder: StoreId },
    #[error(
        "the data directory of store {id} is an older copy (start {}, change {}) than what the \
         cluster last saw of it (start {}, change {}); put the newest back; if it is permanently \
         lost, empty the directory and start with --replace",
        now.generation, now.log_sequence, last.generation, last.log_sequence
    )]
    OlderCopy { id: StoreId, now: StoreStamp, last: StoreStamp },
    #[error(
        "store {id} was started again, from a copy of its data directory, after this process started: \
         only one of the two may run, and the later one takes over"
    )]
    OtherStart { id: StoreId },
    #[error("store {id} gives no address")]
    NoAddress { id: StoreId },
}

/// All stores, by id.
#[derive(Clone, Debug, Default)]
pub struct StoreMap {
    stores: BTreeMap<StoreId, Store>,
    site: Site,
    /// The last time that a store was added or removed, or changed its location or its state.
    changed: Time,
}

impl StoreMap {
    /// Validates a store's registration and returns the descriptor to store. The caller persists
    /// it, then calls [`StoreMap::put`]. A known store keeps its state, so a store that restarts
    /// while it is being drained continues to drain.
    pub fn check_put(&self, descriptor: StoreDescriptor) -> Result<StoreDescriptor, PutStoreError> {
        let id = descriptor.id;
        if descriptor.address.is_empty() {
            return Err(PutStoreError::NoAddress { id });
        }
        let known = self.stores.get(&id).map(|known| &known.descriptor);
        // This check comes first, because a removed store's address no longer matters.
        if known.is_some_and(|known| known.state == StoreState::Tombstone) {
            return Err(PutStoreError::Tombstone { id });
        }
        if let Some(holder) = self.holder(&descriptor) {
            return Err(PutStoreError::DuplicateAddress {
                id,
                address: descriptor.address,
                holder: holder.descriptor.id,
            });
        }
        let Some(known) = known else {
            return Ok(StoreDescriptor { state: StoreState::Up, ..descriptor });
        };
        if !known.stamp.may_become(&descriptor.stamp) {
            let (now, last) = (descriptor.stamp, known.stamp);
            return Err(PutStoreError::OlderCopy { id, now, last });
        }
        Ok(StoreDescriptor { state: known.state, ..descriptor })
    }

    /// Finds another store, other than a tombstone, that has the descriptor's address.
    fn holder(&self, descriptor: &StoreDescriptor) -> Option<&Store> {
        self.stores.values().find(|other| {
            other.descriptor.id != descriptor.id
                && other.descriptor.state != StoreState::Tombstone
                && other.descriptor.address == descriptor.address
        })
    }

    /// Checks that `descriptor` may take over the address of a store that permanently lost its
    /// durable state. Returns that store's descriptor as a tombstone, or `None` if no store has the
    /// address.
    ///
    /// # Errors
    /// If that store was heard from less than 10 s ago, or is the cluster's only store.
    pub fn check_replace(
        &self,
        descriptor: &StoreDescriptor,
        now: Time,
    ) -> Result<Option<StoreDescriptor>, PutStoreError> {
        // Only a new store can replace another. A known store already has its own identity.
        if self.stores.contains_key(&descriptor.id) {
            return Ok(None);
        }
        let Some(holder) = self.holder(descriptor) else { return Ok(None) };
        let is_in_use = |store: &&Store| store.descriptor.state != StoreState::Tombstone;
        if self.stores.values().filter(is_in_use).count() == 1 {
            let (address, holder) = (descriptor.address.clone(), holder.descriptor.id);
            return Err(PutStoreError::OnlyStore { address, holder });
        }
        holder.to_tombstone(now).map(Some)
    }

    /// Restores a store as an earlier leader knew it. `heartbeat_ms` and `newest_ms` are the wall
    /// times of the last durable heartbeat of this store, and of any store. The silence is measured
    /// up to `newest_ms` rather than up to now, because stores were not silent while no leader
    /// listened, and because clocks differ.
    pub fn resume(
        &mut self,
        descriptor: StoreDescriptor,
        heartbeat_ms: u64,
        newest_ms: u64,
        now: Time,
    ) {
        let id = descriptor.id;
        self.put(descriptor, now);
        if let Some(store) = self.stores.get_mut(&id) {
            store.is_heard = false;
            if heartbeat_ms != 0 {
                store.last_heartbeat_ms = heartbeat_ms;
                // Heartbeats are persisted only once per interval, so the store may have been alive
                // for that much longer.
                let silent_ms = newest_ms.saturating_sub(heartbeat_ms);
                store.silent_before_ms = silent_ms.saturating_sub(SAVE_STAMP_INTERVAL_MS);
            }
        }
    }

    /// Applies a descriptor that has been made durable.
    pub fn put(&mut self, descriptor: StoreDescriptor, now: Time) {
        let id = descriptor.id;
        let known = self.stores.get(&id).map(|known| &known.descriptor);
        let is_as_before = known.is_some_and(|known| {
            (known.state, &known.labels) == (descriptor.state, &descriptor.labels)
                && known.address == descriptor.address
        });
        match self.stores.get_mut(&id) {
            Some(known) => {
                // Writing a tombstone does not mean that the store was heard from.
                if descriptor.state != StoreState::Tombstone {
                    known.last_seen = now;
                    known.silent_before_ms = 0;
                    known.is_heard = true;
                }
                known.descriptor = descriptor;
                known.saved = None;
            }
            None => {
                self.stores.insert(
                    id,
                    Store {
                        descriptor,
                        settings: StoreSettings::default(),
                        labels: Vec::new(),
                        place: Place::default(),
                        stats: StoreStats::default(),
                        last_seen: now,
                        silent_before_ms: 0,
                        last_heartbeat_ms: 0,
                        is_heard: true,
                        // The first heartbeat will be persisted.
                        saved: None,
                        is_due: false,
                        bare_at: None,
                        free_since: None,
                    },
                );
            }
        }
        if !is_as_before {
            self.locate(id);
            self.detect_used_labels(now);
        }
    }

    /// Applies a user's change of a store's state. It does not count as hearing from the store.
    pub fn set_state(&mut self, id: StoreId, state: StoreState, now: Time) {
        if let Some(store) = self.stores.get_mut(&id) {
            store.descriptor.state = state;
            self.detect_used_labels(now);
        }
    }

    /// Applies users' settings for a store.
    pub fn set(&mut self, id: StoreId, settings: StoreSettings, now: Time) {
        if let Some(store) = self.stores.get_mut(&id) {
            store.settings = settings;
            self.locate(id);
            self.detect_used_labels(now);
        }
    }

    /// The cluster's location labels.
    pub fn site(&self) -> &Site {
        &self.site
    }

    /// Replaces the location labels, and recomputes every store's location.
    pub fn set_site(&mut self, site: Site, now: Time) {
        self.site = site;
        let all: Vec<StoreId> = self.stores.keys().copied().collect();
        for id in all {
            self.locate(id);
        }
        self.detect_used_labels(now);
    }

    /// When a store last joined, left, or changed its location or state.
    pub fn changed(&self) -> Time {
        self.changed
    }

    /// Recomputes a store's effective labels and location.
    fn locate(&mut self, id: StoreId) {
        if let Some(store) = self.stores.get_mut(&id) {
            store.labels = store.settings.over(&store.descriptor.labels);
            store.place = self.site.place(&store.labels, &store.descriptor.address);
        }
    }

    /// Detects which labels distinguish the stores' locations. A new leader calls this for each
    /// store that it loads, so it must be quick.
    fn detect_used_labels(&mut self, now: Time) {
        let is_in_use = |store: &&Store| store.descriptor.state != StoreState::Tombstone;
        let places = self.stores.values().filter(is_in_use).map(|store| store.place);
        self.site.detect_used_labels(places);
        self.changed = now;
    }

    /// Whether a draining store is empty, and so can be removed. `is_free` means that placement
    /// knows all regions, and none has a replica on the store. A responsive store must also have
    /// reported since then that it is empty, so that no replica unknown to placement is lost.
    pub fn check_drained(
        &mut self,
        id: StoreId,
        is_free: bool,
        config: &StoreConfig,
        now: Time,
    ) -> bool {
        let Some(store) = self.stores.get_mut(&id) else { return false };
        if !is_free {
            store.free_since = None;
            return false;
        }
        let since = *store.free_since.get_or_insert(now);
        match Self::liveness(store, config, now) {
            Liveness::Alive => store.bare_at.is_some_and(|at| at > since),
            Liveness::Disconnected | Liveness::Down => now.millis_since(since) >= REPLACED_AFTER_MS,
        }
    }

    /// Checks that a heartbeat comes from the process that last registered as the store. A process
    /// from an earlier start may still be alive, if its directory was copied and the copy was
    /// started.
    pub fn check_start(&self, id: StoreId, stats: &StoreStats) -> Result<(), PutStoreError> {
        let known = self.stores.get(&id).map_or_else(StoreStamp::default, |s| s.descriptor.stamp);
        let differ = known.start != 0 && stats.start != 0 && known.start != stats.start;
        // Accept a later generation: if placement's own durable state went back, it may know only
        // an earlier start.
        if differ && known.generation >= stats.generation {
            Err(PutStoreError::OtherStart { id })
        } else {
            Ok(())
        }
    }

    /// Applies a heartbeat, and returns the store, or `None` if it is unknown.
    pub fn heartbeat(
        &mut self,
        id: StoreId,
        stats: StoreStats,
        now: Time,
        wall_ms: u64,
    ) -> Option<&Store> {
        let store = self.stores.get_mut(&id)?;
        let stamp = &mut store.descriptor.stamp;
        stamp.log_sequence = stamp.log_sequence.max(stats.log_sequence);
        store.bare_at = (stats.region_count == 0).then_some(now);
        store.stats = stats;
        store.last_seen = now;
        store.silent_before_ms = 0;
        store.is_heard = true;
        store.last_heartbeat_ms = wall_ms;
        Some(store)
    }

    /// Whether it is time to persist the store's stamp. Returns true once per interval.
    pub fn take_unsaved(&mut self, id: StoreId, now: Time) -> bool {
        let due = |store: &&mut Store| {
            store.saved.is_none_or(|saved| now.millis_since(saved) >= SAVE_STAMP_INTERVAL_MS)
        };
        match self.stores.get_mut(&id).filter(due) {
            Some(store) => {
                store.saved = Some(now);
                store.is_due = true;
                true
            }
            None => false,
        }
    }

    /// Takes up to `count` stores whose stamps are due to be written, beginning with `first`.
    /// Returns none if another caller has already taken `first`.
    pub fn take_due(&mut self, first: StoreId, count: usize) -> Vec<StoreId> {
        if !self.stores.get(&first).is_some_and(|store| store.is_due) {
            return Vec::new();
        }
        let others = self.stores.iter().filter(|(id, store)| **id != first && store.is_due);
        let due: Vec<StoreId> =
            std::iter::once(first).chain(others.map(|(id, _)| *id)).take(count).collect();
        for id in &due {
            if let Some(store) = self.stores.get_mut(id) {
                store.is_due = false;
            }
        }
        due
    }

    /// The current clocks of the responsive stores, in milliseconds.
    pub fn clocks(&self, config: &StoreConfig, now: Time) -> Vec<u64> {
        let is_responsive = |store: &&Store| {
            store.is_heard && Self::liveness(store, config, now) == Liveness::Alive
        };
        let known =
            self.stores.values().filter(is_responsive).filter(|store| store.stats.clock_s != 0);
        let clock = |store: &Store| {
            let passed = now.millis_since(store.last_seen);
            store.stats.clock_s.saturating_mul(1_000).saturating_add(passed)
        };
        known.map(clock).collect()
    }

    /// The store with this id.
    pub fn get(&self, id: StoreId) -> Option<&Store> {
        self.stores.get(&id)
    }

    /// Every store, in id order.
    pub fn iter(&self) -> impl Iterator<Item = &Store> {
        self.stores.values()
    }

    /// The stores that users and clients are shown: all but pruned tombstones.
    pub fn listed(&self) -> impl Iterator<Item = &Store> {
        self.iter().filter(|store| !store.settings.is_pruned)
    }

    /// The liveness of a store. A new leader counts the silence that an earlier leader recorded.
    /// But that alone never makes a store down, because the store must first have had time to
    /// report.
    pub fn liveness(store: &Store, config: &StoreConfig, now: Time) -> Liveness {
        let silent = store.silent_ms(now);
        let had_time = now.millis_since(store.last_seen) >= config.disconnected_after_ms;
        if silent >= config.down_after_ms && had_time {
            Liveness::Down
        } else if silent >= config.disconnected_after_ms {
            Liveness::Disconnected
        } else {
            Liveness::Alive
        }
    }

    /// The health of store `id`, as it affects the replicas on it.
    pub fn health(&self, id: StoreId, config: &StoreConfig, now: Time) -> StoreHealth {
        let Some(store) = self.stores.get(&id) else {
            return StoreHealth::Gone;
        };
        match (store.descriptor.state, Self::liveness(store, config, now)) {
            (StoreState::Tombstone, _) => StoreHealth::Gone,
            // The store has stopped serving, and keeps reporting that for as long as its node runs.
            _ if !store.stats.corruption.is_empty() => StoreHealth::Down,
            (_, Liveness::Down) => StoreHealth::Down,
            // The store is leaving anyway, so there is no reason to wait for its return.
            (StoreState::Offline, Liveness::Disconnected) => StoreHealth::Down,
            (StoreState::Up, Liveness::Disconnected) => StoreHealth::Silent,
            (StoreState::Offline, Liveness::Alive) => StoreHealth::Draining,
            // The store still has time to report, but is not relied on until it has.
            (StoreState::Up, Liveness::Alive) if !store.is_heard => StoreHealth::Silent,
            (StoreState::Up, Liveness::Alive) => StoreHealth::Good,
        }
    }
}
