//! The timing of a simulated region's heartbeats. This follows `raftstore/src/peer/heartbeat.rs`: a
//! region that is used is reported every ten seconds, and news at once. One that nobody uses is
//! reported once more, and then every five minutes. Most regions of a large cluster are such.

use esker_model::{RegionId, mix};

use crate::event_queue::Millis;

const SECOND: Millis = 1_000;
const INTERVAL: Millis = 10 * SECOND;
const QUIESCENT_INTERVAL: Millis = 300 * SECOND;

/// The first beginning of a second that is not before this time.
fn next_second(time: Millis) -> Millis {
    time.div_ceil(SECOND) * SECOND
}

/// The region's own second in a round of so many, not before this time.
fn next_slot(time: Millis, region: RegionId, round: Millis) -> Millis {
    let own = (mix::fibonacci(region.0) >> 32) % (round / SECOND) * SECOND;
    let time = next_second(time);
    time + (own + round - time % round) % round
}

#[derive(Clone, Debug)]
pub struct HeartbeatTimer {
    next: Millis,
    was_idle: bool,
    is_quiescent: bool,
}

impl HeartbeatTimer {
    /// The region is reported at this time.
    pub fn at(first: Millis) -> Self {
        HeartbeatTimer { next: first, was_idle: false, is_quiescent: false }
    }

    pub fn next(&self) -> Millis {
        self.next
    }

    /// There is news, or will be by then. It is said twice before the region is reported seldom.
    pub fn report_change_by(&mut self, time: Millis) {
        self.next = self.next.min(time);
        self.was_idle = false;
    }

    /// Clients use the region again.
    pub fn on_use(&mut self, now: Millis, region: RegionId) {
        self.next = self.next.min(next_slot(now, region, INTERVAL));
    }

    /// The region is reported now.
    pub fn report(&mut self, now: Millis, region: RegionId, is_idle: bool) {
        let was_idle = std::mem::replace(&mut self.was_idle, is_idle);
        self.is_quiescent = is_idle && was_idle;
        let usual = now + INTERVAL;
        self.next = match (is_idle, self.is_quiescent) {
            (false, _) => usual,
            (true, false) => next_second(usual),
            (true, true) => next_slot(usual, region, QUIESCENT_INTERVAL),
        };
    }

    /// Whether the next report is a long time off.
    pub fn is_quiescent(&self) -> bool {
        self.is_quiescent
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_region_that_nobody_uses_is_reported_once_more_and_then_seldom() {
        let (region, mut heartbeat_timer) = (RegionId(7), HeartbeatTimer::at(500));
        let mut reported = |is_idle| {
            let now = heartbeat_timer.next();
            heartbeat_timer.report(now, region, is_idle);
            (now, heartbeat_timer.is_quiescent())
        };
        assert_eq!(reported(false), (500, false));
        assert_eq!(reported(true), (10_500, false));
        assert_eq!(reported(true), (21_000, true));
        let (third, is_quiescent) = reported(true);
        assert!(is_quiescent && (31_000..331_000).contains(&third), "{third}");
        assert_eq!(reported(true), (third + QUIESCENT_INTERVAL, true));
        heartbeat_timer.report_change_by(third + QUIESCENT_INTERVAL + 5);
        assert_eq!(heartbeat_timer.next(), third + QUIESCENT_INTERVAL + 5);
    }
}
