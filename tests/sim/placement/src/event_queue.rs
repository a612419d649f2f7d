//! The event queue. Virtual time jumps from one event to the next.

use std::collections::{BTreeMap, VecDeque};

/// Milliseconds since the simulation began.
pub type Millis = u64;

/// Events ordered by time. Events of the same time are returned in the order in which they were
/// added.
///
/// The heartbeats of a million regions fall on only some thousand distinct times, so the queue
/// sorts the times and not the events.
#[derive(Debug)]
pub struct EventQueue<E> {
    /// Invariant: no list is empty.
    events: BTreeMap<Millis, VecDeque<E>>,
}

impl<E> Default for EventQueue<E> {
    fn default() -> Self {
        EventQueue { events: BTreeMap::new() }
    }
}

impl<E> EventQueue<E> {
    pub fn add(&mut self, at: Millis, event: E) {
        self.events.entry(at).or_default().push_back(event);
    }

    /// Removes the next event. Returns `None` if there is none before `end`.
    pub fn next(&mut self, end: Millis) -> Option<(Millis, E)> {
        let mut first = self.events.first_entry().filter(|first| *first.key() < end)?;
        let next = (*first.key(), first.get_mut().pop_front()?);
        if first.get().is_empty() {
            first.remove();
        }
        Some(next)
    }
}
