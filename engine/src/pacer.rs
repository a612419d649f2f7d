//! The pacer, which spreads an engine's flushes and compactions over the writes that cause them.
//!
//! RocksDB flushes and compacts at full speed and then idles, and all replicas of a region do so at the
//! same time. Where processors or the disk are the limit, such a burst halves the rate of requests, and
//! makes each sync of the log wait for the disk. So both get a budget in proportion to the bytes
//! written to the engine, which keeps up with any write rate. RocksDB's own rate limiter is not used,
//! because it must be told the disk's speed.
//!
//! `pacer.cc` connects this to RocksDB's events and to the reads and writes of SST files. It also gives each
//! engine background threads of its own, so that none waits for another's paced job.

mod compactions;
mod flushes;

use std::ffi::c_void;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::{Duration, Instant};

use librocksdb_sys::rocksdb_options_t;
use parking_lot::Mutex;
use rocksdb::{AsRawPtr, Options};

use self::compactions::CompactionPace;
use self::flushes::FlushPace;
use crate::callback;

/// The longest delay before a suspension takes effect.
const MAX_PACING_TIMEOUT: Duration = Duration::from_secs(24 * 3_600);

/// The times at which the [`Suspension`]s of one kind take effect.
#[derive(Default)]
struct Suspensions(Mutex<Vec<Instant>>);

impl Suspensions {
    fn begin(&self, after: Duration) -> Suspension<'_> {
        let from = Instant::now() + after.min(MAX_PACING_TIMEOUT);
        self.0.lock().push(from);
        Suspension { all: self, from }
    }

    fn is_in_effect(&self) -> bool {
        self.0.lock().iter().any(|from| *from <= Instant::now())
    }
}

/// Suspends pacing until it is dropped.
pub(crate) struct Suspension<'a> {
    all: &'a Suspensions,
    from: Instant,
}

impl Drop for Suspension<'_> {
    fn drop(&mut self) {
        let mut all = self.all.0.lock();
        if let Some(at) = all.iter().position(|from| *from == self.from) {
            all.swap_remove(at);
        }
    }
}

/// When the flush of a full memtable begins.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum FlushStart {
    Immediate,
    /// When the next memtable is full too, so that the [filter](crate::flush_filter) drops more. Only
    /// for an engine with one column family.
    Delayed,
}

/// The pacer of one engine.
pub(crate) struct Pacer {
    /// The bytes that were written to the engine.
    written: AtomicU64,
    /// The bytes written, plus the equivalent of other changes that fill memtables, such as range
    /// deletions.
    filled: AtomicU64,
    flush_start: FlushStart,
    flushes: Mutex<FlushPace>,
    compactions: Mutex<CompactionPace>,
    /// The suspensions of flush pacing alone, and those of all pacing.
    flush_suspensions: Suspensions,
    suspensions: Suspensions,
    /// Whether the engine delays or stops writes.
    is_stalled: AtomicBool,
}

impl Pacer {
    pub fn new(memtable_bytes: usize, flush_start: FlushStart) -> Arc<Pacer> {
        Arc::new(Pacer {
            written: AtomicU64::new(0),
            filled: AtomicU64::new(0),
            flush_start,
            flushes: Mutex::default(),
            compactions: Mutex::new(CompactionPace::new(memtable_bytes)),
            flush_suspensions: Suspensions::default(),
            suspensions: Suspensions::default(),
            is_stalled: AtomicBool::new(false),
        })
    }

    /// Paces a database that uses the [file system](crate::file_system).
    pub fn install(self: &Arc<Self>, database: &mut Options) {
        let pacer = Arc::into_raw(Arc::clone(self)).cast();
        let calls = Calls {
            pacer,
            set_debt,
            compaction_pause,
            delays_flush,
            begin_flush,
            flush_pause,
            forget,
        };
        // Safety: the listener copies the calls. It holds a reference count of the pacer, which it
        // releases through `forget`.
        unsafe { esker_install_pacer(database.as_raw_ptr(), &calls) };
    }

    pub fn count_write(&self, bytes: usize) {
        self.written.fetch_add(bytes as u64, Relaxed);
        self.count_fill(bytes);
    }

    /// Counts a change that fills the memtable as much as a write of `bytes` would.
    pub fn count_fill(&self, bytes: usize) {
        self.filled.fetch_add(bytes as u64, Relaxed);
    }

    pub fn written_bytes(&self) -> u64 {
        self.written.load(Relaxed)
    }

    pub fn filled_bytes(&self) -> u64 {
        self.filled.load(Relaxed)
    }

    pub fn suspend_flushes(&self) -> Suspension<'_> {
        self.flush_suspensions.begin(Duration::ZERO)
    }

    pub fn suspend_all(&self) -> Suspension<'_> {
        self.suspend_all_after(Duration::ZERO)
    }

    pub fn suspend_all_after(&self, timeout: Duration) -> Suspension<'_> {
        self.suspensions.begin(timeout)
    }

    /// Ends pacing for good, because closing the engine waits for its flush.
    pub fn stop(&self) {
        std::mem::forget(self.suspend_all());
    }

    fn paces_compactions(&self) -> bool {
        !self.suspensions.is_in_effect() && !self.is_stalled.load(Relaxed)
    }

    fn paces_flushes(&self) -> bool {
        self.paces_compactions() && !self.flush_suspensions.is_in_effect()
    }

    fn delays_flush(&self) -> bool {
        self.flush_start == FlushStart::Delayed && self.paces_flushes()
    }

    fn set_debt(&self, debt: u64, is_stalled: bool) {
        self.compactions.lock().set_debt(debt);
        self.is_stalled.store(is_stalled, Relaxed);
    }

    /// Charges a read to a compaction, and returns how long it waits before it asks again.
    fn compaction_pause(&self, bytes: u64) -> Duration {
        if !self.paces_compactions() {
            return Duration::ZERO;
        }
        self.compactions.lock().pause(Instant::now(), bytes, self.written_bytes())
    }

    fn begin_flush(&self) {
        self.flushes.lock().begin(self.filled_bytes());
    }

    /// Charges a write to a flush, and returns how long it pauses.
    fn flush_pause(&self, bytes: u64) -> Duration {
        if !self.paces_flushes() {
            return Duration::ZERO;
        }
        self.flushes.lock().pause(Instant::now(), bytes, self.filled_bytes())
    }
}

/// Mirrors `esker_pacer_calls` in `pacer.cc`. Pauses are in microseconds.
#[repr(C)]
struct Calls {
    pacer: *const c_void,
    set_debt: unsafe extern "C" fn(*const c_void, u64, bool),
    compaction_pause: unsafe extern "C" fn(*const c_void, u64) -> u64,
    delays_flush: unsafe extern "C" fn(*const c_void) -> bool,
    begin_flush: unsafe extern "C" fn(*const c_void),
    flush_pause: unsafe extern "C" fn(*const c_void, u64) -> u64,
    forget: unsafe extern "C" fn(*const c_void),
}

unsafe extern "C" {
    fn esker_install_pacer(database: *mut rocksdb_options_t, calls: *const Calls);
}

unsafe extern "C" fn set_debt(pacer: *const c_void, debt: u64, is_stalled: bool) {
    // Safety: the listener that calls this holds a reference count of the pacer.
    let pacer = unsafe { &*pacer.cast::<Pacer>() };
    callback::or_default(|| pacer.set_debt(debt, is_stalled));
}

unsafe extern "C" fn compaction_pause(pacer: *const c_void, bytes: u64) -> u64 {
    // Safety: the listener that calls this holds a reference count of the pacer.
    let pacer = unsafe { &*pacer.cast::<Pacer>() };
    callback::or_default(|| pacer.compaction_pause(bytes).as_micros() as u64)
}

unsafe extern "C" fn delays_flush(pacer: *const c_void) -> bool {
    // Safety: the listener that calls this holds a reference count of the pacer.
    let pacer = unsafe { &*pacer.cast::<Pacer>() };
    callback::or_default(|| pacer.delays_flush())
}

unsafe extern "C" fn begin_flush(pacer: *const c_void) {
    // Safety: the listener that calls this holds a reference count of the pacer.
    let pacer = unsafe { &*pacer.cast::<Pacer>() };
    callback::or_default(|| pacer.begin_flush());
}

unsafe extern "C" fn flush_pause(pacer: *const c_void, bytes: u64) -> u64 {
    // Safety: the listener that calls this holds a reference count of the pacer.
    let pacer = unsafe { &*pacer.cast::<Pacer>() };
    callback::or_default(|| pacer.flush_pause(bytes).as_micros() as u64)
}

unsafe extern "C" fn forget(pacer: *const c_void) {
    // Safety: the reference count comes from `install`, and the listener is being destroyed.
    drop(unsafe { Arc::from_raw(pacer.cast::<Pacer>()) });
}

#[cfg(test)]
mod tests;
