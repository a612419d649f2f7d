//! `esker debug bundle`: one archive of a cluster's state, settings and metrics.
//!
//! It reads only the console's views, placement's configuration and `/metrics`, none of which
//! contains a user's value or a private key. A file that cannot be fetched is listed in the
//! manifest and is not an error, because a bundle is needed most when nodes are down.

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use clap::{Args, Subcommand};
use esker_node::console::peers;
use esker_node::console::status::Status;
use esker_rpc::channel::Dialer;
use flate2::Compression;
use flate2::write::GzEncoder;
use futures_util::{StreamExt, stream};
use serde::Serialize;
use serde_json::{Value, json};
use tempfile::NamedTempFile;

use super::cluster::ClusterArguments;
use super::error::CliError;
use super::output::{note, print, print_json};
use super::status;

/// The timeout for fetching one file.
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);
/// The most files that are fetched at once.
const MAX_CONCURRENT_FETCHES: usize = 16;
/// The most pages of 500 regions in a bundle. The faulty and the busiest regions are on the first.
const MAX_REGION_LISTS: usize = 200;
/// The folder in the archive.
const FOLDER: &str = "esker-bundle";

/// The files of the cluster, and their routes.
const CLUSTER_FILES: [(&str, &str); 7] = [
    ("traffic.json", "/console/api/traffic"),
    ("heat.json", "/console/api/heat"),
    ("placement.json", "/console/api/placement"),
    ("transactions.json", "/console/api/transactions"),
    ("stores.json", "/pd/api/v1/stores"),
    ("config.json", "/pd/api/v1/config"),
    ("rules.json", "/pd/api/v1/config/rules"),
];
/// The files of each node, and their routes.
const NODE_FILES: [(&str, &str); 2] =
    [("node.json", "/console/api/node"), ("metrics.txt", "/metrics")];

/// Collects diagnostics
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  esker debug bundle")]
pub struct DebugArguments {
    #[command(flatten)]
    cluster: ClusterArguments,
    #[command(subcommand)]
    command: DebugCommand,
}

#[derive(Debug, Subcommand)]
enum DebugCommand {
    /// Writes one archive of the cluster's state, settings and metrics
    ///
    /// It contains no values and no private keys. It does contain addresses, labels, and the keys
    /// of region boundaries and locks. Without a quorum, it contains what the responding nodes
    /// know.
    #[command(after_help = "Example:\n  esker debug bundle --output incident.tar.gz")]
    Bundle {
        /// The archive, which replaces a file of that name [default: esker-bundle-TIME.tar.gz]
        #[arg(long, short, value_name = "FILE")]
        output: Option<PathBuf>,
    },
}

/// The files that a bundle contains, and those that could not be fetched.
#[derive(Debug, Default, Serialize)]
struct Manifest {
    files: Vec<String>,
    missing: Vec<Missing>,
}

#[derive(Debug, Serialize)]
struct Missing {
    file: String,
    reason: String,
}

struct Bundle {
    archive: tar::Builder<GzEncoder<NamedTempFile>>,
    created_s: u64,
    manifest: Manifest,
}

impl DebugArguments {
    pub async fn execute(self) -> Result<(), CliError> {
        let DebugCommand::Bundle { output } = self.command;
        let created_s = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_secs());
        let path = output.unwrap_or_else(|| format!("{FOLDER}-{created_s}.tar.gz").into());
        let (entry, status) = status::fetch(&self.cluster).await?;
        let written = write(&self.cluster.dialer()?, &path, created_s, &entry, &status).await;
        let Manifest { files, missing } =
            written.map_err(|source| CliError::Bundle { path: path.clone(), source })?;
        let path = path.display().to_string();
        if self.cluster.json {
            return print_json(&json!({ "path": path, "files": files, "missing": missing }));
        }
        if !missing.is_empty() {
            note(&format!("{} files could not be fetched; manifest.json says why", missing.len()));
        }
        print(&format!("wrote {path}: {} files, without values", files.len()))
    }
}

/// Writes the archive under a temporary name that only its owner reads, and then renames it.
async fn write(
    dialer: &Dialer,
    path: &Path,
    created_s: u64,
    entry: &str,
    status: &Status,
) -> io::Result<Manifest> {
    if path.metadata().is_ok_and(|existing| !existing.is_file()) {
        return Err(io::Error::other("it is not a regular file"));
    }
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty());
    let file = NamedTempFile::new_in(folder.unwrap_or(Path::new(".")));
    // Only the error's kind is kept, because its text would name the temporary file.
    let file = file.map_err(|error| io::Error::from(error.kind()))?;
    let archive = tar::Builder::new(GzEncoder::new(file, Compression::fast()));
    let mut bundle = Bundle { archive, created_s, manifest: Manifest::default() };
    bundle.add("status.json", Ok(serde_json::to_vec_pretty(status)?.into()))?;

    // A store does not serve placement's routes.
    let leader = status.members.iter().find(|member| member.leads);
    let leader = leader.map_or(entry, |member| &member.address);
    let of_cluster = CLUSTER_FILES.map(|(name, route)| {
        (name.to_owned(), if route.starts_with("/pd/") { leader } else { entry }, route)
    });
    let members = status.members.iter().map(|member| member.address.as_str());
    let nodes: BTreeSet<_> = members.chain(status.stores.iter().map(|it| &*it.address)).collect();
    let of_nodes = nodes.into_iter().flat_map(|address| {
        let folder = address.replace(|it: char| !it.is_ascii_alphanumeric() && it != '.', "_");
        NODE_FILES.map(|(name, route)| (format!("nodes/{folder}/{name}"), address, route))
    });
    let wanted = stream::iter(of_cluster.into_iter().chain(of_nodes));
    let fetches = wanted
        .map(|(name, address, route)| async move { (name, fetch(dialer, address, route).await) });
    let mut fetches = fetches.buffered(MAX_CONCURRENT_FETCHES);
    while let Some((name, content)) = fetches.next().await {
        bundle.add(&name, content)?;
    }
    bundle.add_regions(dialer, entry).await?;

    let Manifest { files, missing } = &bundle.manifest;
    let manifest = json!({
        "created_unix_seconds": created_s,
        "version": esker_node::VERSION,
        "commit": esker_node::COMMIT,
        "files": files,
        "missing": missing,
    });
    bundle.add("manifest.json", Ok(serde_json::to_vec_pretty(&manifest)?.into()))?;
    let mut file = bundle.archive.into_inner()?.finish()?;
    file.flush()?;
    file.persist(path).map_err(|error| error.error)?;
    Ok(bundle.manifest)
}

async fn fetch(dialer: &Dialer, address: &str, route: &str) -> Result<Bytes, String> {
    let (status, body) = peers::get(dialer, address, route, FETCH_TIMEOUT).await?;
    if status.is_success() {
        return Ok(body);
    }
    let error: Value = serde_json::from_slice(&body).unwrap_or_default();
    Err(format!("{address}: {}", error["error"].as_str().unwrap_or(status.as_str())))
}

impl Bundle {
    fn add(&mut self, name: &str, content: Result<Bytes, String>) -> io::Result<()> {
        let content = match content {
            Ok(content) => content,
            Err(reason) => {
                self.manifest.missing.push(Missing { file: name.to_owned(), reason });
                return Ok(());
            }
        };
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        header.set_mode(0o644);
        header.set_mtime(self.created_s);
        self.manifest.files.push(name.to_owned());
        self.archive.append_data(&mut header, format!("{FOLDER}/{name}"), &content[..])
    }

    async fn add_regions(&mut self, dialer: &Dialer, address: &str) -> io::Result<()> {
        let mut from = String::new();
        for number in 1..=MAX_REGION_LISTS {
            let list =
                fetch(dialer, address, &format!("/console/api/regions?limit=500{from}")).await;
            let parsed = list.as_ref().ok().and_then(|it| serde_json::from_slice::<Value>(it).ok());
            self.add(&format!("regions/{number:03}.json"), list)?;
            let Some(next) = parsed.and_then(|list| list["next"].as_u64()) else { return Ok(()) };
            from = format!("&from={next}");
        }
        self.add("regions/", Err(format!("only the first {MAX_REGION_LISTS} lists are included")))
    }
}
