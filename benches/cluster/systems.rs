//! The processes of a measured system, and the prepared states that they start from.
//!
//! Every measurement gets new servers and clients on a copy of a prepared state. It inherits no
//! memtable, compaction debt, log or allocator state from another.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::future::pending;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use esker::PlacementClient;
use rustix::process::{Pid, Signal, kill_process};
use serde::Serialize;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};

use crate::cases::{Data, Load, System};
use crate::driver::{Extent, Job, Outcome, Report, TIMEOUT, Target, Work};
use crate::meter::{Costs, Meter, wait_until_idle};
use crate::options::Options;
use crate::regions;

pub const NODES: usize = 3;

/// Regions stay as they were prepared. All versions get the same memory, whatever the machine has.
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
    driver: PathBuf,
    /// Has the settings, a folder for each prepared state, and the folder of the running system.
    folder: PathBuf,
    /// One for each node, and for etcd and the ceiling another one for each.
    addresses: Vec<String>,
    prepared: BTreeSet<Data>,
}

impl Deployment {
    /// `None` if the options name no program for the system.
    pub fn new(system: System, options: &Options, folder: &Path) -> Outcome<Option<Deployment>> {
        let own = std::env::current_exe()?;
        let baseline_driver = options.baseline.as_ref().map(|program| {
            let mut name = program.clone().into_os_string();
            name.push("-driver");
            PathBuf::from(name)
        });
        let baseline_driver = baseline_driver.filter(|driver| driver.is_file());
        let server = match system {
            System::Esker => Some(options.esker.clone()),
            System::Baseline => options.baseline.clone(),
            System::Etcd => Some(options.etcd.clone()).filter(|etcd| version(etcd).is_some()),
            System::Ceiling | System::Embedded => Some(own.clone()),
            System::EmbeddedBaseline => baseline_driver.clone(),
        };
        let Some(server) = server else {
            eprintln!("{} is left out: it has no program, see --help", system.name());
            return Ok(None);
        };
        let is_baseline = matches!(system, System::Baseline | System::EmbeddedBaseline);
        let driver = baseline_driver.filter(|_| is_baseline).unwrap_or(own);
        let folder = folder.join(format!("{system:?}"));
        std::fs::create_dir_all(&folder)?;
        let listeners = [(); 2 * NODES].map(|()| TcpListener::bind("127.0.0.1:0"));
        let addresses = listeners.into_iter().map(|it| Ok(it?.local_addr()?.to_string()));
        let addresses = addresses.collect::<Outcome<_>>()?;
        let prepared = BTreeSet::new();
        let deployment = Deployment { system, server, driver, folder, addresses, prepared };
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
            (System::Embedded | System::EmbeddedBaseline, _) => {
                Target::Embedded { directory: self.live(), settings: self.settings() }
            }
            (System::Etcd, _) => Target::Etcd(self.members()),
            (System::Ceiling, _) => Target::Ceiling(self.members()[..1].to_vec()),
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

    /// Makes a state, unless it is there. All others are made from that of one region.
    pub async fn prepare(&mut self, data: Data) -> Outcome<()> {
        let base = Data::Records(1);
        if self.prepared.insert(base) {
            eprintln!("loading {}", self.system.name());
            let insertion = self.insertion(Load::updates(64));
            let servers = self.start(base).await?;
            self.drive(&servers, &insertion).await?;
            if self.system == System::Etcd {
                // Members that stop together wait for each other, and have nothing to flush.
                wait_until_idle(&servers.ids()).await;
                servers.kill().await?;
            } else {
                servers.stop().await?;
                // A second start moves the write-ahead logs into SST files, which need no copy or replay.
                let servers = self.start(base).await?;
                Driver::start(&self.driver, &insertion).await?.stop().await?;
                servers.stop().await?;
            }
            std::fs::rename(self.live(), self.state(base))?;
        }
        if self.prepared.insert(data) {
            eprintln!("preparing {data:?} of {}", self.system.name());
            copy(&self.state(base), &self.live())?;
            if self.system == System::Ceiling {
                // It stores nothing about regions.
                return Ok(std::fs::rename(self.live(), self.state(data))?);
            }
            let servers = self.start(base).await?;
            let placement = PlacementClient::connect_within(self.members(), TIMEOUT).await?;
            regions::split(&placement, data).await?;
            regions::settle(&placement, region_count(data)).await?;
            if data == Data::Accounts {
                self.drive(&servers, &self.insertion(Load::TRANSFERS)).await?;
            }
            servers.stop().await?;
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
        servers.kill().await?;
        std::fs::remove_dir_all(self.live())?;
        Ok(sample)
    }

    /// Runs a job, and lets its driver end in order.
    pub async fn drive(&self, servers: &Servers, job: &Job) -> Outcome<Sample> {
        self.drive_observed(servers, job, pending()).await
    }

    /// The same, with an `observer` that runs from the end of the warm-up to that of the measurement.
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
        let mut driver = Driver::start(&self.driver, job).await?;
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
        let mut children = Vec::new();
        for mut command in (0..NODES).filter_map(|number| self.command(number, data)) {
            let child =
                command.stdin(Stdio::null()).stdout(Stdio::null()).kill_on_drop(true).spawn();
            children.push(child.map_err(|error| format!("{}: {error}", self.server.display()))?);
        }
        if matches!(self.system, System::Esker | System::Baseline) {
            let placement = PlacementClient::connect_within(self.members(), TIMEOUT).await?;
            regions::settle(&placement, region_count(data)).await?;
        }
        Ok(Servers(children))
    }

    /// The command of one server. Embedded nodes have none.
    fn command(&self, number: usize, data: Data) -> Option<Command> {
        let mut command = Command::new(&self.server);
        let regions = region_count(data);
        let (address, data) = (&self.addresses[number], self.live().join(number.to_string()));
        match self.system {
            System::Embedded | System::EmbeddedBaseline => return None,
            System::Esker | System::Baseline => command
                .args(["start", "--listen", address, "--join", &self.members().join(",")])
                .arg("--data-dir")
                .arg(data)
                .arg("--config")
                .arg(self.settings())
                .env("ESKER_LOG", "error"),
            System::Ceiling => command
                .arg("ceiling")
                .arg(data)
                .args([number.to_string(), regions.to_string()])
                .args(&self.addresses),
            System::Etcd => {
                let peer = |number: usize| format!("http://{}", self.addresses[NODES + number]);
                let cluster: Vec<_> = (0..NODES).map(|it| format!("m{it}={}", peer(it))).collect();
                let (client, peer) = (format!("http://{address}"), peer(number));
                command
                    .args(["--name", &format!("m{number}"), "--data-dir"])
                    .arg(data)
                    .args(["--listen-client-urls", &client, "--advertise-client-urls", &client])
                    .args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer])
                    .args(["--initial-cluster", &cluster.join(",")])
                    .args(["--quota-backend-bytes", "8589934592", "--log-level", "error"])
                    .stderr(Stdio::null())
            }
        };
        Some(command)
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

/// Copies a folder. Files that RocksDB never changes are linked, and etcd's preallocated ones left out.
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

/// Running servers. They are killed when this is dropped.
pub struct Servers(Vec<Child>);

impl Servers {
    fn ids(&self) -> Vec<u32> {
        self.0.iter().filter_map(Child::id).collect()
    }

    /// Lets them finish their compactions and flush.
    async fn stop(self) -> Outcome<()> {
        wait_until_idle(&self.ids()).await;
        for id in self.ids().into_iter().filter_map(|id| Pid::from_raw(id as i32)) {
            kill_process(id, Signal::TERM)?;
        }
        for mut child in self.0 {
            tokio::time::timeout(TIMEOUT, child.wait()).await??;
        }
        Ok(())
    }

    pub async fn kill(mut self) -> Outcome<()> {
        for child in &mut self.0 {
            child.start_kill()?;
        }
        for child in &mut self.0 {
            child.wait().await?;
        }
        Ok(())
    }
}

/// A driver's process, which waits at one of its pauses.
struct Driver {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Driver {
    /// Returns when the driver has connected.
    async fn start(program: &Path, job: &Job) -> Outcome<Driver> {
        let mut child = Command::new(program)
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

    /// Lets it run until its next pause, and returns what it says there.
    async fn resume(&mut self) -> Outcome<String> {
        self.child.stdin.as_mut().expect("it is piped").write_all(b"\n").await?;
        self.line().await
    }

    async fn stop(mut self) -> Outcome<()> {
        wait_until_idle(self.child.id().as_slice()).await;
        // Waiting closes its input, which ends it.
        let status = tokio::time::timeout(TIMEOUT, self.child.wait()).await??;
        if status.success() {
            Ok(())
        } else {
            Err(format!("the clients ended with {status}").into())
        }
    }
}
