//! Store and region heartbeats. Reports flow from a store to placement, and scheduling commands
//! flow back. A command that no longer fits its region is dropped.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use esker_client::{ClientError, PlacementClient};
use esker_common::repeat::Repeated;
use esker_model::{Action, Epoch, PeerChange, Region, RegionId, SchedulingCommand};
use esker_raftstore::{Admin, RequestError, StoreHandle};
use esker_rpc::proto::metapb::Store;
use esker_rpc::proto::pdpb::SplitReason;
use esker_rpc::proto::pdpb::{ErrorType, StoreStats, TimeInterval};
use esker_storage::{Storage, StorageError};
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinSet;

use super::http::DiskSpace;
use super::outbox::{MAX_WAITING_REPORTS, Report};
use super::split_checker::{SplitCause, SplitChecker};
use super::stale_peers;

/// How often a store reports that it is alive.
const STORE_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);

/// The delay before the next heartbeat while placement has not sent the cluster's time yet.
const TIME_RETRY_DELAY: Duration = Duration::from_millis(200);

/// Why a store's heartbeats have ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ended {
    /// The store was stopped.
    Stopped,
    /// The store was drained, and placement has removed it from the cluster.
    Left,
}

/// Repeated failures of a store's calls to placement.
#[derive(Default)]
struct Failures {
    heartbeats: Mutex<Repeated>,
    splits: Mutex<Repeated>,
    commands: Mutex<Repeated>,
}

/// Carries reports and scheduling commands until the store stops, or has left the cluster, or the
/// task is aborted. `space` returns how full the store's disk is. `descriptor` is the one with
/// which the store registered with placement. `split_checker` splits the regions that are too large
/// or have too many requests.
pub async fn run(
    store: StoreHandle,
    placement: PlacementClient,
    mut reports: mpsc::Receiver<Report>,
    space: impl Fn() -> DiskSpace + Send,
    descriptor: Store,
    split_checker: SplitChecker,
) -> Ended {
    let (outgoing, stream) = mpsc::channel(MAX_WAITING_REPORTS);
    let (storage, due) = (split_checker.storage().clone(), Arc::new(Notify::new()));
    let (reporter, reconnected) = (store.clone(), Arc::clone(&due));
    // A new placement leader knows no regions, and considers no store alive until its first
    // heartbeat.
    let mut commands = placement.calls().region_heartbeats(stream, move || {
        reporter.report_all();
        reconnected.notify_one();
    });
    let (started, durable_state) =
        (store.clock().wall_s(), descriptor.esker_memory.unwrap_or_default());
    let failures = Arc::new(Failures::default());
    let mut alive = tokio::time::interval(STORE_HEARTBEAT_INTERVAL);
    // These tasks end with this one, because the reports of a stopped store are useless.
    let mut tasks = JoinSet::new();
    let (lookups, waiting) = mpsc::channel(stale_peers::MAX_WAITING_LOOKUPS);
    tasks.spawn(stale_peers::run(store.clone(), placement.clone(), waiting));
    let left = Arc::new(Notify::new());
    // A store that stops because its data is corrupt no longer reports regions. But as long as its
    // node lives it reports the corruption.
    let (mut reporting, mut is_corrupt) = (true, false);
    loop {
        tokio::select! {
            _ = store.wait_for_corruption(), if !is_corrupt => {
                is_corrupt = true;
                alive.reset_immediately();
            }
            () = store.disk_changed() => alive.reset_immediately(),
            () = due.notified() => alive.reset_immediately(),
            () = left.notified() => return Ended::Left,
            report = reports.recv(), if reporting => match report {
                Some(Report::Region(report)) => {
                    // If the channel is full, the report is dropped, and the region is reported
                    // again.
                    let _ = outgoing.try_send(*report);
                }
                Some(Report::Split(regions)) => {
                    let (placement, failures) = (placement.clone(), Arc::clone(&failures));
                    tokio::spawn(metrics::scoped(async move {
                        // A failure is harmless, because the regions' own heartbeats report the
                        // split a little later.
                        if let Err(error) = placement.calls().report_batch_split(&regions).await
                            && let Some(times) = failures.splits.lock().failed(Instant::now())
                        {
                            tracing::info!(times, %error, "a split could not be reported");
                        }
                    }));
                }
                Some(Report::SplitCheck(cause)) => {
                    if let Some(splitting) = split_checker.schedule(cause) {
                        tasks.spawn(metrics::scoped(splitting));
                    }
                }
                Some(Report::StalePeer(region)) => _ = lookups.try_send(region),
                None if store.corruption().is_some() => reporting = false,
                None => return Ended::Stopped,
            },
            command = commands.recv() => match command {
                // The command has no split key, so the split checker must find one.
                Some(SchedulingCommand { region, action: Action::Halve, .. }) => {
                    if let Some(splitting) = split_checker.schedule(SplitCause::Manual(region)) {
                        tasks.spawn(metrics::scoped(splitting));
                    }
                }
                Some(command) => {
                    execute_command(&store, &split_checker, command, &failures, &mut tasks);
                }
                None => return Ended::Stopped,
            },
            _ = alive.tick() => {
                let stats = StoreStats {
                    esker_start: durable_state.start,
                    esker_generation: durable_state.generation,
                    esker_clock_ms: Some(store.clock().wall_ms()),
                    esker_time_ms: storage.time_ms(),
                    ..statistics(&store, space(), started)
                };
                // Cache the addresses of all peers' stores. Followers do not talk to each other,
                // and may have to hold an election while placement is down.
                let regions = store.delegates().descriptors();
                let peers = regions.iter().flat_map(|region| &region.peers);
                placement.calls().prefetch_stores(peers.map(|peer| peer.store));
                while tasks.try_join_next().is_some() {}
                let (failures, left) = (Arc::clone(&failures), Arc::clone(&left));
                let descriptor = descriptor.clone();
                let (storage, due) = (storage.clone(), Arc::clone(&due));
                tasks.spawn(send_store_heartbeat(storage, placement.clone(), descriptor, stats, failures, left, due));
            }
        }
    }
}

async fn send_store_heartbeat(
    storage: Storage,
    placement: PlacementClient,
    descriptor: Store,
    stats: StoreStats,
    failures: Arc<Failures>,
    left: Arc<Notify>,
    due: Arc<Notify>,
) {
    let is_empty = stats.region_count == 0;
    let clock = storage.store().clock();
    let asked = clock.now();
    let response = placement.calls().store_heartbeat(stats).await;
    if let Ok(response) = &response {
        storage.store().set_lease_reads(response.esker_lease_reads);
        // A leader of release 0.2.0 sends no time, so each store uses its own clock.
        match response.esker_time_ms.unwrap_or_else(|| clock.wall_ms()) {
            0 => {}
            time_ms => storage.observe_time(time_ms, asked),
        }
        if storage.time_ms().is_none() {
            tokio::time::sleep(TIME_RETRY_DELAY).await;
            due.notify_one();
        }
    }
    let mut response = response.map(drop);
    // After an unsafe recovery, placement may continue from a member that missed this store's
    // registration.
    if let Err(ClientError::PlacementRefused { kind: ErrorType::EntryNotFound, .. }) = response {
        tracing::warn!("placement does not know this store, which registers again");
        match placement.calls().put_store(descriptor).await {
            Ok(()) => response = Ok(()),
            // For example, placement may have brought back the store that this one replaced. An
            // operator must then remove that store again.
            Err(error) => tracing::warn!(%error, "placement has refused the store"),
        }
    }
    let (mut heartbeats, now) = (failures.heartbeats.lock(), Instant::now());
    match response {
        Ok(()) => {
            if let Some(over) = heartbeats.recovered(now) {
                tracing::warn!(
                    times = over.times,
                    after_ms = over.lasted.as_millis() as u64,
                    "placement takes the store's heartbeats again"
                );
            }
        }
        // An operator has drained the store. It has no replicas left, so it can leave cleanly.
        Err(ClientError::PlacementRefused { kind: ErrorType::StoreTombstone, .. }) if is_empty => {
            left.notify_one();
        }
        // Stop the node. Two processes with the same store id would vote twice, and a store that
        // was declared lost has stale replicas of regions that were recovered without it.
        Err(
            error @ ClientError::PlacementRefused {
                kind: ErrorType::DuplicatedEntry | ErrorType::StoreTombstone,
                ..
            },
        ) => {
            let store = storage.store();
            store.failure().set(format!("store {}", store.store_id()), error);
        }
        Err(error) => {
            if let Some(times) = heartbeats.failed(now) {
                tracing::warn!(times, %error, "placement did not take the store's heartbeat");
            }
        }
    }
}

fn statistics(store: &StoreHandle, space: DiskSpace, started: u64) -> StoreStats {
    let now_s = store.clock().wall_s();
    let used = store
        .engine()
        .statistics()
        .map_or(0, |engine| engine.sst_bytes.saturating_add(engine.memtable_bytes));
    StoreStats {
        store_id: store.store_id().0,
        capacity: space.total,
        esker_disk_id: space.id,
        // Reporting no free space keeps placement from adding replicas here.
        available: if store.is_full() { 0 } else { space.available },
        used_size: used,
        region_count: u32::try_from(store.delegates().count()).unwrap_or(u32::MAX),
        start_time: u32::try_from(started).unwrap_or(u32::MAX),
        esker_log_sequence: store.log_sequence(),
        // This keeps placement from moving leaders here.
        is_busy: store.wants_no_leaders(),
        esker_damage: store.corruption().unwrap_or_default().to_owned(),
        esker_log_write_us: store.log_latency().map_or(0, micros),
        interval: Some(TimeInterval {
            start_timestamp: now_s.saturating_sub(STORE_HEARTBEAT_INTERVAL.as_secs()),
            end_timestamp: now_s,
        }),
        ..Default::default()
    }
}

/// Whole microseconds, at least one: zero stands for a latency that is not known.
fn micros(latency: Duration) -> u64 {
    u64::try_from(latency.as_micros()).unwrap_or(u64::MAX).max(1)
}

/// Describes a scheduling command for the log.
fn describe(action: &Action) -> String {
    let change = |change: &PeerChange| match change {
        PeerChange::AddVoter(peer) => format!("make {peer} a voter"),
        PeerChange::AddLearner(peer) => format!("make {peer} a learner"),
        PeerChange::AddWitness(peer) => format!("add witness {peer}"),
        PeerChange::Remove(peer) => format!("remove {peer}"),
    };
    match action {
        Action::ChangePeers(changes) => changes.iter().map(change).collect::<Vec<_>>().join(", "),
        Action::TransferLeader(to) => format!("transfer leadership to store {}", to.store),
        Action::Merge(into) => format!("merge into region {into}"),
        Action::Split(_) | Action::Halve | Action::Divide => "split".to_owned(),
    }
}

/// Whether placement may command this change of the region. Only an existing peer can become a
/// voter, so that an absent peer never counts towards a majority. A witness must be a new peer, and
/// the leader ensures that the others have a quorum without it. A peer never changes its store.
fn is_valid_change(region: &Region, change: PeerChange) -> bool {
    let known = region.peer(change.location().peer);
    let is_here = known.is_some_and(|known| known.store == change.location().store);
    match change {
        PeerChange::AddVoter(_) | PeerChange::Remove(_) => is_here,
        PeerChange::AddLearner(_) => is_here || known.is_none(),
        PeerChange::AddWitness(_) => known.is_none(),
    }
}

/// Executes a scheduling command. A command is advice: one that no longer fits the region is
/// dropped, and placement sees the region's state in the next report.
fn execute_command(
    store: &StoreHandle,
    split_checker: &SplitChecker,
    command: SchedulingCommand,
    failures: &Arc<Failures>,
    tasks: &mut JoinSet<()>,
) {
    let SchedulingCommand { region, epoch, action, .. } = command;
    let Some(known) = store.delegates().get(region).map(|region| region.descriptor()) else {
        return;
    };
    let command = describe(&action);
    let admin = match action {
        // The store samples the region's requests for a split key, and then splits it as it does
        // any hot region.
        Action::Divide => return store.request_load_split(region, epoch),
        // Finding the middle needs a scan, so the caller passes this command to the split checker.
        Action::Halve => return,
        Action::Split(keys) => {
            // This task must end with the heartbeats, because it holds the store while it waits for
            // ids that may never come.
            tasks.spawn(metrics::scoped(split_region(
                split_checker.clone(),
                region,
                epoch,
                keys,
                Arc::clone(failures),
            )));
            return;
        }
        Action::TransferLeader(to) => Admin::TransferLeader(Some(to.peer)),
        Action::ChangePeers(changes) => {
            if !changes.iter().all(|change| is_valid_change(&known, *change)) {
                tracing::debug!(%region, "a scheduling command that does not fit the region");
                return;
            }
            Admin::ChangePeers(changes)
        }
        Action::Merge(into) => Admin::Merge { into },
    };
    let (store, failures) = (store.clone(), Arc::clone(failures));
    tokio::spawn(metrics::scoped(async move {
        match store.admin(region, epoch, admin).await {
            Ok(_) => tracing::info!(%region, command, "scheduling command executed"),
            // The command came twice, or too late.
            Err(RequestError::EpochNotMatch { .. } | RequestError::ServerIsBusy { .. }) => {}
            Err(error) => {
                if let Some(times) = failures.commands.lock().failed(Instant::now()) {
                    tracing::info!(%region, command, times, %error, "scheduling command not executed");
                }
            }
        }
    }));
}

async fn split_region(
    split_checker: SplitChecker,
    region: RegionId,
    epoch: Epoch,
    keys: Vec<Bytes>,
    failures: Arc<Failures>,
) {
    let count = keys.len();
    match split_checker.split(region, epoch, keys, SplitReason::Admin).await {
        Ok(_) => tracing::info!(%region, keys = count, "split, as placement asked"),
        Err(StorageError::Region(error @ RequestError::Split { .. })) => {
            if let Some(times) = failures.commands.lock().failed(Instant::now()) {
                tracing::info!(times, %error, "not split, although placement asked");
            }
        }
        // The command came twice or too late. Placement asks again.
        Err(error) => tracing::debug!(%region, keys = count, ?error, "not split"),
    }
}
