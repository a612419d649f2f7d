//! Disk-full tracking: whether the disks of this store and of the others have space for more data.
//!
//! Part of each disk is reserved for work that must continue when the rest is full: deletes,
//! membership changes, elections, and the flushes and compactions that free space. While less than
//! this reserve is free, the disk counts as *full*, with two effects:
//!
//! - Leaders on this store refuse writes that add data, with `DiskFull`.
//! - The other stores are told in a [heartbeat](crate::quiesce::liveness) every second. Their
//!   leaders stop sending entries to this store, as long as the other replicas form a majority
//!   without it. If those are no majority, or commit nothing, the leaders refuse new data too, so
//!   that the few remaining entries can still reach a majority.
//!
//! The inputs are the free space that the node measures, and the reports of other stores. Peers
//! query the result. A disk that another program fills completely is handled by the engine, whose
//! writes wait for space.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use esker_model::StoreId;
use esker_mutants::bug;
use esker_raft::Time;
use parking_lot::Mutex;

/// The default reserve is the disk's size divided by this.
const RESERVE_DIVISOR: u64 = 20;
/// The bounds of the default reserve. The minimum covers a few memtables and the files of one
/// compaction.
const RESERVE_BYTES_RANGE: (u64, u64) = (512 << 20, 8 << 30);
/// A reserve never exceeds the disk's size divided by this, which matters on small disks. The first
/// divisor is for the default reserve, and the second for a configured one.
const MAX_RESERVE_DIVISOR: u64 = 4;
const MAX_SET_RESERVE_DIVISOR: u64 = 2;

/// How often a store announces that its disk is full, and how long an announcement stays valid.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(1);
const REPORT_TTL: Duration = Duration::from_secs(5);

/// The size and free space of a file system, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskSpace {
    /// Zero if the system does not report it.
    pub total: u64,
    /// The space that this process may still use.
    pub available: u64,
    /// Distinguishes this file system from those of all other hosts and disks. Zero if unknown.
    pub id: u64,
}

/// A change in the state of this store's disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// The free space has fallen below the reserve.
    Full { reserve: u64 },
    /// There is enough free space again.
    Recovered,
}

/// A store's knowledge of which disks are full: its own, and those of other stores.
#[derive(Debug)]
pub struct DiskFullTracker {
    /// See [`crate::config::StoreConfig::reserve_space`].
    reserve: u64,
    is_full: AtomicBool,
    /// When to announce next that this disk is full.
    announce_at: AtomicU64,
    /// The latest expiry in `others`. It is usually in the past, so most checks need no lock.
    others_until: AtomicU64,
    /// When each other store's announcement expires. It has at most one entry per store of the
    /// cluster.
    others: Mutex<HashMap<StoreId, Time>>,
}

impl DiskFullTracker {
    pub fn new(reserve: u64) -> DiskFullTracker {
        DiskFullTracker {
            reserve,
            is_full: AtomicBool::new(false),
            announce_at: AtomicU64::new(0),
            others_until: AtomicU64::new(0),
            others: Mutex::default(),
        }
    }

    /// The reserve for a disk of `total` bytes.
    fn reserve_of(&self, total: u64) -> u64 {
        match self.reserve {
            0 => (total / RESERVE_DIVISOR)
                .clamp(RESERVE_BYTES_RANGE.0, RESERVE_BYTES_RANGE.1)
                .min(total / MAX_RESERVE_DIVISOR),
            set => set.min(total / MAX_SET_RESERVE_DIVISOR),
        }
    }

    /// Records a measurement of free space, and returns the resulting change of state, if any.
    pub fn observe(&self, disk: DiskSpace) -> Option<Change> {
        if disk.total == 0 {
            // The system does not report the disk's size.
            return None;
        }
        let reserve = self.reserve_of(disk.total);
        let was_full = self.is_full();
        // Recovery needs a quarter more than the reserve, so that a disk at the limit does not
        // flap.
        let needed = if was_full { reserve + reserve / 4 } else { reserve };
        let is_full = disk.available < needed;
        bug!(StayFullForever, is_full = is_full || was_full);
        if is_full == was_full {
            return None;
        }
        self.is_full.store(is_full, Ordering::Release);
        // The gauge is a count, because one process may run several stores.
        let full = metrics::gauge!("esker_stores_with_full_disk");
        if is_full {
            full.increment(1.0);
            Some(Change::Full { reserve })
        } else {
            full.decrement(1.0);
            Some(Change::Recovered)
        }
    }

    /// Whether this store's disk is full.
    pub fn is_full(&self) -> bool {
        self.is_full.load(Ordering::Acquire)
    }

    /// Whether it is time to announce that this disk is full. Returns true once per interval.
    pub fn take_announcement(&self, now: Time) -> bool {
        let is_due = self.is_full() && now.0 >= self.announce_at.load(Ordering::Relaxed);
        if is_due {
            self.announce_at.store((now + ANNOUNCE_INTERVAL).0, Ordering::Relaxed);
        }
        is_due
    }

    /// Records another store's announcement that its disk is full.
    pub fn hear(&self, store: StoreId, now: Time) {
        let until = now + REPORT_TTL;
        self.others.lock().insert(store, until);
        self.others_until.fetch_max(until.0, Ordering::Release);
    }

    /// Whether the disk of any other store is full.
    pub fn is_any_other_full(&self, now: Time) -> bool {
        now.0 < self.others_until.load(Ordering::Acquire)
    }

    /// Whether the disk of this other store is full.
    pub fn is_other_full(&self, store: StoreId, now: Time) -> bool {
        self.is_any_other_full(now)
            && self.others.lock().get(&store).is_some_and(|until| now < *until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const GIB: u64 = 1 << 30;

    #[test]
    fn a_disk_is_full_below_its_reserve_and_recovers_a_quarter_above_it() {
        let space = DiskFullTracker::new(100 * MIB);
        let see =
            |available| space.observe(DiskSpace { total: GIB, available: available * MIB, id: 0 });
        assert_eq!(see(100), None);
        assert_eq!(see(99), Some(Change::Full { reserve: 100 * MIB }));
        assert!(space.is_full());
        assert_eq!(see(0), None);
        assert_eq!(see(124), None, "it would be full again at once");
        assert_eq!(see(125), Some(Change::Recovered));
        assert!(!space.is_full());
    }

    #[test]
    fn the_reserve_is_a_share_of_the_disk_within_limits() {
        let reserve = |set, total| DiskFullTracker::new(set).reserve_of(total);
        assert_eq!(reserve(0, 100 * GIB), 5 * GIB);
        assert_eq!(reserve(0, 4_000 * GIB), 8 * GIB);
        assert_eq!(reserve(0, 4 * GIB), 512 * MIB);
        assert_eq!(reserve(0, GIB), 256 * MIB);
        assert_eq!(reserve(2 * GIB, 100 * GIB), 2 * GIB);
        assert_eq!(reserve(2 * GIB, GIB), 512 * MIB, "something must be left");
        // A disk of unknown size is never full.
        assert_eq!(DiskFullTracker::new(0).observe(DiskSpace::default()), None);
    }

    #[test]
    fn a_full_disk_announcement_expires() {
        let (space, store) = (DiskFullTracker::new(0), StoreId(2));
        let at = |seconds: u64| Time(seconds * 1_000_000_000);
        assert!(!space.is_any_other_full(at(1)));
        space.hear(store, at(1));
        assert!(space.is_other_full(store, at(5)) && !space.is_other_full(StoreId(3), at(5)));
        space.hear(store, at(5));
        assert!(space.is_other_full(store, at(9)));
        assert!(!space.is_other_full(store, at(10)) && !space.is_any_other_full(at(10)));
    }

    #[test]
    fn a_full_store_says_so_once_a_second() {
        let space = DiskFullTracker::new(100 * MIB);
        let at = |ms: u64| Time(ms * 1_000_000);
        assert!(!space.take_announcement(at(5_000)));
        space.observe(DiskSpace { total: GIB, available: 0, id: 0 });
        let said =
            (0..60_u64).filter(|tick| space.take_announcement(at(5_000 + tick * 50))).count();
        assert_eq!(said, 3);
    }
}
