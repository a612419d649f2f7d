//! The timing of a simulated region's heartbeats, modelled on `raftstore/src/peer/heartbeat.rs`. An
//! active region reports every ten seconds, and a change is reported at once. An idle region
//! reports once more, and then every five minutes. Most regions of a large cluster are idle.

use esker_model::{RegionId, mix};

use crate::event_queue::Millis;

const SECOND: Millis = 1_000;
const INTERVAL: Millis = 10 * SECOND;
const QUIESCENT_INTERVAL: Millis = 300 * SECOND;

/// Rounds a time up to a whole second.
fn next_second(time: Millis) -> Millis {
    time.div_ceil(SECOND) * SECOND
}

/// The region's next slot at or after `time`. Each region has a fixed second within every `round`,
/// which spreads the heartbeats evenly.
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
    /// A timer whose first heartbeat is due at `first`.
    pub fn at(first: Millis) -> Self {
        HeartbeatTimer { next: first, was_idle: false, is_quiescent: false }
    }

    pub fn next(&self) -> Millis {
        self.next
    }

    /// Schedules a heartbeat by `time`, to report a change. The region reports twice before it
    /// becomes quiescent again.
    pub fn report_change_by(&mut self, time: Millis) {
        self.next = self.next.min(time);
        self.was_idle = false;
    }

    /// Returns to the short interval, because clients use the region again.
    pub fn on_use(&mut self, now: Millis, region: RegionId) {
        self.next = self.next.min(next_slot(now, region, INTERVAL));
    }

    /// Records a heartbeat at `now`, and schedules the next.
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

    /// Whether the region reports at the long interval.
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
