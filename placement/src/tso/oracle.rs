//! The timestamp oracle. It issues 64-bit timestamps, `physical milliseconds << 18 | logical`, that
//! never go back.
//!
//! The inputs are the time, requests, and confirmations that a window is durable. The outputs are
//! timestamps, and the next bound to persist.
//!
//! Timestamps are monotonic for three reasons:
//!
//! - Within one leader's term, the oracle remembers the last physical part and never issues a
//!   smaller one, whatever the wall clock does.
//! - Across leaders and restarts, no timestamp is issued at or above the bound that is durable in
//!   the replicated state, and a new leader starts *at* that bound. So its timestamps exceed all
//!   earlier ones, even if its own clock is behind.
//! - In real time, a later request gets a larger timestamp, because the caller returns timestamps
//!   only after it has confirmed its leadership, by a lease or a quorum. So a deposed leader cannot
//!   return a small timestamp after its successor has returned a large one.
//!
//! When the logical part overflows, the physical part runs ahead of the time, by at most
//! [`MAX_USED_UP_MS`]. Beyond that, requests wait for the time to catch up. Otherwise one client
//! that asks for very many timestamps would push everyone's into the future, irreversibly.
//!
//! The oracle's time is not the raw wall clock, but the output of [`crate::tso::clock_guard`].

pub use esker_model::timestamp::{LOGICAL_LIMIT, MAX_PHYSICAL, Timestamp};
use esker_mutants::bug;
use thiserror::Error;

/// How far ahead of the clock each durable window reaches.
pub const WINDOW_MS: u64 = 3_000;
/// A new window is written when less than this remains of the current one.
pub const WINDOW_LOW_MS: u64 = 1_500;
/// How far timestamps may run ahead of the time because their logical parts are exhausted.
pub const MAX_USED_UP_MS: u64 = 1_000;

/// Why no timestamp was allocated.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum TimestampError {
    #[error("{count} timestamps in one request: at most {LOGICAL_LIMIT} are allowed")]
    TooMany { count: u32 },
    #[error("the durable window of timestamps is used up; the next one is being written")]
    WindowExhausted,
    #[error("all timestamps of the next {MAX_USED_UP_MS} ms are used up")]
    TimeExhausted,
}

/// Hands out timestamps below a durable bound.
#[derive(Debug)]
pub struct TimestampOracle {
    /// With `logical`, the smallest timestamp that may be allocated next.
    physical: u64,
    logical: u64,
    /// Physical parts below this are reserved on disk.
    durable: u64,
}

impl TimestampOracle {
    /// Continues at `durable`, the bound (milliseconds) read from the replicated state; `None` if
    /// there is none yet.
    pub fn resume(durable: Option<u64>) -> Self {
        let bound = durable.unwrap_or(0);
        Self { physical: bound, logical: 0, durable: bound }
    }

    /// The next bound to persist, in milliseconds, if the window is nearly used up at `wall_ms`.
    pub fn wanted_bound(&self, wall_ms: u64) -> Option<u64> {
        let from = self.physical.max(wall_ms.min(MAX_PHYSICAL));
        let bound = from.saturating_add(WINDOW_MS).min(MAX_PHYSICAL);
        (self.durable < from.saturating_add(WINDOW_LOW_MS) && bound > self.durable).then_some(bound)
    }

    /// Records that `bound` is durable in the replicated state.
    pub fn bound_is_durable(&mut self, bound: u64) {
        self.durable = self.durable.max(bound);
    }

    /// Allocates `count` timestamps with one physical part, and returns the last. A count of zero
    /// counts as one.
    pub fn allocate(&mut self, count: u32, wall_ms: u64) -> Result<Timestamp, TimestampError> {
        let count_of = u64::from(count.max(1));
        if count_of > LOGICAL_LIMIT {
            return Err(TimestampError::TooMany { count });
        }
        let mut physical = self.physical;
        let mut logical = self.logical;
        // If the clock has stepped far ahead, stay inside the current window until the next one is
        // durable.
        let now = wall_ms.min(self.durable.saturating_sub(1));
        if bug!(FollowClockBackwards) {
            (physical, logical) = (now, 0);
        }
        if now > physical {
            physical = now;
            logical = 0;
        }
        if logical + count_of > LOGICAL_LIMIT {
            physical += 1;
            logical = 0;
            if physical > wall_ms.saturating_add(MAX_USED_UP_MS) {
                return Err(TimestampError::TimeExhausted);
            }
        }
        if physical >= self.durable {
            return Err(TimestampError::WindowExhausted);
        }
        assert!((physical, logical) >= (self.physical, self.logical), "timestamps never go back");
        self.physical = physical;
        self.logical = logical + count_of;
        assert!(self.logical <= LOGICAL_LIMIT, "a batch of timestamps has one physical part");
        Ok(Timestamp::new(physical, self.logical - 1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const NOON: u64 = 1_700_000_000_000;

    fn started(wall_ms: u64) -> TimestampOracle {
        let mut oracle = TimestampOracle::resume(None);
        oracle.bound_is_durable(oracle.wanted_bound(wall_ms).unwrap());
        oracle
    }

    #[test]
    fn a_batch_returns_its_last_timestamp() {
        let mut oracle = started(NOON);
        assert_eq!(oracle.allocate(10, NOON), Ok(Timestamp::new(NOON, 9)));
        assert_eq!(oracle.allocate(1, NOON), Ok(Timestamp::new(NOON, 10)));
        assert_eq!(oracle.allocate(2, NOON + 1), Ok(Timestamp::new(NOON + 1, 1)));
    }

    #[test]
    fn a_full_millisecond_flows_over_into_the_next() {
        let mut oracle = started(NOON);
        oracle.allocate(LOGICAL_LIMIT as u32 - 1, NOON).unwrap();
        assert_eq!(oracle.allocate(2, NOON), Ok(Timestamp::new(NOON + 1, 1)));
        assert_eq!(
            oracle.allocate(LOGICAL_LIMIT as u32 + 1, NOON),
            Err(TimestampError::TooMany { count: LOGICAL_LIMIT as u32 + 1 })
        );
    }

    #[test]
    fn large_requests_do_not_push_timestamps_far_ahead_of_the_clock() {
        let mut oracle = started(NOON);
        let mut all = |now: u64| {
            let given = std::iter::from_fn(|| {
                // The next window is always durable in time.
                oracle.bound_is_durable(now + WINDOW_MS);
                oracle.allocate(LOGICAL_LIMIT as u32, now).ok()
            });
            given.take(10 * MAX_USED_UP_MS as usize).last().map(Timestamp::physical)
        };
        assert_eq!(all(NOON), Some(NOON + MAX_USED_UP_MS));
        assert_eq!(all(NOON), None);
        assert_eq!(all(NOON + 3), Some(NOON + 3 + MAX_USED_UP_MS));
    }

    #[test]
    fn nothing_is_given_without_a_durable_window() {
        let mut oracle = TimestampOracle::resume(None);
        assert_eq!(oracle.allocate(1, NOON), Err(TimestampError::WindowExhausted));
        let mut oracle = TimestampOracle::resume(Some(NOON));
        assert_eq!(oracle.allocate(1, NOON - 5_000), Err(TimestampError::WindowExhausted));
    }

    #[test]
    fn a_new_leader_with_a_slow_clock_starts_at_the_saved_bound() {
        let mut old = started(NOON);
        let last = old.allocate(1, NOON).unwrap();
        let mut new = TimestampOracle::resume(Some(NOON + WINDOW_MS));
        let slow = NOON - 3_600_000;
        new.bound_is_durable(new.wanted_bound(slow).unwrap());
        assert!(new.allocate(1, slow).unwrap() > last);
    }

    #[test]
    fn a_clock_that_jumps_ahead_waits_for_its_window_and_goes_on_meanwhile() {
        let mut oracle = started(NOON);
        let jump = NOON + 86_400_000;
        assert_eq!(oracle.allocate(1, jump), Ok(Timestamp::new(NOON + WINDOW_MS - 1, 0)));
        oracle.bound_is_durable(oracle.wanted_bound(jump).unwrap());
        assert_eq!(oracle.allocate(1, jump), Ok(Timestamp::new(jump, 0)));
    }

    #[derive(Clone, Debug)]
    enum Event {
        Give(u32),
        Clock(i64),
        Save,
        /// The write became durable, but the leader that made it is gone.
        SaveAndLose,
        Restart,
    }

    fn event() -> impl Strategy<Value = Event> {
        prop_oneof![
            6 => (1u32..3_000).prop_map(Event::Give),
            2 => (200_000u32..262_144).prop_map(Event::Give),
            3 => (-100_000i64..100_000).prop_map(Event::Clock),
            3 => Just(Event::Save),
            1 => Just(Event::SaveAndLose),
            1 => Just(Event::Restart),
        ]
    }

    proptest! {
        #[test]
        fn timestamps_never_go_back_over_leaders_restarts_and_clock_steps(
            events in proptest::collection::vec(event(), 1..300)
        ) {
            let mut saved: Option<u64> = None;
            let mut wall = NOON;
            let mut oracle = TimestampOracle::resume(saved);
            let mut last = Timestamp(0);
            for event in events {
                match event {
                    Event::Give(count) => {
                        if let Ok(given) = oracle.allocate(count, wall) {
                            prop_assert!(given.logical() + 1 >= u64::from(count));
                            let first = Timestamp(given.0 - u64::from(count) + 1);
                            prop_assert!(first > last, "{first} after {last}");
                            prop_assert!(given.physical() < saved.unwrap());
                            last = given;
                        }
                    }
                    Event::Clock(step) => wall = wall.saturating_add_signed(step),
                    Event::Save => {
                        if let Some(bound) = oracle.wanted_bound(wall) {
                            prop_assert!(Some(bound) > saved);
                            saved = Some(bound);
                            oracle.bound_is_durable(bound);
                            match oracle.allocate(1, wall) {
                                Ok(given) => last = given,
                                Err(error) => prop_assert_eq!(error, TimestampError::TimeExhausted),
                            }
                        }
                    }
                    Event::SaveAndLose => {
                        saved = oracle.wanted_bound(wall).or(saved);
                        oracle = TimestampOracle::resume(saved);
                    }
                    Event::Restart => oracle = TimestampOracle::resume(saved),
                }
            }
        }
    }
}
