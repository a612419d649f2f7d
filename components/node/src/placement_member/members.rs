//! The member list of this node's configuration, from `--join` or from a playground.

use std::collections::BTreeSet;

use esker_placement::{MemberId, MemberInfo};
use esker_rpc::proto::esker::GroupMember;

/// The members of this node's configuration.
#[derive(Clone, Debug)]
pub struct Members {
    /// This node's id as an initial member. Zero where its list does not have it, so that it
    /// bootstraps no group, and waits until an operator adds it. A member that came later, or was
    /// replaced, has another id.
    pub me: MemberId,
    /// Those that are listed, and this node.
    pub all: Vec<MemberInfo>,
    /// Identifies this list of members. It is kept in the data directory.
    pub tag: u64,
    /// Whether they may be at other addresses with each start, under the same names.
    pub may_move: bool,
}

impl Members {
    /// This node's name among them.
    pub fn name(&self) -> &str {
        self.this().map_or("placement", |me| &me.name)
    }

    /// This node's address.
    pub fn own_address(&self) -> &str {
        self.this().map_or("", |me| &me.address)
    }

    /// All but this node.
    pub fn others(&self) -> Vec<MemberInfo> {
        self.all.iter().filter(|member| member.id != self.me).cloned().collect()
    }

    /// Where other members may be: where these are, and what is listed. The group may have changed since they were known.
    pub fn addresses_with(&self, known: Vec<GroupMember>) -> BTreeSet<String> {
        let listed = self.others().into_iter().map(|member| member.address);
        known.into_iter().map(|member| member.address).chain(listed).collect()
    }

    /// The group that they are, if nothing else is known of it.
    pub fn group(&self) -> Vec<GroupMember> {
        let member = |MemberInfo { id, name, address }: MemberInfo| GroupMember {
            id: id.0,
            name,
            address,
            ..GroupMember::default()
        };
        self.all.iter().cloned().map(member).collect()
    }

    fn this(&self) -> Option<&MemberInfo> {
        self.all.iter().find(|member| member.id == self.me)
    }

    pub(super) fn address(&self, name: &str) -> Option<&str> {
        self.all.iter().find(|member| member.name == name).map(|member| &member.address[..])
    }
}
