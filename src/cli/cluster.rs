//! The arguments that select a cluster and the output format, and the clients made from them.

use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;

use clap::Args;
use esker_client::placement::CONNECT_DEADLINE;
use esker_client::{AdminClient, ClientError, KvClient, PlacementClient};
use esker_node::console::peers;
use esker_node::node::Address;
use esker_rpc::channel::Dialer;
use esker_rpc::tls::{Credentials, Tls};

use super::cert::folder::Folder;
use super::cert::user_name;
use super::error::CliError;

/// The heading of these arguments in the help of every command that has them.
const CLUSTER_HEADING: &str = "Cluster";

/// The environment variable with placement's addresses, for commands without `--placement`.
pub const PLACEMENT_VARIABLE: &str = "ESKER_PLACEMENT";

/// The environment variable with the folder of certificates, for commands without `--certs-dir`.
pub const CERTS_VARIABLE: &str = "ESKER_CERTS_DIR";

/// Which cluster a command is for, and how to print its results.
#[derive(Debug, Args)]
pub struct ClusterArguments {
    /// Placement members of the cluster; one reachable member is enough
    #[arg(
        long,
        global = true,
        value_name = "HOST:PORT,...",
        value_delimiter = ',',
        env = PLACEMENT_VARIABLE,
        hide_env_values = true,
        default_value = "127.0.0.1:2379",
        help_heading = CLUSTER_HEADING
    )]
    pub placement: Vec<Address>,
    /// Connects with TLS, using the certificates in this folder
    #[arg(long, global = true, value_name = "DIR", env = CERTS_VARIABLE, hide_env_values = true,
          help_heading = CLUSTER_HEADING)]
    certs_dir: Option<PathBuf>,
    /// Presents client.NAME.crt [default: the folder's only client, or its administrator]
    #[arg(long, global = true, value_name = "NAME", env = "ESKER_USER", hide_env_values = true,
          value_parser = user_name, help_heading = CLUSTER_HEADING)]
    user: Option<String>,
    /// Prints JSON, for programs
    #[arg(long, global = true, help_heading = CLUSTER_HEADING)]
    pub json: bool,
    #[arg(skip)]
    dialer: OnceLock<Dialer>,
}

impl ClusterArguments {
    /// The folder and the stem of the client's certificate; `None` without TLS.
    pub fn certificate(&self) -> Result<Option<(Folder, String)>, CliError> {
        match (self.certs_dir.as_deref().map(Folder::new), self.user.as_deref()) {
            (Some(folder), user) => folder.choose(user).map(|stem| Some((folder, stem))),
            (None, Some(user)) => Err(CliError::Usage(format!(
                "the user {user} needs a certificate: name its folder with --certs-dir"
            ))),
            (None, None) => Ok(None),
        }
    }

    /// The dialer for the cluster's nodes. It presents the client's certificate, if there is one.
    pub fn dialer(&self) -> Result<Dialer, CliError> {
        if let Some(dialer) = self.dialer.get() {
            return Ok(dialer.clone());
        }
        let Some((folder, stem)) = self.certificate()? else { return Ok(Dialer::default()) };
        let tls = Tls::load(Credentials::in_dir(folder.path(), &stem));
        let tls = tls.map_err(|error| CliError::Server(error.into()))?;
        Ok(self.dialer.get_or_init(|| Dialer::with_tls(tls)).clone())
    }

    /// ` --certs-dir DIR` for a command that is suggested to the user; `None` without TLS.
    pub fn certs_flag(&self) -> Option<String> {
        self.certs_dir.as_deref().map(|path| format!(" --certs-dir {}", quoted(path)))
    }

    /// A client of the placement driver.
    pub async fn connect(&self) -> Result<PlacementClient, CliError> {
        self.connect_within(CONNECT_DEADLINE).await
    }

    /// A client for raw keys.
    pub async fn kv(&self) -> Result<KvClient, CliError> {
        Ok(KvClient::new(self.connect().await?, []))
    }

    /// A client for administrative calls.
    pub async fn admin(&self) -> Result<AdminClient, CliError> {
        Ok(AdminClient::new(self.connect().await?))
    }

    /// Looks for a leader of the placement driver, within `deadline`.
    async fn connect_within(&self, deadline: Duration) -> Result<PlacementClient, CliError> {
        let endpoints = self.placement.iter().map(ToString::to_string).collect();
        let dialer = self.dialer()?;
        let connecting =
            PlacementClient::connect_with_dialer(dialer.clone(), endpoints, None, deadline);
        let error = match connecting.await {
            Ok(client) => return Ok(client),
            Err(error) => error,
        };
        if let Some(error) = tls_failure(&error.to_string()) {
            return Err(error);
        }
        let members = self.placement.len();
        if members > 1 && matches!(error, ClientError::PlacementUnreachable { .. }) {
            return Err(CliError::ConnectToMembers { error, members });
        }
        for address in self.placement.iter().map(ToString::to_string) {
            let response = peers::get(&dialer, &address, "/status", peers::PEER_TIMEOUT).await;
            if response.is_ok_and(|(status, _)| status.is_success()) {
                return Err(CliError::ConnectToLeader { error: error.into(), address });
            }
        }
        Err(CliError::Connect(error))
    }
}

/// The error for a failed TLS handshake. The cluster is running in that case, so the usual advice
/// to start one would be wrong.
pub fn tls_failure(reason: &str) -> Option<CliError> {
    let is_about_tls = reason.contains("certificate") || reason.contains("TLS");
    is_about_tls.then(|| CliError::Server(format!("cannot connect: {reason}").into()))
}

/// A path, quoted for a shell.
pub fn quoted(path: &Path) -> String {
    let text = path.display().to_string();
    if text.chars().all(|it| it.is_alphanumeric() || "/._-@".contains(it)) {
        return text;
    }
    format!("'{}'", text.replace('\'', "'\\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_cluster_that_is_not_there_is_a_failure_that_names_the_address() {
        let free = std::net::TcpListener::bind("127.0.0.1:0").expect("loopback has a free port");
        let address = free.local_addr().expect("it is bound").to_string();
        drop(free);
        let placement = address.parse().expect("what a socket says is an address");
        let arguments = ClusterArguments {
            placement: vec![placement],
            certs_dir: None,
            user: None,
            json: false,
            dialer: OnceLock::new(),
        };
        let connected = arguments.connect_within(Duration::from_millis(100)).await;
        let text = connected.err().expect("nobody listens").to_string();
        assert!(text.contains(&address) && text.contains("--placement HOST:PORT"), "{text}");
    }
}
