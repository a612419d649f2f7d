//! Placement rules: the number of replicas of each kind, their stores, and their isolation.
//!
//! A [`Rule`] applies to a range of keys. Rules never overlap, so at most one applies to a key.
//! Regions are split at rule boundaries, and never merged across them. A region without a rule has
//! the number of voters given by the cluster's setting, on any stores.
//!
//! A user can also override the replica counts of a single region, by adding or removing a replica
//! by hand ([`ChosenReplicas`]). The override replaces the rule's counts, while the rule still
//! decides where the replicas go. Overrides are not stored as rules, because a copy of a rule would
//! be stale as soon as the rule changed. Setting a rule later clears the overrides for its keys.
//!
//! Isolation does not depend on the rule alone: the location labels are a cluster-wide setting,
//! kept in [`crate::map::Site`]. [`crate::schedule::fit`] computes how well stores fit a rule.

pub mod labels;
pub mod layers;
mod ranges;

use std::collections::BTreeSet;

use bytes::Bytes;
use esker_model::labels::Constraint;
use esker_model::limits::MAX_SPLIT_KEYS;
use esker_model::{KeyRange, ReplicaCounts, ReplicaKind};
use thiserror::Error;

pub use self::ranges::{ChosenReplicas, RangeMap};
use crate::map::Label;

/// The name of the implicit rule for keys that no other rule covers.
pub const DEFAULT: &str = "default";
/// The maximum number of rules in a cluster.
const MAX_RULES: usize = 1_024;
/// The maximum length of a rule's name.
const MAX_NAME_BYTES: usize = 64;
/// The maximum number of replicas of one kind in a rule.
const MAX_OF_A_KIND: usize = 9;
/// The maximum number of parts in a rule, and of constraints in a part.
const MAX_PARTS: usize = 16;

/// The replicas required for the regions in a key range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rule {
    pub name: String,
    pub range: KeyRange,
    pub parts: Vec<Part>,
    /// The location label in which all replicas should differ, as far as the available stores
    /// allow. `None` uses the cluster-wide isolation level.
    pub isolation: Option<String>,
    /// Preferred labels for the leader's store. They apply only if a replica on a matching store
    /// can lead.
    pub leaders: Vec<Constraint>,
}

/// A number of replicas that share a kind and label constraints.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Part {
    pub kind: ReplicaKind,
    pub count: usize,
    /// Constraints on their stores' labels. If empty, any store qualifies.
    pub on: Vec<Constraint>,
}

/// Why a rule is invalid. Each message is worded to follow "the rule was not set".
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum RuleError {
    #[error(
        "a name has 1 to {MAX_NAME_BYTES} letters, digits, dashes, underscores and dots, and `{name}` \
         has others or none"
    )]
    Name { name: String },
    #[error("the rule `{other}` has some of its keys: remove that first, or choose other bounds")]
    Overlaps { other: String },
    #[error(
        "no store can have the label `{label}` as required, because the conditions contradict each other"
    )]
    Contradiction { label: String },
    #[error("it asks for no voter with data: give it one to {MAX_OF_A_KIND}")]
    NoVoter,
    #[error("it asks for {count} replicas of one kind: the limit is {MAX_OF_A_KIND}")]
    TooMany { count: usize },
    #[error(
        "{witnesses} of its {voters} voters would be witnesses, but only one is allowed: ask for voters with data \
         instead"
    )]
    ManyWitnesses { witnesses: usize, voters: usize },
    #[error("a witness needs two voters with data beside it: ask for one more")]
    LoneVoter,
    #[error("it has more than {MAX_PARTS} parts, or conditions in one: give it fewer")]
    TooManyParts,
    #[error("there are {MAX_RULES} rules already: remove one first")]
    TooManyRules,
}

impl Part {
    /// Replicas of one kind that may be on any store.
    pub fn anywhere(kind: ReplicaKind, count: usize) -> Self {
        Self { kind, count, on: Vec::new() }
    }

    fn takes(&self, labels: &[Label]) -> bool {
        labels::are_met(&self.on, labels)
    }
}

impl Rule {
    /// How many replicas of each kind it wants.
    pub fn counts(&self) -> ReplicaCounts {
        let kinds = self.parts.iter().flat_map(|part| std::iter::repeat_n(part.kind, part.count));
        kinds.collect()
    }

    /// Returns the rule with every witness but the first turned into a full voter. An earlier
    /// release accepted rules with several witnesses, and such a stored rule must not stop
    /// placement.
    #[must_use]
    pub fn with_one_witness(mut self) -> Rule {
        if self.counts().witnesses <= 1 {
            return self;
        }
        tracing::warn!(
            rule = self.name,
            "a region has one witness at most: the others of this rule are voters now"
        );
        let mut first = None;
        for part in self.parts.iter_mut().filter(|part| part.kind == ReplicaKind::Witness) {
            if first.is_none() && part.count > 0 {
                first = Some(Part { count: 1, ..part.clone() });
                part.count -= 1;
            }
            part.kind = ReplicaKind::Voter;
        }
        self.parts.retain(|part| part.count > 0);
        self.parts.extend(first);
        self
    }

    /// Validates the rule as far as that is possible without the cluster. Labels are checked last,
    /// because `Rules::restore` tolerates a contradiction but no other error.
    fn check(&self) -> Result<(), RuleError> {
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        let name = &self.name;
        if !(1..=MAX_NAME_BYTES).contains(&name.len()) || !name.bytes().all(is_plain) {
            return Err(RuleError::Name { name: name.escape_debug().to_string() });
        }
        let conditions = || self.parts.iter().map(|part| &part.on).chain([&self.leaders]);
        if self.parts.len() > MAX_PARTS || conditions().any(|on| on.len() > MAX_PARTS) {
            return Err(RuleError::TooManyParts);
        }
        // Check each count before summing them, because the sum takes time in proportion to the
        // counts.
        let large = self.parts.iter().map(|part| part.count).find(|count| *count > MAX_OF_A_KIND);
        if let Some(count) = large {
            return Err(RuleError::TooMany { count });
        }
        let counts @ ReplicaCounts { voters, learners, witnesses } = self.counts();
        if voters == 0 {
            return Err(RuleError::NoVoter);
        }
        if let Some(count) = [voters, learners, witnesses].into_iter().find(|n| *n > MAX_OF_A_KIND)
        {
            return Err(RuleError::TooMany { count });
        }
        if witnesses > 1 {
            return Err(RuleError::ManyWitnesses { witnesses, voters: counts.votes() });
        }
        if witnesses > 0 && voters == 1 {
            return Err(RuleError::LoneVoter);
        }
        match conditions().find_map(|on| labels::contradiction(on)) {
            Some(label) => Err(RuleError::Contradiction { label: label.to_owned() }),
            None => Ok(()),
        }
    }
}

/// A cluster's rules, indexed by key range.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rules {
    by_range: RangeMap<Rule>,
}

impl Rules {
    /// The rule that covers the whole of `region`, if any. A region that straddles a rule's
    /// boundary has no rule until it is split, because its keys outside the rule must not lose
    /// replicas to a rule that asks for fewer.
    pub fn of(&self, region: &KeyRange) -> Option<&Rule> {
        let rule = self.by_range.of(region)?;
        let holds = rule.range.contains_range(region);
        holds.then_some(rule)
    }

    /// Whether a rule begins or ends inside a region, which must then be split.
    pub fn have_bound_in(&self, region: &KeyRange) -> bool {
        let mut sharing = self.by_range.overlapping(region);
        sharing.any(|(range, _)| !range.contains_range(region))
    }

    /// The rule with this name.
    pub fn named(&self, name: &str) -> Option<&Rule> {
        self.iter().find(|rule| rule.name == name)
    }

    /// All rules, in the order of their keys.
    pub fn iter(&self) -> impl Iterator<Item = &Rule> {
        self.by_range.iter().map(|(_, rule)| rule)
    }

    /// Adds a rule, or replaces the one with the same name.
    ///
    /// # Errors
    /// If the rule is invalid, or overlaps another one. The rules are then unchanged.
    pub fn set(&mut self, rule: Rule) -> Result<(), RuleError> {
        rule.check()?;
        self.insert(rule)
    }

    /// Adds a stored rule, even one whose constraints contradict each other. An earlier release
    /// compared labels case-sensitively, so it accepted rules that are contradictory now. They must
    /// not stop placement.
    pub(crate) fn restore(&mut self, rule: Rule) -> Result<(), RuleError> {
        let rule = rule.with_one_witness();
        match rule.check() {
            Err(error @ RuleError::Contradiction { .. }) => {
                tracing::warn!(rule = rule.name, %error, "a stored rule cannot be met: set it again");
            }
            checked => checked?,
        }
        self.insert(rule)
    }

    fn insert(&mut self, rule: Rule) -> Result<(), RuleError> {
        let known = self.named(&rule.name).map(|known| known.range.clone());
        if known.is_none() && self.iter().count() >= MAX_RULES {
            return Err(RuleError::TooManyRules);
        }
        if let Some(other) = self.sharing_keys(&rule) {
            return Err(RuleError::Overlaps { other: other.name.clone() });
        }
        if let Some(known) = known {
            self.by_range.set(&known, None);
        }
        let range = rule.range.clone();
        self.by_range.set(&range, Some(rule));
        Ok(())
    }

    /// A rule with another name that overlaps `rule`.
    fn sharing_keys(&self, rule: &Rule) -> Option<&Rule> {
        let mut sharing = self.by_range.overlapping(&rule.range).map(|(_, other)| other);
        sharing.find(|other| other.name != rule.name)
    }

    /// Removes the rule with this name. Returns false if there is none.
    pub fn remove(&mut self, name: &str) -> bool {
        let known = self.named(name).map(|known| known.range.clone());
        if let Some(known) = &known {
            self.by_range.set(known, None);
        }
        known.is_some()
    }

    /// Whether a rule begins or ends at this key.
    pub fn have_bound(&self, key: &[u8]) -> bool {
        self.by_range.has_bound(key)
    }

    /// The rule boundaries inside a region, at which it must be split. Returns at most the first
    /// `MAX_SPLIT_KEYS`.
    pub fn split_keys(&self, region: &KeyRange) -> Vec<Bytes> {
        let ranges = self.by_range.overlapping(region).map(|(range, _)| range);
        let bounds = ranges.flat_map(|range| [Some(range.start()), range.end()]).flatten();
        let inside = bounds.filter(|key| *key > region.start() && region.is_above(key));
        let sorted: BTreeSet<&Bytes> = inside.collect();
        sorted.into_iter().take(MAX_SPLIT_KEYS).cloned().collect()
    }
}

/// Assigns as many stores as possible to the parts of a rule (a maximum bipartite matching), and
/// returns the number assigned to each part. `stores` holds each store's labels.
pub fn assign(parts: &[&Part], stores: &[&[Label]]) -> Vec<usize> {
    let mut assigned = vec![Vec::new(); parts.len()];
    for store in 0..stores.len() {
        assign_store(store, parts, stores, &mut assigned, &mut vec![false; parts.len()]);
    }
    assigned.iter().map(Vec::len).collect()
}

/// Assigns one more store to a part, moving other stores between parts if necessary (an augmenting
/// path). Returns whether it succeeded.
fn assign_store(
    store: usize,
    parts: &[&Part],
    stores: &[&[Label]],
    assigned: &mut [Vec<usize>],
    tried: &mut [bool],
) -> bool {
    for (at, part) in parts.iter().enumerate() {
        if tried[at] || !part.takes(stores[store]) {
            continue;
        }
        tried[at] = true;
        if assigned[at].len() < part.count {
            assigned[at].push(store);
            return true;
        }
        for place in 0..assigned[at].len() {
            if assign_store(assigned[at][place], parts, stores, assigned, tried) {
                assigned[at][place] = store;
                return true;
            }
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::ReplicaKind::{Learner, Voter, Witness};
    use super::*;
    use crate::testing::{constraints, labels, range, rule};

    #[test]
    fn a_stored_rule_with_several_witnesses_keeps_one_and_all_its_votes() {
        let parts = vec![Part::anywhere(ReplicaKind::Voter, 3), Part::anywhere(Witness, 2)];
        let (name, range) = ("old".into(), KeyRange::all());
        let stored = Rule { name, range, parts, isolation: None, leaders: Vec::new() };
        let rule = stored.with_one_witness();
        assert_eq!(rule.counts(), ReplicaCounts { voters: 4, learners: 0, witnesses: 1 });
        assert_eq!(rule.check(), Ok(()));
    }

    #[test]
    fn a_rule_that_makes_no_sense_is_refused_with_the_reason() {
        let fits = |change: fn(&mut Rule)| {
            let mut rule = rule("eu", "b", "m", &[(Voter, 3, vec![])]);
            change(&mut rule);
            let mut rules = Rules::default();
            rules.set(self::rule("us", "m", "t", &[(Voter, 3, vec![])])).unwrap();
            rules.set(rule).map_err(|refused| refused.to_string())
        };
        assert_eq!(fits(|_| {}), Ok(()));
        type Case = (fn(&mut Rule), &'static str);
        let cases: [Case; 8] = [
            (|rule| rule.name = "e u".to_owned(), "`e u` has others or none"),
            (|rule| rule.name.clear(), "`` has others or none"),
            (|rule| rule.range = range("b", "m1"), "the rule `us` has some of its keys"),
            (|rule| rule.range = range("", ""), "the rule `us` has some of its keys"),
            (|rule| rule.parts.clear(), "no voter with data"),
            (|rule| rule.parts[0].count = usize::MAX, "replicas of one kind"),
            (
                |rule| rule.parts.push(Part::anywhere(Witness, 2)),
                "2 of its 5 voters would be witnesses",
            ),
            (
                |rule| rule.parts[0].on = constraints("zone=a,zone!=a"),
                "the label `zone` as required",
            ),
        ];
        for (change, why) in cases {
            let refused = fits(change).unwrap_err();
            assert!(refused.contains(why), "{refused}");
        }
    }

    #[test]
    fn a_rule_holds_for_its_keys_and_moves_with_its_name() {
        let mut rules = Rules::default();
        let voters = |count: usize| [(Voter, count, Vec::new())];
        rules.set(rule("a", "b", "m", &voters(5))).unwrap();
        rules.set(rule("b", "m", "", &voters(1))).unwrap();
        let of = |rules: &Rules, start: &str, end: &str| {
            rules.of(&range(start, end)).map(|rule| rule.name.clone())
        };
        assert_eq!(of(&rules, "", "b"), None);
        assert_eq!(of(&rules, "c", "d").as_deref(), Some("a"));
        assert_eq!(of(&rules, "z", "").as_deref(), Some("b"));
        assert_eq!(rules.split_keys(&range("", "")), ["b", "m"]);
        assert_eq!(rules.split_keys(&range("b", "n")), ["m"]);
        assert!(rules.split_keys(&range("c", "m")).is_empty());
        let bounds = ["b", "m", "c", "", "z"].map(|key| rules.have_bound(key.as_bytes()));
        assert_eq!(bounds, [true, true, false, false, false]);
        let regions = [("", ""), ("b", "n"), ("", "c"), ("b", "m"), ("", "b"), ("n", "")];
        let needs_split = regions.map(|(start, end)| rules.have_bound_in(&range(start, end)));
        assert_eq!(needs_split, [true, true, true, false, false, false]);
        assert_eq!(of(&rules, "b", "n"), None, "it has keys of both");
        rules.set(rule("a", "c", "d", &voters(5))).unwrap();
        assert_eq!((of(&rules, "b", "c"), rules.iter().count()), (None, 2));
        assert!(rules.remove("a") && !rules.remove("a"));
        assert_eq!(rules.split_keys(&range("", "")), ["m"]);
    }

    #[test]
    fn as_many_stores_as_possible_find_a_place_in_the_parts_of_a_rule() {
        let stores = ["zone=a", "zone=a,disk=ssd", "zone=b", "zone=b", "zone=c"].map(labels);
        let placed = |parts: &[Part]| {
            let parts: Vec<_> = parts.iter().collect();
            let stores: Vec<_> = stores.iter().map(Vec::as_slice).collect();
            assign(&parts, &stores)
        };
        let part = |count, on| Part { kind: Voter, count, on };
        assert_eq!(placed(&[Part::anywhere(Learner, 3)]), [3]);
        assert_eq!(
            placed(&[part(2, constraints("zone=a")), part(1, constraints("zone=b"))]),
            [2, 1]
        );
        // The store with a `disk` label is first assigned to the first part, and must then move to
        // the second.
        let ssd = constraints("disk");
        assert_eq!(placed(&[part(2, constraints("zone=a,zone=b")), part(1, ssd.clone())]), [2, 1]);
        assert_eq!(
            placed(&[part(3, constraints("zone=a")), part(1, ssd)]).iter().sum::<usize>(),
            2
        );
        assert_eq!(placed(&[part(2, constraints("zone=c"))]), [1]);
    }
}
