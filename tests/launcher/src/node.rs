//! A node of `esker start`, which keeps its directory and address across restarts.

use std::path::PathBuf;

use crate::Process;

/// One node. A change to a public field takes effect at its next start.
pub struct Node {
    pub binary: PathBuf,
    pub data_dir: PathBuf,
    pub address: String,
    /// The addresses of the placement members.
    pub join: Vec<String>,
    /// Further arguments of `esker start`.
    pub args: Vec<String>,
    pub env: Vec<(&'static str, PathBuf)>,
    /// `None` while the node is stopped.
    process: Option<Process>,
}

impl Node {
    /// Describes a node, and does not start it.
    pub fn new(
        binary: impl Into<PathBuf>,
        data_dir: PathBuf,
        address: String,
        join: Vec<String>,
    ) -> Self {
        let (args, env) = (Vec::new(), Vec::new());
        Node { binary: binary.into(), data_dir, address, join, args, env, process: None }
    }

    /// Whether the node was started and not stopped since. Its process may have exited by itself.
    pub fn is_started(&self) -> bool {
        self.process.is_some()
    }

    /// Starts the node, and does not wait until it is ready.
    pub fn start(&mut self) {
        self.start_with(&[]);
    }

    /// Like `start`, with arguments for this start only.
    pub fn start_with(&mut self, args: &[&str]) {
        assert!(self.process.is_none(), "the node at {} was started already", self.address);
        self.process = Some(self.spawn(args));
    }

    /// Starts a process that the caller owns, such as one that is expected to refuse to start.
    pub fn spawn(&self, args: &[&str]) -> Process {
        let data_dir = self.data_dir.to_str().expect("the path is UTF-8");
        let join = self.join.join(",");
        let mut all =
            vec!["start", "--data-dir", data_dir, "--listen", &self.address, "--join", &join];
        all.extend(self.args.iter().map(String::as_str).chain(args.iter().copied()));
        Process::spawn_with(&self.binary, &all, &self.env)
    }

    /// Adds arguments to every later start.
    pub fn add_args(&mut self, args: &[&str]) {
        self.args.extend(args.iter().map(|arg| (*arg).to_owned()));
    }

    /// Changes an argument of every later start.
    pub fn replace_arg(&mut self, old: &str, new: &str) {
        new.clone_into(self.args.iter_mut().find(|arg| *arg == old).expect("it has the argument"));
    }

    pub fn process(&self) -> &Process {
        self.process.as_ref().expect("the node was started")
    }

    pub fn process_mut(&mut self) -> &mut Process {
        self.process.as_mut().expect("the node was started")
    }

    /// Hands the process to the caller. The node counts as stopped from now on.
    pub fn take_process(&mut self) -> Process {
        self.process.take().expect("the node was started")
    }

    /// Waits until the node prints that it is ready.
    pub async fn ready(&mut self) {
        self.process_mut().line_after("ready: node at ").await;
    }

    /// Fails the test, with the node's log, if the process has exited.
    pub fn assert_running(&mut self) {
        let process = self.process_mut();
        assert!(process.still_runs(), "a node exited: {}", process.log());
    }

    /// Sends SIGKILL to a running node, and waits until it is gone.
    pub async fn kill(&mut self) {
        self.assert_running();
        self.take_process().kill().await;
    }

    /// Sends SIGTERM, and waits until the node has exited with success.
    pub async fn terminate(&mut self) {
        self.take_process().terminate().await;
    }
}
