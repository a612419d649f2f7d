//! The samples of the process, under the names that all of Prometheus' client libraries use. Those
//! that come from `/proc` are omitted on systems without it.

use std::fs;

use metrics::Samples;
use rustix::process::{Resource, getrlimit};
use rustix::time::{ClockId, clock_gettime};

/// `USER_HZ`, the unit of times in `/proc`. It is the same on all of Linux's current architectures.
const TICKS_PER_SECOND: f64 = 100.0;
/// The place of the start time in `/proc/self/stat`, among the fields after the command's name.
const START_TIME_FIELD: usize = 19;

pub(super) fn sample(samples: &mut Samples) {
    let cpu = clock_gettime(ClockId::ProcessCPUTime);
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let bytes = |name| field(&status, name).map(|kib| kib * 1_024.0);
    let found = [
        ("process_cpu_seconds_total", Some(cpu.tv_sec as f64 + cpu.tv_nsec as f64 / 1e9)),
        ("process_resident_memory_bytes", bytes("VmRSS:")),
        ("process_virtual_memory_bytes", bytes("VmSize:")),
        ("process_threads", field(&status, "Threads:")),
        ("process_open_fds", fs::read_dir("/proc/self/fd").ok().map(|open| open.count() as f64)),
        ("process_max_fds", getrlimit(Resource::Nofile).current.map(|limit| limit as f64)),
        ("process_start_time_seconds", start_time()),
    ];
    for (name, value) in found {
        if let Some(value) = value {
            samples.set(name, value);
        }
    }
}

/// The number after `name`, in the line that begins with it.
fn field(text: &str, name: &str) -> Option<f64> {
    text.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next()?.parse().ok())
}

/// Computed once, because the time of the boot moves when the clock is set, and a change of this
/// value means a restart.
fn start_time() -> Option<f64> {
    static START: std::sync::OnceLock<f64> = std::sync::OnceLock::new();
    if let Some(start) = START.get() {
        return Some(*start);
    }
    let stat = fs::read_to_string("/proc/self/stat").ok()?;
    let ticks: f64 =
        stat.rsplit_once(')')?.1.split_whitespace().nth(START_TIME_FIELD)?.parse().ok()?;
    let boot = field(&fs::read_to_string("/proc/stat").ok()?, "btime ")?;
    Some(*START.get_or_init(|| boot + ticks / TICKS_PER_SECOND))
}
