//! Admission of an entry to a shared lock.
//!
//! A prewritten operand must be able to commit, whichever other entries commit and in whatever
//! order. So it is admitted only if the worst case cannot overflow, as in O'Neil's escrow method
//! (ACM TODS 1986). If the result depends on the other entries, it waits for them.

use esker_model::Timestamp;
use esker_model::operand::Operand;

use super::shared_lock::{SharedLock, Value};
use crate::StorageError;
use crate::txn::key::Key;
use crate::txn::key_error::{abort, locked, overflow};
use crate::txn::record::Lock;

/// The most bytes that a shared lock's entries take, in the lock or as versions. At this size, the
/// 129 keys that a client commits with its primary still fit into one log entry.
pub(in crate::txn) const MAX_SHARED_LOCK_BYTES: usize = 44 << 10;

/// An upper bound on the stored size of an entry without its keys and operands, and of an operand.
const ENTRY_BYTES: usize = 88;
const OPERAND_BYTES: usize = 16;

/// The framing of a listed secondary.
const SECONDARY_BYTES: usize = 4;

fn entry_bytes(key: &Key, lock: &Lock) -> usize {
    let secondaries = lock.secondaries.iter().map(|key| key.len() + SECONDARY_BYTES);
    let named = lock.primary.len() + secondaries.sum::<usize>();
    ENTRY_BYTES + lock.operands.len() * OPERAND_BYTES + named.max(key.stored.len())
}

impl SharedLock {
    /// The lowest timestamp at which a new entry may commit.
    pub fn lowest_commit_ts(&self) -> Timestamp {
        self.floor.next()
    }

    /// The bytes that the lock and its versions may take in a log entry.
    pub fn bytes(&self, key: &Key) -> usize {
        self.entries.iter().map(|entry| entry_bytes(key, &entry.lock)).sum()
    }

    /// Checks that `entry` may join.
    ///
    /// # Errors
    /// `overflow` if it overflows whatever the other entries do, and `locked` if it must wait for
    /// them.
    pub fn admit(&self, key: &Key, entry: &Lock) -> Result<(), StorageError> {
        let bytes = entry_bytes(key, entry);
        if bytes > MAX_SHARED_LOCK_BYTES {
            let why = "the prewrite is refused: a key with operands lists too many secondaries";
            return Err(abort(why.into()).into());
        }
        let Some(oldest) = self.holders().chain(self.commits().map(|(lock, _)| lock)).next() else {
            let fits = |base: Value| base.after(&entry.operands, Timestamp::ZERO).is_some();
            let is_safe = fits(self.base) && (!self.may_be_absent() || fits(Value::default()));
            return if is_safe { Ok(()) } else { Err(overflow(key).into()) };
        };
        let (low, high) = self.bounds(&entry.operands);
        let may_overflow = low < i128::from(i64::MIN) || high > i128::from(i64::MAX);
        if may_overflow && let Some(Operand::Add(number)) = entry.operands.first() {
            let ((low, high), number) = (self.bounds(&[]), i128::from(*number));
            if low + number > i128::from(i64::MAX) || high + number < i128::from(i64::MIN) {
                return Err(overflow(key).into());
            }
        }
        if may_overflow || self.bytes(key) + bytes > MAX_SHARED_LOCK_BYTES {
            return Err(locked(&key.plain, oldest).into());
        }
        Ok(())
    }

    fn may_be_absent(&self) -> bool {
        self.base.integer.is_none() || self.base.expires_at.is_some()
    }

    /// Bounds on every value that the entries and `further` operands can lead to.
    fn bounds(&self, further: &[Operand]) -> (i128, i128) {
        // Each value is the base, or the number of the last `min` or `max` that took effect, plus
        // some of the additions. An absent value counts as 0 for an addition.
        let base = i128::from(self.base.integer.unwrap_or(0));
        let may_be_absent = self.may_be_absent();
        let (mut low, mut high) =
            if may_be_absent { (base.min(0), base.max(0)) } else { (base, base) };
        let (mut decrease, mut increase) = (0, 0);
        for operand in self.entries.iter().flat_map(|entry| &entry.lock.operands).chain(further) {
            let number = i128::from(operand.number());
            match operand {
                Operand::Add(_) if number < 0 => decrease += number,
                Operand::Add(_) => increase += number,
                _ if may_be_absent => (low, high) = (low.min(number), high.max(number)),
                Operand::Min(_) => low = low.min(number),
                Operand::Max(_) => high = high.max(number),
            }
        }
        (low + decrease, high + increase)
    }
}
