//! The log reader of one Raft group. It supplies entries that the group no longer caches, for a
//! follower or a state machine that lags.
//!
//! The group runs on a thread that maintains leases, and so must not wait for the disk. This reader
//! therefore only records which entries the group wants. The [fetcher] reads them, and the group
//! asks again once they have arrived.
//!
//! [fetcher]: crate::log::fetcher

use std::cell::{Cell, RefCell};

use esker_engine::LogEngine;
use esker_model::RegionId;
use esker_raft::{Entry, LogIndex, LogReadError, LogReader, Term};

use crate::error::StoreError;
use crate::state::decode_entry;

/// The maximum number of fetches in flight for one region. Further ones start as these finish.
const MAX_FETCHES: usize = 16;

/// A request for the entries in `low..high`: as many as fit in `max_bytes`, but at least one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fetch {
    /// Identifies the fetch among those of its peer.
    pub number: u64,
    pub low: LogIndex,
    pub high: LogIndex,
    pub max_bytes: usize,
}

impl Fetch {
    /// Reads the entries. Call this only on a thread that may block on the disk.
    ///
    /// # Errors
    /// If the disk fails, or the entries are missing because the log was truncated meanwhile or is
    /// corrupt.
    pub fn read(&self, log: &LogEngine, region: RegionId) -> Result<Vec<Entry>, StoreError> {
        let stored = log.entries(region.0, self.low.0, self.high.0, self.max_bytes)?;
        stored.into_iter().map(|(index, bytes)| decode_entry(region, index, bytes)).collect()
    }
}

/// The reader of one group.
pub struct GroupLog {
    log: LogEngine,
    region: RegionId,
    next_number: Cell<u64>,
    /// Accessed only by the group's own thread. `None` while no fetch is pending, as in most
    /// groups.
    fetches: RefCell<Option<Box<Fetches>>>,
}

#[derive(Default)]
struct Fetches {
    /// Not submitted yet.
    wanted: Vec<Fetch>,
    /// Submitted fetches. A result for a fetch that is no longer listed here is stale.
    in_flight: Vec<Fetch>,
    /// Fetched entries, which are kept until the end of the turn.
    arrived: Vec<(LogIndex, Vec<Entry>)>,
}

impl GroupLog {
    pub fn new(log: LogEngine, region: RegionId) -> Self {
        GroupLog { log, region, next_number: Cell::new(0), fetches: RefCell::default() }
    }

    /// Takes the fetches that the group has requested since the last call, to be submitted to the
    /// fetcher. Entries that had arrived are dropped, because the group has either taken them or no
    /// longer needs them.
    pub fn take_wanted(&self) -> Vec<Fetch> {
        let mut here = self.fetches.borrow_mut();
        let Some(fetches) = here.as_deref_mut() else { return Vec::new() };
        fetches.arrived = Vec::new();
        let wanted = std::mem::take(&mut fetches.wanted);
        fetches.in_flight.extend(&wanted);
        if fetches.in_flight.is_empty() {
            *here = None;
        }
        wanted
    }

    /// Marks a fetch as finished. Returns false if its result is stale.
    pub fn ended(&self, fetch: &Fetch) -> bool {
        let mut here = self.fetches.borrow_mut();
        let Some(fetches) = here.as_deref_mut() else { return false };
        let before = fetches.in_flight.len();
        fetches.in_flight.retain(|in_flight| in_flight.number != fetch.number);
        fetches.in_flight.len() < before
    }

    /// Makes the entries of a finished fetch available to the group.
    pub fn arrived(&self, low: LogIndex, entries: Vec<Entry>) {
        self.fetches.borrow_mut().get_or_insert_default().arrived.push((low, entries));
    }

    /// Whether there are entries that the group has not taken.
    pub fn has_arrived(&self) -> bool {
        self.fetches.borrow().as_ref().is_some_and(|fetches| !fetches.arrived.is_empty())
    }

    /// Discards all fetches after another leader has replaced the end of the log, because they may
    /// hold the replaced entries.
    pub fn forget(&self) {
        *self.fetches.borrow_mut() = None;
    }
}

impl LogReader for GroupLog {
    fn entries(
        &self,
        low: LogIndex,
        high: LogIndex,
        max_bytes: usize,
    ) -> Result<Vec<Entry>, LogReadError> {
        let mut here = self.fetches.borrow_mut();
        let fetches = here.get_or_insert_default();
        if let Some((_, entries)) = fetches.arrived.iter().find(|(first, _)| *first == low) {
            // Apply the limits again: the entries may have been fetched for another follower, with
            // larger limits.
            let mut bytes = 0;
            let fits = |entry: &&Entry| {
                let is_first = bytes == 0;
                bytes += entry.bytes();
                entry.index < high && (is_first || bytes <= max_bytes)
            };
            return Ok(entries.iter().take_while(fits).cloned().collect());
        }
        let is_asked = fetches.wanted.iter().chain(&fetches.in_flight).any(|one| one.low == low);
        if !is_asked && fetches.wanted.len() + fetches.in_flight.len() < MAX_FETCHES {
            let number = self.next_number.get();
            self.next_number.set(number + 1);
            fetches.wanted.push(Fetch { number, low, high, max_bytes });
        }
        Err(LogReadError::Pending { index: low })
    }

    fn term(&self, index: LogIndex) -> Result<Option<Term>, LogReadError> {
        let failed = |reason: String| LogReadError::Failed { index, reason };
        let stored = self.log.entry(self.region.0, index.0).map_err(|e| failed(e.to_string()))?;
        stored
            .map(|bytes| decode_entry(self.region, index.0, bytes).map(|entry| entry.term))
            .transpose()
            .map_err(|e| failed(e.to_string()))
    }
}
