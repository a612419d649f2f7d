//! The resource usage of processes, as Linux counts it. A figure that the system does not provide
//! is `None`.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::{Child, Command};

/// The unit of processor time in `/proc`.
const TICK_US: f64 = 10_000.0;
const SECTOR_BYTES: u64 = 512;

/// The resources that a process or thread has used since it started.
#[derive(Clone, Debug, Default)]
struct Stat {
    name: String,
    ticks: u64,
    faults: u64,
}

fn stat(folder: &str) -> Option<Stat> {
    let text = std::fs::read_to_string(format!("{folder}/stat")).ok()?;
    // The name may contain spaces and parentheses. Fields are numbered as in proc(5).
    let (name, fields) = text.split_once('(')?.1.rsplit_once(')')?;
    let field = |number: usize| fields.split_whitespace().nth(number - 3)?.parse::<u64>().ok();
    Some(Stat {
        name: name.into(),
        ticks: field(14)? + field(15)?,
        faults: field(10)? + field(12)?,
    })
}

/// The number after `name`, in the line of a `status` file that begins with `name`.
fn status(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(name))?.split_whitespace().next()?.parse().ok()
}

/// The value in the line of `/proc/meminfo` that begins with `name`.
pub fn memory_mib(name: &str) -> Option<u64> {
    Some(status(&std::fs::read_to_string("/proc/meminfo").ok()?, name)? >> 10)
}

fn total(processes: &[u32], of: fn(Stat) -> u64) -> Option<u64> {
    processes.iter().map(|process| stat(&format!("/proc/{process}")).map(of)).sum()
}

/// Each thread by its id, with its context switches.
fn threads(processes: &[u32]) -> BTreeMap<String, (Stat, u64)> {
    let tasks = |process: &u32| std::fs::read_dir(format!("/proc/{process}/task")).ok();
    let read = |task: std::fs::DirEntry| {
        let folder = task.path().to_str()?.to_owned();
        let text = std::fs::read_to_string(format!("{folder}/status")).ok()?;
        let switches = status(&text, "voluntary_ctxt_switches:")?
            + status(&text, "nonvoluntary_ctxt_switches:")?;
        let used = stat(&folder)?;
        Some((folder, (used, switches)))
    };
    processes.iter().filter_map(tasks).flatten().flatten().filter_map(read).collect()
}

/// The writes of all processes to a block device.
#[derive(Clone, Copy)]
pub struct DiskCounters {
    pub writes: u64,
    pub bytes: u64,
    /// The sum of the writes' latencies.
    pub write_ms: u64,
}

impl DiskCounters {
    /// Reads the counters of the device that holds `directory`.
    pub fn read(directory: &Path) -> Option<DiskCounters> {
        let device = std::fs::metadata(directory).ok()?.dev() as rustix::fs::Dev;
        let (major, minor) = (rustix::fs::major(device), rustix::fs::minor(device));
        let text = std::fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/stat")).ok()?;
        let field = |index: usize| text.split_whitespace().nth(index)?.parse::<u64>().ok();
        Some(DiskCounters {
            writes: field(4)?,
            bytes: field(6)? * SECTOR_BYTES,
            write_ms: field(7)?,
        })
    }
}

/// `perf stat`, which counts system calls for as long as its `cat` has input. It needs root, or
/// access to tracefs and a low `perf_event_paranoid`.
struct SyscallCounter(Child);

impl SyscallCounter {
    async fn start(processes: &[u32]) -> Option<SyscallCounter> {
        let processes: Vec<_> = processes.iter().map(u32::to_string).collect();
        let mut perf = Command::new("perf")
            .args([
                "stat",
                "-x,",
                "-e",
                "raw_syscalls:sys_enter",
                "-p",
                &processes.join(","),
                "cat",
            ])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .ok()?;
        // When `cat` echoes the line, the counters are running.
        perf.stdin.as_mut()?.write_all(b"\n").await.ok()?;
        perf.stdout.as_mut()?.read_u8().await.ok()?;
        Some(SyscallCounter(perf))
    }

    async fn stop(self) -> Option<u64> {
        let output = self.0.wait_with_output().await.ok()?;
        let text = String::from_utf8_lossy(&output.stderr);
        text.lines().find_map(|line| line.split_once(',')?.0.parse().ok())
    }
}

/// The resources that all servers together used for one operation.
#[derive(Clone, Debug, serde::Serialize)]
pub struct Costs {
    pub processor_us: Option<f64>,
    pub client_us: Option<f64>,
    pub switches: Option<f64>,
    pub system_calls: Option<f64>,
    pub page_faults: Option<f64>,
    pub disk_bytes: Option<f64>,
    /// For each thread name, the processor time of the busiest thread with that name.
    pub threads_us: BTreeMap<String, f64>,
    /// The peak resident memory of the largest server, since it started.
    pub peak_resident_mib: Option<u64>,
}

/// The counters at the beginning of a measurement.
pub struct Meter<'a> {
    servers: &'a [u32],
    clients: &'a [u32],
    directory: &'a Path,
    syscalls: Option<SyscallCounter>,
    counters: [Option<u64>; 4],
    threads: BTreeMap<String, (Stat, u64)>,
}

impl<'a> Meter<'a> {
    pub async fn start(servers: &'a [u32], clients: &'a [u32], directory: &'a Path) -> Meter<'a> {
        let (syscalls, threads) = (SyscallCounter::start(servers).await, threads(servers));
        let meter = Meter { servers, clients, directory, syscalls, counters: [None; 4], threads };
        Meter { counters: meter.read_counters(), ..meter }
    }

    fn read_counters(&self) -> [Option<u64>; 4] {
        [
            total(self.servers, |stat| stat.ticks),
            total(self.clients, |stat| stat.ticks).filter(|_| !self.clients.is_empty()),
            total(self.servers, |stat| stat.faults),
            DiskCounters::read(self.directory).map(|disk| disk.bytes),
        ]
    }

    pub async fn stop(self, operations: u64) -> Costs {
        let each = |count: u64| count as f64 / operations.max(1) as f64;
        let now = self.read_counters();
        let [ticks, client_ticks, page_faults, disk_bytes] =
            std::array::from_fn(|at| Some(each(now[at]?.saturating_sub(self.counters[at]?))));
        let (mut switches, mut threads_us) = (None, BTreeMap::new());
        for (id, (used, switched)) in threads(self.servers) {
            let (used_before, switched_before) = self.threads.get(&id).cloned().unwrap_or_default();
            *switches.get_or_insert(0) += switched.saturating_sub(switched_before);
            let busiest = threads_us.entry(used.name).or_insert(0.0_f64);
            *busiest = busiest.max(each(used.ticks.saturating_sub(used_before.ticks)) * TICK_US);
        }
        threads_us.retain(|_, used| *used > 0.0);
        let peak_kib = |process: &u32| {
            status(&std::fs::read_to_string(format!("/proc/{process}/status")).ok()?, "VmHWM:")
        };
        Costs {
            processor_us: ticks.map(|ticks| ticks * TICK_US),
            client_us: client_ticks.map(|ticks| ticks * TICK_US),
            switches: switches.map(each),
            system_calls: match self.syscalls {
                Some(counter) => counter.stop().await.map(each),
                None => None,
            },
            page_faults,
            disk_bytes,
            threads_us,
            peak_resident_mib: self.servers.iter().filter_map(peak_kib).max().map(|kib| kib >> 10),
        }
    }
}

/// Waits until the processes use less than a fifth of a core, so that background work from a start
/// or an earlier load is not measured. Gives up after a timeout.
pub async fn wait_until_idle(processes: &[u32]) {
    const SAMPLE_INTERVAL: Duration = Duration::from_millis(200);
    const IDLE_TICKS: u64 = 3;
    const TIMEOUT: Duration = Duration::from_secs(30);
    let ticks = || total(processes, |stat| stat.ticks).unwrap_or_default();
    let began = Instant::now();
    while began.elapsed() < TIMEOUT {
        let before = ticks();
        tokio::time::sleep(SAMPLE_INTERVAL).await;
        if ticks().saturating_sub(before) <= IDLE_TICKS {
            return;
        }
    }
}
