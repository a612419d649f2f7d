//! Replica kinds and counts, and the changes to a region's replicas that an operator asks of placement.

use std::fmt;

use crate::id::StoreId;
use crate::region::{Peer, Role};

/// The kind of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ReplicaKind {
    /// Votes, and has all data of the region.
    Voter,
    /// Has all data of the region, and no vote.
    Learner,
    /// Votes and keeps the log, and has no data.
    Witness,
}

impl ReplicaKind {
    /// The kind's standard name, for messages.
    pub fn name(self) -> &'static str {
        match self {
            ReplicaKind::Voter => "voter",
            ReplicaKind::Learner => "learner",
            ReplicaKind::Witness => "witness",
        }
    }

    /// A count of replicas of this kind, in words.
    pub fn counted(self, count: usize) -> String {
        let plural = match (count, self) {
            (1, _) => "",
            (_, ReplicaKind::Witness) => "es",
            _ => "s",
        };
        format!("{count} {self}{plural}")
    }
}

impl fmt::Display for ReplicaKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl From<&Peer> for ReplicaKind {
    /// The peer's kind once the current membership change has ended.
    fn from(peer: &Peer) -> ReplicaKind {
        match peer.role {
            Role::Learner | Role::DemotingVoter => ReplicaKind::Learner,
            Role::Voter | Role::IncomingVoter if peer.witness => ReplicaKind::Witness,
            Role::Voter | Role::IncomingVoter => ReplicaKind::Voter,
        }
    }
}

/// How many replicas of each kind a region has, or is to have.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct ReplicaCounts {
    /// Voters with data.
    pub voters: usize,
    /// Replicas without a vote.
    pub learners: usize,
    /// Voters without data.
    pub witnesses: usize,
}

impl ReplicaCounts {
    /// The replicas that vote.
    pub fn votes(self) -> usize {
        self.voters + self.witnesses
    }

    /// The replicas of one kind.
    pub fn of(self, kind: ReplicaKind) -> usize {
        match kind {
            ReplicaKind::Voter => self.voters,
            ReplicaKind::Learner => self.learners,
            ReplicaKind::Witness => self.witnesses,
        }
    }
}

impl FromIterator<ReplicaKind> for ReplicaCounts {
    fn from_iter<I: IntoIterator<Item = ReplicaKind>>(kinds: I) -> ReplicaCounts {
        let mut counts = ReplicaCounts::default();
        for kind in kinds {
            let count = match kind {
                ReplicaKind::Voter => &mut counts.voters,
                ReplicaKind::Learner => &mut counts.learners,
                ReplicaKind::Witness => &mut counts.witnesses,
            };
            *count += 1;
        }
        counts
    }
}

impl fmt::Display for ReplicaCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&ReplicaKind::Voter.counted(self.voters))?;
        for kind in [ReplicaKind::Learner, ReplicaKind::Witness] {
            if self.of(kind) > 0 {
                write!(f, ", {}", kind.counted(self.of(kind)))?;
            }
        }
        Ok(())
    }
}

/// A replica to be added to a region.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct NewReplica {
    /// The store that is to hold it.
    pub store: StoreId,
    /// The replica's kind. An existing learner on that store can be promoted to a voter.
    pub kind: ReplicaKind,
}

/// Changes to a region's replicas that are applied together.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct ReplicaChanges {
    /// The new replicas.
    pub added: Vec<NewReplica>,
    /// The stores whose replicas are removed.
    pub removed: Vec<StoreId>,
    /// Replicas that move, each from the first store to the second. A replica keeps the kind that
    /// it has when the change begins.
    pub moved: Vec<(StoreId, StoreId)>,
    /// The store that is to lead the region afterwards. `None` where it does not matter.
    pub leader: Option<StoreId>,
    /// Whether the region may be left with less than a majority of the voters that the rules want.
    pub force: bool,
}

#[cfg(test)]
mod tests {
    use esker_raft::PeerId;

    use super::*;

    #[test]
    fn replicas_are_counted_by_what_they_are_for() {
        let voter = Peer::voter(PeerId(1), StoreId(1));
        let peers = [
            voter,
            Peer { role: Role::IncomingVoter, ..voter },
            Peer { role: Role::DemotingVoter, ..voter },
            Peer { witness: true, ..voter },
            Peer::learner(PeerId(2), StoreId(2)),
        ];
        let counts: ReplicaCounts = peers.iter().map(ReplicaKind::from).collect();
        assert_eq!(counts, ReplicaCounts { voters: 2, learners: 2, witnesses: 1 });
        assert_eq!(
            (counts.votes(), counts.to_string().as_str()),
            (3, "2 voters, 2 learners, 1 witness")
        );
        assert_eq!(ReplicaCounts { voters: 1, ..Default::default() }.to_string(), "1 voter");
    }
}
