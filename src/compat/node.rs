//! `esker::node::run`: what `esker start` does, as a function.

use std::path::PathBuf;

use crate::Error;
use crate::cli::process;
use crate::node::Roles;

/// The options of [`run`].
#[deprecated(since = "0.2.0", note = "use `Node::builder`")]
#[derive(Debug, Clone)]
pub struct NodeOptions {
    /// See [`NodeBuilder::data_dir`](crate::NodeBuilder::data_dir).
    pub data_dir: PathBuf,
    /// See [`NodeBuilder::listen`](crate::NodeBuilder::listen).
    pub listen: String,
    /// See [`NodeBuilder::join`](crate::NodeBuilder::join).
    pub join: Vec<String>,
    /// See [`NodeBuilder::roles`](crate::NodeBuilder::roles).
    pub roles: Option<Roles>,
    /// See [`NodeBuilder::labels`](crate::NodeBuilder::labels).
    pub labels: Vec<(String, String)>,
    /// A file of settings.
    pub config: Option<PathBuf>,
}

/// Runs a node on a runtime of its own until Ctrl-C or SIGTERM, as `esker start` does: it raises
/// the process's limit of open files, and prints `ready: node at …` to standard output.
///
/// # Errors
/// When the node did not start.
#[deprecated(since = "0.2.0", note = "use `Node::builder`, `NodeBuilder::start` and `Node::stop`")]
pub fn run(options: NodeOptions) -> Result<(), Error> {
    let NodeOptions { data_dir, listen, join, roles, labels, config } = options;
    process::run_node(process::NodeOptions {
        data_dir,
        listen,
        join,
        roles,
        labels,
        config,
        ..process::NodeOptions::default()
    })
}
