//! Exponential backoff: delays that double after each failure, up to a maximum.
//!
//! [`Backoff::step`] adds jitter, so that callers that failed together do not retry together. No
//! other method draws a random number, so deterministic code may use them.

use std::time::Duration;

/// The delays after consecutive failures.
#[derive(Clone, Debug)]
pub struct Backoff {
    min: Duration,
    max: Duration,
    /// Between `min` and `max`.
    delay: Duration,
}

impl Backoff {
    /// Starts at `min` and doubles up to `max`.
    ///
    /// # Panics
    /// If `min` is longer than `max`.
    pub const fn new(min: Duration, max: Duration) -> Self {
        assert!(min.as_nanos() <= max.as_nanos(), "a backoff's minimum exceeds its maximum");
        Backoff { min, max, delay: min }
    }

    /// The current delay, without jitter.
    pub fn delay(&self) -> Duration {
        self.delay
    }

    /// Whether the delay has stopped growing.
    pub fn is_at_max(&self) -> bool {
        self.delay == self.max
    }

    /// Doubles the delay, up to the maximum.
    pub fn grow(&mut self) {
        self.delay = self.delay.saturating_mul(2).min(self.max);
        debug_assert!((self.min..=self.max).contains(&self.delay));
    }

    /// Returns the current delay, without jitter, and doubles it.
    pub fn step_exact(&mut self) -> Duration {
        let delay = self.delay;
        self.grow();
        delay
    }

    /// Returns between a half and the whole of the current delay, and doubles it.
    pub fn step(&mut self) -> Duration {
        let half = self.step_exact() / 2;
        let spread = u64::try_from(half.as_nanos()).unwrap_or(u64::MAX);
        half + Duration::from_nanos(rand::random_range(0..=spread))
    }

    /// Starts over, after a success.
    pub fn reset(&mut self) {
        self.delay = self.min;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIN: Duration = Duration::from_millis(10);

    #[test]
    fn jittered_delays_grow_to_the_maximum_and_start_over_after_a_reset() {
        let mut backoff = Backoff::new(MIN, Duration::from_millis(80));
        for step in [10, 20, 40, 80, 80].map(Duration::from_millis) {
            let wait = backoff.step();
            assert!(wait >= step / 2 && wait <= step, "{wait:?} is not within {step:?}");
        }
        backoff.reset();
        assert!(backoff.step() <= MIN);
    }

    #[test]
    fn exact_delays_double_up_to_the_maximum() {
        let mut backoff = Backoff::new(MIN, Duration::from_millis(50));
        for delay in [10, 20, 40].map(Duration::from_millis) {
            assert!(!backoff.is_at_max());
            assert_eq!((backoff.delay(), backoff.step_exact()), (delay, delay));
        }
        backoff.grow();
        assert!(backoff.is_at_max());
        assert_eq!(backoff.delay(), Duration::from_millis(50));
    }
}
