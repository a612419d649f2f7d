//! Random programs that use every operation of a transaction, as a database layer would.
//!
//! All programs share a few small tables, in which rows and counters alternate, and one queue. A
//! client's [`Role`] decides what its programs mostly do. A program is a list of steps that does not
//! depend on what it reads, so that `TxnClient::run` can repeat it.

use std::time::Duration;

use bytes::Bytes;
use esker_model::{KeyRange, Timestamp};
use rand::RngExt as _;
use rand::seq::IndexedRandom as _;
use rand_chacha::ChaCha8Rng;

use crate::attempt::Operand;

const TABLES: usize = 3;
const KEYS_PER_TABLE: usize = 6;
/// The prefix of the queue's versionstamped keys. They follow the last table, which often shares
/// their region.
pub const QUEUE: &str = "v/queue/";
/// The key that holds the last key that the consumers of the queue have taken.
pub const CURSOR: &str = "v/position";
/// The name of the registered function, which emits every row by [`encode_row`].
pub const FUNCTION: &str = "rows";
/// The share of programs that stay within one table, and so mostly within one region.
const LOCAL: f64 = 0.6;

/// What a client mostly does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Any operations in any order.
    Mixed,
    /// Reads keys or ranges, and then writes another key: the shape of write skew and of phantoms.
    Skew,
    /// Applies operands to counters.
    Operands,
    /// Deletes and locks ranges.
    Ranges,
    /// Appends to the queue, alone or with other operations.
    Producer,
    /// Takes the items behind the shared cursor, and moves it.
    Consumer,
    /// Polls the queue behind a cursor of its own, outside of transactions.
    Poller,
    /// Reads snapshots by scans, counts and functions, at old timestamps too.
    Reader,
}

/// How a range is read.
#[derive(Clone, Debug)]
pub(crate) struct ScanStep {
    pub range: KeyRange,
    pub is_reverse: bool,
    pub is_keys_only: bool,
    /// The number of rows after which the reader stops.
    pub limit: Option<usize>,
    /// Whether the reader takes one row at a time and drops the scan, which does not know the limit.
    pub is_streamed: bool,
}

#[derive(Clone, Debug)]
pub(crate) enum Step {
    Get { keys: Vec<Bytes>, is_validated: bool },
    Scan { scan: ScanStep, is_validated: bool },
    Count(KeyRange),
    GetForUpdate(Bytes),
    AddReadConflict(KeyRange),
    LockRange(KeyRange),
    Put { key: Bytes, ttl: Option<Duration> },
    Delete(Bytes),
    Apply(Bytes, Operand),
    DeleteRange(KeyRange),
    Enqueue,
    Consume { limit: usize, is_validated: bool, deletes: bool },
    Pause(Duration),
}

fn between(start: impl Into<Bytes>, end: impl Into<Bytes>) -> KeyRange {
    KeyRange::new(start.into(), Some(end.into())).expect("the end is above the start")
}

/// The range of all programs' keys.
pub fn all_keys() -> KeyRange {
    between("v/", "v0")
}

pub fn queue() -> KeyRange {
    between(QUEUE, "v/queue0")
}

/// The common prefix of the queue's keys that are committed at a timestamp.
pub fn stamp_prefix(commit_ts: Timestamp) -> Bytes {
    /// The type code of a versionstamp in the tuple encoding.
    const VERSIONSTAMP: u8 = 0x33;
    [QUEUE.as_bytes(), &[VERSIONSTAMP], &commit_ts.0.to_be_bytes()].concat().into()
}

fn key(index: usize) -> Bytes {
    format!("v/{}/{}", index / KEYS_PER_TABLE, index % KEYS_PER_TABLE).into()
}

fn is_counter(index: usize) -> bool {
    index % 3 == 1
}

/// Whether every value of this key is an integer.
pub(crate) fn is_counter_key(other: &[u8]) -> bool {
    (0..TABLES * KEYS_PER_TABLE).any(|index| is_counter(index) && key(index) == other)
}

/// A row as a result of [`FUNCTION`].
pub fn encode_row(key: &[u8], value: &[u8]) -> Vec<u8> {
    [&[key.len() as u8], key, value].concat()
}

pub(crate) fn decode_row(result: &Bytes) -> (Bytes, Bytes) {
    let end = 1 + usize::from(result[0]);
    (result.slice(1..end), result.slice(end..))
}

/// The keys at which regions should be split: first the tables' bounds, and then keys within them.
pub fn split_keys() -> Vec<Bytes> {
    let mut indexes: Vec<usize> = (1..TABLES * KEYS_PER_TABLE).collect();
    indexes.sort_by_key(|index| index % KEYS_PER_TABLE);
    indexes.into_iter().map(key).chain([CURSOR.into(), QUEUE.into()]).collect()
}

impl Role {
    pub const ALL: [Role; 8] = [
        Role::Mixed,
        Role::Skew,
        Role::Operands,
        Role::Ranges,
        Role::Producer,
        Role::Consumer,
        Role::Poller,
        Role::Reader,
    ];
}

/// Draws the steps of one program.
pub(crate) struct Generator<'a> {
    rng: &'a mut ChaCha8Rng,
    /// The indexes of the keys that the program may use.
    indexes: Vec<usize>,
}

impl Generator<'_> {
    pub fn new(rng: &mut ChaCha8Rng) -> Generator<'_> {
        let first = rng.random_range(0..TABLES) * KEYS_PER_TABLE;
        let is_local = rng.random_bool(LOCAL);
        let indexes =
            if is_local { first..first + KEYS_PER_TABLE } else { 0..TABLES * KEYS_PER_TABLE };
        Generator { rng, indexes: indexes.collect() }
    }

    /// A program for a role that runs transactions.
    pub fn program(&mut self, role: Role) -> Vec<Step> {
        let mut steps = Vec::new();
        match role {
            Role::Mixed | Role::Poller | Role::Reader => {
                for _ in 0..self.rng.random_range(2..=6) {
                    steps.push(self.any());
                }
            }
            Role::Skew => {
                for _ in 0..self.rng.random_range(1..=2) {
                    steps.push(self.read());
                }
                // The long pause lets garbage collection overtake the transaction.
                let pause_ms = if self.chance(0.02) { 2_500 } else { self.rng.random_range(0..30) };
                steps.extend([Step::Pause(Duration::from_millis(pause_ms)), self.write()]);
                steps.extend(self.sometimes(0.3, Self::write));
            }
            Role::Operands => {
                steps.extend(self.sometimes(0.15, Self::read));
                for _ in 0..self.rng.random_range(1..=3) {
                    steps.push(self.operand());
                }
                steps.extend(self.sometimes(0.15, Self::any));
            }
            Role::Ranges => {
                let scan = self.scan();
                if self.chance(0.5) {
                    steps.push(Step::LockRange(scan.range.clone()));
                    steps.extend([Step::Scan { scan, is_validated: true }, self.write()]);
                } else {
                    steps.extend(self.sometimes(0.4, Self::any));
                    steps.push(Step::DeleteRange(scan.range));
                    steps.extend(self.sometimes(0.5, Self::any));
                    steps.extend(self.sometimes(0.3, Self::read));
                }
            }
            Role::Producer => {
                steps.extend(self.sometimes(0.5, Self::any));
                steps.extend(vec![Step::Enqueue; self.rng.random_range(1..=2)]);
            }
            Role::Consumer => {
                let limit = self.rng.random_range(1..=8);
                let (is_validated, deletes) = (self.chance(0.5), self.chance(0.3));
                steps.push(Step::Consume { limit, is_validated, deletes });
                steps.extend(self.sometimes(0.3, Self::operand));
            }
        }
        steps
    }

    pub fn scan(&mut self) -> ScanStep {
        let (one, other) = (self.index(), self.index());
        let (first, last) = (key(one.min(other)), key(one.max(other)));
        // The end is a key, which may be the end of a region too, or lies between two keys.
        let end = if first < last && self.chance(0.5) {
            last
        } else {
            [&last, &b"~"[..]].concat().into()
        };
        ScanStep {
            range: between(first, end),
            is_reverse: self.chance(0.4),
            is_keys_only: self.chance(0.15),
            limit: self.chance(0.5).then(|| self.rng.random_range(1..=3)),
            is_streamed: self.chance(0.3),
        }
    }

    fn chance(&mut self, probability: f64) -> bool {
        self.rng.random_bool(probability)
    }

    fn sometimes(&mut self, probability: f64, draw: fn(&mut Self) -> Step) -> Option<Step> {
        self.chance(probability).then(|| draw(self))
    }

    fn index(&mut self) -> usize {
        *self.indexes.choose(self.rng).expect("a table has keys")
    }

    fn any(&mut self) -> Step {
        match self.rng.random_range(0..20) {
            0..8 => self.read(),
            8..14 => self.write(),
            14..16 => self.operand(),
            16..18 => Step::GetForUpdate(key(self.index())),
            18 => Step::LockRange(self.scan().range),
            _ => Step::DeleteRange(self.scan().range),
        }
    }

    fn read(&mut self) -> Step {
        let is_validated = self.chance(0.9);
        match self.rng.random_range(0..20) {
            0..7 => Step::Get { keys: vec![key(self.index())], is_validated },
            7..10 => {
                let keys = self.indexes.sample(self.rng, 3).copied().map(key).collect();
                Step::Get { keys, is_validated }
            }
            10 => Step::AddReadConflict(self.scan().range),
            11 => Step::Count(self.scan().range),
            _ => Step::Scan { scan: self.scan(), is_validated },
        }
    }

    fn write(&mut self) -> Step {
        let key = key(self.index());
        let ttl = match self.rng.random_range(0..20) {
            0..4 => return Step::Delete(key),
            4..7 => Some(Duration::from_millis(self.rng.random_range(20..600))),
            // This row outlives the run, and its backups.
            7 => Some(Duration::from_hours(24 * 365)),
            _ => None,
        };
        Step::Put { key, ttl }
    }

    fn operand(&mut self) -> Step {
        // Now and then it meets a row, which is no integer, or makes a counter overflow.
        let mut index = self.index();
        while !is_counter(index) && !self.chance(0.01) {
            index = self.index();
        }
        let number = self.rng.random_range(-1_000..1_000);
        let operand = match self.rng.random_range(0..50) {
            0..2 => Operand::Add(i64::MAX / 2 + number),
            2..8 => Operand::Min(number),
            8..14 => Operand::Max(number),
            _ => Operand::Add(number),
        };
        Step::Apply(key(index), operand)
    }
}
