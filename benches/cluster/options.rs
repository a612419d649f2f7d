//! The options of `make bench ARGS='…'`.

use std::path::PathBuf;

use clap::{Parser, Subcommand, value_parser};

/// Measures whole clusters on this machine
#[derive(Clone, Debug, Parser)]
#[command(
    name = "make bench",
    after_help = "Example:\n  make bench ARGS='--rounds 1 --only esker --load \"64 clients\"'"
)]
pub struct Options {
    /// Rounds; the tables have the medians
    #[arg(long, default_value_t = 5, value_parser = value_parser!(u32).range(0..=99))]
    pub rounds: u32,
    /// Updates of 1,000 bytes that a load of 64 or more clients makes; 256,000 bring four flushes of
    /// the data, a compaction, and a flush of the log
    #[arg(long, default_value_t = 256_000, value_parser = value_parser!(u64).range(1_000..))]
    pub updates: u64,
    /// Seconds that every other load runs for, and every load of etcd
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u64).range(1..=600))]
    pub seconds: u64,
    /// Numbers of regions beside one
    #[arg(long, value_delimiter = ',', default_value = "30,300,10000",
          value_parser = value_parser!(u32).range(2..=10_000))]
    pub regions: Vec<u32>,
    /// Only what the goals and the plot need
    #[arg(long)]
    pub goals: bool,
    /// Only the systems whose name contains this: esker, baseline, ceiling, etcd, grpc or embedded.
    /// May be repeated
    #[arg(long, value_name = "TEXT")]
    pub only: Vec<String>,
    /// Only the loads whose name contains this, such as `64 clients`. May be repeated
    #[arg(long, value_name = "TEXT")]
    pub load: Vec<String>,
    /// Memory that is touched ahead for the servers, because a virtual machine may return
    /// its free pages to the host. The default is 0 unless this one does
    #[arg(long, value_name = "MIB", default_value_t = crate::prefault::default_mib())]
    pub prefault: u64,
    /// Afterwards, runs YCSB A for so long on data that is ten times the block cache
    #[arg(long, value_name = "MINUTES", value_parser = value_parser!(u64).range(1..=1_440))]
    pub soak: Option<u64>,
    /// `memory-mib` of the nodes of the soak. The block cache is an eighth of it
    #[arg(long, value_name = "MIB", default_value_t = 2_048,
          value_parser = value_parser!(u64).range(512..=1_048_576))]
    pub soak_memory: u64,
    /// The program of the measured servers. Clients and embedded clusters are the benchmark's own
    #[arg(long, value_name = "PROGRAM", default_value = env!("CARGO_BIN_EXE_esker"))]
    pub esker: PathBuf,
    /// An earlier `esker` to compare with, from scripts/build-baseline.sh. Without PROGRAM-driver
    /// beside it, it gets the present client, and is not measured embedded
    #[arg(long, value_name = "PROGRAM")]
    pub baseline: Option<PathBuf>,
    /// The program of etcd; without one, etcd is left out
    #[arg(long, value_name = "PROGRAM", default_value = "etcd")]
    pub etcd: PathBuf,
    /// Where the data is kept while it runs: on a disk, not in memory
    #[arg(long, default_value_os_t = std::env::temp_dir())]
    pub dir: PathBuf,
    /// The file for every round's figures
    #[arg(long, default_value_os_t = std::env::temp_dir().join("esker-bench.json"))]
    pub json: PathBuf,
    /// The file for the plot of throughput against latency
    #[arg(long, default_value_os_t = std::env::temp_dir().join("esker-bench.svg"))]
    pub svg: PathBuf,
    /// Cargo says so to every benchmark
    #[arg(long, hide = true)]
    bench: bool,
    #[command(subcommand)]
    pub role: Option<Role>,
}

/// The processes that the benchmark starts from its own program.
#[derive(Clone, Debug, Subcommand)]
pub enum Role {
    #[command(hide = true)]
    Drive { job: String },
    #[command(hide = true)]
    Ceiling { directory: PathBuf, number: usize, regions: usize, addresses: Vec<String> },
}

impl Options {
    pub fn wants(&self, system: &str, load: &str) -> bool {
        is_among(system, &self.only) && is_among(load, &self.load)
    }
}

/// Whether a name contains one of the parts. Without any, every name does.
fn is_among(name: &str, parts: &[String]) -> bool {
    parts.is_empty() || parts.iter().any(|part| name.contains(part.as_str()))
}
