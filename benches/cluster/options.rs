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
    /// Number of rounds; the tables show the medians
    #[arg(long, default_value_t = 5, value_parser = value_parser!(u32).range(0..=99))]
    pub rounds: u32,
    /// Number of 1,000-byte updates in a load of 64 or more clients; 256,000 cause four flushes of
    /// the data, a compaction, and a flush of the log
    #[arg(long, default_value_t = 256_000, value_parser = value_parser!(u64).range(1_000..))]
    pub updates: u64,
    /// Duration in seconds of all other loads, and of every load on etcd
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u64).range(1..=600))]
    pub seconds: u64,
    /// Region counts to measure in addition to a single region
    #[arg(long, value_delimiter = ',', default_value = "30,300,10000",
          value_parser = value_parser!(u32).range(2..=10_000))]
    pub regions: Vec<u32>,
    /// Only the systems whose name contains this: esker, etcd, grpc or embedded.
    /// May be repeated
    #[arg(long, value_name = "TEXT")]
    pub only: Vec<String>,
    /// Only the loads whose name contains this, such as `64 clients`. May be repeated
    #[arg(long, value_name = "TEXT")]
    pub load: Vec<String>,
    /// Memory to touch in advance for the servers, because a virtual machine may return
    /// its free pages to the host. The default is 0 on a machine that does not
    #[arg(long, value_name = "MIB", default_value_t = crate::prefault::default_mib())]
    pub prefault: u64,
    /// Afterwards, runs YCSB A for this long on data that is ten times the block cache
    #[arg(long, value_name = "MINUTES", value_parser = value_parser!(u64).range(1..=1_440))]
    pub soak: Option<u64>,
    /// `memory-mib` of the soak test's nodes. The block cache is an eighth of it
    #[arg(long, value_name = "MIB", default_value_t = 2_048,
          value_parser = value_parser!(u64).range(512..=1_048_576))]
    pub soak_memory: u64,
    /// The server binary to measure. Clients and embedded clusters run the benchmark's own code
    #[arg(long, value_name = "PROGRAM", default_value = env!("CARGO_BIN_EXE_esker"))]
    pub esker: PathBuf,
    /// etcd's binary; if it is missing, etcd is left out
    #[arg(long, value_name = "PROGRAM", default_value = "etcd")]
    pub etcd: PathBuf,
    /// Directory for the data during the run; it should be on a disk, not in memory
    #[arg(long, default_value_os_t = std::env::temp_dir())]
    pub dir: PathBuf,
    /// The file for every round's figures
    #[arg(long, default_value_os_t = std::env::temp_dir().join("esker-bench.json"))]
    pub json: PathBuf,
    /// The file for the plot of throughput against latency
    #[arg(long, default_value_os_t = std::env::temp_dir().join("esker-bench.svg"))]
    pub svg: PathBuf,
    /// Cargo passes this flag to every benchmark
    #[arg(long, hide = true)]
    bench: bool,
    #[command(subcommand)]
    pub role: Option<Role>,
}

/// The child processes that run the benchmark's own binary.
#[derive(Clone, Debug, Subcommand)]
pub enum Role {
    #[command(hide = true)]
    Drive { job: String },
}

impl Options {
    pub fn wants(&self, system: &str, load: &str) -> bool {
        is_among(system, &self.only) && is_among(load, &self.load)
    }
}

/// Whether `name` contains one of `parts`. An empty list matches every name.
fn is_among(name: &str, parts: &[String]) -> bool {
    parts.is_empty() || parts.iter().any(|part| name.contains(part.as_str()))
}
