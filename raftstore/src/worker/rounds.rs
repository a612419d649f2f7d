//! Rounds: under load, a worker proposes the writes of all its regions together.
//!
//! A round is the set of writes that one turn proposes. It costs one frame to each store and one
//! sync of each log, however many writes and regions it has. So while enough writes are in flight,
//! new ones gather for the next round, and after such a round the worker [lingers](super::linger)
//! for more. No other write waits.
//!
//! Gathering only delays a proposal, and no region can hold up another for long:
//!
//! - a round ends with the first of its entries that is committed and durable here, in any region;
//! - it ends in any case after [`StoreConfig::round_timeout`], or a little later on a slow disk;
//! - a region that has long been waiting for an earlier entry does not count in a round;
//! - writes that fill a round do not wait.
//!
//! A round is full at [`StoreConfig::round_bytes`], or with half as many writes as were recently in
//! flight. So thousands of small writes make large rounds, and two of those still overlap.

use std::collections::VecDeque;
use std::time::Duration;

use esker_model::RegionId;
use esker_raft::Time;

use super::linger::Linger;
use super::touched::Touched;
use crate::config::{
    MAX_FULL_ROUND_WRITES, MAX_ROUND_TIMEOUTS, MIN_FULL_ROUND_WRITES, StoreConfig,
};

/// Each round lowers the recorded peak of writes in flight by the peak divided by this.
const PEAK_DECAY_ROUNDS: usize = 32;

/// How many more writes and bytes may gather for the next round. The round begins when either is
/// used up.
#[derive(Clone, Copy, Debug)]
pub struct Capacity {
    pub writes: usize,
    pub bytes: usize,
}

impl Capacity {
    fn is_exhausted(self) -> bool {
        self.writes == 0 || self.bytes == 0
    }
}

/// The peers' proposals and commits in one turn, which begin and end rounds.
#[derive(Debug, Default)]
pub struct RoundProgress {
    /// The number of proposed writes that count in the round.
    pub proposed: usize,
    /// The proposal time of the newest entry that is now committed and durable here.
    pub committed: Option<Time>,
}

struct Round {
    began: Time,
    deadline: Time,
    writes: usize,
}

/// The rounds of one worker.
pub struct Rounds {
    min_writes: usize,
    max_bytes: usize,
    timeout: Duration,
    /// The rounds in flight, oldest first.
    in_flight: VecDeque<Round>,
    /// The total number of writes in those rounds.
    writes: usize,
    /// The recent peak of `writes`, as an estimate of the number of writers.
    peak_writes: usize,
    /// The regions whose writes wait for the next round.
    gathered: Touched,
    /// The number and size of the writes that have arrived since the last round began.
    gathered_writes: usize,
    gathered_bytes: usize,
    linger: Linger,
}

impl Rounds {
    pub fn new(config: &StoreConfig) -> Self {
        Rounds {
            min_writes: config.round_writes.max(1),
            max_bytes: config.round_bytes,
            timeout: config.round_timeout,
            in_flight: VecDeque::new(),
            writes: 0,
            peak_writes: 0,
            gathered: Touched::default(),
            gathered_writes: 0,
            gathered_bytes: 0,
            linger: Linger::new(config.round_linger),
        }
    }

    /// The remaining capacity of the next round. It is exhausted whenever writes should not wait.
    pub fn capacity(&self) -> Capacity {
        let full = (self.peak_writes / 2).clamp(MIN_FULL_ROUND_WRITES, MAX_FULL_ROUND_WRITES);
        let writes = full.saturating_sub(self.gathered_writes);
        Capacity {
            writes: if self.is_loaded() { writes } else { writes.min(self.linger.missing()) },
            bytes: self.max_bytes.saturating_sub(self.gathered_bytes),
        }
    }

    fn is_loaded(&self) -> bool {
        self.writes >= self.min_writes
    }

    /// When gathered writes may have to be released even if nothing is committed.
    pub fn deadline(&self) -> Option<Time> {
        let oldest = self.in_flight.front().filter(|_| self.is_loaded());
        oldest
            .map(|round| round.deadline)
            .or(self.linger.deadline())
            .filter(|_| !self.capacity().is_exhausted())
    }

    /// Counts a write of this size that a region has accepted.
    pub fn count_write(&mut self, bytes: usize) {
        self.gathered_writes += 1;
        self.gathered_bytes += bytes;
        self.linger.count_write();
    }

    /// Records that the region has writes for the next round.
    pub fn gather(&mut self, region: RegionId) {
        self.gathered.insert(region);
    }

    /// Ends the rounds that began no later than `committed`, the proposal time of a committed
    /// entry, and those that have timed out.
    pub fn end(&mut self, now: Time, committed: Option<Time>) {
        let is_over = |round: &mut Round| Some(round.began) <= committed || round.deadline <= now;
        let (mut responses, mut took) = (0, Duration::ZERO);
        while let Some(round) = self.in_flight.pop_front_if(is_over) {
            self.writes -= round.writes;
            responses += if now < round.deadline { round.writes } else { 0 };
            took = now - round.began;
        }
        self.linger.expire(now);
        if responses >= self.min_writes && !self.is_loaded() {
            self.linger.begin(now, responses, took);
        }
    }

    /// If writes need not wait, adds the regions with gathered writes to `touched`, and returns
    /// true.
    pub fn release(&mut self, touched: &mut Touched) -> bool {
        if !self.capacity().is_exhausted() {
            return false;
        }
        touched.append(&mut self.gathered);
        (self.gathered_writes, self.gathered_bytes) = (0, 0);
        self.linger.end();
        true
    }

    /// Begins a round for the writes that this turn has proposed. `sync_time` returns the latency
    /// of a log write.
    pub fn begin(&mut self, now: Time, writes: usize, sync_time: impl FnOnce() -> Duration) {
        if writes == 0 || self.timeout.is_zero() {
            return;
        }
        // Allow for two syncs: a round may find one in progress, and then needs its own.
        let timeout = (self.timeout + 2 * sync_time()).min(self.timeout * MAX_ROUND_TIMEOUTS);
        self.in_flight.push_back(Round { began: now, deadline: now + timeout, writes });
        self.writes += writes;
        self.peak_writes = self.writes.max(self.peak_writes - self.peak_writes / PEAK_DECAY_ROUNDS);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_millis(4);

    fn rounds() -> Rounds {
        let config = StoreConfig {
            round_writes: 4,
            round_bytes: 8 << 10,
            round_timeout: TIMEOUT,
            round_linger: TIMEOUT / 4,
            ..StoreConfig::default()
        };
        Rounds::new(&config)
    }

    fn releases(rounds: &mut Rounds) -> bool {
        rounds.release(&mut Touched::default())
    }

    #[test]
    fn writes_wait_only_while_enough_are_in_flight() {
        let mut rounds = rounds();
        rounds.begin(Time(1), 3, Duration::default);
        assert!(releases(&mut rounds));
        assert_eq!(rounds.deadline(), None);
        rounds.begin(Time(2), 1, Duration::default);
        assert!(!releases(&mut rounds));
        rounds.end(Time(3), Some(Time(1)));
        assert!(releases(&mut rounds));
    }

    #[test]
    fn a_committed_round_is_followed_by_a_linger_that_writes_or_its_deadline_end() {
        let lingering = || {
            let mut rounds = rounds();
            rounds.begin(Time(1), 4, Duration::default);
            rounds.count_write(1);
            rounds.end(Time(2), Some(Time(1)));
            (0..2).for_each(|_| rounds.count_write(1));
            assert!(!releases(&mut rounds));
            assert_eq!(rounds.deadline(), Some(Time(2) + TIMEOUT / 4));
            rounds
        };
        let mut rounds = lingering();
        rounds.count_write(1);
        assert!(releases(&mut rounds));
        assert_eq!(rounds.deadline(), None);

        let mut rounds = lingering();
        rounds.end(Time(2) + TIMEOUT / 4, None);
        assert!(releases(&mut rounds));
    }

    #[test]
    fn a_commit_of_an_earlier_round_does_not_end_a_later_one() {
        let mut rounds = rounds();
        rounds.begin(Time(2), 4, Duration::default);
        rounds.end(Time(3), Some(Time(1)));
        assert!(!releases(&mut rounds));
    }

    #[test]
    fn a_round_without_a_commit_ends_at_its_deadline() {
        let mut rounds = rounds();
        rounds.begin(Time(1), 4, Duration::default);
        assert_eq!(rounds.deadline(), Some(Time(1) + TIMEOUT));
        rounds.end(Time(0) + TIMEOUT, None);
        assert!(!releases(&mut rounds));
        rounds.end(Time(1) + TIMEOUT, None);
        assert!(releases(&mut rounds));
    }

    #[test]
    fn a_slow_disk_postpones_the_deadline_within_a_bound() {
        for (sync_time, timeouts) in [(TIMEOUT, 3), (100 * TIMEOUT, MAX_ROUND_TIMEOUTS)] {
            let mut rounds = rounds();
            rounds.begin(Time(1), 4, || sync_time);
            assert_eq!(rounds.deadline(), Some(Time(1) + TIMEOUT * timeouts));
        }
    }

    #[test]
    fn writes_that_fill_a_round_do_not_wait() {
        let mut rounds = rounds();
        rounds.begin(Time(1), 4, Duration::default);
        (0..7).for_each(|_| rounds.count_write(1 << 10));
        assert!(!releases(&mut rounds));
        rounds.count_write(1 << 10);
        assert!(releases(&mut rounds));
        assert!(!releases(&mut rounds), "the next round is empty again");
    }

    #[test]
    fn a_full_round_grows_with_the_writes_in_flight_and_shrinks_after_them() {
        let mut rounds = rounds();
        let mut writes_that_fill = |in_flight| {
            rounds.end(Time(1), Some(Time(1)));
            rounds.begin(Time(1), in_flight, Duration::default);
            (1..5_000).find(|_| {
                rounds.count_write(1);
                releases(&mut rounds)
            })
        };
        assert_eq!([256, 1_000, 9_000].map(&mut writes_that_fill), [128, 500, 1_024].map(Some));
        let later = [4; 4 * PEAK_DECAY_ROUNDS].map(writes_that_fill);
        assert_eq!((later[0], later[later.len() - 1]), (Some(1_024), Some(128)));
    }

    #[test]
    fn a_slow_round_is_followed_by_a_longer_linger_within_a_bound() {
        for (took, lingers) in [(1, 1), (4, 2), (15, 3)] {
            let (mut rounds, now) = (rounds(), Time(1) + Duration::from_millis(took));
            rounds.begin(Time(1), 4, || 10 * TIMEOUT);
            rounds.end(now, Some(Time(1)));
            assert_eq!(rounds.deadline(), Some(now + Duration::from_millis(lingers)));
        }
    }
}
