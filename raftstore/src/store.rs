//! The assembly of a store: its engines, workers, log writer and apply workers.
//!
//! [`Store::open`] restores every region from disk and returns the parts without
//! running them. [`Store::start`] gives each a thread; a test that wants to decide
//! what happens when takes the parts and calls their `turn`s itself.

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
use std::sync::atomic::AtomicBool;

use crossbeam_channel::{bounded, unbounded};
use esker_common::quota::Quota;
use esker_engine::{KvEngine, LogEngine};
use esker_model::{Clock, StoreId};
use esker_mutants::bug;
use tokio::sync::SetOnce;

use crate::apply::ApplyQueues;
use crate::apply::{Applier, SharedApplier};
use crate::config::{
    MAX_INBOX_MESSAGES, MAX_PENDING_SIZE_SCANS, MAX_RECEIVED_SNAPSHOTS, MAX_SPARE_LOG_BATCHES,
    MAX_WAITING_CHECKSUMS, StoreConfig,
};
use crate::consistency::Checker;
use crate::error::StoreError;
use crate::health::StoreHealth;
use crate::health::disk_full::DiskFullTracker;
use crate::health::slow_disk::SlowDiskDetector;
use crate::log::RaftLogs;
use crate::log::fetcher::Fetcher;
use crate::log::flusher::{Flusher, Watermarks};
use crate::log::reclaimer::Reclaimer;
use crate::log::writer::LogWriter;
use crate::message::{ApplyTask, Event, Input};
use crate::quiesce::Quiescence;
use crate::quiesce::liveness::StoreLiveness;
use crate::read::ReadDelegates;
use crate::read::confirm::{Confirmer, RoundDriver};
use crate::router::outbox::Outbox;
use crate::router::{RetryPools, StoreHandle};
use crate::snapshot::StoreSnapshots;
use crate::snapshot::installer::Installer;
use crate::split::load::LoadWatch;
use crate::split::size_scan::SizeScanner;
use crate::store::journal::Journal;
use crate::store::recovery::restore;
use crate::store::shared::Shared;
use crate::store::threads::RunningStore;
use crate::store::usage::UsageChecker;
use crate::worker::backlog::Backlog;
use crate::worker::routing::WorkerRouting;
use crate::worker::wakeup::{Wakeup, WorkerSender};
use crate::worker::{Queues, Worker, load_tombstones};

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
        let Parts { store, kv, log, snapshots, config, outbox, clock } = parts;
        let workers = config.workers.max(1);
        let (inbox_senders, inboxes): (Vec<_>, Vec<_>) =
            (0..workers).map(|_| bounded::<Input>(config.inbox)).unzip();
        // Of their own: however many requests come, the heartbeats find capacity.
        let (raft_senders, raft_inboxes): (Vec<_>, Vec<_>) =
            (0..workers).map(|_| bounded::<Input>(MAX_INBOX_MESSAGES)).unzip();
        bug!(ShareInboxWithClients, raft_senders = inbox_senders.clone());
        bug!(ShareInboxWithClients, raft_inboxes = inboxes.clone());
        // At most one for each task: see `message`.
        let (event_senders, events): (Vec<_>, Vec<_>) =
            (0..workers).map(|_| unbounded::<Event>()).unzip();
        let wakeups: Vec<Arc<Wakeup>> = (0..workers).map(|_| Arc::default()).collect();
        let inbox_senders = WorkerSender::all(inbox_senders, &wakeups);
        let raft_senders = WorkerSender::all(raft_senders, &wakeups);
        let event_senders = WorkerSender::all(event_senders, &wakeups);
        // Not bounded in number: see `backlog`.
        let (log_tasks, log_queue) = unbounded();
        let log_tasks = WorkerSender::new(log_tasks);
        let (apply_tasks, apply_queues): (Vec<_>, Vec<_>) =
            (0..config.apply_workers.max(1)).map(|_| unbounded::<Vec<ApplyTask>>()).unzip();
        let apply_tasks: Vec<_> = apply_tasks.into_iter().map(WorkerSender::new).collect();
        let (size_scans, asked) = bounded(MAX_PENDING_SIZE_SCANS);
        // A few for each region, and each is small.
        let (fetches, wanted) = unbounded();
        let (checksums, views) = bounded(MAX_WAITING_CHECKSUMS);
        // At most one for each region, and one for each split that left something to nobody.
        let (installs, jobs) = unbounded();
        let routing = Arc::new(WorkerRouting::new(workers, apply_tasks.len()));
        let log_backlog = Backlog::new(config.log_backlog, workers);
        // Else writes that are held here would take all capacity from entries that are sent once.
        let log_backlog = Arc::new(log_backlog.with_reserve(config.log_backlog / 4));
        let apply = ApplyQueues::new(apply_tasks, config.apply_backlog, workers);
        let (journal, records_left) = Journal::open(log.clone())?;
        let journal = Arc::new(journal);
        let watermarks = Arc::new(Watermarks::open(&kv)?);
        let delegates = Arc::new(ReadDelegates::new(state::safe_point(&kv)?, config.tap_queue));
        let disk = Arc::new(SlowDiskDetector::new(config.slow_disk, config.stalled_disk));
        // A store without a mark, as tests make it, is told apart by the time of its start.
        let start = log.stamp()?.map_or(clock.now().0, |stamp| stamp.generation);
        let timeout = config.election_timeout;
        let space = Arc::new(DiskFullTracker::new(config.reserve_space));
        let liveness =
            StoreLiveness::new(store, start, timeout, clock.clone(), &outbox, space.clone());
        let liveness = Arc::new(liveness);
        let confirmer = Arc::new(Confirmer::new(
            (store, start),
            timeout.min(config.max_lease) / 2,
            clock.clone(),
            &outbox,
            delegates.clone(),
            liveness.clone(),
            wakeups[0].clone(),
        ));
        let (written_batches, spare_batches) = crossbeam_channel::bounded(MAX_SPARE_LOG_BATCHES);
        let log_writer = LogWriter {
            log: log.clone(),
            tasks: log_queue,
            spare: written_batches,
            events: event_senders.clone(),
            outbox: outbox.clone(),
            routing: routing.clone(),
            backlog: log_backlog.clone(),
            disk: disk.clone(),
            clock: clock.clone(),
        };
        let logs = RaftLogs::new(
            &config,
            log_tasks,
            spare_batches,
            fetches,
            log_backlog,
            watermarks.clone(),
        );
        let shared = Arc::new(Shared {
            store,
            raft: Arc::new(config.raft()),
            held: Arc::new(RetryPools::new(config.retry_quota)),
            config,
            kv: kv.clone(),
            log: log.clone(),
            outbox,
            delegates: delegates.clone(),
            ranges: Arc::default(),
            routing,
            size_scans,
            checksums,
            events: event_senders,
            journal: journal.clone(),
            merges: Arc::default(),
            logs,
            apply,
            snapshots: StoreSnapshots::new(installs),
            health: StoreHealth::new(disk.clone(), space.clone()),
            quiescence: Quiescence::new(liveness.clone()),
        });
        let appliers: Arc<[SharedApplier]> = apply_queues
            .into_iter()
            .zip(shared.apply.backlogs())
            .enumerate()
            .map(|(number, (queue, backlog))| Applier::new(&shared, number, queue, backlog.clone()))
            .map(SharedApplier::new)
            .collect();
        let mut workers: Vec<Worker> = inboxes
            .into_iter()
            .zip(raft_inboxes)
            .zip(events)
            .enumerate()
            .map(|(number, ((requests, raft), events))| {
                let queues = Queues { requests, raft, events };
                Worker::new(shared.clone(), appliers.clone(), number, queues)
            })
            .collect();
        workers[0].read_rounds = Some(RoundDriver::new(confirmer.clone()));
        let now = clock.now();
        for seed in restore(&shared, records_left, &snapshots)? {
            let id = seed.descriptor.id;
            if let Err(other) = shared.ranges.claim(id, &seed.descriptor.range) {
                return Err(StoreError::Corrupt {
                    what: format!("the range of region {id}"),
                    why: format!("it overlaps region {other}"),
                });
            }
            shared.ranges.merges(id, seed.merge.map(|merge| merge.into));
            let owner = shared.routing.of(id);
            workers[owner].add_peer(now, seed)?;
        }
        load_tombstones(&shared, &mut workers)?;
        let ranges = shared.ranges.clone();
        shared.kv.partition_files_at(move |after, to| ranges.starts(after, to));
        let handle = StoreHandle {
            store,
            inboxes: inbox_senders.into(),
            raft_inboxes: raft_senders.into(),
            events: shared.events.clone().into(),
            ranges: shared.ranges.clone(),
            routing: shared.routing.clone(),
            delegates,
            kv: kv.clone(),
            log: log.clone(),
            clock: clock.clone(),
            stopped: Arc::new(AtomicBool::new(false)),
            failure: shared.config.failure.clone(),
            corruption: Arc::new(SetOnce::new()),
            held: shared.held.clone(),
            writes: Quota::new(shared.config.write_quota),
            messages: Quota::new(shared.config.message_quota),
            receiving: Quota::new(MAX_RECEIVED_SNAPSHOTS),
            disk,
            space: space.clone(),
            liveness,
            confirmer,
            lease_reads: Arc::new(AtomicBool::new(shared.config.lease_reads)),
            quiesce_counts: shared.quiescence.counts().clone(),
            region_sizes: shared.config.region_sizes,
            features: shared.config.features.clone(),
        };
        for corruption in [kv.corruption_latch(), log.corruption_latch()] {
            let (workers, found) = (shared.events.clone(), handle.corruption.clone());
            let scope = metrics::Scope::current();
            corruption.on_found(move |what| {
                if found.set(what.to_owned()).is_ok() {
                    tracing::error!(store = %store, "this store stops serving, its data is corrupt: {what}");
                    scope.run(|| metrics::gauge!("esker_store_damaged").set(1.0));
                    for worker in &workers {
                        let _ = worker.send(Event::Corruption);
                    }
                }
            });
        }
        let size_scanner = SizeScanner {
            kv: kv.clone(),
            asked,
            outbox: shared.outbox.clone(),
            sizes: shared.config.region_sizes,
            loads: LoadWatch::new(shared.delegates.clone(), shared.config.load_limits),
            clock: clock.clone(),
            routing: shared.routing.clone(),
            events: shared.events.clone(),
        };
        let Shared { routing, events, .. } = &*shared;
        let fetcher = Fetcher::new(log.clone(), routing.clone(), events.clone(), wanted);
        let checker = Checker::new(handle.clone(), views, shared.config.check_round);
        let installer = Installer::new(&shared, jobs);
        let reclaimer = Reclaimer::new(store, log.clone(), shared.logs.disk_quota().clone());
        let flusher = Flusher::new(kv, log, journal, watermarks, space, &shared.config);
        let usage_checker = UsageChecker::new(handle.clone());
        Ok(Store {
            handle,
            workers,
            log_writer,
            appliers: appliers.to_vec(),
            installer,
            flusher,
            reclaimer,
            size_scanner,
            usage_checker,
            fetcher,
            checker,
            shared,
            clock,
        })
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
