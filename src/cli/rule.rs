//! `esker rule`: placement rules, which set the number, roles and locations of replicas.

mod view;

use std::str::FromStr;

use clap::{Args, Subcommand};
use esker_client::AdminClient;
use esker_model::labels::{Constraint, MalformedConstraint, canonical_key};
use esker_model::{ReplicaKind, memcomparable};
use esker_rpc::proto::esker as wire;

use self::view::RulesView;
use super::cluster::ClusterArguments;
use super::error::CliError;
use super::key::Text;
use super::output::{note, print, print_json};
use super::region::check_key_kind;
use super::store::disconnected::disconnected;

/// A key and its memcomparable form begin with the same eight bytes.
const MAX_SHARED_BOUND_BYTES: usize = 8;

/// Shows and changes placement rules: the number, roles and locations of replicas
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  esker rule list")]
pub struct RuleArguments {
    #[command(flatten)]
    cluster: ClusterArguments,
    #[command(subcommand)]
    command: RuleCommand,
}

#[derive(Debug, Subcommand)]
enum RuleCommand {
    /// Lists all rules, and the replica counts that were set manually for single regions
    ///
    /// The rule `default` applies to the keys that no other rule covers.
    #[command(after_help = "Example:\n  esker rule list --json")]
    List,
    /// Checks that all rules are met, and reports missing stores and regions that violate them
    ///
    /// The exit status is 1 if a rule cannot be met, or a region needs a replica that no store can take.
    #[command(after_help = "Example:\n  esker rule check")]
    Check,
    Set(Box<SetArguments>),
    /// Removes a rule, so that `default` applies to its keys
    #[command(after_help = "Example:\n  esker rule remove eu")]
    Remove {
        /// The rule
        #[arg(value_name = "NAME")]
        name: String,
    },
}

/// Adds a rule, or replaces the rule of the same name
///
/// Regions are split at a rule's bounds, and their replicas move until the rule is met. A replica
/// count can have conditions on store labels: `zone=a` (or `zone=a,zone=b` for either), `zone!=a`,
/// `zone` for any value, and `!zone` for none. The rule `default` has a number of voters, an
/// isolation label and the location labels.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  esker rule set default --voters 3 --location zone,rack,host --isolation rack\n  esker rule set eu --from eu/ --to eu0 --voters 2:zone=a --voters 1:zone=b --leaders zone=a\n  esker rule set logs --from log/ --to log0 --voters 3:disk!=ssd --learners 1:zone=c"
)]
struct SetArguments {
    /// The rule
    #[arg(value_name = "NAME")]
    name: String,
    /// The first key of the rule's range
    #[arg(
        long,
        value_name = "KEY",
        default_value = "",
        hide_default_value = true,
        allow_hyphen_values = true
    )]
    from: Text,
    /// The end of the range, exclusive; without it the range has no end
    #[arg(
        long,
        value_name = "KEY",
        default_value = "",
        hide_default_value = true,
        allow_hyphen_values = true
    )]
    to: Text,
    /// The keys are transactional; such keys are stored in another encoding. Without this flag,
    /// --from and --to of up to 8 bytes apply to both kinds of keys, and longer ones only to raw
    /// keys
    #[arg(long)]
    txn: bool,
    /// Replicas that vote and have all data; may be given more than once
    #[arg(long, value_name = "N[:CONDITIONS]", required = true, allow_negative_numbers = true)]
    voters: Vec<Replicas>,
    /// Replicas that have all data and no vote; may be given more than once
    #[arg(long, value_name = "N[:CONDITIONS]", allow_negative_numbers = true)]
    learners: Vec<Replicas>,
    /// Replicas that vote and have no data; may be given more than once
    #[arg(long, value_name = "N[:CONDITIONS]", allow_negative_numbers = true)]
    witnesses: Vec<Replicas>,
    /// The location label in which replicas should differ; best-effort
    #[arg(long, value_name = "LABEL")]
    isolation: Option<String>,
    /// Conditions on the leader's store; they apply if a replica is on such a store
    #[arg(long, value_name = "CONDITIONS")]
    leaders: Option<Conditions>,
    /// For `default`: the location labels, from the largest failure domain to the smallest
    #[arg(long, value_name = "LABEL,...", value_delimiter = ',')]
    location: Vec<String>,
}

/// A group of a region's replicas with the same role and conditions.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Replicas {
    count: u32,
    on: Vec<Constraint>,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
enum MalformedReplicas {
    #[error("`{0}` is not a number of replicas: write 3, or 2:zone=a for those on such stores")]
    Count(String),
    #[error(transparent)]
    Conditions(#[from] MalformedConstraint),
}

impl FromStr for Replicas {
    type Err = MalformedReplicas;

    fn from_str(text: &str) -> Result<Self, MalformedReplicas> {
        let (count, on) = match text.split_once(':') {
            None => (text, Vec::new()),
            Some((count, on)) => (count, Constraint::parse_all(on)?),
        };
        let count = count.trim().parse().map_err(|_| MalformedReplicas::Count(count.to_owned()))?;
        Ok(Replicas { count, on })
    }
}

/// The conditions on a store's labels.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Conditions(Vec<Constraint>);

impl FromStr for Conditions {
    type Err = MalformedConstraint;

    fn from_str(text: &str) -> Result<Self, MalformedConstraint> {
        Constraint::parse_all(text).map(Conditions)
    }
}

impl RuleArguments {
    pub async fn execute(self) -> Result<(), CliError> {
        let json = self.cluster.json;
        let admin = self.cluster.admin().await?;
        let is_check = matches!(self.command, RuleCommand::Check);
        match self.command {
            RuleCommand::List | RuleCommand::Check => {}
            RuleCommand::Set(arguments) => arguments.execute(&admin).await?,
            RuleCommand::Remove { name } => admin.remove_rule(&name).await?,
        }
        let mut rules = RulesView::try_from(admin.placement().calls().rules(true).await?)
            .map_err(|malformed| CliError::Server(malformed.into()))?;
        if is_check {
            let silent = disconnected(&admin.placement().calls().store_states().await?);
            let knows_all = admin.placement().calls().check_region_map().await?.holes.is_empty();
            let regions = admin.regions().await?.into_iter().map(|found| found.region);
            rules.check(silent, &regions.collect::<Vec<_>>(), knows_all);
        }
        if json {
            print_json(&rules)?
        } else {
            print(&rules.text())?
        }
        match (rules.unmet(), rules.stranded()) {
            (unmet @ 1.., _) if is_check => Err(CliError::RulesNotMet(unmet)),
            (_, stranded @ 1..) => Err(CliError::RegionsStranded(stranded)),
            _ => Ok(()),
        }
    }
}

impl SetArguments {
    async fn execute(self, admin: &AdminClient) -> Result<(), CliError> {
        let (from, to) = (self.from, self.to);
        if !to.0.is_empty() && from.0 >= to.0 {
            return Err(CliError::EmptyRange { from, to });
        }
        let is_long =
            |key: &Text| key.0.len() > MAX_SHARED_BOUND_BYTES && !memcomparable::is_encoded(&key.0);
        let is_raw_only = !self.txn && (is_long(&from) || is_long(&to));
        for bound in [from.clone(), to.clone()] {
            if is_raw_only && is_long(&bound) {
                check_key_kind(admin, |kv| async move { kv.check_raw_key(&bound.0).await }).await?;
            }
        }
        let stored = |key: Text| {
            if self.txn && !key.0.is_empty() { memcomparable::encode(&key.0) } else { key.0 }
        };
        let messages = |on: &[Constraint]| on.iter().map(wire::LabelConstraint::from).collect();
        let part = |(kind, replicas): (ReplicaKind, Replicas)| wire::RulePart {
            kind: wire::ReplicaKind::from(kind).into(),
            count: replicas.count,
            on: messages(&replicas.on),
        };
        let parts = [
            (ReplicaKind::Voter, self.voters),
            (ReplicaKind::Learner, self.learners),
            (ReplicaKind::Witness, self.witnesses),
        ];
        let parts =
            parts.into_iter().flat_map(|(kind, all)| all.into_iter().map(move |one| (kind, one)));
        let rule = wire::PlacementRule {
            name: self.name,
            keys: Some(wire::KeyBounds { start_key: stored(from), end_key: stored(to) }),
            parts: parts.map(part).collect(),
            isolation: canonical_key(&self.isolation.unwrap_or_default()),
            leaders: self.leaders.map_or_else(Vec::new, |on| messages(&on.0)),
        };
        admin.set_rule(rule, self.location.iter().map(|key| canonical_key(key)).collect()).await?;
        if is_raw_only {
            note("these bounds are raw keys: add --txn if the rule is for keys of transactions");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_number_of_replicas_may_have_conditions() {
        let read = |text: &str| text.parse::<Replicas>().map_err(|error| error.to_string());
        assert_eq!(read("3"), Ok(Replicas { count: 3, on: Vec::new() }));
        let on = Constraint::parse_all("zone=a,disk!=hdd").expect("conditions");
        assert_eq!(read("2:zone=a,disk!=hdd"), Ok(Replicas { count: 2, on }));
        for (wrong, why) in [
            ("-1", "`-1` is not a number of replicas"),
            (":zone=a", "`` is not a number of replicas"),
            ("zone=a", "`zone=a` is not a number of replicas"),
            ("2:", "`` is not a label constraint"),
            ("2:zone=", "`zone=` is not a label constraint"),
        ] {
            let refused = read(wrong).expect_err(wrong);
            assert!(refused.starts_with(why), "{refused}");
        }
    }
}
