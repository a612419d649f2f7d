//! Builds a [`Store`]: creates the queues between its parts, the state that they share, and the parts
//! themselves, and restores the regions from disk.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use crossbeam_channel::{Receiver, Sender, bounded, unbounded};
use esker_common::quota::Quota;
use esker_engine::LogBatch;
use esker_model::Clock;
use esker_mutants::bug;
use tokio::sync::SetOnce;

use crate::apply::{Applier, ApplyQueues, SharedApplier};
use crate::config::{
    MAX_INBOX_MESSAGES, MAX_PENDING_SIZE_SCANS, MAX_RECEIVED_SNAPSHOTS, MAX_SPARE_LOG_BATCHES,
    MAX_WAITING_CHECKSUMS, StoreConfig,
};
use crate::consistency::{Checker, ChecksumTask};
use crate::error::StoreError;
use crate::health::StoreHealth;
use crate::health::disk_full::DiskFullTracker;
use crate::health::slow_disk::SlowDiskDetector;
use crate::log::RaftLogs;
use crate::log::fetcher::{FetchTask, Fetcher};
use crate::log::flusher::{Flusher, Watermarks};
use crate::log::reclaimer::Reclaimer;
use crate::log::writer::LogWriter;
use crate::message::{ApplyTask, Event, Input, LogTask};
use crate::quiesce::Quiescence;
use crate::quiesce::liveness::StoreLiveness;
use crate::read::confirm::{Confirmer, RoundDriver};
use crate::read::{ReadDelegate, ReadDelegates};
use crate::router::{RetryPools, StoreHandle};
use crate::snapshot::StoreSnapshots;
use crate::snapshot::installer::{Installer, Job};
use crate::split::load::LoadWatch;
use crate::split::size_scan::SizeScanner;
use crate::store::journal::{Journal, JournalRecord};
use crate::store::recovery::restore;
use crate::store::shared::Shared;
use crate::store::usage::UsageChecker;
use crate::store::{Parts, Store, state};
use crate::worker::backlog::Backlog;
use crate::worker::routing::WorkerRouting;
use crate::worker::wakeup::{Wakeup, WorkerSender};
use crate::worker::{Queues, Worker, load_tombstones};

pub(super) fn assemble(parts: Parts) -> Result<Store, StoreError> {
    let (clock, snapshots) = (parts.clock.clone(), parts.snapshots.clone());
    let (senders, queues) = worker_queues(&parts.config);
    let (journal, unfinished) = Journal::open(parts.log.clone())?;
    // Tells this start of the store from earlier ones. The stores of tests have no stamp, and use the time.
    let start = parts.log.stamp()?.map_or(clock.now().0, |stamp| stamp.generation);
    let (shared, tasks) = shared_state(parts, journal, start, &senders)?;
    let confirmer = Arc::new(Confirmer::new(
        (shared.store, start),
        shared.config.election_timeout.min(shared.config.max_lease) / 2,
        clock.clone(),
        &shared.outbox,
        shared.delegates.clone(),
        shared.quiescence.liveness().clone(),
        senders.wakeups[0].clone(),
    ));
    let appliers: Arc<[SharedApplier]> = tasks
        .apply
        .into_iter()
        .zip(shared.apply.backlogs())
        .enumerate()
        .map(|(number, (queue, backlog))| Applier::new(&shared, number, queue, backlog.clone()))
        .map(SharedApplier::new)
        .collect();
    let mut workers: Vec<Worker> = queues
        .into_iter()
        .enumerate()
        .map(|(number, queues)| Worker::new(shared.clone(), appliers.clone(), number, queues))
        .collect();
    workers[0].read_rounds = Some(RoundDriver::new(confirmer.clone()));
    restore_regions(&shared, &mut workers, unfinished, &snapshots, &*clock)?;
    let handle = store_handle(&shared, senders, confirmer, clock.clone());
    stop_on_corruption(&shared, &handle);

    let Shared { store, config, kv, log, routing, events, logs, .. } = &*shared;
    let (journal, space) = (shared.journal.clone(), shared.health.space().clone());
    let watermarks = logs.watermarks().clone();
    Ok(Store {
        workers,
        log_writer: log_writer(&shared, tasks.log, tasks.written_batches, clock.clone()),
        appliers: appliers.to_vec(),
        size_scanner: size_scanner(&shared, tasks.size_scans, clock.clone()),
        fetcher: Fetcher::new(log.clone(), routing.clone(), events.clone(), tasks.fetches),
        checker: Checker::new(handle.clone(), tasks.checksums, config.check_round),
        installer: Installer::new(&shared, tasks.installs),
        reclaimer: Reclaimer::new(*store, log.clone(), logs.disk_quota().clone()),
        flusher: Flusher::new(kv.clone(), log.clone(), journal, watermarks, space, config),
        usage_checker: UsageChecker::new(handle.clone()),
        handle,
        shared,
        clock,
    })
}

/// The sending ends of the workers' queues, indexed by worker.
struct WorkerSenders {
    requests: Vec<WorkerSender<Input>>,
    raft: Vec<WorkerSender<Input>>,
    events: Vec<WorkerSender<Event>>,
    wakeups: Vec<Arc<Wakeup>>,
}

fn worker_queues(config: &StoreConfig) -> (WorkerSenders, Vec<Queues>) {
    let workers = config.workers.max(1);
    let (inbox_senders, inboxes): (Vec<_>, Vec<_>) =
        (0..workers).map(|_| bounded::<Input>(config.inbox)).unzip();
    // Raft messages have their own queue, so that a flood of requests cannot crowd out heartbeats.
    let (raft_senders, raft_inboxes): (Vec<_>, Vec<_>) =
        (0..workers).map(|_| bounded::<Input>(MAX_INBOX_MESSAGES)).unzip();
    bug!(ShareInboxWithClients, raft_senders = inbox_senders.clone());
    bug!(ShareInboxWithClients, raft_inboxes = inboxes.clone());
    // Each task produces at most one event, which bounds these queues: see `message`.
    let (event_senders, events): (Vec<_>, Vec<_>) =
        (0..workers).map(|_| unbounded::<Event>()).unzip();
    let wakeups: Vec<Arc<Wakeup>> = (0..workers).map(|_| Arc::default()).collect();
    let senders = WorkerSenders {
        requests: WorkerSender::all(inbox_senders, &wakeups),
        raft: WorkerSender::all(raft_senders, &wakeups),
        events: WorkerSender::all(event_senders, &wakeups),
        wakeups,
    };
    let queues = inboxes.into_iter().zip(raft_inboxes).zip(events);
    (senders, queues.map(|((requests, raft), events)| Queues { requests, raft, events }).collect())
}

/// The queue ends that belong to the background parts. [`Shared`] has the opposite ends.
struct TaskQueues {
    log: Receiver<LogTask>,
    written_batches: Sender<LogBatch>,
    apply: Vec<Receiver<Vec<ApplyTask>>>,
    size_scans: Receiver<Arc<ReadDelegate>>,
    fetches: Receiver<FetchTask>,
    checksums: Receiver<ChecksumTask>,
    installs: Receiver<Job>,
}

fn shared_state(
    parts: Parts,
    journal: Journal,
    start: u64,
    senders: &WorkerSenders,
) -> Result<(Arc<Shared>, TaskQueues), StoreError> {
    let Parts { store, kv, log, config, outbox, clock, .. } = parts;
    let workers = senders.events.len();
    // The log and apply queues are bounded in bytes, not in tasks: see `backlog`.
    let (log_tasks, log_queue) = unbounded();
    let (apply_tasks, apply_queues): (Vec<_>, Vec<_>) =
        (0..config.apply_workers.max(1)).map(|_| unbounded::<Vec<ApplyTask>>()).unzip();
    let apply_tasks: Vec<_> = apply_tasks.into_iter().map(WorkerSender::new).collect();
    let (written_batches, spare) = bounded(MAX_SPARE_LOG_BATCHES);
    let (size_scans, size_scan_queue) = bounded(MAX_PENDING_SIZE_SCANS);
    // A region has only a few fetches in flight, and each is small.
    let (fetches, fetch_queue) = unbounded();
    let (checksums, checksum_queue) = bounded(MAX_WAITING_CHECKSUMS);
    // There is at most one job for each region, and one for each split that left a range without a replica.
    let (installs, install_queue) = unbounded();
    // Without the reserve, local writes, which can wait, would crowd out entries that a leader sends only once.
    let backlog = Backlog::new(config.log_backlog, workers).with_reserve(config.log_backlog / 4);
    let watermarks = Arc::new(Watermarks::open(&kv)?);
    let log_tasks = WorkerSender::new(log_tasks);
    let disk = Arc::new(SlowDiskDetector::new(config.slow_disk, config.stalled_disk));
    let space = Arc::new(DiskFullTracker::new(config.reserve_space));
    let liveness =
        StoreLiveness::new(store, start, config.election_timeout, clock, &outbox, space.clone());
    let shared = Shared {
        store,
        raft: Arc::new(config.raft()),
        held: Arc::new(RetryPools::new(config.retry_quota)),
        delegates: Arc::new(ReadDelegates::new(state::safe_point(&kv)?, config.tap_queue)),
        ranges: Arc::default(),
        routing: Arc::new(WorkerRouting::new(workers, apply_tasks.len())),
        size_scans,
        checksums,
        events: senders.events.clone(),
        journal: Arc::new(journal),
        merges: Arc::default(),
        logs: RaftLogs::new(&config, log_tasks, spare, fetches, Arc::new(backlog), watermarks),
        apply: ApplyQueues::new(apply_tasks, config.apply_backlog, workers),
        snapshots: StoreSnapshots::new(installs),
        health: StoreHealth::new(disk, space),
        quiescence: Quiescence::new(Arc::new(liveness)),
        config,
        kv,
        log,
        outbox,
    };
    let tasks = TaskQueues {
        log: log_queue,
        written_batches,
        apply: apply_queues,
        size_scans: size_scan_queue,
        fetches: fetch_queue,
        checksums: checksum_queue,
        installs: install_queue,
    };
    Ok((Arc::new(shared), tasks))
}

/// Redoes the journal's `unfinished` records, and gives each region on disk to its worker.
fn restore_regions(
    shared: &Shared,
    workers: &mut [Worker],
    unfinished: Vec<JournalRecord>,
    snapshots: &Path,
    clock: &dyn Clock,
) -> Result<(), StoreError> {
    let now = clock.now();
    for seed in restore(shared, unfinished, snapshots)? {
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
    load_tombstones(shared, workers)?;
    let ranges = shared.ranges.clone();
    shared.kv.partition_files_at(move |after, to| ranges.starts(after, to));
    Ok(())
}

fn store_handle(
    shared: &Shared,
    senders: WorkerSenders,
    confirmer: Arc<Confirmer>,
    clock: Arc<dyn Clock>,
) -> StoreHandle {
    StoreHandle {
        store: shared.store,
        inboxes: senders.requests.into(),
        raft_inboxes: senders.raft.into(),
        events: senders.events.into(),
        ranges: shared.ranges.clone(),
        routing: shared.routing.clone(),
        delegates: shared.delegates.clone(),
        kv: shared.kv.clone(),
        log: shared.log.clone(),
        clock,
        stopped: Arc::new(AtomicBool::new(false)),
        failure: shared.config.failure.clone(),
        corruption: Arc::new(SetOnce::new()),
        held: shared.held.clone(),
        writes: Quota::new(shared.config.write_quota),
        messages: Quota::new(shared.config.message_quota),
        receiving: Quota::new(MAX_RECEIVED_SNAPSHOTS),
        disk: shared.health.disk().clone(),
        space: shared.health.space().clone(),
        liveness: shared.quiescence.liveness().clone(),
        confirmer,
        lease_reads: Arc::new(AtomicBool::new(shared.config.lease_reads)),
        quiesce_counts: shared.quiescence.counts().clone(),
        region_sizes: shared.config.region_sizes,
        features: shared.config.features.clone(),
    }
}

/// Makes the store stop serving as soon as either engine finds corruption.
fn stop_on_corruption(shared: &Shared, handle: &StoreHandle) {
    let store = shared.store;
    for corruption in [shared.kv.corruption_latch(), shared.log.corruption_latch()] {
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
}

fn log_writer(
    shared: &Shared,
    tasks: Receiver<LogTask>,
    spare: Sender<LogBatch>,
    clock: Arc<dyn Clock>,
) -> LogWriter {
    LogWriter {
        log: shared.log.clone(),
        tasks,
        spare,
        events: shared.events.clone(),
        outbox: shared.outbox.clone(),
        routing: shared.routing.clone(),
        backlog: shared.logs.backlog().clone(),
        disk: shared.health.disk().clone(),
        clock,
    }
}

fn size_scanner(
    shared: &Shared,
    asked: Receiver<Arc<ReadDelegate>>,
    clock: Arc<dyn Clock>,
) -> SizeScanner {
    SizeScanner {
        kv: shared.kv.clone(),
        asked,
        outbox: shared.outbox.clone(),
        sizes: shared.config.region_sizes,
        loads: LoadWatch::new(shared.delegates.clone(), shared.config.load_limits),
        clock,
        routing: shared.routing.clone(),
        events: shared.events.clone(),
    }
}
