//! `esker placement`: the members of the placement driver, and its clock.

mod members;

use clap::{Args, Subcommand};
use esker_client::admin::{SurvivingMember, recover_placement};
use esker_model::Timestamp;
use serde::Serialize;

use super::cluster::ClusterArguments;
use super::error::CliError;
use super::output::{Align, note, print, print_json, table};
use super::view::MemberView;

/// Shows and changes placement, which tracks regions and issues timestamps
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  esker placement members")]
pub struct PlacementArguments {
    #[command(flatten)]
    cluster: ClusterArguments,
    #[command(subcommand)]
    command: PlacementCommand,
}

#[derive(Debug, Subcommand)]
enum PlacementCommand {
    /// Lists the members with their roles and states
    ///
    /// The role `stands by` marks a learner: it has all of placement's data and no vote.
    #[command(after_help = "Example:\n  esker placement members --json")]
    Members,
    Add(members::AddArguments),
    Remove(members::RemoveArguments),
    Replace(members::ReplaceArguments),
    TransferLeader(members::TransferArguments),
    /// Continues with one member after the quorum is permanently lost (unsafe recovery)
    ///
    /// This is a dry run unless --yes is given. Name the surviving member with --placement. It
    /// probes the others, and refuses while a majority is reachable. Afterwards, run
    /// `esker region recover` for regions that have lost their quorum too.
    #[command(
        after_help = "Examples:\n  esker placement recover\n  esker placement recover --lost placement-2,placement-3 --yes"
    )]
    Recover {
        /// The names of all unreachable members, which must be permanently lost
        #[arg(long, value_name = "NAME,...", value_delimiter = ',', value_parser = name)]
        lost: Vec<String>,
        /// Performs the recovery; the named members can never rejoin with their old directories
        #[arg(long, requires = "lost")]
        yes: bool,
    },
    /// Prints a new timestamp
    #[command(after_help = "Example:\n  esker placement tso")]
    Tso,
}

fn name(typed: &str) -> Result<String, std::convert::Infallible> {
    Ok(typed.trim().to_owned())
}

/// The member that continues alone, or would in a dry run.
#[derive(Debug, PartialEq, Eq, Serialize)]
struct SurvivorView {
    done: bool,
    name: String,
    lost: Vec<String>,
}

/// One timestamp, whole and in its parts.
#[derive(Debug, PartialEq, Eq, Serialize)]
struct TimestampView {
    timestamp: u64,
    timestamp_text: String,
    physical_ms: u64,
    logical: u64,
}

impl From<Timestamp> for TimestampView {
    fn from(timestamp: Timestamp) -> Self {
        TimestampView {
            timestamp: timestamp.0,
            timestamp_text: timestamp.0.to_string(),
            physical_ms: timestamp.physical(),
            logical: timestamp.logical(),
        }
    }
}

impl PlacementArguments {
    pub async fn execute(self) -> Result<(), CliError> {
        match self.command {
            PlacementCommand::Members => {
                let members = self.cluster.admin().await?.members().await?;
                let members: Vec<_> = members.into_iter().map(MemberView::from).collect();
                if self.cluster.json {
                    print_json(&members)
                } else {
                    print(&member_table(&members))
                }
            }
            PlacementCommand::Add(change) => {
                change.execute(&self.cluster.admin().await?, self.cluster.json).await
            }
            PlacementCommand::Remove(change) => {
                change.execute(&self.cluster.admin().await?, self.cluster.json).await
            }
            PlacementCommand::Replace(change) => {
                change.execute(&self.cluster.admin().await?, self.cluster.json).await
            }
            PlacementCommand::TransferLeader(change) => {
                change.execute(&self.cluster.admin().await?, self.cluster.json).await
            }
            // A recovery does not connect as a client does, because there is no leader.
            PlacementCommand::Recover { lost, yes } => recover(&self.cluster, &lost, yes).await,
            PlacementCommand::Tso => {
                let admin = self.cluster.admin().await?;
                let view = TimestampView::from(admin.placement().tso(1).await?);
                if self.cluster.json {
                    return print_json(&view);
                }
                print(&format!(
                    "timestamp: {}\nphysical:  {} ms since 1970\nlogical:   {}",
                    view.timestamp, view.physical_ms, view.logical
                ))
            }
        }
    }
}

async fn recover(cluster: &ClusterArguments, lost: &[String], yes: bool) -> Result<(), CliError> {
    let endpoints: Vec<String> = cluster.placement.iter().map(ToString::to_string).collect();
    let SurvivingMember { name, silent } =
        recover_placement(&cluster.dialer()?, &endpoints, lost, yes).await?;
    let names = silent.join(",");
    if cluster.json {
        print_json(&SurvivorView { done: yes, name, lost: silent })?;
    } else {
        let goes = if yes { "goes" } else { "would go" };
        print(&format!("{name} {goes} on without {names}"))?;
    }
    note(&if yes {
        "Never start the lost members with their old directories. With an empty one, `esker \
         placement replace NAME` lets each join again. Keyspaces, settings and addresses that the \
         survivor missed are lost: repeat them as the manual's page on unsafe recovery says. \
         Then run `esker region recover`."
            .to_owned()
    } else {
        format!(
            "Nothing was changed. If these members are permanently lost, make sure that they \
             never start again, and add: --lost {names} --yes"
        )
    });
    Ok(())
}

fn member_table(members: &[MemberView]) -> String {
    let headers = [
        ("MEMBER", Align::Right),
        ("NAME", Align::Left),
        ("ROLE", Align::Left),
        ("STATE", Align::Left),
        ("ADDRESS", Align::Left),
    ];
    table(
        &headers,
        members.iter().map(|member| {
            vec![
                member.id.to_string(),
                member.name.clone(),
                member.role().to_owned(),
                member.state.to_owned(),
                member.addresses.join(", "),
            ]
        }),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timestamp_is_its_milliseconds_above_18_logical_bits() {
        assert_eq!(TimestampView::from(Timestamp::new(1, 2)).timestamp, 262_146);
    }

    #[test]
    fn the_member_that_leads_is_marked() {
        let member = |id, leader| MemberView {
            id,
            name: format!("placement-{id}"),
            addresses: vec![format!("127.0.0.1:{id}")],
            leader,
            stands_by: false,
            state: "up",
        };
        let text = member_table(&[member(1, false), member(2, true)]);
        let roles: Vec<_> =
            text.lines().filter_map(|line| line.split_whitespace().nth(2)).collect();
        assert_eq!(roles, ["ROLE", "follower", "leader"]);
    }
}
