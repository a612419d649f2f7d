//! The compaction pacer, which spreads an engine's compactions over the writes that cause them.
//!
//! RocksDB compacts at full speed and then idles, and all replicas of a region do so at the same time.
//! Where processors or the disk are the limit, such a burst halves the rate of requests. So compactions
//! may read only some bytes for each byte of the WALs. That ratio grows with the compaction debt, so they
//! keep up with any write rate and any write amplification. RocksDB's rate limiter needs to be told the
//! disk's speed, and limits flushes too.
//!
//! `pacer.cc` connects this to RocksDB's events and to the reads of SST files.

use std::ffi::c_void;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use librocksdb_sys::rocksdb_options_t;
use parking_lot::Mutex;
use rocksdb::{AsRawPtr, Options};

/// The bytes that compactions may read for each byte of the WALs when there is no debt.
const MIN_RATIO: f64 = 1.5;
/// The ratio is higher by as much as pays the debt while this many memtables fill. So no compaction
/// holds its thread for long enough that level 0 of another family could slow writes.
const REPAYMENT_MEMTABLES: f64 = 16.0;
/// A larger debt is not paced. It is a quarter of that at which RocksDB slows writes, which large
/// memtables and a high write amplification would otherwise reach.
const MAX_PACED_DEBT: u64 = 16 << 30;
/// Compactions are paced for [`BUSY_PERIOD`] each time the WALs have grown by this much.
const BUSY_WAL_BYTES: u64 = 1 << 20;
const BUSY_PERIOD: Duration = Duration::from_secs(1);
/// Slower WALs count as this fast, which bounds how long a compaction holds a shared thread.
const MIN_WAL_BYTES_PER_SECOND: f64 = (4 << 20) as f64;
/// How far compactions may be ahead of their pace.
const MAX_ADVANCE_BYTES: f64 = (256 << 10) as f64;
/// Compactions may save up the credit for this much of the WALs, which grow by up to a MiB at once.
const MAX_SAVED_WAL_BYTES: f64 = (2 << 20) as f64;
/// A compaction that is ahead asks again after so long.
const PAUSE: Duration = Duration::from_millis(2);

static SUSPENSIONS: AtomicUsize = AtomicUsize::new(0);

/// Suspends pacing while something waits for a compaction. It applies to all engines of the process,
/// because they share the threads that compact.
pub(crate) struct Suspension(());

impl Suspension {
    pub fn begin() -> Suspension {
        SUSPENSIONS.fetch_add(1, Ordering::Relaxed);
        Suspension(())
    }
}

impl Drop for Suspension {
    fn drop(&mut self) {
        SUSPENSIONS.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A token bucket that the compactions of one engine share.
pub(crate) struct Pacer {
    repayment_bytes: f64,
    bucket: Mutex<Bucket>,
}

#[derive(Default)]
struct Bucket {
    /// The bytes that compactions may read before they are ahead of their pace.
    credit: f64,
    refilled_at: Option<Instant>,
    /// What had been logged at the last refill.
    wal_bytes: u64,
    /// The same when the present busy period began.
    busy_from_bytes: u64,
    busy_until: Option<Instant>,
    /// RocksDB's estimate of the bytes that compactions have yet to read.
    debt: u64,
    /// While the engine delays or stops writes.
    stall: Option<Suspension>,
}

impl Pacer {
    pub fn new(memtable_bytes: usize) -> Arc<Pacer> {
        let repayment_bytes = memtable_bytes.max(1) as f64 * REPAYMENT_MEMTABLES;
        Arc::new(Pacer { repayment_bytes, bucket: Mutex::default() })
    }

    /// Paces the compactions of a database that uses the [file system](crate::file_system).
    pub fn install(self: Arc<Self>, database: &mut Options) {
        let calls = Calls { pacer: Arc::into_raw(self).cast(), set_debt, pause_micros, forget };
        // Safety: the listener copies the calls. It has a count of the pacer, which it gives back by
        // `forget`.
        unsafe { esker_pace_compactions(database.as_raw_ptr(), &calls) };
    }

    fn set_debt(&self, debt: u64, is_stalled: bool) {
        let mut bucket = self.bucket.lock();
        (bucket.debt, bucket.stall) = (debt, is_stalled.then(Suspension::begin));
    }

    /// Charges `bytes` to a compaction, and returns how long it waits before it asks again.
    /// `wal_bytes` is all that the process has logged.
    fn pause(
        &self,
        now: Instant,
        bytes: u64,
        wal_bytes: u64,
        is_suspended: bool,
    ) -> Option<Duration> {
        let bucket = &mut *self.bucket.lock();
        // Another compaction may have read the clock and the count later, and come here first.
        let refilled_at = bucket.refilled_at.unwrap_or(now);
        let elapsed = now.saturating_duration_since(refilled_at);
        let logged = wal_bytes.saturating_sub(bucket.wal_bytes);
        bucket.refilled_at = Some(refilled_at + elapsed);
        bucket.wal_bytes += logged;
        if bucket.wal_bytes - bucket.busy_from_bytes >= BUSY_WAL_BYTES {
            bucket.busy_from_bytes = bucket.wal_bytes;
            bucket.busy_until = Some(now + BUSY_PERIOD);
        }
        let is_busy = bucket.busy_until.is_some_and(|until| now < until);
        if !is_busy || is_suspended || bucket.debt > MAX_PACED_DEBT {
            return None;
        }
        let ratio = MIN_RATIO + bucket.debt as f64 / self.repayment_bytes;
        let earned = ratio * (logged as f64).max(MIN_WAL_BYTES_PER_SECOND * elapsed.as_secs_f64());
        bucket.credit = (bucket.credit + earned - bytes as f64).min(ratio * MAX_SAVED_WAL_BYTES);
        (bucket.credit < -MAX_ADVANCE_BYTES).then_some(PAUSE)
    }
}

/// As `pacer.cc` has it.
#[repr(C)]
struct Calls {
    pacer: *const c_void,
    set_debt: unsafe extern "C" fn(*const c_void, u64, bool),
    pause_micros: unsafe extern "C" fn(*const c_void, u64, u64) -> u64,
    forget: unsafe extern "C" fn(*const c_void),
}

unsafe extern "C" {
    fn esker_pace_compactions(database: *mut rocksdb_options_t, calls: *const Calls);
}

unsafe extern "C" fn set_debt(pacer: *const c_void, debt: u64, is_stalled: bool) {
    // Safety: the listener that calls this has a count of the pacer.
    unsafe { &*pacer.cast::<Pacer>() }.set_debt(debt, is_stalled);
}

unsafe extern "C" fn pause_micros(pacer: *const c_void, bytes: u64, wal_bytes: u64) -> u64 {
    // Safety: the listener that calls this has a count of the pacer.
    let pacer = unsafe { &*pacer.cast::<Pacer>() };
    let is_suspended = SUSPENSIONS.load(Ordering::Relaxed) > 0;
    let pause = pacer.pause(Instant::now(), bytes, wal_bytes, is_suspended);
    pause.map_or(0, |pause| pause.as_micros() as u64)
}

unsafe extern "C" fn forget(pacer: *const c_void) {
    // Safety: the count comes from `install`, and the listener is being destroyed.
    drop(unsafe { Arc::from_raw(pacer.cast::<Pacer>()) });
}

#[cfg(test)]
mod tests {
    use rocksdb::{DB, WaitForCompactOptions};

    use super::*;
    use crate::file_system;

    const MIB: u64 = 1 << 20;
    const MEMTABLE: u64 = 64 * MIB;

    /// The MiB that a compaction reads in ten seconds, of 12,500 that it could. The WAL grows by
    /// `record_bytes` at a time.
    fn compacted(wal_bytes_per_second: u64, record_bytes: u64, debt: u64) -> u64 {
        let (pacer, start) = (Pacer::new(MEMTABLE as usize), Instant::now());
        pacer.set_debt(debt, false);
        let (mut elapsed, mut read, mut bytes) = (Duration::ZERO, 0, 0);
        while elapsed < Duration::from_secs(10) {
            let logged = wal_bytes_per_second * elapsed.as_millis() as u64 / 1_000;
            let wal_bytes = MIB + logged / record_bytes * record_bytes;
            let pause = pacer.pause(start + elapsed, bytes, wal_bytes, false);
            bytes = if pause.is_none() { MIB / 8 } else { 0 };
            read += bytes;
            elapsed += pause.unwrap_or(Duration::from_micros(100));
        }
        read / MIB
    }

    #[test]
    fn compactions_follow_the_wal() {
        assert_eq!(compacted(10 * MIB, 1, 0) / 10, 15);
        assert_eq!(compacted(110 * MIB, 1, 0) / 100, 16);
    }

    #[test]
    fn any_debt_is_paid_before_level_0_could_slow_writes() {
        let wal_bytes_per_second = REPAYMENT_MEMTABLES as u64 * MEMTABLE / 10;
        for debt_mib in [256, 1_024, 4_096] {
            for record_bytes in [1, MIB] {
                let compacted = compacted(wal_bytes_per_second, record_bytes, debt_mib * MIB);
                assert!(compacted >= debt_mib, "{compacted} of {debt_mib} MiB");
            }
        }
    }

    #[test]
    fn a_slow_wal_counts_as_the_minimum_rate() {
        assert_eq!(compacted(2 * MIB, 1, 0) / 10, 6);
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

    #[test]
    fn a_write_stall_suspends_pacing() {
        let (pacer, now) = (Pacer::new(MEMTABLE as usize), Instant::now());
        assert_eq!(pacer.pause(now, 10 * MIB, MIB, false), Some(PAUSE));
        pacer.set_debt(0, true);
        assert_eq!(pacer.pause(now, MIB, MIB, SUSPENSIONS.load(Ordering::Relaxed) > 0), None);
        pacer.set_debt(0, false);
        assert!(pacer.bucket.lock().stall.is_none());
    }

    #[test]
    fn only_automatic_compactions_ask_the_pacer() {
        let (dir, pacer) = (tempfile::tempdir().unwrap(), Pacer::new(MEMTABLE as usize));
        let mut options = Options::default();
        options.create_if_missing(true);
        options.set_level_zero_file_num_compaction_trigger(3);
        file_system::install(&mut options, false);
        pacer.clone().install(&mut options);
        let db = DB::open(&options, dir.path()).unwrap();
        let flush_files = |count| {
            for _ in 0..count {
                db.put("key", "value").unwrap();
                db.flush().unwrap();
            }
            db.wait_for_compact(&WaitForCompactOptions::default()).unwrap();
        };
        let was_asked = || pacer.bucket.lock().refilled_at.is_some();

        flush_files(2);
        db.compact_range(None::<&[u8]>, None::<&[u8]>);
        assert_eq!(db.get("key").unwrap().unwrap(), b"value");
        assert!(!was_asked());
        flush_files(3);
        assert!(was_asked());

        drop((db, options));
        assert_eq!(Arc::strong_count(&pacer), 1);
    }
}
