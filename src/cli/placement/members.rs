//! Changes of the placement driver's members: `add`, `remove`, `replace` and `transfer-leader`.

use clap::Args;
use esker_client::AdminClient;
use esker_client::admin::{ChangedMember, ReplacedMember};
use esker_node::node::Address;
use serde::Serialize;

use crate::cli::error::CliError;
use crate::cli::output::{self, note, print, print_json};
use crate::cli::view::MemberView;

/// Adds a node as a placement member
///
/// Start the node first, with --roles placement,store and a --join that lists the current members.
/// It catches up as a learner, and then becomes a voter. The number of voters stays odd: of two new
/// members, the first remains a learner until the second is added. Clients keep working, and
/// discover the new member automatically.
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  esker placement add placement-4 10.0.0.4:2379")]
pub struct AddArguments {
    /// A name that no other member has
    name: String,
    /// The address of its node
    #[arg(value_name = "HOST:PORT")]
    address: Address,
}

/// Removes a member permanently
///
/// A leader transfers its leadership first. If there is a learner, it becomes a voter. So to move a
/// member to another machine, use `add` and then `remove`. The command is refused if the remaining
/// members would have no quorum.
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  esker placement remove placement-3")]
pub struct RemoveArguments {
    /// The member's name, as `esker placement members` shows it
    name: String,
}

/// Readmits a member that lost its directory, under a new id
///
/// Start the node with an empty directory first, with the same addresses as before.
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  esker placement replace placement-3")]
pub struct ReplaceArguments {
    /// The member's name, as `esker placement members` shows it
    name: String,
}

/// Transfers placement's leadership to another member
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  esker placement transfer-leader placement-2")]
pub struct TransferArguments {
    /// The name of the new leader, as `esker placement members` shows it
    name: String,
}

/// A member that was added or removed.
#[derive(Debug, PartialEq, Eq, Serialize)]
struct ChangedView {
    name: String,
    id: u64,
    address: String,
    /// It has no vote yet.
    stands_by: bool,
    /// How many members vote now.
    voters: u32,
}

impl From<ChangedMember> for ChangedView {
    fn from(changed: ChangedMember) -> Self {
        let ChangedMember { id, name, address, stands_by, voters } = changed;
        ChangedView { name, id, address, stands_by, voters }
    }
}

/// The ids of a member that was replaced.
#[derive(Debug, PartialEq, Eq, Serialize)]
struct ReplacedView {
    name: String,
    removed: u64,
    added: u64,
}

/// The member that leads now.
#[derive(Debug, PartialEq, Eq, Serialize)]
struct LeaderView {
    leader: String,
}

impl AddArguments {
    pub async fn execute(self, admin: &AdminClient, json: bool) -> Result<(), CliError> {
        let address = self.address.to_string();
        let added = watch(admin, admin.add_member(&self.name, &address)).await?;
        let added = ChangedView::from(added);
        if json {
            print_json(&added)?;
        } else {
            print(&format!(
                "{} at {} is a member, as {}; {}",
                added.name,
                added.address,
                added.id,
                voting(added.voters)
            ))?;
        }
        if added.stands_by {
            note(&format!(
                "{} stands by as a learner: it has all data, and becomes a voter when the next \
                 member is added or one is removed. An even number of voters tolerates no more \
                 failures.",
                added.name
            ));
        }
        Ok(())
    }
}

impl RemoveArguments {
    pub async fn execute(self, admin: &AdminClient, json: bool) -> Result<(), CliError> {
        let removed = ChangedView::from(watch(admin, admin.remove_member(&self.name)).await?);
        if json {
            print_json(&removed)?;
        } else {
            print(&format!("{} is no longer a member; {}", removed.name, voting(removed.voters)))?;
        }
        if removed.voters.is_multiple_of(2) {
            note(
                "An even number of voters tolerates no more failures than one voter fewer: add a \
                 member, or remove one.",
            );
        }
        Ok(())
    }
}

impl ReplaceArguments {
    pub async fn execute(self, admin: &AdminClient, json: bool) -> Result<(), CliError> {
        let name = self.name;
        let replaced = watch(admin, admin.replace_member(&name)).await?;
        let ReplacedMember { removed, added } = replaced;
        if json {
            return print_json(&ReplacedView { name, removed, added });
        }
        print(&format!("{name} is a member again, as {added} in the place of {removed}"))
    }
}

impl TransferArguments {
    pub async fn execute(self, admin: &AdminClient, json: bool) -> Result<(), CliError> {
        watch(admin, admin.transfer_placement_leader(&self.name)).await?;
        if json {
            return print_json(&LeaderView { leader: self.name });
        }
        print(&format!("{} leads", self.name))
    }
}

fn voting(voters: u32) -> String {
    match voters {
        1 => "1 member votes".to_owned(),
        voters => format!("{voters} members vote"),
    }
}

/// Waits for a membership change, and meanwhile shows the members.
async fn watch<T>(admin: &AdminClient, change: impl Future<Output = T>) -> T {
    let status = async || {
        let members = admin.members().await.ok()?;
        let members: Vec<_> = members.into_iter().map(MemberView::from).collect();
        Some(progress(&members))
    };
    output::watch(change, status).await
}

fn progress(members: &[MemberView]) -> String {
    let each = members.iter().map(|member| format!("{} {}", member.name, member.role()));
    each.collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_lists_the_members_with_their_roles() {
        let member = |id, leader, stands_by| MemberView {
            id,
            name: format!("placement-{id}"),
            addresses: Vec::new(),
            leader,
            stands_by,
            state: "up",
        };
        let members = [member(1, true, false), member(2, false, false), member(4, false, true)];
        let expected = "placement-1 leader, placement-2 follower, placement-4 stands by";
        assert_eq!(progress(&members), expected);
    }
}
