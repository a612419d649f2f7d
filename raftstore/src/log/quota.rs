//! The log quotas: the size of all regions' logs together, on a store's disk and in its memory.
//!
//! A region keeps the entries that a follower still needs. However many regions a store has, and
//! however many of their followers are away, that must not fill the disk. So each log's size is
//! known here, about, and a log that is large beside the others is shortened sooner.
//!
//! Of what the logs may take on the disk, entries for stores that are away have a half. A quarter more is
//! for followers that get a snapshot, and then the log from where it ends. The rest is for entries that
//! were dropped and are still in RocksDB's files: see `reclaimer.rs`.
//!
//! The log of a witness, which others may need as it is, is in none of this (`LogUsage::keep`). While a
//! replica is away it may become much larger than all others, and these must not pay for it.
//!
//! In memory a region keeps the newest entries, for followers that lag a little and until they are
//! applied. When many regions do so, each keeps fewer, and reads the others back from the disk.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use esker_common::quota::{Permit, Quota};

use crate::config::{MAX_LAG_BYTES, MIN_THROTTLE_DELAY};

/// However many logs there are, one smaller than this is not worth the entry that shortens it. It
/// is little more than such entries take: logs that nobody shortens must not use up the quota, or
/// writes would stay slowed.
const MIN_SHARE_BYTES: u64 = 512;

/// How often [`MIN_THROTTLE_DELAY`] is doubled at most. A client waits two seconds for a write before it tries again.
const MAX_THROTTLE_DOUBLINGS: u64 = 4;

/// What the logs of a store take.
#[derive(Debug)]
pub struct LogQuota {
    all: Arc<Quota>,
    /// How many of them are in logs that this store may not shorten by itself.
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

    /// What all logs take.
    pub fn bytes(&self) -> u64 {
        self.all.used() as u64
    }

    /// The same without those that the limit is not for.
    fn limited(&self) -> u64 {
        // The two change one after the other.
        self.bytes().saturating_sub(self.kept.used() as u64)
    }

    /// Whether the logs take so much that they wait for no follower that is away.
    pub fn is_full(&self) -> bool {
        self.limited() > self.limit() / 2
    }

    /// Whether they take so much that they are not kept for followers that get a snapshot, either.
    pub fn is_exhausted(&self) -> bool {
        self.limited() > self.limit() / 4 * 3
    }

    /// What the logs may take while followers get snapshots of which so many hundredths are sent. Past that,
    /// writes are slowed. It is always less than what exhausts the logs: also when a snapshot has arrived, and
    /// its follower has yet to put it in place and to catch up.
    fn most(&self, percent: u64) -> u64 {
        self.limit() / 2 + self.limit() / 800 * percent.min(100)
    }

    /// So many bytes that can go are worth an entry: then all logs together take about half of what
    /// they may.
    pub fn share(&self) -> u64 {
        let logs = self.logs.load(Ordering::Relaxed).max(1);
        (self.limit() / 4 / logs).max(MIN_SHARE_BYTES)
    }

    /// With so many bytes, a follower that comes along is waited for however little quota there is.
    pub fn close_lag(&self) -> u64 {
        MAX_LAG_BYTES.min(self.limit() / 8)
    }

    /// So much may be in files and not be needed any more.
    pub fn waste(&self) -> u64 {
        self.limit() / 4
    }
}

/// What one region's log takes of it. The log gives it back when it goes.
#[derive(Debug)]
pub struct LogUsage {
    space: Arc<LogQuota>,
    bytes: Permit,
    /// The same bytes again, while the store may not shorten this log by itself.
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

    /// Whether this is a log that the store may not shorten by itself. Only the disk bounds it then.
    pub fn keep(&mut self, is_kept: bool) {
        if is_kept != self.kept.is_some() {
            self.kept = is_kept.then(|| self.space.kept.force_acquire(self.bytes.bytes()));
        }
    }

    /// Whether this log has a large part of what the limit is for.
    pub fn is_large(&self) -> bool {
        self.kept.is_none() && self.bytes() >= self.space.share()
    }

    /// Whether this log is among those that leave the others no quota.
    pub fn is_too_large(&self) -> bool {
        self.space.is_full() && self.is_large()
    }

    /// How long to wait between two entries of writes, if this log is among those that leave the
    /// others no quota. The region's followers get snapshots of which so many hundredths are sent;
    /// 100 where they get none. So a log does not use up its quota before the snapshots are there:
    /// the more it takes, the slower it grows.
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

    /// Half of what the others leave. While every log keeps to this, all together stay within the
    /// limit, however many there are, and a few that are busy may have most of it.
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
