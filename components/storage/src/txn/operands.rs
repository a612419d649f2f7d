//! The operands `add`, `min` and `max`, which transactions apply to one key without conflicts.
//! `docs/design/operands.md` has the design.
//!
//! A key with operands is a *counter*. Its lock is *shared*: it has an entry for each transaction.
//! Committed entries are *folded* into ordinary versions, in commit order.
//!
//! | module | what it owns |
//! |---|---|
//! | `shared_lock` | the entries of one key, their order and their stored form |
//! | `admission` | whether a further entry fits, and cannot overflow |
//! | `edits` | the changes of a command or a batch to shared locks, and the versions that follow |
//! | `counters` | which keys are counters, and the claims of other writers on them |

mod admission;
mod counters;
mod edits;
mod shared_lock;

pub(super) use self::admission::MAX_SHARED_LOCK_BYTES;
pub(super) use self::counters::Counters;
pub(super) use self::edits::EditedLocks;
pub(super) use self::shared_lock::{Edit, SharedLock, StoredOperand, StoredSharedLock};
