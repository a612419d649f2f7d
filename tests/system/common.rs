//! Helpers of the system tests: nodes as child processes, an operator that inspects and changes a
//! cluster, and a write load that records its acknowledged writes.

pub mod certs;
pub mod clock;
pub mod cluster;
pub mod http;
pub mod load;
pub mod moves;
pub mod operator;
pub mod process;

use std::fs::File;
use std::time::{Duration, Instant};

/// The pause between two checks of an awaited condition.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The lock of [`alone`] or [`undisturbed`]. It holds across processes, until it is dropped.
pub struct MachineLock {
    _file: File,
}

/// Takes the machine lock exclusively, for a test that saturates the processors or asserts a tight
/// latency. List such a test as exclusive in `.config/nextest.toml`, so that no other cluster runs
/// beside it.
pub async fn alone() -> MachineLock {
    lock_machine(File::lock).await
}

/// Shares the machine lock, for a light test that a saturated machine would fail. Published clients,
/// for example, give up after a second and a half without a leader. List such a test as
/// sensitive in `.config/nextest.toml`.
pub async fn undisturbed() -> MachineLock {
    lock_machine(File::lock_shared).await
}

async fn lock_machine(lock: fn(&File) -> std::io::Result<()>) -> MachineLock {
    let locking = tokio::task::spawn_blocking(move || {
        let file = File::open(std::env::current_exe()?)?;
        lock(&file).map(|()| file)
    });
    let locked = locking.await.expect("locking does not panic");
    MachineLock { _file: locked.expect("the test binary can be locked") }
}

/// Runs the body of the calling test in a process that runs no other test.
///
/// It is for tests that measure or change their process: its memory, processor time, limits, panic
/// hook or metrics recorder. Unless the harness was started for this test only, as nextest does, the
/// test binary is executed again.
pub async fn in_own_process(body: impl Future<Output = ()>) {
    let name = std::thread::current().name().expect("the harness names its threads").to_owned();
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let filters = arguments.iter().filter(|argument| !argument.starts_with("--"));
    if arguments.iter().any(|argument| argument == "--exact") && filters.eq([&name]) {
        return body.await;
    }
    let binary = std::env::current_exe().expect("the test binary has a path");
    let mut child = tokio::process::Command::new(binary);
    child.args(["--exact", &name, "--include-ignored", "--nocapture"]).kill_on_drop(true);
    let finished = child.output().await.expect("the test binary starts");
    let output = String::from_utf8_lossy(&finished.stdout);
    println!("{output}");
    assert!(
        finished.status.success() && output.contains(" 1 passed;"),
        "the test failed in its own process ({}):\n{}",
        finished.status,
        String::from_utf8_lossy(&finished.stderr)
    );
}

/// Calls `check` until it succeeds. Fails the test with its last error when that takes longer than
/// `within`.
pub async fn eventually<T>(
    what: &str,
    within: Duration,
    mut check: impl AsyncFnMut() -> Result<T, String>,
) -> T {
    let started = Instant::now();
    loop {
        match check().await {
            Ok(found) => return found,
            Err(reason) => {
                assert!(started.elapsed() < within, "{what}: not within {within:?}: {reason}");
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The disk space that the files of a folder occupy, in bytes. A file that is deleted during the
/// count is ignored.
pub fn taken(folder: &std::path::Path) -> u64 {
    use std::os::unix::fs::MetadataExt;

    let Ok(files) = std::fs::read_dir(folder) else { return 0 };
    files.filter_map(|file| Some(file.ok()?.metadata().ok()?.blocks() * 512)).sum()
}
