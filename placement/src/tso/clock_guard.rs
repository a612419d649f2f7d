//! The clock guard: it derives the physical time of timestamps from a member's clock, which is not to be trusted.
//!
//! Timestamps never go back. So a clock that jumps ahead would take them along for ever, if they followed it
//! at once. And if they stopped while they are ahead of the clock, whatever clients let run out by them,
//! such as the lock of a client that is gone, would not run out. This stands between the clocks of the
//! leader and the [oracle](crate::tso::oracle):
//!
//! - **A jump ahead is not followed**, unless most members have a clock that is as late ([`is_shared`]).
//!   Time goes on meanwhile at the rate of the monotonic clock, which nobody can set. A lone member asks the
//!   clocks of the stores instead ([`is_time_of_stores`]).
//! - **Time that is ahead of the clock** goes on at half speed, until the clock has caught up: after a
//!   clock was set back, under a new leader, which begins behind the window of the one before, and where an
//!   earlier leader did follow a jump.
//!
//! Flows in: readings of the leader's clocks, and the command to follow a jump. Flows out: milliseconds
//! since 1970, for [`TimestampOracle::allocate`](crate::tso::oracle::TimestampOracle::allocate). It has no
//! I/O: [`office`](crate::leader::term) asks the other members.

use esker_model::{Clock, Time};
use esker_mutants::bug;

/// How far the clock may be ahead of the timestamps and is followed at once, in milliseconds. Clocks that
/// are kept right differ by far less, and a cluster may stall for so long without any question.
pub const MAX_CLOCK_JUMP_MS: u64 = 60_000;

/// What both clocks of a member show at one moment.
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

/// How time goes on in the timestamps of one leader.
#[derive(Debug)]
pub struct ClockGuard {
    /// When the clock was right last, or the leader term began, and the time that it was then, in
    /// milliseconds. The monotonic clock says from this what the wall clock should show.
    right: (Time, u64),
    /// The latest time that timestamps had, and when. Every other time goes on from this, so none is smaller.
    latest: (Time, u64),
}

impl ClockGuard {
    /// Goes on at `ms`: the end of the last durable window or, in a new cluster, what [`usual`] says.
    pub fn resume(ms: u64, at: Reading) -> Self {
        Self { right: (at.now, ms), latest: (at.now, ms) }
    }

    /// The time for timestamps that are given now, in milliseconds.
    pub fn time(&mut self, at: Reading) -> u64 {
        let has_jumped = self.jump(at).is_some();
        let (since, ms) = self.latest;
        let passed = at.now.millis_since(since);
        // What is left of a step counts with the next one: this is called far more often than once in a
        // millisecond.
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

    /// How far the clock is ahead of the timestamps, in milliseconds, if it has jumped and they do
    /// not follow it.
    pub fn jump(&self, at: Reading) -> Option<u64> {
        let (since, ms) = self.right;
        let expected = ms.saturating_add(at.now.millis_since(since));
        let ahead = at.wall_ms.saturating_sub(expected);
        (ahead > MAX_CLOCK_JUMP_MS).then_some(ahead)
    }

    /// Time is as late as `ms` from now on, or later, whatever the clock shows.
    pub fn reach(&mut self, ms: u64, at: Reading) {
        if self.time(at) < ms {
            self.follow(Reading { wall_ms: ms, ..at });
        }
    }

    /// The clock was right at this moment.
    pub fn follow(&mut self, at: Reading) {
        *self = Self::resume(at.wall_ms, at);
    }
}

/// Whether a clock that shows `wall_ms` is right, as far as the other members know. `others` is what the clocks
/// of those show that have responded: more must be as late than not, and at least half of all `members` with
/// this one. A member of an earlier release responds without its clock. It counts as if it agreed, because that
/// release follows every jump.
pub fn is_shared(wall_ms: u64, others: &[Option<u64>], members: usize) -> bool {
    let agree =
        1 + others.iter().filter(|other| other.is_none_or(|ms| is_as_late(ms, wall_ms))).count();
    let against = others.len() + 1 - agree;
    agree > against && agree * 2 >= members
}

/// The same for a member that has no other to ask. `stores` is what the clocks of the stores show. One of them may
/// be this member's own, so most have to agree. Without any, the clock is believed.
pub fn is_time_of_stores(wall_ms: u64, stores: &[u64]) -> bool {
    let agree = stores.iter().filter(|store| is_as_late(**store, wall_ms)).count();
    stores.is_empty() || agree > stores.len() / 2
}

fn is_as_late(other_ms: u64, wall_ms: u64) -> bool {
    other_ms.saturating_add(MAX_CLOCK_JUMP_MS) >= wall_ms
}

/// The time with which a new cluster begins: that of the clock in the middle. So a single wild one does not
/// count. Of two, the earlier is taken, because from there the other one can still be followed.
pub fn usual(wall_ms: u64, others: &[Option<u64>]) -> u64 {
    let mut known: Vec<u64> = others.iter().copied().flatten().chain([wall_ms]).collect();
    known.sort_unstable();
    known[(known.len() - 1) / 2]
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOON: u64 = 1_700_000_000_000;
    const HOUR: u64 = 3_600_000;
    const YEAR: u64 = 365 * 24 * HOUR;

    /// So many milliseconds after noon, by the monotonic clock, with the wall clock `ahead` of it.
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
        // The clock is set right.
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
        // The others have the same time: the cluster was switched off for a year.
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
        // The clock is set back, and then right again.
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
        let (right, early) = (Some(NOON + HOUR), Some(NOON));
        for (others, members, expected) in [
            (&[right, early][..], 3, true),
            (&[early, early], 3, false),
            // Of a member that does not respond nothing is known.
            (&[early], 3, false),
            (&[right], 3, true),
            (&[right, early, early], 5, false),
            (&[right, right, early], 5, true),
            // Of four, one is a learner and another is away.
            (&[right], 4, true),
            (&[early], 4, false),
            (&[right, early, early], 4, false),
            // It is of an earlier release.
            (&[None, early], 3, true),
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
        let (noon, wild) = (Some(NOON), Some(NOON + YEAR));
        assert_eq!(usual(NOON + YEAR, &[noon, noon]), NOON);
        assert_eq!(usual(NOON, &[wild, noon]), NOON);
        assert_eq!(usual(NOON, &[Some(0), noon]), NOON);
        assert_eq!(usual(NOON + YEAR, &[noon]), NOON);
        assert_eq!(usual(NOON, &[None]), NOON);
        assert_eq!(usual(NOON, &[]), NOON);
    }
}
