//! The three kinds of reads. A [`lease`] read runs on the caller's thread, and is confirmed by a
//! quorum ([`confirm`]). A [`read_index`] read goes through the worker. Both are linearizable. A
//! read at a known log [`position`] is not.

pub(crate) mod confirm;
mod delegates;
mod lease;
mod notifier;
mod position;
mod quiescent_lease;
pub(crate) mod read_index;
mod watch;

pub use self::confirm::{ReadMode, ReadStart};
pub use self::delegates::{ReadDelegates, StoreLeaders};
pub use self::lease::{Lookup, ReadDelegate, RegionIter, RegionSnapshot, ScanMode};
pub use self::position::Position;
pub use self::watch::{LeaderPosition, LeaderWatch};
