//! The HTTP endpoints of a node: its metrics and its status, for programs and for curl.

use std::path::Path;
use std::sync::{Arc, OnceLock};

use axum::Json;
use axum::Router;
use axum::routing::get;
use esker_placement::Versions;
pub use esker_raftstore::DiskSpace;
use esker_raftstore::StoreHandle;
#[cfg(feature = "cli")]
use metrics_exporter_prometheus::PrometheusBuilder;
use metrics_exporter_prometheus::PrometheusHandle;
use serde::Serialize;

use super::store_slot::StoreSlot;
use crate::placement_member::join::MemberSlot;

/// How full the file system of a directory is; zeros if the system does not report it.
pub fn disk_space(directory: &Path) -> DiskSpace {
    rustix::fs::statvfs(directory).map_or_else(
        |_| DiskSpace::default(),
        |space| DiskSpace {
            total: space.f_blocks.saturating_mul(space.f_frsize),
            available: space.f_bavail.saturating_mul(space.f_frsize),
        },
    )
}

/// The metrics of this process, if it collects them.
pub fn collected_metrics() -> Option<PrometheusHandle> {
    METRICS.get().cloned().flatten()
}

static METRICS: OnceLock<Option<PrometheusHandle>> = OnceLock::new();

/// Begins to collect this process's metrics, once. `None` if the embedding program collects them
/// itself.
#[cfg(feature = "cli")]
pub fn collect_metrics() -> Option<PrometheusHandle> {
    METRICS.get_or_init(|| PrometheusBuilder::new().install_recorder().ok()).clone()
}

#[derive(Serialize)]
struct Status {
    version: &'static str,
    commit: &'static str,
    /// As this node has learned it. `None` while neither its store nor its member is open.
    cluster_version: Option<String>,
    address: String,
    store_id: Option<u64>,
    regions: usize,
}

/// The store's replicas and leaders under TiKV's name for them. Rolling updates wait until the leaders are gone. They
/// are counted for each request, because the recorder is shared by all stores of a process.
fn region_counts(store: &StoreHandle) -> String {
    const NAME: &str = "tikv_raftstore_region_count";
    let (mut regions, mut leaders) = (0, 0);
    store.delegates().for_each(|region| {
        regions += 1;
        leaders += usize::from(region.leads());
    });
    format!(
        "# TYPE {NAME} gauge\n{NAME}{{type=\"region\"}} {regions}\n{NAME}{{type=\"leader\"}} {leaders}\n"
    )
}

/// `/metrics` in Prometheus' format, `/status` as JSON.
pub fn router(
    address: String,
    store: Arc<StoreSlot>,
    member: Option<Arc<MemberSlot>>,
    metrics: Option<PrometheusHandle>,
) -> Router {
    let counted = Arc::clone(&store);
    let status = move || async move {
        let of_member = match member.and_then(|member| member.state()) {
            Some(state) => Some(Versions::applied(&*state).await.current),
            None => None,
        };
        let service = store.get();
        let of_store = service.as_ref().map(|service| service.store().features().version());
        let status = Status {
            version: crate::VERSION,
            commit: crate::COMMIT,
            cluster_version: of_store.or(of_member).map(|version| version.to_string()),
            address,
            store_id: service.as_ref().map(|service| service.store().store_id().0),
            regions: service.map_or(0, |service| service.store().delegates().count()),
        };
        Json(status)
    };
    let render = move || {
        let mut text = metrics.as_ref().map_or_else(
            || "# metrics are collected by `esker start` and `esker playground`\n".to_owned(),
            PrometheusHandle::render,
        );
        text.extend(counted.get().map(|service| region_counts(service.store())));
        std::future::ready(text)
    };
    Router::new().route("/status", get(status)).route("/metrics", get(render))
}
