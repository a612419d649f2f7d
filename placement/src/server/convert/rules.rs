//! Conversion of placement rules and store settings to and from their protobuf messages.

use esker_model::labels::Constraint;
use esker_model::{ReplicaKind, StoreId, Time};
use esker_rpc::convert::{Malformed, end_key, key_range};
use esker_rpc::proto::{esker as wire, metapb};
use thiserror::Error;

use crate::cluster::Cluster;
use crate::map::{Label, Site, SiteError, StoreSettings};
use crate::rules::layers::{Layer, LayerRole, Layers, Rank};
use crate::rules::{Part, Rule, RuleError, Rules};

/// Why stored rules cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum UnreadableRules {
    #[error(transparent)]
    Message(#[from] Malformed),
    #[error(transparent)]
    Rule(#[from] RuleError),
    #[error(transparent)]
    Site(#[from] SiteError),
}

pub fn rule(message: wire::PlacementRule) -> Result<Rule, Malformed> {
    let keys = message.keys.unwrap_or_default();
    Ok(Rule {
        name: message.name,
        range: key_range(keys.start_key, keys.end_key)?,
        parts: message.parts.into_iter().map(part).collect::<Result<_, _>>()?,
        isolation: Some(message.isolation).filter(|label| !label.is_empty()),
        leaders: constraints(message.leaders)?,
    })
}

fn part(message: wire::RulePart) -> Result<Part, Malformed> {
    let kind = wire::ReplicaKind::try_from(message.kind).map_err(|_| {
        let value = message.kind.unsigned_abs().into();
        Malformed::Impossible { what: "kind of replica", value }
    })?;
    let (count, on) = (message.count as usize, constraints(message.on)?);
    Ok(Part { kind: ReplicaKind::from(kind), count, on })
}

fn constraints(messages: Vec<wire::LabelConstraint>) -> Result<Vec<Constraint>, Malformed> {
    messages.into_iter().map(Constraint::try_from).collect()
}

pub fn rule_message(rule: &Rule) -> wire::PlacementRule {
    let (start_key, end_key) = (rule.range.start().clone(), end_key(&rule.range));
    let part = |part: &Part| wire::RulePart {
        kind: wire::ReplicaKind::from(part.kind).into(),
        count: u32::try_from(part.count).unwrap_or(u32::MAX),
        on: part.on.iter().map(wire::LabelConstraint::from).collect(),
    };
    wire::PlacementRule {
        name: rule.name.clone(),
        keys: Some(wire::KeyBounds { start_key, end_key }),
        parts: rule.parts.iter().map(part).collect(),
        isolation: rule.isolation.clone().unwrap_or_default(),
        leaders: rule.leaders.iter().map(wire::LabelConstraint::from).collect(),
    }
}

/// The location labels as a message. No two replicas of a region may share a value of the label
/// `isolation`.
pub fn site_message(site: &Site, isolation: Option<&String>) -> wire::Site {
    wire::Site { labels: site.labels().to_vec(), isolation: isolation.cloned().unwrap_or_default() }
}

/// All rules and the location labels, in their stored form. `layers` are the rules that PD's tools
/// have set.
pub fn stored(
    rules: &Rules,
    site: &Site,
    isolation: Option<&String>,
    layers: &Layers,
) -> wire::PlacementRules {
    let group = |(id, rank): (&String, &Rank)| wire::RuleGroup {
        id: id.clone(),
        index: rank.index,
        overrides: rank.overrides,
    };
    wire::PlacementRules {
        rules: rules.iter().map(rule_message).collect(),
        site: Some(site_message(site, isolation)),
        layers: layers.iter().map(layer_message).collect(),
        groups: layers.ranks().iter().map(group).collect(),
    }
}

fn layer_message(layer: &Layer) -> wire::RuleLayer {
    let duty = match layer.duty {
        LayerRole::Voter => wire::Duty::Voter,
        LayerRole::Leader => wire::Duty::Leader,
        LayerRole::Follower => wire::Duty::Follower,
        LayerRole::Learner => wire::Duty::Learner,
        LayerRole::Witness => wire::Duty::Witness,
    };
    let (start_key, end_key) = (layer.range.start().clone(), end_key(&layer.range));
    wire::RuleLayer {
        group: layer.group.clone(),
        id: layer.id.clone(),
        index: layer.index,
        overrides: layer.overrides,
        keys: Some(wire::KeyBounds { start_key, end_key }),
        duty: duty.into(),
        count: u32::try_from(layer.count).unwrap_or(u32::MAX),
        on: layer.on.iter().map(wire::LabelConstraint::from).collect(),
        leaders: layer.leaders.iter().map(wire::LabelConstraint::from).collect(),
        location_labels: layer.location.clone(),
        isolation: layer.isolation.clone().unwrap_or_default(),
    }
}

fn layer(message: wire::RuleLayer) -> Result<Layer, Malformed> {
    let duty = wire::Duty::try_from(message.duty).map_err(|_| {
        let value = message.duty.unsigned_abs().into();
        Malformed::Impossible { what: "duty of replicas", value }
    })?;
    let keys = message.keys.unwrap_or_default();
    Ok(Layer {
        group: message.group,
        id: message.id,
        index: message.index,
        overrides: message.overrides,
        range: key_range(keys.start_key, keys.end_key)?,
        duty: match duty {
            wire::Duty::Voter => LayerRole::Voter,
            wire::Duty::Leader => LayerRole::Leader,
            wire::Duty::Follower => LayerRole::Follower,
            wire::Duty::Learner => LayerRole::Learner,
            wire::Duty::Witness => LayerRole::Witness,
        },
        count: message.count as usize,
        on: constraints(message.on)?,
        leaders: constraints(message.leaders)?,
        location: message.location_labels,
        isolation: Some(message.isolation).filter(|label| !label.is_empty()),
    })
}

fn layers(layers: Vec<wire::RuleLayer>, groups: Vec<wire::RuleGroup>) -> Result<Layers, Malformed> {
    let layers = layers.into_iter().map(layer).collect::<Result<_, _>>()?;
    let rank = |group: wire::RuleGroup| {
        (group.id, Rank { index: group.index, overrides: group.overrides })
    };
    Ok(Layers::resume(layers, groups.into_iter().map(rank).collect()))
}

/// Loads the stored rules and location labels into `cluster`. Returns the layers that PD's tools
/// have set.
pub fn restore(
    message: wire::PlacementRules,
    cluster: &mut Cluster,
    now: Time,
) -> Result<Layers, UnreadableRules> {
    let layers = layers(message.layers, message.groups)?;
    for message in message.rules {
        cluster.config.rules.restore(rule(message)?)?;
    }
    if let Some(wire::Site { labels, isolation }) = message.site {
        cluster.stores.set_site(Site::new(labels)?, now);
        cluster.config.isolation = Some(isolation).filter(|label| !label.is_empty());
    }
    Ok(layers)
}

pub fn settings(message: wire::StoreSettings) -> StoreSettings {
    let label = |label: metapb::StoreLabel| Label { key: label.key, value: label.value };
    StoreSettings {
        labels: message.labels.into_iter().map(label).collect(),
        successor: Some(StoreId(message.successor_store_id)).filter(|store| *store != StoreId(0)),
        is_pruned: message.is_pruned,
    }
}

pub fn settings_message(settings: &StoreSettings) -> wire::StoreSettings {
    wire::StoreSettings {
        labels: label_messages(&settings.labels),
        successor_store_id: settings.successor.map_or(0, |store| store.0),
        is_pruned: settings.is_pruned,
    }
}

pub fn label_messages(labels: &[Label]) -> Vec<metapb::StoreLabel> {
    let message =
        |label: &Label| metapb::StoreLabel { key: label.key.clone(), value: label.value.clone() };
    labels.iter().map(message).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::map::StoreMap;
    use crate::operator::OperatorLimits;
    use crate::schedule::ScheduleConfig;
    use crate::testing::{constraints, labels, rule as rule_for};

    #[test]
    fn a_stored_rule_whose_labels_differ_only_in_case_is_restored() {
        let mut on = [constraints("zone=a"), constraints("zone=b")].concat();
        on[0].key = "Zone".to_owned();
        let rule = rule_for("eu", "b", "", &[(ReplicaKind::Voter, 3, on)]);
        assert!(Rules::default().set(rule.clone()).is_err());
        let message =
            wire::PlacementRules { rules: vec![rule_message(&rule)], ..Default::default() };
        let (stores, config) = (StoreMap::default(), ScheduleConfig::default());
        let mut cluster = Cluster::new(stores, config, OperatorLimits::default());
        restore(message, &mut cluster, Time::default()).unwrap();
        assert!(cluster.config.rules.remove("eu"));
    }

    #[test]
    fn rules_and_settings_read_back_as_they_were_written() {
        let on = constraints("zone=a,zone=b,disk");
        let parts = [(ReplicaKind::Voter, 3, on), (ReplicaKind::Learner, 1, vec![])];
        let mut rule = rule_for("eu", "b", "", &parts);
        rule.isolation = Some("zone".to_owned());
        rule.leaders = constraints("zone!=b");
        let mut rules = Rules::default();
        rules.set(rule).unwrap();
        let site = Site::new(vec!["region".to_owned(), "zone".to_owned()]).unwrap();
        let isolation = Some("region".to_owned());
        let default = Layer::default_of(3, vec!["zone".to_owned()], isolation.clone());
        let mut set = Layers::of(&rules, default.clone(), &Layers::default());
        for (id, duty) in ["a", "b", "c"].into_iter().zip([
            LayerRole::Leader,
            LayerRole::Follower,
            LayerRole::Learner,
        ]) {
            set.set(Layer {
                id: id.to_owned(),
                index: -7,
                overrides: true,
                duty,
                ..default.clone()
            })
            .unwrap();
        }
        set.set_rank("pd", Rank { index: 2, overrides: true }).unwrap();
        let message = stored(&rules, &site, isolation.as_ref(), &set);

        let (stores, config) = (StoreMap::default(), ScheduleConfig::default());
        let mut cluster = Cluster::new(stores, config, OperatorLimits::default());
        assert_eq!(restore(message, &mut cluster, Time::default()), Ok(set));
        assert_eq!((&cluster.config.rules, &cluster.config.isolation), (&rules, &isolation));
        assert_eq!(cluster.stores.site().labels(), site.labels());

        for set in [
            StoreSettings::default(),
            StoreSettings {
                labels: labels("a=b,c="),
                successor: Some(StoreId(4)),
                is_pruned: true,
            },
        ] {
            assert_eq!(settings(settings_message(&set)), set);
        }
    }
}
