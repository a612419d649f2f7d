//! Log rate limiting for repeated failures.
//!
//! When a store is down, every attempt to reach it fails, many times a second. The log gets the
//! first failure, then one line a minute with the number of failures since the last line, and one
//! line on recovery. The code that can fail owns a [`Repeated`] and reports to it. The time is an
//! argument: an [`Instant`], or the time of another clock.

use std::ops::Sub;
use std::time::{Duration, Instant};

/// The time between two lines about the same failure.
pub const REPEAT_INTERVAL: Duration = Duration::from_secs(60);

/// The rate limiter of one kind of failure.
#[derive(Debug, Clone)]
pub struct Repeated<T = Instant> {
    /// When the last line was written.
    logged: Option<T>,
    /// Failures since that line.
    unlogged: u64,
    outage: Option<Outage<T>>,
}

/// A run of consecutive failures.
#[derive(Debug, Clone)]
struct Outage<T> {
    began: T,
    times: u64,
    logged: bool,
}

/// A run of failures that has ended, for the log line about the recovery.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Recovery {
    pub times: u64,
    pub lasted: Duration,
}

impl<T> Repeated<T> {
    pub const fn new() -> Self {
        Repeated { logged: None, unlogged: 0, outage: None }
    }
}

impl<T> Default for Repeated<T> {
    fn default() -> Self {
        Repeated::new()
    }
}

impl<T: Copy + Sub<Output = Duration>> Repeated<T> {
    /// Counts a failure. If a log line is due, it returns the number of failures since the last
    /// line, including this one.
    pub fn failed(&mut self, now: T) -> Option<u64> {
        let outage = self.outage.get_or_insert(Outage { began: now, times: 0, logged: false });
        outage.times += 1;
        self.unlogged += 1;
        // The limit also holds across recoveries, so something that fails and recovers twice a
        // second still gets one line a minute.
        if self.logged.is_some_and(|logged| now - logged < REPEAT_INTERVAL) {
            return None;
        }
        outage.logged = true;
        self.logged = Some(now);
        Some(std::mem::take(&mut self.unlogged))
    }

    /// Counts a success. Returns the run of failures that it ends, if that run was logged.
    pub fn recovered(&mut self, now: T) -> Option<Recovery> {
        let outage = self.outage.take()?;
        outage.logged.then(|| Recovery { times: outage.times, lasted: now - outage.began })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A clock that a test sets.
    #[derive(Clone, Copy)]
    struct Second(u64);

    impl Sub for Second {
        type Output = Duration;

        fn sub(self, earlier: Second) -> Duration {
            Duration::from_secs(self.0 - earlier.0)
        }
    }

    #[test]
    fn a_failure_is_logged_at_once_then_every_minute_and_on_recovery() {
        let mut repeated = Repeated::new();
        let logged: Vec<(u64, u64)> = (0..=150)
            .filter_map(|second| repeated.failed(Second(second)).map(|times| (second, times)))
            .collect();
        assert_eq!(logged, [(0, 1), (60, 60), (120, 60)]);
        let over = Recovery { times: 151, lasted: Duration::from_secs(151) };
        assert_eq!(repeated.recovered(Second(151)), Some(over));
        assert_eq!(repeated.recovered(Second(152)), None, "it was well already");
    }

    #[test]
    fn a_flapping_failure_is_logged_once_a_minute() {
        let mut repeated = Repeated::new();
        let (mut broken, mut healed) = (Vec::new(), 0);
        for second in (0..240).step_by(2) {
            broken.extend(repeated.failed(Second(second)));
            healed += u64::from(repeated.recovered(Second(second + 1)).is_some());
        }
        assert_eq!(broken, [1, 30, 30, 30]);
        assert_eq!(healed, 4, "one end for each beginning that was logged");
    }

    #[test]
    fn an_outage_long_after_the_last_is_logged_at_once() {
        let mut repeated = Repeated::new();
        assert_eq!(repeated.failed(Second(0)), Some(1));
        assert!(repeated.recovered(Second(1)).is_some());
        assert_eq!(repeated.failed(Second(30)), None);
        // The failure continues, so it is logged once the interval has passed.
        assert_eq!(repeated.failed(Second(61)), Some(2));
        let over = Recovery { times: 2, lasted: Duration::from_secs(40) };
        assert_eq!(repeated.recovered(Second(70)), Some(over));
        assert_eq!(repeated.failed(Second(500)), Some(1));
    }
}
