//! The soak: a long run of YCSB A on data that is ten times the block cache, with regions that split
//! and move as they do by default.

use std::path::Path;
use std::time::Duration;

use serde::Serialize;

use crate::cases::{Data, Load, System, VALUE_BYTES};
use crate::driver::{Extent, Job, Outcome, WINDOW};
use crate::goals::{Bound, Verdict};
use crate::options::Options;
use crate::results::number;
use crate::systems::{Deployment, NODES, Sample};

const DATA_PER_CACHE: u64 = 10;
/// The bytes of a key and its value.
const RECORD_BYTES: u64 = 23 + VALUE_BYTES as u64;

#[derive(Debug, Serialize)]
pub struct Soak {
    minutes: u64,
    memory_mib: u64,
    records: u64,
    /// Bytes that reached the disk for each byte that a replica was given, its Raft log included.
    write_amplification: Option<f64>,
    sample: Sample,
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
    let sample = esker.drive(&servers, &Job { records, ..esker.job(Load::YCSB_A, extent) }).await?;
    servers.kill().await?;
    let given = (sample.report.updates * RECORD_BYTES * NODES as u64) as f64;
    let written = sample.costs.disk_bytes.map(|each| each * sample.report.operations as f64);
    let write_amplification = written.map(|written| written / given);
    Ok(Soak { minutes, memory_mib, records, write_amplification, sample })
}

impl Soak {
    pub fn verdicts(&self) -> [Verdict; 2] {
        let Sample { report, costs } = &self.sample;
        let mean = report.per_second * WINDOW.as_secs_f64();
        let worst = report.windows.iter().min().map(|operations| *operations as f64 / mean);
        let peak = costs.peak_resident_mib.map(|mib| mib as f64);
        let verdict = |what, goal, measured: Option<f64>| {
            let load = format!("YCSB A for {} min, data ten times the cache", self.minutes);
            Verdict::new(load, what, goal, Vec::from_iter(measured))
        };
        [
            verdict("worst 10 s : mean", Bound::AtLeast(0.6), worst),
            verdict("peak resident MiB", Bound::AtMost(self.memory_mib as f64), peak),
        ]
    }

    pub fn summary(&self) -> String {
        format!(
            "{} operations a second on {} records; write amplification {}",
            number(Some(self.sample.report.per_second), 0),
            number(Some(self.records as f64), 0),
            number(self.write_amplification, 1)
        )
    }
}
