//! The audit log: one line of JSON for each administrative change and, rate-limited, each refusal.
//!
//! Entries flow in from any task, and a thread appends them to a file, so that a stalled disk blocks no
//! runtime. The file is opened for each line. So it may be moved away at any time.

use std::collections::HashMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::time::{Duration, Instant, SystemTime};

use esker_common::repeat::Repeated;
use parking_lot::Mutex;
use serde_json::{Map, Value};
use tokio::sync::oneshot;

use super::identity::Identity;

/// A file that reaches this size is renamed to `NAME.1`.
const MAX_FILE_BYTES: u64 = 64 << 20;

/// Renamed files that are kept.
const MAX_ROTATED_FILES: u32 = 4;

/// Lines that wait for the disk. Further ones are lost, and counted.
const MAX_QUEUED_LINES: usize = 4096;

/// How long the response to a change waits for its line.
const WRITE_TIMEOUT: Duration = Duration::from_secs(1);

/// The time over which refusals are limited.
const WINDOW: Duration = Duration::from_secs(1);

/// The most lines about refusals in one [`WINDOW`]: for one caller, and for all callers together.
const MAX_REFUSALS_PER_CALLER: u32 = 10;
const MAX_REFUSALS: u32 = 100;

/// The fields of one line.
#[derive(Debug, Default)]
pub(super) struct Entry(Map<String, Value>);

impl Entry {
    pub fn new(identity: Option<&Identity>, address: Option<SocketAddr>, action: &str) -> Entry {
        Entry::default()
            .with("action", action)
            .with("name", identity.map(Identity::name))
            .with("serial", identity.map(Identity::serial))
            .with("role", identity.map(|it| it.role().name()))
            .with("address", address.map(|address| address.to_string()))
    }

    pub fn with(mut self, field: &str, value: impl Into<Value>) -> Entry {
        self.0.insert(field.to_owned(), value.into());
        self
    }

    fn into_line(self) -> String {
        let time = humantime::format_rfc3339_millis(SystemTime::now()).to_string();
        format!("{}\n", Value::Object(self.with("time", time).0))
    }
}

/// A node's audit log. The default writes nothing. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct AuditLog(Option<Writer>);

#[derive(Clone, Debug)]
struct Writer {
    lines: SyncSender<Line>,
    refusals: Arc<Mutex<Refusals>>,
}

/// A line, and a sender that is dropped when it has been written.
type Line = (String, Option<oneshot::Sender<()>>);

/// The refusals of the current window.
#[derive(Debug, Default)]
struct Refusals {
    written: u32,
    /// At most [`MAX_REFUSALS`] callers, by their serial numbers.
    by_caller: HashMap<String, u32>,
    suppressed: u64,
}

impl AuditLog {
    /// Appends to the file at `path`, which is created if need be.
    ///
    /// # Errors
    /// When the file cannot be opened for writing.
    pub fn open(path: &Path) -> io::Result<AuditLog> {
        open(path)?;
        let (lines, queued) = sync_channel(MAX_QUEUED_LINES);
        let refusals = Arc::<Mutex<Refusals>>::default();
        let (path, counted, scope) =
            (path.to_owned(), Arc::clone(&refusals), metrics::Scope::current());
        std::thread::Builder::new()
            .name("audit".to_owned())
            .spawn(move || scope.run(|| write_lines(&path, &queued, &counted)))?;
        Ok(AuditLog(Some(Writer { lines, refusals })))
    }

    /// Whether lines are written.
    pub fn is_enabled(&self) -> bool {
        self.0.is_some()
    }

    /// Queues the line of a change at once. The future waits until it is in the file.
    pub(super) fn changed(&self, entry: Entry) -> impl Future<Output = ()> + use<> {
        let (written, is_written) = oneshot::channel();
        if let Some(writer) = &self.0 {
            writer.queue((entry.into_line(), Some(written)));
        }
        async move { _ = tokio::time::timeout(WRITE_TIMEOUT, is_written).await }
    }

    /// Writes the line of a refusal, unless there have been too many.
    pub(super) fn refused(&self, entry: impl FnOnce() -> Entry) {
        let Some(writer) = &self.0 else { return };
        let entry = entry();
        let caller = entry.0.get("serial").and_then(Value::as_str).unwrap_or_default();
        if writer.refusals.lock().admit(caller) {
            writer.queue((entry.with("outcome", "denied").into_line(), None));
        }
    }
}

impl Writer {
    fn queue(&self, line: Line) {
        if self.lines.try_send(line).is_err() {
            count_lost_line();
        }
    }
}

fn count_lost_line() {
    metrics::counter!("esker_audit_lines_lost_total").increment(1);
}

impl Refusals {
    /// Counts a refusal. Returns whether it gets a line.
    fn admit(&mut self, caller: &str) -> bool {
        let of_caller = self.by_caller.get(caller).copied().unwrap_or(0);
        if self.written >= MAX_REFUSALS || of_caller >= MAX_REFUSALS_PER_CALLER {
            self.suppressed += 1;
            return false;
        }
        self.written += 1;
        self.by_caller.insert(caller.to_owned(), of_caller + 1);
        true
    }
}

fn open(path: &Path) -> io::Result<File> {
    OpenOptions::new().append(true).create(true).mode(0o600).open(path)
}

/// Runs until the last [`AuditLog`] is dropped.
fn write_lines(path: &Path, queued: &Receiver<Line>, refusals: &Mutex<Refusals>) {
    let mut failures = Repeated::new();
    let mut write = |line: &str| {
        let Err(error) = append(path, line, MAX_FILE_BYTES) else { return };
        count_lost_line();
        if let Some(times) = failures.failed(Instant::now()) {
            tracing::error!(times, path = %path.display(), %error, "cannot write the audit log");
        }
    };
    let mut window_end = Instant::now() + WINDOW;
    loop {
        let next = queued.recv_timeout(window_end.saturating_duration_since(Instant::now()));
        let is_closed = matches!(next, Err(RecvTimeoutError::Disconnected));
        if let Ok((line, _written)) = next {
            write(&line);
        }
        if is_closed || Instant::now() >= window_end {
            window_end = Instant::now() + WINDOW;
            let suppressed = std::mem::take(&mut *refusals.lock()).suppressed;
            if suppressed > 0 {
                let summary = Entry::default().with("outcome", "denied");
                write(&summary.with("suppressed", suppressed).into_line());
            }
        }
        if is_closed {
            return;
        }
    }
}

/// Whether a full disk or a crash has left a partial last line. The next line must not be appended to
/// it.
fn ends_within_a_line(path: &Path) -> bool {
    let length = fs::metadata(path).ok().filter(|found| found.is_file()).map(|found| found.len());
    let Some(offset) = length.and_then(|length| length.checked_sub(1)) else { return false };
    let mut last = [0];
    File::open(path).and_then(|file| file.read_exact_at(&mut last, offset)).is_ok()
        && last != *b"\n"
}

fn append(path: &Path, line: &str, max_bytes: u64) -> io::Result<()> {
    let mut file = open(path)?;
    if ends_within_a_line(path) {
        file.write_all(b"\n")?;
    }
    file.write_all(line.as_bytes())?;
    let written = file.metadata()?;
    // Do not rotate a symbolic link such as `/dev/stdout`.
    if written.len() < max_bytes || !fs::symlink_metadata(path)?.is_file() {
        return Ok(());
    }
    let rotated = |number: u32| {
        let mut name = path.as_os_str().to_owned();
        name.push(format!(".{number}"));
        PathBuf::from(name)
    };
    for number in (1..MAX_ROTATED_FILES).rev().filter(|number| rotated(*number).exists()) {
        fs::rename(rotated(number), rotated(number + 1))?;
    }
    fs::rename(path, rotated(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_callers_refusals_leave_lines_for_others() {
        let mut refusals = Refusals::default();
        assert_eq!((0..1000).filter(|_| refusals.admit("a")).count(), 10);
        assert_eq!((0..1000).filter(|caller| refusals.admit(&caller.to_string())).count(), 90);
        assert_eq!((refusals.suppressed, refusals.by_caller.len()), (1900, 91));
    }

    #[test]
    fn full_files_are_rotated_and_the_oldest_is_dropped() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("audit.log");
        for line in 0..13 {
            append(&path, &format!("{line:02}\n"), 6).unwrap();
        }
        let read = |name: &str| fs::read_to_string(folder.path().join(name)).unwrap();
        assert_eq!(read("audit.log"), "12\n");
        assert_eq!(read("audit.log.1"), "10\n11\n");
        assert_eq!(read("audit.log.4"), "04\n05\n");
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 5);
    }

    #[test]
    fn a_torn_line_does_not_take_the_next_one_with_it() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("audit.log");
        fs::write(&path, "{\"act").unwrap();
        append(&path, "{}\n", MAX_FILE_BYTES).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "{\"act\n{}\n");
    }

    #[tokio::test]
    async fn a_change_is_one_line_whatever_its_text() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("audit.log");
        AuditLog::open(&path).unwrap().changed(Entry::new(None, None, "a\n\"b")).await;
        let written = fs::read_to_string(&path).unwrap();
        assert_eq!(written.lines().count(), 1);
        assert_eq!(serde_json::from_str::<Value>(&written).unwrap()["action"], "a\n\"b");
    }
}
