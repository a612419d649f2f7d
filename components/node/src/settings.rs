//! A node's settings.
//!
//! Each setting is one field of [`NodeSettings`]. The field's name, with dashes, is its key in a
//! configuration file and for `--set`. Its attribute gives its unit and range, and the `Default` below
//! gives its default. A test checks `docs/reference/configuration.md` against all of these.
//!
//! | module | purpose |
//! |---|---|
//! | `input` | reading a file or one `NAME=VALUE`, and validation |
//! | `value` | the types of values: sizes, durations, switches and paths |
//! | `machine`, `memory` | defaults that follow the machine; the division of the memory budget |
//! | `layers` | the options that the store, the engines and placement derive from the settings |

mod input;
mod layers;
mod machine;
mod memory;
#[cfg(test)]
mod tests;
mod value;

use std::path::PathBuf;

use esker_rpc::tls::TlsMode;
use serde::{Deserialize, Serialize};

use crate::node::descriptors::{MAX_DESCRIPTORS, MIN_DESCRIPTORS};
pub(crate) use machine::Machine;
use value::{count, mib, millis, percent, switch};

/// A node's settings, for [`NodeBuilder::settings`](crate::NodeBuilder::settings).
///
/// A name ends in its unit: `mib` is 2²⁰ bytes, and `ms` is milliseconds. Memory and threads that are
/// `None` follow the machine. Later releases add fields, so end a literal with `..Default::default()`.
///
/// ```
/// # use esker_node as esker;
/// let mut settings = esker::NodeSettings { workers: Some(4), ..Default::default() };
/// settings.set("block-cache-mib", "1GiB")?;
/// assert_eq!(settings.block_cache_mib, Some(1_024));
/// # Ok::<(), esker::Error>(())
/// ```
///
/// [`read`](Self::read) loads a TOML file. With serde, the settings can also be a part of a program's
/// own configuration.
///
/// ```toml
/// memory-mib = "8GiB"
/// election-timeout-ms = 1000
/// quiesce-idle-regions = true
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct NodeSettings {
    /// The memory budget of the whole node. Caches, memtables and quotas scale with it unless they are set.
    #[serde(deserialize_with = "mib::<_, _, 512, 8_388_608>")]
    pub memory_mib: Option<u64>,
    /// The cache of blocks read from disk.
    #[serde(deserialize_with = "mib::<_, _, 1, 1_048_576>")]
    pub block_cache_mib: Option<u64>,
    /// The size of one memtable of the KV engine. A column family has up to four.
    #[serde(deserialize_with = "mib::<_, _, 1, 4_096>")]
    pub write_buffer_mib: Option<u64>,
    /// The memory quota for responses that clients have not read yet.
    #[serde(deserialize_with = "mib::<_, _, 64, 1_048_576>")]
    pub response_quota_mib: Option<u64>,
    /// The threads that run the regions' Raft groups.
    #[serde(deserialize_with = "count::<_, _, 1, 64>")]
    pub workers: Option<u64>,
    /// The threads that apply committed entries.
    #[serde(deserialize_with = "count::<_, _, 1, 64>")]
    pub apply_workers: Option<u64>,
    /// The threads for long scans and checksums. A second pool of this size runs their first 10 ms.
    #[serde(deserialize_with = "count::<_, _, 1, 64>")]
    pub read_threads: Option<u64>,
    /// The file descriptors that the node may use. The process's limit is both the default and a cap.
    #[serde(deserialize_with = "count::<_, _, MIN_DESCRIPTORS, MAX_DESCRIPTORS>")]
    pub max_descriptors: Option<u64>,

    /// A follower without a leader campaigns after 1 to 1.5 times this.
    #[serde(deserialize_with = "millis::<_, _, 100, 60_000>")]
    pub election_timeout_ms: u64,
    /// The interval of Raft heartbeats: at most half of the election timeout.
    #[serde(deserialize_with = "millis::<_, _, 10, 30_000>")]
    pub heartbeat_interval_ms: u64,
    /// Whether idle regions stop sending heartbeats.
    #[serde(deserialize_with = "switch")]
    pub quiesce_idle_regions: bool,
    /// Whether leaders keep pessimistic locks out of the Raft log. A leader change, a split or a merge
    /// then fails the transactions that hold some.
    #[serde(deserialize_with = "switch")]
    pub pessimistic_locks_in_memory: bool,

    /// The log entries that are kept behind the slowest follower. Fewer are kept once they exceed both
    /// 256 KiB and 64 bytes for each, or when `log_mib` runs short.
    #[serde(deserialize_with = "count::<_, _, 1, 1_000_000_000>")]
    pub log_gc_threshold: u64,
    /// A follower that lags by more entries does not delay log truncation, and will need a snapshot.
    #[serde(deserialize_with = "count::<_, _, 1, 1_000_000_000>")]
    pub log_gc_max_lag: u64,
    /// The disk quota for the Raft logs of all regions. Above half of it, absent followers will need
    /// snapshots. Above five eighths, writes are throttled.
    #[serde(deserialize_with = "mib::<_, _, 64, 1_048_576>")]
    pub log_mib: u64,
    /// The interval of the check for log truncation. A busy log is checked twelve times as often: one
    /// that grows by 64 KiB between those checks, or that holds 4 MiB and still changes.
    #[serde(deserialize_with = "millis::<_, _, 10, 3_600_000>")]
    pub log_gc_interval_ms: u64,
    /// The most snapshot data that a store sends per second.
    #[serde(deserialize_with = "mib::<_, _, 1, 100_000>")]
    pub snapshot_rate_mib: u64,
    /// The age at which applied data is flushed, so that its log can be truncated.
    #[serde(deserialize_with = "millis::<_, _, 1_000, 86_400_000>")]
    pub flush_after_ms: u64,
    /// With less free disk space, the store accepts deletes but no new data. 0 means a twentieth of the
    /// disk, between 512 and 8192 MiB.
    #[serde(deserialize_with = "mib::<_, _, 0, 1_048_576>")]
    pub reserve_space_mib: u64,

    /// The target size of the parts when a region splits by size.
    #[serde(deserialize_with = "mib::<_, _, 1, 1_048_576>")]
    pub region_mib: u64,
    /// The size at which a region splits: at least `region_mib`.
    #[serde(deserialize_with = "mib::<_, _, 1, 1_048_576>")]
    pub region_max_mib: u64,
    /// The period in which every region gets a consistency check. With 0, checks run only on request.
    #[serde(deserialize_with = "millis::<_, _, 0, 2_592_000_000>")]
    pub check_round_ms: u64,
    /// The requests per second from which a region may split by load.
    #[serde(deserialize_with = "count::<_, _, 1, 1_000_000_000>")]
    pub hot_region_requests: u64,
    /// The share of its store's requests that a region must also have to split by load.
    #[serde(deserialize_with = "percent::<_, _, 1, 100>")]
    pub hot_region_percent: u64,
    /// The interval of placement's scheduling rounds. `None` means 500, or 100 in a
    /// [`Cluster`](crate::Cluster), so that tests wait less for replicas.
    #[serde(deserialize_with = "millis::<_, _, 10, 3_600_000>")]
    pub schedule_interval_ms: Option<u64>,
    /// The default of the cluster setting `merge-below-mib`, while this node leads placement.
    #[serde(deserialize_with = "mib::<_, _, 0, 1_048_576>")]
    pub merge_below_mib: u64,

    /// See [`NodeBuilder::certs_dir`](crate::NodeBuilder::certs_dir).
    #[serde(with = "value::path")]
    pub certs_dir: Option<PathBuf>,
    /// See [`NodeBuilder::insecure`](crate::NodeBuilder::insecure).
    #[serde(deserialize_with = "switch")]
    pub insecure: bool,
    /// See [`NodeBuilder::tls_mode`](crate::NodeBuilder::tls_mode).
    #[serde(with = "value::tls_mode")]
    pub tls_mode: Option<TlsMode>,
    /// The roles of another CA's certificates, in place of `roles.toml` in `certs_dir`.
    #[serde(with = "value::path")]
    pub role_table: Option<PathBuf>,
    /// See [`NodeBuilder::audit_log`](crate::NodeBuilder::audit_log).
    #[serde(with = "value::path")]
    pub audit_log: Option<PathBuf>,
    /// See [`NodeBuilder::probe_listen`](crate::NodeBuilder::probe_listen).
    #[serde(deserialize_with = "value::address")]
    pub probe_listen: Option<String>,
}

impl Default for NodeSettings {
    fn default() -> Self {
        NodeSettings {
            memory_mib: None,
            block_cache_mib: None,
            write_buffer_mib: None,
            response_quota_mib: None,
            workers: None,
            apply_workers: None,
            read_threads: None,
            max_descriptors: None,
            election_timeout_ms: 1_000,
            heartbeat_interval_ms: 200,
            quiesce_idle_regions: true,
            pessimistic_locks_in_memory: false,
            log_gc_threshold: 4_096,
            log_gc_max_lag: 100_000,
            log_mib: 2_048,
            log_gc_interval_ms: 3_000,
            snapshot_rate_mib: 100,
            flush_after_ms: 300_000,
            reserve_space_mib: 0,
            region_mib: 96,
            region_max_mib: 144,
            check_round_ms: 604_800_000,
            hot_region_requests: 5_000,
            hot_region_percent: 60,
            schedule_interval_ms: None,
            merge_below_mib: 20,
            certs_dir: None,
            insecure: false,
            tls_mode: None,
            role_table: None,
            audit_log: None,
            probe_listen: None,
        }
    }
}
