//! Maps PD's names and formats of settings, which `pd-ctl` uses, to Esker's cluster settings.

use std::collections::{BTreeMap, BTreeSet};

use esker_common::setting::{canonical_name, parse_bool};
use esker_model::labels::canonical_key;
use serde_json::{Map, Value, json};

use super::scheduler::{Activity, activity, pause_schedulers};
use super::{accepted, unsupported};
use crate::cluster::Decision;
use crate::gc::life_time;
use crate::leader::LeaderState;
use crate::schedule::registry::Scheduler;
use crate::schedule::settings::{MAX_REPLICAS, Setting};
use crate::server::{Refusal, rules, scheduling};

/// How tools write the value of a setting.
#[derive(Clone, Copy)]
enum Form {
    Number,
    Duration,
    /// The setting is `ratio * scale - offset`.
    Ratio {
        scale: f64,
        offset: f64,
    },
}

/// A ratio above 1, for a setting that has the excess in hundredths.
const TOLERANCE: Form = Form::Ratio { scale: 100.0, offset: 100.0 };

/// Settings that PD names differently: PD's name, Esker's name, and PD's format.
const OTHER_NAMES: [(&str, &str, Form); 4] = [
    ("max-merge-region-size", "merge-below-mib", Form::Number),
    ("split-merge-interval", "merge-cooldown-ms", Form::Duration),
    ("max-store-down-time", "store-down-after-ms", Form::Duration),
    ("low-space-ratio", "low-space-permille", Form::Ratio { scale: 1_000.0, offset: 0.0 }),
];
/// Settings that PD keeps per scheduler: the scheduler, PD's name, Esker's name, and PD's format.
const OF_SCHEDULERS: [(Scheduler, &str, &str, Form); 7] = [
    (Scheduler::BalanceLeader, "batch", "balance-leader-batch", Form::Number),
    (Scheduler::EvictLeader, "batch", "evict-leader-batch", Form::Number),
    (Scheduler::BalanceHotRegion, "min-hot-byte-rate", "min-hot-byte-rate", Form::Number),
    (Scheduler::BalanceHotRegion, "min-hot-key-rate", "min-hot-key-rate", Form::Number),
    (Scheduler::BalanceHotRegion, "min-hot-query-rate", "min-hot-query-rate", Form::Number),
    (Scheduler::BalanceHotRegion, "src-tolerance-ratio", "hot-tolerance-percent", TOLERANCE),
    (Scheduler::BalanceHotRegion, "dst-tolerance-ratio", "hot-target-tolerance-percent", TOLERANCE),
];
/// PD's settings that have a fixed value in Esker: the name, the value, and the alternative to
/// changing it.
const FIXED: [(&str, &str, &str); 5] = [
    ("enable-placement-rules", "true", "remove the rules instead"),
    ("strictly-match-label", "false", "give a rule constraints instead"),
    ("leader-schedule-policy", "count", "give stores leader weights instead"),
    ("replication-mode", "majority", "spread the replicas by a rule instead"),
    ("dashboard-address", "none", "use `/metrics` instead"),
];
/// Whether the scheduler `place` runs.
const LOCATION_REPLACEMENT: &str = "enable-location-replacement";

/// The labels that describe a store's location. They belong to the rule `default`.
const LOCATION_LABELS: &str = "location-labels";
const ISOLATION: &str = "isolation-level";
/// The settings that backup tools set to zero while they work, and the scheduler that each one
/// pauses.
const PAUSES: [(&str, Scheduler); 7] = [
    ("merge-schedule-limit", Scheduler::Merge),
    ("max-merge-region-size", Scheduler::Merge),
    ("max-merge-region-keys", Scheduler::Merge),
    ("leader-schedule-limit", Scheduler::BalanceLeader),
    ("region-schedule-limit", Scheduler::BalanceRegion),
    ("hot-region-schedule-limit", Scheduler::BalanceHotRegion),
    (LOCATION_REPLACEMENT, Scheduler::Place),
];
/// Other settings that backup tools change while they work.
const OVERRIDDEN: [&str; 3] =
    ["replica-schedule-limit", "max-snapshot-count", "max-pending-peer-count"];

/// Formats a duration as Go does, such as `1h30m0s`.
fn duration(millis: u64) -> String {
    let (hours, minutes) = (millis / 3_600_000, millis / 60_000 % 60);
    let seconds = (millis % 60_000) as f64 / 1e3;
    match (hours, minutes) {
        (0, 0) => format!("{seconds}s"),
        (0, _) => format!("{minutes}m{seconds}s"),
        _ => format!("{hours}h{minutes}m{seconds}s"),
    }
}

impl Form {
    fn show(self, value: u64) -> Value {
        match self {
            Self::Number => value.into(),
            Self::Duration => duration(value).into(),
            Self::Ratio { scale, offset } => ((value as f64 + offset) / scale).into(),
        }
    }
}

/// A new value for one of Esker's cluster settings.
struct Change {
    setting: &'static Setting,
    /// As `esker config set` takes it.
    typed: String,
    /// `None` resets the setting to its default.
    value: Option<u64>,
}

impl Change {
    /// Converts a value that a tool has sent as `name` for Esker's setting `own`.
    fn read(name: &str, own: &str, form: Form, sent: &Value) -> Result<Self, Refusal> {
        let setting = Setting::named(own).map_err(|why| Refusal::invalid(why.to_string()))?;
        let typed = text(sent);
        let typed = match form {
            Form::Ratio { scale, offset } if typed != "default" => {
                let (low, high) = (*setting.spec.range.start(), *setting.spec.range.end());
                let scaled = typed.parse::<f64>().map(|ratio| (ratio * scale - offset).round());
                let scaled = scaled.ok().filter(|value| (low as f64..=high as f64).contains(value));
                let (low, high) = (form.show(low), form.show(high));
                let why = || Refusal::invalid(format!("`{name}` is a number from {low} to {high}"));
                (scaled.ok_or_else(why)? as u64).to_string()
            }
            _ => typed,
        };
        let value = setting.parse(&typed).map_err(|why| Refusal::invalid(why.to_string()))?;
        Ok(Self { setting, typed, value })
    }

    /// Converts a value for a cluster setting, which may have PD's name or Esker's.
    fn named(name: &str, sent: &Value) -> Result<Self, Refusal> {
        match OTHER_NAMES.iter().find(|(other, ..)| *other == name) {
            Some((_, own, form)) => Self::read(name, own, *form, sent),
            None => Self::read(name, name, Form::Number, sent),
        }
    }
}

fn value_of(leader_state: &LeaderState, name: &str) -> u64 {
    let settings = leader_state.cluster.read().settings();
    settings.iter().find(|known| known.setting.spec.name == name).map_or(0, |known| known.value)
}

/// One decision for each setting, which may have been sent under several of its names.
fn decisions(changes: Vec<Change>) -> Result<Vec<Decision>, Refusal> {
    let mut values = BTreeMap::new();
    for Change { setting, typed, value } in changes {
        let name = setting.spec.name;
        if values.entry(name).or_insert((value, typed)).0 != value {
            let why = format!("`{name}` is given two values, under two names: keep one");
            return Err(Refusal::invalid(why));
        }
    }
    let values = values.into_iter();
    Ok(values.map(|(name, (_, value))| Decision::Set { name: name.to_owned(), value }).collect())
}

async fn decide_all(leader_state: &LeaderState, decisions: Vec<Decision>) -> Result<(), Refusal> {
    for decision in decisions {
        accepted(scheduling::decide(leader_state, &decision).await?)?;
    }
    Ok(())
}

/// The settings of the schedulers.
pub fn schedule_settings(leader_state: &LeaderState) -> Value {
    let mut all = Map::new();
    for known in leader_state.cluster.read().settings() {
        let (name, value) = (known.setting.spec.name, known.value);
        // Each setting appears under one name. Otherwise a fetched configuration would contradict
        // itself after an edit.
        if let Some((other, _, form)) = OTHER_NAMES.iter().find(|(_, own, _)| *own == name) {
            all.insert((*other).to_owned(), form.show(value));
        } else if name == life_time::NAME {
            all.insert(name.to_owned(), life_time::text(value).into());
        } else if name != MAX_REPLICAS {
            all.insert(name.to_owned(), value.into());
        }
    }
    let replaces = activity(leader_state, Scheduler::Place) != Activity::Removed;
    all.insert(LOCATION_REPLACEMENT.to_owned(), replaces.to_string().into());
    all.insert("leader-schedule-policy".to_owned(), "count".into());
    Value::Object(all)
}

/// One scheduler's settings, under PD's names.
pub fn scheduler_settings(leader_state: &LeaderState, scheduler: Scheduler) -> Map<String, Value> {
    let known = OF_SCHEDULERS.iter().filter(|(of, ..)| *of == scheduler);
    known
        .map(|(_, name, own, form)| ((*name).to_owned(), form.show(value_of(leader_state, own))))
        .collect()
}

/// Changes settings of one scheduler. If any value is invalid, nothing changes.
pub async fn change_scheduler_settings(
    leader_state: &LeaderState,
    scheduler: Scheduler,
    sent: &Map<String, Value>,
) -> Result<(), Refusal> {
    let known = || OF_SCHEDULERS.iter().filter(|(of, ..)| *of == scheduler);
    let mut changes = Vec::new();
    for (name, value) in sent {
        let Some((_, _, own, form)) = known().find(|(_, known, ..)| *known == canonical_name(name))
        else {
            let names: Vec<_> = known().map(|(_, name, ..)| *name).collect();
            let names = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
            let why = format!("{scheduler} has no setting `{name}`; it has: {names}");
            return Err(Refusal::invalid(why));
        };
        changes.push(Change::read(name, own, *form, value)?);
    }
    decide_all(leader_state, decisions(changes)?).await
}

/// The replication settings, under PD's names.
pub fn replication_settings(leader_state: &LeaderState) -> Value {
    let cluster = leader_state.cluster.read();
    json!({
        "max-replicas": cluster.config.max_replicas,
        "location-labels": cluster.stores.site().labels().join(","),
        "isolation-level": cluster.config.isolation.clone().unwrap_or_default(),
        "strictly-match-label": "false",
        "enable-placement-rules": "true",
    })
}

/// A setting's name without its group, such as `schedule.`.
fn short(name: &str) -> String {
    canonical_name(name.rsplit('.').next().unwrap_or_default())
}

/// A value as a user would type it. Tools send every number as a float, so `4.0` is `4`.
fn text(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Number(number) if number.is_f64() => number.as_f64().unwrap_or(f64::NAN).to_string(),
        other => other.to_string(),
    }
}

/// The settings that a body names, at its top level or nested in groups as in a fetched
/// configuration.
fn flattened(sent: &Map<String, Value>) -> Result<BTreeMap<String, &Value>, Refusal> {
    let mut all = Vec::new();
    for (name, value) in sent {
        match value {
            Value::Object(group) => all.extend(group.iter().map(|(name, of)| (short(name), of))),
            _ => all.push((short(name), value)),
        }
    }
    let mut named = BTreeMap::new();
    for (name, value) in all {
        if named.insert(name.clone(), value).is_some_and(|other| text(other) != text(value)) {
            return Err(Refusal::invalid(format!("`{name}` is given two values: keep one")));
        }
    }
    Ok(named)
}

/// Changes settings permanently. If any value is invalid, nothing changes.
pub async fn change_settings(
    leader_state: &LeaderState,
    sent: &Map<String, Value>,
) -> Result<(), Refusal> {
    let sent = flattened(sent)?;
    if sent.is_empty() {
        return Err(Refusal::invalid("no setting is named"));
    }
    let (mut labels, mut isolation, mut changes, mut switch) = (None, None, Vec::new(), None);
    for (name, value) in sent {
        let name = name.as_str();
        if let Some((_, only, instead)) = FIXED.iter().find(|(fixed, ..)| *fixed == name) {
            let typed = text(value);
            let is_same_switch = parse_bool(only).is_some_and(|it| parse_bool(&typed) == Some(it));
            if !is_same_switch && !typed.trim().eq_ignore_ascii_case(only) {
                return Err(unsupported(&format!("`{name}` is always {only}: {instead}")));
            }
            continue;
        }
        match name {
            LOCATION_LABELS => {
                let listed = |all: &Vec<Value>| {
                    Some(all.iter().map(Value::as_str).collect::<Option<Vec<_>>>()?.join(","))
                };
                let typed = value.as_str().map(str::to_owned).or_else(|| listed(value.as_array()?));
                let typed = typed.ok_or_else(|| {
                    Refusal::invalid(format!(
                        "`{name}` is a comma-separated string, such as `zone,host`"
                    ))
                })?;
                let typed = typed.split(',').map(canonical_key);
                // An empty list is allowed, and means that all stores count as being in one
                // location.
                labels = Some(typed.filter(|label| !label.is_empty()).collect());
            }
            ISOLATION => isolation = Some(canonical_key(&text(value))),
            LOCATION_REPLACEMENT => {
                let why = || Refusal::invalid(format!("`{name}` is true or false"));
                let is_wanted = parse_bool(&text(value)).ok_or_else(why)?;
                let name = Scheduler::Place.name().to_owned();
                switch = match (is_wanted, activity(leader_state, Scheduler::Place)) {
                    (true, Activity::Removed) => Some(Decision::Resume { name }),
                    (true, _) => None,
                    (false, _) => Some(Decision::Pause { name, for_ms: None }),
                };
            }
            _ => changes.push(Change::named(name, value)?),
        }
    }
    // Nothing is changed until all values are validated.
    let mut decisions = decisions(changes)?;
    decisions.extend(switch);
    if labels.is_some() || isolation.is_some() {
        accepted(rules::set_location_labels(leader_state, labels, isolation).await?)?;
    }
    decide_all(leader_state, decisions).await
}

/// Changes settings for `seconds`, as backup tools do. A setting that is switched off pauses its
/// scheduler, and any other value overrides the permanent one. Zero seconds ends both.
pub async fn change_settings_for(
    leader_state: &LeaderState,
    sent: &Map<String, Value>,
    seconds: u64,
) -> Result<(), Refusal> {
    let (mut held_back, mut overrides) = (BTreeSet::new(), Vec::new());
    for (name, value) in flattened(sent)? {
        let name = name.as_str();
        let scheduler = PAUSES.iter().find(|(known, _)| *known == name).map(|(_, of)| *of);
        if scheduler.is_none() && !OVERRIDDEN.contains(&name) {
            return Err(unsupported(&format!(
                "`{name}` cannot be changed temporarily: change it without ttlSecond, and change it back later"
            )));
        }
        let is_off = parse_bool(&text(value)) == Some(false);
        held_back.extend(scheduler.filter(|_| is_off || seconds == 0));
        if name == LOCATION_REPLACEMENT {
            continue;
        }
        // A zero limit becomes a pause instead of an override, so that leader eviction keeps
        // running.
        let ends = seconds == 0 || is_off && scheduler.is_some();
        let change = Change::named(name, &if ends { 0.into() } else { value.clone() })?;
        let for_ms = if ends || change.value.is_none() { 0 } else { seconds * 1_000 };
        let (name, value) = (change.setting.spec.name.to_owned(), change.value.unwrap_or(0));
        overrides.push(Decision::Override { name, value, for_ms });
    }
    decide_all(leader_state, overrides).await?;
    pause_schedulers(leader_state, held_back, seconds).await
}

#[cfg(test)]
mod tests {
    use esker_common::setting::Unit;

    use super::*;

    #[test]
    fn durations_are_written_and_read_as_tools_do() {
        let all = [0, 1_005, 45_000, 30 * 60_000, 3_600_000, 90_061_000];
        let written = all.map(duration);
        assert_eq!(written, ["0s", "1.005s", "45s", "30m0s", "1h0m0s", "25h1m1s"]);
        assert_eq!(written.each_ref().map(|text| Unit::Millis.parse(text)), all.map(Some));
        for wrong in ["", "h", "-1s", "99999999999999999999s"] {
            assert_eq!(Unit::Millis.parse(wrong), None, "{wrong}");
        }
    }
}
