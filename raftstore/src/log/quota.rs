//! The log quotas: limits on the total size of all regions' logs, on a store's disk and in its
//! memory.
//!
//! A region keeps the entries that a follower still needs. That must not fill the disk, however
//! many regions a store has and however many of their followers are unreachable. So each log's
//! approximate size is tracked here, and a log that is large relative to the others is truncated
//! sooner.
//!
//! Entries kept for unreachable stores may use half of the disk quota. A further quarter is for
//! followers that are receiving a snapshot, and will need the log from its index on. The last
//! quarter is for truncated entries that are still in RocksDB's files: see `reclaimer.rs`.
//!
//! A witness's log, which other replicas may need in full, is exempt from the quota
//! (`LogUsage::keep`). While a replica is unreachable, that log may grow far larger than all
//! others, and they must not be penalised for it.
//!
//! In memory, a region caches its newest entries until they are applied, and for followers that lag
//! a little. The more regions do so, the fewer entries each may keep. The rest are read back from
//! disk.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use esker_common::quota::{Permit, Quota};

use crate::config::{MAX_LAG_BYTES, MIN_THROTTLE_DELAY};

/// A log smaller than this is never worth a truncation entry, however many logs there are. The
/// value is only slightly more than such an entry takes, because logs that are never truncated must
/// not use up the quota, or writes would stay throttled.
const MIN_SHARE_BYTES: u64 = 512;

/// How many times [`MIN_THROTTLE_DELAY`] may be doubled. The delay must stay below the two seconds
/// after which a client retries a write.
const MAX_THROTTLE_DOUBLINGS: u64 = 4;

/// The total size of a store's logs, and its limit.
#[derive(Debug)]
pub struct LogQuota {
    all: Arc<Quota>,
    /// The part of `all` that is exempt, because this store may not truncate those logs on its own.
    kept: Arc<Quota>,
    logs: AtomicU64,
}

impl LogQuota {
    pub fn new(limit: u64) -> Arc<LogQuota> {
        let (all, kept) = (Quota::new(to_usize(limit)), Quota::new(usize::MAX));
        Arc::new(LogQuota { all, kept, logs: AtomicU64::new(0) })
    }

    fn limit(&self) -> u64 {
        self.all.limit() as u64
    }

    /// The total size of all logs.
    pub fn bytes(&self) -> u64 {
        self.all.used() as u64
    }

    /// The total size of the logs that count against the limit.
    fn limited(&self) -> u64 {
        // Saturate, because the two counters are not updated atomically.
        self.bytes().saturating_sub(self.kept.used() as u64)
    }

    /// Whether the logs are too large to be kept for unreachable followers.
    pub fn is_full(&self) -> bool {
        self.limited() > self.limit() / 2
    }

    /// Whether the logs are too large to be kept even for followers that are receiving a snapshot.
    pub fn is_exhausted(&self) -> bool {
        self.limited() > self.limit() / 4 * 3
    }

    /// The size above which writes are throttled, while followers are receiving snapshots that are
    /// `percent` sent. It is always below the size that exhausts the logs, even at 100 percent,
    /// because a follower that has received its snapshot must still install it and catch up.
    fn most(&self, percent: u64) -> u64 {
        self.limit() / 2 + self.limit() / 800 * percent.min(100)
    }

    /// The amount of truncatable log that is worth a truncation entry. With this threshold, all
    /// logs together take about half of the limit.
    pub fn share(&self) -> u64 {
        let logs = self.logs.load(Ordering::Relaxed).max(1);
        (self.limit() / 4 / logs).max(MIN_SHARE_BYTES)
    }

    /// The lag in bytes up to which the log is kept for a responsive follower, however little quota
    /// is left.
    pub fn close_lag(&self) -> u64 {
        MAX_LAG_BYTES.min(self.limit() / 8)
    }

    /// How many bytes of truncated entries may remain in the log's files.
    pub fn waste(&self) -> u64 {
        self.limit() / 4
    }
}

/// One region's part of a log quota. It is released when this is dropped.
#[derive(Debug)]
pub struct LogUsage {
    space: Arc<LogQuota>,
    bytes: Permit,
    /// A second charge of the same size, present while the log is exempt from the limit.
    kept: Option<Permit>,
}

impl LogUsage {
    pub fn new(space: Arc<LogQuota>, bytes: u64) -> LogUsage {
        space.logs.fetch_add(1, Ordering::Relaxed);
        let bytes = space.all.force_acquire(to_usize(bytes));
        LogUsage { space, bytes, kept: None }
    }

    pub fn space(&self) -> &LogQuota {
        &self.space
    }

    pub fn bytes(&self) -> u64 {
        self.bytes.bytes() as u64
    }

    /// Sets whether the log is exempt from the limit, because the store may not truncate it on its
    /// own. Only the disk's size bounds it then.
    pub fn keep(&mut self, is_kept: bool) {
        if is_kept != self.kept.is_some() {
            self.kept = is_kept.then(|| self.space.kept.force_acquire(self.bytes.bytes()));
        }
    }

    /// Whether this log counts against the limit, and has reached its share.
    pub fn is_large(&self) -> bool {
        self.kept.is_none() && self.bytes() >= self.space.share()
    }

    /// Whether the quota is full, and this log is one of the large ones that cause it.
    pub fn is_too_large(&self) -> bool {
        self.space.is_full() && self.is_large()
    }

    /// The delay between two write entries, if this is a large log and the logs are over their
    /// quota. `percent` is the progress of the snapshots that the region's followers are receiving,
    /// or 100 if there are none. The further over quota, the longer the delay, so that a log does
    /// not exhaust the quota before the snapshots arrive.
    pub fn pause(&self, percent: u64) -> Option<Duration> {
        let over = self.space.limited().saturating_sub(self.space.most(percent));
        if over == 0 || !self.is_large() {
            return None;
        }
        let steps = over / (self.space.limit() / 64).max(1);
        Some(MIN_THROTTLE_DELAY.saturating_mul(1 << steps.min(MAX_THROTTLE_DOUBLINGS)))
    }

    pub fn set(&mut self, bytes: u64) {
        self.bytes.resize(to_usize(bytes));
        if let Some(kept) = &mut self.kept {
            kept.resize(to_usize(bytes));
        }
    }

    /// The size that this log may have: half of what the other logs leave free. If every log keeps
    /// to this, the total stays within the limit however many there are, and a few busy logs can
    /// use most of it.
    pub fn allowance(&self) -> u64 {
        let all = self.space.bytes();
        self.space.limit().saturating_sub(all.saturating_sub(self.bytes())) / 2
    }
}

impl Drop for LogUsage {
    fn drop(&mut self) {
        self.space.logs.fetch_sub(1, Ordering::Relaxed);
    }
}

fn to_usize(bytes: u64) -> usize {
    usize::try_from(bytes).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn logs_share_what_there_is_and_give_it_back() {
        let space = LogQuota::new(100 * MIB);
        let mut first = LogUsage::new(space.clone(), 0);
        assert_eq!(space.share(), 25 * MIB);
        first.set(40 * MIB);
        let second = LogUsage::new(space.clone(), 11 * MIB);
        assert!(space.is_full() && !space.is_exhausted());
        assert_eq!(space.share(), 25 * MIB / 2);
        first.set(30 * MIB);
        assert!(!space.is_full());
        drop((first, second));
        assert_eq!(space.bytes(), 0);
        assert_eq!(space.share(), 25 * MIB);
        let _many: Vec<_> = (0..100_000).map(|_| LogUsage::new(space.clone(), 0)).collect();
        assert_eq!(space.share(), MIN_SHARE_BYTES);
    }

    #[test]
    fn many_logs_that_are_too_small_to_be_shortened_slow_no_writes() {
        let space = LogQuota::new(64 * MIB);
        let mut parts: Vec<_> = (0..30_000).map(|_| LogUsage::new(space.clone(), 0)).collect();
        for part in &mut parts {
            part.set(space.share() - 1);
        }
        let busy = LogUsage::new(space.clone(), 8 * MIB);
        assert!(busy.pause(0).is_none() && !space.is_full());
    }

    #[test]
    fn a_large_log_gets_more_quota_as_its_snapshots_progress() {
        let space = LogQuota::new(400 * MIB);
        let mut large = LogUsage::new(space.clone(), 240 * MIB);
        let small = LogUsage::new(space.clone(), MIB);
        assert!(large.pause(0) > large.pause(80) && large.pause(80) == Some(MIN_THROTTLE_DELAY));
        assert!(large.pause(82).is_none() && !space.is_exhausted());
        assert!(small.pause(0).is_none(), "it is not the one that takes the quota");
        large.set(400 * MIB);
        assert!(large.pause(100) > Some(10 * MIN_THROTTLE_DELAY) && space.is_exhausted());
    }

    #[test]
    fn a_retained_log_uses_no_quota_of_the_others() {
        let space = LogQuota::new(100 * MIB);
        let mut witness = LogUsage::new(space.clone(), 200 * MIB);
        let mut other = LogUsage::new(space.clone(), 30 * MIB);
        assert!(other.pause(100).is_some() && witness.is_too_large());
        witness.keep(true);
        witness.set(300 * MIB);
        assert!(!space.is_full() && other.pause(0).is_none());
        assert_eq!(space.bytes(), 330 * MIB, "it is on the disk");
        other.set(80 * MIB);
        assert!(other.pause(100).is_some() && other.is_too_large());
        assert!(witness.pause(100).is_none() && !witness.is_too_large());
        witness.keep(false);
        witness.set(10 * MIB);
        drop(other);
        assert!(!space.is_full());
        witness.keep(true);
        drop(witness);
        assert_eq!((space.bytes(), space.limited()), (0, 0));
        let _next = LogUsage::new(space.clone(), 60 * MIB);
        assert!(space.is_full());
    }

    #[test]
    fn logs_that_keep_to_their_allowance_stay_within_the_limit() {
        let space = LogQuota::new(100 * MIB);
        let mut parts: Vec<_> = (0..1_000).map(|_| LogUsage::new(space.clone(), 0)).collect();
        assert_eq!(parts[0].allowance(), 50 * MIB);
        for part in &mut parts {
            part.set(part.allowance().min(8 * MIB));
        }
        assert!(space.bytes() <= 100 * MIB);
        parts.truncate(1);
        assert_eq!(parts[0].allowance(), 50 * MIB, "the others gave theirs back");
    }
}
