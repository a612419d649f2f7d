//! Operands: changes to an integer that need no read, and so do not conflict with each other.
//!
//! An integer is stored as decimal ASCII. Clients and stores both evaluate operands with this module.

/// The most operands that one transaction sends for one key, after [merging](Operand::merge).
pub const MAX_OPERANDS_PER_KEY: usize = 16;

/// A change to a 64-bit integer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operand {
    /// Adds this number.
    Add(i64),
    /// Lowers the value to at most this number.
    Min(i64),
    /// Raises the value to at least this number.
    Max(i64),
}

impl Operand {
    /// The operand's own number.
    pub fn number(self) -> i64 {
        let (Operand::Add(number) | Operand::Min(number) | Operand::Max(number)) = self;
        number
    }

    /// The value after this operand, or `None` if it overflows. An absent value becomes the
    /// operand's own number.
    pub fn apply(self, value: Option<i64>) -> Option<i64> {
        match (self, value) {
            (_, None) => Some(self.number()),
            (Operand::Add(number), Some(value)) => value.checked_add(number),
            (Operand::Min(number), Some(value)) => Some(value.min(number)),
            (Operand::Max(number), Some(value)) => Some(value.max(number)),
        }
    }

    /// One operand with the effect of this one followed by `next`, if there is one.
    pub fn merge(self, next: Operand) -> Option<Operand> {
        match (self, next) {
            (Operand::Add(a), Operand::Add(b)) => a.checked_add(b).map(Operand::Add),
            (Operand::Min(a), Operand::Min(b)) => Some(Operand::Min(a.min(b))),
            (Operand::Max(a), Operand::Max(b)) => Some(Operand::Max(a.max(b))),
            _ => None,
        }
    }
}

/// The integer that a value holds: decimal digits with an optional sign, within 64 bits.
pub fn parse_integer(value: &[u8]) -> Option<i64> {
    str::from_utf8(value).ok()?.parse().ok()
}
