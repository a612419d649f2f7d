//! The server process: its runtime, its limit of open files, and a node that runs until a signal
//! stops it.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::{Duration, Instant};

use esker_common::repeat::Repeated;
use esker_node::node::descriptors::{self, MAX_DESCRIPTORS, MIN_DESCRIPTORS, Share};
use esker_node::store::http;
use esker_node::{Error, ErrorKind, Node, NodeSettings, Roles};
use futures_util::FutureExt as _;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::interrupt::Interrupt;
use super::log;

/// With fewer open files a node cannot run even without load. Below [`MIN_DESCRIPTORS`] it gets a warning.
const MIN_DESCRIPTORS_PER_NODE: u64 = 80;

/// The options of `esker start`.
#[derive(Debug, Clone, Default)]
pub struct NodeOptions {
    pub data_dir: PathBuf,
    pub listen: String,
    /// The address by which others reach the node, if it is not `listen`.
    pub advertise: Option<String>,
    pub join: Vec<String>,
    pub roles: Option<Roles>,
    pub labels: Vec<(String, String)>,
    pub config: Option<PathBuf>,
    /// Settings from flags, which override those of the file.
    pub set: Vec<(String, String)>,
    /// The store at this address has permanently lost its data, and this store takes its place.
    pub replace: bool,
}

/// Runs a node until Ctrl-C or SIGTERM. Both end it cleanly at any time, also while it starts.
///
/// # Errors
/// When the node did not start, or has failed.
pub fn run_node(options: NodeOptions) -> Result<(), Error> {
    raise_descriptors(1)?;
    block_on(async {
        let mut stop = Interrupt::listen()?;
        let settings = read_settings(options.config.as_deref(), &options.set)?;
        loop {
            let node = tokio::select! {
                node = start(&options, &settings) => node?,
                signal = stop.recv() => {
                    tracing::info!("stopped during the start: received {signal}");
                    return Ok(());
                }
            };
            let store = node.store_id().map_or_else(String::new, |id| format!(" store {id}"));
            if let Some(error) = node.store_failure() {
                log::error(&format!("only the placement member of this node runs: {error}"));
            }
            tracing::info!(address = %node.address(), store = node.store_id().map(|id| id.0), "ready");
            // The program that started the node may have stopped reading.
            let _ = writeln!(std::io::stdout(), "ready: node at {}{store}", node.address());
            let is_disk_full = node.store_failure().is_some_and(Error::is_no_space);
            let mut failed = pin!(node.failed());
            tokio::select! {
                error = &mut failed => return Err(error),
                signal = stop.recv() => tracing::info!("stopping: received {signal}"),
                () = node.finished() => tracing::info!("stopping: this node has nothing left to do"),
                () = wait_for_free_space(&options.data_dir), if is_disk_full => {
                    tracing::warn!("the disk has free space again: restarting with the store");
                    node.stop().await;
                    continue;
                }
            }
            node.stop().await;
            tracing::info!("stopped");
            return failed.now_or_never().map_or(Ok(()), Err);
        }
    })
}

/// Reads the settings of a file, and applies those from flags on top.
pub fn read_settings(file: Option<&Path>, set: &[(String, String)]) -> Result<NodeSettings, Error> {
    let mut settings = file.map(NodeSettings::read).transpose()?.unwrap_or_default();
    for (name, value) in set {
        settings.set(name, value)?;
    }
    Ok(settings)
}

/// Waits until a store can start in the directory.
async fn wait_for_free_space(directory: &Path) {
    const MIN_FREE_BYTES: u64 = 256 << 20;
    const POLL_INTERVAL: Duration = Duration::from_secs(5);
    while http::disk_space(directory).available < MIN_FREE_BYTES {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Starts the node. If its disk is too full, waits for free space instead of exiting, because a
/// supervisor would only restart it in vain.
async fn start(options: &NodeOptions, settings: &NodeSettings) -> Result<Node, Error> {
    const POLL_INTERVAL: Duration = Duration::from_secs(5);
    let mut waiting = Repeated::new();
    loop {
        let mut builder = Node::builder()
            .data_dir(&options.data_dir)
            .listen(&options.listen)
            .join(options.join.clone())
            .labels(options.labels.clone())
            .replace(options.replace)
            .settings(settings.clone());
        if let Some(roles) = options.roles {
            builder = builder.roles(roles);
        }
        if let Some(address) = &options.advertise {
            builder = builder.advertise(address);
        }
        match builder.start().await {
            Err(error) if error.is_no_space() => {
                if let Some(times) = waiting.failed(Instant::now()) {
                    tracing::error!(times, "waiting for free disk space: {error}");
                }
            }
            outcome => return outcome,
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Runs `body` on a runtime of its own.
pub fn block_on<T>(body: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    /// How long the runtime waits for background tasks at the end. None of them matters by then,
    /// and a name lookup could take minutes.
    const BACKGROUND_GRACE: Duration = Duration::from_secs(1);
    let runtime =
        tokio::runtime::Builder::new_multi_thread().enable_all().build().map_err(Error::runtime)?;
    let outcome = runtime.block_on(body);
    runtime.shutdown_timeout(BACKGROUND_GRACE);
    outcome
}

/// Raises the soft limit of this process to the hard limit, and logs the result. Not for programs
/// that embed a node, because the limit is one of the whole process.
///
/// # Errors
/// When even the raised limit is too small for this many nodes.
pub fn raise_descriptors(nodes: u64) -> Result<(), Error> {
    let Rlimit { current: before, maximum } = getrlimit(Resource::Nofile);
    let before = before.unwrap_or(MAX_DESCRIPTORS);
    let mut wanted = maximum.unwrap_or(MAX_DESCRIPTORS).min(MAX_DESCRIPTORS);
    // Some systems refuse their own hard limit, and accept less.
    while wanted > before
        && setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), maximum }).is_err()
    {
        wanted /= 2;
    }
    let limit = descriptors::current();
    let share = Share::of(limit / nodes.max(1));
    tracing::info!(
        limit,
        before,
        connections = share.connections,
        files_of_each_engine = share.engine_files,
        "open files"
    );
    let needed = MIN_DESCRIPTORS * nodes.max(1);
    if limit < MIN_DESCRIPTORS_PER_NODE * nodes.max(1) {
        let message = format!(
            "this process may have {limit} open files, but needs {needed}; raise its limit (`ulimit \
             -n`, or `LimitNOFILE=` in systemd)"
        );
        return Err(Error::new(ErrorKind::Io, message));
    }
    if limit < needed {
        tracing::warn!(
            "this process may have {limit} open files, and stops if it runs out of them: raise its \
             limit to at least {needed}"
        );
    }
    Ok(())
}
