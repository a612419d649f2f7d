//! Full-disk handling: a write that fails for lack of space waits for free space, and is retried.
//!
//! A store refuses new data long before its disk is full. But another program may fill the disk within
//! a second, and a store that stopped then could not even restart. So a write that fails for lack of
//! space is retried until it succeeds. The call blocks meanwhile, so nothing is acknowledged early, and
//! nothing is lost.
//!
//! After the first such failure, RocksDB refuses all writes. It checks every five seconds whether a
//! memtable would fit on the disk. Once one does, it flushes its memtables, begins a new WAL, and
//! accepts writes again.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use crate::error::EngineName;

/// The interval between the attempts of a waiting write.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// How long RocksDB may refuse writes although there is free space. In some code paths it treats a full
/// disk as a fatal error, and does not recover until it is reopened.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);

/// Decides whether writes wait for free space, and tracks whether any is waiting.
#[derive(Default)]
pub struct DiskFullPolicy {
    /// The free space that RocksDB needs to recover.
    required_free_bytes: u64,
    waits_for_space: AtomicBool,
    /// Whether a write has failed for lack of space, and none has succeeded since.
    is_full: AtomicBool,
    outage: Mutex<Option<Outage>>,
    changed: Condvar,
}

struct Outage {
    began: Instant,
    /// When there was last too little free space.
    last_full: Instant,
}

impl DiskFullPolicy {
    /// For an engine with memtables of this size.
    pub(crate) fn new(memtable_bytes: usize) -> DiskFullPolicy {
        DiskFullPolicy {
            required_free_bytes: 2 * memtable_bytes as u64,
            ..DiskFullPolicy::default()
        }
    }

    /// Sets whether writes wait for free space. Initially they fail instead, because a failed start is
    /// simply repeated. A store that stops turns waiting off, which fails the waiting writes.
    pub fn set_wait_for_space(&self, waits_for_space: bool) {
        let _outage = self.outage.lock();
        self.waits_for_space.store(waits_for_space, Ordering::Release);
        self.changed.notify_all();
    }

    /// Waits for a moment. Returns whether to try again.
    pub(crate) fn wait(&self, engine: EngineName, dir: &Path) -> bool {
        let mut outage = self.outage.lock();
        if !self.waits_for_space.load(Ordering::Acquire) {
            return false;
        }
        let now = Instant::now();
        let known = outage.get_or_insert_with(|| {
            self.is_full.store(true, Ordering::Release);
            let dir = dir.display();
            tracing::error!("the disk of the {engine} in {dir} is full: its writes wait for space");
            Outage { began: now, last_full: now }
        });
        if free_bytes(dir) < self.required_free_bytes {
            known.last_full = now;
        }
        if now - known.last_full > RECOVERY_TIMEOUT {
            return false;
        }
        self.changed.wait_for(&mut outage, RETRY_INTERVAL);
        self.waits_for_space.load(Ordering::Acquire)
    }

    /// Records a successful write, which ends an outage.
    pub(crate) fn record_success(&self, engine: EngineName, dir: &Path) {
        if !self.is_full.load(Ordering::Acquire) {
            return;
        }
        if let Some(outage) = self.outage.lock().take() {
            self.is_full.store(false, Ordering::Release);
            let (dir, lasted) = (dir.display(), outage.began.elapsed());
            tracing::warn!(
                "the disk has free space again for the {engine} in {dir}, after {lasted:.1?}"
            );
        }
    }
}

/// The free space on the disk of `dir`, or zero if the system does not report it.
fn free_bytes(dir: &Path) -> u64 {
    rustix::fs::statvfs(dir).map_or(0, |space| space.f_bavail.saturating_mul(space.f_frsize))
}
