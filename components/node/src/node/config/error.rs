//! The errors of node settings and of the file that has them.

use std::path::PathBuf;

use esker_common::setting::unit_hint;

use super::settings::names;

/// Why settings are refused. A node with them is not started, and nothing is made on disk.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SettingError {
    /// A value is not in the range of its setting, or is no whole number.
    #[error("{name} = {value} is out of range: it is a whole number from {low} to {high}{}", unit_hint(.name, .value))]
    OutOfRange {
        /// The setting, as in a file.
        name: &'static str,
        /// The value, as it was given.
        value: String,
        /// The least value that is accepted.
        low: u64,
        /// The greatest value that is accepted.
        high: u64,
    },
    /// `heartbeat_interval_ms` is more than half of `election_timeout_ms`. If only one of them is
    /// set, the default of the other counts.
    #[error(
        "heartbeat-interval-ms ({heartbeat}) must be at most half of election-timeout-ms \
         ({election}): a follower would campaign between two heartbeats"
    )]
    HeartbeatTooRare {
        /// `heartbeat_interval_ms` in effect.
        heartbeat: u64,
        /// `election_timeout_ms` in effect.
        election: u64,
    },
    /// `log_gc_max_lag` is less than `log_gc_threshold`. If only one of them is set, the default of
    /// the other counts. No longer returned: a node starts with such values, and logs a warning.
    #[error(
        "log-gc-max-lag ({max_lag}) must be at least log-gc-threshold ({threshold}): no follower \
         would ever be waited for"
    )]
    LagBelowThreshold {
        /// `log_gc_max_lag` in effect.
        max_lag: u64,
        /// `log_gc_threshold` in effect.
        threshold: u64,
    },
    /// `region_max_mib` is less than `region_mib`. If only one of them is set, the default of the other
    /// counts.
    #[error(
        "region-max-mib ({max}) must be at least region-mib ({target}): a region would split before it \
         is as large as its parts"
    )]
    RegionMaxBelowSize {
        /// `region_max_mib` in effect.
        max: u64,
        /// `region_mib` in effect.
        target: u64,
    },
    /// `memory_mib` is less than what its parts were set to and the others need.
    #[error(
        "memory-mib ({whole}) is too little for the parts of it that are set: the least that works \
         is {least}"
    )]
    TooLittleMemory {
        /// `memory_mib`.
        whole: u64,
        /// The least value that is accepted with these parts.
        least: u64,
    },
}

/// Why a configuration file is refused.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file is not there, may not be read, or is not text.
    #[error("cannot read the configuration {}: {source}", path.display())]
    Unreadable {
        /// The file.
        path: PathBuf,
        /// The system's reason.
        source: std::io::Error,
    },
    /// The file is not TOML, or a setting that only [`NodeSettings`](super::NodeSettings) has is refused.
    #[error("cannot read the configuration {}: line {line}: {reason}", path.display())]
    Malformed {
        /// The file.
        path: PathBuf,
        /// The line of the mistake, from 1.
        line: usize,
        /// What is wrong there.
        reason: String,
    },
    /// There is no setting of that name in [`SETTINGS`](super::SETTINGS).
    #[error(
        "cannot read the configuration {}: line {line}: there is no setting `{name}`; there are {}",
        path.display(), names()
    )]
    Unknown {
        /// The file.
        path: PathBuf,
        /// The line of the name, from 1.
        line: usize,
        /// The name as it is in the file.
        name: String,
    },
    /// A value is out of its range.
    #[error("cannot use the configuration {}: line {line}: {source}", path.display())]
    Value {
        /// The file.
        path: PathBuf,
        /// The line of the setting, from 1.
        line: usize,
        /// What is wrong with the value.
        source: SettingError,
    },
    /// Two values contradict each other.
    #[error("cannot use the configuration {}: {source}", path.display())]
    Together {
        /// The file.
        path: PathBuf,
        /// Which two, and why.
        source: SettingError,
    },
}
