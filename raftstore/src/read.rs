//! Reads: under a lease, by ReadIndex, and at a known log position.

mod delegates;
mod lease;
mod position;
pub(crate) mod read_index;
mod watch;

pub use self::delegates::{Led, ReadDelegates};
pub use self::lease::{Manner, ReadDelegate, RegionIter, RegionSnapshot};
pub use self::position::Position;
pub use self::watch::{LeaderWatch, LedUpTo};
