//! The assembly of a store: its engines, workers, log writer and apply workers.
//!
//! [`Store::open`] restores every region from disk and returns the parts without
//! running them. [`Store::start`] gives each a thread; a test that wants to decide
//! what happens when takes the parts and calls their `turn`s itself.

mod assembly;
pub mod config;
pub(crate) mod failure;
pub(crate) mod id_hash;
pub(crate) mod journal;
pub mod migration;
pub(crate) mod poller;
pub(crate) mod prefetch;
pub(crate) mod recovery;
pub(crate) mod shared;
pub mod state;
pub(crate) mod threads;
pub(crate) mod usage;

use std::path::PathBuf;
use std::sync::Arc;

use esker_engine::{KvEngine, LogEngine};
use esker_model::{Clock, StoreId};

use crate::apply::SharedApplier;
use crate::config::StoreConfig;
use crate::consistency::Checker;
use crate::error::StoreError;
use crate::log::fetcher::Fetcher;
use crate::log::flusher::Flusher;
use crate::log::reclaimer::Reclaimer;
use crate::log::writer::LogWriter;
use crate::router::StoreHandle;
use crate::router::outbox::Outbox;
use crate::snapshot::installer::Installer;
use crate::split::size_scan::SizeScanner;
use crate::store::shared::Shared;
use crate::store::threads::RunningStore;
use crate::store::usage::UsageChecker;
use crate::worker::Worker;

/// What a store is made of, before it runs.
pub struct Parts {
    pub store: StoreId,
    pub kv: KvEngine,
    pub log: LogEngine,
    /// Where received snapshots wait; must be empty of all but what the journal names.
    pub snapshots: PathBuf,
    pub config: StoreConfig,
    pub outbox: Arc<dyn Outbox>,
    pub clock: Arc<dyn Clock>,
}

/// A store whose parts do not run yet.
pub struct Store {
    pub handle: StoreHandle,
    pub workers: Vec<Worker>,
    pub log_writer: LogWriter,
    pub appliers: Vec<SharedApplier>,
    pub installer: Installer,
    pub flusher: Flusher,
    pub reclaimer: Reclaimer,
    pub size_scanner: SizeScanner,
    pub usage_checker: UsageChecker,
    pub fetcher: Fetcher,
    pub checker: Checker,
    pub(crate) shared: Arc<Shared>,
    pub(crate) clock: Arc<dyn Clock>,
}

impl Store {
    /// Restores the store from its engines.
    ///
    /// # Errors
    /// When the disk fails, or what is on it contradicts itself.
    pub fn open(parts: Parts) -> Result<Store, StoreError> {
        assembly::assemble(parts)
    }

    /// Bytes that wait for the log writer, and for all apply workers.
    pub fn backlog_bytes(&self) -> (usize, usize) {
        let apply = self.shared.apply.backlogs().iter().map(|backlog| backlog.bytes());
        (self.shared.logs.backlog().bytes(), apply.sum())
    }

    /// Bytes of the regions' logs that are in memory, as of each region's last turn.
    pub fn log_cache_bytes(&self) -> u64 {
        self.shared.logs.cache_quota().bytes()
    }

    /// Bytes that the log takes on the disk.
    ///
    /// # Errors
    /// When the log cannot tell.
    pub fn log_disk_bytes(&self) -> Result<u64, StoreError> {
        Ok(self.shared.log.disk_bytes()?)
    }

    /// Gives every part a thread.
    ///
    /// # Errors
    /// When the system refuses a thread.
    pub fn start(self) -> Result<RunningStore, StoreError> {
        RunningStore::start(self)
    }
}
