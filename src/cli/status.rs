//! `esker status`: prints a node's verdict on the cluster, which is the one that the console shows.

use std::time::Duration;

use axum::http::StatusCode;
use clap::Args;
use esker_node::console::peers;
use esker_node::console::status::{Member, Problem, Severity, Status, Store, StoreState, Verdict};
use esker_rpc::channel::Dialer;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use indicatif::{HumanBytes, HumanDuration};

use super::cluster::{ClusterArguments, tls_failure};
use super::error::CliError;
use super::output::{Align, print, print_json, table};

/// How long a node may take: it may wait for a leader that is frozen, and then ask the members.
const STATUS_TIMEOUT: Duration = Duration::from_secs(10);

/// Says whether the cluster is healthy, what is wrong, and how to fix it
///
/// Any node can respond, even without a quorum. The exit status is 0 for a healthy cluster, 4 for a
/// degraded one, 5 for an unavailable one, and 1 if no node responds.
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  esker status --placement 10.0.0.1:2379")]
pub struct StatusArguments {
    #[command(flatten)]
    cluster: ClusterArguments,
}

impl StatusArguments {
    pub async fn execute(self) -> Result<(), CliError> {
        let (address, status) = fetch(&self.cluster).await?;
        let certs_flag = self.cluster.certs_flag();
        let printed = if self.cluster.json {
            print_json(&status)
        } else {
            print(&render(&status, &address, certs_flag.as_deref()))
        };
        // A script that reads only the first line still gets the verdict.
        match status.verdict {
            Verdict::Healthy => printed,
            Verdict::Degraded => Err(CliError::Degraded),
            Verdict::Unavailable => Err(CliError::Unavailable),
        }
    }
}

/// Fetches the status, and returns it with the address of the node that gave it. A node that
/// reaches the leader is preferred.
pub async fn fetch(cluster: &ClusterArguments) -> Result<(String, Status), CliError> {
    let dialer = cluster.dialer()?;
    let requests = cluster.placement.iter().map(|address| fetch_from(&dialer, address.to_string()));
    let mut requests: FuturesUnordered<_> = requests.collect();
    let (mut partial, mut failure, mut reasons) = (None, None, Vec::new());
    while let Some(outcome) = requests.next().await {
        match outcome {
            Ok((address, Ok(status))) if status.regions.is_some() => {
                return Ok((address, status));
            }
            Ok((address, Ok(status))) => partial = partial.or(Some((address, status))),
            Ok((_, Err(error))) => failure = Some(error),
            Err(reason) => reasons.push(reason),
        }
    }
    let reasons = reasons.join("; ");
    let failure = failure.or_else(|| tls_failure(&reasons));
    partial.ok_or_else(|| failure.unwrap_or(CliError::NoNode(reasons)))
}

/// Fetches one node's status. The inner error means that the node responded, but gave no status.
async fn fetch_from(
    dialer: &Dialer,
    address: String,
) -> Result<(String, Result<Status, CliError>), String> {
    let (code, body) = peers::get(dialer, &address, "/console/api/status", STATUS_TIMEOUT).await?;
    let status = serde_json::from_slice(&body).ok().filter(|_| code == StatusCode::OK);
    let status = status.ok_or_else(|| match refusal(code, &body) {
        Some(reason) => CliError::Server(format!("{address} refused: {reason}").into()),
        None => CliError::NoStatus(address.clone()),
    });
    Ok((address, status))
}

/// The reason that a node gives for refusing a caller.
fn refusal(code: StatusCode, body: &[u8]) -> Option<String> {
    let body: serde_json::Value = serde_json::from_slice(body).ok()?;
    body["error"].as_str().filter(|_| code.is_client_error()).map(str::to_owned)
}

fn render(status: &Status, address: &str, certs_flag: Option<&str>) -> String {
    let mut parts = vec![status.summary.clone()];
    parts.extend(status.problems.iter().map(|it| problem(it, certs_flag.unwrap_or_default())));
    let left = |name| (name, Align::Left);
    parts.push(table(&["MEMBER", "ADDRESS", "STATE"].map(left), status.members.iter().map(member)));
    if !status.stores.is_empty() {
        let mut headers = ["STORE", "ADDRESS", "STATE"].map(left).to_vec();
        headers.extend(["REPLICAS", "LEADERS", "FREE"].map(|name| (name, Align::Right)));
        parts.push(table(&headers, status.stores.iter().map(store)));
    }
    let regions = match status.regions {
        Some(regions) if regions.holes > 0 => {
            format!("{} reported, and no region is known for some keys", regions.total)
        }
        Some(regions) => format!(
            "{}, of which {} unavailable and {} under-replicated; {} of data",
            regions.total,
            regions.unavailable,
            regions.under_replicated,
            HumanBytes(regions.data_bytes)
        ),
        None => format!("unknown without placement's leader; this is what {address} knows"),
    };
    parts.push(format!("regions  {regions}"));
    let mut text = parts.join("\n\n");
    match &status.last_backup {
        Some(last) => {
            let age = HumanDuration(Duration::from_millis(last.age_ms));
            text += &format!("\nbackup   {age} ago, to {}", last.location);
        }
        None if status.regions.is_some() => text += "\nbackup   none yet",
        None => {}
    }
    if cfg!(feature = "console") {
        text += &if certs_flag.is_some() {
            "\nconsole  `esker console` serves it to a browser".to_owned()
        } else {
            format!("\nconsole  http://{address}/")
        };
    }
    // A node escapes what it sends, but the terminal's safety must not depend on that.
    text.replace(|it: char| it.is_control() && it != '\n', "\u{FFFD}")
}

fn problem(problem: &Problem, certs_flag: &str) -> String {
    let severity = match problem.severity {
        Severity::Critical => "critical",
        Severity::Warning => "warning",
        Severity::Notice => "notice",
    };
    let command = problem.command.as_ref().map(|command| format!("\n    {command}{certs_flag}"));
    format!("{severity}: {}\n  {}{}", problem.message, problem.remedy, command.unwrap_or_default())
}

fn member(member: &Member) -> Vec<String> {
    let state = match member {
        Member { leads: true, .. } => "leader",
        Member { is_waiting: true, .. } => "waiting",
        Member { responds: true, .. } => "up",
        Member { .. } => "silent",
    };
    let name = if member.name.is_empty() { "-" } else { &member.name };
    vec![name.to_owned(), member.address.clone(), state.to_owned()]
}

fn store(store: &Store) -> Vec<String> {
    let state = match store.state {
        StoreState::Draining if store.stranded_region.is_some() => "draining (blocked)",
        StoreState::Up if store.is_full => "up (disk full)",
        StoreState::Up if store.is_slow => "up (slow)",
        StoreState::Up => "up",
        StoreState::Unreachable => "unreachable",
        StoreState::Disconnected => "disconnected",
        StoreState::Down => "down",
        StoreState::Draining => "draining",
        StoreState::Corrupt => "corrupt",
    };
    let free = (store.capacity > 0).then(|| HumanBytes(store.available).to_string());
    vec![
        store.id.to_string(),
        store.address.clone(),
        state.to_owned(),
        store.replicas.to_string(),
        store.leaders.to_string(),
        free.unwrap_or_else(|| "-".to_owned()),
    ]
}
