//! Timer coalescing: the timers of many regions fall on the same instants.
//!
//! There may be thousands of idle regions, and each is looked after only from time to time. If each
//! had a time of its own, threads would wake for every single one. So all of them are looked after at the
//! beginning of a second, and what they have to say leaves together. And each region has its own second in
//! a round of some minutes, so that those that were made together do not speak together for ever.

use std::time::Duration;

use esker_model::RegionId;
use esker_raft::Time;

use crate::config::LEADER_TIMER_GRANULARITY;
use crate::worker::routing::mixed;

const SECOND: u64 = 1_000_000_000;
/// More ticks would cost more turns, and fewer would hold up writes behind a burst of reports.
const TICKS_PER_INTERVAL: u32 = 50;

/// The first beginning of a second that is not before this time.
pub fn next_second(time: Time) -> Time {
    Time(time.0.div_ceil(SECOND).saturating_mul(SECOND))
}

/// The first multiple of [`LEADER_TIMER_GRANULARITY`] that is not before this time.
pub fn next_leader_tick(time: Time) -> Time {
    const TICK: u64 = LEADER_TIMER_GRANULARITY.as_nanos() as u64;
    Time(time.0.div_ceil(TICK).saturating_mul(TICK))
}

/// About an `interval` after `now`, and at most one part in [`TICKS_PER_INTERVAL`] sooner. Regions
/// that are in use report at these times, so that their reports share a turn and a request.
pub fn shared_tick(now: Time, interval: Duration) -> Time {
    let tick = u64::try_from((interval / TICKS_PER_INTERVAL).as_nanos()).unwrap_or(u64::MAX);
    let due = (now + interval).0;
    Time(due - due % tick.max(1))
}

/// The region's first slot that is not before this time, of one in each `round`.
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
