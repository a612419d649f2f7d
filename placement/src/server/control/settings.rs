//! Placement's settings under the names that users of `pd-ctl` know, beside their own.

use std::collections::BTreeSet;

use serde_json::{Map, Value, json};

use super::super::{Refusal, rules, scheduling};
use super::scheduler::hold_back;
use super::{accepted, unsupported};
use crate::cluster::Decision;
use crate::gc::life_time;
use crate::lead::Lead;
use crate::schedule::registry::Scheduler;
use crate::schedule::settings::{MAX_REPLICAS, Setting};

/// Settings that tools know by another name, with those that are a duration there.
const OTHER_NAMES: [(&str, &str); 3] = [
    ("max-merge-region-size", "merge-below-mib"),
    ("split-merge-interval", "merge-rest-ms"),
    ("max-store-down-time", "store-down-after-ms"),
];
/// The end of a setting's name that is a duration.
const MILLIS: &str = "-ms";
/// What says where stores are. The rule `default` has it.
const LOCATION_LABELS: &str = "location-labels";
const ISOLATION: &str = "isolation-level";
/// Whether rules for replicas hold. They always do.
const RULES: &str = "enable-placement-rules";
/// What backup tools set to zero for as long as they work, and the schedulers that do nothing then.
const PAUSES: [(&str, Scheduler); 7] = [
    ("merge-schedule-limit", Scheduler::Merge),
    ("max-merge-region-size", Scheduler::Merge),
    ("max-merge-region-keys", Scheduler::Merge),
    ("leader-schedule-limit", Scheduler::BalanceLeader),
    ("region-schedule-limit", Scheduler::BalanceRegion),
    ("hot-region-schedule-limit", Scheduler::BalanceHotRegion),
    ("enable-location-replacement", Scheduler::Place),
];
/// What they raise for the same time. Placement's limits are in bytes a second, and need no change.
const RAISED: [&str; 2] = ["max-snapshot-count", "max-pending-peer-count"];

/// A duration as tools of the placement driver write it.
fn duration(millis: u64) -> String {
    let seconds = millis / 1_000;
    let (hours, minutes, seconds) = (seconds / 3_600, seconds / 60 % 60, seconds % 60);
    match (hours, minutes) {
        (0, 0) => format!("{seconds}s"),
        (0, _) => format!("{minutes}m{seconds}s"),
        _ => format!("{hours}h{minutes}m{seconds}s"),
    }
}

/// The milliseconds of such a duration.
fn millis(text: &str) -> Option<u64> {
    let (mut all, mut number) = (0_u64, String::new());
    for symbol in text.chars() {
        if symbol.is_ascii_digit() {
            number.push(symbol);
            continue;
        }
        let unit = match symbol {
            'h' => 3_600_000,
            'm' => 60_000,
            's' => 1_000,
            _ => return None,
        };
        let part = number.parse::<u64>().ok()?.checked_mul(unit)?;
        all = all.checked_add(part)?;
        number.clear();
    }
    (number.is_empty() && !text.is_empty()).then_some(all)
}

/// The settings of the schedulers.
pub fn schedule_settings(lead: &Lead) -> Value {
    let mut all = Map::new();
    for known in lead.cluster.read().settings() {
        let (name, value) = (known.setting.name, known.value);
        if let Some((other, _)) = OTHER_NAMES.iter().find(|(_, own)| *own == name) {
            let is_duration = name.ends_with(MILLIS);
            let shown = if is_duration { duration(value).into() } else { value.into() };
            all.insert((*other).to_owned(), shown);
        }
        if name == life_time::NAME {
            all.insert(name.to_owned(), life_time::text(value).into());
        } else if name != MAX_REPLICAS {
            all.insert(name.to_owned(), value.into());
        }
    }
    Value::Object(all)
}

/// How data is replicated.
pub fn replication_settings(lead: &Lead) -> Value {
    let cluster = lead.cluster.read();
    json!({
        "max-replicas": cluster.config.max_replicas,
        "location-labels": cluster.stores.site().labels().join(","),
        "isolation-level": cluster.config.isolation.clone().unwrap_or_default(),
        "strictly-match-label": "false",
        "enable-placement-rules": "true",
    })
}

/// The name of a setting without that of its group.
fn short(name: &str) -> &str {
    name.rsplit('.').next().unwrap_or_default()
}

fn text(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

/// Changes settings for good: all that are named, or none.
pub async fn change_settings(lead: &Lead, changes: &Map<String, Value>) -> Result<(), Refusal> {
    if changes.is_empty() {
        return Err(Refusal::invalid("no setting is named"));
    }
    let (mut labels, mut isolation, mut decisions) = (None, None, Vec::new());
    for (name, value) in changes {
        match short(name) {
            LOCATION_LABELS => {
                let typed = value.as_str().ok_or_else(|| {
                    Refusal::invalid(format!("`{name}` is a text with commas, such as `zone,host`"))
                })?;
                let typed = typed.split(',').map(|label| label.trim().to_owned());
                // Without any label, no place is told from another.
                labels = Some(typed.filter(|label| !label.is_empty()).collect());
            }
            RULES if text(value) == "true" => {}
            RULES => {
                return Err(unsupported("rules for replicas always hold: remove them instead"));
            }
            ISOLATION => isolation = Some(text(value)),
            other => {
                let own = OTHER_NAMES.iter().find(|(known, _)| *known == other);
                let own = own.map_or(other, |(_, own)| *own);
                let typed = text(value);
                let in_millis = millis(&typed).filter(|_| own.ends_with(MILLIS));
                let value = in_millis.map_or(typed, |millis| millis.to_string());
                // Nothing is changed before all are known to make sense.
                Setting::named(own)
                    .and_then(|setting| setting.parse(&value))
                    .map_err(|refused| Refusal::invalid(refused.to_string()))?;
                decisions.push(Decision::Set { name: own.to_owned(), value });
            }
        }
    }
    if labels.is_some() || isolation.is_some() {
        accepted(rules::set_places(lead, labels, isolation).await?)?;
    }
    for decision in decisions {
        accepted(scheduling::decide(lead, &decision).await?)?;
    }
    Ok(())
}

/// Changes settings for so many seconds, as backup tools do: the schedulers that they switch off are held back for
/// so long. With zero they go on.
pub async fn change_settings_for(
    lead: &Lead,
    changes: &Map<String, Value>,
    seconds: u64,
) -> Result<(), Refusal> {
    let mut meant = BTreeSet::new();
    for (name, value) in changes {
        let name = short(name);
        let is_off = seconds == 0 || ["0", "false"].contains(&text(value).as_str());
        match PAUSES.iter().find(|(known, _)| *known == name) {
            Some((_, scheduler)) if is_off => drop(meant.insert(*scheduler)),
            Some(_) => {}
            None if RAISED.contains(&name) => {}
            None => {
                return Err(unsupported(&format!(
                    "`{name}` cannot be changed for a while: change it, and change it back"
                )));
            }
        }
    }
    hold_back(lead, meant, seconds).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_written_and_read_as_tools_do() {
        let all = [0, 45_000, 30 * 60_000, 3_600_000, 90_061_000];
        let written = all.map(duration);
        assert_eq!(written, ["0s", "45s", "30m0s", "1h0m0s", "25h1m1s"]);
        assert_eq!(written.each_ref().map(|text| millis(text)), all.map(Some));
        for wrong in ["", "1", "h", "1d", "-1s", "99999999999999999999s"] {
            assert_eq!(millis(wrong), None, "{wrong}");
        }
    }
}
