//! The pace of compactions: a token bucket that the engine's writes fill, and compactions' reads empty.
//!
//! The ratio between the two grows with the compaction debt, so it suits any write amplification.

use std::time::{Duration, Instant};

use crate::options::BACKGROUND_IO_BYTES;

/// The bytes that compactions may read for each byte written when there is no debt.
const MIN_RATIO: f64 = 1.5;
/// The ratio is higher by as much as pays the debt while this many memtables fill. So no compaction
/// holds its thread for long enough that level 0 of another family could slow writes.
const REPAYMENT_MEMTABLES: f64 = 32.0;
/// A larger debt is not paced. It is a quarter of that at which RocksDB slows writes, which large
/// memtables and a high write amplification would otherwise reach.
const MAX_PACED_DEBT: u64 = 16 << 30;
/// Compactions are paced for [`BUSY_PERIOD`] each time so much was written.
const BUSY_BYTES: u64 = 1 << 20;
const BUSY_PERIOD: Duration = Duration::from_secs(1);
/// Slower writes count as this fast, which bounds how long a compaction holds its thread.
const MIN_BYTES_PER_SECOND: f64 = (4 << 20) as f64;
/// How far compactions may be ahead of their pace.
const MAX_ADVANCE_BYTES: f64 = (256 << 10) as f64;
/// Compactions may save up the credit for this much of the writes, of which one may be as large.
const MAX_SAVED_BYTES: f64 = (4 << 20) as f64;
/// A compaction that is ahead asks again when the writes should have paid for this much, which is one
/// read. Every wake-up takes a core from a request.
const PAUSE_BYTES: f64 = BACKGROUND_IO_BYTES as f64;
const MIN_PAUSE: Duration = Duration::from_millis(2);
const MAX_PAUSE: Duration = Duration::from_millis(10);

/// The bucket that the compactions of one engine share.
#[derive(Default)]
pub(super) struct CompactionPace {
    repayment_bytes: f64,
    /// The bytes that compactions may read before they are ahead of their pace.
    credit: f64,
    /// What the minimum rate has counted beyond the writes. Later writes do not count it again.
    counted_ahead: f64,
    pub refilled_at: Option<Instant>,
    /// What had been written at the last refill.
    written: u64,
    /// The same when the present busy period began.
    busy_from_bytes: u64,
    busy_until: Option<Instant>,
    /// How long the writes took for a byte, between the beginnings of the last two busy periods.
    seconds_per_byte: f64,
    /// RocksDB's estimate of the bytes that compactions have yet to read.
    debt: u64,
}

impl CompactionPace {
    pub fn new(memtable_bytes: usize) -> CompactionPace {
        let repayment_bytes = memtable_bytes.max(1) as f64 * REPAYMENT_MEMTABLES;
        CompactionPace { repayment_bytes, ..CompactionPace::default() }
    }

    pub fn set_debt(&mut self, debt: u64) {
        self.debt = debt;
    }

    /// Charges `bytes` to a compaction, and returns how long it waits before it asks again. `written`
    /// is all that was written to the engine.
    pub fn pause(&mut self, now: Instant, bytes: u64, written: u64) -> Duration {
        let elapsed = now - self.refilled_at.replace(now).unwrap_or(now);
        let growth = written - std::mem::replace(&mut self.written, written);
        if written - self.busy_from_bytes >= BUSY_BYTES {
            let bytes = written - std::mem::replace(&mut self.busy_from_bytes, written);
            let until = now + BUSY_PERIOD;
            let took = until - self.busy_until.replace(until).unwrap_or(until);
            self.seconds_per_byte = took.as_secs_f64() / bytes as f64;
        }
        if self.busy_until.is_none_or(|until| until <= now) || self.debt > MAX_PACED_DEBT {
            return Duration::ZERO;
        }
        let ratio = MIN_RATIO + self.debt as f64 / self.repayment_bytes;
        let uncounted = growth as f64 - self.counted_ahead;
        let counted = uncounted.max(MIN_BYTES_PER_SECOND * elapsed.as_secs_f64());
        self.counted_ahead = (counted - uncounted).min(MAX_SAVED_BYTES);
        self.credit = (self.credit + ratio * counted - bytes as f64).min(ratio * MAX_SAVED_BYTES);
        if self.credit >= -MAX_ADVANCE_BYTES {
            return Duration::ZERO;
        }
        Duration::from_secs_f64(PAUSE_BYTES / ratio * self.seconds_per_byte)
            .clamp(MIN_PAUSE, MAX_PAUSE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const MEMTABLE: u64 = 64 * MIB;

    /// The MiB that a compaction reads in ten seconds, of 12,500 that it could. Each write has
    /// `batch_bytes`.
    fn compacted(bytes_per_second: u64, batch_bytes: u64, debt: u64) -> u64 {
        run(bytes_per_second, batch_bytes, debt).0
    }

    /// The same, and how often it pauses.
    fn run(bytes_per_second: u64, batch_bytes: u64, debt: u64) -> (u64, u64) {
        let (mut pace, start) = (CompactionPace::new(MEMTABLE as usize), Instant::now());
        pace.set_debt(debt);
        let (mut elapsed, mut read, mut bytes, mut pauses) = (Duration::ZERO, 0, 0, 0);
        while elapsed < Duration::from_secs(10) {
            let written = bytes_per_second * elapsed.as_millis() as u64 / 1_000;
            let pause =
                pace.pause(start + elapsed, bytes, MIB + written / batch_bytes * batch_bytes);
            bytes = if pause.is_zero() { MIB / 8 } else { 0 };
            read += bytes;
            pauses += u64::from(!pause.is_zero());
            elapsed += pause.max(Duration::from_micros(100));
        }
        (read / MIB, pauses)
    }

    #[test]
    fn a_compaction_pauses_about_once_for_each_read() {
        for mib_per_second in [10, 20] {
            let (mib, pauses) = run(mib_per_second * MIB, MIB / 16, 0);
            let reads = mib * 8;
            assert!(pauses.abs_diff(reads) < reads / 5, "{pauses} pauses for {reads} reads");
        }
    }

    #[test]
    fn compactions_follow_the_writes() {
        assert_eq!(compacted(10 * MIB, 1, 0) / 10, 15);
        assert_eq!(compacted(110 * MIB, 1, 0) / 100, 16);
    }

    #[test]
    fn any_debt_is_paid_before_level_0_could_slow_writes() {
        let bytes_per_second = REPAYMENT_MEMTABLES as u64 * MEMTABLE / 10;
        for debt_mib in [256, 1_024, 4_096] {
            for batch_bytes in [1, 4 * MIB] {
                let compacted = compacted(bytes_per_second, batch_bytes, debt_mib * MIB);
                assert!(compacted >= debt_mib, "{compacted} of {debt_mib} MiB");
            }
        }
    }

    #[test]
    fn slow_writes_count_as_the_minimum_rate() {
        assert_eq!(compacted(2 * MIB, 1, 0) / 10, 6);
    }

    #[test]
    fn the_pace_does_not_depend_on_the_size_of_write_batches() {
        for bytes_per_second in [2 * MIB, 4 * MIB, 6 * MIB, 20 * MIB] {
            let steady = compacted(bytes_per_second, 1, 0);
            for batch_bytes in [MIB / 64, MIB / 4] {
                let batched = compacted(bytes_per_second, batch_bytes, 0);
                assert!(batched.abs_diff(steady) <= 2, "{batched} and {steady} MiB");
            }
        }
    }

    #[test]
    fn compactions_run_at_full_speed_under_few_writes() {
        assert!(compacted(0, 1, 0) > 11_000);
        assert!(compacted(10_000, 1, 0) > 11_000);
    }

    #[test]
    fn a_large_debt_is_paid_at_full_speed() {
        assert!(compacted(10 * MIB, 1, MAX_PACED_DEBT) < 2_000);
        assert!(compacted(10 * MIB, 1, MAX_PACED_DEBT + 1) > 12_000);
    }
}
