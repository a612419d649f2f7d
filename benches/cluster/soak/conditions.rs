//! The state of the machine and the stores in each window of the soak test. It shows whether a slow
//! window was caused by Esker, or by a busy host or disk.

use std::convert::Infallible;
use std::path::Path;
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::http::Request;
use esker_rpc::channel::Dialer;
use esker_rpc::members::forward_http;
use futures_util::future::join_all;
use serde::Serialize;
use tokio::time::{interval, timeout};

use super::memory_probe::MemoryProbe;
use crate::driver::WINDOW;
use crate::meter::DiskCounters;

const SCRAPE_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_METRICS_BYTES: usize = 4 << 20;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(60);

/// The conditions in one window. A figure is `None` if the system or any node did not provide it.
#[derive(Debug, Serialize)]
pub struct Conditions {
    /// The share of all processor time in which the hypervisor ran something else.
    pub steal_percent: Option<f64>,
    /// The mean of the [`MemoryProbe`]'s readings at the start and the end of the window.
    pub memory_latency_ns: Option<f64>,
    /// Includes the time in which a processor only waited for the disk.
    pub idle_percent: Option<f64>,
    /// The mean latency of the block device's writes.
    pub disk_write_ms: Option<f64>,
    /// The mean duration of a store's log write, including its fsync.
    pub log_write_ms: Option<f64>,
    /// This field and the following ones are summed over the stores.
    pub write_stall_seconds: Option<f64>,
    pub throttled_entries: Option<f64>,
    /// Includes the first leader of each region that a split created.
    pub leader_changes: Option<f64>,
    /// The compactions that ended in the window.
    pub dead_data_compactions: Option<f64>,
    /// The debt at the end of the window.
    pub compaction_debt_mib: Option<f64>,
    /// The free space of the shared disk. When it is nearly full, stores delete files without
    /// pacing.
    pub available_gib: Option<f64>,
}

/// Appends the conditions of each [`WINDOW`] from now on, and reports the progress.
pub async fn record(nodes: &[String], directory: &Path, all: &mut Vec<Conditions>) -> Infallible {
    let mut ticks = interval(WINDOW);
    let began = ticks.tick().await;
    let mut probe = MemoryProbe::new();
    let mut before = Counters::read(nodes, directory, &mut probe).await;
    loop {
        let elapsed = (ticks.tick().await - began).as_secs();
        let now = Counters::read(nodes, directory, &mut probe).await;
        all.push(now.since(&before));
        before = now;
        if elapsed.is_multiple_of(PROGRESS_INTERVAL.as_secs()) {
            eprintln!("soak: {} min done", elapsed / 60);
        }
    }
}

struct Counters {
    /// The ticks of all processors in each state, in the order of `/proc/stat`.
    ticks: Option<[u64; 8]>,
    disk: Option<DiskCounters>,
    memory_latency_ns: Option<f64>,
    /// Each node's metrics, in Prometheus' text format.
    metrics: Vec<Option<String>>,
}

impl Counters {
    async fn read(nodes: &[String], directory: &Path, probe: &mut MemoryProbe) -> Counters {
        let (ticks, disk) = (processor_ticks(), DiskCounters::read(directory));
        let metrics = join_all(nodes.iter().map(|node| scrape(node))).await;
        Counters { ticks, disk, memory_latency_ns: probe.latency_ns(), metrics }
    }

    /// The sum of a metric's series over all nodes. A node with a slow disk omits its engine
    /// metrics.
    fn metric(&self, name: &str) -> Option<f64> {
        let value = |line: &str| {
            let rest = line.strip_prefix(name).filter(|rest| rest.starts_with([' ', '{']))?;
            rest.rsplit(' ').next()?.parse::<f64>().ok()
        };
        let of_node = |text: &Option<String>| {
            text.as_ref()?.lines().filter_map(value).reduce(|sum, value| sum + value)
        };
        self.metrics.iter().map(of_node).sum()
    }

    fn since(&self, before: &Counters) -> Conditions {
        const IDLE: usize = 3;
        const IOWAIT: usize = 4;
        const STEAL: usize = 7;
        let percent = |states: &[usize]| {
            let (now, before) = (self.ticks?, before.ticks?);
            let spent = |state: usize| now[state].saturating_sub(before[state]) as f64;
            let part: f64 = states.iter().copied().map(spent).sum();
            ratio(100.0 * part, (0..now.len()).map(spent).sum())
        };
        let disk = |of: fn(DiskCounters) -> u64| {
            Some(of(self.disk?).checked_sub(of(before.disk?))? as f64)
        };
        let increase = |name: &str| Some(self.metric(name)? - before.metric(name)?);
        let log_write_ms = || {
            let seconds = increase("esker_log_write_duration_seconds_sum")?;
            ratio(1e3 * seconds, increase("esker_log_write_duration_seconds_count")?)
        };
        let disk_write_ms = || ratio(disk(|it| it.write_ms)?, disk(|it| it.writes)?);
        let debt = self.metric("esker_engine_pending_compaction_bytes");
        let available = self.metric("esker_disk_available_bytes");
        let latencies = self.memory_latency_ns.zip(before.memory_latency_ns);
        Conditions {
            steal_percent: percent(&[STEAL]),
            memory_latency_ns: latencies.map(|(end, start)| end.midpoint(start)),
            idle_percent: percent(&[IDLE, IOWAIT]),
            disk_write_ms: disk_write_ms(),
            log_write_ms: log_write_ms(),
            write_stall_seconds: increase("esker_engine_write_stall_seconds_total"),
            throttled_entries: increase("esker_log_slowed_entries_total"),
            leader_changes: increase("esker_region_leader_changes_total"),
            dead_data_compactions: increase("esker_store_dead_data_compactions_total"),
            compaction_debt_mib: debt.map(|bytes| bytes / f64::from(1 << 20)),
            available_gib: available.map(|sum| sum / (self.metrics.len() << 30) as f64),
        }
    }
}

fn ratio(dividend: f64, divisor: f64) -> Option<f64> {
    (divisor > 0.0).then(|| dividend / divisor)
}

fn processor_ticks() -> Option<[u64; 8]> {
    let text = std::fs::read_to_string("/proc/stat").ok()?;
    let fields = text.strip_prefix("cpu ")?.split_whitespace().map_while(|it| it.parse().ok());
    fields.take(8).collect::<Vec<u64>>().try_into().ok()
}

async fn scrape(node: &str) -> Option<String> {
    let read = async {
        let request = Request::get("/metrics").body(Body::empty()).ok()?;
        let response =
            forward_http(&Dialer::default(), node, request, SCRAPE_TIMEOUT).await.ok()?;
        let body = to_bytes(response.into_body(), MAX_METRICS_BYTES).await.ok()?;
        String::from_utf8(body.into()).ok()
    };
    timeout(SCRAPE_TIMEOUT, read).await.ok()?
}
