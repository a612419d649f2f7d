//! The entries of a deduplication table: a queue in log order.
//!
//! With many regions, most entries have a single write. So each entry is delta-encoded against the
//! previous one, in four bytes.

use std::collections::VecDeque;

use esker_raft::LogIndex;

use super::spare_capacity;

/// An entry with tagged commands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Entry {
    pub index: LogIndex,
    pub at_s: u64,
    /// How many of the table's commands belong to this entry. At least one.
    pub commands: usize,
}

/// The difference between an entry and the previous one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Step {
    indexes: u16,
    seconds: u8,
    commands: u8,
}

esker_raft::impl_prefetch!(Step);

impl Step {
    /// Marks an entry that is stored in full, because its difference does not fit in a step.
    const FAR: Step = Step { indexes: 0, seconds: 0, commands: 0 };

    fn between(from: Entry, to: Entry) -> Option<Step> {
        let step = Step {
            indexes: to.index.0.checked_sub(from.index.0)?.try_into().ok()?,
            seconds: to.at_s.checked_sub(from.at_s)?.try_into().ok()?,
            commands: to.commands.try_into().ok()?,
        };
        (step != Step::FAR).then_some(step)
    }

    fn after(self, from: Entry, next_far: impl FnOnce() -> Option<Entry>) -> Entry {
        if self == Step::FAR {
            return next_far().expect("each far step has its entry");
        }
        Entry {
            index: LogIndex(from.index.0 + u64::from(self.indexes)),
            at_s: from.at_s + u64::from(self.seconds),
            commands: self.commands.into(),
        }
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct Entries {
    /// The first and the last entry.
    ends: Option<(Entry, Entry)>,
    /// The step to each entry but the first.
    steps: VecDeque<Step>,
    /// The entry for each [`Step::FAR`].
    far: VecDeque<Entry>,
}

esker_raft::impl_prefetch!(Entries: steps);

impl Entries {
    /// The size of its allocations.
    pub fn bytes(&self) -> usize {
        self.steps.capacity() * size_of::<Step>() + self.far.capacity() * size_of::<Entry>()
    }

    pub fn last(&self) -> Option<Entry> {
        self.ends.map(|(_, last)| last)
    }

    pub fn iter(&self) -> impl Iterator<Item = Entry> {
        let (mut steps, mut far) = (self.steps.iter(), self.far.iter().copied());
        let next = move |entry: &Entry| Some(steps.next()?.after(*entry, || far.next()));
        std::iter::successors(self.ends.map(|(first, _)| first), next)
    }

    pub fn push(&mut self, entry: Entry) {
        let Some((_, last)) = &mut self.ends else {
            self.ends = Some((entry, entry));
            return;
        };
        let step = Step::between(std::mem::replace(last, entry), entry).unwrap_or_else(|| {
            self.far.push_back(entry);
            Step::FAR
        });
        if self.steps.len() == self.steps.capacity() {
            self.steps.reserve_exact(spare_capacity(self.steps.len()));
        }
        self.steps.push_back(step);
    }

    /// Removes and returns the first entry if `is_due` holds for it.
    pub fn pop_front_if(&mut self, is_due: impl FnOnce(&Entry) -> bool) -> Option<Entry> {
        let (first, last) = self.ends.filter(|(first, _)| is_due(first))?;
        let step = self.steps.pop_front();
        self.ends = step.map(|step| (step.after(first, || self.far.pop_front()), last));
        let spare = spare_capacity(self.steps.len());
        if self.steps.capacity() > self.steps.len() + 3 * spare {
            self.steps.shrink_to(self.steps.len() + spare);
            self.far.shrink_to_fit();
        }
        Some(first)
    }
}

#[cfg(test)]
mod tests {
    use rand::{RngExt, SeedableRng};
    use rand_chacha::ChaCha8Rng;

    use super::*;

    #[test]
    fn entries_leave_as_they_came_however_far_apart() {
        let mut random = ChaCha8Rng::seed_from_u64(33);
        let (mut entries, mut expected) = (Entries::default(), VecDeque::new());
        let mut entry = Entry { index: LogIndex(5), at_s: 1 << 40, commands: 1 };
        for _ in 0..20_000 {
            let mut one_of = |values: &[i64]| values[random.random_range(0..values.len())];
            if one_of(&[0, 1]) == 0 {
                entry.index.0 += one_of(&[1, 1, 1, 65_535, 65_536]) as u64;
                entry.at_s = entry.at_s.wrapping_add_signed(one_of(&[0, 0, 1, 255, 256, -1]));
                entry.commands = one_of(&[1, 1, 2, 255, 256]) as usize;
                entries.push(entry);
                expected.push_back(entry);
            } else {
                assert_eq!(entries.pop_front_if(|_| false), None);
                assert_eq!(entries.pop_front_if(|_| true), expected.pop_front());
            }
            assert_eq!(entries.last(), expected.back().copied());
            assert!(entries.iter().eq(expected.iter().copied()));
        }
    }
}
