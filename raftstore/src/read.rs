//! Reads: under a lease, by ReadIndex, and at a known log position.

mod delegates;
mod lease;
mod position;
pub(crate) mod read_index;
mod watch;

pub use self::delegates::{ReadDelegates, StoreLeaders};
pub use self::lease::{ReadDelegate, RegionIter, RegionSnapshot, ScanMode};
pub use self::position::Position;
pub use self::watch::{LeaderPosition, LeaderWatch};
