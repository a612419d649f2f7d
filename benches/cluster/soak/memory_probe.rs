//! The latency of the machine's memory. A host can slow its guests without any steal time, through the
//! caches and cores that they share. This probe does the same work whatever the stores do.

use std::hint::black_box;
use std::time::Instant;

use crate::results::median;

/// The slots fill 64 MiB, which is more than a guest's share of the processor's caches.
const SLOTS: u32 = 16 << 20;
/// A burst is much shorter than a time slice, so few are interrupted.
const LOADS_PER_BURST: u32 = 500;
const BURSTS: usize = 21;

pub struct MemoryProbe {
    /// One cycle through all slots, in an order that no prefetcher follows.
    next: Vec<u32>,
    at: u32,
}

impl MemoryProbe {
    pub fn new() -> MemoryProbe {
        // A linear congruential generator with a full period.
        let after = |slot: u32| slot.wrapping_mul(1_664_525).wrapping_add(1_013_904_223) % SLOTS;
        MemoryProbe { next: (0..SLOTS).map(after).collect(), at: 0 }
    }

    /// The median latency, in nanoseconds, of a memory load whose address depends on the previous
    /// load.
    pub fn latency_ns(&mut self) -> Option<f64> {
        median((0..BURSTS).map(|_| {
            let began = Instant::now();
            for _ in 0..LOADS_PER_BURST {
                self.at = black_box(self.next[self.at as usize]);
            }
            1e9 * began.elapsed().as_secs_f64() / f64::from(LOADS_PER_BURST)
        }))
    }
}
