//! A node's metrics and readiness, for monitoring.
//!
//! Counters and distributions are recorded in the node's registry as events happen. State is
//! sampled from the store, the placement member and the process at each scrape. Neither needs a
//! quorum, and a disk that hangs costs only the samples that are read from it.

pub(crate) mod store;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use esker_placement::PlacementServer;
use metrics::{Registry, Samples};
use parking_lot::RwLock;
use tokio::sync::Mutex;
use tokio::time::timeout;

use self::store::DiskSampler;
use crate::node::health::Health;
use crate::store::store_slot::StoreSlot;

/// How long a scrape waits for the samples that are read from the disk and the engines.
const DISK_TIMEOUT: Duration = Duration::from_secs(2);

/// The monitoring of one node.
pub struct Monitor {
    registry: Registry,
    health: Health,
    store: Arc<StoreSlot>,
    /// Set only while the node runs a placement member, because it keeps the member's directory in
    /// use.
    placement: RwLock<Option<PlacementServer>>,
    /// Held for a whole scrape, so that concurrent scrapers use no more than one thread.
    scraping: Mutex<()>,
    /// Held by the thread that samples, which may outlast its scrape.
    disk: Arc<Mutex<DiskSampler>>,
}

impl Monitor {
    /// The monitor of the node that records in `registry` and keeps its data in `directory`.
    pub fn new(
        registry: Registry,
        health: Health,
        store: Arc<StoreSlot>,
        directory: PathBuf,
    ) -> Monitor {
        let disk = Arc::new(Mutex::new(DiskSampler::new(directory)));
        let (placement, scraping) = Default::default();
        Monitor { registry, health, store, placement, scraping, disk }
    }

    /// Makes scrapes sample `placement` until the returned task is dropped. The task never completes.
    pub fn run(
        self: &Arc<Self>,
        placement: Option<PlacementServer>,
    ) -> impl Future<Output = ()> + Send + use<> {
        struct Running(Arc<Monitor>);
        impl Drop for Running {
            fn drop(&mut self) {
                *self.0.placement.write() = None;
            }
        }
        *self.placement.write() = placement;
        let running = Running(Arc::clone(self));
        async move {
            let _running = running;
            std::future::pending::<()>().await;
        }
    }

    /// Why the node should get no traffic. Empty if it is ready.
    pub async fn obstacles(&self) -> Vec<&'static str> {
        let mut obstacles = self.health.obstacles().await;
        if let Some(storage) = self.store.get() {
            let counts = store::RegionCounts::of(storage.store());
            if counts.replicas > 0 && counts.without_leader == counts.replicas {
                obstacles.push("no region of the store has a leader");
            }
        }
        obstacles
    }

    /// All metrics of the node, in Prometheus' text format.
    pub async fn render(&self) -> String {
        let _scraping = self.scraping.lock().await;
        let mut samples = Samples::default();
        let build = [("version", crate::VERSION), ("commit", crate::COMMIT)];
        samples.add("esker_build_info", &build, 1.0);
        samples.set("esker_node_ready", f64::from(self.obstacles().await.is_empty()));
        if let Some(storage) = self.store.get() {
            store::RegionCounts::of(storage.store()).sample(&mut samples);
        }
        let placement = self.placement.read().clone();
        if let Some(placement) = placement {
            samples.merge(placement.sample().await);
        }
        samples.merge(self.sample_blocking().await.unwrap_or_default());
        self.registry.render(&samples)
    }

    /// Takes the samples that may block. Returns `None` on a timeout, or while an earlier scrape's
    /// sampling still runs.
    async fn sample_blocking(&self) -> Option<Samples> {
        let mut disk = Arc::clone(&self.disk).try_lock_owned().ok()?;
        let store = Arc::clone(&self.store);
        let sampling = tokio::task::spawn_blocking(move || {
            let mut samples = Samples::default();
            samples.add_process();
            disk.sample(store.get().as_deref(), &mut samples);
            samples
        });
        timeout(DISK_TIMEOUT, sampling).await.ok()?.ok()
    }
}
