//! Rules in the form that PD's tools use. Several may cover one key, and their replica counts add
//! up.
//!
//! Each such rule is a [`Layer`], and belongs to a group. Groups are ordered, and so are the layers
//! within a group. A layer can override the earlier layers of its group, and a group can override
//! all earlier groups. [`Layers::flat`] flattens the layers into the non-overlapping [`Rules`] that
//! placement works with.
//!
//! The layer `default` of the group `pd` represents the cluster's default, as long as it asks only
//! for a number of voters. A native rule, which is one set with Esker's own command, has a group of
//! its own, with one layer for each part.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use esker_model::labels::Constraint;
use esker_model::{KeyRange, ReplicaKind};
use thiserror::Error;

use super::{DEFAULT, MAX_NAME_BYTES, Part, Rule, RuleError, Rules};

/// The group of the layer [`DEFAULT`].
pub const DEFAULT_GROUP: &str = "pd";
/// The prefix of the group name of a native rule. Rule names cannot contain a colon.
const COMMANDED: &str = "esker:";
/// The maximum number of layers in a cluster, and of groups with a non-default rank.
const MAX_LAYERS: usize = 4_096;
/// The maximum length of the name of a layer or group.
const MAX_ID_BYTES: usize = 256;

/// One rule in PD's form: a number of replicas with one role, for the regions in a key range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Layer {
    pub group: String,
    /// The layer's name within its group.
    pub id: String,
    /// The layers of a group are ordered by this index, and then by name.
    pub index: i64,
    /// Whether this layer overrides the earlier layers of its group.
    pub overrides: bool,
    pub range: KeyRange,
    pub duty: LayerRole,
    pub count: usize,
    /// Constraints on the labels of the replicas' stores.
    pub on: Vec<Constraint>,
    /// Preferred labels for the leader's store. Only native rules have these.
    pub leaders: Vec<Constraint>,
    /// The location labels. They take effect only in the default layer.
    pub location: Vec<String>,
    /// The location label in which all replicas should differ.
    pub isolation: Option<String>,
}

/// The role of a layer's replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LayerRole {
    /// Voters that may lead.
    Voter,
    /// The voter that should lead.
    Leader,
    /// Voters that should not lead.
    Follower,
    Learner,
    Witness,
}

/// A group's position in the order of groups. Groups with equal indexes are ordered by name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Rank {
    pub index: i64,
    /// Whether this group overrides all earlier groups.
    pub overrides: bool,
}

/// A cluster's layers, and the ranks of their groups.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Layers {
    /// Keyed by group name and layer name.
    layers: BTreeMap<(String, String), Layer>,
    /// The groups that have a non-default rank.
    groups: BTreeMap<String, Rank>,
}

/// Why a set of layers is invalid. Each message is worded to follow "the rules were not changed".
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum LayerError {
    #[error("a rule and a group have names of 1 to {MAX_ID_BYTES} bytes")]
    Name,
    #[error("more than {MAX_LAYERS} rules or groups are not possible: remove one first")]
    TooMany,
    #[error(
        "none would be left for the keys from {key} on: keep one for all keys, such as \
         `{DEFAULT_GROUP}/{DEFAULT}`"
    )]
    Uncovered { key: String },
    #[error("they ask for {count} leaders for the keys from {key} on, and a region has one")]
    Leaders { key: String, count: usize },
    #[error(
        "those for the keys from {key} on ask for followers, and do not agree on where the leader belongs: \
         have one rule for the leader"
    )]
    Followers { key: String },
    #[error(
        "those for the keys from {key} on keep replicas apart by {one} and by {other}: choose one"
    )]
    Isolation { key: String, one: String, other: String },
    #[error("for the keys from {key} on, {error}")]
    Rule { key: String, error: RuleError },
}

impl LayerRole {
    /// The kind of replica that fills this role.
    pub fn kind(self) -> ReplicaKind {
        match self {
            Self::Voter | Self::Leader | Self::Follower => ReplicaKind::Voter,
            Self::Learner => ReplicaKind::Learner,
            Self::Witness => ReplicaKind::Witness,
        }
    }
}

impl From<ReplicaKind> for LayerRole {
    fn from(kind: ReplicaKind) -> Self {
        match kind {
            ReplicaKind::Voter => Self::Voter,
            ReplicaKind::Learner => Self::Learner,
            ReplicaKind::Witness => Self::Witness,
        }
    }
}

impl Layer {
    /// The layer that represents the cluster's default.
    pub fn default_of(voters: usize, location: Vec<String>, isolation: Option<String>) -> Self {
        Self {
            group: DEFAULT_GROUP.to_owned(),
            id: DEFAULT.to_owned(),
            index: 0,
            overrides: false,
            range: KeyRange::all(),
            duty: LayerRole::Voter,
            count: voters,
            on: Vec::new(),
            leaders: Vec::new(),
            location,
            isolation,
        }
    }

    /// Whether this is the default layer, and asks for nothing that the cluster's settings cannot
    /// express.
    fn is_default(&self) -> bool {
        let is_free = self.on.is_empty() && self.leaders.is_empty();
        let is_named = self.group == DEFAULT_GROUP && self.id == DEFAULT;
        is_named && is_free && self.duty == LayerRole::Voter && self.range == KeyRange::all()
    }

    fn name(&self) -> (String, String) {
        (self.group.clone(), self.id.clone())
    }
}

impl Layers {
    /// Converts native rules to layers. The group ranks that tools have set are kept from `known`.
    pub fn of(rules: &Rules, default: Layer, known: &Layers) -> Self {
        let mut all = known.without_layers();
        all.layers.insert(default.name(), default);
        for rule in rules.iter() {
            all.command(rule);
        }
        all
    }

    /// A copy that has only the group ranks that tools have set, and no layers.
    pub fn without_layers(&self) -> Self {
        let of_tools = self.groups.iter().filter(|(group, _)| !group.starts_with(COMMANDED));
        let groups = of_tools.map(|(group, rank)| (group.clone(), *rank)).collect();
        Self { layers: BTreeMap::new(), groups }
    }

    /// Adds a native rule, or replaces the one with the same name. It overrides the default layer.
    pub fn command(&mut self, rule: &Rule) {
        self.forget(&rule.name);
        let group = format!("{COMMANDED}{}", rule.name);
        self.groups.insert(group.clone(), Rank { index: 1, overrides: true });
        for (index, part) in (1..).zip(&rule.parts) {
            let layer = Layer {
                group: group.clone(),
                id: format!("{index}-{}", part.kind),
                index,
                overrides: false,
                range: rule.range.clone(),
                duty: part.kind.into(),
                count: part.count,
                on: part.on.clone(),
                leaders: if index == 1 { rule.leaders.clone() } else { Vec::new() },
                location: Vec::new(),
                isolation: rule.isolation.clone(),
            };
            self.layers.insert(layer.name(), layer);
        }
    }

    /// Removes a native rule. Returns false if there is none with this name.
    pub fn forget(&mut self, rule: &str) -> bool {
        let group = format!("{COMMANDED}{rule}");
        self.groups.remove(&group);
        self.remove(&group, |_| true) > 0
    }

    /// Whether a native rule with this name exists.
    pub fn is_commanded(&self, rule: &str) -> bool {
        let group = format!("{COMMANDED}{rule}");
        self.layers.values().any(|layer| layer.group == group)
    }

    /// Rebuilds the layers from their stored form.
    pub fn resume(layers: Vec<Layer>, groups: BTreeMap<String, Rank>) -> Self {
        Self { layers: layers.into_iter().map(|layer| (layer.name(), layer)).collect(), groups }
    }

    /// Whether there is no layer.
    pub fn is_empty(&self) -> bool {
        self.layers.is_empty()
    }

    /// All layers, ordered by group name and layer name.
    pub fn iter(&self) -> impl Iterator<Item = &Layer> {
        self.layers.values()
    }

    /// The groups that have a non-default rank.
    pub fn ranks(&self) -> &BTreeMap<String, Rank> {
        &self.groups
    }

    /// All groups, including those that have no layer yet.
    pub fn groups(&self) -> BTreeMap<&str, Rank> {
        let with_layers = self.layers.values().map(|layer| layer.group.as_str());
        let groups = with_layers.chain(self.groups.keys().map(String::as_str));
        groups.map(|group| (group, self.rank(group))).collect()
    }

    pub fn rank(&self, group: &str) -> Rank {
        self.groups.get(group).copied().unwrap_or_default()
    }

    pub fn get(&self, group: &str, id: &str) -> Option<&Layer> {
        self.layers.get(&(group.to_owned(), id.to_owned()))
    }

    /// The layers of a group, in their order.
    pub fn of_group(&self, group: &str) -> Vec<&Layer> {
        self.sorted().into_iter().filter(|layer| layer.group == group).collect()
    }

    /// The default layer, provided that it asks for nothing beyond the cluster's settings.
    pub fn default_layer(&self) -> Option<&Layer> {
        self.get(DEFAULT_GROUP, DEFAULT).filter(|layer| layer.is_default())
    }

    /// Updates the default layer to the cluster's current settings, given as `default`. Its index
    /// and its override flag are kept.
    pub fn with_default(mut self, default: Layer) -> Self {
        if let Some(known) = self.default_layer() {
            let Layer { index, overrides, .. } = *known;
            self.layers.insert(default.name(), Layer { index, overrides, ..default });
        }
        self
    }

    /// Adds a layer, or replaces the one with the same name.
    pub fn set(&mut self, layer: Layer) -> Result<(), LayerError> {
        let fits = |name: &String| (1..=MAX_ID_BYTES).contains(&name.len());
        if !fits(&layer.group) || !fits(&layer.id) {
            return Err(LayerError::Name);
        }
        self.layers.insert(layer.name(), layer);
        if self.layers.len() > MAX_LAYERS { Err(LayerError::TooMany) } else { Ok(()) }
    }

    /// Removes the layers of a group whose ids satisfy `is_meant`, and returns their number.
    pub fn remove(&mut self, group: &str, is_meant: impl Fn(&str) -> bool) -> usize {
        let before = self.layers.len();
        self.layers.retain(|(of, id), _| of != group || !is_meant(id));
        before - self.layers.len()
    }

    /// Sets a group's rank.
    pub fn set_rank(&mut self, group: &str, rank: Rank) -> Result<(), LayerError> {
        if !(1..=MAX_ID_BYTES).contains(&group.len()) {
            return Err(LayerError::Name);
        }
        if rank == Rank::default() {
            self.groups.remove(group);
        } else {
            self.groups.insert(group.to_owned(), rank);
        }
        if self.groups.len() > MAX_LAYERS { Err(LayerError::TooMany) } else { Ok(()) }
    }

    /// All layers in the order in which they are applied.
    pub fn sorted(&self) -> Vec<&Layer> {
        let mut sorted: Vec<_> = self.layers.values().collect();
        let index = |layer: &Layer| self.rank(&layer.group).index;
        // The sort is stable, so layers with equal indexes stay ordered by name.
        sorted.sort_by(|one, other| {
            let groups = index(one).cmp(&index(other)).then_with(|| one.group.cmp(&other.group));
            groups.then(one.index.cmp(&other.index))
        });
        sorted
    }

    /// The layers in force at a region's first key.
    pub fn over(&self, region: &KeyRange) -> Vec<&Layer> {
        let sorted = self.sorted().into_iter();
        self.in_force(sorted.filter(|layer| layer.range.contains(region.start())))
    }

    /// The layers that remain after overrides are applied. `layers` must be in the order of
    /// `sorted`.
    fn in_force<'a>(&self, layers: impl Iterator<Item = &'a Layer>) -> Vec<&'a Layer> {
        let (mut before, mut group) = (Vec::new(), Vec::<&Layer>::new());
        for layer in layers {
            if group.last().is_some_and(|last| last.group != layer.group) {
                before.append(&mut group);
                if self.rank(&layer.group).overrides {
                    before.clear();
                }
            }
            if layer.overrides {
                group.clear();
            }
            group.push(layer);
        }
        before.append(&mut group);
        before
    }

    /// Flattens the layers into equivalent rules that do not overlap.
    pub fn flat(&self) -> Result<Rules, LayerError> {
        let (sorted, first) = (self.sorted(), Bytes::new());
        let mut bounds = BTreeMap::from([(&first, Vec::new())]);
        for (at, layer) in sorted.iter().enumerate() {
            for bound in [Some(layer.range.start()), layer.range.end()].into_iter().flatten() {
                bounds.entry(bound).or_default().push(at);
            }
        }
        // Each range's start, with the layers in force there. Adjacent ranges with the same layers
        // are joined.
        let mut ranges: Vec<(&Bytes, Vec<&Layer>)> = Vec::new();
        let mut here = BTreeSet::new();
        for (start, changing) in bounds {
            for at in changing {
                // A layer begins at the first of its bounds, and ends at the second.
                if !here.remove(&at) {
                    here.insert(at);
                }
            }
            let layers = self.in_force(here.iter().map(|at| sorted[*at]));
            if layers.is_empty() {
                return Err(LayerError::Uncovered { key: shown(start) });
            }
            let is_same = |(_, before): &(&Bytes, Vec<&Layer>)| {
                before.len() == layers.len()
                    && before.iter().zip(&layers).all(|(one, other)| std::ptr::eq(*one, *other))
            };
            if !ranges.last().is_some_and(is_same) {
                ranges.push((start, layers));
            }
        }
        let ends = ranges.iter().skip(1).map(|(start, _)| Some(*start)).chain([None]);
        let (mut names, mut rules) = (Names::of(&sorted), Rules::default());
        for ((start, layers), end) in ranges.iter().zip(ends) {
            if let [only] = layers[..]
                && only.is_default()
            {
                continue;
            }
            let wrong = |error| LayerError::Rule { key: shown(start), error };
            let range = KeyRange::new((*start).clone(), end.cloned()).unwrap_or_default();
            let rule = joined(range, layers, &mut names)?;
            rules.set(rule).map_err(wrong)?;
        }
        Ok(rules)
    }
}

/// Formats a key for users.
fn shown(key: &[u8]) -> String {
    esker_common::text::display_key(key)
}

/// Combines the layers of one range into a single rule.
fn joined<'a>(
    range: KeyRange,
    layers: &[&'a Layer],
    names: &mut Names<'a>,
) -> Result<Rule, LayerError> {
    let key = || shown(range.start());
    let part =
        |layer: &&Layer| Part { kind: layer.duty.kind(), count: layer.count, on: layer.on.clone() };
    let parts = layers.iter().map(part).collect();
    let leaders = leaders(layers, key)?;
    // Skip the default layer: its isolation level is the cluster-wide one, which a rule inherits
    // anyway.
    let own = layers.iter().filter(|layer| !layer.is_default());
    let mut isolations = own.filter_map(|layer| layer.isolation.as_ref());
    let isolation = isolations.next();
    if let (Some(one), Some(other)) =
        (isolation, isolations.find(|other| Some(*other) != isolation))
    {
        let (one, other) = (one.clone(), other.clone());
        return Err(LayerError::Isolation { key: key(), one, other });
    }
    let name = names.next(layers.last().map_or(DEFAULT_GROUP, |layer| layer.group.as_str()));
    Ok(Rule { name, parts, isolation: isolation.cloned(), leaders, range })
}

/// Derives the constraints on the leader's store from the layers' roles.
fn leaders(layers: &[&Layer], key: impl Fn() -> String) -> Result<Vec<Constraint>, LayerError> {
    let with = |duty: LayerRole| layers.iter().filter(move |layer| layer.duty == duty);
    if let Some(leader) = with(LayerRole::Leader).next() {
        return match with(LayerRole::Leader).map(|layer| layer.count).fold(0, usize::saturating_add)
        {
            1 => Ok(leader.on.clone()),
            count => Err(LayerError::Leaders { key: key(), count }),
        };
    }
    if with(LayerRole::Follower).next().is_none() {
        return Ok(layers.iter().flat_map(|layer| &layer.leaders).cloned().collect());
    }
    // Followers must not lead, so the leader is one of the plain voters.
    match with(LayerRole::Voter).next() {
        Some(first) if with(LayerRole::Voter).all(|other| other.on == first.on) => {
            Ok(first.on.clone())
        }
        _ => Err(LayerError::Followers { key: key() }),
    }
}

/// Generates unique rule names from group names. A native rule keeps its own name.
struct Names<'a> {
    given: BTreeSet<String>,
    /// How many rules have been named after each group.
    counts: BTreeMap<&'a str, usize>,
}

impl<'a> Names<'a> {
    fn of(layers: &[&'a Layer]) -> Self {
        let commanded = layers.iter().filter_map(|layer| layer.group.strip_prefix(COMMANDED));
        Self { given: commanded.map(str::to_owned).collect(), counts: BTreeMap::new() }
    }

    fn next(&mut self, group: &'a str) -> String {
        let own = group.strip_prefix(COMMANDED);
        let is_plain = |letter: &char| letter.is_ascii_alphanumeric() || "-_.".contains(*letter);
        let plain = own.unwrap_or(group).chars();
        let plain = plain.map(|letter| Some(letter).filter(is_plain).unwrap_or('-'));
        let plain: String = plain.take(MAX_NAME_BYTES).collect();
        let count = self.counts.entry(group).or_default();
        loop {
            *count += 1;
            let end = if *count == 1 { String::new() } else { format!("-{count}") };
            let kept = plain.len().min(MAX_NAME_BYTES - end.len());
            let name = format!("{}{end}", &plain[..kept]);
            let is_own = own == Some(name.as_str()) && *count == 1;
            if name != DEFAULT && (is_own || self.given.insert(name.clone())) {
                return name;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::LayerRole::{Follower, Leader, Learner, Voter, Witness};
    use super::*;
    use crate::testing::{constraints, range, rule};

    fn layer(name: &str, keys: (&str, &str), duty: LayerRole, count: usize) -> Layer {
        let (group, id) = name.split_once('/').expect("two names");
        let (group, id) = (group.to_owned(), id.to_owned());
        let range = range(keys.0, keys.1);
        Layer { group, id, range, duty, count, ..Layer::default_of(3, Vec::new(), None) }
    }

    fn with(layers: impl IntoIterator<Item = Layer>) -> Layers {
        let mut all = Layers::default();
        for layer in [Layer::default_of(3, Vec::new(), None)].into_iter().chain(layers) {
            all.set(layer).unwrap();
        }
        all
    }

    /// Describes each rule by its name, its range, and its replica counts.
    fn described(layers: &Layers) -> Vec<String> {
        let rules = layers.flat().unwrap();
        let rules = rules.iter().map(|rule| {
            let parts = rule.parts.iter().map(|part| format!("{} {}", part.count, part.kind));
            let parts: Vec<_> = parts.collect();
            let end = rule.range.end().map_or("", |end| std::str::from_utf8(end).unwrap());
            let start = std::str::from_utf8(rule.range.start()).unwrap();
            format!("{} {start}..{end}: {}", rule.name, parts.join(", "))
        });
        rules.collect()
    }

    #[test]
    fn what_several_rules_ask_for_the_same_keys_adds_up_unless_one_takes_the_place_of_others() {
        assert!(described(&with([])).is_empty());
        let tiflash = layer("tiflash/t-71", ("b", "d"), Learner, 1);
        let mut all = with([tiflash, layer("eu/a", ("c", "m"), Voter, 2)]);
        // Groups are ordered by name, and a rule is named after the last one.
        let sums =
            ["tiflash b..c: 3 voter, 1 learner", "tiflash-2 c..d: 2 voter, 3 voter, 1 learner"];
        assert_eq!(described(&all), [sums[0], sums[1], "pd d..m: 2 voter, 3 voter"]);
        all.set_rank("eu", Rank { index: 1, overrides: false }).unwrap();
        let sums = ["eu c..d: 3 voter, 1 learner, 2 voter", "eu-2 d..m: 3 voter, 2 voter"];
        assert_eq!(described(&all)[1..], sums);
        all.set_rank("eu", Rank { index: 1, overrides: true }).unwrap();
        all.set_rank("tiflash", Rank { index: 2, overrides: false }).unwrap();
        assert_eq!(
            described(&all)[1..],
            ["tiflash-2 c..d: 2 voter, 1 learner", "eu d..m: 2 voter"]
        );

        let second = Layer { index: 1, overrides: true, ..layer("eu/b", ("k", "z"), Voter, 5) };
        all.set(second).unwrap();
        assert_eq!(described(&all)[2..], ["eu d..k: 2 voter", "eu-2 k..z: 5 voter"]);
        assert_eq!((all.remove("eu", |id| id == "b"), all.remove("eu", |id| id == "b")), (1, 0));
        let ids = |region| all.over(&region).iter().map(|of| of.id.clone()).collect::<Vec<_>>();
        assert_eq!(ids(range("c", "d")), ["a", "t-71"]);
        assert_eq!(ids(range("x", "")), ["default"]);

        let mut few = with([layer("pd/rest", ("b", ""), Voter, 3)]);
        few.remove(DEFAULT_GROUP, |id| id == DEFAULT);
        let refused = few.flat().unwrap_err().to_string();
        assert!(refused.contains("for the keys from \"\" on"), "{refused}");
        few.set(layer("pd/rest", ("", ""), Voter, 3)).unwrap();
        assert_eq!(described(&few), ["pd ..: 3 voter"]);
    }

    #[test]
    fn rules_that_were_set_by_command_are_the_same_when_a_tool_has_changed_others() {
        let mut rules = Rules::default();
        let mut eu = rule(
            "eu",
            "b",
            "m",
            &[
                (ReplicaKind::Voter, 2, constraints("zone=a")),
                (ReplicaKind::Voter, 1, vec![]),
                (ReplicaKind::Witness, 1, vec![]),
            ],
        );
        (eu.leaders, eu.isolation) = (constraints("zone!=b"), Some("zone".to_owned()));
        rules.set(eu).unwrap();
        rules.set(rule("us", "m", "t", &[(ReplicaKind::Voter, 3, vec![])])).unwrap();
        let default = || Layer::default_of(3, vec!["zone".to_owned()], None);
        let layers = Layers::of(&rules, default(), &Layers::default());
        assert_eq!(layers.flat(), Ok(rules.clone()));
        // A tool's group may have the name of a native rule, and cover earlier keys.
        let mut layers = Layers::of(&rules, default(), &Layers::default());
        layers.set(layer("us/a", ("", "a"), Learner, 1)).unwrap();
        let named = layers.flat().unwrap();
        assert_eq!(named.named("us"), rules.named("us"));
        assert_eq!(named.iter().next().map(|first| first.name.as_str()), Some("us-2"));
        assert_eq!((layers.is_commanded("us"), layers.is_commanded("us-2")), (true, false));
        assert_eq!(layers.remove("us", |_| true), 1);

        layers.set(layer("tiflash/t", ("a", "c"), Learner, 1)).unwrap();
        layers.set_rank("tiflash", Rank { index: 120, overrides: false }).unwrap();
        let changed = layers.flat().unwrap();
        assert_eq!(changed.named("us"), rules.named("us"));
        let both = changed.of(&range("b", "c")).unwrap();
        assert_eq!((both.parts.len(), &both.leaders), (4, &constraints("zone!=b")));
    }

    #[test]
    fn the_leader_is_where_the_rules_want_it() {
        let on = |text: &str, layer: Layer| Layer { on: constraints(text), ..layer };
        let keys = ("a", "b");
        let leaders = |layers: Vec<Layer>| {
            let mut all = with(layers);
            all.set_rank("t", Rank { index: 1, overrides: true }).unwrap();
            let rules = all.flat().map_err(|refused| refused.to_string())?;
            Ok::<_, String>(Constraint::list(&rules.named("t").unwrap().leaders))
        };
        let leader = |count| on("zone=a", layer("t/1", keys, Leader, count));
        let followers = on("zone=b", layer("t/2", keys, Follower, 2));
        let voters = |text| on(text, layer("t/3", keys, Voter, 2));
        assert_eq!(leaders(vec![leader(1), voters("disk=ssd")]).as_deref(), Ok("zone=a"));
        assert_eq!(leaders(vec![followers.clone(), voters("zone=c")]).as_deref(), Ok("zone=c"));
        assert_eq!(leaders(vec![voters("zone=c")]).as_deref(), Ok(""));
        let refused = leaders(vec![leader(2)]).unwrap_err();
        assert!(refused.starts_with("they ask for 2 leaders"), "{refused}");
        let other = on("zone=d", layer("t/4", keys, Voter, 1));
        let unclear = leaders(vec![followers.clone(), voters("zone=c"), other]).unwrap_err();
        assert!(unclear.contains("have one rule for the leader"), "{unclear}");
        assert!(leaders(vec![followers]).is_err());
    }

    #[test]
    fn what_placement_cannot_do_is_refused_with_the_keys() {
        let apart =
            |label: &str, layer: Layer| Layer { isolation: Some(label.to_owned()), ..layer };
        let cases = [
            (layer("t/1", ("m", ""), Witness, 4), "for the keys from m on, 4 of its 7 voters"),
            (layer("t/1", ("m", ""), Voter, 10), "for the keys from m on, it asks for 10"),
            (
                apart("zone", layer("t/1", ("m", ""), Voter, 1)),
                "from z on keep replicas apart by host",
            ),
            (layer("t/", ("m", ""), Voter, 1), "have names of 1 to 256 bytes"),
        ];
        for (wrong, why) in cases {
            let mut all = with([apart("host", layer("t/0", ("z", ""), Learner, 1))]);
            let refused = all.set(wrong).and_then(|()| all.flat()).unwrap_err().to_string();
            assert!(refused.contains(why), "{refused}");
        }
        let many = (0..MAX_LAYERS).map(|id| layer(&format!("t/{id}"), ("m", ""), Learner, 1));
        let mut all = Layers::default();
        all.set(Layer::default_of(3, Vec::new(), None)).unwrap();
        assert_eq!(
            many.map(|one| all.set(one)).find(Result::is_err),
            Some(Err(LayerError::TooMany))
        );
    }
}
