//! Registers a node's data store with placement, opens it, and starts its background tasks.

use std::sync::Arc;

use esker_engine::{DataDir, EngineOptions};
use esker_model::StoreId;
use esker_raftstore::StoreConfig;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::AbortHandle;

use crate::Error;
use crate::node::descriptors::Share;
use crate::node::health::{Health, Part};
use crate::node::{Node, NodeBuilder, catch_up, corruption, critical_task, migration};
use crate::store::addresses::PlacementAddresses;
use crate::store::assembly::{OpenStore, StoreOptions, open_storage};
use crate::store::bootstrap::{self, RegisteredStore};
use crate::store::outbox::ReportSink;
use crate::store::split_checker::SplitChecker;
use crate::store::upgrade::VersionFollower;
use crate::store::{heartbeats, http, rejoin, space};

/// The store while it runs. The code that stops the store takes it out.
pub(in crate::node) type SharedStore = Arc<Mutex<Option<OpenStore>>>;

/// Opens the store in `data`. The node serves its requests when this returns.
pub(super) async fn open(
    node: &mut Node,
    mut data: DataDir,
    builder: &NodeBuilder,
    share: Share,
) -> Result<(), Error> {
    let (placement, is_restart) = (node.placement.clone(), data.was_started());

    let options = EngineOptions { max_open_files: share.engine_files, ..builder.settings.engine() };
    let registration = bootstrap::Registration {
        address: &node.address,
        labels: &builder.labels,
        replace: builder.replace,
    };
    let RegisteredStore { ident, engines, descriptor } =
        rejoin::register_or_rejoin(&mut data, &placement, &options, registration).await?;
    let (id, folder) = (StoreId(ident.store_id), data.path().to_owned());
    let versions = VersionFollower::start(id, placement.clone(), folder).await?;
    let (report_sink, waiting_reports) = ReportSink::for_placement(&placement);
    let store_options = StoreOptions {
        store: id,
        cluster: ident.cluster_id,
        config: StoreConfig {
            features: versions.gate(),
            failure: critical_task::failure(),
            ..builder.settings.store()
        },
        snapshot_rate: builder.settings.snapshot_rate(),
        max_lanes: share.lanes,
        addresses: Arc::new(PlacementAddresses(placement.clone())),
        report_sink,
        local_transport: builder.local_transport.clone(),
    };
    let store = OpenStore::open(store_options, &data, engines, &node.ingress)?;
    node.tasks.push(critical_task::spawn("following the cluster version", versions.run()));
    let handle = store.handle().clone();
    let with_oracle = placement.with_local_oracles(node.local_oracle());
    let storage = open_storage(handle.clone(), with_oracle, builder.settings.reads())
        .with_functions(&builder.functions)
        .with_volatile_locks(builder.settings.pessimistic_locks_in_memory);
    // The command watchdog must run before the service opens. Without it, a command ends with its caller's runtime.
    let maintenance = critical_task::start(
        "the maintenance of the store's data",
        storage.clone().run_background_tasks(),
    )
    .await;
    let maintenance_handle = maintenance.abort_handle();
    node.tasks.push(maintenance);
    node.store_service.open(Arc::new(storage.clone()));
    storage.load_ownership().await;
    let folder = data.path().to_owned();
    let free = move || http::disk_space(&folder);
    let watching = space::watch(handle.clone(), free.clone());
    node.tasks.push(critical_task::spawn("watching the disk's space", watching));
    let stop = stopper(node, id, maintenance_handle);
    let split_checker = SplitChecker::new(storage, placement.clone());
    let top =
        migration::split_off_top_region(handle.clone(), placement.clone(), split_checker.clone());
    node.tasks.push(tokio::spawn(metrics::scoped(top)));
    let reports = heartbeats::run(
        handle.clone(),
        placement,
        waiting_reports,
        free,
        descriptor,
        split_checker,
    );
    let reports =
        run_until_removed(reports, node.health.clone(), node.departed.clone(), stop.clone());
    *node.shutdown.store.lock() = Some(store);
    node.tasks.push(critical_task::spawn("reporting to placement", reports));
    if is_restart {
        let report_interval = builder.settings.store().region_report_interval;
        node.tasks.push(catch_up::begin(&node.health, &node.placement, id, report_interval).await);
    }
    node.health.set(Part::Store, true).await;
    node.store_id = Some(id);
    let directory = data.path().to_owned();
    let health = (node.health.clone(), Part::Store);
    let watching = corruption::watch(handle, directory, health, stop);
    node.tasks.push(critical_task::spawn("watching for corruption", watching));
    *node.shutdown.directory.lock() = Some(data);
    Ok(())
}

/// Returns a function that stops only the node's store, and blocks until it has stopped.
fn stopper(
    node: &Node,
    id: StoreId,
    maintenance: AbortHandle,
) -> impl Fn() + Clone + Send + Sync + use<> {
    let (slot, ingress, service) =
        (node.shutdown.store.clone(), node.ingress.clone(), node.store_service.clone());
    move || {
        ingress.remove(id.0);
        service.close();
        maintenance.abort();
        let store = slot.lock().take();
        if let Some(store) = store {
            store.stop();
        }
    }
}

/// Runs the heartbeats. When the store has been drained and has left the cluster, this stops it by
/// calling `stop`, which blocks. The node's other parts keep running.
async fn run_until_removed(
    reports: impl Future<Output = heartbeats::Ended>,
    health: Health,
    departed: watch::Sender<bool>,
    stop: impl FnOnce() + Send + 'static,
) {
    if reports.await == heartbeats::Ended::Left {
        health.remove_store().await;
        tracing::info!("nothing is left on this store, and it has left the cluster");
        let _ = tokio::task::spawn_blocking(stop).await;
        departed.send_replace(true);
    }
}
