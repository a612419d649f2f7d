//! `esker cluster-version`: shows the cluster version, and holds it back during an upgrade.

use clap::{Args, Subcommand};
use esker_client::placement::ClusterVersionStatus;
use esker_common::text::Printable;
use serde::Serialize;

use super::cluster::ClusterArguments;
use super::error::CliError;
use super::output::{print, print_json};

/// Shows the cluster version, or holds it back so that nodes can be rolled back
///
/// New formats and messages are used only when the cluster version allows them. It advances by itself,
/// within seconds, when every node runs a newer release. From then on no node can be rolled back.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  esker cluster-version --json\n  esker cluster-version hold")]
pub struct ClusterVersionArguments {
    #[command(flatten)]
    cluster: ClusterArguments,
    #[command(subcommand)]
    command: Option<ClusterVersionCommand>,
}

#[derive(Debug, Subcommand)]
enum ClusterVersionCommand {
    /// Shows the cluster version and the nodes that it waits for (the default)
    #[command(after_help = "Example:\n  esker cluster-version show")]
    Show,
    /// Keeps the cluster version where it is, also when all nodes are upgraded
    ///
    /// It can be set before the first node is upgraded, and lasts until it is released. It fails if the
    /// version has begun to advance.
    #[command(after_help = "Example:\n  esker cluster-version hold")]
    Hold,
    /// Lets the cluster version advance as soon as every node is upgraded, which cannot be undone
    #[command(after_help = "Example:\n  esker cluster-version release")]
    Release,
}

#[derive(Debug, Serialize)]
struct VersionView {
    version: String,
    /// The newest version that placement's leader supports.
    latest: String,
    held: bool,
    /// Set while the nodes seal their directories, when it is too late for a rollback.
    advancing_to: Option<String>,
    waiting_for: Vec<String>,
}

impl From<ClusterVersionStatus> for VersionView {
    fn from(status: ClusterVersionStatus) -> Self {
        VersionView {
            version: status.version.to_string(),
            latest: status.latest.to_string(),
            held: status.is_held,
            advancing_to: (status.floor > status.version).then(|| status.floor.to_string()),
            waiting_for: status.waiting_for,
        }
    }
}

impl VersionView {
    fn text(&self) -> String {
        let oldest = self.advancing_to.as_ref().unwrap_or(&self.version);
        let mut lines = vec![format!("cluster version:  {}", self.version)];
        lines.extend(self.advancing_to.iter().map(|next| format!("advancing to:     {next}")));
        lines.push(format!("held:             {}", if self.held { "yes" } else { "no" }));
        lines.push(format!("nodes may run:    {oldest} or later"));
        let is_free = !self.held && self.advancing_to.is_none() && self.waiting_for.is_empty();
        if is_free && self.version != self.latest {
            lines.push(format!(
                "advances to:      {} within seconds, which ends the rollback",
                self.latest
            ));
        }
        // A store's address and release may be any text.
        let waiting = self.waiting_for.iter().map(|line| Printable(line.as_bytes()));
        lines.extend(waiting.map(|line| format!("waiting for:      {line}")));
        lines.join("\n")
    }
}

impl ClusterVersionArguments {
    pub async fn execute(self) -> Result<(), CliError> {
        let admin = self.cluster.admin().await?;
        let placement = admin.placement();
        match self.command {
            Some(ClusterVersionCommand::Hold) => {
                placement.calls().hold_cluster_version(true).await?
            }
            Some(ClusterVersionCommand::Release) => {
                placement.calls().hold_cluster_version(false).await?
            }
            Some(ClusterVersionCommand::Show) | None => {}
        }
        let view = VersionView::from(placement.calls().cluster_version().await?);
        if let (Some(ClusterVersionCommand::Hold), Some(next)) = (&self.command, &view.advancing_to)
        {
            // The hold came too late, and is released: it would only block the next upgrade.
            placement.calls().hold_cluster_version(false).await?;
            return Err(CliError::HoldTooLate(next.clone()));
        }
        if self.cluster.json { print_json(&view) } else { print(&view.text()) }
    }
}
