//! `esker playground`: a cluster on loopback, for a first look and for tests.

use std::io::Write;
use std::path::{Path, PathBuf};

use esker_node::Error;
use esker_node::cluster::{CERTS_FOLDER, Cluster, ClusterOptions};
use tempfile::TempDir;

use super::cert::{self, folder::Folder};
use super::cluster::quoted;
use super::error::CliError;
use super::interrupt::Interrupt;
use super::process::{block_on, raise_descriptors, read_settings};

/// The options of `esker playground`.
#[derive(Debug, Clone, Default)]
pub struct PlaygroundOptions {
    pub stores: u32,
    pub placements: u32,
    pub data_dir: Option<PathBuf>,
    pub port: u16,
    pub config: Option<PathBuf>,
    /// Settings from flags, which override those of the file.
    pub set: Vec<(String, String)>,
}

/// Makes the certificates that are missing, and turns on TLS. Returns their folder if it is temporary.
pub(super) fn secure(options: &mut PlaygroundOptions) -> Result<Option<TempDir>, CliError> {
    let server = |error: Error| CliError::Server(error.into());
    let settings = read_settings(options.config.as_deref(), &options.set).map_err(server)?;
    let kept = settings.certs_dir.or(options.data_dir.as_ref().map(|it| it.join(CERTS_FOLDER)));
    let (path, temporary) = match kept {
        Some(path) => (path, None),
        None => {
            let (what, path) = ("cannot make a temporary directory in", std::env::temp_dir());
            let made = tempfile::Builder::new().prefix("esker-certs-").tempdir();
            let made = made.map_err(|source| server(Error::file(what, path, source)))?;
            (made.path().to_owned(), Some(made))
        }
    };
    cert::complete_for_loopback(&path)?;
    options.set.push(("certs-dir".to_owned(), path.display().to_string()));
    Ok(temporary)
}

/// Runs a cluster until Ctrl-C or SIGTERM.
///
/// # Errors
/// When the cluster did not start, or one of its nodes has failed.
pub fn run(options: PlaygroundOptions) -> Result<(), Error> {
    raise_descriptors(options.stores.into())?;
    block_on(async {
        let mut stop = Interrupt::listen()?;
        let settings = read_settings(options.config.as_deref(), &options.set)?;
        let cluster_options = ClusterOptions {
            stores: options.stores,
            placements: options.placements,
            data_dir: options.data_dir.clone(),
            port: options.port,
            settings: settings.clone(),
        };
        let cluster = tokio::select! {
            cluster = Cluster::start(cluster_options) => cluster?,
            signal = stop.recv() => {
                tracing::info!("stopped during the start: received {signal}");
                return Ok(());
            }
        };
        tracing::info!(version = super::BUILD, placement = %cluster.placement_address(), "ready");
        // A program may wait for this line on a pipe, or may have stopped reading.
        let mut out = std::io::stdout().lock();
        let banner = banner(&cluster, &options, settings.certs_dir.as_deref());
        let _ = out.write_all(banner.as_bytes()).and_then(|()| out.flush());
        drop(out);
        let outcome = tokio::select! {
            error = cluster.failed() => Err(error),
            signal = stop.recv() => {
                tracing::info!("stopping: received {signal}");
                Ok(())
            }
        };
        cluster.stop().await;
        tracing::info!("stopped");
        outcome
    })
}

fn banner(cluster: &Cluster, options: &PlaygroundOptions, certs: Option<&Path>) -> String {
    let placement = cluster.placement_address();
    let mut text = format!("ready: placement at {placement}\n\n");
    for node in cluster.nodes() {
        if let Some(id) = node.store_id() {
            text += &format!("  store {id:<4} {}\n", node.address());
        }
    }
    text += &match &options.data_dir {
        Some(directory) => format!("  data       {}\n", directory.display()),
        None => "  data       temporary, gone when this ends\n".to_owned(),
    };
    let certs = certs.map(|path| std::path::absolute(path).unwrap_or_else(|_| path.to_owned()));
    if let Some(path) = &certs {
        text += &format!("  certs      {}\n", path.display());
    } else if cfg!(feature = "console") {
        text += &format!("  console    http://{placement}/\n");
    }
    let mut flag = if placement == "127.0.0.1:2379" {
        String::new()
    } else {
        format!(" --placement {placement}")
    };
    let mut secure = String::new();
    if let Some(path) = &certs {
        flag += &format!(" --certs-dir {}", quoted(path));
        secure = format!("  esker console{flag}\n");
        let folder = Folder::new(path);
        if let Ok(stem) = folder.choose(None) {
            let [ca, certificate, key] = [
                folder.certificate(cert::folder::CA),
                folder.certificate(&stem),
                folder.private_key(&stem),
            ]
            .map(|file| quoted(&file));
            secure += &format!(
                "\nOther clients take three files:\n\n  curl --cacert {ca} --cert {certificate} \
                 --key {key} https://{placement}/status\n"
            );
        }
    }
    text += &format!(
        "\nTry, in another terminal:\n\n  esker status{flag}\n  esker kv put hello world{flag}\n  esker region list{flag}\n  \
         esker ycsb all --workload a --records 100000 --operations 200000 --threads 64{flag}\n{secure}\n\
         Ctrl-C stops the cluster.\n"
    );
    text
}
