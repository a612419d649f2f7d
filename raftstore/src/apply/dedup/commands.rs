//! The commands of a deduplication table: a set that evicts its oldest members first.
//!
//! A store holds all its writes of the last half minute, so each takes only an eight-byte slot in
//! its client's sorted list. Esker's client numbers its writes in ascending order, so most are
//! appended. Any other order is just as correct, but shifts the later slots.

use esker_raft::prefetch::Prefetch;

use super::spare_capacity;
use crate::store::id_hash::IdMap;

/// Identifies a write by its client and its sequence number.
pub(super) type CommandId = (u64, u64);

/// A client, and the upper half of its sequence numbers.
type ListKey = (u64, u64);

/// A write that was overtaken in transit usually belongs among this many of its client's latest.
const RECENT_SLOTS: usize = 64;

#[derive(Clone, Copy, Debug)]
struct Slot {
    /// The lower half of the sequence number.
    sequence: u32,
    /// The number of slots that were added before it.
    position: u32,
}

esker_raft::impl_prefetch!(Slot);

#[derive(Clone, Debug, Default)]
pub(super) struct Commands {
    /// The slots of each client. Each list is sorted by sequence number, and none is empty.
    lists: IdMap<ListKey, Vec<Slot>>,
    /// The position of the oldest live command. Slots with lower positions have been removed, and
    /// await the next sweep.
    first: u32,
    /// The position of the next command.
    end: u32,
    /// The total capacity of all lists.
    slots: usize,
}

impl Prefetch for Commands {
    #[inline(always)]
    fn prefetch(&self, depth: usize) {
        // A map cannot tell where a key's list is without a lookup. In a small map, the first list
        // is a good guess.
        const MAX_LISTS: usize = 8;
        if depth <= 1 && self.lists.capacity() <= MAX_LISTS {
            let list = self.lists.values().next();
            if depth == 0 {
                list.prefetch(0);
            } else {
                list.and_then(|list| list.last()).prefetch(0);
            }
        }
    }
}

fn locate((client, sequence): CommandId) -> (ListKey, u32) {
    ((client, sequence >> u32::BITS), sequence as u32)
}

/// Like [`slice::binary_search`], but tries the end of the list first.
fn search(list: &[Slot], sequence: u32) -> Result<usize, usize> {
    if list.last().is_none_or(|last| last.sequence < sequence) {
        return Err(list.len());
    }
    let recent = list.len().saturating_sub(RECENT_SLOTS);
    let from = if list[recent].sequence <= sequence { recent } else { 0 };
    let found = list[from..].binary_search_by_key(&sequence, |slot| slot.sequence);
    found.map(|at| from + at).map_err(|at| from + at)
}

impl Commands {
    pub fn len(&self) -> usize {
        (self.end - self.first) as usize
    }

    /// The approximate size of its allocations.
    pub fn bytes(&self) -> usize {
        self.slots * size_of::<Slot>() + self.lists.capacity() * size_of::<(ListKey, Vec<Slot>)>()
    }

    pub fn contains(&self, command: CommandId) -> bool {
        let (key, sequence) = locate(command);
        let Some(list) = self.lists.get(&key) else { return false };
        search(list, sequence).is_ok_and(|at| list[at].position >= self.first)
    }

    /// Adds a command, which must not be in the set.
    pub fn push(&mut self, command: CommandId) {
        let (key, sequence) = locate(command);
        let (list, slot) =
            (self.lists.entry(key).or_default(), Slot { sequence, position: self.end });
        self.end += 1;
        match search(list, sequence) {
            Ok(removed) => list[removed] = slot,
            Err(at) => {
                if list.len() == list.capacity() {
                    list.reserve_exact(spare_capacity(list.len()));
                    self.slots += list.capacity() - list.len();
                }
                list.insert(at, slot);
            }
        }
    }

    pub fn remove_oldest(&mut self, count: usize) {
        assert!(count <= self.len(), "{count} of {} commands cannot be removed", self.len());
        self.first += count as u32;
        if self.first as usize > self.len() / 4 {
            self.sweep();
        }
    }

    /// Frees the slots of removed commands, and renumbers the positions from zero.
    fn sweep(&mut self) {
        let removed = std::mem::take(&mut self.first);
        self.end -= removed;
        self.slots = 0;
        self.lists.retain(|_, list| {
            list.retain_mut(|slot| {
                let position = slot.position.checked_sub(removed);
                slot.position = position.unwrap_or_default();
                position.is_some()
            });
            if list.is_empty() {
                return false;
            }
            let spare = spare_capacity(list.len());
            if list.capacity() > list.len() + 3 * spare {
                list.shrink_to(list.len() + spare);
            }
            self.slots += list.capacity();
            true
        });
        if self.lists.len() <= self.lists.capacity() / 4 {
            self.lists.shrink_to(2 * self.lists.len());
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::{RngExt, SeedableRng};
    use rand_chacha::ChaCha8Rng;

    use super::*;

    #[test]
    fn it_contains_exactly_the_commands_that_were_not_removed() {
        let mut random = ChaCha8Rng::seed_from_u64(33);
        let (mut commands, mut expected) = (Commands::default(), Vec::new());
        for _ in 0..50_000 {
            // Sequence numbers come in any order, and include the largest ones.
            let command =
                (random.random_range(0..2), random.random_range(0..400_u64).wrapping_sub(70));
            assert_eq!(commands.contains(command), expected.contains(&command));
            if !expected.contains(&command) {
                commands.push(command);
                expected.push(command);
            } else if random.random_ratio(1, 4) {
                let most = if random.random_ratio(1, 100) { expected.len() } else { 3 };
                let count = random.random_range(0..=most.min(expected.len()));
                commands.remove_oldest(count);
                expected.drain(..count);
            }
            assert_eq!(commands.len(), expected.len());
            assert_eq!(commands.slots, commands.lists.values().map(Vec::capacity).sum::<usize>());
        }
        commands.remove_oldest(commands.len());
        assert_eq!(commands.bytes(), 0);
    }

    #[test]
    fn sequences_that_differ_only_in_their_upper_half_are_different_commands() {
        let mut commands = Commands::default();
        commands.push((1, 7));
        assert!(commands.contains((1, 7)) && !commands.contains((1, 7 + (1 << 32))));
    }

    #[test]
    fn clients_that_have_gone_take_no_memory() {
        let mut commands = Commands::default();
        (0..10_000).for_each(|client| commands.push((client, 0)));
        for sequence in 1..=20_000 {
            commands.push((0, sequence));
            commands.remove_oldest(commands.len().saturating_sub(100).min(2));
        }
        assert!(commands.bytes() < 4 << 10, "{} bytes", commands.bytes());
    }
}
