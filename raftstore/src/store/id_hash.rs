//! Hash tables for keys that consist of integers. A write passes a dozen of them, and SipHash would
//! cost more than the lookups.
//!
//! Each table has a random seed, so that stores visit their regions in different orders. The seed
//! comes from the standard library, whose randomness the simulator makes deterministic. `foldhash`
//! would derive one from memory addresses, which differ when a simulation is replayed.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};

use foldhash::fast::{FixedState, FoldHasher};

pub type IdMap<K, V> = HashMap<K, V, IdHasher>;

#[derive(Clone, Debug)]
pub struct IdHasher(FixedState);

impl Default for IdHasher {
    fn default() -> Self {
        IdHasher(FixedState::with_seed(RandomState::new().hash_one(())))
    }
}

impl BuildHasher for IdHasher {
    type Hasher = FoldHasher<'static>;

    #[inline]
    fn build_hasher(&self) -> Self::Hasher {
        self.0.build_hasher()
    }
}
