//! The column families of the key-value engine.

use std::fmt;

/// A column family. Raw keys and those of transactions share none, so neither can corrupt the
/// other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Cf {
    /// Raw keys.
    Default,
    /// The locks of transactions.
    Lock,
    /// The versions of keys that transactions wrote, and rollbacks.
    Write,
    /// Transactional values that are too long to be stored inside their lock or version.
    Value,
    /// Raw keys that a client put into the column family `lock`.
    RawLock,
    /// Raw keys that a client put into the column family `write`.
    RawWrite,
    /// The locks of transactions on ranges of keys.
    RangeLock,
    /// The ranges that transactions have deleted, with the timestamps of the deletions.
    RangeTombstone,
    /// The store's own records about its regions.
    Meta,
}

impl Cf {
    pub const ALL: [Cf; 9] = [
        Cf::Default,
        Cf::Lock,
        Cf::Write,
        Cf::Value,
        Cf::RawLock,
        Cf::RawWrite,
        Cf::RangeLock,
        Cf::RangeTombstone,
        Cf::Meta,
    ];

    /// The families that hold user data. A region's content is a range of each.
    pub const DATA: [Cf; 8] = [
        Cf::Default,
        Cf::Lock,
        Cf::Write,
        Cf::Value,
        Cf::RawLock,
        Cf::RawWrite,
        Cf::RangeLock,
        Cf::RangeTombstone,
    ];

    /// The families that hold the records of single transactional keys.
    pub const TRANSACTIONAL: [Cf; 3] = [Cf::Lock, Cf::Write, Cf::Value];

    /// The families whose records each cover a range of keys, and are stored under its start.
    pub const FRAGMENTS: [Cf; 2] = [Cf::RangeLock, Cf::RangeTombstone];

    /// The families that hold raw keys.
    pub const RAW: [Cf; 3] = [Cf::Default, Cf::RawLock, Cf::RawWrite];

    /// Whether the family is created only when the first pair is written to it.
    pub fn is_optional(self) -> bool {
        matches!(self, Cf::RawLock | Cf::RawWrite | Cf::RangeLock | Cf::RangeTombstone)
    }

    /// The name on disk.
    pub fn name(self) -> &'static str {
        match self {
            Cf::Default => "default",
            Cf::Lock => "lock",
            Cf::Write => "write",
            Cf::Value => "value",
            Cf::RawLock => "raw-lock",
            Cf::RawWrite => "raw-write",
            Cf::RangeLock => "range-lock",
            Cf::RangeTombstone => "range-tombstone",
            Cf::Meta => "meta",
        }
    }

    /// The number that stands for the family in log entries and snapshots;
    /// never reassigned.
    pub fn number(self) -> u8 {
        match self {
            Cf::Default => 0,
            Cf::Lock => 1,
            Cf::Write => 2,
            Cf::Meta => 3,
            Cf::Value => 4,
            Cf::RawLock => 5,
            Cf::RawWrite => 6,
            Cf::RangeLock => 7,
            Cf::RangeTombstone => 8,
        }
    }

    pub fn from_number(number: u32) -> Option<Cf> {
        Cf::ALL.into_iter().find(|cf| u32::from(cf.number()) == number)
    }
}

/// The length of the suffix that distinguishes the versions of one key in [`Cf::Write`].
pub const VERSION_BYTES: usize = 8;

impl fmt::Display for Cf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
