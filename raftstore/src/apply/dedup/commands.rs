//! The commands of a deduplication table: a queue, and an index of it.
//!
//! A client numbers its writes consecutively. So the index has one bitmap for each run of 64 sequence
//! numbers. In a region with many of a client's writes, the index is small and stays in the processor's cache.

use std::collections::VecDeque;
use std::collections::hash_map::Entry;
use std::ops::Range;

use esker_raft::prefetch::Prefetch;

use crate::store::id_hash::IdMap;

/// Names a write: its client, and which of that client's writes it is.
pub(super) type CommandId = (u64, u64);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Commands {
    /// In the order in which they were applied.
    queue: VecDeque<CommandId>,
    /// No bitmap is empty.
    bitmaps: IdMap<(u64, u64), u64>,
}

impl Prefetch for Commands {
    #[inline(always)]
    fn prefetch(&self, depth: usize) {
        // A map does not tell where a key will go. In a map of one page, its first value is near.
        const MAX_BITMAPS_IN_A_PAGE: usize = 128;
        self.queue.prefetch(depth);
        if depth == 0 && self.bitmaps.capacity() <= MAX_BITMAPS_IN_A_PAGE {
            self.bitmaps.values().next().prefetch(depth);
        }
    }
}

/// The key of a command's bitmap, and its bit there.
fn locate((client, sequence): CommandId) -> ((u64, u64), u64) {
    const BITS: u64 = u64::BITS as u64;
    ((client, sequence / BITS), 1 << (sequence % BITS))
}

impl Commands {
    pub fn len(&self) -> usize {
        self.queue.len()
    }

    pub fn contains(&self, command: CommandId) -> bool {
        let (key, bit) = locate(command);
        self.bitmaps.get(&key).is_some_and(|bitmap| bitmap & bit != 0)
    }

    /// The commands at these positions, counted from the oldest.
    pub fn range(&self, positions: Range<usize>) -> impl Iterator<Item = CommandId> {
        self.queue.range(positions).copied()
    }

    /// Adds a command that it does not contain.
    pub fn push(&mut self, command: CommandId) {
        let (key, bit) = locate(command);
        *self.bitmaps.entry(key).or_default() |= bit;
        self.queue.push_back(command);
    }

    pub fn remove_oldest(&mut self, count: usize) {
        for (key, bit) in self.queue.drain(..count).map(locate) {
            let Entry::Occupied(mut bitmap) = self.bitmaps.entry(key) else { continue };
            *bitmap.get_mut() &= !bit;
            if *bitmap.get() == 0 {
                bitmap.remove();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::{RngExt, SeedableRng};
    use rand_chacha::ChaCha8Rng;

    use super::*;

    #[test]
    fn it_contains_exactly_the_queued_commands_and_keeps_no_empty_bitmap() {
        let mut random = ChaCha8Rng::seed_from_u64(33);
        let (mut commands, mut expected) = (Commands::default(), Vec::new());
        for _ in 0..20_000 {
            // Around the ends of bitmaps, and of all numbers.
            let command =
                (random.random_range(0..2), random.random_range(0..200_u64).wrapping_sub(70));
            assert_eq!(commands.contains(command), expected.contains(&command));
            if !expected.contains(&command) {
                commands.push(command);
                expected.push(command);
            } else if random.random_ratio(1, 20) {
                let count = random.random_range(0..=expected.len());
                commands.remove_oldest(count);
                expected.drain(..count);
            }
        }
        assert!(commands.range(0..commands.len()).eq(expected));
        commands.remove_oldest(commands.len());
        assert_eq!(commands, Commands::default());
    }
}
