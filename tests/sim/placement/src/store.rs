//! A simulated store: its disk, its replicas, and its bandwidth for snapshots.

use esker_placement::map::StoreStats;

use crate::event_queue::Millis;

/// The microseconds that a log write takes on a healthy disk, and on a slow one.
const LOG_WRITE_US: u64 = 2_000;
const SLOW_LOG_WRITE_US: u64 = 200_000;

/// A store's totals over its replicas, which are recounted periodically.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    pub leaders: u64,
    pub replicas: u64,
    /// The bytes of the replicas that have received their snapshot.
    pub bytes: u64,
    /// The requests a second to the regions that the store leads.
    pub requests: u64,
    /// The store's replicas of the scattered table.
    pub of_table: u64,
}

#[derive(Clone, Debug)]
pub struct Store {
    /// Bytes of its disk.
    pub capacity: u64,
    /// The bandwidth for snapshots in each direction, in bytes a second.
    pub copies: u64,
    /// When it died.
    pub dead_since: Option<Millis>,
    /// Whether the store is being drained.
    pub drains: bool,
    /// Whether an operator has evicted the store's leaders.
    pub leads_nothing: bool,
    /// Whether the store's disk is slow. Placement learns only the latency of its log writes.
    pub is_slow: bool,
    pub tally: Tally,
    /// The times at which the store will have sent, and received, all snapshots in flight.
    pub sends_until: Millis,
    pub receives_until: Millis,
}

impl Store {
    pub fn new(capacity: u64, copies: u64) -> Store {
        Store {
            capacity,
            copies,
            dead_since: None,
            drains: false,
            leads_nothing: false,
            is_slow: false,
            tally: Tally::default(),
            sends_until: 0,
            receives_until: 0,
        }
    }

    pub fn is_alive(&self) -> bool {
        self.dead_since.is_none()
    }

    /// Whether the store should get its share of replicas.
    pub fn takes_part(&self) -> bool {
        self.is_alive() && !self.drains
    }

    /// Whether the store should have no leaders, and therefore no requests.
    pub fn is_evicted(&self) -> bool {
        self.leads_nothing || self.is_slow
    }

    /// The statistics in the store's heartbeat.
    pub fn stats(&self) -> StoreStats {
        StoreStats {
            capacity: self.capacity,
            available: self.capacity.saturating_sub(self.tally.bytes),
            used_size: self.tally.bytes,
            region_count: u32::try_from(self.tally.replicas).unwrap_or(u32::MAX),
            log_write_us: if self.is_slow { SLOW_LOG_WRITE_US } else { LOG_WRITE_US },
            ..StoreStats::default()
        }
    }
}
