//! The clients' history of raw operations, and its linearizability check.
//!
//! Each key has its own history. Every written value is unique, so a read identifies the write that
//! it saw. A write with an unknown outcome may take effect at any later moment, or never. A write
//! that definitely failed is removed from the history, so reading its value is a violation.
//!
//! A key is used until its history has [`OPERATIONS_PER_KEY`] operations. Then a new key takes over
//! its position in the key space.
//!
//! When most replicas of a region are permanently lost, the acknowledged writes that no surviving
//! replica has are lost too. [`History::lose`] records these writes. All others must survive.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use bytes::Bytes;
use todc_utils::linearizability::WGLChecker;
use todc_utils::linearizability::history::Action::{self, Call, Response};
use todc_utils::specifications::Specification;

/// The length at which a key's history is complete: long enough for most interleavings, and short
/// enough to check quickly.
pub const OPERATIONS_PER_KEY: usize = 60;

/// A written value: a number that is unique to one write.
pub type Value = u64;

/// An operation on one key, with its outcome.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Operation {
    Read(Option<Value>),
    /// A put, or a delete if the value is `None`.
    Write(Option<Value>),
    Swap {
        expected: Option<Value>,
        new: Value,
        /// The previous value, and whether it was swapped. It is `None` if the store did not
        /// respond.
        outcome: Option<(Option<Value>, bool)>,
    },
    /// Most replicas are lost, and with them the writes that no other replica has.
    Lose,
}

impl Operation {
    /// The value that it writes, if it writes one.
    fn written(&self) -> Option<Value> {
        match self {
            Operation::Write(value) => *value,
            Operation::Swap { new, .. } => Some(*new),
            Operation::Read(_) | Operation::Lose => None,
        }
    }
}

/// The model of one key: a register that may lose its last writes, once.
struct Register;

/// The register's state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Held {
    now: Option<Value>,
    /// The value that remains if most replicas are lost.
    after_loss: Option<Value>,
}

/// An operation, as input to the register.
#[derive(Clone, Debug)]
struct Step {
    operation: Operation,
    /// Whether the write reached only replicas that are later lost.
    is_lost: bool,
}

impl Specification for Register {
    type State = Held;
    type Operation = Step;

    fn init() -> Held {
        Held::default()
    }

    fn apply(Step { operation, is_lost }: &Step, state: &Held) -> (bool, Held) {
        let with = |value| {
            if *is_lost {
                Held { now: value, ..*state }
            } else {
                Held { now: value, after_loss: value }
            }
        };
        match operation {
            Operation::Read(found) => (*found == state.now, *state),
            Operation::Write(value) => (true, with(*value)),
            Operation::Swap { expected, new, outcome } => {
                let swaps = *expected == state.now;
                let is_possible =
                    outcome.is_none_or(|(before, swapped)| before == state.now && swapped == swaps);
                (is_possible, if swaps { with(Some(*new)) } else { *state })
            }
            Operation::Lose => (true, Held { now: state.after_loss, ..*state }),
        }
    }
}

/// An operation that is in flight.
#[derive(Clone, Debug)]
pub struct Ticket {
    pub key: Bytes,
    process: usize,
}

#[derive(Default)]
struct KeyHistory {
    actions: Vec<(usize, Action<Operation>)>,
    /// Operations with an unknown outcome, which may take effect after all others.
    unknown: Vec<(usize, Operation)>,
    /// The values that [`Operation::Lose`] undoes.
    lost: BTreeSet<Value>,
    calls: usize,
}

/// All histories of one simulation.
pub struct History {
    keys: BTreeMap<Bytes, KeyHistory>,
    /// The current key of each position, and its generation.
    positions: Vec<(Bytes, u32)>,
    next_process: usize,
    next_value: Value,
    /// Range operations that may still take effect, also on keys that have not been used yet.
    ranges: BTreeMap<usize, RangeOperation>,
}

/// An unfinished operation on all keys of a range.
struct RangeOperation {
    start: Bytes,
    end: Bytes,
    operation: Operation,
    tickets: Vec<Ticket>,
    /// Whether it has ended with an unknown outcome.
    is_unknown: bool,
}

/// A range operation that is in flight.
#[derive(Debug)]
pub struct RangeTicket(usize);

impl History {
    /// Creates an empty history with `positions` keys, spread over the key space.
    pub fn new(positions: usize) -> History {
        let positions = (0..positions).map(|position| (name(position, 0), 0)).collect();
        History {
            keys: BTreeMap::new(),
            positions,
            next_process: 0,
            next_value: 1,
            ranges: BTreeMap::new(),
        }
    }

    /// The key that is in use at a position.
    pub fn key(&mut self, position: usize) -> Bytes {
        let (key, generation) = &mut self.positions[position];
        let calls = self.keys.get(key).map_or(0, |history| history.calls);
        if calls >= OPERATIONS_PER_KEY {
            *generation += 1;
            *key = name(position, *generation);
        }
        key.clone()
    }

    pub fn positions(&self) -> usize {
        self.positions.len()
    }

    /// A value that no earlier write has used.
    pub fn fresh_value(&mut self) -> Value {
        self.next_value += 1;
        self.next_value
    }

    /// Records the call of an operation. Returns `None` for a read if the key's history is full.
    pub fn begin(&mut self, key: &Bytes, operation: Operation) -> Option<Ticket> {
        if !self.keys.contains_key(key) {
            self.keys.insert(key.clone(), KeyHistory::default());
            self.join_ranges(key);
        }
        let history = self.keys.entry(key.clone()).or_default();
        // A read can be left out. A write cannot, because other operations see it.
        let is_read = matches!(operation, Operation::Read(_));
        if is_read && history.calls >= OPERATIONS_PER_KEY + OPERATIONS_PER_KEY / 4 {
            return None;
        }
        history.calls += 1;
        let process = self.next_process;
        self.next_process += 1;
        history.actions.push((process, Call(operation)));
        Some(Ticket { key: key.clone(), process })
    }

    /// Records the call of an operation on every key in `[start, end)` that was ever used.
    pub fn begin_all(&mut self, start: &Bytes, end: &Bytes, operation: &Operation) -> Vec<Ticket> {
        let upper = if end.is_empty() { Bound::Unbounded } else { Bound::Excluded(end.clone()) };
        if !end.is_empty() && start >= end {
            return Vec::new();
        }
        let range = (Bound::Included(start.clone()), upper);
        let keys: Vec<Bytes> = self.keys.range(range).map(|(key, _)| key.clone()).collect();
        keys.iter().filter_map(|key| self.begin(key, operation.clone())).collect()
    }

    /// Adds the unfinished range operations that cover `key` to its new history.
    fn join_ranges(&mut self, key: &Bytes) {
        let covering: Vec<(usize, Operation, bool)> = self
            .ranges
            .iter()
            .filter(|(_, range)| range.start <= *key && *key < range.end)
            .map(|(number, range)| (*number, range.operation.clone(), range.is_unknown))
            .collect();
        for (number, operation, is_unknown) in covering {
            let Some(ticket) = self.begin(key, operation.clone()) else { continue };
            match self.ranges.get_mut(&number) {
                Some(range) if !is_unknown => range.tickets.push(ticket),
                _ => self.mark_unknown(ticket, operation),
            }
        }
    }

    /// Records the call of a write to every key in `[start, end)`, including keys that have not
    /// been used yet.
    pub fn begin_range(&mut self, start: &Bytes, end: &Bytes, operation: Operation) -> RangeTicket {
        let tickets = self.begin_all(start, end, &operation);
        let number = self.next_process;
        self.next_process += 1;
        let (start, end) = (start.clone(), end.clone());
        let range = RangeOperation { start, end, operation, tickets, is_unknown: false };
        self.ranges.insert(number, range);
        RangeTicket(number)
    }

    /// Records a range operation's outcome. `is_done` is `None` if the outcome is unknown.
    pub fn end_range(&mut self, ticket: &RangeTicket, is_done: Option<bool>) {
        let Some(range) = self.ranges.get_mut(&ticket.0) else { return };
        let (tickets, operation) = (std::mem::take(&mut range.tickets), range.operation.clone());
        match is_done {
            Some(_) => drop(self.ranges.remove(&ticket.0)),
            None => range.is_unknown = true,
        }
        for ticket in tickets {
            match is_done {
                Some(true) => self.finish(ticket, operation.clone()),
                Some(false) => self.fail(ticket),
                None => self.mark_unknown(ticket, operation.clone()),
            }
        }
    }

    /// Records an operation's response.
    pub fn finish(&mut self, ticket: Ticket, operation: Operation) {
        if let Some(history) = self.keys.get_mut(&ticket.key) {
            history.actions.push((ticket.process, Response(operation)));
        }
    }

    /// Replaces the outcome of an operation that has finished.
    pub fn amend(&mut self, ticket: &Ticket, operation: Operation) {
        let Some(history) = self.keys.get_mut(&ticket.key) else { return };
        let mut actions = history.actions.iter_mut().rev();
        if let Some((_, last @ Response(_))) =
            actions.find(|(process, _)| *process == ticket.process)
        {
            *last = Response(operation);
        }
    }

    /// Removes an operation that did not take effect, and never will.
    pub fn fail(&mut self, ticket: Ticket) {
        if let Some(history) = self.keys.get_mut(&ticket.key) {
            history.actions.retain(|(process, _)| *process != ticket.process);
        }
    }

    /// Records that an operation's outcome is unknown.
    pub fn mark_unknown(&mut self, ticket: Ticket, operation: Operation) {
        if let Some(history) = self.keys.get_mut(&ticket.key) {
            history.unknown.push((ticket.process, operation));
        }
    }

    /// Records the permanent loss of most replicas of some regions. `begun` has an
    /// [`Operation::Lose`] ticket for every key, and `writes` has the values that each key lost. No
    /// other write may be lost.
    pub fn lose(&mut self, begun: Vec<Ticket>, mut writes: BTreeMap<Bytes, BTreeSet<Value>>) {
        for ticket in begun {
            let Some(lost) = writes.remove(&ticket.key) else {
                self.fail(ticket);
                continue;
            };
            if let Some(history) = self.keys.get_mut(&ticket.key) {
                history.lost = lost;
            }
            self.finish(ticket, Operation::Lose);
        }
    }

    /// Whether anything was ever written to `key`.
    pub fn is_known(&self, key: &Bytes) -> bool {
        self.keys.contains_key(key)
    }

    /// Every key that was ever used.
    pub fn keys(&self) -> Vec<Bytes> {
        self.keys.keys().cloned().collect()
    }

    /// Records the call of a final read, even if the key's history is full.
    pub fn begin_last_read(&mut self, key: &Bytes) -> Option<Ticket> {
        let history = self.keys.get_mut(key)?;
        let process = self.next_process;
        self.next_process += 1;
        history.actions.push((process, Call(Operation::Read(None))));
        Some(Ticket { key: key.clone(), process })
    }

    pub fn operations(&self) -> usize {
        self.keys.values().map(|history| history.calls).sum()
    }

    /// Checks that each key's history is linearizable. Operations still in flight count as unknown.
    ///
    /// # Errors
    /// The first key whose history is not linearizable, with that history.
    pub fn check(&self) -> Result<(), String> {
        for (key, history) in &self.keys {
            history.check().map_err(|history| {
                format!("the history of key {} is not linearizable:\n{history}", text(key))
            })?;
        }
        Ok(())
    }
}

impl KeyHistory {
    fn check(&self) -> Result<(), String> {
        let mut actions = self.actions.clone();
        let has_response = |process: usize| {
            self.actions.iter().any(|(of, action)| *of == process && matches!(action, Response(_)))
                || self.unknown.iter().any(|(of, _)| *of == process)
        };
        for (process, action) in &self.actions {
            let Call(operation) = action else { continue };
            match (has_response(*process), operation) {
                (false, Operation::Read(_)) => actions.retain(|(of, _)| of != process),
                (false, operation) => actions.push((*process, Response(operation.clone()))),
                (true, _) => {}
            }
        }
        // An operation that takes effect after all others is equivalent to one that never does.
        let unknown = self.unknown.iter();
        actions.extend(unknown.map(|(process, operation)| (*process, Response(operation.clone()))));
        if actions.is_empty() {
            return Ok(());
        }
        let steps = actions.iter().map(|(process, action)| (*process, self.step(action))).collect();
        let history = todc_utils::linearizability::history::History::from_actions(steps);
        if WGLChecker::<Register>::is_linearizable(history) {
            return Ok(());
        }
        let line = |(process, action): &(usize, Action<Operation>)| {
            let is_unknown = self.unknown.iter().any(|(of, _)| of == process);
            match action {
                Call(Operation::Read(_)) => format!("  {process} calls a read"),
                Call(operation) => format!("  {process} calls {operation:?}"),
                Response(_) if is_unknown => format!("  {process} gets no response"),
                Response(operation) => format!("  {process} returns {operation:?}"),
            }
        };
        Err(actions.iter().map(line).collect::<Vec<_>>().join("\n"))
    }

    fn step(&self, action: &Action<Operation>) -> Action<Step> {
        let step = |operation: &Operation| Step {
            operation: operation.clone(),
            is_lost: operation.written().is_some_and(|value| self.lost.contains(&value)),
        };
        match action {
            Call(operation) => Call(step(operation)),
            Response(operation) => Response(step(operation)),
        }
    }
}

fn name(position: usize, generation: u32) -> Bytes {
    format!("k{position:02}/{generation:02}").into()
}

/// A key as text.
pub fn text(key: &[u8]) -> String {
    String::from_utf8_lossy(key).into_owned()
}

/// A key as text, truncated if it is long.
pub fn short(key: &[u8]) -> String {
    const LONG: usize = 40;
    if key.len() > LONG { format!("{}…", text(&key[..LONG])) } else { text(key) }
}

/// Encodes a value as bytes. The length varies with the value.
pub fn encode(value: Value) -> Bytes {
    let padding = usize::try_from(value * 37 % 300).unwrap_or(0);
    format!("{value}:{}", "x".repeat(padding)).into()
}

/// The inverse of [`encode`].
pub fn decode(bytes: &[u8]) -> Option<Value> {
    let text = std::str::from_utf8(bytes).ok()?;
    let value: Value = text.split_once(':')?.0.parse().ok()?;
    (encode(value) == bytes).then_some(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key() -> Bytes {
        Bytes::from_static(b"k")
    }

    fn write(history: &mut History, value: Value) -> (Ticket, Operation) {
        let operation = Operation::Write(Some(value));
        (history.begin(&key(), operation.clone()).expect("it is short"), operation)
    }

    fn read(history: &mut History, found: Option<Value>) {
        let ticket = history.begin(&key(), Operation::Read(None)).expect("it is short");
        history.finish(ticket, Operation::Read(found));
    }

    #[test]
    fn an_acknowledged_write_is_read_until_the_next() {
        let mut history = History::new(1);
        let (ticket, operation) = write(&mut history, 1);
        history.finish(ticket, operation);
        read(&mut history, Some(1));
        assert_eq!(history.check(), Ok(()));
        read(&mut history, None);
        assert!(history.check().is_err());
    }

    #[test]
    fn a_write_that_failed_is_never_read_and_an_unknown_one_may_be() {
        for is_unknown in [false, true] {
            let mut history = History::new(1);
            let (ticket, operation) = write(&mut history, 1);
            if is_unknown {
                history.mark_unknown(ticket, operation)
            } else {
                history.fail(ticket)
            }
            read(&mut history, None);
            read(&mut history, Some(1));
            assert_eq!(history.check().is_ok(), is_unknown);
            read(&mut history, None);
            assert!(history.check().is_err(), "it happened once");
        }
    }

    #[test]
    fn a_swap_without_a_response_may_have_happened_only_if_it_could() {
        for (expected, could) in [(Some(1), true), (Some(7), false)] {
            let mut history = History::new(1);
            let (ticket, operation) = write(&mut history, 1);
            history.finish(ticket, operation);
            let swap = Operation::Swap { expected, new: 2, outcome: None };
            let ticket = history.begin(&key(), swap.clone()).expect("it is short");
            history.mark_unknown(ticket, swap);
            read(&mut history, Some(2));
            assert_eq!(history.check().is_ok(), could);
        }
    }

    #[test]
    fn when_replicas_are_lost_the_writes_are_gone_that_only_they_had_and_no_others() {
        for (lost, found, is_possible) in [
            (vec![2, 3], Some(1), true),
            (vec![3], Some(2), true),
            (vec![3], Some(1), false),
            (vec![3], Some(3), false),
            (vec![], Some(3), true),
            (vec![], Some(2), false),
        ] {
            let mut history = History::new(1);
            for value in [1, 2, 3] {
                let (ticket, operation) = write(&mut history, value);
                history.finish(ticket, operation);
                read(&mut history, Some(value));
            }
            let begun = history.begin_all(&Bytes::new(), &Bytes::new(), &Operation::Lose);
            let lost: BTreeSet<Value> = lost.into_iter().collect();
            let writes = (!lost.is_empty()).then_some((key(), lost)).into_iter().collect();
            history.lose(begun, writes);
            read(&mut history, found);
            assert_eq!(history.check().is_ok(), is_possible, "{found:?}");
            // After the loss, the register is linearizable again.
            let (ticket, operation) = write(&mut history, 4);
            history.finish(ticket, operation);
            read(&mut history, Some(4));
            assert_eq!(history.check().is_ok(), is_possible, "{found:?}");
        }
    }

    #[test]
    fn values_are_what_was_written_or_nothing() {
        for value in [1, 17, 300, 4_711] {
            assert_eq!(decode(&encode(value)), Some(value));
            assert_eq!(decode(&encode(value)[1..]), None);
        }
    }
}
