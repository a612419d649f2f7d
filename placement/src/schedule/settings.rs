//! Placement's settings: what a person changes by command while placement runs. They are durable, and hold
//! under every leader of placement.
//!
//! [`SETTINGS`] is the one table of them. `docs/reference/configuration.md` is checked against it.

use std::ops::RangeInclusive;

use thiserror::Error;

use super::ScheduleConfig;
use crate::gc::life_time;
use crate::operator::{MAX_OPERATORS, OperatorLimits};

/// The setting that is durable under a key of its own, which earlier releases read, too.
pub const MAX_REPLICAS: &str = "max-replicas";
/// What takes a setting back.
const DEFAULT: &str = "default";
/// Characters of a wrong value that are repeated in the refusal.
const MAX_SHOWN: usize = 64;

/// The largest count. Backup tools lift a limit by setting it to 2³¹ − 1.
const MAX_COUNT: u64 = u32::MAX as u64;

/// One setting.
#[derive(Clone, Debug)]
pub struct Setting {
    /// The end names the unit: `-mib` is 2²⁰ bytes, `-ms` milliseconds, `-percent` hundredths, `-permille`
    /// thousandths. Without such an end it is a number of things.
    pub name: &'static str,
    /// The values that are accepted.
    pub range: RangeInclusive<u64>,
    /// For people, in one sentence.
    pub meaning: &'static str,
    read: fn(&ScheduleConfig, &OperatorLimits) -> u64,
    write: fn(&mut ScheduleConfig, &mut OperatorLimits, u64),
}

/// All settings, in the order in which they are documented.
pub const SETTINGS: &[Setting] = &[
    Setting {
        name: MAX_REPLICAS,
        range: 1..=9,
        meaning: "voters per region, unless a rule or a command says otherwise",
        read: |config, _| config.max_replicas as u64,
        write: |config, _, value| config.max_replicas = value as usize,
    },
    Setting {
        name: "store-down-after-ms",
        range: 60_000..=2_592_000_000,
        meaning: "silence after which a store is down and its replicas are replaced",
        read: |config, _| config.stores.down_after_ms,
        write: |config, _, value| config.stores.down_after_ms = value,
    },
    Setting {
        name: "leader-tolerance-percent",
        range: 1..=100,
        meaning: "difference between stores, relative to their shares, at which leaders move",
        read: |config, _| config.leader_tolerance,
        write: |config, _, value| config.leader_tolerance = value,
    },
    Setting {
        name: "data-tolerance-percent",
        range: 1..=100,
        meaning: "difference in data at which replicas move",
        read: |config, _| config.data_tolerance,
        write: |config, _, value| config.data_tolerance = value,
    },
    Setting {
        name: "region-tolerance-percent",
        range: 1..=100,
        meaning: "difference in the number of replicas, empty ones included, at which replicas move",
        read: |config, _| config.region_tolerance,
        write: |config, _, value| config.region_tolerance = value,
    },
    Setting {
        name: "hot-tolerance-percent",
        range: 1..=100,
        meaning: "load above the average store's at which a store's hot regions move",
        read: |config, _| config.hot_tolerance,
        write: |config, _, value| config.hot_tolerance = value,
    },
    Setting {
        name: "region-rest-ms",
        range: 0..=86_400_000,
        meaning: "cooldown before balance moves a region's replicas again",
        read: |config, _| config.region_cooldown_ms,
        write: |config, _, value| config.region_cooldown_ms = value,
    },
    Setting {
        name: "merge-below-mib",
        range: 0..=1_048_576,
        meaning: "size below which a quiet region is merged into a neighbour. 0: only on request",
        read: |config, _| config.merge_below >> 20,
        write: |config, _, value| config.merge_below = value << 20,
    },
    Setting {
        name: "merge-rest-ms",
        range: 0..=2_592_000_000,
        meaning: "cooldown before a merge after either range changed, and before balance undoes a manual move",
        read: |config, _| config.merge_cooldown_ms,
        write: |config, _, value| config.merge_cooldown_ms = value,
    },
    Setting {
        name: "leader-schedule-limit",
        range: 0..=MAX_COUNT,
        meaning: "concurrent leader transfers for balance, eviction and rules. 0 stops them",
        read: |_, limits| limits.schedule.leader as u64,
        write: |_, limits, value| limits.schedule.leader = value as usize,
    },
    Setting {
        name: "region-schedule-limit",
        range: 0..=MAX_COUNT,
        meaning: "concurrent replica moves for balance",
        read: |_, limits| limits.schedule.region as u64,
        write: |_, limits, value| limits.schedule.region = value as usize,
    },
    Setting {
        name: "replica-schedule-limit",
        range: 0..=MAX_COUNT,
        meaning: "concurrent repairs, and moves for rules and labels. At 0 no lost replica is replaced",
        read: |_, limits| limits.schedule.replica as u64,
        write: |_, limits, value| limits.schedule.replica = value as usize,
    },
    Setting {
        name: "merge-schedule-limit",
        range: 0..=MAX_COUNT,
        meaning: "concurrent merges of small regions",
        read: |_, limits| limits.schedule.merge as u64,
        write: |_, limits, value| limits.schedule.merge = value as usize,
    },
    Setting {
        name: "hot-region-schedule-limit",
        range: 0..=MAX_COUNT,
        meaning: "concurrent moves and splits of hot regions",
        read: |_, limits| limits.schedule.hot as u64,
        write: |_, limits, value| limits.schedule.hot = value as usize,
    },
    Setting {
        name: "max-merge-region-keys",
        range: 0..=MAX_COUNT,
        meaning: "a region with more keys is not merged. 0: only on request",
        read: |config, _| config.max_merge_keys,
        write: |config, _, value| config.max_merge_keys = value,
    },
    Setting {
        name: "max-snapshot-count",
        range: 0..=MAX_COUNT,
        meaning: "cap on concurrent replica copies to and from any store. 0 counts as 1",
        read: |_, limits| limits.max_snapshots as u64,
        write: |_, limits, value| limits.max_snapshots = value as usize,
    },
    Setting {
        name: "max-pending-peer-count",
        range: 0..=MAX_COUNT,
        meaning: "a store with this many lagging replicas gets no new one. 0: no limit",
        read: |config, _| config.max_pending_peers,
        write: |config, _, value| config.max_pending_peers = value,
    },
    Setting {
        name: "low-space-permille",
        range: 0..=1_000,
        meaning: "disk usage above which a store gets no new replica",
        read: |config, _| config.low_space_permille,
        write: |config, _, value| config.low_space_permille = value,
    },
    Setting {
        name: "balance-leader-batch",
        range: 1..=4_096,
        meaning: "leader transfers that one round of balance may start",
        read: |config, _| config.max_leader_batch as u64,
        write: |config, _, value| config.max_leader_batch = value as usize,
    },
    Setting {
        name: "evict-leader-batch",
        range: 1..=4_096,
        meaning: "leader transfers that one round may start per evicted store",
        read: |config, _| config.evict_batch as u64,
        write: |config, _, value| config.evict_batch = value as usize,
    },
    Setting {
        name: "hot-target-tolerance-percent",
        range: 0..=100,
        meaning: "load below the average store's that a store needs to receive a hot region. 0: any load below the source's",
        read: |config, _| config.hot_target_tolerance,
        write: |config, _, value| config.hot_target_tolerance = value,
    },
    Setting {
        name: "min-hot-byte-rate",
        range: 0..=MAX_COUNT,
        meaning: "bytes per second below which a region is not moved or split for bytes",
        read: |config, _| config.min_hot_bytes,
        write: |config, _, value| config.min_hot_bytes = value,
    },
    Setting {
        name: "min-hot-key-rate",
        range: 0..=MAX_COUNT,
        meaning: "keys per second below which a region is not moved or split for keys",
        read: |config, _| config.min_hot_keys,
        write: |config, _, value| config.min_hot_keys = value,
    },
    Setting {
        name: "min-hot-query-rate",
        range: 0..=MAX_COUNT,
        meaning: "requests per second below which a region is not moved or split for requests",
        read: |config, _| config.min_hot_requests,
        write: |config, _, value| config.min_hot_requests = value,
    },
    Setting {
        name: "max-operators",
        range: 8..=MAX_OPERATORS as u64,
        meaning: "concurrent operators, of which half may be for balance",
        read: |_, limits| limits.total as u64,
        write: |_, limits, value| limits.total = value as usize,
    },
    Setting {
        name: "store-incoming-replicas",
        range: 1..=1_024,
        meaning: "concurrent replica copies to one store, of which half may be for balance. Four transfer data at once",
        read: |_, limits| limits.store.incoming as u64,
        write: |_, limits, value| limits.store.incoming = value as usize,
    },
    Setting {
        name: "store-outgoing-replicas",
        range: 1..=1_024,
        meaning: "concurrent replica copies from one store",
        read: |_, limits| limits.store.outgoing as u64,
        write: |_, limits, value| limits.store.outgoing = value as usize,
    },
    Setting {
        name: "store-incoming-mib",
        range: 1..=1_048_576,
        meaning: "average data copied to one store per second. Repairs may run ten seconds ahead",
        read: |_, limits| limits.store.bytes_in >> 20,
        write: |_, limits, value| limits.store.bytes_in = value << 20,
    },
    Setting {
        name: "store-outgoing-mib",
        range: 1..=1_048_576,
        meaning: "average data copied from one store per second",
        read: |_, limits| limits.store.bytes_out >> 20,
        write: |_, limits, value| limits.store.bytes_out = value << 20,
    },
    Setting {
        name: life_time::NAME,
        range: life_time::OFF..=life_time::MAX_MS,
        meaning: "how long old versions of transactional keys are kept: a duration such as `10m` or `1h30m`, or `off`. As a number it is in milliseconds, with 0 for `off`",
        read: |config, _| config.gc_life_time_ms,
        write: |config, _, value| config.gc_life_time_ms = value,
    },
];

/// Why a setting was not changed.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum SettingError {
    #[error("there is no setting `{name}`: `esker config show` lists those that there are")]
    Unknown { name: String },
    #[error(
        "{name} = {value} is out of range: it is a whole number from {low} to {high}, or `default`"
    )]
    OutOfRange { name: &'static str, value: String, low: u64, high: u64 },
    #[error(
        "gc-life-time is a duration with its unit from 1s to 3650d, such as `10m` or `1h30m`, or `off`, or `default`"
    )]
    LifeTime,
}

impl Setting {
    /// The setting of this name.
    pub fn named(name: &str) -> Result<&'static Setting, SettingError> {
        let found = SETTINGS.iter().find(|setting| setting.name == name);
        found.ok_or_else(|| SettingError::Unknown { name: name.to_owned() })
    }

    /// What is in effect.
    pub fn read(&self, config: &ScheduleConfig, limits: &OperatorLimits) -> u64 {
        (self.read)(config, limits)
    }

    /// Has a value take effect, if it is in the range. A later release may have stored one that is not.
    pub fn write(&self, config: &mut ScheduleConfig, limits: &mut OperatorLimits, value: u64) {
        if self.range.contains(&value) {
            (self.write)(config, limits, value);
        }
    }

    /// The value that a person has typed; `None` if the setting is to be taken back.
    pub fn parse(&self, typed: &str) -> Result<Option<u64>, SettingError> {
        if typed == DEFAULT {
            return Ok(None);
        }
        if self.name == life_time::NAME {
            return life_time::parse(typed).map(Some).ok_or(SettingError::LifeTime);
        }
        let value = typed.parse::<u64>().ok().filter(|value| self.range.contains(value));
        // The message is one line, whatever was typed.
        let printable = |typed: char| if typed.is_control() { ' ' } else { typed };
        value.map(Some).ok_or_else(|| SettingError::OutOfRange {
            name: self.name,
            value: typed.chars().take(MAX_SHOWN).map(printable).collect(),
            low: *self.range.start(),
            high: *self.range.end(),
        })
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
            assert!(setting.range.contains(&default), "{}: {default}", setting.name);
            for value in [*setting.range.start(), *setting.range.end()] {
                setting.write(&mut config, &mut limits, value);
                assert_eq!(setting.read(&config, &limits), value, "{}", setting.name);
                // No other setting has changed.
                setting.write(&mut config, &mut limits, default);
                assert_eq!((&config, &limits), (&Default::default(), &Default::default()));
            }
            setting.write(&mut config, &mut limits, setting.range.end() + 1);
            assert_eq!(setting.read(&config, &limits), default, "{}", setting.name);
        }
    }

    #[test]
    fn a_wrong_value_is_refused_with_the_range() {
        let setting = Setting::named("merge-below-mib").unwrap();
        assert_eq!(setting.parse("0"), Ok(Some(0)));
        assert_eq!(setting.parse("default"), Ok(None));
        for typed in ["-1", "2.5", "20 MiB", "1048577", "", "99999999999999999999999", "a\nb"] {
            let refused = setting.parse(typed).unwrap_err().to_string();
            let range = "it is a whole number from 0 to 1048576, or `default`";
            assert!(refused.ends_with(range) && refused.lines().count() == 1, "{refused}");
        }
        let unknown = Setting::named("merge").unwrap_err().to_string();
        assert!(unknown.starts_with("there is no setting `merge`"), "{unknown}");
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
        let row = |setting: &Setting| {
            let (low, high) = (setting.range.start(), setting.range.end());
            let default = setting.read(&config, &limits);
            format!("| `{}` | {default} | {low} to {high} | {} |", setting.name, setting.meaning)
        };
        let table: Vec<_> = SETTINGS.iter().map(row).collect();
        assert_eq!(documented, table, "the manual should have:\n{}", table.join("\n"));
    }
}
