//! The workloads, which choose the keys that a transaction reads and the values that it writes.
//!
//! Each workload has only a few keys of its own, so that its transactions conflict. No workload
//! needs a setup step: a key without a value stands for its initial number.

use rand::RngExt as _;
use rand::seq::IndexedRandom as _;
use rand_chacha::ChaCha8Rng;

use crate::history::{Value, Values};

/// The prefix of all keys.
pub const PREFIX: &str = "u/";
/// The initial balance of an account.
pub const OPENING_BALANCE: i64 = 100;
/// The initial state of a doctor in [`Workload::WriteSkew`].
pub const ON_CALL: i64 = 1;
pub const OFF_CALL: i64 = 0;
/// After this many append transactions, the workload moves to new keys, so that its lists stay
/// short.
const APPENDS_PER_GENERATION: u64 = 100;

/// A family of transactions with an invariant of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Workload {
    /// Moves money between two accounts. The sum of all accounts is constant.
    Bank,
    /// Appends to some lists, and reads others. A list shows the order of all its writes.
    Append,
    /// Increments one counter, and reads no other. No two readers may see two increments in
    /// opposite orders.
    LongFork,
    /// Raises one counter above all others. A transaction that begins after a commit has returned
    /// must see that commit.
    Monotonic,
    /// Writes some keys without reading them, and reads others.
    Register,
    /// Inserts keys that have no value, and deletes those that have one.
    Insert,
    /// One of two doctors goes off call if the other is on call. Snapshot isolation allows both to
    /// go at once.
    WriteSkew,
    /// Like `WriteSkew`, with a lock on the other doctor's key. One doctor must always stay on
    /// call.
    LockedSkew,
}

/// The keys of one transaction.
pub(crate) struct Intent {
    pub reads: Vec<String>,
    pub writes: Vec<String>,
    pub locks: Vec<String>,
}

impl Workload {
    pub const ALL: [Workload; 8] = [
        Workload::Bank,
        Workload::Append,
        Workload::LongFork,
        Workload::Monotonic,
        Workload::Register,
        Workload::Insert,
        Workload::WriteSkew,
        Workload::LockedSkew,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Workload::Bank => "bank",
            Workload::Append => "append",
            Workload::LongFork => "long fork",
            Workload::Monotonic => "monotonic",
            Workload::Register => "register",
            Workload::Insert => "insert",
            Workload::WriteSkew => "write skew",
            Workload::LockedSkew => "locked skew",
        }
    }

    /// The number of keys that the workload uses at a time.
    pub fn width(self) -> usize {
        match self {
            Workload::Bank => 6,
            Workload::WriteSkew | Workload::LockedSkew => 2,
            _ => 4,
        }
    }

    /// The start and the exclusive end of the workload's key range.
    pub fn range(self) -> (String, String) {
        (format!("{PREFIX}{}/", self.name()), format!("{PREFIX}{}0", self.name()))
    }

    /// The workload's initial keys, in key order. A region may be split at each.
    pub fn keys(self) -> Vec<String> {
        self.keys_after(0)
    }

    /// The workload's keys after `appends` append transactions.
    pub(crate) fn keys_after(self, appends: u64) -> Vec<String> {
        let (start, _) = self.range();
        let key = |place| match self {
            Workload::Append => format!("{start}{place}/{}", appends / APPENDS_PER_GENERATION),
            _ => format!("{start}{place}"),
        };
        (0..self.width()).map(key).collect()
    }

    /// The number in a key's value, or the workload's initial number if the key has none.
    pub fn number(self, value: Option<&Value>) -> i64 {
        let first = match self {
            Workload::Bank => OPENING_BALANCE,
            Workload::WriteSkew | Workload::LockedSkew => ON_CALL,
            _ => 0,
        };
        value.and_then(|value| value.numbers.last().copied()).unwrap_or(first)
    }

    /// Chooses the keys of one transaction. Their order is random, so that pessimistic transactions
    /// deadlock.
    pub(crate) fn intend(self, keys: &[String], rng: &mut ChaCha8Rng) -> Intent {
        let (written, more) = (rng.random_range(1..=3), rng.random_range(0..=1));
        let mut drawn: Vec<String> = keys.sample(rng, keys.len()).cloned().collect();
        let first = |count: usize| drawn[..count].to_vec();
        let (reads, writes) = match self {
            Workload::Bank => (first(2), first(2)),
            Workload::Append => (first(written + more), first(written)),
            Workload::LongFork => (first(1), first(1)),
            Workload::Register => (drawn[written..written + more].to_vec(), first(written)),
            Workload::Insert => (first(written), first(written)),
            Workload::Monotonic | Workload::WriteSkew | Workload::LockedSkew => {
                (drawn.clone(), first(1))
            }
        };
        let locks = if self == Workload::LockedSkew { drawn.split_off(1) } else { Vec::new() };
        Intent { reads, writes, locks }
    }

    /// The values that transaction `id` writes after it has read `found`.
    pub(crate) fn decide(self, id: u64, intent: &Intent, found: &Values) -> Values {
        let (own, amount) = (id.cast_signed(), 1 + id.cast_signed() % 9);
        let all = || found.values().map(|value| self.number(value.as_ref()));
        let write = |(nth, key): (usize, &String)| {
            let before = found.get(key).and_then(Option::as_ref);
            let number = self.number(before);
            let numbers = match self {
                Workload::Bank => vec![if nth == 0 { number - amount } else { number + amount }],
                Workload::Append => {
                    let list = before.iter().flat_map(|before| &before.numbers);
                    list.copied().chain([own]).collect()
                }
                Workload::LongFork => vec![number + 1],
                Workload::Monotonic => vec![all().max().unwrap_or(0) + 1],
                Workload::Insert if before.is_some() => return (key.clone(), None),
                Workload::Register | Workload::Insert => vec![own],
                Workload::WriteSkew | Workload::LockedSkew => {
                    vec![if all().all(|doctor| doctor == ON_CALL) { OFF_CALL } else { ON_CALL }]
                }
            };
            (key.clone(), Some(Value { writer: id, numbers }))
        };
        intent.writes.iter().enumerate().map(write).collect()
    }
}
