//! Runtime overrides by users: paused schedulers, cluster settings and store policies. A decision takes effect at
//! once. The caller makes it durable before it acknowledges it.

use esker_model::{StoreId, Time};
use thiserror::Error;

use super::Cluster;
use crate::operator::{OperatorLimits, StoreLimits};
use crate::schedule::ScheduleConfig;
use crate::schedule::registry::Scheduler;
use crate::schedule::settings::{MAX_REPLICAS, SETTINGS, Setting, SettingError};
use crate::schedule::tuning::{StorePolicy, Tuning};

/// The name that stands for every scheduler.
pub const ALL_SCHEDULERS: &str = "all";
/// The valid weights of a store, in percent.
const WEIGHTS: std::ops::RangeInclusive<u32> = 0..=10_000;

/// One change that a user makes to the scheduling.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Pauses the named scheduler for `for_ms`, or with `None` until it is resumed.
    Pause {
        name: String,
        for_ms: Option<u64>,
    },
    Resume {
        name: String,
    },
    /// Sets a setting to a value as the user typed it. `default` resets the setting.
    Set {
        name: String,
        value: String,
    },
    /// Overrides a setting for `for_ms`, after which its own value returns. A duration of zero ends
    /// an override.
    Override {
        name: String,
        value: u64,
        for_ms: u64,
    },
    Store {
        store: StoreId,
        change: StoreChange,
    },
}

impl std::fmt::Display for Decision {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Pause { name, for_ms: Some(ms) } => write!(f, "{name} is paused for {ms} ms"),
            Self::Pause { name, for_ms: None } => write!(f, "{name} is paused"),
            Self::Resume { name } => write!(f, "{name} is resumed"),
            Self::Set { name, value } => write!(f, "{name} = {value}"),
            Self::Override { name, for_ms: 0, .. } => write!(f, "{name} has its own value again"),
            Self::Override { name, value, for_ms } => write!(f, "{name} = {value} for {for_ms} ms"),
            Self::Store { store, change } => {
                let parts = [
                    change.leader_weight.map(|weight| format!("leader weight {weight} %")),
                    change.data_weight.map(|weight| format!("data weight {weight} %")),
                    change.leads_nothing.map(|is_evicted| {
                        format!("leaders {}", if is_evicted { "evicted" } else { "allowed" })
                    }),
                    change.limits.map(|_| "new copy limits".to_owned()),
                ];
                let parts: Vec<_> = parts.into_iter().flatten().collect();
                write!(f, "store {store}: {}", parts.join(", "))
            }
        }
    }
}

/// A change of a store's policy. Fields that are `None` stay as they are.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreChange {
    /// In percent of a default store's weight.
    pub leader_weight: Option<u32>,
    /// In percent of a default store's weight.
    pub data_weight: Option<u32>,
    pub leads_nothing: Option<bool>,
    /// Replaces the store's limits. [`StoreLimits::INHERITED`] removes its own limits.
    pub limits: Option<StoreLimits>,
}

/// Why a decision was refused.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum DecisionError {
    #[error("there is no scheduler `{name}`: choose `all` or one of {}", names())]
    NoScheduler { name: String },
    #[error(transparent)]
    Setting(#[from] SettingError),
    #[error("there is no store {store}: `esker store list` shows those that exist")]
    NoStore { store: StoreId },
    #[error(
        "a weight of {weight} is out of range: it is a whole number from {} to {}, in hundredths",
        WEIGHTS.start(), WEIGHTS.end()
    )]
    Weight { weight: u32 },
}

fn names() -> String {
    Scheduler::ALL.map(Scheduler::name).join(", ")
}

/// A setting and its value, for display.
#[derive(Clone, Debug)]
pub struct SettingState {
    pub setting: &'static Setting,
    pub value: u64,
    /// The value that applies unless a user sets another.
    pub default: u64,
}

/// The values of all settings, in the order of `SETTINGS`.
pub(super) fn settings(config: &ScheduleConfig, limits: &OperatorLimits) -> Vec<u64> {
    SETTINGS.iter().map(|setting| setting.read(config, limits)).collect()
}

impl Cluster {
    /// All settings with their values. Temporary overrides are not shown, because a tool that saves
    /// and restores the settings would make them permanent.
    pub fn settings(&self) -> Vec<SettingState> {
        let known = SETTINGS.iter().zip(&self.defaults);
        let state = |(setting, default): (&'static Setting, &u64)| SettingState {
            setting,
            value: if self.config.tuning.overrides.contains_key(setting.spec.name) {
                self.config.tuning.set.get(setting.spec.name).copied().unwrap_or(*default)
            } else {
                setting.read(&self.config, &self.operators.limits)
            },
            default: *default,
        };
        known.map(state).collect()
    }

    /// Restores the decisions that were made under earlier leaders.
    pub fn restore_tuning(&mut self, tuning: Tuning) {
        let overrides = tuning.overrides.iter().map(|(name, (value, _))| (name, value));
        for (name, value) in tuning.set.iter().chain(overrides) {
            // A setting that only a later release knows has no effect here, but is kept for that
            // release.
            if let Ok(setting) = Setting::named(name) {
                setting.write(&mut self.config, &mut self.operators.limits, *value);
            }
        }
        self.config.tuning = tuning;
        self.apply_limits();
    }

    /// Applies a decision. If it is invalid, nothing changes.
    pub fn decide(&mut self, decision: &Decision, now: Time) -> Result<(), DecisionError> {
        match decision {
            Decision::Pause { name, for_ms } => {
                let until = for_ms.map(|for_ms| now.plus_millis(for_ms));
                let paused = schedulers(name)?.into_iter().map(|scheduler| (scheduler, until));
                self.config.tuning.paused.extend(paused);
            }
            Decision::Resume { name } => {
                let resumed = schedulers(name)?;
                self.config.tuning.paused.retain(|scheduler, _| !resumed.contains(scheduler));
            }
            Decision::Set { name, value } => self.set(name, value)?,
            Decision::Override { name, value, for_ms } => {
                let setting = Setting::named(name)?;
                let until = now.plus_millis(*for_ms);
                self.config.tuning.overrides.insert(setting.spec.name.to_owned(), (*value, until));
                setting.write(&mut self.config, &mut self.operators.limits, *value);
                self.expire_overrides(now);
            }
            Decision::Store { store, change } => self.change_store(*store, change)?,
        }
        Ok(())
    }

    /// The value that a setting has unless a user sets another.
    pub fn default_of(&self, setting: &Setting) -> u64 {
        let mut known = SETTINGS.iter().zip(&self.defaults);
        let default = known.find(|(known, _)| known.spec.name == setting.spec.name);
        default.map_or(0, |(_, default)| *default)
    }

    /// Restores the own values of settings whose overrides have expired.
    pub(super) fn expire_overrides(&mut self, now: Time) {
        let overrides = self.config.tuning.overrides.iter();
        let expired = overrides.filter(|(_, (_, until))| *until <= now);
        for name in expired.map(|(name, _)| name.clone()).collect::<Vec<_>>() {
            self.config.tuning.overrides.remove(&name);
            let Ok(setting) = Setting::named(&name) else { continue };
            let own = self.config.tuning.set.get(&name).copied();
            let own = own.unwrap_or_else(|| self.default_of(setting));
            setting.write(&mut self.config, &mut self.operators.limits, own);
        }
    }

    fn set(&mut self, name: &str, typed: &str) -> Result<(), SettingError> {
        let setting = Setting::named(name)?;
        let value = setting.parse(typed)?;
        let effect = value.unwrap_or_else(|| self.default_of(setting));
        setting.write(&mut self.config, &mut self.operators.limits, effect);
        self.config.tuning.overrides.remove(name);
        let set = &mut self.config.tuning.set;
        match value {
            // This setting is stored under its own key.
            _ if name == MAX_REPLICAS => {}
            Some(value) => drop(set.insert(name.to_owned(), value)),
            None => drop(set.remove(name)),
        }
        Ok(())
    }

    fn change_store(&mut self, store: StoreId, change: &StoreChange) -> Result<(), DecisionError> {
        if self.stores.get(store).is_none() {
            return Err(DecisionError::NoStore { store });
        }
        let mut weights = change.leader_weight.into_iter().chain(change.data_weight);
        if let Some(weight) = weights.find(|weight| !WEIGHTS.contains(weight)) {
            return Err(DecisionError::Weight { weight });
        }
        let known = self.config.tuning.store(store);
        let policy = StorePolicy {
            leader_weight: change.leader_weight.unwrap_or(known.leader_weight),
            data_weight: change.data_weight.unwrap_or(known.data_weight),
            leads_nothing: change.leads_nothing.unwrap_or(known.leads_nothing),
            // Allowing leaders clears the slow mark. If the store is still slow, that is detected
            // again.
            is_slow: known.is_slow && change.leads_nothing != Some(false),
            limits: change.limits.or(known.limits).filter(|own| *own != StoreLimits::INHERITED),
        };
        self.config.tuning.decide(store, policy);
        self.apply_limits();
        Ok(())
    }

    /// Forgets the policy of a store that is permanently gone.
    pub(super) fn forget_store(&mut self, store: StoreId) {
        self.config.tuning.decide(store, StorePolicy::default());
        self.apply_limits();
    }

    /// Copies the per-store limits from the policies to the operator set.
    fn apply_limits(&mut self) {
        let decided = self.config.tuning.stores();
        let limits = decided.filter_map(|(store, policy)| Some((store, policy.limits?)));
        self.operators.limits.stores = limits.collect();
    }
}

/// The schedulers that `name` stands for.
fn schedulers(name: &str) -> Result<Vec<Scheduler>, DecisionError> {
    if name == ALL_SCHEDULERS {
        return Ok(Scheduler::ALL.to_vec());
    }
    let found = Scheduler::named(name);
    found.map(|found| vec![found]).ok_or_else(|| DecisionError::NoScheduler { name: shown(name) })
}

/// User input, shortened and reduced to one line for a message.
fn shown(name: &str) -> String {
    const MAX_SHOWN: usize = 64;
    name.chars().filter(|typed| !typed.is_control()).take(MAX_SHOWN).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::map::{StoreDescriptor, StoreState};
    use crate::testing::stores;

    const NOW: Time = Time::from_millis(1_000);

    fn cluster() -> Cluster {
        // This member's configuration file differs from the others'.
        let config = ScheduleConfig { merge_below: 30 << 20, ..ScheduleConfig::default() };
        Cluster::new(stores(3, NOW), config, OperatorLimits::default())
    }

    fn set(cluster: &mut Cluster, name: &str, value: &str) -> Result<(), String> {
        let decision = Decision::Set { name: name.to_owned(), value: value.to_owned() };
        cluster.decide(&decision, NOW).map_err(|error| error.to_string())
    }

    fn value(cluster: &Cluster, name: &str) -> (u64, u64) {
        let states = cluster.settings();
        let found = states.iter().find(|state| state.setting.spec.name == name).unwrap();
        (found.value, found.default)
    }

    #[test]
    fn a_setting_holds_under_the_next_leader_until_it_is_taken_back() {
        let mut first = cluster();
        assert_eq!(value(&first, "merge-below-mib"), (30, 30));
        set(&mut first, "merge-below-mib", "20").unwrap();
        set(&mut first, "store-outgoing-replicas", "2").unwrap();
        assert_eq!(first.operators.limits.store.outgoing, 2);
        let refused = set(&mut first, "merge-below-mib", "lots").unwrap_err();
        assert!(refused.contains("from 0 to 1048576"), "{refused}");

        let mut next = cluster();
        let mut tuning = first.config.tuning.clone();
        tuning.set.insert("of-a-later-release".to_owned(), 7);
        next.restore_tuning(tuning);
        assert_eq!(value(&next, "merge-below-mib"), (20, 30));
        assert_eq!(value(&next, "store-outgoing-replicas").0, 2);
        set(&mut next, "merge-below-mib", "default").unwrap();
        assert_eq!(value(&next, "merge-below-mib"), (30, 30));
        let kept: Vec<_> = next.config.tuning.set.keys().map(String::as_str).collect();
        assert_eq!(kept, ["of-a-later-release", "store-outgoing-replicas"]);
    }

    #[test]
    fn what_makes_no_sense_changes_nothing_and_says_what_would() {
        let mut cluster = cluster();
        let before = cluster.config.clone();
        let store = |store, change| Decision::Store { store: StoreId(store), change };
        let weight = StoreChange { data_weight: Some(10_001), ..StoreChange::default() };
        for (decision, expected) in [
            (Decision::Resume { name: "balance".to_owned() }, "there is no scheduler `balance`"),
            (store(9, StoreChange::default()), "there is no store 9"),
            (store(1, weight), "from 0 to 10000, in hundredths"),
        ] {
            let refused = cluster.decide(&decision, NOW).unwrap_err().to_string();
            assert!(refused.contains(expected), "{refused}");
        }
        assert_eq!(cluster.config, before);
    }

    #[test]
    fn a_user_may_let_a_store_lead_that_was_found_to_be_slow() {
        let mut cluster = cluster();
        let slow = StorePolicy { is_slow: true, data_weight: 50, ..StorePolicy::default() };
        cluster.config.tuning.decide(StoreId(1), slow);
        let mut change = |leads_nothing| {
            let change = StoreChange { leads_nothing, ..StoreChange::default() };
            cluster.decide(&Decision::Store { store: StoreId(1), change }, NOW).unwrap();
            cluster.config.tuning.store(StoreId(1))
        };
        assert_eq!(change(None), slow);
        assert_eq!(change(Some(false)), StorePolicy { is_slow: false, ..slow });
        let known = cluster.stores.get(StoreId(1)).unwrap().descriptor.clone();
        cluster.put_store(StoreDescriptor { state: StoreState::Tombstone, ..known }, NOW);
        assert_eq!(cluster.config.tuning.stores().count(), 0);
    }

    #[test]
    fn a_store_has_the_limits_of_all_others_where_it_has_none_of_its_own() {
        let mut cluster = cluster();
        let mut limit = |own| {
            let change = StoreChange { limits: Some(own), ..StoreChange::default() };
            cluster.decide(&Decision::Store { store: StoreId(1), change }, NOW).unwrap();
            (cluster.operators.limits.of(StoreId(1)), cluster.config.tuning.stores().count())
        };
        let usual = StoreLimits::default();
        let own = StoreLimits { outgoing: 1, ..StoreLimits::INHERITED };
        assert_eq!(limit(own), (StoreLimits { outgoing: 1, ..usual }, 1));
        assert_eq!(limit(StoreLimits::INHERITED), (usual, 0));
    }

    #[test]
    fn all_schedulers_are_paused_and_resumed_at_once() {
        let mut cluster = cluster();
        let name = || "all".to_owned();
        cluster.decide(&Decision::Pause { name: name(), for_ms: Some(5) }, NOW).unwrap();
        let is_paused = |cluster: &Cluster, at| {
            Scheduler::ALL.into_iter().all(|known| cluster.config.tuning.is_paused(known, at))
        };
        assert!(
            is_paused(&cluster, NOW.plus_millis(4)) && !is_paused(&cluster, NOW.plus_millis(5))
        );
        cluster.decide(&Decision::Resume { name: name() }, NOW).unwrap();
        assert!(cluster.config.tuning.paused.is_empty());
    }
}
