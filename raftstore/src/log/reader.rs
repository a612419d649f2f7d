//! The log reader of one group: entries that it no longer caches, for a follower or a state machine
//! that lags.
//!
//! The group runs on a thread that keeps leases, which must not wait for a disk. So this reader only
//! notes what the group wants. The [fetcher] reads it, and the group asks again when it is there.
//!
//! [fetcher]: crate::log::fetcher

use std::cell::{Cell, RefCell};

use esker_engine::LogEngine;
use esker_model::RegionId;
use esker_raft::{Entry, LogIndex, LogReadError, LogReader, Term};

use crate::error::StoreError;
use crate::state::decode_entry;

/// Reads of one region that may be in flight. The others follow when one has ended.
const MAX_FETCHES: usize = 16;

/// Entries to be read: from `low` up to and without `high`, as many as fit but at least one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fetch {
    /// Names this one: no two of a peer have the same.
    pub number: u64,
    pub low: LogIndex,
    pub high: LogIndex,
    pub max_bytes: usize,
}

impl Fetch {
    /// Reads the entries, on a thread that may wait for the disk.
    ///
    /// # Errors
    /// When the disk fails, or the entries are not there, because the log was shortened meanwhile
    /// or is corrupt.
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
    /// Only the group's own thread looks in here. Nothing while nothing is to be read, as in most groups.
    fetches: RefCell<Option<Box<Fetches>>>,
}

#[derive(Default)]
struct Fetches {
    /// Not submitted yet.
    wanted: Vec<Fetch>,
    /// Submitted. What comes for a fetch that is not here any more is out of date.
    in_flight: Vec<Fetch>,
    /// Read, until the end of the turn.
    arrived: Vec<(LogIndex, Vec<Entry>)>,
}

impl GroupLog {
    pub fn new(log: LogEngine, region: RegionId) -> Self {
        GroupLog { log, region, next_number: Cell::new(0), fetches: RefCell::default() }
    }

    /// What the group has asked for since the last call, to be read elsewhere. What had been read
    /// for it is dropped: the group has taken it, or does not need it now.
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

    /// A fetch has ended. Returns whether it still counts.
    pub fn ended(&self, fetch: &Fetch) -> bool {
        let mut here = self.fetches.borrow_mut();
        let Some(fetches) = here.as_deref_mut() else { return false };
        let before = fetches.in_flight.len();
        fetches.in_flight.retain(|in_flight| in_flight.number != fetch.number);
        fetches.in_flight.len() < before
    }

    /// The entries of a fetch that still counts.
    pub fn arrived(&self, low: LogIndex, entries: Vec<Entry>) {
        self.fetches.borrow_mut().get_or_insert_default().arrived.push((low, entries));
    }

    /// Whether there are entries that the group has not taken.
    pub fn has_arrived(&self) -> bool {
        self.fetches.borrow().as_ref().is_some_and(|fetches| !fetches.arrived.is_empty())
    }

    /// Another leader has replaced the end of the log: what was read before may be what is gone.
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
            // It may have been read for another follower, which could take more.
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
