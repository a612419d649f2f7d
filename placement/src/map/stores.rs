//! The stores of the cluster: their descriptors, and their states as of their last report.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use esker_model::{StoreId, Time};
use thiserror::Error;

use super::{Label, Place, Site, StoreDescriptor, StoreSettings, StoreStamp, StoreState};

/// What a store reports of itself with each heartbeat.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoreStats {
    /// Bytes of its disk. Zero if the store does not know.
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
    /// The corruption that was found, by file or entry. Empty for a store without corruption.
    pub corruption: String,
    /// Drawn at the start of the store. Zero from stores that do not report it.
    pub start: u64,
    /// How often the store's directory was started.
    pub generation: u64,
    /// How long a write of its log takes, on average over the last seconds, in microseconds. Zero where nothing
    /// was written lately.
    pub log_write_us: u64,
    /// What the store's clock showed then, in seconds since the Unix epoch. Zero if the store does not say.
    pub clock_s: u64,
}

impl StoreStats {
    /// Whether the disk has no free space. A store that keeps what is left of its disk for other
    /// things reports that nothing is available.
    pub fn is_full(&self) -> bool {
        self.capacity != 0 && self.available == 0
    }

    /// Whether the store is to lead as few regions as possible: its disk is slow, and it would hand a
    /// region over at once, or its disk is full, and it would take no data.
    pub fn should_shed_leaders(&self) -> bool {
        self.is_busy || self.is_full()
    }
}

/// After which silence the state of a store changes.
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

/// Whether a store has been heard from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Liveness {
    Alive,
    Disconnected,
    Down,
}

/// The state of a store, as far as a replica on it is concerned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreHealth {
    /// It serves, and takes more replicas.
    Good,
    /// It has been silent for a while. Nothing is placed on it, and nothing is moved away yet.
    Silent,
    /// It has been silent for so long that its replicas are replaced.
    Down,
    /// Its operator empties it.
    Draining,
    /// It is permanently gone, or was never known.
    Gone,
}

impl StoreHealth {
    /// Whether a replica on such a store has to be replaced.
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
    /// What operators have set of it.
    pub settings: StoreSettings,
    /// The labels that count: those of its start, unless operators have set others.
    pub labels: Vec<Label>,
    /// Where it is, as these labels and its address say.
    pub place: Place,
    pub stats: StoreStats,
    /// The last sign of life, or when this leader learned of the store.
    pub last_seen: Time,
    /// For how many milliseconds the store had been silent before that, at the least, according to
    /// what an earlier leader made durable.
    silent_before_ms: u64,
    /// The wall clock at the last heartbeat, in milliseconds. Zero when none came.
    pub last_heartbeat_ms: u64,
    /// Whether this leader has heard of the store itself.
    pub is_heard: bool,
    /// When this leader last made the store's descriptor durable, or began to.
    saved: Option<Time>,
    /// Whether that is yet to be written.
    is_due: bool,
    /// When the store last reported that it has no replica.
    bare_at: Option<Time>,
    /// Since when placement knows of no replica on it.
    free_since: Option<Time>,
}

impl Store {
    /// For how long the store has been silent, in milliseconds. If the silence began under an
    /// earlier leader, up to a minute of it may be missing.
    pub fn silent_ms(&self, now: Time) -> u64 {
        self.silent_before_ms.saturating_add(now.millis_since(self.last_seen))
    }

    /// This store as a tombstone, for one that is permanently lost.
    ///
    /// # Errors
    /// When the store was heard of less than 10 s ago.
    pub fn to_tombstone(&self, now: Time) -> Result<StoreDescriptor, PutStoreError> {
        // A leader that has just begun has not heard of any store yet.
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
/// How long a store must be silent before it can be removed permanently: longer than the time
/// between two heartbeats of a running store.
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
        "address {address} belongs to store {holder}, which was heard of {silent_ms} ms ago; \
         stop it, and try again when it has been silent for {} s", REPLACED_AFTER_MS / 1_000
    )]
    StillAlive { address: String, holder: StoreId, silent_ms: u64 },
    #[error(
        "address {address} belongs to store {holder}, the only one of the cluster: nobody else has \
         its data; put its data directory back, or found a new cluster"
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
        "store {id} was started again since this process was, from a copy of its data directory: \
         one of the two must not go on, and the later one does"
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
    /// When a store last came or went, or changed its place or its state.
    changed: Time,
}

impl StoreMap {
    /// Whether `descriptor` may be put. The caller makes it durable, then calls [`StoreMap::put`].
    /// Returns what is to be stored: a store that restarts while it is being emptied is still being
    /// emptied.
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

    /// The other store that has the address, if there is one.
    fn holder(&self, descriptor: &StoreDescriptor) -> Option<&Store> {
        self.stores.values().find(|other| {
            other.descriptor.id != descriptor.id
                && other.descriptor.state != StoreState::Tombstone
                && other.descriptor.address == descriptor.address
        })
    }

    /// Whether `descriptor` may take its address from a store that permanently lost its durable
    /// state. Returns that store's descriptor as a tombstone; `None` if no store has the address.
    ///
    /// # Errors
    /// When that store was heard of less than 10 s ago, or is the only store of the cluster.
    pub fn check_replace(
        &self,
        descriptor: &StoreDescriptor,
        now: Time,
    ) -> Result<Option<StoreDescriptor>, PutStoreError> {
        // Only a new store takes another's place, because a known store has a place of its own.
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

    /// Takes in a store as an earlier leader knew it. `heartbeat_ms` and `newest_ms` are wall
    /// times: of the last durable heartbeat of this store, and of any store. The silence is
    /// measured up to `newest_ms` and not up to now, because stores were not silent while no leader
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
                // The store may have been heard of until its next heartbeat was to be made durable.
                let silent_ms = newest_ms.saturating_sub(heartbeat_ms);
                store.silent_before_ms = silent_ms.saturating_sub(SAVE_STAMP_INTERVAL_MS);
            }
        }
    }

    /// Takes in a durable descriptor.
    pub fn put(&mut self, descriptor: StoreDescriptor, now: Time) {
        let id = descriptor.id;
        let known = self.stores.get(&id).map(|known| &known.descriptor);
        let is_as_before = known.is_some_and(|known| {
            (known.state, &known.labels) == (descriptor.state, &descriptor.labels)
                && known.address == descriptor.address
        });
        match self.stores.get_mut(&id) {
            Some(known) => {
                // A tombstone is no sign of life.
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
                        // The first heartbeat is to be made durable.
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

    /// Takes in that an operator wants something else of a store. That is no sign of life of the store.
    pub fn set_state(&mut self, id: StoreId, state: StoreState, now: Time) {
        if let Some(store) = self.stores.get_mut(&id) {
            store.descriptor.state = state;
            self.detect_used_labels(now);
        }
    }

    /// Takes in what operators have set of a store.
    pub fn set(&mut self, id: StoreId, settings: StoreSettings, now: Time) {
        if let Some(store) = self.stores.get_mut(&id) {
            store.settings = settings;
            self.locate(id);
            self.detect_used_labels(now);
        }
    }

    /// The labels that say where stores are.
    pub fn site(&self) -> &Site {
        &self.site
    }

    /// Takes in that other labels say where stores are.
    pub fn set_site(&mut self, site: Site, now: Time) {
        self.site = site;
        let all: Vec<StoreId> = self.stores.keys().copied().collect();
        for id in all {
            self.locate(id);
        }
        self.detect_used_labels(now);
    }

    /// When a store last came or went, or changed its place or its state.
    pub fn changed(&self) -> Time {
        self.changed
    }

    /// Finds out where a store is.
    fn locate(&mut self, id: StoreId) {
        if let Some(store) = self.stores.get_mut(&id) {
            store.labels = store.settings.over(&store.descriptor.labels);
            store.place = self.site.place(&store.labels, &store.descriptor.address);
        }
    }

    /// Detects which labels tell the places of stores apart. A new leader does so for each store that it reads,
    /// so this has to be quick.
    fn detect_used_labels(&mut self, now: Time) {
        let is_in_use = |store: &&Store| store.descriptor.state != StoreState::Tombstone;
        let places = self.stores.values().filter(is_in_use).map(|store| store.place);
        self.site.detect_used_labels(places);
        self.changed = now;
    }

    /// Whether a store that is to leave has nothing left, so that it can go. `is_free` says whether placement
    /// knows all regions, and none of them has a replica on the store. If the store responds, it must have
    /// said the same since. So no replica is lost of which placement has not heard.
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

    /// Whether a heartbeat comes from the process that last introduced itself as the store. A
    /// process of an earlier start may still be alive if its directory was copied and the copy was
    /// started.
    pub fn check_start(&self, id: StoreId, stats: &StoreStats) -> Result<(), PutStoreError> {
        let known = self.stores.get(&id).map_or_else(StoreStamp::default, |s| s.descriptor.stamp);
        let differ = known.start != 0 && stats.start != 0 && known.start != stats.start;
        // If this placement driver's own durable state went back, it may know only an earlier start.
        if differ && known.generation >= stats.generation {
            Err(PutStoreError::OtherStart { id })
        } else {
            Ok(())
        }
    }

    /// Takes in a heartbeat, and returns the store; `None` when it is unknown.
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

    /// Whether it is time to make the store's stamp durable. Returns true once each time.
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

    /// Takes out the stores whose stamp is to be written now: `first`, and up to `count` in all. None if somebody
    /// else has taken out the first.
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

    /// What the clocks of the stores that respond show now, in milliseconds.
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

    /// Every store, by id.
    pub fn iter(&self) -> impl Iterator<Item = &Store> {
        self.stores.values()
    }

    /// Every store that operators and clients are shown: all but pruned tombstones.
    pub fn listed(&self) -> impl Iterator<Item = &Store> {
        self.iter().filter(|store| !store.settings.is_pruned)
    }

    /// Whether this store has been heard from. A leader that has just begun relies on what an
    /// earlier leader recorded of a silence. But it replaces no replicas for that alone, because
    /// the store must have had time to report.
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

    /// The state of store `id`, as far as a replica on it is concerned.
    pub fn health(&self, id: StoreId, config: &StoreConfig, now: Time) -> StoreHealth {
        let Some(store) = self.stores.get(&id) else {
            return StoreHealth::Gone;
        };
        match (store.descriptor.state, Self::liveness(store, config, now)) {
            (StoreState::Tombstone, _) => StoreHealth::Gone,
            // The store has stopped serving, and reports that for as long as its node lives.
            _ if !store.stats.corruption.is_empty() => StoreHealth::Down,
            (_, Liveness::Down) => StoreHealth::Down,
            // It is to leave anyway, so nobody waits for it to come back.
            (StoreState::Offline, Liveness::Disconnected) => StoreHealth::Down,
            (StoreState::Up, Liveness::Disconnected) => StoreHealth::Silent,
            (StoreState::Offline, Liveness::Alive) => StoreHealth::Draining,
            // The store has time to report, but is not counted on before it has reported.
            (StoreState::Up, Liveness::Alive) if !store.is_heard => StoreHealth::Silent,
            (StoreState::Up, Liveness::Alive) => StoreHealth::Good,
        }
    }
}
