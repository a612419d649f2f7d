//! `esker::playground::run`: what `esker playground` does, as a function.

use std::path::PathBuf;

use crate::Error;
use crate::cli::playground;

/// The options of [`run`].
#[deprecated(since = "0.2.0", note = "use `ClusterOptions`")]
#[derive(Debug, Clone)]
pub struct PlaygroundOptions {
    /// See [`ClusterOptions::stores`](crate::ClusterOptions::stores).
    pub stores: u32,
    /// See [`ClusterOptions::placements`](crate::ClusterOptions::placements).
    pub placements: u32,
    /// See [`ClusterOptions::data_dir`](crate::ClusterOptions::data_dir).
    pub data_dir: Option<PathBuf>,
    /// See [`ClusterOptions::port`](crate::ClusterOptions::port).
    pub port: u16,
}

/// Runs a cluster on a runtime of its own until Ctrl-C or SIGTERM, as `esker playground` does: it
/// raises the process's limit of open files, and prints `ready: placement at …` to standard output.
///
/// # Errors
/// When the cluster did not start.
#[deprecated(since = "0.2.0", note = "use `Cluster::start` and `Cluster::stop`")]
pub fn run(options: PlaygroundOptions) -> Result<(), Error> {
    let PlaygroundOptions { stores, placements, data_dir, port } = options;
    playground::run(playground::PlaygroundOptions {
        stores,
        placements,
        data_dir,
        port,
        ..Default::default()
    })
}
