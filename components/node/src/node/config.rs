//! Node settings, as an operator sets them in a file. Every setting has a default and a range.
//!
//! They are one table of [`Spec`]s, of which [`SETTINGS`] is the public view. [`NodeConfig`] has a field
//! for each, the configuration file is read by the table, and `docs/reference/configuration.md` is
//! checked against it. A value that is out of range is refused before a node makes anything, with the
//! setting's name and range. The exceptions are in `tolerated.rs`.
//!
//! The table is closed, because a new field would break callers. [`NodeSettings`] has later settings.

mod error;
mod file;
mod machine;
mod memory;
mod settings;
#[cfg(test)]
mod tests;
mod tolerated;
mod value;

use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::time::Duration;

use esker_common::setting::{OutOfRange, Spec, Unit, canonical_name};
use esker_engine::EngineOptions;
use esker_placement::ScheduleConfig;
use esker_raftstore::config::MAX_DEDUP_CACHE_BYTES;
use esker_raftstore::{LoadLimits, RegionSizes, StoreConfig};
use esker_rpc::server::{DecodeQuota, RequestQuota};
use esker_storage::ReadLimits;
use toml::Spanned;
use toml::de::{DeTable, DeValue};

pub use error::{ConfigError, SettingError};
pub(crate) use machine::Machine;
use memory::{LOG_MEMTABLES_PER_QUOTA, Memory};
pub use settings::NodeSettings;
use value::Value;

/// One setting: its name in a file, its default, and its range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Setting {
    /// As in a file, with dashes: `block-cache-mib`. The end names the unit: `-mib` is 2²⁰ bytes,
    /// `-ms` milliseconds, `-percent` hundredths. Without such an end it is a number of things.
    /// Where a setting has been renamed, this stays its earlier name, and a file may have either.
    pub name: &'static str,
    /// What is in effect if the setting is not set. A node derives its memory and its threads from
    /// the machine instead: see `docs/reference/configuration.md`.
    pub default: u64,
    /// The values that are supported. Some settings also accept others, which are deprecated.
    pub range: RangeInclusive<u64>,
    /// For operators, in one sentence.
    pub meaning: &'static str,
}

macro_rules! settings {
    ($(
        $field:ident, $name:literal $(renamed $new_name:literal)?: $unit:ident
            = $default:literal in $range:expr, $meaning:literal;
    )*) => {
        /// A node's settings. `None` stands for the default. The end of a name is its unit: `mib`
        /// is 2²⁰ bytes, `ms` milliseconds, `percent` hundredths, and the others are numbers of things.
        ///
        /// ```
        /// # use esker_node as esker;
        /// use esker::NodeConfig;
        ///
        /// let config = NodeConfig { block_cache_mib: Some(1_024), ..NodeConfig::default() };
        /// assert!(config.check().is_ok());
        /// let config = NodeConfig { read_threads: Some(0), ..NodeConfig::default() };
        /// assert!(config.check().is_err(), "a node with this would not start");
        /// ```
        ///
        /// Memory and threads that are not set follow the machine, in place of the defaults named here.
        ///
        /// [`read`](Self::read) takes them from a file, where they are TOML, with dashes in their
        /// names. Unknown names are refused. A size or a duration may be given with a unit, and a
        /// switch as `true` or `false`.
        ///
        /// ```toml
        /// block-cache-mib = 1024
        /// election-timeout-ms = 1000
        /// memory-mib = "8GiB"
        /// check-round-ms = "7d"
        /// quiesce-idle-regions = true
        /// ```
        ///
        /// With serde it is deserialised from the same names, as a part of a program's own
        /// configuration. [`check`](Self::check) then checks the ranges.
        #[derive(Clone, Debug, Default, PartialEq, Eq, serde::Deserialize)]
        #[serde(try_from = "RawConfig")]
        pub struct NodeConfig {
            $(
                #[doc = concat!(
                    "`", $($new_name, "`, or the deprecated `",)? $name, "`: ", $meaning,
                    ".\n\nDefault: ", $default, ". Range: `",
                    stringify!($range), "`."
                )]
                pub $field: Option<u64>,
            )*
        }

        /// A [`NodeConfig`] whose values are not converted to their units yet.
        #[derive(serde::Deserialize)]
        #[serde(rename = "NodeConfig", deny_unknown_fields, rename_all = "kebab-case")]
        struct RawConfig {
            $(
                $(#[serde(alias = $new_name)])?
                $field: Option<Value>,
            )*
        }

        impl TryFrom<RawConfig> for NodeConfig {
            type Error = String;

            fn try_from(raw: RawConfig) -> Result<Self, String> {
                let convert = |value: Option<Value>, name: &str, unit| {
                    let invalid = || format!("invalid value for `{name}`");
                    value.map(|value| value.in_unit(unit).ok_or_else(invalid)).transpose()
                };
                Ok(NodeConfig { $($field: convert(raw.$field, $name, Unit::$unit)?,)* })
            }
        }

        /// The rows of [`SETTINGS`], in the same order.
        const SPECS: &[Spec] = &[
            $(spec(&[$($new_name,)? $name], Unit::$unit, $range, $meaning),)*
        ];

        /// All settings of a node, in the order in which they are documented.
        pub const SETTINGS: &[Setting] = &[
            $(Setting { name: $name, default: $default, range: $range, meaning: $meaning },)*
        ];

        impl NodeConfig {
            /// The values of [`SETTINGS`] that are set, in their order.
            fn values(&self) -> [Option<u64>; SETTINGS.len()] {
                [$(self.$field,)*]
            }

            /// Every setting by its present name, with the value in effect.
            pub(crate) fn effective(&self) -> Vec<(&'static str, u64)> {
                let (mut effective, memory) = (Effective::from(self), self.memory());
                // These scale with `memory-mib` unless they are set.
                effective.block_cache_mib = memory.block_cache as u64 >> 20;
                effective.write_buffer_mib = memory.kv_memtable() as u64 >> 20;
                effective.unread_answers_mib = memory.responses as u64 >> 20;
                SPECS.iter().map(|spec| spec.name).zip([$(effective.$field,)*]).collect()
            }

            /// The field for the setting of this name or alias.
            fn slot(&mut self, name: &str) -> Option<&mut Option<u64>> {
                match name {
                    $($name $(| $new_name)? => Some(&mut self.$field),)*
                    _ => None,
                }
            }
        }

        /// The values in effect, with the defaults filled in.
        struct Effective {
            $($field: u64,)*
        }

        impl From<&NodeConfig> for Effective {
            fn from(config: &NodeConfig) -> Self {
                let config = config.clamped();
                Effective { $($field: config.$field.unwrap_or($default),)* }
            }
        }
    };
}

settings! {
    memory_mib, "memory-mib": Mib = 3_584 in 512..=8_388_608,
        "memory budget of the whole node. Caches, memtables and quotas scale with it unless they are set";
    block_cache_mib, "block-cache-mib": Mib = 256 in 1..=1_048_576,
        "cache of blocks read from disk";
    write_buffer_mib, "write-buffer-mib": Mib = 64 in 1..=4_096,
        "size of one memtable of the KV engine; a column family has up to four";
    workers, "workers": Count = 2 in 1..=64,
        "threads that run the regions' Raft groups";
    apply_workers, "apply-workers": Count = 2 in 1..=64,
        "threads that apply committed entries";
    read_threads, "read-threads": Count = 2 in 1..=64,
        "threads for long scans and checksums. A second pool of this size runs their first 10 ms";
    unread_answers_mib, "unread-answers-mib" renamed "response-quota-mib": Mib = 448 in 64..=1_048_576,
        "memory quota for responses that clients have not read yet";
    election_timeout_ms, "election-timeout-ms": Millis = 1_000 in 100..=60_000,
        "a follower without a leader campaigns after 1 to 1.5 times this";
    heartbeat_interval_ms, "heartbeat-interval-ms": Millis = 200 in 10..=30_000,
        "interval of heartbeats; at most half of the election timeout";
    idle_regions_rest, "idle-regions-rest" renamed "quiesce-idle-regions": Bool = 1 in 0..=1,
        "`true` or 1: idle regions quiesce. `false` or 0: idle regions keep sending heartbeats";
    log_gc_threshold, "log-gc-threshold": Count = 4_096 in 1..=1_000_000_000,
        "log entries kept behind the slowest follower, or 64 bytes for each (at least 256 KiB); fewer if log-mib is short";
    log_gc_max_lag, "log-gc-max-lag": Count = 100_000 in 1..=1_000_000_000,
        "a follower that lags by more entries does not delay log truncation, and will need a snapshot";
    log_mib, "log-mib": Mib = 2_048 in 64..=1_048_576,
        "disk quota for the Raft logs of all regions. Above half, absent followers will need snapshots. Above five eighths, writes are throttled";
    log_gc_interval_ms, "log-gc-interval-ms": Millis = 3_000 in 10..=3_600_000,
        "interval of the check for log truncation; a twelfth of it for a log that grows by 64 KiB in it, or has 4 MiB and changes";
    snapshot_rate_mib, "snapshot-rate-mib": Mib = 100 in 1..=100_000,
        "limit on the snapshot data that a store sends per second";
    flush_after_ms, "flush-after-ms": Millis = 300_000 in 1_000..=86_400_000,
        "age at which applied data is flushed, so that its log can be truncated";
    reserve_space_mib, "reserve-space-mib": Mib = 0 in 0..=1_048_576,
        "free disk space below which the store takes deletes but no new data. 0: a twentieth of the disk, between 512 and 8192";
    region_mib, "region-mib": Mib = 96 in 1..=1_048_576,
        "target size of the parts when a region splits by size";
    region_max_mib, "region-max-mib": Mib = 144 in 1..=1_048_576,
        "size at which a region splits; at least `region-mib`";
    check_round_ms, "check-round-ms": Millis = 604_800_000 in 0..=2_592_000_000,
        "period in which every region gets a consistency check. 0: only on request";
    hot_region_requests, "hot-region-requests": Count = 5_000 in 1..=1_000_000_000,
        "requests per second from which a region may split by load";
    hot_region_percent, "hot-region-percent": Percent = 60 in 1..=100,
        "share of its store's requests that such a region must also have";
    schedule_interval_ms, "schedule-interval-ms": Millis = 500 in 10..=3_600_000,
        "interval of placement's scheduling rounds";
    merge_below_mib, "merge-below-mib": Mib = 20 in 0..=1_048_576,
        "default of the cluster setting of this name, while this node leads placement";
}

/// A row of the table. The first name is the present one, and the others are deprecated.
const fn spec(
    names: &'static [&'static str],
    unit: Unit,
    range: RangeInclusive<u64>,
    description: &'static str,
) -> Spec {
    Spec::new(names[0], unit, range, description).with_aliases(names.split_at(1).1)
}

/// The setting of this name or alias.
fn find(name: &str) -> Option<&'static Spec> {
    SPECS.iter().find(|spec| spec.is_named(name))
}

/// Checks a value against the range of its setting. The error repeats `name` and `typed`.
fn accept(spec: &Spec, name: &str, value: Option<u64>, typed: &str) -> Result<u64, SettingError> {
    let is_accepted =
        |value: &u64| spec.range.contains(value) || tolerated::is_tolerated(spec.name, *value);
    value.filter(is_accepted).ok_or_else(|| {
        let OutOfRange { value, low, high, .. } = spec.out_of_range(typed);
        let name = spec.spelling(name).unwrap_or(spec.name);
        SettingError::OutOfRange { name, value, low, high }
    })
}

impl NodeConfig {
    /// Reads a configuration file. A setting that it does not name is `None`. One that this type has
    /// no field for is refused, not ignored: [`NodeSettings::read`] reads every file.
    ///
    /// # Errors
    /// When the file cannot be read, or contains an unknown setting or a value out of its range.
    /// Each error names the file, and the line where there is one.
    pub fn read(path: &Path) -> Result<Self, ConfigError> {
        let path = path.to_owned();
        match file::read(&path) {
            Ok(text) => NodeConfig::parse(&text, path),
            Err(source) => Err(ConfigError::Unreadable { path, source }),
        }
    }

    fn parse(text: &str, path: PathBuf) -> Result<Self, ConfigError> {
        NodeConfig::parse_with(text, path, |name, _| {
            settings::setter(name).map(|_| Err(format!("`{name}` needs `NodeSettings::read`")))
        })
    }

    /// `other` gets the keys that are not in [`SETTINGS`], and returns `None` for an unknown one.
    fn parse_with(
        text: &str,
        path: PathBuf,
        mut other: impl FnMut(&str, &Spanned<DeValue<'_>>) -> Option<Result<(), String>>,
    ) -> Result<Self, ConfigError> {
        let line = |at: usize| text[..at].matches('\n').count() + 1;
        let table = DeTable::parse(text).map_err(|error| ConfigError::Malformed {
            path: path.clone(),
            line: line(error.span().map_or(0, |span| span.start)),
            reason: format!("{}; a line is NAME = VALUE, such as workers = 4", error.message()),
        })?;
        let mut config = NodeConfig::default();
        for (key, value) in table.get_ref() {
            let (name, line) = (canonical_name(key.get_ref()), line(key.span().start));
            let name = name.as_str();
            let (Some(spec), Some(slot)) = (find(name), config.slot(name)) else {
                match other(name, value) {
                    Some(Ok(())) => continue,
                    Some(Err(reason)) => return Err(ConfigError::Malformed { path, line, reason }),
                    None => {
                        let name = key.get_ref().to_string();
                        return Err(ConfigError::Unknown { path, line, name });
                    }
                }
            };
            if slot.is_some() {
                let reason = format!("`{}` is set twice, under two of its names", spec.name);
                return Err(ConfigError::Malformed { path, line, reason });
            }
            match accept(spec, name, value::from_toml(value, spec.unit), &text[value.span()]) {
                Ok(value) => *slot = Some(value),
                Err(source) => return Err(ConfigError::Value { path, line, source }),
            }
        }
        match config.check() {
            Ok(()) => Ok(config),
            Err(source) => Err(ConfigError::Together { path, source }),
        }
    }

    /// Checks that every value is in its range, and that the values fit each other.
    /// [`NodeBuilder::start`](crate::NodeBuilder::start) does so, too, before anything else.
    ///
    /// # Errors
    /// The first value that does not.
    pub fn check(&self) -> Result<(), SettingError> {
        for ((spec, setting), value) in SPECS.iter().zip(SETTINGS).zip(self.values()) {
            if let Some(value) = value {
                accept(spec, setting.name, Some(value), &value.to_string())?;
            }
        }
        let all = Effective::from(self);
        let (heartbeat, election) = (all.heartbeat_interval_ms, all.election_timeout_ms);
        if heartbeat * 2 > election {
            return Err(SettingError::HeartbeatTooRare { heartbeat, election });
        }
        let (max, target) = (all.region_max_mib, all.region_mib);
        if max < target {
            return Err(SettingError::RegionMaxBelowSize { max, target });
        }
        // Who sets no whole sets it by its parts.
        self.memory_mib.map_or(Ok(()), |whole| memory::check(whole, &self.clamped()))
    }

    fn memory(&self) -> Memory {
        Memory::share_out(Effective::from(self).memory_mib, &self.clamped())
    }

    pub(crate) fn store(&self) -> StoreConfig {
        let (all, memory) = (Effective::from(self), self.memory());
        let defaults = StoreConfig::default();
        // A flush that the log forces is not paced, so a full memtable must come first.
        let kv_memtables = memory.kv_memtables as u64;
        StoreConfig {
            workers: to_usize(all.workers),
            apply_workers: to_usize(all.apply_workers),
            election_timeout: Duration::from_millis(all.election_timeout_ms),
            heartbeat_interval: Duration::from_millis(all.heartbeat_interval_ms),
            quiesce_idle_regions: all.idle_regions_rest == 1,
            region_sizes: RegionSizes {
                target: all.region_mib << 20,
                max: all.region_max_mib << 20,
            },
            check_round: Duration::from_millis(all.check_round_ms),
            load_limits: LoadLimits {
                requests: all.hot_region_requests,
                percent: all.hot_region_percent,
            },
            log_gc_threshold: all.log_gc_threshold,
            log_gc_max_lag: all.log_gc_max_lag,
            log_bytes: all.log_mib << 20,
            reserve_space: all.reserve_space_mib << 20,
            log_gc_interval: Duration::from_millis(all.log_gc_interval_ms),
            flush_after: Duration::from_millis(all.flush_after_ms),
            flush_log_bytes: defaults.flush_log_bytes.max(kv_memtables),
            dedup_cache_bytes: (memory.write_tags / to_usize(all.apply_workers))
                .min(MAX_DEDUP_CACHE_BYTES),
            retry_quota: memory.retries,
            send_queue: memory.transport,
            tap_queue: memory.watches / 4,
            write_quota: memory.writes,
            message_quota: memory.messages,
            log_backlog: memory.log_backlog,
            region_log_backlog: memory.log_backlog / 4,
            apply_backlog: memory.apply_backlog / to_usize(all.apply_workers),
            log_cache: memory.log_cache,
            ..defaults
        }
    }

    pub(crate) fn engine(&self) -> EngineOptions {
        let (memory, log_mib) = (self.memory(), Effective::from(self).log_mib);
        let largest_log_memtable = to_usize((log_mib << 20) / LOG_MEMTABLES_PER_QUOTA);
        EngineOptions {
            block_cache_bytes: memory.block_cache,
            write_buffer_bytes: memory.kv_memtable(),
            log_write_buffer_bytes: memory.log_memtable().min(largest_log_memtable),
            ..EngineOptions::default()
        }
    }

    /// Bytes a second.
    pub(crate) fn snapshot_rate(&self) -> u64 {
        Effective::from(self).snapshot_rate_mib << 20
    }

    pub(crate) fn reads(&self) -> ReadLimits {
        let (all, memory) = (Effective::from(self), self.memory());
        ReadLimits {
            threads: to_usize(all.read_threads),
            response_bytes: memory.responses,
            transaction_bytes: memory.transactions,
            watch_bytes: memory.watches - self.store().tap_queue,
        }
    }

    pub(crate) fn requests(&self) -> RequestQuota {
        let memory = self.memory();
        RequestQuota::new(memory.requests)
            .with_decode_quota(DecodeQuota::new(memory.decoded_requests))
    }

    /// The memory of etcd's API.
    #[cfg(feature = "etcd")]
    pub(crate) fn etcd_bytes(&self) -> usize {
        self.memory().etcd
    }

    pub(crate) fn schedule(&self) -> ScheduleConfig {
        let all = Effective::from(self);
        ScheduleConfig {
            merge_below: all.merge_below_mib << 20,
            region_max: all.region_max_mib << 20,
            ..ScheduleConfig::default()
        }
    }

    pub(crate) fn schedule_interval(&self) -> Duration {
        Duration::from_millis(Effective::from(self).schedule_interval_ms)
    }
}

/// A value as a `usize`. The ranges end below the largest `usize` of a small machine.
fn to_usize(value: u64) -> usize {
    usize::try_from(value).unwrap_or(usize::MAX)
}
