//! `esker playground`: a cluster on loopback, for a first look and for tests.

use std::io::Write;
use std::path::PathBuf;

use super::interrupt::Interrupt;
use super::process::{block_on, raise_descriptors, read_settings};
use crate::Error;
use crate::cluster::{Cluster, ClusterOptions};

/// The options of `esker playground`.
#[derive(Debug, Clone, Default)]
pub struct PlaygroundOptions {
    pub stores: u32,
    pub placements: u32,
    pub data_dir: Option<PathBuf>,
    pub port: u16,
    pub config: Option<PathBuf>,
    /// Settings by name, which win over those of the file.
    pub set: Vec<(String, String)>,
}

/// Runs a cluster until Ctrl-C or SIGTERM.
///
/// # Errors
/// When the cluster did not start.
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
            config: settings.config.clone(),
        };
        let starting =
            Cluster::start_with(cluster_options, |_, node| node.added_settings(&settings));
        let cluster = tokio::select! {
            cluster = starting => cluster?,
            signal = stop.recv() => {
                tracing::info!("stopped during the start: received {signal}");
                return Ok(());
            }
        };
        tracing::info!(version = super::BUILD, placement = %cluster.placement_address(), "ready");
        // A program may wait for this line on a pipe, or may have stopped reading.
        let mut out = std::io::stdout().lock();
        let _ = out.write_all(banner(&cluster, &options).as_bytes()).and_then(|()| out.flush());
        drop(out);
        let signal = stop.recv().await;
        tracing::info!("stopping: received {signal}");
        cluster.stop().await;
        tracing::info!("stopped");
        Ok(())
    })
}

fn banner(cluster: &Cluster, options: &PlaygroundOptions) -> String {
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
    if cfg!(feature = "console") {
        text += &format!("  console    http://{placement}/\n");
    }
    let flag = if placement == "127.0.0.1:2379" {
        String::new()
    } else {
        format!(" --placement {placement}")
    };
    text += &format!(
        "\nTry, in another terminal:\n\n  esker status{flag}\n  esker kv put hello world{flag}\n  esker region list{flag}\n  \
         esker ycsb all --workload a --records 100000 --operations 200000 --threads 64{flag}\n\n\
         Ctrl-C stops the cluster.\n"
    );
    text
}
