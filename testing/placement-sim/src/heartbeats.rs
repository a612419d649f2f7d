//! When the leader of a region reports it. This follows `raftstore/src/peer/reports.rs`: a region that is
//! used is reported every ten seconds, and news at once. One that nobody uses is reported once more, and
//! then every five minutes. Most regions of a large cluster are such.

use esker_model::RegionId;

use crate::event_queue::Millis;

const SECOND: Millis = 1_000;
const INTERVAL: Millis = 10 * SECOND;
const REST_ROUND: Millis = 300 * SECOND;

/// The first beginning of a second that is not before this time.
fn next_second(time: Millis) -> Millis {
    time.div_ceil(SECOND) * SECOND
}

/// The region's own second in a round of so many, not before this time.
fn next_moment(time: Millis, region: RegionId, round: Millis) -> Millis {
    const ODD: u64 = 0x9e37_79b9_7f4a_7c15;
    let own = (region.0.wrapping_mul(ODD) >> 32) % (round / SECOND) * SECOND;
    let time = next_second(time);
    time + (own + round - time % round) % round
}

#[derive(Clone, Debug)]
pub struct Reporting {
    next: Millis,
    was_idle: bool,
    rests: bool,
}

impl Reporting {
    /// The region is reported at this time.
    pub fn at(first: Millis) -> Self {
        Reporting { next: first, was_idle: false, rests: false }
    }

    pub fn next(&self) -> Millis {
        self.next
    }

    /// There is news, or will be by then. It is said twice before the region is reported seldom.
    pub fn news_by(&mut self, time: Millis) {
        self.next = self.next.min(time);
        self.was_idle = false;
    }

    /// Clients use the region again.
    pub fn is_used(&mut self, now: Millis, region: RegionId) {
        self.next = self.next.min(next_moment(now, region, INTERVAL));
    }

    /// The region is reported now.
    pub fn report(&mut self, now: Millis, region: RegionId, is_idle: bool) {
        let was_idle = std::mem::replace(&mut self.was_idle, is_idle);
        self.rests = is_idle && was_idle;
        let usual = now + INTERVAL;
        self.next = match (is_idle, self.rests) {
            (false, _) => usual,
            (true, false) => next_second(usual),
            (true, true) => next_moment(usual, region, REST_ROUND),
        };
    }

    /// Whether the next report is a long time off.
    pub fn rests(&self) -> bool {
        self.rests
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_region_that_nobody_uses_is_reported_once_more_and_then_seldom() {
        let (region, mut reporting) = (RegionId(7), Reporting::at(500));
        let mut reported = |is_idle| {
            let now = reporting.next();
            reporting.report(now, region, is_idle);
            (now, reporting.rests())
        };
        assert_eq!(reported(false), (500, false));
        assert_eq!(reported(true), (10_500, false));
        assert_eq!(reported(true), (21_000, true));
        let (third, rests) = reported(true);
        assert!(rests && (31_000..331_000).contains(&third), "{third}");
        assert_eq!(reported(true), (third + REST_ROUND, true));
        reporting.news_by(third + REST_ROUND + 5);
        assert_eq!(reporting.next(), third + REST_ROUND + 5);
    }
}
