//! Helpers of the whole-system tests: nodes as processes of their own, an operator that inspects
//! and changes a cluster, and a load that remembers what was acknowledged.

pub mod clock;
pub mod cluster;
pub mod http;
pub mod load;
pub mod moves;
pub mod operator;
pub mod process;

use std::fs::File;
use std::time::{Duration, Instant};

/// The time between two checks of something that is about to become true.
const LOOK_AGAIN: Duration = Duration::from_millis(20);

/// The lock that [`alone`] takes. Dropping it releases the lock.
pub struct Exclusive {
    _file: File,
}

/// Waits until no other test that called this is running, in any process.
///
/// It is for tests that assert a latency or saturate the processors, and for those of published
/// clients, which give up after a second and a half without a leader. `scripts/test.sh` keeps all
/// other system tests away from them, too.
pub async fn alone() -> Exclusive {
    let lock = || {
        let file = File::open(std::env::current_exe()?)?;
        file.lock().map(|()| file)
    };
    let locked = tokio::task::spawn_blocking(lock).await.expect("locking does not panic");
    Exclusive { _file: locked.expect("the test binary can be locked") }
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

/// Calls `look` until it succeeds. Fails the test with its last error when that takes longer than
/// `within`.
pub async fn eventually<T>(
    what: &str,
    within: Duration,
    mut look: impl AsyncFnMut() -> Result<T, String>,
) -> T {
    let started = Instant::now();
    loop {
        match look().await {
            Ok(found) => return found,
            Err(reason) => {
                assert!(started.elapsed() < within, "{what}: not within {within:?}: {reason}");
            }
        }
        tokio::time::sleep(LOOK_AGAIN).await;
    }
}

/// What the files of a folder take of the disk. Those that vanish meanwhile take nothing.
pub fn taken(folder: &std::path::Path) -> u64 {
    use std::os::unix::fs::MetadataExt;

    let Ok(files) = std::fs::read_dir(folder) else { return 0 };
    files.filter_map(|file| Some(file.ok()?.metadata().ok()?.blocks() * 512)).sum()
}
