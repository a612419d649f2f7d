//! The linger between two [rounds](super::rounds): a short wait for the writes that follow responses.
//!
//! A client usually writes again as soon as it has its response. A round that began at once would
//! just miss those writes. The clients would split into two groups that alternate, each paying for
//! its own frames and syncs. So the next round waits for three quarters as many new writes as the
//! last one had.
//!
//! A write that misses a round waits for the whole round. So a linger may last half as long as the
//! last round did, within bounds.

use std::time::Duration;

use esker_raft::Time;

use crate::config::MAX_ROUND_LINGERS;

/// After this many consecutive lingers that bring few writes, a worker lingers only once every
/// [`PROBE_ROUNDS`] rounds.
const MAX_MISSES: u64 = 8;
const PROBE_ROUNDS: u64 = 32;

struct Wait {
    deadline: Time,
    expected: usize,
    arrived: usize,
}

/// The linger of one worker.
pub struct Linger {
    timeout: Duration,
    wait: Option<Wait>,
    /// The number of rounds since the last linger that paid off.
    misses: u64,
}

impl Linger {
    pub fn new(timeout: Duration) -> Self {
        Linger { timeout, wait: None, misses: 0 }
    }

    /// Begins a linger after a round of `writes` writes has been committed, which lasted `took`.
    pub fn begin(&mut self, now: Time, writes: usize, took: Duration) {
        if self.misses >= MAX_MISSES && !self.misses.is_multiple_of(PROBE_ROUNDS) {
            self.misses += 1;
        } else if !self.timeout.is_zero() {
            let timeout = (took / 2).clamp(self.timeout, self.timeout * MAX_ROUND_LINGERS);
            let (deadline, expected) = (now + timeout, (3 * writes).div_ceil(4));
            self.wait = Some(Wait { deadline, expected, arrived: 0 });
        }
    }

    pub fn count_write(&mut self) {
        if let Some(wait) = &mut self.wait {
            wait.arrived += 1;
        }
    }

    /// How many more writes the linger is waiting for.
    pub fn missing(&self) -> usize {
        self.wait.as_ref().map_or(0, |wait| wait.expected.saturating_sub(wait.arrived))
    }

    pub fn deadline(&self) -> Option<Time> {
        self.wait.as_ref().map(|wait| wait.deadline)
    }

    /// Ends the wait if its time is up.
    pub fn expire(&mut self, now: Time) {
        if let Some(wait) = self.wait.take_if(|wait| wait.deadline <= now) {
            self.misses = if 2 * wait.arrived > wait.expected { 0 } else { self.misses + 1 };
        }
    }

    /// Ends the wait because enough writes have arrived.
    pub fn end(&mut self) {
        if self.wait.take().is_some() {
            self.misses = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_millis(1);

    /// Whether the worker lingers after a round of four writes, which `arrivals` new writes follow.
    fn lingers(linger: &mut Linger, arrivals: usize) -> bool {
        linger.begin(Time(0), 4, Duration::ZERO);
        let lingers = linger.missing() > 0;
        (0..arrivals).for_each(|_| linger.count_write());
        linger.expire(Time(0) + TIMEOUT);
        lingers
    }

    #[test]
    fn a_lone_client_soon_waits_rarely_and_a_new_load_is_noticed() {
        let mut linger = Linger::new(TIMEOUT);
        assert!((0..MAX_MISSES).all(|_| lingers(&mut linger, 1)));
        assert_eq!((0..10 * PROBE_ROUNDS).filter(|_| lingers(&mut linger, 1)).count(), 10);
        assert!((0..PROBE_ROUNDS).any(|_| lingers(&mut linger, 2)));
        assert!((0..PROBE_ROUNDS).all(|_| lingers(&mut linger, 2)));
    }

    #[test]
    fn a_timeout_of_zero_turns_it_off() {
        assert!(!lingers(&mut Linger::new(Duration::ZERO), 2));
    }
}
