//! The id allocator: stores, regions and replicas draw their ids from one sequence that never
//! repeats.
//!
//! A window of ids is made durable before the first of them is handed out. A new leader starts
//! after its predecessor's whole window, because it cannot know how much of it was used. The rest
//! of that window is lost, which costs nothing.
//!
//! The inputs are requests, and confirmations that a window is durable. The outputs are ids, and
//! the next bound to persist. No id is ever issued twice, across restarts and leaders.

use esker_mutants::bug;
use thiserror::Error;

/// How many ids one durable write reserves, unless a single request needs more.
pub const ID_WINDOW: u64 = 1_000;
/// The maximum number of ids in one request.
pub const MAX_IDS_PER_REQUEST: u32 = 65_536;

/// Why no ids were allocated.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum IdError {
    #[error("{count} ids in one request: at most {MAX_IDS_PER_REQUEST} are allowed")]
    TooMany { count: u32 },
    #[error("the durable window of ids is used up; the next one is being written")]
    WindowExhausted,
    #[error("all 64-bit ids are used up")]
    SequenceExhausted,
}

/// Hands out ids below a durable bound.
#[derive(Debug)]
pub struct IdAllocator {
    next: u64,
    /// Ids below this are reserved on disk.
    durable: u64,
    /// The largest request that the remainder of the window did not satisfy.
    unmet: u64,
    /// The sequence jumps to this id as soon as a durable window reaches it.
    least: u64,
}

impl IdAllocator {
    /// Continues at `durable`, the bound read from the replicated state, which is `None` if there
    /// is none yet. Zero is never an id.
    pub fn resume(durable: Option<u64>) -> Self {
        let next = durable.unwrap_or(1).max(1);
        bug!(ReuseIdWindow, next = next.saturating_sub(ID_WINDOW).max(1));
        Self { next, durable: next, unmet: 0, least: next }
    }

    /// The next bound to persist, if less than half a window is left or a request found too few
    /// ids.
    pub fn wanted_bound(&self) -> Option<u64> {
        let from = self.next.max(self.least);
        let left = self.durable.saturating_sub(from);
        let needed = self.unmet.max(ID_WINDOW / 2);
        (left < needed).then(|| from.saturating_add(self.unmet).saturating_add(ID_WINDOW))
    }

    /// Records that `bound` is durable in the replicated state.
    pub fn bound_is_durable(&mut self, bound: u64) {
        self.durable = self.durable.max(bound);
        self.unmet = 0;
        self.skip();
    }

    /// Makes the sequence continue after `last`. Returns whether it does so already. If not, it
    /// will once the next bound is durable.
    pub fn advance_past(&mut self, last: u64) -> bool {
        self.least = self.least.max(last.saturating_add(1));
        self.skip();
        self.next > last
    }

    fn skip(&mut self) {
        if self.least <= self.durable {
            self.next = self.next.max(self.least);
        }
        assert!(self.next <= self.durable, "ids advance only within the durable window");
    }

    /// Allocates `count` consecutive ids, and returns the last. A count of zero counts as one.
    pub fn allocate(&mut self, count: u32) -> Result<u64, IdError> {
        let count = count.max(1);
        if count > MAX_IDS_PER_REQUEST {
            return Err(IdError::TooMany { count });
        }
        let after = self.next.checked_add(u64::from(count)).ok_or(IdError::SequenceExhausted)?;
        if after > self.durable {
            self.unmet = self.unmet.max(u64::from(count));
            return Err(IdError::WindowExhausted);
        }
        self.next = after;
        Ok(after - 1)
    }

    /// Whether `id` may have been handed out by this cluster.
    pub fn may_have_allocated(&self, id: u64) -> bool {
        id != 0 && id < self.next
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write_window(ids: &mut IdAllocator) -> u64 {
        let bound = ids.wanted_bound().expect("a window is wanted");
        ids.bound_is_durable(bound);
        bound
    }

    #[test]
    fn no_id_is_given_before_its_window_is_durable() {
        let mut ids = IdAllocator::resume(None);
        assert_eq!(ids.allocate(1), Err(IdError::WindowExhausted));
        write_window(&mut ids);
        assert_eq!(ids.allocate(1), Ok(1));
        assert_eq!(ids.allocate(3), Ok(4));
        assert_eq!(ids.allocate(0), Ok(5));
    }

    #[test]
    fn a_new_leader_starts_behind_the_whole_window_of_the_one_before() {
        let mut old = IdAllocator::resume(None);
        let bound = write_window(&mut old);
        let last = old.allocate(10).unwrap();
        let mut new = IdAllocator::resume(Some(bound));
        write_window(&mut new);
        assert!(new.allocate(1).unwrap() > last);
        assert!(new.may_have_allocated(last));
    }

    #[test]
    fn a_request_larger_than_the_window_gets_a_larger_window() {
        let mut ids = IdAllocator::resume(None);
        write_window(&mut ids);
        assert_eq!(ids.allocate(5_000), Err(IdError::WindowExhausted));
        write_window(&mut ids);
        assert_eq!(ids.allocate(5_000), Ok(5_000));
        assert_eq!(
            ids.allocate(MAX_IDS_PER_REQUEST + 1),
            Err(IdError::TooMany { count: MAX_IDS_PER_REQUEST + 1 })
        );
    }

    #[test]
    fn ids_go_on_behind_a_higher_one_when_a_window_reaches_so_far() {
        let mut ids = IdAllocator::resume(None);
        write_window(&mut ids);
        assert!(ids.advance_past(7));
        assert_eq!(ids.allocate(1), Ok(8));
        assert!(ids.advance_past(3), "they never go back");
        assert_eq!(ids.allocate(1), Ok(9));
        assert!(!ids.advance_past(1_000_000));
        assert_eq!(ids.allocate(1), Ok(10), "the window is not durable yet");
        let bound = write_window(&mut ids);
        assert!(bound > 1_000_001 && ids.may_have_allocated(1_000_000));
        assert_eq!(ids.allocate(1), Ok(1_000_001));
    }

    #[test]
    fn the_end_of_the_sequence_is_an_error_and_not_a_repetition() {
        let mut ids = IdAllocator::resume(Some(u64::MAX - 1));
        ids.bound_is_durable(u64::MAX);
        assert_eq!(ids.allocate(2), Err(IdError::SequenceExhausted));
        assert_eq!(ids.allocate(1), Ok(u64::MAX - 1));
    }
}
