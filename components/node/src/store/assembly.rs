//! Assembles a store and its transport to other stores. The data store, the placement member's
//! store and the simulator all use this code.

use std::sync::Arc;

use esker_client::PlacementClient;
use esker_engine::{DataDir, Engines};
use esker_model::{Clock, RegionId, StoreId, SystemClock};
use esker_raftstore::{Outbox, Parts, RunningStore, Store, StoreConfig, StoreHandle, home_worker};
use esker_rpc::transport::{AddressResolver, MAX_LANES, RaftTransport, StreamOptions};
use esker_storage::{ReadLimits, Storage};

use super::link::ClusterLink;
use super::local_transport::{Attachment, LocalTransport};
use super::outbox::{Events, NodeOutbox, ReportSink};
use super::raft_ingress::RaftIngress;
use crate::Error;

/// The options in which a node's two stores differ.
pub(crate) struct StoreOptions {
    pub store: StoreId,
    /// The id of the data's cluster, or of the placement driver's group. Stores exchange messages
    /// only within it.
    pub cluster: u64,
    pub config: StoreConfig,
    /// The rate limit for all snapshots that the store sends, in bytes per second.
    pub snapshot_rate: u64,
    /// The most connections for Raft messages to each other store.
    pub max_lanes: usize,
    /// Resolves the addresses of other stores.
    pub addresses: Arc<dyn AddressResolver>,
    /// Where the store's reports go.
    pub report_sink: ReportSink,
    /// Other stores in this process.
    pub local_transport: LocalTransport,
}

/// A running store that receives messages from other stores.
pub(crate) struct OpenStore {
    /// This field is first so that it is dropped first, and the local transport never holds a
    /// stopped store.
    attachment: Attachment,
    events: Arc<Events>,
    running: RunningStore,
}

impl OpenStore {
    /// Opens the store on its engines and gives its parts threads. From then on it receives the
    /// messages of `ingress`. Must be called within a runtime.
    ///
    /// # Errors
    /// When the disk fails, its contents are inconsistent, or the system refuses a thread.
    pub fn open(
        store_options: StoreOptions,
        data: &DataDir,
        engines: Engines,
        ingress: &RaftIngress,
    ) -> Result<OpenStore, Error> {
        let StoreOptions {
            store,
            cluster,
            config,
            snapshot_rate,
            max_lanes,
            addresses,
            report_sink,
            local_transport,
        } = store_options;
        let events = Arc::new(Events::default());
        let runtime = tokio::runtime::Handle::current();
        let workers = config.workers.max(1);
        let streams = StreamOptions {
            lanes: workers.min(max_lanes).clamp(1, MAX_LANES),
            // Each worker gets its own lane, which a single worker of the receiver reads.
            lane_key: Box::new(move |region| home_worker(RegionId(region), workers)),
        };
        let transport =
            RaftTransport::new(addresses, store.0, cluster, runtime, events.clone(), streams);
        transport.set_snapshot_rate(snapshot_rate);
        transport.set_queue_limit(config.send_queue);
        let outbox = NodeOutbox {
            cluster,
            local_transport: local_transport.clone(),
            transport: transport.clone(),
            report_sink,
            directory: data.path().to_owned(),
            failure: config.failure.clone(),
        };
        let clock = Arc::new(SystemClock::new());
        let running =
            restore_store(store, data, engines, config, Arc::new(outbox), clock)?.start()?;
        let handle = running.handle().clone();
        events.connect(handle.clone());
        ingress.add(cluster, &running, transport, data.snap());
        let attachment = local_transport.add(cluster, handle.clone());
        handle.announce_start();
        Ok(OpenStore { attachment, events, running })
    }

    pub fn handle(&self) -> &StoreHandle {
        self.running.handle()
    }

    /// Stops the store, and blocks until everything is on disk and the directory is free.
    pub fn stop(self) {
        self.events.disconnect();
        // The store stays attached until now, so that writes in flight can commit while the
        // clients' calls end.
        drop(self.attachment);
        self.running.stop();
    }
}

/// Restores a store's regions from its engines. No thread runs yet.
///
/// # Errors
/// When the disk fails, or its contents are inconsistent.
pub fn restore_store(
    store: StoreId,
    data: &DataDir,
    engines: Engines,
    config: StoreConfig,
    outbox: Arc<dyn Outbox>,
    clock: Arc<dyn Clock>,
) -> Result<Store, Error> {
    let Engines { kv, log } = engines;
    let restored =
        Store::open(Parts { store, kv, log, snapshots: data.snap(), config, outbox, clock })?;
    // Recovery has finished any interrupted snapshot installation, so the files are no longer needed.
    data.empty_snapshots()?;
    Ok(restored)
}

/// Creates the layer that serves clients' requests on a data store.
pub fn open_storage(store: StoreHandle, placement: PlacementClient, limits: ReadLimits) -> Storage {
    let cluster = placement.cluster_id();
    Storage::new(store, cluster, Arc::new(ClusterLink::new(placement)), limits)
}
