//! The earliest moment at which this store knew that a timestamp had been issued.
//!
//! A leader that a quorum has confirmed after that moment has every commit at or before the
//! timestamp, or its locks. Any later leader was elected after the timestamp was issued, and
//! commits above it. So a snapshot read usually needs no confirmation of its own, unless it is the
//! first at a new timestamp.

use std::collections::VecDeque;

use esker_model::Timestamp;
use esker_raftstore::ReadStart;
use parking_lot::Mutex;

/// The logarithm of the number of slots for recent read timestamps. A timestamp that loses its slot
/// costs one more confirmation round.
const SLOT_BITS: u32 = 12;

/// How many of the store's own timestamps are kept, and the minimum time between two of them.
const MAX_ISSUED: usize = 8;
const MIN_ISSUED_INTERVAL_MS: u64 = 100;

/// A timestamp, and the moment since which the store has known it.
type Known = (Timestamp, ReadStart);

pub(super) struct ReadStarts {
    /// The first read at each recent timestamp. An entry says nothing about lower timestamps,
    /// because a client may have invented its timestamp, and must not make other clients' reads
    /// stale.
    first_reads: Box<[Mutex<Option<Known>>]>,
    /// Timestamps that placement has given to this store, in rising order. Each covers all lower ones.
    issued: Mutex<VecDeque<Known>>,
}

impl Default for ReadStarts {
    fn default() -> Self {
        let first_reads = (0..1 << SLOT_BITS).map(|_| Mutex::default()).collect();
        ReadStarts { first_reads, issued: Mutex::default() }
    }
}

impl ReadStarts {
    /// Records that placement had issued `ts` by `now`.
    pub fn on_issued(&self, ts: Timestamp, now: ReadStart) {
        let mut issued = self.issued.lock();
        let last = issued.back().map_or(0, |(last, _)| last.physical());
        if ts.physical() >= last + MIN_ISSUED_INTERVAL_MS {
            if issued.len() == MAX_ISSUED {
                issued.pop_front();
            }
            issued.push_back((ts, now));
        }
    }

    /// The moment after which a confirmation is valid for a read at `ts` that begins `now`.
    pub fn of(&self, ts: Timestamp, now: ReadStart) -> ReadStart {
        // Use Fibonacci hashing, because timestamps differ only in their lowest bits and in the low
        // bits of the milliseconds.
        let slot = ts.0.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> (u64::BITS - SLOT_BITS);
        let mut slot = self.first_reads[slot as usize].lock();
        let start = match *slot {
            Some((known, start)) if known == ts => start,
            _ => {
                let issued = self.issued.lock();
                issued.iter().find(|(issued, _)| ts <= *issued).map_or(now, |(_, start)| *start)
            }
        };
        *slot = Some((ts, start));
        now.backdated_to(start)
    }
}
