//! The cluster settings, which a user can change at runtime. They are durable, so they survive a
//! change of placement's leader. Values are parsed by [`esker_common::setting`], like those of a
//! node's settings.
//!
//! [`SETTINGS`] lists them all. `docs/reference/configuration.md` is checked against it.

use esker_common::setting::{OutOfRange, Spec, Unit};
use thiserror::Error;

use super::ScheduleConfig;
use crate::gc::life_time;
use crate::operator::{MAX_OPERATORS, OperatorLimits};

/// The name of the one setting that is stored under a key of its own, which earlier releases also
/// read.
pub const MAX_REPLICAS: &str = "max-replicas";
/// The value that resets a setting to its default.
const DEFAULT: &str = "default";

/// The largest count. Backup tools lift a limit by setting it to 2³¹ − 1.
const MAX_COUNT: u64 = u32::MAX as u64;

/// One setting.
#[derive(Clone, Debug)]
pub struct Setting {
    pub spec: Spec,
    read: fn(&ScheduleConfig, &OperatorLimits) -> u64,
    write: fn(&mut ScheduleConfig, &mut OperatorLimits, u64),
}

/// All settings, in the order in which they are documented.
pub const SETTINGS: &[Setting] = &[
    Setting {
        spec: Spec::new(
            MAX_REPLICAS,
            Unit::Count,
            1..=9,
            "voters per region, unless a rule or a command says otherwise",
        ),
        read: |config, _| config.max_replicas as u64,
        write: |config, _, value| config.max_replicas = value as usize,
    },
    Setting {
        spec: Spec::new(
            "store-down-after-ms",
            Unit::Millis,
            60_000..=2_592_000_000,
            "silence after which a store is down and its replicas are replaced",
        ),
        read: |config, _| config.stores.down_after_ms,
        write: |config, _, value| config.stores.down_after_ms = value,
    },
    Setting {
        spec: Spec::new(
            "leader-tolerance-percent",
            Unit::Percent,
            1..=100,
            "difference between stores, relative to their shares, at which leaders move",
        ),
        read: |config, _| config.leader_tolerance,
        write: |config, _, value| config.leader_tolerance = value,
    },
    Setting {
        spec: Spec::new(
            "data-tolerance-percent",
            Unit::Percent,
            1..=100,
            "difference in data at which replicas move",
        ),
        read: |config, _| config.data_tolerance,
        write: |config, _, value| config.data_tolerance = value,
    },
    Setting {
        spec: Spec::new(
            "region-tolerance-percent",
            Unit::Percent,
            1..=100,
            "difference in the number of replicas, empty ones included, at which replicas move",
        ),
        read: |config, _| config.region_tolerance,
        write: |config, _, value| config.region_tolerance = value,
    },
    Setting {
        spec: Spec::new(
            "hot-tolerance-percent",
            Unit::Percent,
            1..=100,
            "load above the average store's at which a store's hot regions move",
        ),
        read: |config, _| config.hot_tolerance,
        write: |config, _, value| config.hot_tolerance = value,
    },
    Setting {
        spec: Spec::new(
            "region-cooldown-ms",
            Unit::Millis,
            0..=86_400_000,
            "cooldown before balance moves a region's replicas again",
        ),
        read: |config, _| config.region_cooldown_ms,
        write: |config, _, value| config.region_cooldown_ms = value,
    },
    Setting {
        spec: Spec::new(
            "merge-below-mib",
            Unit::Mib,
            0..=1_048_576,
            "size below which a quiet region is merged into a neighbour. 0: only on request",
        ),
        read: |config, _| config.merge_below >> 20,
        write: |config, _, value| config.merge_below = value << 20,
    },
    Setting {
        spec: Spec::new(
            "merge-cooldown-ms",
            Unit::Millis,
            0..=2_592_000_000,
            "cooldown before a merge after either range changed, and before balance undoes a manual move",
        ),
        read: |config, _| config.merge_cooldown_ms,
        write: |config, _, value| config.merge_cooldown_ms = value,
    },
    Setting {
        spec: Spec::new(
            "leader-schedule-limit",
            Unit::Count,
            0..=MAX_COUNT,
            "concurrent leader transfers for balance, eviction and rules. 0 stops them",
        ),
        read: |_, limits| limits.schedule.leader as u64,
        write: |_, limits, value| limits.schedule.leader = value as usize,
    },
    Setting {
        spec: Spec::new(
            "region-schedule-limit",
            Unit::Count,
            0..=MAX_COUNT,
            "concurrent replica moves for balance",
        ),
        read: |_, limits| limits.schedule.region as u64,
        write: |_, limits, value| limits.schedule.region = value as usize,
    },
    Setting {
        spec: Spec::new(
            "replica-schedule-limit",
            Unit::Count,
            0..=MAX_COUNT,
            "concurrent repairs, and moves for rules and labels. At 0 no lost replica is replaced",
        ),
        read: |_, limits| limits.schedule.replica as u64,
        write: |_, limits, value| limits.schedule.replica = value as usize,
    },
    Setting {
        spec: Spec::new(
            "merge-schedule-limit",
            Unit::Count,
            0..=MAX_COUNT,
            "concurrent merges of small regions",
        ),
        read: |_, limits| limits.schedule.merge as u64,
        write: |_, limits, value| limits.schedule.merge = value as usize,
    },
    Setting {
        spec: Spec::new(
            "hot-region-schedule-limit",
            Unit::Count,
            0..=MAX_COUNT,
            "concurrent moves and splits of hot regions",
        ),
        read: |_, limits| limits.schedule.hot as u64,
        write: |_, limits, value| limits.schedule.hot = value as usize,
    },
    Setting {
        spec: Spec::new(
            "max-merge-region-keys",
            Unit::Count,
            0..=MAX_COUNT,
            "a region with more keys is not merged. 0: only on request",
        ),
        read: |config, _| config.max_merge_keys,
        write: |config, _, value| config.max_merge_keys = value,
    },
    Setting {
        spec: Spec::new(
            "max-snapshot-count",
            Unit::Count,
            0..=MAX_COUNT,
            "cap on concurrent replica copies to and from any store. 0 counts as 1",
        ),
        read: |_, limits| limits.max_snapshots as u64,
        write: |_, limits, value| limits.max_snapshots = value as usize,
    },
    Setting {
        spec: Spec::new(
            "max-pending-peer-count",
            Unit::Count,
            0..=MAX_COUNT,
            "a store with this many lagging replicas gets no new one. 0: no limit",
        ),
        read: |config, _| config.max_pending_peers,
        write: |config, _, value| config.max_pending_peers = value,
    },
    Setting {
        spec: Spec::new(
            "low-space-permille",
            Unit::Count,
            0..=1_000,
            "disk usage above which a store gets no new replica",
        ),
        read: |config, _| config.low_space_permille,
        write: |config, _, value| config.low_space_permille = value,
    },
    Setting {
        spec: Spec::new(
            "balance-leader-batch",
            Unit::Count,
            1..=4_096,
            "leader transfers that one round of balance may start",
        ),
        read: |config, _| config.max_leader_batch as u64,
        write: |config, _, value| config.max_leader_batch = value as usize,
    },
    Setting {
        spec: Spec::new(
            "evict-leader-batch",
            Unit::Count,
            1..=4_096,
            "leader transfers that one round may start per evicted store",
        ),
        read: |config, _| config.evict_batch as u64,
        write: |config, _, value| config.evict_batch = value as usize,
    },
    Setting {
        spec: Spec::new(
            "hot-target-tolerance-percent",
            Unit::Percent,
            0..=100,
            "load below the average store's that a store needs to receive a hot region. 0: any load below the source's",
        ),
        read: |config, _| config.hot_target_tolerance,
        write: |config, _, value| config.hot_target_tolerance = value,
    },
    Setting {
        spec: Spec::new(
            "min-hot-byte-rate",
            Unit::Bytes,
            0..=MAX_COUNT,
            "bytes per second below which a region is not moved or split for bytes",
        ),
        read: |config, _| config.min_hot_bytes,
        write: |config, _, value| config.min_hot_bytes = value,
    },
    Setting {
        spec: Spec::new(
            "min-hot-key-rate",
            Unit::Count,
            0..=MAX_COUNT,
            "keys per second below which a region is not moved or split for keys",
        ),
        read: |config, _| config.min_hot_keys,
        write: |config, _, value| config.min_hot_keys = value,
    },
    Setting {
        spec: Spec::new(
            "min-hot-query-rate",
            Unit::Count,
            0..=MAX_COUNT,
            "requests per second below which a region is not moved or split for requests",
        ),
        read: |config, _| config.min_hot_requests,
        write: |config, _, value| config.min_hot_requests = value,
    },
    Setting {
        spec: Spec::new(
            "max-operators",
            Unit::Count,
            8..=MAX_OPERATORS as u64,
            "concurrent operators, of which half may be for balance",
        ),
        read: |_, limits| limits.total as u64,
        write: |_, limits, value| limits.total = value as usize,
    },
    Setting {
        spec: Spec::new(
            "store-incoming-replicas",
            Unit::Count,
            1..=1_024,
            "concurrent replica copies to one store, of which half may be for balance. Four transfer data at once",
        ),
        read: |_, limits| limits.store.incoming as u64,
        write: |_, limits, value| limits.store.incoming = value as usize,
    },
    Setting {
        spec: Spec::new(
            "store-outgoing-replicas",
            Unit::Count,
            1..=1_024,
            "concurrent replica copies from one store",
        ),
        read: |_, limits| limits.store.outgoing as u64,
        write: |_, limits, value| limits.store.outgoing = value as usize,
    },
    Setting {
        spec: Spec::new(
            "store-incoming-mib",
            Unit::Mib,
            1..=1_048_576,
            "average data copied to one store per second. Repairs may run ten seconds ahead",
        ),
        read: |_, limits| limits.store.bytes_in >> 20,
        write: |_, limits, value| limits.store.bytes_in = value << 20,
    },
    Setting {
        spec: Spec::new(
            "store-outgoing-mib",
            Unit::Mib,
            1..=1_048_576,
            "average data copied from one store per second",
        ),
        read: |_, limits| limits.store.bytes_out >> 20,
        write: |_, limits, value| limits.store.bytes_out = value << 20,
    },
    Setting {
        spec: Spec::new(
            life_time::NAME,
            Unit::Millis,
            life_time::OFF..=life_time::MAX_MS,
            "how long old versions of transactional keys are kept: a duration with its unit, such as `10m` or `1h30m`, or `off`. It is stored in milliseconds, with 0 for `off`",
        ),
        read: |config, _| config.gc_life_time_ms,
        write: |config, _, value| config.gc_life_time_ms = value,
    },
    Setting {
        spec: Spec::new(
            "lease-reads",
            Unit::Bool,
            0..=1,
            "leaders serve reads and timestamps without asking a quorum. Only for machines whose clocks run during every pause",
        ),
        read: |config, _| config.lease_reads.into(),
        write: |config, _, value| config.lease_reads = value != 0,
    },
];

/// Why a setting was not changed.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum SettingError {
    #[error("there is no setting `{name}`: `esker config show` lists those that there are")]
    Unknown { name: String },
    #[error("{0}, or `default`")]
    OutOfRange(OutOfRange),
    #[error(
        "gc-life-time is a duration with its unit from 1s to 3650d, such as `10m` or `1h30m`, or `off`, or `default`"
    )]
    LifeTime,
}

impl Setting {
    /// The setting of this name.
    pub fn named(name: &str) -> Result<&'static Setting, SettingError> {
        let found = SETTINGS.iter().find(|setting| setting.spec.name == name);
        found.ok_or_else(|| SettingError::Unknown { name: name.to_owned() })
    }

    /// Reads the setting's current value.
    pub fn read(&self, config: &ScheduleConfig, limits: &OperatorLimits) -> u64 {
        (self.read)(config, limits)
    }

    /// Applies `value` if it is within the setting's range. A later release may have stored a value
    /// that is not.
    pub fn write(&self, config: &mut ScheduleConfig, limits: &mut OperatorLimits, value: u64) {
        if self.spec.range.contains(&value) {
            (self.write)(config, limits, value);
        }
    }

    /// Parses a value that a user typed. Returns `None` for `default`, which resets the setting.
    pub fn parse(&self, typed: &str) -> Result<Option<u64>, SettingError> {
        if typed.trim().eq_ignore_ascii_case(DEFAULT) {
            return Ok(None);
        }
        if self.spec.name == life_time::NAME {
            return life_time::parse(typed).map(Some).ok_or(SettingError::LifeTime);
        }
        self.spec.parse(typed).map(Some).map_err(SettingError::OutOfRange)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_setting_has_the_effect_that_it_says_and_its_default_is_in_its_range() {
        for setting in SETTINGS {
            let (mut config, mut limits) = (ScheduleConfig::default(), OperatorLimits::default());
            let default = setting.read(&config, &limits);
            assert!(setting.spec.range.contains(&default), "{}: {default}", setting.spec.name);
            for value in [*setting.spec.range.start(), *setting.spec.range.end()] {
                setting.write(&mut config, &mut limits, value);
                assert_eq!(setting.read(&config, &limits), value, "{}", setting.spec.name);
                // No other setting has changed.
                setting.write(&mut config, &mut limits, default);
                assert_eq!((&config, &limits), (&Default::default(), &Default::default()));
            }
            setting.write(&mut config, &mut limits, setting.spec.range.end() + 1);
            assert_eq!(setting.read(&config, &limits), default, "{}", setting.spec.name);
        }
    }

    #[test]
    fn a_wrong_value_is_refused_with_the_range() {
        let setting = Setting::named("merge-below-mib").unwrap();
        assert_eq!(setting.parse("0"), Ok(Some(0)));
        assert_eq!(setting.parse("default"), Ok(None));
        for typed in ["-1", "2.5", "20 KiB", "1048577", "", "99999999999999999999999", "a\nb"] {
            let refused = setting.parse(typed).unwrap_err().to_string();
            assert!(refused.contains("it is a whole number from 0 to 1048576"), "{refused}");
            assert!(
                refused.ends_with(", or `default`") && refused.lines().count() == 1,
                "{refused}"
            );
        }
        let unknown = Setting::named("merge").unwrap_err().to_string();
        assert!(unknown.starts_with("there is no setting `merge`"), "{unknown}");
    }

    #[test]
    fn durations_and_sizes_take_a_unit() {
        let parse = |name, typed| Setting::named(name).unwrap().parse(typed);
        assert_eq!(parse("merge-cooldown-ms", "7d"), Ok(Some(604_800_000)));
        assert_eq!(parse("store-down-after-ms", "1h0m0s"), Ok(Some(3_600_000)));
        assert_eq!(parse("merge-below-mib", "2GiB"), Ok(Some(2_048)));
        let refused = parse("region-cooldown-ms", "2d").unwrap_err().to_string();
        assert!(refused.starts_with("region-cooldown-ms = 2d is out of range"), "{refused}");
    }

    #[test]
    fn the_documentation_has_every_setting_with_its_default_and_range() {
        let documented: Vec<_> = include_str!("../../../docs/reference/configuration.md")
            .lines()
            .skip_while(|line| *line != "## Cluster settings")
            .skip_while(|line| !line.starts_with("|---"))
            .skip(1)
            .take_while(|line| line.starts_with('|'))
            .collect();
        let (config, limits) = (ScheduleConfig::default(), OperatorLimits::default());
        let row = |setting: &Setting| setting.spec.reference_row(setting.read(&config, &limits));
        let table: Vec<_> = SETTINGS.iter().map(row).collect();
        assert_eq!(documented, table, "the manual should have:\n{}", table.join("\n"));
    }
}
