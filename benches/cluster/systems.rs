//! The processes of a measured system, and the prepared states that they start from.
//!
//! Every measurement gets new servers and clients on a copy of a prepared state. It inherits no
//! memtable, compaction debt, log or allocator state from another.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::future::pending;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use esker::PlacementClient;
use esker_launcher::{Node, Process, free_address};
use futures_util::future::join_all;
use serde::Serialize;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};

use crate::cases::{Data, Load, System};
use crate::driver::{Extent, Job, Outcome, Report, TIMEOUT, Target, Work};
use crate::meter::{Costs, Meter, wait_until_idle};
use crate::options::Options;
use crate::regions;

pub const NODES: usize = 3;

/// These settings turn off splits and merges, and fix the memory regardless of the machine.
const SETTINGS: &str = "memory-mib = 2048\nregion-max-mib = 1048576\nmerge-below-mib = 0\n\
                        hot-region-requests = 1000000000\n";

/// What one case measured in one round.
#[derive(Debug, Serialize)]
pub struct Sample {
    #[serde(flatten)]
    pub report: Report,
    #[serde(flatten)]
    pub costs: Costs,
}

/// A system on this machine.
pub struct Deployment {
    system: System,
    server: PathBuf,
    /// Holds the settings, a folder for each prepared state, and the folder of the running system.
    folder: PathBuf,
    /// The nodes' client addresses, followed by etcd's peer addresses.
    addresses: Vec<String>,
    prepared: BTreeSet<Data>,
}

impl Deployment {
    /// Returns `None` for etcd if its binary is missing.
    pub fn new(system: System, options: &Options, folder: &Path) -> Outcome<Option<Deployment>> {
        if system == System::Etcd && version(&options.etcd).is_none() {
            eprintln!("etcd is left out: {} does not run, see --etcd", options.etcd.display());
            return Ok(None);
        }
        let server = if system == System::Etcd { &options.etcd } else { &options.esker };
        let deployment = Deployment {
            system,
            server: server.clone(),
            folder: folder.join(format!("{system:?}")),
            addresses: std::iter::repeat_with(free_address).take(2 * NODES).collect(),
            prepared: BTreeSet::new(),
        };
        std::fs::create_dir_all(&deployment.folder)?;
        deployment.configure(SETTINGS)?;
        Ok(Some(deployment))
    }

    /// Replaces the settings of the nodes.
    pub fn configure(&self, settings: &str) -> Outcome<()> {
        Ok(std::fs::write(self.settings(), settings)?)
    }

    fn settings(&self) -> PathBuf {
        self.folder.join("esker.toml")
    }

    fn live(&self) -> PathBuf {
        self.folder.join("live")
    }

    fn state(&self, data: Data) -> PathBuf {
        self.folder.join(format!("{data:?}"))
    }

    pub fn members(&self) -> Vec<String> {
        self.addresses[..NODES].to_vec()
    }

    pub fn job(&self, load: Load, extent: Extent) -> Job {
        let target = match (self.system, load.data) {
            (System::Embedded, _) => {
                Target::Embedded { directory: self.live(), settings: self.settings() }
            }
            (System::Etcd, _) => Target::Etcd(self.members()),
            (_, Data::Accounts) => Target::Transfers(self.members()),
            (_, Data::Records(_)) => Target::Raw(self.members()),
        };
        let Load { work, clients, value_bytes, .. } = load;
        Job { target, work, clients, records: load.records(), value_bytes, extent }
    }

    /// The job that inserts the records of `load`.
    pub fn insertion(&self, load: Load) -> Job {
        self.job(Load { work: Work::Insert, ..load }, Extent::Operations(load.records()))
    }

    /// Prepares a state unless it exists. Every state is derived from the one with a single region.
    pub async fn prepare(&mut self, data: Data) -> Outcome<()> {
        let base = Data::Records(1);
        if self.prepared.insert(base) {
            eprintln!("loading {}", self.system.name());
            let insertion = self.insertion(Load::updates(64));
            let servers = self.start(base).await?;
            self.drive(&servers, &insertion).await?;
            if self.system == System::Etcd {
                // Kill etcd: its members have nothing to flush, and would wait for each other to stop.
                wait_until_idle(&servers.ids()).await;
                servers.kill().await;
            } else {
                servers.stop().await;
                // A second start moves the write-ahead logs into SST files, which need no copy or replay.
                let servers = self.start(base).await?;
                Driver::start(&insertion).await?.stop().await?;
                servers.stop().await;
            }
            std::fs::rename(self.live(), self.state(base))?;
        }
        if self.prepared.insert(data) {
            eprintln!("preparing {data:?} of {}", self.system.name());
            copy(&self.state(base), &self.live())?;
            let servers = self.start(base).await?;
            let placement = PlacementClient::connect_within(self.members(), TIMEOUT).await?;
            regions::split(&placement, data).await?;
            regions::settle(&placement, region_count(data)).await?;
            if data == Data::Accounts {
                self.drive(&servers, &self.insertion(Load::TRANSFERS)).await?;
            }
            servers.stop().await;
            std::fs::rename(self.live(), self.state(data))?;
        }
        Ok(())
    }

    /// Runs a load on a copy of its prepared state.
    pub async fn measure(&self, load: Load, extent: Extent) -> Outcome<Sample> {
        copy(&self.state(load.data), &self.live())?;
        let servers = self.start(load.data).await?;
        let (sample, mut driver) =
            self.sample(&servers, &self.job(load, extent), pending()).await?;
        driver.child.kill().await?;
        servers.kill().await;
        std::fs::remove_dir_all(self.live())?;
        Ok(sample)
    }

    /// Runs a job, and stops its driver cleanly.
    pub async fn drive(&self, servers: &Servers, job: &Job) -> Outcome<Sample> {
        self.drive_observed(servers, job, pending()).await
    }

    /// Runs a job like `drive`, and polls `observer` during the measurement, after the warm-up.
    pub async fn drive_observed(
        &self,
        servers: &Servers,
        job: &Job,
        observer: impl Future<Output = Infallible>,
    ) -> Outcome<Sample> {
        let (sample, driver) = self.sample(servers, job, observer).await?;
        driver.stop().await?;
        Ok(sample)
    }

    async fn sample(
        &self,
        servers: &Servers,
        job: &Job,
        observer: impl Future<Output = Infallible>,
    ) -> Outcome<(Sample, Driver)> {
        let mut driver = Driver::start(job).await?;
        let (mut servers, mut clients) = (servers.ids(), Vec::from_iter(driver.child.id()));
        if servers.is_empty() {
            servers.append(&mut clients);
        }
        // Otherwise the disk would write the copy of the state during the measurement.
        rustix::fs::sync();
        wait_until_idle(&servers).await;
        driver.resume().await?;
        let meter = Meter::start(&servers, &clients, &self.folder).await;
        let report: Report = tokio::select! {
            line = driver.resume() => serde_json::from_str(&line?)?,
            never = observer => match never {},
        };
        let costs = meter.stop(report.operations).await;
        Ok((Sample { report, costs }, driver))
    }

    /// Starts the servers on the live folder, which holds `data` or nothing.
    pub async fn start(&self, data: Data) -> Outcome<Servers> {
        let servers = Servers((0..NODES).filter_map(|number| self.spawn(number)).collect());
        if self.system == System::Esker {
            let placement = PlacementClient::connect_within(self.members(), TIMEOUT).await?;
            regions::settle(&placement, region_count(data)).await?;
        }
        Ok(servers)
    }

    /// Starts one server. Returns `None` for embedded nodes, which run in the driver's process.
    fn spawn(&self, number: usize) -> Option<Process> {
        let (address, data) = (&self.addresses[number], self.live().join(number.to_string()));
        match self.system {
            System::Embedded => None,
            System::Esker => {
                let mut node = Node::new(&self.server, data, address.clone(), self.members());
                node.env.push(("ESKER_LOG", "error".into()));
                Some(node.spawn(&["--config", &self.settings().to_string_lossy()]))
            }
            System::Etcd => {
                let peer = |number: usize| format!("http://{}", self.addresses[NODES + number]);
                let cluster: Vec<_> = (0..NODES).map(|it| format!("m{it}={}", peer(it))).collect();
                let flags = [
                    format!("--name=m{number}"),
                    format!("--data-dir={}", data.display()),
                    format!("--listen-client-urls=http://{address}"),
                    format!("--advertise-client-urls=http://{address}"),
                    format!("--listen-peer-urls={}", peer(number)),
                    format!("--initial-advertise-peer-urls={}", peer(number)),
                    format!("--initial-cluster={}", cluster.join(",")),
                    "--quota-backend-bytes=8589934592".into(),
                    "--log-level=error".into(),
                ];
                Some(Process::spawn(&self.server, &flags.each_ref().map(String::as_str)))
            }
        }
    }
}

fn region_count(data: Data) -> usize {
    match data {
        Data::Records(regions) => regions as usize,
        Data::Accounts => 2,
    }
}

/// The first line of a program's `--version`.
pub fn version(program: &Path) -> Option<String> {
    let output = std::process::Command::new(program).arg("--version").output().ok()?;
    let line = String::from_utf8_lossy(&output.stdout).lines().next()?.to_owned();
    output.status.success().then_some(line)
}

/// Copies a folder. It links RocksDB's immutable files, and skips etcd's preallocated ones.
fn copy(from: &Path, to: &Path) -> std::io::Result<()> {
    std::fs::create_dir(to)?;
    for entry in std::fs::read_dir(from)? {
        let entry = entry?;
        let (from, to) = (entry.path(), to.join(entry.file_name()));
        if entry.file_type()?.is_dir() {
            copy(&from, &to)?;
        } else if from.extension().is_some_and(|it| it == "sst" || it == "blob") {
            std::fs::hard_link(from, to)?;
        } else if from.extension().is_none_or(|it| it != "tmp") {
            std::fs::copy(from, to)?;
        }
    }
    Ok(())
}

/// Running servers. Dropping them, as after a failure, kills them and prints their logs.
pub struct Servers(Vec<Process>);

impl Servers {
    fn ids(&self) -> Vec<u32> {
        self.0.iter().map(Process::id).collect()
    }

    /// Stops the servers cleanly, after their compactions have finished.
    async fn stop(mut self) {
        wait_until_idle(&self.ids()).await;
        join_all(self.0.drain(..).map(Process::terminate)).await;
    }

    pub async fn kill(mut self) {
        join_all(self.0.drain(..).map(Process::kill)).await;
    }
}

impl Drop for Servers {
    fn drop(&mut self) {
        for server in &self.0 {
            eprint!("{}", server.log());
        }
    }
}

/// A driver's process, which waits at one of its pauses.
struct Driver {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Driver {
    /// Returns when the driver has connected.
    async fn start(job: &Job) -> Outcome<Driver> {
        let mut child = Command::new(std::env::current_exe()?)
            .args(["drive", &serde_json::to_string(job)?])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        let lines = BufReader::new(child.stdout.take().expect("it is piped")).lines();
        let mut driver = Driver { child, lines };
        driver.line().await?;
        Ok(driver)
    }

    async fn line(&mut self) -> Outcome<String> {
        Ok(self.lines.next_line().await?.ok_or("the clients have failed: see above")?)
    }

    /// Lets the driver run until its next pause, and returns the line that it prints there.
    async fn resume(&mut self) -> Outcome<String> {
        self.child.stdin.as_mut().expect("it is piped").write_all(b"\n").await?;
        self.line().await
    }

    async fn stop(mut self) -> Outcome<()> {
        wait_until_idle(self.child.id().as_slice()).await;
        // `wait` closes the driver's input, which makes it exit.
        let status = tokio::time::timeout(TIMEOUT, self.child.wait()).await??;
        if status.success() {
            Ok(())
        } else {
            Err(format!("the clients ended with {status}").into())
        }
    }
}
