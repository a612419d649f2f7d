//! Timer coalescing: the timers of many regions fall on the same instants.
//!
//! There may be thousands of idle regions, each of which needs attention only occasionally. If each
//! had its own timer, threads would wake for every single one. So their timers fire at whole
//! seconds, and their messages are sent together. Each region has its own second within a round of
//! some minutes, so that regions which were created together do not all fire together forever.

use std::time::Duration;

use esker_model::RegionId;
use esker_raft::Time;

use crate::config::LEADER_TIMER_GRANULARITY;
use crate::worker::routing::mixed;

const SECOND: u64 = 1_000_000_000;
/// The number of shared ticks per report interval. More would cost more turns, and fewer would
/// delay writes behind a burst of reports.
const TICKS_PER_INTERVAL: u32 = 50;

/// Rounds a time up to a whole second.
pub fn next_second(time: Time) -> Time {
    Time(time.0.div_ceil(SECOND).saturating_mul(SECOND))
}

/// Rounds a time up to a multiple of [`LEADER_TIMER_GRANULARITY`].
pub fn next_leader_tick(time: Time) -> Time {
    const TICK: u64 = LEADER_TIMER_GRANULARITY.as_nanos() as u64;
    Time(time.0.div_ceil(TICK).saturating_mul(TICK))
}

/// The time one `interval` after `now`, rounded down to one of [`TICKS_PER_INTERVAL`] shared ticks.
/// Active regions report at these times, so that their reports share a turn and a request.
pub fn shared_tick(now: Time, interval: Duration) -> Time {
    let tick = u64::try_from((interval / TICKS_PER_INTERVAL).as_nanos()).unwrap_or(u64::MAX);
    let due = (now + interval).0;
    Time(due - due % tick.max(1))
}

/// The region's first slot at or after `time`. It has one slot in each `round`.
pub fn next_slot(time: Time, region: RegionId, round: Duration) -> Time {
    let round = round.as_secs().max(1);
    let (second, slot) = (next_second(time).0 / SECOND, u64::from(mixed(region)) % round);
    let wait = (slot + round - second % round) % round;
    Time((second + wait).saturating_mul(SECOND))
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROUND: Duration = Duration::from_secs(300);

    #[test]
    fn each_region_has_one_slot_per_round_and_shares_it_with_few() {
        let mut counts = [0; 300];
        for region in (0..30_000).map(RegionId) {
            let first = next_slot(Time(7), region, ROUND);
            assert!(first > Time(0) && first.0 <= 300 * SECOND && first.0.is_multiple_of(SECOND));
            assert_eq!(next_slot(first, region, ROUND), first);
            assert_eq!(next_slot(Time(first.0 + 1), region, ROUND), first + ROUND);
            counts[(first.0 / SECOND % 300) as usize] += 1;
        }
        assert!(counts.iter().all(|count| (50..150).contains(count)), "{counts:?}");
    }

    #[test]
    fn reports_share_ticks_and_keep_their_interval() {
        let (interval, millis) = (Duration::from_secs(10), Time::from_millis);
        for (now, due) in [(200, 10_200), (399, 10_200), (400, 10_400), (10_209, 20_200)] {
            assert_eq!(shared_tick(millis(now), interval), millis(due));
        }
        assert_eq!(shared_tick(Time(7), Duration::ZERO), Time(7));
    }

    #[test]
    fn timers_within_a_second_coalesce() {
        assert_eq!(next_second(Time(0)), Time(0));
        assert_eq!(next_second(Time(1)), Time(SECOND));
        assert_eq!(next_second(Time(SECOND)), Time(SECOND));
    }
}
