//! The ids of regions, stores and placement members. Placement allocates them, and never reuses
//! one.
//!
//! Tools print the number inside, and the protocol carries it. 0 is not a valid id.

use std::fmt;

macro_rules! id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub u64);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

id!(
    /// A region: one range of keys and the Raft group that replicates it.
    RegionId
);
id!(
    /// A store: one data directory on one node.
    StoreId
);
id!(
    /// A member of the placement driver itself.
    MemberId
);
