//! The printed form of rules.

use esker_common::text::Printable;
use esker_model::labels::Constraint;
use esker_model::{Region, ReplicaCounts, ReplicaKind};
use esker_rpc::convert::Malformed;
use esker_rpc::proto::esker as wire;
use serde::{Serialize, Serializer};

use crate::cli::key::Text;
use crate::cli::output::{Align, table};
use crate::cli::store::disconnected::silent_stores;
use crate::cli::view::duration;

/// All rules as placement knows them.
#[derive(Debug, Serialize)]
pub struct RulesView {
    /// Sorted by key. The last one, `default`, applies where no other does.
    rules: Vec<RuleView>,
    /// The location labels.
    location: Vec<String>,
    /// Numbers of replicas that an operator has chosen for single regions. They take the place of
    /// those of the rule.
    chosen: Vec<ChosenView>,
    /// Regions that placement has yet to change, because they violate their rule or have a replica
    /// that could be placed better.
    unsettled_regions: u64,
    /// Regions that need a new replica that no store can take.
    stranded_regions: u64,
    /// Regions that wait for a replica that does not respond.
    silent_regions: u64,
    /// Whether the time limit kept placement from checking all regions.
    is_partial: bool,
    /// The milliseconds until replicas may move to better places again, after a change of the
    /// stores.
    moves_begin_in_ms: u64,
    /// Only after a check.
    #[serde(flatten)]
    checked: Option<Checked>,
}

/// The additional findings of `esker rule check`.
#[derive(Debug, Serialize)]
struct Checked {
    /// Stores that do not respond, and still count as places for replicas.
    silent_stores: Vec<u64>,
    /// Regions with a witness where a voter with data is wanted.
    regions_with_unwanted_witness: Vec<u64>,
    /// Whether placement knows the regions of all keys.
    knows_all_regions: bool,
    /// Whether every rule can be met, and every region is known to meet its rule.
    all_met: bool,
}

#[derive(Debug, Serialize)]
struct RuleView {
    name: String,
    start_key: Text,
    /// Exclusive. Empty when there is no upper bound.
    end_key: Text,
    replicas: Vec<PartView>,
    isolation: Option<String>,
    /// Conditions for the store of a leader, as they are typed.
    leaders: String,
    /// What is missing for the rule to be met.
    missing: Vec<String>,
}

#[derive(Debug, Serialize)]
struct PartView {
    #[serde(serialize_with = "as_text")]
    kind: ReplicaKind,
    count: usize,
    /// Conditions for their stores, as they are typed.
    on: String,
}

#[derive(Debug, Serialize)]
struct ChosenView {
    start_key: Text,
    end_key: Text,
    voters: usize,
    learners: usize,
    witnesses: usize,
}

fn as_text<S: Serializer>(kind: &ReplicaKind, to: S) -> Result<S::Ok, S::Error> {
    to.serialize_str(kind.name())
}

fn conditions(messages: Vec<wire::LabelConstraint>) -> Result<String, Malformed> {
    let all: Vec<_> = messages.into_iter().map(Constraint::try_from).collect::<Result<_, _>>()?;
    Ok(Constraint::list(&all))
}

fn keys(bounds: Option<wire::KeyBounds>) -> (Text, Text) {
    let wire::KeyBounds { start_key, end_key } = bounds.unwrap_or_default();
    (Text(start_key), Text(end_key))
}

impl TryFrom<wire::RuleState> for RuleView {
    type Error = Malformed;

    fn try_from(state: wire::RuleState) -> Result<RuleView, Malformed> {
        let rule = state.rule.unwrap_or_default();
        let (start_key, end_key) = keys(rule.keys);
        let part = |part: wire::RulePart| -> Result<PartView, Malformed> {
            let kind = ReplicaKind::from(part.kind());
            Ok(PartView { kind, count: part.count as usize, on: conditions(part.on)? })
        };
        Ok(RuleView {
            name: rule.name,
            start_key,
            end_key,
            replicas: rule.parts.into_iter().map(part).collect::<Result<_, _>>()?,
            isolation: Some(rule.isolation).filter(|label| !label.is_empty()),
            leaders: conditions(rule.leaders)?,
            missing: state.missing,
        })
    }
}

impl TryFrom<wire::ChosenRange> for ChosenView {
    type Error = Malformed;

    fn try_from(chosen: wire::ChosenRange) -> Result<ChosenView, Malformed> {
        let (start_key, end_key) = keys(chosen.keys);
        let counts = ReplicaCounts::try_from(chosen.counts.unwrap_or_default())?;
        let ReplicaCounts { voters, learners, witnesses } = counts;
        Ok(ChosenView { start_key, end_key, voters, learners, witnesses })
    }
}

impl TryFrom<wire::RulesResponse> for RulesView {
    type Error = Malformed;

    fn try_from(response: wire::RulesResponse) -> Result<RulesView, Malformed> {
        let (rules, chosen) = (response.rules.into_iter(), response.chosen.into_iter());
        Ok(RulesView {
            rules: rules.map(RuleView::try_from).collect::<Result<_, _>>()?,
            location: response.site.unwrap_or_default().labels,
            chosen: chosen.map(ChosenView::try_from).collect::<Result<_, _>>()?,
            unsettled_regions: response.unsettled_regions,
            stranded_regions: response.stranded_regions,
            silent_regions: response.silent_regions,
            is_partial: response.is_partial,
            moves_begin_in_ms: response.moves_begin_in_ms,
            checked: None,
        })
    }
}

impl RulesView {
    /// How many rules cannot be met.
    pub fn unmet(&self) -> usize {
        self.rules.iter().filter(|rule| !rule.missing.is_empty()).count()
    }

    /// How many regions a check has found that cannot meet their rules. None count while a store is disconnected,
    /// because it may be back soon.
    pub fn stranded(&self) -> u64 {
        let all_respond = self.checked.as_ref().is_some_and(|found| found.silent_stores.is_empty());
        if all_respond { self.stranded_regions } else { 0 }
    }

    /// Adds the findings of a check: the disconnected stores, and the regions that placement knows.
    pub fn check(&mut self, silent_stores: Vec<u64>, regions: &[Region], knows_all_regions: bool) {
        let has_too_many = |region: &&Region| {
            let witnesses = region.peers.iter().filter(|peer| peer.witness).count();
            witnesses > 0 && witnesses > self.witnesses_at(region.range.start())
        };
        let unwanted: Vec<_> =
            regions.iter().filter(has_too_many).map(|region| region.id.0).collect();
        let counted = self.unsettled_regions + self.stranded_regions + self.silent_regions;
        let is_sure = knows_all_regions && !self.is_partial;
        self.checked = Some(Checked {
            all_met: is_sure && self.unmet() == 0 && counted == 0 && unwanted.is_empty(),
            silent_stores,
            regions_with_unwanted_witness: unwanted,
            knows_all_regions,
        });
    }

    /// The number of witnesses that the region beginning at `key` should have.
    fn witnesses_at(&self, key: &[u8]) -> usize {
        let has =
            |start: &Text, end: &Text| *start.0 <= *key && (end.0.is_empty() || *key < *end.0);
        if let Some(chosen) = self.chosen.iter().find(|of| has(&of.start_key, &of.end_key)) {
            return chosen.witnesses;
        }
        let rule = self.rules.iter().find(|rule| has(&rule.start_key, &rule.end_key));
        let parts = rule.into_iter().flat_map(|rule| &rule.replicas);
        parts.filter(|part| part.kind == ReplicaKind::Witness).map(|part| part.count).sum()
    }

    /// A human-readable table, and below it what is missing.
    pub fn text(&self) -> String {
        let headers = [
            ("RULE", Align::Left),
            ("FROM", Align::Left),
            ("TO", Align::Left),
            ("REPLICAS", Align::Left),
            ("ISOLATION", Align::Left),
            ("LEADERS", Align::Left),
        ];
        let rows =
            self.rules.iter().map(RuleView::row).chain(self.chosen.iter().map(ChosenView::row));
        let mut text = table(&headers, rows);
        text += &format!("\n\nlocation labels: {}", or_none(&self.location.join(", ")));
        for rule in &self.rules {
            for missing in &rule.missing {
                text += &format!("\nthe rule `{}` cannot be met: {missing}", rule.name);
            }
        }
        if self.unsettled_regions > 0 {
            let how = match self.moves_begin_in_ms {
                0 => "placement changes a few at a time".to_owned(),
                wait => format!(
                    "replicas move to better places once the stores have been unchanged for a minute, in {}",
                    duration(wait)
                ),
            };
            let count = self.unsettled_regions;
            text += &format!("\nregions that are not yet as the rules want: {count}; {how}");
        }
        if let count @ 1.. = self.stranded_regions {
            text += &format!(
                "\nregions that need a replica for which no store is free: {count}; start another store, or \
                 see in `esker store list` which are down or full"
            );
        }
        if let count @ 1.. = self.silent_regions {
            text += &format!(
                "\nregions with a replica that does not respond: {count}; it is replaced after \
                 `store-down-after-ms`, or when its store is removed"
            );
        }
        if self.is_partial {
            text += "\nthere was no time to check all regions, so more of them may not be as the \
                 rules want";
        }
        for line in self.checked.iter().flat_map(Checked::lines) {
            text += &format!("\n{line}");
        }
        text
    }
}

impl Checked {
    fn lines(&self) -> Vec<String> {
        let mut lines = Vec::new();
        if let all @ [first, ..] = &self.regions_with_unwanted_witness[..] {
            lines.push(format!(
                "regions with a witness in the place of a voter, and so with one copy fewer: {}, such as region \
                 {first}; where placement does not change that, add a voter and remove the witness",
                all.len()
            ));
        }
        lines.extend(silent_stores(&self.silent_stores));
        if !self.knows_all_regions {
            lines.push("placement does not know all regions: see `esker region list`".to_owned());
        }
        if self.all_met {
            lines.push("all rules are met".to_owned());
        }
        lines
    }
}

/// Something that may be absent, in a table. A label may be any text.
fn or_none(text: &str) -> String {
    if text.is_empty() { "-".to_owned() } else { Printable(text.as_bytes()).to_string() }
}

impl RuleView {
    fn row(&self) -> Vec<String> {
        let part = |part: &PartView| match &part.on[..] {
            "" => part.kind.counted(part.count),
            on => format!("{} ({})", part.kind.counted(part.count), or_none(on)),
        };
        let replicas: Vec<_> = self.replicas.iter().map(part).collect();
        vec![
            self.name.clone(),
            self.start_key.region_bound(),
            self.end_key.region_bound(),
            replicas.join(", "),
            or_none(self.isolation.as_deref().unwrap_or_default()),
            or_none(&self.leaders),
        ]
    }
}

impl ChosenView {
    fn row(&self) -> Vec<String> {
        let ChosenView { voters, learners, witnesses, .. } = *self;
        let counts = ReplicaCounts { voters, learners, witnesses };
        let none = || "-".to_owned();
        let (start, end) = (self.start_key.region_bound(), self.end_key.region_bound());
        vec!["(by hand)".to_owned(), start, end, counts.to_string(), none(), none()]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn constraints(text: &str) -> Vec<wire::LabelConstraint> {
        let constraints = Constraint::parse_all(text).expect("conditions");
        constraints.iter().map(wire::LabelConstraint::from).collect()
    }

    fn view() -> RulesView {
        let bounds = |start: &'static str, end: &'static str| {
            Some(wire::KeyBounds { start_key: start.into(), end_key: end.into() })
        };
        let part =
            |kind: wire::ReplicaKind, count, on| wire::RulePart { kind: kind.into(), count, on };
        let eu = wire::PlacementRule {
            name: "eu".to_owned(),
            keys: bounds("b", "m"),
            parts: vec![
                part(wire::ReplicaKind::Voter, 2, constraints("zone=a,zone=b")),
                part(wire::ReplicaKind::Learner, 1, Vec::new()),
            ],
            isolation: "rack".to_owned(),
            leaders: constraints("zone=a"),
        };
        let default = wire::PlacementRule {
            name: "default".to_owned(),
            keys: bounds("", ""),
            parts: vec![part(wire::ReplicaKind::Voter, 3, Vec::new())],
            ..Default::default()
        };
        let state = |rule, missing: &[&str]| wire::RuleState {
            rule: Some(rule),
            missing: missing.iter().map(ToString::to_string).collect(),
        };
        let counts = Some(wire::ReplicaCounts { voters: 4, ..Default::default() });
        let response = wire::RulesResponse {
            rules: vec![state(eu, &["1 more store is needed"]), state(default, &[])],
            site: Some(wire::Site { labels: vec!["zone".to_owned()], ..Default::default() }),
            chosen: vec![wire::ChosenRange { keys: bounds("t", ""), counts }],
            ..Default::default()
        };
        RulesView::try_from(response).expect("it is well formed")
    }

    #[test]
    fn rules_are_printed_with_what_is_missing_for_them() {
        let view = view();
        let text = view.text();
        let rows: Vec<Vec<_>> = text
            .lines()
            .map(|line| line.split("  ").filter(|cell| !cell.is_empty()).collect())
            .collect();
        let trimmed =
            |row: &[&str]| row.iter().map(|cell| cell.trim().to_owned()).collect::<Vec<_>>();
        assert_eq!(
            trimmed(&rows[1]),
            ["eu", "b", "m", "2 voters (zone=a,zone=b), 1 learner", "rack", "zone=a"]
        );
        assert_eq!(trimmed(&rows[2]), ["default", "\"\"", "\"\"", "3 voters", "-", "-"]);
        assert_eq!(trimmed(&rows[3]), ["(by hand)", "t", "\"\"", "4 voters", "-", "-"]);
        let missing = "the rule `eu` cannot be met: 1 more store is needed";
        assert!(text.lines().any(|line| line == missing), "{text}");
        assert_eq!(view.unmet(), 1);
    }

    #[test]
    fn unsettled_regions_are_counted_with_their_delay() {
        let mut view = view();
        assert!(!view.text().contains("not yet"));
        view.unsettled_regions = 3;
        let output = |view: &RulesView| view.text().lines().next_back().map(str::to_owned);
        let now =
            "regions that are not yet as the rules want: 3; placement changes a few at a time";
        assert_eq!(output(&view).as_deref(), Some(now));
        view.moves_begin_in_ms = 42_000;
        assert!(output(&view).is_some_and(|line| line.ends_with("for a minute, in 42.0 s")));
    }

    #[test]
    fn placement_is_not_said_to_change_regions_that_wait_for_a_store() {
        let view = RulesView { stranded_regions: 2, silent_regions: 5, is_partial: true, ..view() };
        let text = view.text();
        for output in ["no store is free: 2; ", "does not respond: 5; ", "no time to check all"] {
            assert!(text.contains(output), "{text}");
        }
        assert!(!text.contains("placement changes"), "{text}");
    }

    /// The text below the table when all rules can be met. The regions start at `""`, `t` and `x`.
    /// The one at index `witness_at` has a witness, and placement knows the first `known`.
    fn checked(mut view: RulesView, silent: &[u64], witness_at: usize, known: usize) -> String {
        use esker_model::{KeyRange, Peer, PeerId, RegionId, StoreId};
        let bounds = [("", Some("t")), ("t", Some("x")), ("x", None)].into_iter().enumerate();
        let regions = bounds.map(|(at, (start, end))| Region {
            range: KeyRange::new(start.into(), end.map(Into::into)).expect("a range"),
            peers: vec![Peer { witness: at == witness_at, ..Peer::voter(PeerId(9), StoreId(1)) }],
            ..Region::uninitialized(RegionId(at as u64 + 1))
        });
        view.rules[0].missing.clear();
        view.chosen[0].witnesses = 1;
        view.check(silent.to_vec(), &regions.take(known).collect::<Vec<_>>(), known == 3);
        view.text().split_once("location labels: zone\n").expect("it says something").1.to_owned()
    }

    #[test]
    fn a_check_says_that_all_rules_are_met_only_if_that_is_known_of_every_region() {
        assert_eq!(checked(view(), &[], 1, 3), "all rules are met", "the witness was chosen");
        for output in [
            checked(view(), &[], 1, 2),
            checked(RulesView { is_partial: true, ..view() }, &[], 1, 3),
            checked(RulesView { unsettled_regions: 1, ..view() }, &[], 1, 3),
        ] {
            assert!(!output.contains("are met"), "{output}");
        }
    }

    #[test]
    fn a_check_reports_unwanted_witnesses_and_disconnected_stores() {
        let output = checked(view(), &[4, 7], 0, 3);
        let lines: Vec<_> = output.lines().collect();
        assert!(lines[0].contains("one copy fewer: 1, such as region 1;"), "{output}");
        assert!(lines[1].starts_with("stores 4, 7 do not respond") && lines.len() == 2, "{output}");
    }

    #[test]
    fn a_check_fails_for_stranded_regions_unless_a_disconnected_store_may_take_them() {
        let mut view = RulesView { stranded_regions: 2, ..view() };
        assert_eq!(view.stranded(), 0, "a list is no check");
        view.check(vec![4], &[], true);
        assert_eq!(view.stranded(), 0);
        view.check(Vec::new(), &[], true);
        assert_eq!(view.stranded(), 2);
    }

    #[test]
    fn rules_in_json_have_their_conditions_as_they_are_typed() {
        let json = serde_json::to_value(view()).expect("plain data");
        let part = &json["rules"][0]["replicas"][0];
        assert_eq!((&part["kind"], &part["on"]), (&"voter".into(), &"zone=a,zone=b".into()));
        assert_eq!(json["rules"][1]["isolation"], serde_json::Value::Null);
        assert_eq!(
            (&json["location"][0], &json["chosen"][0]["voters"]),
            (&"zone".into(), &4.into())
        );
    }
}
