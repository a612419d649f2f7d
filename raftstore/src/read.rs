//! Reads: under a lease on the caller's thread ([`lease`]) and confirmed by a quorum ([`confirm`]), by
//! ReadIndex through the worker ([`read_index`]), and at a known log position ([`position`]). The
//! first two are linearizable.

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
