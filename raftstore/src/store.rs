//! The assembly of a store: its engines, workers, log writer and apply workers.
//!
//! [`Store::open`] restores every region from disk, and returns the components without running
//! them. [`Store::start`] gives each a thread. A test that wants to control the order of events
//! takes the components and calls their `turn`s itself.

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

/// The inputs from which a store is built.
pub struct Parts {
    pub store: StoreId,
    pub kv: KvEngine,
    pub log: LogEngine,
    /// The directory for received snapshots. It must hold only the files that the journal names.
    pub snapshots: PathBuf,
    pub config: StoreConfig,
    pub outbox: Arc<dyn Outbox>,
    pub clock: Arc<dyn Clock>,
}

/// A store whose components are not running yet.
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
    /// If the disk fails, or its data is inconsistent.
    pub fn open(parts: Parts) -> Result<Store, StoreError> {
        assembly::assemble(parts)
    }

    /// The bytes queued for the log writer, and for all apply workers.
    pub fn backlog_bytes(&self) -> (usize, usize) {
        let apply = self.shared.apply.backlogs().iter().map(|backlog| backlog.bytes());
        (self.shared.logs.backlog().bytes(), apply.sum())
    }

    /// The bytes of log entries cached in memory, as of each region's last turn.
    pub fn log_cache_bytes(&self) -> u64 {
        self.shared.logs.cache_quota().bytes()
    }

    /// The log's size on disk.
    ///
    /// # Errors
    /// If the log cannot report its size.
    pub fn log_disk_bytes(&self) -> Result<u64, StoreError> {
        Ok(self.shared.log.disk_bytes()?)
    }

    /// Gives every component a thread.
    ///
    /// # Errors
    /// If the system refuses to start a thread.
    pub fn start(self) -> Result<RunningStore, StoreError> {
        RunningStore::start(self)
    }
}
