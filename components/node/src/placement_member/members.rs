//! The member list of this node's configuration, from `--join` or from a playground.

use std::collections::BTreeSet;

use esker_placement::{MemberId, MemberInfo};
use esker_rpc::proto::esker::GroupMember;

/// The placement members that this node was configured with.
#[derive(Clone, Debug)]
pub struct Members {
    /// This node's id as an initial member. It is zero if the node is not in its own list, and must
    /// wait for an operator to add it. A member that joined later, or was replaced, has a different
    /// id in the group.
    pub me: MemberId,
    /// The listed members, and this node.
    pub all: Vec<MemberInfo>,
    /// Identifies this list of members. It is kept in the data directory.
    pub tag: u64,
    /// Whether the members keep their names, but may have different addresses at each start.
    pub may_move: bool,
}

/// Numbers and names the initial members, from 1 and in the order of their addresses here.
pub fn numbered(addresses: impl IntoIterator<Item = String>) -> Vec<MemberInfo> {
    let member = |(address, id): (String, u64)| MemberInfo {
        id: MemberId(id),
        name: format!("placement-{id}"),
        address,
    };
    addresses.into_iter().zip(1..).map(member).collect()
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

    /// The addresses at which other members may be: those of `known`, and the listed ones. Both are
    /// needed, because the group may have changed since `known` was recorded.
    pub fn addresses_with(&self, known: Vec<GroupMember>) -> BTreeSet<String> {
        let listed = self.others().into_iter().map(|member| member.address);
        known.into_iter().map(|member| member.address).chain(listed).collect()
    }

    /// The listed members as a group, for use while the actual group is unknown.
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
