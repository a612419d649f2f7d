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
    /// Values of transactions that are too long to lie in their lock or version.
    Value,
    /// Raw keys that a client put into the column family `lock`.
    RawLock,
    /// Raw keys that a client put into the column family `write`.
    RawWrite,
    /// The store's own records about its regions.
    Meta,
}

impl Cf {
    pub const ALL: [Cf; 7] =
        [Cf::Default, Cf::Lock, Cf::Write, Cf::Value, Cf::RawLock, Cf::RawWrite, Cf::Meta];
    /// The families that hold users' data, so that a region's content is a
    /// range of each.
    pub const DATA: [Cf; 6] =
        [Cf::Default, Cf::Lock, Cf::Write, Cf::Value, Cf::RawLock, Cf::RawWrite];
    /// Those of them that transactions use.
    pub const TRANSACTIONAL: [Cf; 3] = [Cf::Lock, Cf::Write, Cf::Value];
    /// Those of them that hold raw keys.
    pub const RAW: [Cf; 3] = [Cf::Default, Cf::RawLock, Cf::RawWrite];

    /// Whether the family is created only by the first pair written to it. Version 0.1.0 can neither
    /// open a store that has such a family, nor apply an entry or a snapshot that names one.
    pub fn is_optional(self) -> bool {
        matches!(self, Cf::RawLock | Cf::RawWrite)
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
        }
    }

    pub fn from_number(number: u32) -> Option<Cf> {
        Cf::ALL.into_iter().find(|cf| u32::from(cf.number()) == number)
    }
}

/// The last bytes of a key of [`Cf::Write`], which tell the versions of one key apart.
pub const VERSION_BYTES: usize = 8;

impl fmt::Display for Cf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
