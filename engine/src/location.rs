//! An open engine's identity: its name and directory, which every error and log line carries.
//!
//! RocksDB's errors flow in and [`EngineError`]s flow out. Every corruption among them sets the
//! engine's [`CorruptionLatch`], and a full disk is handled by its [`DiskFullPolicy`].

use std::path::{Path, PathBuf};

use crate::corruption::CorruptionLatch;
use crate::disk_full::DiskFullPolicy;
use crate::error::{EngineError, EngineName};

/// Where an engine's files are. Turns RocksDB's errors into ours.
pub(crate) struct Location {
    pub engine: EngineName,
    pub dir: PathBuf,
    /// Receives every corruption that is converted to an error here.
    pub corruption_latch: CorruptionLatch,
    pub disk_full_policy: DiskFullPolicy,
}

impl Location {
    /// `memtable_bytes` is the size of the engine's memtables.
    pub fn new(engine: EngineName, dir: &Path, memtable_bytes: usize) -> Location {
        let (dir, disk_full_policy) = (dir.to_path_buf(), DiskFullPolicy::new(memtable_bytes));
        Location { engine, dir, corruption_latch: CorruptionLatch::default(), disk_full_policy }
    }

    pub fn open_error(&self, error: rocksdb::Error) -> EngineError {
        EngineError::Open {
            engine: self.engine,
            dir: self.dir.clone(),
            reason: error.into_string(),
        }
    }

    /// For `map_err`. `action` is a noun for what was being done.
    pub fn error(&self, action: &'static str) -> impl Fn(rocksdb::Error) -> EngineError + '_ {
        move |error| {
            if error.kind() == rocksdb::ErrorKind::Corruption {
                self.corruption(action, error.into_string())
            } else {
                self.storage(action, error.into_string())
            }
        }
    }

    pub fn storage(&self, action: &'static str, reason: String) -> EngineError {
        EngineError::Storage { engine: self.engine, dir: self.dir.clone(), action, reason }
    }

    pub fn corruption(&self, action: &'static str, reason: String) -> EngineError {
        self.corruption_latch.report(&format!(
            "{} in {}: {reason}",
            self.engine,
            self.dir.display()
        ));
        EngineError::Corruption { engine: self.engine, dir: self.dir.clone(), action, reason }
    }

    /// Runs an operation that needs disk space, and retries it while the disk is full.
    pub fn retry_on_disk_full<T>(
        &self,
        mut attempt: impl FnMut() -> Result<T, EngineError>,
    ) -> Result<T, EngineError> {
        loop {
            match attempt() {
                Ok(done) => {
                    self.disk_full_policy.record_success(self.engine, &self.dir);
                    return Ok(done);
                }
                Err(error)
                    if error.is_no_space()
                        && self.disk_full_policy.wait(self.engine, &self.dir) => {}
                Err(error) => return Err(error),
            }
        }
    }
}
