//! The timestamp cache: an upper bound on the timestamps at which each key of this store was read.
//! CockroachDB has one of the same name.
//!
//! A commit at a timestamp that its client has chosen needs this bound for its own keys. The
//! store-wide `max_ts` would not do, because a busy store always has a later read of some key. The
//! cache has a fixed size, and every approximation errs upwards: it can refuse a timestamp
//! needlessly, but never grants one below a read.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use esker_model::{KeyRange, Timestamp};
use parking_lot::Mutex;

use super::key::Key;
use super::latches::hash;

/// The number of hash slots for reads of single keys. Only reads after a commit's timestamp can
/// collide with it, and that timestamp is a few milliseconds old.
const KEY_SLOTS: usize = 1 << 13;

/// How many reads of ranges are remembered. An older one counts as a read of all keys.
const MAX_RANGES: usize = 512;

/// A read of more ranges than this is remembered as one range that covers them.
const MAX_RANGES_PER_READ: usize = 16;

/// A range with longer bounds than this is remembered as the range of all keys.
const MAX_BOUND_BYTES: usize = 1 << 10;

/// A read, or the latest of several.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ReadMark {
    pub ts: Timestamp,
    /// The start timestamp of the transaction whose validation is the only read at `ts`. That
    /// transaction may itself commit at `ts`.
    pub validator: Option<Timestamp>,
}

impl ReadMark {
    /// An ordinary read.
    pub fn at(ts: Timestamp) -> ReadMark {
        ReadMark { ts, validator: None }
    }

    fn merge(&mut self, other: ReadMark) {
        if other.ts > self.ts {
            *self = other;
        } else if other.ts == self.ts && other.validator != self.validator {
            self.validator = None;
        }
    }

    /// The least timestamp at which the transaction `writer` can change what was read.
    fn min_commit_ts(self, writer: Timestamp) -> Timestamp {
        if self.validator == Some(writer) { self.ts } else { self.ts.next() }
    }
}

pub(super) struct TsCache {
    /// The latest read of all keys.
    floor: AtomicU64,
    keys: Box<[Mutex<ReadMark>]>,
    /// In stored form, and in order of arrival.
    ranges: Mutex<VecDeque<(ReadMark, KeyRange)>>,
}

impl Default for TsCache {
    fn default() -> Self {
        let keys = (0..KEY_SLOTS).map(|_| Mutex::default()).collect();
        TsCache { floor: AtomicU64::new(0), keys, ranges: Mutex::default() }
    }
}

impl TsCache {
    fn slot(&self, key: &Key) -> &Mutex<ReadMark> {
        &self.keys[hash(&key.stored) as usize % KEY_SLOTS]
    }

    pub fn mark_all(&self, ts: Timestamp) {
        self.floor.fetch_max(ts.0, SeqCst);
    }

    pub fn mark_key(&self, read: ReadMark, key: &Key) {
        self.slot(key).lock().merge(read);
    }

    pub fn mark_ranges(&self, read: ReadMark, ranges: &[KeyRange]) {
        if ranges.is_empty() || read.ts.0 <= self.floor.load(SeqCst) {
            return;
        }
        let mut known = self.ranges.lock();
        let mut mark = |range: KeyRange| {
            // The floor rises under the lock, so a writer finds the read in one place or the other.
            if known.len() == MAX_RANGES
                && let Some((oldest, _)) = known.pop_front()
            {
                self.mark_all(oldest.ts);
            }
            let bytes = range.start().len() + range.end().map_or(0, |end| end.len());
            known.push_back((read, if bytes > MAX_BOUND_BYTES { KeyRange::all() } else { range }));
        };
        if ranges.len() > MAX_RANGES_PER_READ {
            mark(ranges.iter().fold(ranges[0].clone(), |all, range| all.spanning(range)));
        } else {
            ranges.iter().cloned().for_each(mark);
        }
    }

    /// The least timestamp from `least` on at which the transaction `writer` can commit these keys
    /// and ranges without changing the result of a read.
    pub fn min_commit_ts(
        &self,
        keys: &[Key],
        ranges: &[KeyRange],
        writer: Timestamp,
        mut least: Timestamp,
    ) -> Timestamp {
        // A key in a range may have any hash.
        let all_slots = if ranges.is_empty() { &[][..] } else { &self.keys[..] };
        for slot in keys.iter().map(|key| self.slot(key)).chain(all_slots) {
            least = least.max(slot.lock().min_commit_ts(writer));
        }
        // Copy the later reads, so that no reader waits while a large commit compares its keys.
        let later: Vec<_> = {
            let known = self.ranges.lock();
            known.iter().filter(|(read, _)| read.min_commit_ts(writer) > least).cloned().collect()
        };
        for (read, range) in later {
            if keys.iter().any(|key| range.contains(&key.stored))
                || ranges.iter().any(|written| written.overlaps(&range))
            {
                least = least.max(read.min_commit_ts(writer));
            }
        }
        least.max(Timestamp(self.floor.load(SeqCst)).next())
    }
}

#[cfg(test)]
mod tests {
    use esker_model::memcomparable::encode;
    use proptest::prelude::*;

    use super::*;

    fn key(number: u16) -> Key {
        Key::of_stored(&encode(&number.to_be_bytes())).unwrap()
    }

    fn range(from: u16, length: u16) -> KeyRange {
        KeyRange::new(key(from).stored, Some(key(from + length).stored)).unwrap()
    }

    #[test]
    fn only_a_sole_validator_may_commit_at_the_timestamp_of_its_read() {
        let (cache, ts, own) = (TsCache::default(), Timestamp(50), Timestamp(7));
        let least =
            |number, writer| cache.min_commit_ts(&[key(number)], &[], writer, Timestamp(10));
        cache.mark_key(ReadMark { ts, validator: Some(own) }, &key(1));
        cache.mark_ranges(ReadMark { ts, validator: Some(own) }, &[range(4, 2)]);
        assert_eq!([1, 5, 6].map(|number| least(number, own).0), [50, 50, 10]);
        assert_eq!([1, 5, 6].map(|number| least(number, Timestamp(8)).0), [51, 51, 10]);
        cache.mark_key(ReadMark::at(ts), &key(1));
        cache.mark_ranges(ReadMark::at(ts), &[range(5, 1)]);
        assert_eq!([1, 4, 5].map(|number| least(number, own).0), [51, 50, 51]);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(16))]

        #[test]
        fn no_read_is_forgotten_when_the_cache_overflows(
            reads in prop::collection::vec((1..9_000u64, 0..5_000u16, 1..24u16), 1..200),
        ) {
            let cache = TsCache::default();
            let starts = |from: u16, count: u16| (0..count).map(move |at| from + 3 * at);
            for &(ts, from, count) in &reads {
                let ranges: Vec<_> = starts(from, count).map(|from| range(from, 1)).collect();
                cache.mark_ranges(ReadMark::at(Timestamp(ts)), &ranges);
            }
            prop_assert!(cache.ranges.lock().len() <= MAX_RANGES);
            for &(ts, from, count) in &reads {
                let last = [key(starts(from, count).next_back().unwrap())];
                prop_assert!(cache.min_commit_ts(&last, &[], Timestamp(1), Timestamp(1)).0 > ts);
            }
        }
    }
}
