//! The clock guard: derives the physical time of timestamps from a member's wall clock, which
//! cannot be trusted.
//!
//! Timestamps never go back. If they followed a forward jump of the clock at once, the error would
//! be permanent. If they stood still while ahead of the clock, nothing that expires by timestamp
//! would expire, such as the lock of a crashed client. So the guard sits between the leader's
//! clocks and the [oracle](crate::tso::oracle):
//!
//! - **A forward jump is not followed**, unless the clocks of most members agree with it
//!   ([`is_shared`]). Meanwhile time advances at the rate of the monotonic clock, which cannot be
//!   set. A single member compares with the stores' clocks instead ([`is_time_of_stores`]).
//! - **Time that is ahead of the clock** advances at half speed until the clock has caught up. This
//!   happens after the clock is set back, under a new leader, which starts at the end of its
//!   predecessor's window, and after an earlier leader followed a jump.
//!
//! The inputs are readings of the leader's clocks, and the decision to follow a jump. The output is
//! milliseconds since 1970, for
//! [`TimestampOracle::allocate`](crate::tso::oracle::TimestampOracle::allocate). The guard does no
//! I/O: [`term`](crate::leader::term) queries the other members.

use esker_model::{Clock, Time};
use esker_mutants::bug;

/// The largest forward jump of the wall clock that is followed at once. Synchronised clocks differ
/// by far less, and a cluster may stall for this long without triggering a check.
pub const MAX_CLOCK_JUMP_MS: u64 = 60_000;

/// A member's monotonic and wall clocks, read at the same moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reading {
    pub now: Time,
    pub wall_ms: u64,
}

impl Reading {
    pub fn of(clock: &dyn Clock) -> Self {
        Self { now: clock.now(), wall_ms: clock.wall_ms() }
    }
}

/// Tracks the physical time of one leader's timestamps.
#[derive(Debug)]
pub struct ClockGuard {
    /// The monotonic time and the physical time, in milliseconds, when the wall clock was last
    /// trusted or the leader's term began. The expected wall time is extrapolated from this pair.
    right: (Time, u64),
    /// The monotonic time and the physical time of the latest result. Every later result continues
    /// from this pair, so none is smaller.
    latest: (Time, u64),
}

impl ClockGuard {
    /// Starts at `ms`: the end of the last durable window or, in a new cluster, the result of
    /// [`usual`].
    pub fn resume(ms: u64, at: Reading) -> Self {
        Self { right: (at.now, ms), latest: (at.now, ms) }
    }

    /// The physical time for timestamps allocated now, in milliseconds.
    pub fn time(&mut self, at: Reading) -> u64 {
        let has_jumped = self.jump(at).is_some();
        let (since, ms) = self.latest;
        let passed = at.now.millis_since(since);
        // Carry the remainder of a step over to the next call, because this runs far more often
        // than once per millisecond.
        let (step, lasted) =
            if has_jumped { (passed, passed) } else { (passed / 2, passed / 2 * 2) };
        let least = ms.saturating_add(step);
        let is_behind = at.wall_ms < least;
        bug!(FollowClockBackwards, is_behind = false);
        if has_jumped || is_behind {
            self.latest = (since.plus_millis(lasted), least);
            return least;
        }
        self.follow(at);
        at.wall_ms
    }

    /// How far the wall clock is ahead of the expected time, in milliseconds, if it has made a jump
    /// that is not being followed.
    pub fn jump(&self, at: Reading) -> Option<u64> {
        let (since, ms) = self.right;
        let expected = ms.saturating_add(at.now.millis_since(since));
        let ahead = at.wall_ms.saturating_sub(expected);
        (ahead > MAX_CLOCK_JUMP_MS).then_some(ahead)
    }

    /// Advances the time to at least `ms`, whatever the wall clock shows.
    pub fn reach(&mut self, ms: u64, at: Reading) {
        if self.time(at) < ms {
            self.follow(Reading { wall_ms: ms, ..at });
        }
    }

    /// Accepts this reading of the wall clock as correct.
    pub fn follow(&mut self, at: Reading) {
        *self = Self::resume(at.wall_ms, at);
    }
}

/// Whether the other members confirm a clock that shows `wall_ms`. `others` holds the clocks of
/// those that responded. Counting this member, the clocks that are at least about as late must
/// outnumber the rest, and make up at least half of all `members`.
pub fn is_shared(wall_ms: u64, others: &[u64], members: usize) -> bool {
    let agree = 1 + others.iter().filter(|other| is_as_late(**other, wall_ms)).count();
    let against = others.len() + 1 - agree;
    agree > against && agree * 2 >= members
}

/// Whether the stores' clocks confirm `wall_ms`, for a member that has no other member to ask. One
/// store may share this member's clock, so a majority must agree. With no stores, the clock is
/// trusted.
pub fn is_time_of_stores(wall_ms: u64, stores: &[u64]) -> bool {
    let agree = stores.iter().filter(|store| is_as_late(**store, wall_ms)).count();
    stores.is_empty() || agree > stores.len() / 2
}

fn is_as_late(other_ms: u64, wall_ms: u64) -> bool {
    other_ms.saturating_add(MAX_CLOCK_JUMP_MS) >= wall_ms
}

/// The starting time of a new cluster: the median of the members' clocks, so that one wrong clock
/// has no effect. Of two middle values the earlier is taken, because time can still advance from
/// there to the later one.
pub fn usual(wall_ms: u64, others: &[u64]) -> u64 {
    let mut known: Vec<u64> = others.iter().copied().chain([wall_ms]).collect();
    known.sort_unstable();
    known[(known.len() - 1) / 2]
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOON: u64 = 1_700_000_000_000;
    const HOUR: u64 = 3_600_000;
    const YEAR: u64 = 365 * 24 * HOUR;

    /// A reading `passed` monotonic milliseconds after noon, with the wall clock off by `ahead`.
    fn at(passed: u64, ahead: i64) -> Reading {
        let wall_ms = (NOON + passed).saturating_add_signed(ahead);
        Reading { now: Time::from_millis(1_000 + passed), wall_ms }
    }

    #[test]
    fn a_clock_that_jumps_ahead_is_not_followed_and_time_goes_on() {
        let mut clock_guard = ClockGuard::resume(NOON, at(0, 0));
        assert_eq!(clock_guard.time(at(10, 0)), NOON + 10);
        for jump in [HOUR, 30 * YEAR] {
            let ahead = jump.cast_signed();
            assert_eq!(clock_guard.time(at(5_000, ahead)), NOON + 5_000);
            assert_eq!(clock_guard.jump(at(7_000, ahead)), Some(jump));
        }
        // The clock is corrected.
        assert_eq!(clock_guard.time(at(9_000, 0)), NOON + 9_000);
        // A small correction is followed.
        assert_eq!(clock_guard.time(at(10_000, 30_000)), NOON + 40_000);
    }

    #[test]
    fn time_goes_on_when_a_clock_that_has_jumped_ahead_for_long_is_set_back_too_far() {
        let mut clock_guard = ClockGuard::resume(NOON, at(0, 0));
        for second in 1..=3_600 {
            assert_eq!(
                clock_guard.time(at(second * 1_000, YEAR.cast_signed())),
                NOON + second * 1_000
            );
        }
        let back = -(2 * HOUR).cast_signed();
        assert_eq!(clock_guard.time(at(HOUR + 10_000, back)), NOON + HOUR + 5_000);
    }

    #[test]
    fn a_new_leader_with_a_wild_clock_goes_on_where_the_one_before_was() {
        let bound = NOON + 3_000;
        let mut clock_guard = ClockGuard::resume(bound, at(0, YEAR.cast_signed()));
        assert_eq!(clock_guard.time(at(500, YEAR.cast_signed())), bound + 500);
        // The other members confirm the time: the cluster was switched off for a year.
        clock_guard.follow(at(600, YEAR.cast_signed()));
        assert_eq!(clock_guard.time(at(700, YEAR.cast_signed())), NOON + YEAR + 700);
    }

    #[test]
    fn time_that_is_ahead_of_the_clock_goes_on_at_half_speed_until_the_clock_has_caught_up() {
        let mut clock_guard = ClockGuard::resume(NOON + HOUR, at(0, 0));
        assert_eq!(clock_guard.time(at(1_000, 0)), NOON + HOUR + 500);
        assert_eq!(clock_guard.time(at(HOUR, 0)), NOON + HOUR + HOUR / 2);
        assert_eq!(clock_guard.time(at(2 * HOUR, 0)), NOON + 2 * HOUR);
        assert_eq!(clock_guard.time(at(2 * HOUR + 40, 0)), NOON + 2 * HOUR + 40);
        // The clock is set back, and then corrected.
        assert_eq!(
            clock_guard.time(at(3 * HOUR, -HOUR.cast_signed())),
            NOON + 2 * HOUR + 40 + (HOUR - 40) / 2
        );
        assert_eq!(clock_guard.time(at(3 * HOUR + 10, 0)), NOON + 3 * HOUR + 10);
    }

    #[test]
    fn time_never_goes_back_whatever_the_clock_does_and_never_stops() {
        // The clock is an hour ahead for an hour, then an hour behind, then ahead again.
        let mut clock_guard = ClockGuard::resume(NOON, at(0, 0));
        assert_eq!(clock_guard.time(at(HOUR, HOUR.cast_signed())), NOON + HOUR);
        assert_eq!(clock_guard.time(at(HOUR + 1_000, -HOUR.cast_signed())), NOON + HOUR + 500);
        assert_eq!(clock_guard.time(at(HOUR + 3_000, HOUR.cast_signed())), NOON + HOUR + 2_500);
        // Half a millisecond at a time.
        let from = at(HOUR + 3_000, -HOUR.cast_signed());
        for step in 1..=4_000 {
            clock_guard.time(Reading { now: Time(from.now.0 + step * 500_000), ..from });
        }
        assert_eq!(clock_guard.time(at(HOUR + 5_000, -HOUR.cast_signed())), NOON + HOUR + 3_500);
    }

    #[test]
    fn advanced_time_continues_from_its_new_value() {
        let mut clock_guard = ClockGuard::resume(NOON, at(0, 0));
        clock_guard.reach(NOON - 5, at(10, 0));
        assert_eq!(clock_guard.time(at(20, 0)), NOON + 20, "it never goes back");
        clock_guard.reach(NOON + HOUR, at(20, 0));
        assert_eq!(clock_guard.time(at(1_020, 0)), NOON + HOUR + 500);
    }

    #[test]
    fn a_jump_is_right_when_most_members_have_made_it() {
        let (right, early) = (NOON + HOUR, NOON);
        for (others, members, expected) in [
            (&[right, early][..], 3, true),
            (&[early, early], 3, false),
            // A member that does not respond counts for neither side.
            (&[early], 3, false),
            (&[right], 3, true),
            (&[right, early, early], 5, false),
            (&[right, right, early], 5, true),
            // Of four members, one is a learner and another is unreachable.
            (&[right], 4, true),
            (&[early], 4, false),
            (&[right, early, early], 4, false),
        ] {
            assert_eq!(is_shared(NOON + HOUR, others, members), expected, "{others:?}");
        }
    }

    #[test]
    fn a_lone_member_goes_by_the_clocks_of_most_stores() {
        let (right, early) = (NOON + HOUR, NOON);
        for (stores, expected) in [
            (&[][..], true),
            (&[right], true),
            (&[early], false),
            // One of them is on the member's machine.
            (&[right, early], false),
            (&[right, early, early], false),
            (&[right, right, early], true),
        ] {
            assert_eq!(is_time_of_stores(NOON + HOUR, stores), expected, "{stores:?}");
        }
    }

    #[test]
    fn a_new_cluster_does_not_begin_with_the_time_of_a_single_wild_clock() {
        let (noon, wild) = (NOON, NOON + YEAR);
        assert_eq!(usual(NOON + YEAR, &[noon, noon]), NOON);
        assert_eq!(usual(NOON, &[wild, noon]), NOON);
        assert_eq!(usual(NOON, &[0, noon]), NOON);
        assert_eq!(usual(NOON + YEAR, &[noon]), NOON);
        assert_eq!(usual(NOON, &[]), NOON);
    }
}
