//! The API for placement rules.
//!
//! Every change goes through [`change`], one at a time. PD's tools see the rules as
//! [`crate::rules::layers`], which are flattened into the rules that the schedulers use.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use esker_model::{KeyRange, ReplicaKind};
use esker_rpc::proto::esker as wire;
use prost::Message as _;
use thiserror::Error;

use super::{Refusal, convert, validation};
use crate::cluster::Cluster;
use crate::leader::LeaderState;
use crate::map::{Site, SiteError};
use crate::rules::layers::{Layer, LayerError, Layers};
use crate::rules::{DEFAULT, Part, Rule, RuleError, Rules};
use crate::schedule::View;
use crate::schedule::fit::{self, Shortage};
use crate::schedule::replicas::audit::RuleAudit;
use crate::schedule::settings::{MAX_REPLICAS, Setting};
use crate::state::Fact;

/// The most bytes of all rules together, so that they fit in one value of placement's state.
const MAX_BYTES: usize = 1 << 20;
/// How long one response may examine regions.
const AUDIT_TIME_LIMIT: Duration = Duration::from_secs(1);
/// The most voters that the default rule may ask for.
const MAX_VOTERS: usize = 9;

/// Why a rule was not set. Each message continues "the rule was not set".
#[derive(Clone, Debug, PartialEq, Eq, Error)]
enum SettingError {
    #[error(transparent)]
    Rule(#[from] RuleError),
    #[error(transparent)]
    Layers(#[from] LayerError),
    #[error(transparent)]
    Site(#[from] SiteError),
    #[error("{}: start such stores, or give others these labels with `esker store label`", list(.missing))]
    Missing { missing: Vec<Shortage> },
    #[error("`{label}` is not a location label: choose one of {}", .labels.join(", "))]
    Isolation { label: String, labels: Vec<String> },
    #[error(
        "`{DEFAULT}` has a number of voters, from 1 to {MAX_VOTERS}, and no more than that: for all else, \
         make a rule for all keys"
    )]
    Default,
    #[error("only the rule `{DEFAULT}` sets the location labels")]
    Location,
    #[error("`{DEFAULT}` applies where no other rule does: change it instead of removing it")]
    DefaultStays,
    #[error("there is no rule of this name: `esker rule list` shows those that exist")]
    Unknown,
    #[error("tools such as `pd-ctl` have made `{name}`: change it with them")]
    OfTools { name: String },
    #[error(
        "stores have the label `{label}`, and `location-labels` does not name it: add it there, for all rules"
    )]
    Unplaced { label: String },
    #[error("all rules together have more than {MAX_BYTES} bytes: remove one first")]
    TooLarge,
}

fn list(missing: &[Shortage]) -> String {
    let all: Vec<_> = missing.iter().map(Shortage::to_string).collect();
    all.join("; ")
}

/// The replica settings that apply where no rule does, in the form of a rule.
fn default_rule(cluster: &Cluster) -> Rule {
    Rule {
        name: DEFAULT.to_owned(),
        range: KeyRange::all(),
        parts: vec![Part::anywhere(ReplicaKind::Voter, cluster.config.max_replicas)],
        isolation: cluster.config.isolation.clone(),
        leaders: Vec::new(),
    }
}

/// Counts the regions that violate their rules. Also returns whether the time limit cut the count
/// short.
async fn audit(leader_state: &LeaderState) -> (RuleAudit, bool) {
    let (began, mut audit, mut from) = (Instant::now(), RuleAudit::default(), Bytes::new());
    loop {
        let next =
            audit.audit_batch(&leader_state.cluster.read().view(leader_state.clock.awake()), from);
        match next {
            Some(next) if began.elapsed() < AUDIT_TIME_LIMIT => from = next,
            left => return (audit, left.is_some()),
        }
        tokio::task::yield_now().await;
    }
}

pub async fn rules(
    leader_state: Arc<LeaderState>,
    request: wire::RulesRequest,
) -> Result<wire::RulesResponse, Refusal> {
    let (audit, is_partial) =
        if request.with_regions { audit(&leader_state).await } else { Default::default() };
    let (rules, mut response) = {
        let cluster = leader_state.cluster.read();
        let unchanged_ms = leader_state.clock.awake().millis_since(cluster.stores.changed());
        let rules = cluster.config.rules.iter().cloned();
        let rules: Vec<Rule> = rules.chain([default_rule(&cluster)]).collect();
        let isolation = cluster.config.isolation.as_ref();
        let response = wire::RulesResponse {
            site: Some(convert::rules::site_message(cluster.stores.site(), isolation)),
            chosen: convert::chosen_message(&cluster.config.chosen).ranges,
            unsettled_regions: audit.changing,
            stranded_regions: audit.stranded,
            silent_regions: audit.silent,
            is_partial,
            moves_begin_in_ms: cluster.config.place_cooldown_ms.saturating_sub(unchanged_ms),
            ..Default::default()
        };
        (rules, response)
    };
    // There may be a thousand rules, each compared with all stores. The lock is released between
    // them for heartbeats.
    for rule in rules {
        let missing = fit::shortages(
            &leader_state.cluster.read().view(leader_state.clock.awake()),
            &rule.parts,
        );
        response.rules.push(wire::RuleState {
            rule: Some(convert::rules::rule_message(&rule)),
            missing: missing.iter().map(Shortage::to_string).collect(),
        });
        tokio::task::yield_now().await;
    }
    Ok(response)
}

/// A working copy of the rules, which a request edits before they are persisted.
struct Wanted {
    rules: Rules,
    site: Site,
    isolation: Option<String>,
    max_replicas: usize,
    /// The rules in the form that PD's tools see.
    layers: Layers,
}

impl Wanted {
    /// A copy of the current rules. `of_tools` are the layers that PD's tools have set.
    fn of(cluster: &Cluster, of_tools: &Layers) -> Self {
        let config = &cluster.config;
        let mut wanted = Self {
            rules: config.rules.clone(),
            site: cluster.stores.site().clone(),
            isolation: config.isolation.clone(),
            max_replicas: config.max_replicas,
            layers: Layers::default(),
        };
        let default = wanted.default_layer();
        wanted.layers = if of_tools.is_empty() {
            Layers::of(&wanted.rules, default, of_tools)
        } else {
            of_tools.clone().with_default(default)
        };
        wanted
    }

    fn default_layer(&self) -> Layer {
        let location = self.site.labels().to_vec();
        Layer::default_of(self.max_replicas, location, self.isolation.clone())
    }

    /// Adds a rule from an `esker` command, or replaces the rule of that name. Non-empty `labels`
    /// replace the location labels. Returns the key ranges whose rule has changed.
    fn set(
        &mut self,
        view: &View<'_>,
        rule: Rule,
        labels: Vec<String>,
    ) -> Result<Vec<KeyRange>, SettingError> {
        if rule.name == DEFAULT {
            let voters = match &rule.parts[..] {
                [Part { kind: ReplicaKind::Voter, count, on }] if on.is_empty() => *count,
                _ => return Err(SettingError::Default),
            };
            let is_plain = rule.range == KeyRange::all() && rule.leaders.is_empty();
            if !is_plain || !(1..=MAX_VOTERS).contains(&voters) {
                return Err(SettingError::Default);
            }
            (self.max_replicas, self.isolation) = (voters, rule.isolation);
            if !labels.is_empty() {
                self.site = Site::new(labels)?;
            }
            return self.follow_default();
        }
        if !labels.is_empty() {
            return Err(SettingError::Location);
        }
        if self.rules.named(&rule.name).is_some() && !self.layers.is_commanded(&rule.name) {
            return Err(SettingError::OfTools { name: rule.name });
        }
        // Only the default rule, above, may need more stores than exist, because a new cluster has
        // just one.
        let missing = fit::shortages(view, &rule.parts);
        self.rules.set(rule.clone())?;
        if !missing.is_empty() {
            return Err(SettingError::Missing { missing });
        }
        self.layers.command(&rule);
        self.rules = self.layers.flat()?;
        Ok(vec![rule.range])
    }

    /// Removes a rule that an `esker` command has set.
    fn remove(&mut self, name: &str) -> Result<(), SettingError> {
        if name == DEFAULT {
            return Err(SettingError::DefaultStays);
        }
        if !self.layers.forget(name) {
            return Err(match self.rules.named(name) {
                Some(_) => SettingError::OfTools { name: name.to_owned() },
                None => SettingError::Unknown,
            });
        }
        self.rules = self.layers.flat()?;
        Ok(())
    }

    /// Recomputes the rules that build on the default rule, after a change to it. Replica counts
    /// that were chosen for single regions stay.
    fn follow_default(&mut self) -> Result<Vec<KeyRange>, SettingError> {
        self.layers = std::mem::take(&mut self.layers).with_default(self.default_layer());
        self.rules = self.layers.flat()?;
        Ok(Vec::new())
    }

    /// Recomputes the rules after a tool has edited the layers, which were `seen` before. Returns
    /// the key ranges whose rule has changed.
    fn follow_layers(
        &mut self,
        view: &View<'_>,
        seen: &Layers,
    ) -> Result<Vec<KeyRange>, SettingError> {
        if let Some(default) = self.layers.default_layer() {
            if default.count != self.max_replicas && !(1..=MAX_VOTERS).contains(&default.count) {
                return Err(SettingError::Default);
            }
            (self.max_replicas, self.isolation) = (default.count, default.isolation.clone());
            if !default.location.is_empty() {
                self.site = Site::new(default.location.clone())?;
            }
        }
        let before = self.rules.clone();
        self.follow_default()?;
        let layers = self.layers.iter();
        let changed = layers.filter(|layer| seen.get(&layer.group, &layer.id) != Some(*layer));
        let labels: BTreeSet<_> = changed.flat_map(|layer| &layer.location).collect();
        let has = |label: &String| {
            let mut known = view.stores.iter().flat_map(|store| &store.labels);
            known.any(|known| esker_model::labels::is_same(&known.key, label))
        };
        let mut labels = labels.into_iter().filter(|label| self.site.level(label).is_none());
        if let Some(label) = labels.find(|label| has(label)) {
            return Err(SettingError::Unplaced { label: label.clone() });
        }
        let is_new = |rule: &&Rule| {
            let known = before.of(&rule.range).cloned();
            // The name may have changed.
            known.map(|known| Rule { name: rule.name.clone(), ..known }).as_ref() != Some(*rule)
        };
        let new: Vec<&Rule> = self.rules.iter().filter(is_new).collect();
        let mut possible: Vec<&[Part]> = Vec::new();
        for rule in &new {
            if possible.contains(&&rule.parts[..]) {
                continue;
            }
            let missing = fit::shortages(view, &rule.parts);
            if !missing.is_empty() {
                return Err(SettingError::Missing { missing });
            }
            possible.push(&rule.parts);
        }
        Ok(new.into_iter().map(|rule| rule.range.clone()).collect())
    }

    /// The layers to persist. If all rules came from `esker` commands, only the groups are needed.
    fn of_tools(&self) -> Layers {
        let commanded = Layers::of(&self.rules, self.default_layer(), &self.layers);
        if commanded == self.layers { commanded.without_layers() } else { self.layers.clone() }
    }

    /// Validates the rules as a whole, and returns their stored form.
    fn message(&self) -> Result<wire::PlacementRules, SettingError> {
        let named = self.rules.iter().filter_map(|rule| rule.isolation.as_ref());
        let mut named = named.chain(&self.isolation);
        if let Some(label) = named.find(|label| self.site.level(label).is_none()) {
            let (label, labels) = (label.clone(), self.site.labels().to_vec());
            return Err(SettingError::Isolation { label, labels });
        }
        let (isolation, of_tools) = (self.isolation.as_ref(), self.of_tools());
        let message = convert::rules::stored(&self.rules, &self.site, isolation, &of_tools);
        if message.encoded_len() > MAX_BYTES { Err(SettingError::TooLarge) } else { Ok(message) }
    }
}

/// Persists a change and then applies it. `plan` returns the key ranges in which the replica counts
/// that were chosen for single regions are dropped. Returns the reason if the change is refused.
async fn change(
    leader_state: &LeaderState,
    plan: impl FnOnce(&mut Wanted, &View<'_>) -> Result<Vec<KeyRange>, SettingError> + Send,
) -> Result<Option<String>, Refusal> {
    let facts = leader_state.lock_facts().await;
    let planned = {
        let cluster = leader_state.cluster.read();
        let mut wanted = Wanted::of(&cluster, &facts.layers);
        let planned = plan(&mut wanted, &cluster.view(leader_state.clock.awake()));
        planned.and_then(|forgotten| Ok((wanted.message()?, forgotten, wanted)))
    };
    let (message, forgotten, wanted) = match planned {
        Ok(planned) => planned,
        Err(refused) => return Ok(Some(refused.to_string())),
    };
    let mut writes = vec![Fact::Rules(message)];
    let mut chosen = {
        let cluster = leader_state.cluster.read();
        if wanted.max_replicas != cluster.config.max_replicas {
            writes.push(Fact::MaxReplicas(wanted.max_replicas as u64));
        }
        cluster.config.chosen.clone()
    };
    if !forgotten.is_empty() {
        forgotten.iter().for_each(|range| chosen.set(range, None));
        writes.push(Fact::ChosenReplicas(convert::chosen_message(&chosen)));
    }
    facts
        .commit(writes, move |leader_state, facts| {
            facts.layers = wanted.of_tools();
            if !forgotten.is_empty() {
                facts.chosen = chosen;
            }
            let now = leader_state.clock.awake();
            let mut cluster = leader_state.cluster.write();
            // Only these ranges are cleared, because a count may have been chosen for another
            // region meanwhile. That one is persisted soon.
            forgotten.iter().for_each(|range| cluster.config.chosen.set(range, None));
            cluster.config.rules = wanted.rules;
            cluster.config.isolation = wanted.isolation;
            cluster.config.max_replicas = wanted.max_replicas;
            if wanted.site.labels() != cluster.stores.site().labels() {
                cluster.stores.set_site(wanted.site, now);
            }
        })
        .await?;
    Ok(None)
}

/// Adds a rule, or replaces the rule of that name. Replica counts that were chosen for single
/// regions in its range are dropped.
pub async fn set_rule(
    leader_state: Arc<LeaderState>,
    request: wire::SetRuleRequest,
) -> Result<wire::SetRuleResponse, Refusal> {
    let log =
        |why: &dyn Display| validation::log_refused(&format_args!("a rule was not set: {why}"));
    let rule = convert::rules::rule(request.rule.unwrap_or_default());
    let rule = rule.map_err(validation::Malformed::from).inspect_err(|why| log(why))?;
    let labels = request.location_labels;
    let refusal = change(&leader_state, |wanted, view| wanted.set(view, rule, labels)).await?;
    if let Some(why) = &refusal {
        log(why);
    }
    Ok(wire::SetRuleResponse { refusal: refusal.unwrap_or_default(), ..Default::default() })
}

pub async fn remove_rule(
    leader_state: Arc<LeaderState>,
    request: wire::RemoveRuleRequest,
) -> Result<wire::RemoveRuleResponse, Refusal> {
    let name = request.name;
    let refusal =
        change(&leader_state, |wanted, _| wanted.remove(&name).map(|()| Vec::new())).await?;
    if let Some(why) = &refusal {
        validation::log_refused(&format_args!("a rule was not removed: {why}"));
    }
    Ok(wire::RemoveRuleResponse { refusal: refusal.unwrap_or_default(), ..Default::default() })
}

/// Changes the default rule's location labels, its isolation label, or both. An empty isolation
/// label removes it. Returns the reason if the change is refused.
pub(super) async fn set_location_labels(
    leader_state: &LeaderState,
    labels: Option<Vec<String>>,
    isolation: Option<String>,
) -> Result<Option<String>, Refusal> {
    let changed = change(leader_state, |wanted, _| {
        if let Some(labels) = labels {
            wanted.site = Site::new(labels)?;
        }
        if let Some(label) = isolation {
            wanted.isolation = Some(label).filter(|label| !label.is_empty());
        }
        wanted.follow_default()
    });
    changed.await
}

/// Sets the default number of voters from the text that a user typed. Returns the reason if the
/// change is refused.
pub(crate) async fn set_voters(
    leader_state: &LeaderState,
    typed: &str,
) -> Result<Option<String>, Refusal> {
    let parsed = Setting::named(MAX_REPLICAS)
        .and_then(|setting| setting.parse(typed).map(|value| (setting, value)));
    let (setting, value) = match parsed {
        Ok(parsed) => parsed,
        Err(refused) => return Ok(Some(refused.to_string())),
    };
    let voters = value.unwrap_or_else(|| leader_state.cluster.read().default_of(setting));
    let changed = change(leader_state, |wanted, _| {
        wanted.max_replicas = voters as usize;
        wanted.follow_default()
    });
    Ok(changed.await?.map(|why| format!("{MAX_REPLICAS} stays as it is: {why}")))
}

/// The rules as tools see them.
pub(super) async fn layers(leader_state: &LeaderState) -> Layers {
    let facts = leader_state.facts.lock().await;
    let cluster = leader_state.cluster.read();
    Wanted::of(&cluster, &facts.layers).layers
}

/// Edits the rules in the form that PD's tools see. The change is atomic.
pub(super) async fn change_layers(
    leader_state: &LeaderState,
    edit: impl FnOnce(&mut Layers) -> Result<(), LayerError> + Send,
) -> Result<(), Refusal> {
    let changed = change(leader_state, |wanted, view| {
        let seen = wanted.layers.clone();
        edit(&mut wanted.layers)?;
        wanted.follow_layers(view, &seen)
    });
    match changed.await? {
        Some(why) => Err(Refusal::invalid(format!("the rules were not changed: {why}"))),
        None => Ok(()),
    }
}
