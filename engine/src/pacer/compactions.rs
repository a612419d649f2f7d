//! The pace of compactions: a token bucket that the engine's writes fill, and compactions' reads empty.
//!
//! The ratio between the two grows with the compaction debt, so it suits any write amplification.

use std::time::{Duration, Instant};

use crate::options::BACKGROUND_IO_BYTES;

/// The bytes that compactions may read for each byte written when there is no debt.
const MIN_RATIO: f64 = 1.5;
/// The ratio is raised enough to repay the debt while this many memtables fill. So no compaction holds
/// its thread until level 0 of another family slows writes.
const REPAYMENT_MEMTABLES: f64 = 32.0;
/// A larger debt is not paced. This is a quarter of the debt at which RocksDB slows writes, which large
/// memtables and a high write amplification would otherwise reach.
const MAX_PACED_DEBT: u64 = 16 << 30;
/// Each time this many bytes have been written, compactions are paced for [`BUSY_PERIOD`].
const BUSY_BYTES: u64 = 1 << 20;
const BUSY_PERIOD: Duration = Duration::from_secs(1);
/// Slower writes count as this fast, which bounds how long a compaction holds its thread.
const MIN_BYTES_PER_SECOND: f64 = (4 << 20) as f64;
/// How far compactions may be ahead of their pace.
const MAX_ADVANCE_BYTES: f64 = (256 << 10) as f64;
/// Compactions may save the credit for this many written bytes, because a single write may be that
/// large.
const MAX_SAVED_BYTES: f64 = (4 << 20) as f64;
/// A compaction that is ahead of its pace pauses until the writes should have earned this much credit,
/// which is one read. Shorter pauses would take a core from requests more often.
const PAUSE_BYTES: f64 = BACKGROUND_IO_BYTES as f64;
const MIN_PAUSE: Duration = Duration::from_millis(2);
const MAX_PAUSE: Duration = Duration::from_millis(10);

/// The bucket that the compactions of one engine share.
#[derive(Default)]
pub(super) struct CompactionPace {
    repayment_bytes: f64,
    /// The bytes that compactions may read before they are ahead of their pace.
    credit: f64,
    /// The bytes that the minimum rate has credited beyond the actual writes. Later writes earn no
    /// credit for them.
    counted_ahead: f64,
    pub refilled_at: Option<Instant>,
    /// The engine's total of written bytes at the last refill.
    written: u64,
    /// The engine's total of written bytes when the current busy period began.
    busy_from_bytes: u64,
    busy_until: Option<Instant>,
    /// The time per written byte, measured between the starts of the last two busy periods.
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

    /// Returns the MiB that the compaction reads, and the number of its pauses.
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
