//! The endpoints for placement rules in PD's format: see [`crate::rules::layers`].

use std::sync::Arc;

use axum::routing::{get, post};
use axum::{Extension, Json, Router};
use esker_model::KeyRange;
use esker_model::labels::{Constraint, Test, canonical_key};
use esker_rpc::convert::end_key;
use esker_rpc::proto::esker as wire;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use super::body::JsonBody;
use super::error::ApiError;
use super::input::{self, InPath, NoQuery, Query};
use super::json::hex;
use super::{DONE, JsonResult, LeaderExtension};
use crate::rules::layers::{Layer, LayerError, LayerRole, Layers, Rank};
use crate::server::{Shared, rules};

pub fn routes() -> Router<Arc<Shared>> {
    let bundle = get(bundle).post(set_bundle).delete(remove_bundle);
    Router::new()
        .route("/pd/api/v1/config/rules", get(all).post(set_several))
        .route("/pd/api/v1/config/rules/batch", post(change_several))
        .route("/pd/api/v1/config/rules/group/{group}", get(of_group))
        .route("/pd/api/v1/config/rules/region/{id}", get(of_region))
        .route("/pd/api/v1/config/rules/key/{key}", get(of_key))
        .route("/pd/api/v1/config/rule", post(set))
        .route("/pd/api/v1/config/rule/{group}/{id}", get(one).delete(remove))
        .route("/pd/api/v1/config/rule_groups", get(groups))
        .route("/pd/api/v1/config/rule_group", post(set_group))
        .route("/pd/api/v1/config/rule_group/{group}", get(group).delete(reset_group))
        .route("/pd/api/v1/config/placement-rule", get(bundles).post(set_bundles))
        .route("/pd/api/v1/config/placement-rule/{group}", bundle)
}

/// A rule in PD's format. A field with its default value may be left out.
#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct RuleJson {
    #[serde(default)]
    group_id: String,
    id: String,
    #[serde(default, skip_serializing_if = "is_usual")]
    index: i64,
    #[serde(default, rename = "override", skip_serializing_if = "is_usual")]
    overrides: bool,
    /// Hexadecimal, like `end_key`.
    #[serde(default)]
    start_key: String,
    #[serde(default)]
    end_key: String,
    #[serde(default)]
    role: String,
    #[serde(default)]
    is_witness: bool,
    #[serde(default)]
    count: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    label_constraints: Option<Vec<ConstraintJson>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    location_labels: Option<Vec<String>>,
    #[serde(default, skip_serializing_if = "is_usual")]
    isolation_level: String,
    /// Constraints on the leader's store. PD does not have this field.
    #[serde(skip_serializing_if = "Option::is_none")]
    leader_constraints: Option<Vec<ConstraintJson>>,
    // PD adds these two to the rules that it exports.
    #[serde(rename = "version", skip_serializing)]
    _version: Option<IgnoredAny>,
    #[serde(rename = "create_timestamp", skip_serializing)]
    _create_timestamp: Option<IgnoredAny>,
}

#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct ConstraintJson {
    key: String,
    op: String,
    values: Option<Vec<String>>,
}

/// One change of a batch, as it is sent.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct ChangeJson {
    action: String,
    #[serde(default)]
    delete_by_id_prefix: bool,
    #[serde(flatten)]
    rule: RuleJson,
}

#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct GroupJson {
    id: String,
    #[serde(default, skip_serializing_if = "is_usual")]
    index: i64,
    #[serde(default, rename = "override", skip_serializing_if = "is_usual")]
    overrides: bool,
}

/// A group with its rules.
#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct BundleJson {
    #[serde(default)]
    group_id: String,
    #[serde(default)]
    group_index: i64,
    #[serde(default)]
    group_override: bool,
    rules: Option<Vec<RuleJson>>,
}

fn is_usual<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

fn constraints_json(constraints: &[Constraint]) -> Option<Vec<ConstraintJson>> {
    let json = constraints.iter().map(|constraint| {
        let (op, values) = match &constraint.test {
            _ if constraint.is_absent() => ("notExists", None),
            Test::In(values) => ("in", Some(values.clone())),
            Test::NotIn(values) => ("notIn", Some(values.clone())),
            Test::Exists => ("exists", None),
        };
        ConstraintJson { key: constraint.key.clone(), op: op.to_owned(), values }
    });
    Some(json.collect()).filter(|json: &Vec<_>| !json.is_empty())
}

impl From<&Layer> for RuleJson {
    fn from(layer: &Layer) -> Self {
        let role = match layer.duty {
            LayerRole::Voter | LayerRole::Witness => "voter",
            LayerRole::Leader => "leader",
            LayerRole::Follower => "follower",
            LayerRole::Learner => "learner",
        };
        Self {
            group_id: layer.group.clone(),
            id: layer.id.clone(),
            index: layer.index,
            overrides: layer.overrides,
            start_key: hex(layer.range.start()).to_lowercase(),
            end_key: hex(&end_key(&layer.range)).to_lowercase(),
            role: role.to_owned(),
            is_witness: layer.duty == LayerRole::Witness,
            count: u32::try_from(layer.count).unwrap_or(u32::MAX),
            label_constraints: constraints_json(&layer.on),
            location_labels: Some(layer.location.clone()).filter(|labels| !labels.is_empty()),
            isolation_level: layer.isolation.clone().unwrap_or_default(),
            leader_constraints: constraints_json(&layer.leaders),
            _version: None,
            _create_timestamp: None,
        }
    }
}

impl TryFrom<ConstraintJson> for Constraint {
    type Error = ApiError;

    fn try_from(json: ConstraintJson) -> Result<Constraint, ApiError> {
        let ConstraintJson { key, op, values } = json;
        let mut values = values.unwrap_or_default();
        let key = canonical_key(&key);
        if !values.is_empty() && matches!(op.as_str(), "exists" | "notExists") {
            let why = format!("`{op}` takes no `values`: test the label `{key}` by in or notIn");
            return Err(ApiError::invalid(why));
        }
        let test = match op.as_str() {
            "notExists" => {
                values = wire::LabelConstraint::from(&Constraint::absent(&key)).values;
                wire::LabelTest::In
            }
            "in" => wire::LabelTest::In,
            "notIn" => wire::LabelTest::NotIn,
            "exists" => wire::LabelTest::Exists,
            other => {
                let why = format!("the label `{key}` cannot be tested by `{other}`");
                return Err(ApiError::invalid(format!(
                    "{why}: choose in, notIn, exists or notExists"
                )));
            }
        };
        let message = wire::LabelConstraint { key, test: test.into(), values };
        Constraint::try_from(message).map_err(|wrong| ApiError::invalid(wrong.to_string()))
    }
}

fn constraints(json: Option<Vec<ConstraintJson>>) -> Result<Vec<Constraint>, ApiError> {
    json.into_iter().flatten().map(Constraint::try_from).collect()
}

impl TryFrom<RuleJson> for Layer {
    type Error = ApiError;

    fn try_from(json: RuleJson) -> Result<Layer, ApiError> {
        let RuleJson { group_id: group, id, .. } = json;
        let duty = match (json.role.as_str(), json.is_witness) {
            ("voter", false) => LayerRole::Voter,
            ("leader", false) => LayerRole::Leader,
            ("follower", false) => LayerRole::Follower,
            ("learner", false) => LayerRole::Learner,
            ("voter" | "follower", true) => LayerRole::Witness,
            (role, _) => {
                let why = "choose leader, voter, follower or learner; a witness must be a voter or a follower";
                return Err(ApiError::invalid(format!(
                    "`{role}` is not a valid role for {group}/{id}: {why}"
                )));
            }
        };
        if json.count == 0 {
            return Err(ApiError::invalid(format!("{group}/{id} asks for no replica")));
        }
        let key = |hex: &String| input::hex_key(hex.as_bytes());
        Ok(Layer {
            range: input::range(key(&json.start_key)?, key(&json.end_key)?)?,
            index: json.index,
            overrides: json.overrides,
            duty,
            count: json.count as usize,
            on: constraints(json.label_constraints)?,
            leaders: constraints(json.leader_constraints)?,
            location: json.location_labels.iter().flatten().map(|key| canonical_key(key)).collect(),
            isolation: Some(canonical_key(&json.isolation_level)).filter(|label| !label.is_empty()),
            group,
            id,
        })
    }
}

fn shown<'a>(layers: impl IntoIterator<Item = &'a Layer>) -> Json<Vec<RuleJson>> {
    Json(layers.into_iter().map(RuleJson::from).collect())
}

async fn all(Extension(leader_state): LeaderExtension) -> Json<Vec<RuleJson>> {
    shown(rules::layers(&leader_state).await.sorted())
}

async fn of_group(
    Extension(leader_state): LeaderExtension,
    InPath(group): InPath,
) -> Json<Vec<RuleJson>> {
    shown(rules::layers(&leader_state).await.of_group(&group))
}

async fn of_region(
    Extension(leader_state): LeaderExtension,
    id: InPath,
) -> Result<Json<Vec<RuleJson>>, ApiError> {
    let id = id.region()?;
    let known =
        leader_state.cluster.read().regions.get(id).map(|report| report.region.range.clone());
    let range = known.ok_or_else(|| ApiError::unknown(format!("region {id} is not known")))?;
    Ok(shown(rules::layers(&leader_state).await.over(&range)))
}

async fn of_key(
    Extension(leader_state): LeaderExtension,
    InPath(key): InPath,
) -> Result<Json<Vec<RuleJson>>, ApiError> {
    let from = KeyRange::from(input::hex_key(key.as_bytes())?);
    Ok(shown(rules::layers(&leader_state).await.over(&from)))
}

async fn one(
    Extension(leader_state): LeaderExtension,
    InPath((group, id)): InPath<(String, String)>,
) -> Result<Json<RuleJson>, ApiError> {
    let layers = rules::layers(&leader_state).await;
    let known = layers.get(&group, &id).map(|layer| Json(RuleJson::from(layer)));
    known.ok_or_else(|| ApiError::unknown(format!("there is no rule {group}/{id}")))
}

async fn set(
    _: NoQuery,
    Extension(leader_state): LeaderExtension,
    JsonBody(rule): JsonBody<RuleJson>,
) -> JsonResult {
    let layer = Layer::try_from(rule)?;
    rules::change_layers(&leader_state, |layers| layers.set(layer)).await?;
    Ok(DONE)
}

async fn set_several(
    _: NoQuery,
    Extension(leader_state): LeaderExtension,
    JsonBody(sent): JsonBody<Vec<RuleJson>>,
) -> JsonResult {
    let new = sent.into_iter().map(Layer::try_from).collect::<Result<Vec<_>, _>>()?;
    let set = |layers: &mut Layers| new.into_iter().try_for_each(|layer| layers.set(layer));
    rules::change_layers(&leader_state, set).await?;
    Ok(DONE)
}

async fn remove(
    _: NoQuery,
    Extension(leader_state): LeaderExtension,
    InPath((group, id)): InPath<(String, String)>,
) -> JsonResult {
    rules::change_layers(&leader_state, |layers| {
        layers.remove(&group, |known| known == id);
        Ok(())
    })
    .await?;
    Ok(DONE)
}

/// One validated change of a batch.
enum Change {
    Set(Layer),
    /// Removes a group's rule with this id or, with `by_prefix`, all whose ids begin with it.
    Remove {
        group: String,
        id: String,
        by_prefix: bool,
    },
}

impl TryFrom<ChangeJson> for Change {
    type Error = ApiError;

    fn try_from(json: ChangeJson) -> Result<Change, ApiError> {
        let ChangeJson { action, delete_by_id_prefix: by_prefix, rule } = json;
        match action.as_str() {
            "add" => Ok(Change::Set(rule.try_into()?)),
            "del" => Ok(Change::Remove { group: rule.group_id, id: rule.id, by_prefix }),
            other => {
                Err(ApiError::invalid(format!("`{other}` is not an action: choose add or del")))
            }
        }
    }
}

impl Change {
    fn make(self, layers: &mut Layers) -> Result<(), LayerError> {
        match self {
            Self::Set(layer) => layers.set(layer),
            Self::Remove { group, id, by_prefix } => {
                layers.remove(&group, |known| known == id || by_prefix && known.starts_with(&id));
                Ok(())
            }
        }
    }
}

async fn change_several(
    _: NoQuery,
    Extension(leader_state): LeaderExtension,
    JsonBody(sent): JsonBody<Vec<ChangeJson>>,
) -> JsonResult {
    let changes = sent.into_iter().map(Change::try_from).collect::<Result<Vec<_>, _>>()?;
    let make = |layers: &mut Layers| changes.into_iter().try_for_each(|change| change.make(layers));
    rules::change_layers(&leader_state, make).await?;
    Ok(DONE)
}

fn group_json(group: &str, rank: Rank) -> GroupJson {
    GroupJson { id: group.to_owned(), index: rank.index, overrides: rank.overrides }
}

async fn groups(Extension(leader_state): LeaderExtension) -> Json<Vec<GroupJson>> {
    let layers = rules::layers(&leader_state).await;
    Json(layers.groups().into_iter().map(|(group, rank)| group_json(group, rank)).collect())
}

async fn group(
    Extension(leader_state): LeaderExtension,
    InPath(group): InPath,
) -> Result<Json<GroupJson>, ApiError> {
    let layers = rules::layers(&leader_state).await;
    let known = layers.groups().get(group.as_str()).map(|rank| Json(group_json(&group, *rank)));
    known.ok_or_else(|| ApiError::unknown(format!("there is no group {group} of rules")))
}

async fn set_group(
    _: NoQuery,
    Extension(leader_state): LeaderExtension,
    JsonBody(sent): JsonBody<GroupJson>,
) -> JsonResult {
    let rank = Rank { index: sent.index, overrides: sent.overrides };
    rules::change_layers(&leader_state, |layers| layers.set_rank(&sent.id, rank)).await?;
    Ok(DONE)
}

/// Resets a group's index and override flag. Its rules stay.
async fn reset_group(
    _: NoQuery,
    Extension(leader_state): LeaderExtension,
    InPath(group): InPath,
) -> JsonResult {
    rules::change_layers(&leader_state, |layers| layers.set_rank(&group, Rank::default())).await?;
    Ok(DONE)
}

fn bundle_json(layers: &Layers, group: &str) -> BundleJson {
    let Rank { index, overrides } = layers.rank(group);
    BundleJson {
        group_id: group.to_owned(),
        group_index: index,
        group_override: overrides,
        rules: Some(layers.of_group(group).into_iter().map(RuleJson::from).collect()),
    }
}

/// A validated group with all its rules.
struct Bundle {
    group: String,
    rank: Rank,
    layers: Vec<Layer>,
}

impl TryFrom<BundleJson> for Bundle {
    type Error = ApiError;

    fn try_from(json: BundleJson) -> Result<Bundle, ApiError> {
        let group = json.group_id;
        let layers = json.rules.into_iter().flatten().map(|mut rule| {
            if rule.group_id.is_empty() {
                rule.group_id.clone_from(&group);
            }
            if rule.group_id == group {
                Layer::try_from(rule)
            } else {
                let RuleJson { group_id, id, .. } = rule;
                Err(ApiError::invalid(format!(
                    "{group_id}/{id} does not belong to the group {group}"
                )))
            }
        });
        let layers = layers.collect::<Result<_, _>>()?;
        let rank = Rank { index: json.group_index, overrides: json.group_override };
        Ok(Bundle { group, rank, layers })
    }
}

/// Removes a group with its rules.
fn clear(layers: &mut Layers, group: &str) -> Result<(), LayerError> {
    layers.remove(group, |_| true);
    layers.set_rank(group, Rank::default())
}

impl Bundle {
    fn put(self, all: &mut Layers) -> Result<(), LayerError> {
        clear(all, &self.group)?;
        all.set_rank(&self.group, self.rank)?;
        self.layers.into_iter().try_for_each(|layer| all.set(layer))
    }
}

async fn bundles(Extension(leader_state): LeaderExtension) -> Json<Vec<BundleJson>> {
    let layers = rules::layers(&leader_state).await;
    Json(layers.groups().into_keys().map(|group| bundle_json(&layers, group)).collect())
}

async fn bundle(
    Extension(leader_state): LeaderExtension,
    InPath(group): InPath,
) -> Json<BundleJson> {
    Json(bundle_json(&rules::layers(&leader_state).await, &group))
}

/// Replaces the groups that the body lists. All others are removed, unless the query has `partial`.
/// Its value is ignored, as tools expect.
async fn set_bundles(
    Extension(leader_state): LeaderExtension,
    query: Query,
    JsonBody(sent): JsonBody<Vec<BundleJson>>,
) -> JsonResult {
    query.only(&["partial"])?;
    let bundles = sent.into_iter().map(Bundle::try_from).collect::<Result<Vec<_>, _>>()?;
    let others_stay = query.has("partial");
    rules::change_layers(&leader_state, |layers| {
        if !others_stay {
            *layers = Layers::default();
        }
        bundles.into_iter().try_for_each(|bundle| bundle.put(layers))
    })
    .await?;
    Ok(DONE)
}

async fn set_bundle(
    _: NoQuery,
    Extension(leader_state): LeaderExtension,
    InPath(group): InPath,
    JsonBody(mut sent): JsonBody<BundleJson>,
) -> JsonResult {
    if sent.group_id.is_empty() {
        sent.group_id.clone_from(&group);
    }
    if sent.group_id != group {
        let other = sent.group_id;
        return Err(ApiError::invalid(format!("the body has group {other}, and not {group}")));
    }
    let bundle = Bundle::try_from(sent)?;
    rules::change_layers(&leader_state, |layers| bundle.put(layers)).await?;
    Ok(DONE)
}

async fn remove_bundle(
    Extension(leader_state): LeaderExtension,
    InPath(group): InPath,
    query: Query,
) -> JsonResult {
    query.only(&["regexp"])?;
    if query.has("regexp") {
        return Err(ApiError::unsupported(
            "groups of rules are removed one by one, by their names",
        ));
    }
    rules::change_layers(&leader_state, |layers| clear(layers, &group)).await?;
    Ok(DONE)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn a_change_has_the_fields_of_an_exported_rule_and_no_others() {
        let mut sent = json!({
            "action": "add", "delete_by_id_prefix": false, "group_id": "pd", "id": "a",
            "role": "voter", "count": 3, "version": 2, "create_timestamp": 1_700_000_000,
        });
        assert_eq!(serde_json::from_value::<ChangeJson>(sent.clone()).unwrap().rule.count, 3);
        sent["label_constraint"] = json!([]);
        let refused = serde_json::from_value::<ChangeJson>(sent).unwrap_err().to_string();
        assert!(refused.contains("unknown field `label_constraint`"), "{refused}");
    }

    #[test]
    fn a_rule_reads_back_as_it_was_written_and_what_makes_no_sense_is_refused() {
        let sent = json!({
            "group_id": "tiflash",
            "id": "table-71-r",
            "index": 120,
            "override": true,
            "start_key": "7480ff",
            "end_key": "",
            "role": "learner",
            "is_witness": false,
            "count": 2,
            "label_constraints": [
                { "key": "engine", "op": "in", "values": ["tiflash"] },
                { "key": "zone", "op": "notIn", "values": ["a", "b"] },
                { "key": "disk", "op": "exists", "values": null },
                { "key": "slow", "op": "notExists", "values": null },
            ],
            "location_labels": ["host"],
            "isolation_level": "zone",
        });
        let read = |json: Value| {
            let rule =
                serde_json::from_value::<RuleJson>(json).map_err(|wrong| wrong.to_string())?;
            Layer::try_from(rule).map_err(|refused| format!("{refused:?}"))
        };
        let layer = read(sent.clone()).unwrap();
        assert_eq!(layer.range, KeyRange::from(Bytes::from_static(b"\x74\x80\xff")));
        assert_eq!(serde_json::to_value(RuleJson::from(&layer)).unwrap(), sent);
        // What tools leave out.
        let few =
            read(json!({ "group_id": "pd", "id": "a", "role": "voter", "count": 3 })).unwrap();
        assert_eq!((few.range, few.duty, few.index), (KeyRange::all(), LayerRole::Voter, 0));

        for (name, value, why) in [
            ("role", json!("odd"), "`odd` is not a valid role for tiflash/table-71-r"),
            ("is_witness", json!(true), "is not a valid role"),
            ("count", json!(0), "asks for no replica"),
            ("count", json!(-1), "invalid value"),
            ("start_key", json!("zz"), "is not a key in hexadecimal"),
            ("label_constraints", json!([{ "key": "a", "op": "like" }]), "cannot be tested by"),
            ("label_constraints", json!([{ "key": "", "op": "exists" }]), "no label"),
            ("id", json!(null), "invalid type"),
        ] {
            let mut wrong = sent.clone();
            wrong[name] = value;
            let refused = read(wrong).unwrap_err();
            assert!(refused.contains(why), "{refused}");
        }
    }
}
