//! The HTTP endpoints of a node: its metrics, its status and its probes, for programs and for curl.

use std::hash::{BuildHasher, RandomState};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::{Arc, LazyLock};

use axum::Json;
use axum::Router;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::routing::get;
use esker_placement::Versions;
pub use esker_raftstore::DiskSpace;
use serde::Serialize;

use super::store_slot::StoreSlot;
use crate::monitoring::Monitor;
use crate::node::tag_of;
use crate::placement_member::join::MemberSlot;

const PROMETHEUS_TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";

/// How full the file system of a directory is; zeros if the system does not report it.
pub fn disk_space(directory: &Path) -> DiskSpace {
    rustix::fs::statvfs(directory).map_or_else(
        |_| DiskSpace::default(),
        |space| DiskSpace {
            total: space.f_blocks.saturating_mul(space.f_frsize),
            available: space.f_bavail.saturating_mul(space.f_frsize),
            id: disk_id(directory, space.f_fsid).unwrap_or(0),
        },
    )
}

/// An id that is equal for directories on the same disk. It includes the host, because machines
/// that were cloned from one image have equal file system ids. The kernel's boot id identifies a
/// host, and is the same in all its containers.
fn disk_id(directory: &Path, file_system_id: u64) -> Option<u64> {
    static HOST: LazyLock<Vec<u8>> = LazyLock::new(|| {
        let boot_id = std::fs::read("/proc/sys/kernel/random/boot_id");
        // Without a boot id, only the stores of this process are known to share a host.
        boot_id.unwrap_or_else(|_| RandomState::new().hash_one(()).to_le_bytes().to_vec())
    });
    let file_system = match file_system_id {
        0 => directory.metadata().ok()?.dev(),
        id => id,
    };
    Some(tag_of([&HOST[..], &file_system.to_le_bytes()].concat()))
}

#[derive(Serialize)]
struct Version {
    version: &'static str,
    commit: &'static str,
}

#[derive(Serialize)]
struct Readiness {
    ready: bool,
    reasons: Vec<&'static str>,
}

#[derive(Serialize)]
struct Status {
    version: &'static str,
    commit: &'static str,
    /// The cluster version as this node knows it. It is `None` while neither its store nor its
    /// member is open.
    cluster_version: Option<String>,
    address: String,
    store_id: Option<u64>,
    regions: usize,
}

/// `/metrics` in Prometheus' format, `/status` as JSON, and the probes. None of them needs a quorum.
pub fn router(
    address: String,
    store: Arc<StoreSlot>,
    member: Option<Arc<MemberSlot>>,
    monitor: Arc<Monitor>,
) -> Router {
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
    let version = || async { Json(Version { version: crate::VERSION, commit: crate::COMMIT }) };
    probes(monitor).route("/status", get(status)).route("/version", get(version))
}

/// The routes that the probe port serves, too.
pub fn probes(monitor: Arc<Monitor>) -> Router {
    let probed = Arc::clone(&monitor);
    let readiness = move || async move {
        let reasons = probed.obstacles().await;
        let ready = reasons.is_empty();
        let code = if ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
        (code, Json(Readiness { ready, reasons }))
    };
    let render = move || async move { ([(CONTENT_TYPE, PROMETHEUS_TEXT)], monitor.render().await) };
    Router::new()
        .route("/metrics", get(render))
        .route("/healthz", get(|| async { "ok\n" }))
        .route("/readyz", get(readiness))
}
