//! The cluster's time as a store knows it. Raw values expire by it, and never by the store's wall clock.
//!
//! Placement tells the time in its responses to heartbeats, and the store's monotonic clock carries it on. A
//! response takes a while, so the store knows only an earliest and a latest present. It starts a time to live from
//! the latest and ends it by the earliest, so the uncertainty can only lengthen a value's life.

use esker_model::Time;
use parking_lot::RwLock;

use crate::{Storage, StorageError};

/// A response that took longer says too little about the time.
const MAX_ROUND_TRIP_MS: i64 = 1_000;

/// The time stands still to make up for a correction of up to this much. A larger one means that the cluster's
/// clocks were set back, and is followed.
const MAX_HOLD_MS: i64 = 2_000;

/// For how long after the cluster's time has stepped back a time to live still starts from the time before the
/// step. The time of a placement leader that was paused lags until the stores' clocks correct it.
const STEP_BACK_DISTRUST_MS: i64 = 30_000;

/// How far the cluster's time is ahead of the monotonic clock, in milliseconds.
#[derive(Clone, Copy, Debug)]
struct Offset {
    least: i64,
    most: i64,
    /// A time that has been used already, so that an expired value does not return.
    floor_ms: i64,
    /// The value of `most` before the time stepped back, and until when on the monotonic clock it counts.
    before_step: Option<(i64, i64)>,
}

#[derive(Debug, Default)]
pub(crate) struct ClusterClock(RwLock<Option<Offset>>);

fn millis(time: Time) -> i64 {
    (time.0 / 1_000_000).cast_signed()
}

impl ClusterClock {
    /// Takes the time that placement had at some moment between `asked` and `now`.
    fn observe(&self, time_ms: u64, asked: Time, now: Time) {
        let (time_ms, asked, now) = (time_ms.cast_signed(), millis(asked), millis(now));
        if now - asked > MAX_ROUND_TRIP_MS {
            return;
        }
        // Both clocks are rounded down to milliseconds.
        let (least, most) = (time_ms - now - 1, time_ms - asked + 1);
        let mut new = Offset { least, most, floor_ms: 0, before_step: None };
        let mut known = self.0.write();
        if let Some(old) = *known {
            if old.least <= new.most && new.least <= old.most {
                (new.least, new.most) = (new.least.max(old.least), new.most.min(old.most));
            }
            let step = (new.most < old.least).then_some((old.most, now + STEP_BACK_DISTRUST_MS));
            new.before_step = old.before_step.filter(|(_, until)| now < *until).max(step);
            if old.least - new.least <= MAX_HOLD_MS {
                new.floor_ms = old.floor_ms.max(now + old.least);
            }
        }
        *known = Some(new);
    }

    /// The earliest and the latest that the time may be, in milliseconds since 1970.
    fn bounds(&self, now: Time) -> Option<(u64, u64)> {
        let Offset { least, most, floor_ms, before_step } = (*self.0.read())?;
        let before_step = before_step.filter(|(_, until)| millis(now) < *until);
        let most = before_step.map_or(most, |(before, _)| before.max(most));
        let time = |offset: i64| (millis(now) + offset).max(floor_ms).cast_unsigned();
        Some((time(least), time(most)))
    }
}

/// Whether a raw value exists at `now_s`.
///
/// # Errors
/// For a value with a time to live, while the time is not known.
pub(crate) fn is_live(expires_at: Option<u64>, now_s: Option<u64>) -> Result<bool, StorageError> {
    expires_at.map_or(Ok(true), |at_s| Ok(now_s.ok_or(StorageError::TimeUnknown)? < at_s))
}

impl Storage {
    /// Takes the cluster's time from the response to a request that was sent at `asked`, by the store's clock.
    pub fn observe_time(&self, time_ms: u64, asked: Time) {
        self.shared.time.observe(time_ms, asked, self.store().clock().now());
    }

    /// A time that has come for certain, in milliseconds since 1970. `None` until placement has told the time.
    pub fn time_ms(&self) -> Option<u64> {
        self.shared.time.bounds(self.store().clock().now()).map(|(earliest, _)| earliest)
    }

    /// [`time_ms`](Self::time_ms) in whole seconds.
    pub(crate) fn time_s(&self) -> Option<u64> {
        self.time_ms().map(|ms| ms / 1_000)
    }

    /// A second that has come for certain, for callers that may take every value for alive until the time is known.
    pub(crate) fn now_s(&self) -> u64 {
        self.time_s().unwrap_or(0)
    }

    /// The first whole second that is not in the past. A time to live counts from it.
    pub(crate) fn next_second(&self) -> Result<u64, StorageError> {
        let bounds = self.shared.time.bounds(self.store().clock().now());
        bounds.map(|(_, latest)| latest.div_ceil(1_000)).ok_or(StorageError::TimeUnknown)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOON: u64 = 1_700_000_000_000;

    fn at(ms: u64) -> Time {
        Time::from_millis(ms)
    }

    #[test]
    fn responses_narrow_the_bounds_and_a_slow_one_is_ignored() {
        let clock = ClusterClock::default();
        clock.observe(NOON, at(0), at(5_000));
        assert_eq!(clock.bounds(at(5_000)), None);
        clock.observe(NOON, at(5_000), at(5_400));
        assert_eq!(clock.bounds(at(6_000)), Some((NOON + 599, NOON + 1_001)));
        clock.observe(NOON + 1_900, at(7_000), at(7_010));
        clock.observe(NOON + 3_000, at(8_000), at(8_900));
        assert_eq!(clock.bounds(at(9_000)), Some((NOON + 3_889, NOON + 3_901)));
    }

    #[test]
    fn time_is_held_for_a_small_correction_and_follows_a_large_one() {
        let clock = ClusterClock::default();
        let earliest = |ms| clock.bounds(at(ms)).expect("it is known").0;
        clock.observe(NOON + 1, at(0), at(0));
        clock.observe(NOON + 501, at(1_000), at(1_000));
        assert_eq!([1_000, 1_400, 2_000].map(earliest), [1_000, 1_000, 1_500].map(|ms| NOON + ms));
        clock.observe(NOON + 1 - 60_000, at(3_000), at(3_000));
        assert_eq!(earliest(3_000), NOON - 60_000);
    }

    #[test]
    fn a_time_to_live_does_not_start_from_a_time_that_has_just_stepped_back() {
        let clock = ClusterClock::default();
        let latest = |ms| clock.bounds(at(ms)).expect("it is known").1;
        clock.observe(NOON, at(0), at(0));
        clock.observe(NOON + 2_000, at(5_000), at(5_000));
        clock.observe(NOON + 7_000, at(10_000), at(10_000));
        assert_eq!([10_000, 35_000].map(latest), [NOON + 10_001, NOON + 32_001]);
    }
}
