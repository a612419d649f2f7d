//! A server as a child process: its output, its log, its signals and its memory.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt, AsyncRead, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::MAX_WAIT;
use crate::command::command;

/// The bytes of a server's log that are kept in memory. The rest is read and dropped.
const MAX_LOG_BYTES: usize = 1 << 20;

/// A server that runs until it is killed.
pub struct Process {
    child: Child,
    output: Lines<BufReader<ChildStdout>>,
    log: Arc<Mutex<String>>,
    reader: JoinHandle<()>,
}

impl Process {
    pub fn spawn(program: impl AsRef<OsStr>, arguments: &[&str]) -> Self {
        Process::spawn_with(program, arguments, &[])
    }

    /// Like `spawn`, with additional environment variables.
    pub(crate) fn spawn_with(
        program: impl AsRef<OsStr>,
        arguments: &[&str],
        variables: &[(&'static str, PathBuf)],
    ) -> Self {
        let program = program.as_ref();
        let mut child = command(program, arguments)
            // Tests read the log that an operator gets by default, whatever `ESKER_LOG` is here.
            .env("ESKER_LOG", "info")
            .envs(variables.iter().cloned())
            .spawn()
            .unwrap_or_else(|error| panic!("cannot start {}: {error}", program.display()));
        let output = child.stdout.take().expect("it is piped");
        let errors = child.stderr.take().expect("it is piped");
        let log = Arc::new(Mutex::new(String::new()));
        let reader = tokio::spawn(keep_reading(errors, Arc::clone(&log)));
        Process { child, output: BufReader::new(output).lines(), log, reader }
    }

    /// Like `spawn`, with a limit on open files, given as the arguments of `ulimit`.
    pub fn spawn_limited(program: &str, ulimit: &str, arguments: &[&str]) -> Self {
        let script = format!("ulimit {ulimit} && exec \"$0\" \"$@\"");
        Process::spawn("sh", &[&["-c", script.as_str(), program], arguments].concat())
    }

    /// Starts `esker playground` and waits until it is ready. Returns the process and the address
    /// of its placement driver.
    pub async fn playground(binary: &str, data_dir: &Path) -> (Self, String) {
        let data_dir = data_dir.to_str().expect("a temporary directory has a plain name");
        let arguments = ["playground", "--data-dir", data_dir, "--port", "0"];
        let mut process = Process::spawn(binary, &arguments);
        let placement = process.line_after("ready: placement at ").await;
        (process, placement)
    }

    /// The id that the operating system gave the process.
    pub fn id(&self) -> u32 {
        self.child.id().expect("it has not ended")
    }

    /// Waits for a line of standard output that begins with `prefix`, and returns the rest of it.
    pub async fn line_after(&mut self, prefix: &str) -> String {
        let found = async {
            while let Some(line) = self.output.next_line().await.expect("the output is text") {
                if let Some(rest) = line.strip_prefix(prefix) {
                    return Some(rest.to_owned());
                }
            }
            None
        };
        match timeout(MAX_WAIT, found).await {
            Ok(Some(rest)) => rest,
            Ok(None) => panic!("it ended before it said `{prefix}`: {}", self.log()),
            Err(_) => panic!("no `{prefix}` within {MAX_WAIT:?}: {}", self.log()),
        }
    }

    /// The process's standard error so far.
    pub fn log(&self) -> String {
        self.log.lock().clone()
    }

    /// Sends SIGKILL: nothing is flushed or closed.
    pub async fn kill(mut self) {
        self.child.start_kill().expect("it is still running");
        timeout(MAX_WAIT, self.child.wait())
            .await
            .expect("a killed process ends")
            .expect("it is our child");
        self.reader.abort();
    }

    /// Waits until the process ends by itself. Returns its exit status and its standard error.
    pub async fn ended(mut self) -> (ExitStatus, String) {
        let ended = timeout(MAX_WAIT, self.child.wait()).await;
        let status = ended.unwrap_or_else(|_| panic!("it goes on: {}", self.log()));
        // The reader ends with the pipe.
        let _ = (&mut self.reader).await;
        (status.expect("it is our child"), self.log())
    }

    /// Sends SIGTERM, and waits until the process has ended with success.
    pub async fn terminate(self) {
        let log = Arc::clone(&self.log);
        let status = self.end_by("TERM").await;
        assert_eq!(status, Some(0), "{}", log.lock());
    }

    /// Sends SIGSTOP. The process does nothing from now on, but its sockets stay open, and the
    /// system accepts connections for it.
    pub async fn freeze(&self) {
        self.signal("STOP").await;
    }

    /// Sends SIGCONT. The process resumes where it was stopped.
    pub async fn thaw(&self) {
        self.signal("CONT").await;
    }

    /// Sends a signal by name.
    pub async fn signal(&self, signal: &str) {
        let id = self.id().to_string();
        let sent = Command::new("kill").args(["-s", signal, &id]).status().await;
        assert!(sent.expect("there is a `kill`").success(), "{signal} was not sent to {id}");
    }

    /// Sends a signal by name, and waits until the process ends. Returns its exit status, or `None`
    /// if the signal ended it.
    pub async fn end_by(mut self, signal: &str) -> Option<i32> {
        self.signal(signal).await;
        let status = timeout(MAX_WAIT, self.child.wait()).await;
        let status = status.unwrap_or_else(|_| panic!("{signal} did not end it: {}", self.log()));
        status.expect("it is our child").code()
    }

    /// The process's resident memory in bytes: its current size, and its peak since
    /// [`forget_peak`](Self::forget_peak). Linux only.
    pub fn memory(&self) -> (u64, u64) {
        let status = std::fs::read_to_string(self.system_file("status")).expect("it runs");
        let bytes = |name: &str| {
            let line = status.lines().find_map(|line| line.strip_prefix(name));
            let kib = line.and_then(|line| line.trim().strip_suffix(" kB")).expect("a size");
            kib.parse::<u64>().expect("a number") << 10
        };
        (bytes("VmRSS:"), bytes("VmHWM:"))
    }

    pub fn forget_peak(&self) {
        std::fs::write(self.system_file("clear_refs"), "5").expect("it is our child");
    }

    fn system_file(&self, name: &str) -> String {
        format!("/proc/{}/{name}", self.id())
    }

    /// Whether the process still runs.
    pub fn still_runs(&mut self) -> bool {
        self.child.try_wait().expect("it is our child").is_none()
    }
}

async fn keep_reading(errors: impl AsyncRead + Unpin, log: Arc<Mutex<String>>) {
    let mut lines = BufReader::new(errors).lines();
    while let Ok(Some(line)) = lines.next_line().await {
        let mut log = log.lock();
        if log.len() < MAX_LOG_BYTES {
            log.push_str(&line);
            log.push('\n');
        }
    }
}
