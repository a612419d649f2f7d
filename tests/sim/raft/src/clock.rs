//! Simulated clocks, each with its own rate and offset.

use esker_raft::Time;

use super::setup::{EPOCH, PeerSetup, TRUE_RATE};

/// A clock with its own offset, which runs a little fast or slow.
struct Clock {
    start: u64,
    rate: u64,
}

/// The world's true time, and each node's clock.
pub struct Clocks {
    /// Nanoseconds since the beginning.
    pub now: u64,
    clocks: Vec<Clock>,
}

impl Clocks {
    pub fn new(peers: &[PeerSetup]) -> Clocks {
        let clock = |peer: &PeerSetup| Clock { start: EPOCH + peer.ahead, rate: peer.rate };
        Clocks { now: 0, clocks: peers.iter().map(clock).collect() }
    }

    /// The time on a node's clock.
    pub fn local(&self, at: usize) -> Time {
        let Clock { start, rate } = self.clocks[at];
        Time(start + self.now / TRUE_RATE * rate + self.now % TRUE_RATE * rate / TRUE_RATE)
    }

    /// The earliest true time at which a node's clock shows `local`.
    pub fn world_time(&self, at: usize, local: Time) -> u64 {
        let Clock { start, rate } = self.clocks[at];
        let passed = local.0.saturating_sub(start);
        (passed / rate).saturating_mul(TRUE_RATE) + (passed % rate * TRUE_RATE).div_ceil(rate)
    }
}
