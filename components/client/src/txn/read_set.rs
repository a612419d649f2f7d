//! The keys and ranges that a transaction has read, for its commit to validate.
//!
//! The set is bounded. Past a bound, neighbours are merged into ranges that cover them and the keys
//! in between. That can add a conflict, and never hides one.

use std::collections::BTreeSet;

use bytes::Bytes;
use esker_model::{KeyRange, Timestamp};
use esker_mutants::bug;

use super::range_set::RangeSet;
use crate::range;

/// The most keys and ranges in a transaction's read set. Beyond this, the set is widened.
pub const MAX_READ_SET_ENTRIES: usize = 1 << 16;
/// The largest total size of those keys, and of the bounds of those ranges.
pub const MAX_READ_SET_BYTES: usize = 16 << 20;

/// Of the rows that were read, the one that expires first. Neither a write nor a lock notices an
/// expiry, so that row is always validated. While it lives, so do all others.
#[derive(Default)]
pub(super) struct FirstExpiry(pub(super) Option<(Timestamp, Bytes)>);

impl FirstExpiry {
    /// Notes a row, with its expiry as the protocol gives it: zero for none.
    pub(super) fn note(&mut self, key: &Bytes, expires_at: u64) {
        if expires_at != 0 {
            self.merge(FirstExpiry(Some((Timestamp(expires_at), key.clone()))));
        }
    }

    pub(super) fn merge(&mut self, other: FirstExpiry) {
        self.0 = self.0.take().into_iter().chain(other.0).min();
    }
}

#[derive(Default)]
pub(super) struct ReadSet {
    pub(super) first_expiry: FirstExpiry,
    keys: BTreeSet<Bytes>,
    key_bytes: usize,
    ranges: RangeSet,
    /// The latest range, which is not in `ranges` yet. A scan extends it with each row.
    growing: Option<KeyRange>,
}

/// What a commit must find unchanged. Both lists are in key order.
#[derive(Clone)]
pub(super) struct Reads {
    /// The timestamp of the reads.
    pub(super) at: Timestamp,
    pub(super) keys: Vec<Bytes>,
    pub(super) ranges: Vec<KeyRange>,
}

impl Reads {
    pub(super) fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.ranges.is_empty()
    }
}

impl ReadSet {
    pub(super) fn add_key(&mut self, key: Bytes) {
        let bytes = key.len();
        if self.keys.insert(key) {
            self.key_bytes += bytes;
            self.bound();
        }
    }

    pub(super) fn add_range(&mut self, range: KeyRange) {
        if bug!(OmitRangesFromReadSet) {
            return;
        }
        if let Some(earlier) = self.growing.take().filter(|it| !range.contains_range(it)) {
            self.ranges.insert(earlier);
            self.bound();
        }
        self.growing = Some(range);
    }

    /// Removes a key whose write or lock detects the same conflicts.
    pub(super) fn remove_key(&mut self, key: &[u8]) {
        if self.keys.remove(key) {
            self.key_bytes -= key.len();
        }
    }

    /// The set, without the keys that need no validation or that a range includes.
    pub(super) fn reads(&self, at: Timestamp, is_protected: impl Fn(&Bytes) -> bool) -> Reads {
        let mut ranges = self.ranges.clone();
        if let Some(range) = &self.growing {
            ranges.insert(range.clone());
        }
        let mut keys: Vec<Bytes> =
            self.keys.iter().filter(|key| !is_protected(key)).cloned().collect();
        if let Some((_, key)) = &self.first_expiry.0
            && let Err(position) = keys.binary_search(key)
        {
            keys.insert(position, key.clone());
        }
        keys.retain(|key| !ranges.contains(key));
        Reads { at, keys, ranges: ranges.to_vec() }
    }

    fn bound(&mut self) {
        while self.is_past_bound() {
            self.widen();
        }
    }

    /// A single entry is never past the bound, because it has no neighbour to merge with.
    fn is_past_bound(&self) -> bool {
        let entries = self.keys.len() + self.ranges.len();
        let bytes = self.key_bytes + self.ranges.bytes();
        entries > MAX_READ_SET_ENTRIES || entries > 1 && bytes > MAX_READ_SET_BYTES
    }

    /// Closes half of the gaps between the entries: those whose sides share the longest prefixes.
    /// So the rows of one table merge before two tables do.
    fn widen(&mut self) {
        for key in std::mem::take(&mut self.keys) {
            self.ranges.insert(range::key(key));
        }
        self.key_bytes = 0;
        let ranges = self.ranges.to_vec();
        let shared = |pair: &&[KeyRange]| {
            pair[0].start().iter().zip(pair[1].start()).take_while(|(a, b)| a == b).count()
        };
        let mut pairs: Vec<&[KeyRange]> = ranges.windows(2).collect();
        pairs.sort_by_cached_key(shared);
        for pair in &pairs[pairs.len() / 2..] {
            self.ranges.insert(pair[0].spanning(&pair[1]));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn widened(keys: impl Iterator<Item = Bytes> + Clone) -> RangeSet {
        let mut set = ReadSet::default();
        keys.clone().for_each(|key| set.add_key(key));
        assert!(set.key_bytes + set.ranges.bytes() <= MAX_READ_SET_BYTES);
        let reads = set.reads(Timestamp(1), |_| false);
        assert!(reads.keys.len() + reads.ranges.len() <= MAX_READ_SET_ENTRIES);
        let covered: RangeSet = reads.keys.iter().map(range::key).chain(reads.ranges).collect();
        assert!(keys.into_iter().all(|key| covered.contains(&key)));
        covered
    }

    #[test]
    fn a_set_with_too_many_keys_is_widened_within_its_tables() {
        let row = |row| format!("{}/{row:06}", ["a", "z"][row % 2]).into();
        assert!(!widened((0..MAX_READ_SET_ENTRIES + 10).map(row)).contains(b"m"));
    }

    #[test]
    fn a_set_with_too_many_bytes_is_widened() {
        let row = |row: usize| format!("{row:04}{}", "k".repeat(8000)).into();
        assert!(widened((0..3000).map(row)).len() < 3000);
    }

    #[test]
    fn keys_beside_a_single_range_are_widened_too() {
        let mut set = ReadSet::default();
        set.add_range(range::prefix("a/"));
        set.add_range(range::prefix("b/"));
        assert_eq!(set.ranges.len(), 1);
        for row in 0..3000 {
            set.add_key(format!("{row:04}{}", "k".repeat(8000)).into());
        }
        assert!(set.key_bytes + set.ranges.bytes() <= MAX_READ_SET_BYTES);
    }
}
