//! Hash tables for keys that consist of integers. A write passes a dozen of them, and SipHash would
//! cost more than the lookups.
//!
//! Each table has a random seed, as those of the standard library have: stores visit their regions
//! in different orders, and no pattern of ids collides everywhere.

use std::collections::HashMap;
use std::hash::{BuildHasher, Hasher, RandomState};

use esker_raft::mix;

pub type IdMap<K, V> = HashMap<K, V, IdHasher>;

/// The seed of a table, and the state of one hash.
#[derive(Clone, Copy, Debug)]
pub struct IdHasher(u64);

impl Default for IdHasher {
    fn default() -> Self {
        // The simulator makes this source of randomness deterministic.
        IdHasher(RandomState::new().hash_one(()))
    }
}

impl BuildHasher for IdHasher {
    type Hasher = IdHasher;

    fn build_hasher(&self) -> IdHasher {
        *self
    }
}

impl Hasher for IdHasher {
    #[inline]
    fn write_u64(&mut self, word: u64) {
        self.0 = mix::splitmix64(self.0 ^ word);
    }

    fn write(&mut self, bytes: &[u8]) {
        bytes.iter().for_each(|byte| self.write_u64(u64::from(*byte)));
    }

    #[inline]
    fn finish(&self) -> u64 {
        self.0
    }
}
