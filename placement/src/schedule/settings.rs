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
        meaning: "voters of each region for which nobody has chosen otherwise",
        read: |config, _| config.max_replicas as u64,
        write: |config, _, value| config.max_replicas = value as usize,
    },
    Setting {
        name: "store-down-after-ms",
        range: 60_000..=2_592_000_000,
        meaning: "a store that has been silent for so long counts as lost, and its replicas are replaced",
        read: |config, _| config.stores.down_after_ms,
        write: |config, _, value| config.stores.down_after_ms = value,
    },
    Setting {
        name: "leader-tolerance-percent",
        range: 1..=100,
        meaning: "how much more of its share of the leaders one store may have than another before leaders move",
        read: |config, _| config.leader_tolerance,
        write: |config, _, value| config.leader_tolerance = value,
    },
    Setting {
        name: "data-tolerance-percent",
        range: 1..=100,
        meaning: "the same for the data, before replicas move",
        read: |config, _| config.data_tolerance,
        write: |config, _, value| config.data_tolerance = value,
    },
    Setting {
        name: "region-tolerance-percent",
        range: 1..=100,
        meaning: "the same for the number of replicas, empty ones included",
        read: |config, _| config.region_tolerance,
        write: |config, _, value| config.region_tolerance = value,
    },
    Setting {
        name: "hot-tolerance-percent",
        range: 1..=100,
        meaning: "how much more than an average store one may be read or written before its busiest regions move",
        read: |config, _| config.hot_tolerance,
        write: |config, _, value| config.hot_tolerance = value,
    },
    Setting {
        name: "region-rest-ms",
        range: 0..=86_400_000,
        meaning: "for so long balance does not move a region's replicas again",
        read: |config, _| config.region_rest_ms,
        write: |config, _, value| config.region_rest_ms = value,
    },
    Setting {
        name: "merge-below-mib",
        range: 0..=1_048_576,
        meaning: "a region with less data, and hardly any requests, is merged into a neighbour. 0: only when a person asks for it",
        read: |config, _| config.merge_below >> 20,
        write: |config, _, value| config.merge_below = value << 20,
    },
    Setting {
        name: "merge-rest-ms",
        range: 0..=2_592_000_000,
        meaning: "for so long both must have been as they are before that, and a region stays where a person has moved it",
        read: |config, _| config.merge_rest_ms,
        write: |config, _, value| config.merge_rest_ms = value,
    },
    Setting {
        name: "leader-schedule-limit",
        range: 0..=MAX_COUNT,
        meaning: "leader transfers that balance, eviction and rules run at the same time. 0 stops them",
        read: |_, limits| limits.schedule.leader as u64,
        write: |_, limits, value| limits.schedule.leader = value as usize,
    },
    Setting {
        name: "region-schedule-limit",
        range: 0..=MAX_COUNT,
        meaning: "the same for replicas that move for balance",
        read: |_, limits| limits.schedule.region as u64,
        write: |_, limits, value| limits.schedule.region = value as usize,
    },
    Setting {
        name: "replica-schedule-limit",
        range: 0..=MAX_COUNT,
        meaning: "the same for repairs, and for replicas that move for rules and labels. At 0 no lost replica is replaced",
        read: |_, limits| limits.schedule.replica as u64,
        write: |_, limits, value| limits.schedule.replica = value as usize,
    },
    Setting {
        name: "merge-schedule-limit",
        range: 0..=MAX_COUNT,
        meaning: "the same for merges of small regions",
        read: |_, limits| limits.schedule.merge as u64,
        write: |_, limits, value| limits.schedule.merge = value as usize,
    },
    Setting {
        name: "hot-region-schedule-limit",
        range: 0..=MAX_COUNT,
        meaning: "the same for moves and splits of hot regions",
        read: |_, limits| limits.schedule.hot as u64,
        write: |_, limits, value| limits.schedule.hot = value as usize,
    },
    Setting {
        name: "max-merge-region-keys",
        range: 0..=MAX_COUNT,
        meaning: "a region with more keys is not merged, however little data it has. 0: only on request",
        read: |config, _| config.max_merge_keys,
        write: |config, _, value| config.max_merge_keys = value,
    },
    Setting {
        name: "max-snapshot-count",
        range: 0..=MAX_COUNT,
        meaning: "caps the replicas that are copied to any store, and from it, at the same time. 0 counts as 1",
        read: |_, limits| limits.max_snapshots as u64,
        write: |_, limits, value| limits.max_snapshots = value as usize,
    },
    Setting {
        name: "max-pending-peer-count",
        range: 0..=MAX_COUNT,
        meaning: "a store with so many replicas that are not caught up gets no further one. 0: no limit",
        read: |config, _| config.max_pending_peers,
        write: |config, _, value| config.max_pending_peers = value,
    },
    Setting {
        name: "low-space-permille",
        range: 0..=1_000,
        meaning: "a store that uses more of its disk gets no further replica",
        read: |config, _| config.low_space_permille,
        write: |config, _, value| config.low_space_permille = value,
    },
    Setting {
        name: "balance-leader-batch",
        range: 1..=4_096,
        meaning: "leader transfers that one round of balance starts at most",
        read: |config, _| config.max_leader_batch as u64,
        write: |config, _, value| config.max_leader_batch = value as usize,
    },
    Setting {
        name: "evict-leader-batch",
        range: 1..=4_096,
        meaning: "the same for each store whose leaders are evicted",
        read: |config, _| config.evict_batch as u64,
        write: |config, _, value| config.evict_batch = value as usize,
    },
    Setting {
        name: "hot-target-tolerance-percent",
        range: 0..=100,
        meaning: "how much less than an average store one must be read or written to get a hot region. 0: less than the store that gives it",
        read: |config, _| config.hot_target_tolerance,
        write: |config, _, value| config.hot_target_tolerance = value,
    },
    Setting {
        name: "min-hot-byte-rate",
        range: 0..=MAX_COUNT,
        meaning: "a region with fewer bytes a second is not moved or split for them",
        read: |config, _| config.min_hot_bytes,
        write: |config, _, value| config.min_hot_bytes = value,
    },
    Setting {
        name: "min-hot-key-rate",
        range: 0..=MAX_COUNT,
        meaning: "the same for keys",
        read: |config, _| config.min_hot_keys,
        write: |config, _, value| config.min_hot_keys = value,
    },
    Setting {
        name: "min-hot-query-rate",
        range: 0..=MAX_COUNT,
        meaning: "the same for requests",
        read: |config, _| config.min_hot_requests,
        write: |config, _, value| config.min_hot_requests = value,
    },
    Setting {
        name: "max-operators",
        range: 8..=MAX_OPERATORS as u64,
        meaning: "changes of regions that are carried out at the same time. Half of them may be for balance",
        read: |_, limits| limits.total as u64,
        write: |_, limits, value| limits.total = value as usize,
    },
    Setting {
        name: "store-incoming-replicas",
        range: 1..=1_024,
        meaning: "replicas that are copied to one store at the same time. Half of them may be for balance. The data of four comes in at once, and the others wait",
        read: |_, limits| limits.store.incoming as u64,
        write: |_, limits, value| limits.store.incoming = value as usize,
    },
    Setting {
        name: "store-outgoing-replicas",
        range: 1..=1_024,
        meaning: "the same from one store",
        read: |_, limits| limits.store.outgoing as u64,
        write: |_, limits, value| limits.store.outgoing = value as usize,
    },
    Setting {
        name: "store-incoming-mib",
        range: 1..=1_048_576,
        meaning: "what is copied to one store in a second, on average. Repairs may run ahead of that by ten seconds",
        read: |_, limits| limits.store.bytes_in >> 20,
        write: |_, limits, value| limits.store.bytes_in = value << 20,
    },
    Setting {
        name: "store-outgoing-mib",
        range: 1..=1_048_576,
        meaning: "the same from one store",
        read: |_, limits| limits.store.bytes_out >> 20,
        write: |_, limits, value| limits.store.bytes_out = value << 20,
    },
    Setting {
        name: life_time::NAME,
        range: life_time::OFF..=life_time::MAX_MS,
        meaning: "for how long old versions of transactional keys are kept. Set as a duration such as `10m` or `1h30m`, or `off`. As a number it is in milliseconds, with 0 for `off`",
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
