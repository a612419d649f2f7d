//! The column families of the key-value engine.

use std::fmt;

/// A column family. Raw keys and those of transactions share none, so neither can damage the other.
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
    /// The store's own records about its regions.
    Meta,
}

impl Cf {
    pub const ALL: [Cf; 5] = [Cf::Default, Cf::Lock, Cf::Write, Cf::Value, Cf::Meta];
    /// The families that hold users' data, so that a region's content is a
    /// range of each.
    pub const DATA: [Cf; 4] = [Cf::Default, Cf::Lock, Cf::Write, Cf::Value];
    /// Those of them that transactions use.
    pub const TRANSACTIONAL: [Cf; 3] = [Cf::Lock, Cf::Write, Cf::Value];

    /// The name on disk and in the client protocol.
    pub fn name(self) -> &'static str {
        match self {
            Cf::Default => "default",
            Cf::Lock => "lock",
            Cf::Write => "write",
            Cf::Value => "value",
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
