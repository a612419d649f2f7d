//! The pace of flushes: a flush may last for most of the time in which the next memtable fills.
//!
//! A flush pauses at most once after each of its writes, so it has a minimum rate. It does not pause
//! while nothing is written to the engine, so a write that waits for it ends the pacing.

use std::time::{Duration, Instant};

/// The bytes that a flush may write for each byte that is written to the engine.
const RATIO: f64 = 1.5;
/// The most bytes by which a flush counts as ahead of its pace.
const MAX_ADVANCE_BYTES: f64 = (512 << 10) as f64;
/// A flush that is ahead of its pace writes no faster than this.
const MIN_BYTES_PER_SECOND: f64 = (12 << 20) as f64;
const MAX_PAUSE: Duration = Duration::from_millis(25);
/// An engine is idle when nothing was written to it for this long.
const IDLE_AFTER: Duration = Duration::from_millis(50);

/// The bucket that the flushes of one engine share.
#[derive(Default)]
pub(super) struct FlushPace {
    /// The bytes that the flush may write before it is ahead of its pace.
    pub credit: f64,
    /// The engine's total of written bytes when the credit last changed.
    written: u64,
    busy_until: Option<Instant>,
}

impl FlushPace {
    /// A flush begins without credit. `written` is all that was written to the engine.
    pub fn begin(&mut self, written: u64) {
        (self.credit, self.written) = (0.0, written);
    }

    /// Charges `bytes` to a flush, and returns how long it pauses.
    pub fn pause(&mut self, now: Instant, bytes: u64, written: u64) -> Duration {
        let growth = written - std::mem::replace(&mut self.written, written);
        if growth > 0 {
            self.busy_until = Some(now + IDLE_AFTER);
        }
        self.credit += RATIO * growth as f64 - bytes as f64;
        self.credit = self.credit.max(-MAX_ADVANCE_BYTES);
        if self.credit >= 0.0 || self.busy_until.is_none_or(|until| until <= now) {
            return Duration::ZERO;
        }
        Duration::from_secs_f64(bytes as f64 / MIN_BYTES_PER_SECOND).min(MAX_PAUSE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const CHUNK_BYTES: u64 = MIB / 8;
    const CHUNK_TIME: Duration = Duration::from_micros(10);

    /// How long a flush of `mib` takes, with `written` as a function of that time.
    fn flush(mib: u64, written: impl Fn(Duration) -> u64) -> Duration {
        let (mut pace, start, mut elapsed) = (FlushPace::default(), Instant::now(), Duration::ZERO);
        pace.begin(64 * MIB);
        for _ in 0..mib * MIB / CHUNK_BYTES {
            elapsed += CHUNK_TIME;
            elapsed += pace.pause(start + elapsed, CHUNK_BYTES, 64 * MIB + written(elapsed));
        }
        elapsed
    }

    fn at_rate(mib_per_second: u64, batch_bytes: u64) -> impl Fn(Duration) -> u64 {
        move |time| {
            mib_per_second * MIB * time.as_micros() as u64 / 1_000_000 / batch_bytes * batch_bytes
        }
    }

    #[test]
    fn a_flush_takes_much_of_the_next_memtable_and_never_all() {
        for rate in [10, 30, 100, 300, 1_000] {
            for batch_bytes in [1, MIB, 4 * MIB] {
                let written = at_rate(rate, batch_bytes);
                let mib = written(flush(64, &written)) / MIB;
                // Two thirds of a memtable, and what comes in the last pause.
                let most = 43 + rate / 96 + batch_bytes / MIB;
                let least = if batch_bytes == 1 { 36 } else { 0 };
                assert!(
                    (least..=most).contains(&mib),
                    "{mib} MiB at {rate} MiB/s by {batch_bytes}"
                );
            }
        }
    }

    #[test]
    fn a_flush_keeps_its_minimum_rate_under_few_writes() {
        assert_eq!(flush(60, at_rate(1, 1)).as_secs(), 5);
    }

    #[test]
    fn a_flush_runs_at_full_speed_once_writes_wait() {
        let stop = Duration::from_millis(500);
        let took = flush(64, |time| at_rate(10, 1)(time.min(stop)));
        assert!(took > stop && took < stop + 3 * IDLE_AFTER, "{took:?}");
    }
}
