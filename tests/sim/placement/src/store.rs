//! A store as far as placement is concerned: what it holds, and how fast it copies.

use esker_placement::map::StoreStats;

use crate::event_queue::Millis;

/// Microseconds that a write of the log takes on a disk that is well, and on a slow one.
const LOG_WRITE_US: u64 = 2_000;
const SLOW_LOG_WRITE_US: u64 = 200_000;

/// What a store holds of the regions, counted from time to time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    pub leaders: u64,
    pub replicas: u64,
    /// Of the replicas that are filled.
    pub bytes: u64,
    /// A second, of the regions that it leads.
    pub requests: u64,
    /// Replicas of the table that is scattered.
    pub of_table: u64,
}

#[derive(Clone, Debug)]
pub struct Store {
    /// Bytes of its disk.
    pub capacity: u64,
    /// Bytes a second that it sends of snapshots, and that it receives.
    pub copies: u64,
    /// When it died.
    pub dead_since: Option<Millis>,
    /// Whether it is being emptied.
    pub drains: bool,
    /// Whether an operator wants it to lead nothing.
    pub leads_nothing: bool,
    /// Whether its disk is slow. Placement hears only how long its writes take.
    pub is_slow: bool,
    pub tally: Tally,
    /// When it has sent, and received, all snapshots that have begun.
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

    /// Whether it is to have its share of everything.
    pub fn takes_part(&self) -> bool {
        self.is_alive() && !self.drains
    }

    /// Whether it is to have no leaders, and so no requests.
    pub fn is_evicted(&self) -> bool {
        self.leads_nothing || self.is_slow
    }

    /// What it tells placement of itself.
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
