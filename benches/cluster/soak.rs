//! The soak test: a long run of YCSB A on data that is ten times the block cache, with regions that split
//! and move as they do by default.

mod conditions;
mod memory_probe;

use std::path::Path;
use std::time::Duration;

use serde::Serialize;

use self::conditions::Conditions;
use crate::cases::{Data, Load, System, VALUE_BYTES};
use crate::driver::{Extent, Job, Outcome, WINDOW};
use crate::options::Options;
use crate::prefault;
use crate::results::{median, number, table};
use crate::systems::{Deployment, NODES, Sample};

const DATA_PER_CACHE: u64 = 10;
/// The bytes of a key and its value.
const RECORD_BYTES: u64 = 23 + VALUE_BYTES as u64;
/// The number of slow windows that the table shows.
const SLOWEST_WINDOWS: usize = 5;

/// One figure of a window's conditions.
type Figure = fn(&Conditions) -> Option<f64>;

/// The heading, the figure and the decimals of each column.
const COLUMNS: [(&str, Figure, usize); 11] = [
    ("steal %", |it| it.steal_percent, 0),
    ("memory ns", |it| it.memory_latency_ns, 0),
    ("idle or iowait %", |it| it.idle_percent, 0),
    ("disk write ms", |it| it.disk_write_ms, 2),
    ("log write ms", |it| it.log_write_ms, 2),
    ("write stall s", |it| it.write_stall_seconds, 1),
    ("throttled entries", |it| it.throttled_entries, 0),
    ("leader changes", |it| it.leader_changes, 0),
    ("dead data compactions", |it| it.dead_data_compactions, 0),
    ("compaction debt MiB", |it| it.compaction_debt_mib, 0),
    ("available GiB", |it| it.available_gib, 0),
];

#[derive(Debug, Serialize)]
pub struct Soak {
    minutes: u64,
    memory_mib: u64,
    records: u64,
    /// Bytes written to the disk, including the Raft log, for each byte of data that a replica received.
    write_amplification: Option<f64>,
    sample: Sample,
    /// One entry for each window of the sample. The last may be missing, if the run ended first.
    conditions: Vec<Conditions>,
}

pub async fn run(minutes: u64, options: &Options, folder: &Path) -> Outcome<Soak> {
    let (memory_mib, cache_mib) = (options.soak_memory, options.soak_memory / 8);
    let records = DATA_PER_CACHE * (cache_mib << 20) / VALUE_BYTES as u64;
    let esker = Deployment::new(System::Esker, options, &folder.join("soak"))?;
    let esker = esker.expect("--esker has a default");
    esker.configure(&format!("memory-mib = {memory_mib}\nblock-cache-mib = {cache_mib}\n"))?;
    let servers = esker.start(Data::Records(1)).await?;
    eprintln!("soak: loading {records} records");
    esker.drive(&servers, &Job { records, ..esker.insertion(Load::YCSB_A) }).await?;
    eprintln!("soak: running for {minutes} min");
    let extent = Extent::Time(Duration::from_secs(60 * minutes));
    let job = Job { records, ..esker.job(Load::YCSB_A, extent) };
    let (nodes, mut conditions) = (esker.members(), Vec::new());
    let observer = conditions::record(&nodes, folder, &mut conditions);
    let measurement = esker.drive_observed(&servers, &job, observer);
    let sample = prefault::around(options.prefault, measurement).await?;
    servers.kill().await;
    let given = (sample.report.updates * RECORD_BYTES * NODES as u64) as f64;
    let written = sample.costs.disk_bytes.map(|each| each * sample.report.operations as f64);
    let write_amplification = written.map(|written| written / given);
    Ok(Soak { minutes, memory_mib, records, write_amplification, sample, conditions })
}

impl Soak {
    /// Each window's rate, divided by the mean.
    fn relative_rates(&self) -> impl Iterator<Item = f64> {
        let mean = self.sample.report.per_second * WINDOW.as_secs_f64();
        self.sample.report.windows.iter().map(move |operations| *operations as f64 / mean)
    }

    /// The conditions of the slowest windows, beside those of the fastest and the medians of all.
    pub fn slowest_windows(&self) -> String {
        let row = |name: String, rate: Option<f64>, of: &dyn Fn(Figure) -> Option<f64>| {
            let figures = COLUMNS.map(|(_, figure, decimals)| number(of(figure), decimals));
            [name, number(rate, 2)].into_iter().chain(figures).collect()
        };
        let mut windows: Vec<_> = self.relative_rates().enumerate().collect();
        windows.sort_by(|one, other| one.1.total_cmp(&other.1));
        let medians = |figure| median(self.conditions.iter().filter_map(figure));
        let window = |label: &str, &(index, rate): &(usize, f64)| {
            let start = index as u64 * WINDOW.as_secs();
            let name = format!("{label}at {}:{:02}", start / 60, start % 60);
            row(name, Some(rate), &|figure| figure(self.conditions.get(index)?))
        };
        let mut rows = Vec::from_iter(windows.last().map(|fastest| window("fastest, ", fastest)));
        rows.push(row("median".into(), median(self.relative_rates()), &medians));
        rows.extend(windows.iter().take(SLOWEST_WINDOWS).map(|slow| window("", slow)));
        let headings = ["slowest windows", "rate : mean"].into_iter().chain(COLUMNS.map(|it| it.0));
        table(&headings.collect::<Vec<_>>(), 1, &rows)
    }

    pub fn summary(&self) -> String {
        format!(
            "YCSB A for {} min: {} operations a second on {} records; worst {} s : mean {}; \
             peak resident {} of {} MiB; write amplification {}",
            self.minutes,
            number(Some(self.sample.report.per_second), 0),
            number(Some(self.records as f64), 0),
            WINDOW.as_secs(),
            number(self.relative_rates().min_by(f64::total_cmp), 2),
            number(self.sample.costs.peak_resident_mib.map(|mib| mib as f64), 0),
            number(Some(self.memory_mib as f64), 0),
            number(self.write_amplification, 1)
        )
    }
}
