//! A seeded random number generator. The state is eight bytes per group, so that thousands of
//! quiescent groups do not each carry a generator's table.

use crate::mix::{GOLDEN_GAMMA, splitmix64};

/// The generator SplitMix64.
#[derive(Clone, Debug)]
pub(crate) struct Random(u64);

impl Random {
    pub fn new(seed: u64) -> Self {
        Random(seed)
    }

    pub fn next(&mut self) -> u64 {
        let output = splitmix64(self.0);
        self.0 = self.0.wrapping_add(GOLDEN_GAMMA);
        output
    }

    /// A random number below `bound`, which must not be zero. The bias of the
    /// remainder is far too small to matter for an election timeout.
    pub fn below(&mut self, bound: u64) -> u64 {
        self.next() % bound
    }
}
