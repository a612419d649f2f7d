//! `esker playground` and `esker start`: the arguments become the options of the servers, which
//! then run until a signal ends them.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::str::FromStr;

use clap::builder::TypedValueParser;
use clap::{Args, ValueEnum};
use esker_model::labels::{canonical_key, parse_label};
use esker_node::NodeSettings;
use esker_node::cluster::MAX_STORES;
use esker_node::node::{Address, AddressError, Roles};

use super::error::CliError;
use super::log::LogArguments;
use super::number::{choice, whole};
use super::playground::{self, PlaygroundOptions};
use super::process::{self, NodeOptions};

/// Runs a whole cluster in this process, on loopback
///
/// Prints `ready: placement at 127.0.0.1:PORT` once every store is up and every region has all
/// its replicas. Ctrl-C stops it.
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  esker playground --stores 3 --data-dir /tmp/esker")]
pub struct PlaygroundArguments {
    /// The number of stores; a saved playground with fewer grows to it
    #[arg(long, value_name = "N", default_value_t = 3, allow_negative_numbers = true,
          value_parser = whole(1, MAX_STORES))]
    stores: u32,
    /// The number of placement members, at most one for each store
    #[arg(long, value_name = "N", default_value = "1", allow_negative_numbers = true,
          value_parser = ["1", "3", "5"])]
    placements: String,
    /// Keeps the data here, where the same command finds it again; without it the data is temporary
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Port of the placement driver; 0 takes any that is free
    #[arg(long, default_value_t = 2379, allow_negative_numbers = true)]
    port: u16,
    /// Turns on mutual TLS, and makes the certificates that are missing, in --certs-dir or else
    /// beside the data
    #[arg(long)]
    secure: bool,
    #[command(flatten)]
    settings: SettingArguments,
    #[command(flatten)]
    log: LogArguments,
}

impl PlaygroundArguments {
    pub fn execute(self) -> Result<(), CliError> {
        self.log.start("warn,esker::cli::playground=info")?;
        let (is_secure, mut options) = (self.secure, PlaygroundOptions::from(self));
        let _temporary = if is_secure { playground::secure(&mut options)? } else { None };
        playground::run(options).map_err(|error| CliError::Server(error.into()))
    }
}

impl From<PlaygroundArguments> for PlaygroundOptions {
    fn from(arguments: PlaygroundArguments) -> Self {
        PlaygroundOptions {
            stores: arguments.stores,
            placements: match arguments.placements.as_str() {
                "5" => 5,
                "3" => 3,
                _ => 1,
            },
            data_dir: arguments.data_dir,
            port: arguments.port,
            set: arguments.settings.named(),
            config: arguments.settings.config,
        }
    }
}

/// Runs one node on one port
///
/// Serves clients, Raft and placement over gRPC, and metrics and status over HTTP. A
/// node whose own address is in --join is a member of the placement driver, and every
/// node runs a store, unless --roles is given. Beyond loopback it needs --certs-dir,
/// or --insecure. Ctrl-C or SIGTERM stops it.
#[derive(Debug, Args)]
#[command(
    after_help = "Example:\n  esker start --certs-dir /etc/esker/certs --data-dir /var/lib/esker --listen 10.0.0.1:2379 --join 10.0.0.1:2379,10.0.0.2:2379,10.0.0.3:2379"
)]
pub struct StartArguments {
    /// Where the node keeps its data
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// The address at which this node listens, and by which the others reach it
    #[arg(long, value_name = "HOST:PORT", value_parser = address_as_typed)]
    listen: String,
    /// The address by which the others reach this node, if it is not the one it listens at
    #[arg(long, value_name = "HOST:PORT")]
    advertise: Option<Address>,
    /// The placement members, usually one, three or five; every node needs the same list when the
    /// cluster is bootstrapped
    #[arg(long, value_name = "HOST:PORT,...", required = true, value_delimiter = ',',
          value_parser = address_as_typed)]
    join: Vec<String>,
    /// This node's roles; a placement member that --join does not list waits for
    /// `esker placement add`
    #[arg(long, value_name = "ROLE,...", value_delimiter = ',', value_parser = choice::<Role>())]
    roles: Vec<Role>,
    /// The store's labels, by which replicas are placed; `esker store label` overrides them
    #[arg(long, value_name = "KEY=VALUE,...", value_parser = Labels::from_str)]
    labels: Option<Labels>,
    #[command(flatten)]
    settings: SettingArguments,
    /// Replaces the store that had this address and permanently lost its data; the directory must
    /// be empty
    #[arg(long)]
    replace: bool,
    #[command(flatten)]
    log: LogArguments,
}

#[derive(Debug, Args)]
struct SettingArguments {
    /// A file with node settings; `esker config check` checks one
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// A setting, which overrides the file's; may be given several times
    #[arg(long, value_name = "NAME=VALUE", value_parser = setting)]
    set: Vec<(String, String)>,
    /// Turns on mutual TLS, with the files that `esker cert` makes in this folder
    #[arg(long, value_name = "DIR", value_parser = flag("certs-dir"), help_heading = SECURITY)]
    certs_dir: Option<(String, String)>,
    /// Lets a node without certificates listen beyond loopback, where anybody has all rights
    #[arg(long, help_heading = SECURITY)]
    insecure: bool,
    /// accept, prefer or require: the steps from plain connections to TLS [default: require]
    #[arg(long, value_name = "MODE", value_parser = flag("tls-mode"), help_heading = SECURITY)]
    tls_mode: Option<(String, String)>,
    /// The roles of another CA's certificates [default: roles.toml in --certs-dir]
    #[arg(long, value_name = "FILE", value_parser = flag("role-table"), help_heading = SECURITY)]
    role_table: Option<(String, String)>,
    /// The audit log, or `off` [default: with certificates, audit.log in the data directory]
    #[arg(long, value_name = "FILE", value_parser = flag("audit-log"), help_heading = SECURITY)]
    audit_log: Option<(String, String)>,
    /// Serves /healthz, /readyz and /metrics here, too, without TLS
    #[arg(long, value_name = "HOST:PORT", value_parser = flag("probe-listen"),
          help_heading = SECURITY)]
    probe_listen: Option<(String, String)>,
}

/// The heading of the flags that are short for `--set` of a security setting.
const SECURITY: &str = "Security";

impl SettingArguments {
    /// The settings that were given by `--set` or by a flag of their own.
    fn named(&self) -> Vec<(String, String)> {
        let flags = [
            &self.certs_dir,
            &self.tls_mode,
            &self.role_table,
            &self.audit_log,
            &self.probe_listen,
        ];
        let insecure = self.insecure.then(|| ("insecure".to_owned(), "true".to_owned()));
        self.set.iter().chain(flags.into_iter().flatten()).cloned().chain(insecure).collect()
    }
}

/// Reads the value of a flag as that of the setting `name`.
fn flag(name: &'static str) -> impl TypedValueParser<Value = (String, String)> {
    move |value: &str| setting(&format!("{name}={value}"))
}

/// Checks an address and keeps its spelling, by which a directory of format 1 identifies its group.
fn address_as_typed(typed: &str) -> Result<String, AddressError> {
    typed.parse::<Address>().map(|_| typed.to_owned())
}

impl StartArguments {
    pub fn execute(self) -> Result<(), CliError> {
        self.log.start("info")?;
        process::run_node(self.into()).map_err(|error| CliError::Server(error.into()))
    }
}

impl From<StartArguments> for NodeOptions {
    fn from(arguments: StartArguments) -> Self {
        let has = |role| arguments.roles.contains(&role);
        let roles = Roles { placement: has(Role::Placement), store: has(Role::Store) };
        NodeOptions {
            data_dir: arguments.data_dir,
            listen: arguments.listen,
            advertise: arguments.advertise.map(String::from),
            join: arguments.join,
            roles: (!arguments.roles.is_empty()).then_some(roles),
            labels: arguments.labels.unwrap_or_default().0,
            set: arguments.settings.named(),
            config: arguments.settings.config,
            replace: arguments.replace,
        }
    }
}

/// The name and the value of a setting that a node accepts.
fn setting(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or("write NAME=VALUE, such as workers=4")?;
    NodeSettings::default().set(name, value).map_err(|error| error.to_string())?;
    Ok((name.to_owned(), value.to_owned()))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Role {
    /// A member of the placement driver
    Placement,
    /// A store for replicas of regions
    Store,
}

/// Labels like `zone=a,host=b`, each key once.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Labels(Vec<(String, String)>);

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
enum LabelsError {
    #[error(
        "`{0}` is not a label: labels are KEY=VALUE, separated by commas, such as zone=a,host=b"
    )]
    Malformed(String),
    #[error("the label `{0}` is given twice")]
    Twice(String),
}

impl FromStr for Labels {
    type Err = LabelsError;

    fn from_str(text: &str) -> Result<Self, LabelsError> {
        let mut labels = BTreeMap::new();
        for label in text.split(',') {
            let (key, value) = parse_label(label)
                .filter(|(_, value)| !value.is_empty())
                .ok_or_else(|| LabelsError::Malformed(label.to_owned()))?;
            if labels.insert(canonical_key(key), (key.to_owned(), value.to_owned())).is_some() {
                return Err(LabelsError::Twice(key.to_owned()));
            }
        }
        Ok(Labels(labels.into_values().collect()))
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct Start {
        #[command(flatten)]
        arguments: StartArguments,
    }

    const NODE: [&str; 5] = ["start", "--data-dir", "d", "--listen", "127.0.0.1:1"];

    fn options(rest: &[&str]) -> Result<NodeOptions, clap::Error> {
        Start::try_parse_from(NODE.iter().chain(rest)).map(|start| start.arguments.into())
    }

    #[test]
    fn a_node_without_roles_leaves_them_to_its_addresses() {
        let options = options(&["--join", "127.0.0.1:1,127.0.0.1:2"]).expect("complete");
        assert_eq!(options.listen, "127.0.0.1:1");
        assert_eq!(options.join, ["127.0.0.1:1", "127.0.0.1:2"]);
        assert!(options.roles.is_none() && options.labels.is_empty());
    }

    #[test]
    fn roles_and_labels_are_taken_apart_at_commas() {
        let rest = ["--join", "a:1", "--roles", " Store", "--labels", "zone = a, host=b"];
        let options = options(&rest).expect("complete");
        let roles = options.roles.expect("given");
        assert!(roles.store && !roles.placement);
        let labels =
            [("host", "b"), ("zone", "a")].map(|(key, value)| (key.to_owned(), value.to_owned()));
        assert_eq!(options.labels, labels);
    }

    #[test]
    fn malformed_labels_are_named() {
        assert_eq!("zone".parse::<Labels>(), Err(LabelsError::Malformed("zone".to_owned())));
        assert_eq!("zone=a,".parse::<Labels>(), Err(LabelsError::Malformed(String::new())));
        assert_eq!("zone=a,zone=b".parse::<Labels>(), Err(LabelsError::Twice("zone".to_owned())));
    }

    #[test]
    fn join_is_required() {
        assert!(options(&[]).is_err());
        assert!(options(&["--join", ""]).is_err());
        assert!(options(&["--join", "a:1,nowhere"]).is_err());
    }
}
