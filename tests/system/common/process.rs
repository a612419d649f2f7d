//! `esker` as a process of its own: killed when the test ends, however it ends.

use std::collections::VecDeque;
use std::ffi::OsStr;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, BufReader, Lines};
use tokio::net::TcpSocket;
use tokio::process::{Child, ChildStdout, Command};
use tokio::task::JoinHandle;
use tokio::time::timeout;

/// The binary of this build.
pub const ESKER: &str = env!("CARGO_BIN_EXE_esker");

/// How long a command, or the start of a server, may take on a busy machine.
pub const MAX_WAIT: Duration = Duration::from_secs(60);

/// The bytes of a server's log that are kept in memory. The rest is read and dropped.
const MAX_LOG_BYTES: usize = 1 << 20;

/// How many of the latest addresses stay reserved. Each takes a file descriptor.
const MAX_RESERVED_ADDRESSES: usize = 256;

/// A loopback address that no process listens on.
///
/// On Linux the port stays bound here without listening. The kernel then assigns it to no other
/// test, even while its node is down, and still lets a node bind it with `SO_REUSEADDR`.
pub fn free_address() -> String {
    static RESERVED: Mutex<VecDeque<TcpSocket>> = Mutex::new(VecDeque::new());
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.set_reuseaddr(true).expect("the option exists");
    socket.bind((Ipv4Addr::LOCALHOST, 0).into()).expect("loopback has a free port");
    let address = socket.local_addr().expect("it is bound").to_string();
    if cfg!(target_os = "linux") {
        let mut reserved = RESERVED.lock();
        if reserved.len() == MAX_RESERVED_ADDRESSES {
            reserved.pop_front();
        }
        reserved.push_back(socket);
    }
    address
}

fn command(arguments: &[&str]) -> Command {
    program_with(ESKER, arguments)
}

fn program_with(program: impl AsRef<OsStr>, arguments: &[&str]) -> Command {
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    for variable in ["ESKER_PLACEMENT", "ESKER_CERTS_DIR", "ESKER_USER"] {
        command.env_remove(variable);
    }
    command.kill_on_drop(true);
    command
}

/// Compiles a file of C in `tests/system` to a library in `directory`, which a node can be started with. The
/// compiler is the one that the build needs as well.
pub async fn library(source: &str, directory: &Path) -> PathBuf {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/system").join(source);
    let library = directory.join(source.file_name().expect("a file")).with_extension("so");
    let mut compiler = Command::new("sh");
    // `CC` may hold options, too.
    compiler.args(["-c", "${CC:-cc} -O1 -shared -fPIC -o \"$0\" \"$1\" -ldl"]);
    let compiled = compiler.arg(&library).arg(source).output().await.expect("there is a shell");
    assert!(compiled.status.success(), "{}", String::from_utf8_lossy(&compiled.stderr));
    library
}

/// A server that runs until it is killed.
pub struct Process {
    child: Child,
    output: Lines<BufReader<ChildStdout>>,
    log: Arc<Mutex<String>>,
    reader: JoinHandle<()>,
}

impl Process {
    pub fn spawn(arguments: &[&str]) -> Self {
        Process::started(&mut command(arguments))
    }

    /// Like `spawn`, for any binary and with environment variables.
    pub fn spawn_binary(
        binary: &Path,
        arguments: &[&str],
        variables: impl IntoIterator<Item = (&'static str, PathBuf)>,
    ) -> Self {
        Process::started(program_with(binary, arguments).envs(variables))
    }

    /// Like `spawn`, with limits of open files, as `ulimit` takes them.
    pub fn spawn_limited(ulimit: &str, arguments: &[&str]) -> Self {
        let script = format!("ulimit {ulimit} && exec \"$0\" \"$@\"");
        let arguments = [&["-c", &script, ESKER], arguments].concat();
        Process::started(&mut program_with("sh", &arguments))
    }

    fn started(command: &mut Command) -> Self {
        // The log is the one that an operator sees, whatever `ESKER_LOG` is here.
        let mut child = command
            .env("ESKER_LOG", "info")
            .spawn()
            .expect("the program that was built for this test starts");
        let output = child.stdout.take().expect("it is piped");
        let errors = child.stderr.take().expect("it is piped");
        let log = Arc::new(Mutex::new(String::new()));
        let reader = tokio::spawn(keep_reading(errors, Arc::clone(&log)));
        Process { child, output: BufReader::new(output).lines(), log, reader }
    }

    /// `esker start`, as one of the members in `join` or as another node.
    pub fn node(data_dir: &Path, listen: &str, join: &[String]) -> Self {
        let data_dir = data_dir.to_str().expect("a temporary directory has a plain name");
        let join = join.join(",");
        Process::spawn(&["start", "--data-dir", data_dir, "--listen", listen, "--join", &join])
    }

    /// Starts `esker playground` and waits until it is ready. Returns the process and the address
    /// of its placement driver.
    pub async fn playground(data_dir: &Path) -> (Self, String) {
        let data_dir = data_dir.to_str().expect("a temporary directory has a plain name");
        let mut process = Process::spawn(&["playground", "--data-dir", data_dir, "--port", "0"]);
        let placement = process.line_after("ready: placement at ").await;
        (process, placement)
    }

    /// The rest of the first line of standard output that begins with `prefix`.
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

    /// Sends SIGCONT. The process goes on as if nothing had happened.
    pub async fn thaw(&self) {
        self.signal("CONT").await;
    }

    /// Sends a signal by name.
    pub async fn signal(&self, signal: &str) {
        let id = self.child.id().expect("it has not ended").to_string();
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

    /// The process's memory in bytes: what it has now, and the most that it had since
    /// [`forget_peak`](Self::forget_peak). As Linux counts them.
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
        format!("/proc/{}/{name}", self.child.id().expect("it has not ended"))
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

/// The result of a command.
#[derive(Debug)]
pub struct Finished {
    pub status: ExitStatus,
    pub output: String,
    pub errors: String,
}

/// Runs a command to its end.
pub async fn run(arguments: &[&str]) -> Finished {
    run_with(arguments, &[]).await
}

/// Like `run`, with environment variables.
pub async fn run_with(arguments: &[&str], variables: &[(&str, &str)]) -> Finished {
    run_binary(Path::new(ESKER), arguments, variables).await
}

/// Like `run_with`, for another binary.
pub async fn run_binary(binary: &Path, arguments: &[&str], variables: &[(&str, &str)]) -> Finished {
    let mut child = program_with(binary, arguments)
        // The message at the end is under test, not the log before it.
        .env("ESKER_LOG", "off")
        .envs(variables.iter().copied())
        .spawn()
        .expect("the program that was built for this test starts");
    let (mut output, mut errors) = (String::new(), String::new());
    let mut stdout = child.stdout.take().expect("it is piped");
    let mut stderr = child.stderr.take().expect("it is piped");
    let finished = async {
        let (output, errors, status) = tokio::join!(
            stdout.read_to_string(&mut output),
            stderr.read_to_string(&mut errors),
            child.wait()
        );
        output.expect("the output is text");
        errors.expect("the errors are text");
        status.expect("it is our child")
    };
    let status = timeout(MAX_WAIT, finished)
        .await
        .unwrap_or_else(|_| panic!("`esker {}` did not end", arguments.join(" ")));
    Finished { status, output, errors }
}
