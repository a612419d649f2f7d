//! The clients of one load, in a process of their own.
//!
//! A [`Job`] flows in as JSON. The driver writes one line when it has connected, one when it has warmed
//! up, and then its [`Report`]. After each it waits for a line of input, so that the benchmark can
//! read its counters in between.

use std::error::Error;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use esker::{
    Bytes, ClientError, Cluster, ClusterOptions, KvClient, NodeSettings, PlacementClient,
    TxnClient, TxnOptions,
};
use esker_model::KeyRange;
use esker_ycsb::{
    Database, DatabaseError, EtcdClient, Kind, Length, PhaseReport, Progress, RecordShape, Workload,
};
use futures_util::{StreamExt, TryStreamExt, stream};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, interval_at, sleep};

/// The result type of the whole benchmark.
pub type Outcome<T> = Result<T, Box<dyn Error + Send + Sync>>;

/// How long a system may take to start or to stop.
pub const TIMEOUT: Duration = Duration::from_secs(120);
pub const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The throughput of a long run is also reported for each window of this length.
pub const WINDOW: Duration = Duration::from_secs(10);
/// The key prefixes of a transfer's two accounts. The second is also the boundary between their regions.
pub const ACCOUNTS: [&[u8]; 2] = [b"a", b"b"];
/// Records per request while the table is loaded.
const LOAD_BATCH: usize = 32;
const MAX_CONCURRENT_LOOKUPS: usize = 64;
/// The maximum number of attempts of a transfer that conflicts with others.
const MAX_TRANSFER_ATTEMPTS: usize = 100;

/// Where the requests go.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Target {
    /// Raw requests over gRPC, to the cluster of these placement members.
    Raw(Vec<String>),
    /// Each update is a transaction that reads and writes an account in each of two regions.
    Transfers(Vec<String>),
    Etcd(Vec<String>),
    /// Raw requests to three nodes in the driver's process.
    Embedded {
        directory: PathBuf,
        settings: PathBuf,
    },
}

/// What the clients do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Work {
    /// Inserts all records.
    Insert,
    Update,
    Read,
    YcsbA,
    YcsbF,
}

/// When a phase ends.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub enum Extent {
    Operations(u64),
    Time(Duration),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Job {
    pub target: Target,
    pub work: Work,
    pub clients: usize,
    pub records: u64,
    pub value_bytes: usize,
    /// The warm-up is a quarter as long.
    pub extent: Extent,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Report {
    pub operations: u64,
    pub updates: u64,
    pub per_second: f64,
    /// In a mixed load, this and `p99_us` are the latencies of the writes.
    pub p50_us: u64,
    pub p99_us: u64,
    pub reads_p99_us: Option<u64>,
    /// Operations in each whole [`WINDOW`].
    pub windows: Vec<u64>,
}

/// Runs a job that is given as JSON.
pub fn main(job: &str) -> Outcome<()> {
    let job: Job = serde_json::from_str(job)?;
    tokio::runtime::Runtime::new()?.block_on(connect_and_drive(&job))
}

async fn connect_and_drive(job: &Job) -> Outcome<()> {
    match &job.target {
        Target::Raw(members) => {
            let client = connect(members).await?;
            fill_region_cache(&client).await?;
            drive(client, job).await
        }
        Target::Transfers(members) => {
            let client = TxnClient::new(connect(members).await?);
            drive(Transfers(client), job).await
        }
        Target::Etcd(members) => drive(connect_to_etcd(members).await?, job).await,
        Target::Embedded { directory, settings } => {
            let (data_dir, settings) = (Some(directory.clone()), NodeSettings::read(settings)?);
            let options = ClusterOptions { data_dir, settings, ..ClusterOptions::default() };
            let cluster = Cluster::start(options).await?;
            let driven = drive(cluster.local_client().await?, job).await;
            cluster.stop().await;
            driven
        }
    }
}

async fn connect(members: &[String]) -> Outcome<KvClient> {
    Ok(KvClient::new(PlacementClient::connect_within(members.to_vec(), TIMEOUT).await?, []))
}

/// Reads from every region, so that no measured request has to look for its leader.
async fn fill_region_cache(client: &KvClient) -> Outcome<()> {
    let regions = client.placement().calls().scan_regions(&KeyRange::all(), 0).await?;
    let starts = regions.iter().map(|info| info.region.range.start().clone());
    let reads = starts.filter(|key| key.starts_with(b"user")).map(|key| client.get(key));
    let reads = stream::iter(reads).buffer_unordered(MAX_CONCURRENT_LOOKUPS);
    Ok(reads.try_for_each(|_| async { Ok(()) }).await?)
}

async fn connect_to_etcd(members: &[String]) -> Outcome<EtcdClient> {
    let deadline = Instant::now() + TIMEOUT;
    while Instant::now() < deadline {
        if let Ok(client) = EtcdClient::connect(members).await
            && client.is_at_leader()
            && client.write("ready".into(), Bytes::new()).await.is_ok()
        {
            return Ok(client);
        }
        sleep(POLL_INTERVAL).await;
    }
    Err("etcd has elected no leader".into())
}

/// Writes a line, and waits for one. Returns whether the benchmark wants the driver to go on.
fn pause(line: &str) -> Outcome<bool> {
    println!("{line}");
    Ok(std::io::stdin().read_line(&mut String::new())? > 0)
}

async fn drive<D: Database>(database: D, job: &Job) -> Outcome<()> {
    let database = Arc::new(database);
    let (length, warm_up) = match job.extent {
        Extent::Operations(count) => (Length::Operations(count), Length::Operations(count / 4)),
        Extent::Time(time) => (Length::Time(time), Length::Time((time / 4).min(WINDOW))),
    };
    let options = esker_ycsb::Options {
        workload: match job.work {
            Work::Insert | Work::Update => Workload::U,
            Work::Read => Workload::C,
            Work::YcsbA => Workload::A,
            Work::YcsbF => Workload::F,
        },
        records: job.records,
        length,
        threads: job.clients,
        shape: RecordShape { fields: 1, field_size: job.value_bytes },
        seed: 7,
        warmup: None,
        batch: LOAD_BATCH,
        give_up_after: esker_ycsb::GIVE_UP_AFTER,
    };
    if !pause("connected")? {
        return Ok(());
    }
    if job.work != Work::Insert {
        let options =
            esker_ycsb::Options { length: warm_up, seed: options.seed + 1, ..options.clone() };
        check(&esker_ycsb::run(&database, &options, &Arc::default()).await)?;
    }
    pause("warm")?;
    let progress = Arc::new(Progress::default());
    let mut windows = Vec::new();
    let phase = tokio::select! {
        biased;
        () = count_windows(&progress, &mut windows) => unreachable!("it counts for ever"),
        phase = esker_ycsb::load(&database, &options, &progress), if job.work == Work::Insert => phase,
        phase = esker_ycsb::run(&database, &options, &progress), if job.work != Work::Insert => phase,
    };
    check(&phase)?;
    pause(&serde_json::to_string(&report(&phase, windows))?)?;
    Ok(())
}

async fn count_windows(progress: &Progress, windows: &mut Vec<u64>) {
    let mut ticks = interval_at(Instant::now() + WINDOW, WINDOW);
    let mut before = 0;
    loop {
        ticks.tick().await;
        let ended = progress.ended();
        windows.push(ended - before);
        before = ended;
    }
}

fn report(phase: &PhaseReport, windows: Vec<u64>) -> Report {
    let of = |kind: Kind| phase.requests.iter().find(|request| request.kind == kind);
    let slowest = [Kind::ReadModifyWrite, Kind::Update, Kind::Read].into_iter().find_map(of);
    Report {
        operations: phase.operations,
        updates: of(Kind::Update).map_or(0, |updates| updates.count),
        per_second: phase.throughput,
        p50_us: slowest.map_or(0, |requests| requests.p50_us),
        p99_us: slowest.map_or(0, |requests| requests.p99_us),
        reads_p99_us: of(Kind::Read).map(|reads| reads.p99_us),
        windows,
    }
}

/// Fails if any operation failed, because the measurement would be invalid.
fn check(phase: &PhaseReport) -> Outcome<()> {
    match phase.cut_short.as_ref().or(phase.first_error.as_ref()) {
        Some(reason) => {
            Err(format!("{} of {} operations failed: {reason}", phase.errors, phase.operations)
                .into())
        }
        None => Ok(()),
    }
}

/// A table whose records are pairs of accounts.
struct Transfers(TxnClient);

fn accounts(key: &[u8]) -> [Bytes; 2] {
    ACCOUNTS.map(|prefix| [prefix, key].concat().into())
}

impl Transfers {
    /// Returns whether both accounts existed.
    async fn transfer(&self, key: &[u8], value: &Bytes) -> Result<bool, ClientError> {
        let mut txn = self.0.begin(TxnOptions::default()).await?;
        let accounts = accounts(key);
        let found = txn.batch_get(accounts.clone()).await?.len();
        for account in accounts {
            txn.put(account, value.clone()).await?;
        }
        txn.commit().await?;
        Ok(found == ACCOUNTS.len())
    }

    async fn open_accounts(&self, records: Vec<(Bytes, Bytes)>) -> Result<(), ClientError> {
        let mut txn = self.0.begin_optimistic().await?;
        for (key, value) in records {
            for account in accounts(&key) {
                txn.put(account, value.clone()).await?;
            }
        }
        txn.commit().await?;
        Ok(())
    }
}

impl Database for Transfers {
    async fn write(&self, key: Bytes, value: Bytes) -> Result<(), DatabaseError> {
        let mut attempts = 1;
        loop {
            match Box::pin(self.transfer(&key, &value)).await {
                Ok(true) => return Ok(()),
                Ok(false) => return Err(DatabaseError::NotFound { key }),
                Err(error) if error.is_retryable() && attempts < MAX_TRANSFER_ATTEMPTS => {
                    attempts += 1;
                }
                Err(error) => return Err(DatabaseError::Request(error.into())),
            }
        }
    }

    async fn write_batch(&self, records: Vec<(Bytes, Bytes)>) -> Result<(), DatabaseError> {
        self.open_accounts(records).await.map_err(|error| DatabaseError::Request(error.into()))
    }

    async fn read(&self, _: Bytes) -> Result<Option<Bytes>, DatabaseError> {
        Err(DatabaseError::Request("accounts are only read by transfers".into()))
    }

    async fn scan(&self, _: Bytes, _: u32) -> Result<Vec<(Bytes, Bytes)>, DatabaseError> {
        Err(DatabaseError::Request("accounts are not scanned".into()))
    }
}
