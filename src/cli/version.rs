//! `esker version`: the release of this program.

use clap::Args;

use super::error::CliError;
use super::output::{print, print_json};

/// Prints the version and the commit of this program
///
/// `esker store list` shows the versions of a cluster's nodes.
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  esker version --json")]
pub struct VersionArguments {
    /// Prints JSON, for programs
    #[arg(long)]
    json: bool,
    /// Ignored, so that an alias with this option works.
    #[arg(long = "placement", hide = true)]
    _placement: Option<String>,
}

impl VersionArguments {
    pub fn execute(self) -> Result<(), CliError> {
        if self.json {
            let (version, commit) = (esker_node::VERSION, esker_node::COMMIT);
            print_json(&serde_json::json!({ "version": version, "commit": commit }))
        } else {
            print(&format!("esker {}", super::BUILD))
        }
    }
}
