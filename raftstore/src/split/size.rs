//! The size estimate of a region on this store.
//!
//! The engine's estimate is cheap, but it includes overwritten values until they are compacted, and
//! is coarse for data that is still in memory. So it decides only when the region's pairs are worth
//! counting exactly. After that, written bytes are added to the count, until the sum calls for
//! another count.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use crate::config::RegionSizes;

/// The size of one region, in bytes except for the key counts. No field is exact while the region
/// is being written to.
#[derive(Debug)]
pub struct RegionSize {
    /// The engine's estimate. It is at least one, and zero means that there is none yet.
    estimate: AtomicU64,
    /// The size of the keys and values at the last count. Zero if they have not been counted.
    counted: AtomicU64,
    /// The bytes written since that count, or since the region arrived on this store.
    written: AtomicU64,
    /// The bytes written before that.
    written_earlier: AtomicU64,
    /// The bytes that must be written before the next count.
    recount_after: AtomicU64,
    /// The number of keys estimated from the engine's average, used until they are counted.
    guessed_keys: AtomicU64,
    /// The number of keys at the last count, plus one. Zero if they have not been counted.
    counted_keys: AtomicU64,
}

impl RegionSize {
    pub fn unknown() -> RegionSize {
        let zero = || AtomicU64::new(0);
        RegionSize {
            estimate: zero(),
            counted: zero(),
            written: zero(),
            written_earlier: zero(),
            recount_after: zero(),
            guessed_keys: zero(),
            counted_keys: zero(),
        }
    }

    /// Discards all sizes, after the region's range or data has been replaced.
    pub fn forget(&self) {
        self.take_written(u64::MAX);
        let RegionSize { estimate, counted, recount_after, guessed_keys, counted_keys, .. } = self;
        for part in [estimate, counted, recount_after, guessed_keys, counted_keys] {
            part.store(0, Relaxed);
        }
    }

    pub fn estimate(&self) -> Option<u64> {
        Some(self.estimate.load(Relaxed)).filter(|bytes| *bytes > 0)
    }

    pub fn set_estimate(&self, bytes: u64) {
        self.estimate.store(bytes.max(1), Relaxed);
    }

    /// The approximate number of keys in the region. Zero if it is not known yet.
    pub fn keys(&self) -> u64 {
        self.counted_keys().unwrap_or_else(|| self.guessed_keys.load(Relaxed))
    }

    pub(crate) fn counted_keys(&self) -> Option<u64> {
        self.counted_keys.load(Relaxed).checked_sub(1)
    }

    pub(crate) fn set_counted_keys(&self, keys: u64) {
        self.counted_keys.store(keys + 1, Relaxed);
    }

    pub(crate) fn set_guessed_keys(&self, keys: u64) {
        self.guessed_keys.store(keys, Relaxed);
    }

    pub fn written(&self) -> u64 {
        self.written.load(Relaxed)
    }

    /// The total bytes written since the replica arrived on this store. Neither a count nor a split
    /// resets it.
    pub(crate) fn total_written(&self) -> u64 {
        self.written_earlier.load(Relaxed) + self.written()
    }

    pub fn add_written(&self, bytes: u64) {
        self.written.fetch_add(bytes, Relaxed);
    }

    /// Records a count that did not lead to a split. `written_before` is the value of `written`
    /// when the count began.
    pub fn set_counted(&self, bytes: u64, written_before: u64, sizes: &RegionSizes) {
        let before = self.counted.swap(bytes.max(1), Relaxed);
        // Back off if the writes did not grow the region. When the same keys are overwritten,
        // counting costs more than it tells.
        let has_grown = before == 0 || bytes.saturating_sub(before) >= written_before / 2;
        let recount_after = if has_grown { 0 } else { self.recount_after.load(Relaxed) * 2 };
        let recount_after = recount_after.clamp(sizes.target / 2, sizes.target.saturating_mul(2));
        self.recount_after.store(recount_after, Relaxed);
        self.take_written(written_before);
    }

    /// Subtracts up to `bytes` from [`written`](Self::written), without changing the total.
    fn take_written(&self, bytes: u64) {
        let before = self.written.update(Relaxed, Relaxed, |written| written.saturating_sub(bytes));
        self.written_earlier.fetch_add(before.min(bytes), Relaxed);
    }

    /// Whether the region may have outgrown the maximum size, and so should be counted.
    pub fn may_be_too_large(&self, sizes: &RegionSizes) -> bool {
        let RegionSizes { max, .. } = *sizes;
        let (counted, written) = (self.counted.load(Relaxed), self.written());
        if counted > 0 {
            return written >= self.recount_after.load(Relaxed) && counted + written >= max;
        }
        let estimate = self.estimate().unwrap_or(0);
        // Require some writes, so that an idle region is not counted merely because its store has
        // started.
        let has_grown = written >= sizes.growth();
        estimate.max(written) >= max || has_grown && estimate >= max / 2
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SIZES: RegionSizes = RegionSizes { target: 96, max: 144 };

    /// Otherwise the usage checker would mistake a busy region for an idle one, and compact it.
    #[test]
    fn the_total_of_the_writes_survives_a_count_and_a_split() {
        let size = RegionSize::unknown();
        size.add_written(20);
        size.set_counted(130, 12, &SIZES);
        assert_eq!((size.written(), size.total_written()), (8, 20));
        size.forget();
        size.add_written(3);
        assert_eq!((size.written(), size.total_written()), (3, 23));
    }

    #[test]
    fn a_region_is_counted_when_it_may_be_too_large_and_not_again_before_much_was_written() {
        let size = RegionSize::unknown();
        size.set_estimate(143);
        assert!(!size.may_be_too_large(&SIZES), "nothing was written to it");
        size.add_written(12);
        assert!(size.may_be_too_large(&SIZES));
        size.add_written(8);
        size.set_counted(130, 12, &SIZES);
        assert!(!size.may_be_too_large(&SIZES));
        size.add_written(39);
        assert!(!size.may_be_too_large(&SIZES), "its values may have been written over");
        size.add_written(1);
        assert!(size.may_be_too_large(&SIZES));
        // The last writes did not grow the region by even half their size, so the next count comes
        // later.
        size.set_counted(140, 48, &SIZES);
        size.add_written(95);
        assert!(!size.may_be_too_large(&SIZES));
        size.add_written(1);
        assert!(size.may_be_too_large(&SIZES));
        size.forget();
        assert!(!size.may_be_too_large(&SIZES));
        size.set_estimate(200);
        assert!(size.may_be_too_large(&SIZES), "it came as files");
    }

    #[test]
    fn written_bytes_make_up_for_a_low_estimate() {
        let size = RegionSize::unknown();
        size.set_estimate(10);
        size.add_written(143);
        assert!(!size.may_be_too_large(&SIZES));
        size.add_written(1);
        assert!(size.may_be_too_large(&SIZES));
    }
}
