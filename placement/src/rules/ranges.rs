//! A map from non-overlapping key ranges to values. It holds rules, and users' overrides of replica
//! counts.
//!
//! There may be tens of thousands of entries, and region lookups are blocked during a change. So a
//! change touches only the entries that it overlaps.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use esker_model::{KeyRange, ReplicaCounts};

/// The maximum total size of all replica-count overrides. They must fit in one value of placement's
/// state.
const MAX_CHOSEN_BYTES: usize = 4 << 20;

/// A map from non-overlapping key ranges to values.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RangeMap<T> {
    /// Keyed by the start of each range.
    ranges: BTreeMap<Bytes, (KeyRange, T)>,
    /// The total size of all entries.
    bytes: usize,
}

/// The replica counts that users have chosen for individual regions.
///
/// They are stored by key range rather than by region id, so both halves of a split keep them.
pub type ChosenReplicas = RangeMap<ReplicaCounts>;

impl<T> Default for RangeMap<T> {
    fn default() -> Self {
        Self { ranges: BTreeMap::new(), bytes: 0 }
    }
}

impl<T: Clone> RangeMap<T> {
    /// The value for a region with these keys, if there is one.
    pub fn of(&self, region: &KeyRange) -> Option<&T> {
        // The first key represents the whole region: regions are split at rule boundaries, and
        // merged only if both have the same chosen counts.
        let (range, value) = self.before(region)?;
        range.contains(region.start()).then_some(value)
    }

    /// The last entry that starts at or before the start of `range`.
    fn before(&self, range: &KeyRange) -> Option<&(KeyRange, T)> {
        let up_to = (Bound::Unbounded, Bound::Included(&range.start()[..]));
        self.ranges.range::<[u8], _>(up_to).next_back().map(|(_, entry)| entry)
    }

    /// The entries that overlap `range`, in key order.
    pub fn overlapping(&self, range: &KeyRange) -> impl Iterator<Item = &(KeyRange, T)> {
        let first = self.before(range).map_or(range, |(first, _)| first);
        let from = (Bound::Included(&first.start()[..]), Bound::Unbounded);
        let entries = self.ranges.range::<[u8], _>(from).map(|(_, entry)| entry);
        entries
            .take_while(move |(known, _)| range.is_above(known.start()))
            .filter(move |(known, _)| known.overlaps(range))
    }

    /// Whether an entry begins or ends at `key`.
    pub fn has_bound(&self, key: &[u8]) -> bool {
        let below = (Bound::Unbounded, Bound::Excluded(key));
        let before = self.ranges.range::<[u8], _>(below).next_back();
        let ends_there = |range: &KeyRange| range.end().is_some_and(|end| **end == *key);
        self.ranges.contains_key(key) || before.is_some_and(|(_, (range, _))| ends_there(range))
    }

    /// Sets the value for a range, or clears the range if `value` is `None`. Overlapping entries
    /// are trimmed.
    pub fn set(&mut self, range: &KeyRange, value: Option<T>) {
        while let Some((known, value)) = self.take_last(range) {
            for part in outside(&known, range) {
                self.insert(part, value.clone());
            }
        }
        if let Some(value) = value {
            self.insert(range.detached(), value);
        }
    }

    /// Removes and returns the last entry that overlaps `range`.
    fn take_last(&mut self, range: &KeyRange) -> Option<(KeyRange, T)> {
        let end = range.end().map_or(Bound::Unbounded, |end| Bound::Excluded(&end[..]));
        let (start, (last, _)) =
            self.ranges.range::<[u8], _>((Bound::Unbounded, end)).next_back()?;
        if !last.overlaps(range) {
            return None;
        }
        let start = start.clone();
        let taken = self.ranges.remove(&start)?;
        self.bytes -= Self::size(&taken.0);
        Some(taken)
    }

    /// Adds an entry, which must not overlap any other.
    fn insert(&mut self, range: KeyRange, value: T) {
        debug_assert!(self.overlapping(&range).next().is_none(), "ranges never overlap");
        self.bytes += Self::size(&range);
        self.ranges.insert(range.start().clone(), (range, value));
    }

    /// The size of the entry for `range`, in bytes.
    fn size(range: &KeyRange) -> usize {
        size_of::<(KeyRange, T)>() + range.start().len() + range.end().map_or(0, |end| end.len())
    }

    /// All ranges with their values, in key order.
    pub fn iter(&self) -> impl Iterator<Item = &(KeyRange, T)> {
        self.ranges.values()
    }
}

impl ChosenReplicas {
    /// Whether another override may be added.
    pub fn has_capacity(&self) -> bool {
        self.bytes < MAX_CHOSEN_BYTES
    }
}

/// The keys of `known` that are not in `range`: those below it and those above.
fn outside(known: &KeyRange, range: &KeyRange) -> impl Iterator<Item = KeyRange> {
    let below = KeyRange::new(Default::default(), Some(range.start().clone())).ok();
    let above = range.end().map(|end| KeyRange::from(end.clone()));
    let parts = [below, above].map(|part| known.intersection(&part?));
    parts.into_iter().flatten()
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::*;
    use crate::testing::range;

    fn voters(voters: usize) -> ReplicaCounts {
        ReplicaCounts { voters, ..ReplicaCounts::default() }
    }

    #[test]
    fn what_was_chosen_for_a_region_holds_for_the_parts_of_it() {
        let mut chosen = ChosenReplicas::default();
        chosen.set(&range("d", "m"), Some(voters(5)));
        let of = |chosen: &ChosenReplicas, start: &str, end: &str| {
            chosen.of(&range(start, end)).map(|counts| counts.voters)
        };
        for (start, end) in [("d", "m"), ("d", "f"), ("f", "m")] {
            assert_eq!(of(&chosen, start, end), Some(5), "{start} to {end}");
        }
        for (start, end) in [("", "d"), ("m", ""), ("m", "z")] {
            assert_eq!(of(&chosen, start, end), None, "{start} to {end}");
        }
        // Change one part again, and reset another to the default.
        chosen.set(&range("f", "h"), Some(voters(4)));
        chosen.set(&range("k", ""), None);
        let all = chosen.iter().map(|(range, counts)| (range.clone(), counts.voters));
        let all: Vec<_> = all.collect();
        assert_eq!(all, [(range("d", "f"), 5), (range("f", "h"), 4), (range("h", "k"), 5)]);
        let shared = |start: &str, end: &str| {
            let range = range(start, end);
            chosen.overlapping(&range).map(|(_, counts)| counts.voters).collect::<Vec<_>>()
        };
        assert_eq!(shared("e", "g"), [5, 4]);
        assert_eq!((shared("g", ""), shared("", "")), (vec![4, 5], vec![5, 4, 5]));
        assert!(shared("", "d").is_empty() && shared("k", "").is_empty());
        chosen.set(&KeyRange::all(), None);
        assert_eq!(chosen, ChosenReplicas::default());
    }

    #[test]
    fn many_replica_choices_fit_and_each_is_fast() {
        let began = Instant::now();
        let mut chosen = ChosenReplicas::default();
        let key = |number: usize| format!("{number:08}");
        let mut made = 0;
        while chosen.has_capacity() {
            chosen.set(&range(&key(made), &key(made + 1)), Some(voters(4)));
            made += 1;
        }
        assert!((20_000..65_536).contains(&made), "{made}");
        assert_eq!(chosen.iter().count(), made);
        chosen.set(&KeyRange::all(), None);
        assert_eq!(chosen, ChosenReplicas::default());
        // If each change examined all entries, this would take minutes.
        assert!(began.elapsed() < Duration::from_secs(10), "{:?}", began.elapsed());
    }
}
