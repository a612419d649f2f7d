//! The mapping between a region's descriptor and its Raft configuration.
//!
//! The roles of a region's peers encode the whole Raft configuration. In a joint configuration, an
//! incoming voter votes only in the new majority, and a demoting voter only in the old one. Being a
//! witness is a flag in addition to the role. So one record, written with the applied index, is all
//! that a restart needs.

use bytes::Bytes;
use esker_model::{Peer, PeerChange, PeerId, PeerLocation, Region, RegionId, Role, StoreId};
use esker_raft::{ChangeStep, ConfChange, Configuration, LeaveJoint};

/// The Raft configuration that the roles of the region's peers describe.
pub fn configuration(region: &Region) -> Configuration {
    let with = |roles: &[Role]| {
        region.peers.iter().filter(|peer| roles.contains(&peer.role)).map(|peer| peer.id).collect()
    };
    let joint = region.in_joint();
    let becomes_learner = |peer: &&Peer| peer.role == Role::DemotingVoter && !peer.witness;
    Configuration {
        voters: with(&[Role::Voter, Role::IncomingVoter]),
        voters_outgoing: if joint {
            with(&[Role::Voter, Role::DemotingVoter])
        } else {
            Default::default()
        },
        learners: with(&[Role::Learner]),
        learners_next: region.peers.iter().filter(becomes_learner).map(|peer| peer.id).collect(),
        witnesses: region.peers.iter().filter(|peer| peer.witness).map(|peer| peer.id).collect(),
        auto_leave: joint,
    }
}

/// Why a membership change is invalid for a region.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    #[error("region {0} is in the middle of a membership change; try again when it is done")]
    Joint(RegionId),
    #[error("no change was requested")]
    Empty,
    #[error("region {region} already has peer {peer} on store {store}")]
    StoreTaken { region: RegionId, store: StoreId, peer: PeerId },
    #[error("region {region} has no peer {peer}")]
    NoSuchPeer { region: RegionId, peer: PeerId },
    #[error("peer {peer} of region {region} is named twice, or already has that role")]
    NothingToDo { region: RegionId, peer: PeerId },
    #[error(
        "voter {peer} of region {region} must become a learner before it is removed together with other changes"
    )]
    RemovesVoterInJoint { region: RegionId, peer: PeerId },
    #[error("region {0} would be left without a voter")]
    NoVoter(RegionId),
    #[error(
        "{witnesses} of {voters} voters of region {region} would be witnesses, which hold no data: add a replica with data first"
    )]
    TooManyWitnesses { region: RegionId, witnesses: usize, voters: usize },
    #[error(
        "peer {peer} of region {region} is a witness and holds no data: remove it, and add a new replica"
    )]
    HoldsNoData { region: RegionId, peer: PeerId },
    #[error(
        "peer {peer} of region {region} holds data and cannot become a witness: remove it, and add a new witness"
    )]
    HoldsData { region: RegionId, peer: PeerId },
    #[error(
        "the replica of region {region} on store {store} is behind, and a witness cannot give it a snapshot: wait until it has caught up, or replace it first"
    )]
    DataBehind { region: RegionId, store: StoreId },
    #[error(
        "region {region} would have no quorum until the new witness on store {store} responds: wait until more of its other voters do"
    )]
    NeedsNewWitness { region: RegionId, store: StoreId },
    #[error(
        "region {0} would have several witnesses, but may have only one: add a replica with data instead"
    )]
    SecondWitness(RegionId),
    #[error(
        "the replica of region {region} on store {store} has missed a split, and region {part} may need its data: wait until it has caught up, or replace the replica of region {part} there first"
    )]
    MissedSplit { region: RegionId, store: StoreId, part: RegionId },
}

/// The region after `changes`. It enters a joint configuration if more than one voter changes.
///
/// # Errors
/// If the changes do not fit the region's current members.
pub fn changed(region: &Region, changes: &[PeerChange]) -> Result<Region, ChangeError> {
    let id = region.id;
    if region.in_joint() {
        return Err(ChangeError::Joint(id));
    }
    if changes.is_empty() {
        return Err(ChangeError::Empty);
    }
    // The core enters a joint configuration when more than one voter changes.
    let is_voter = |id: PeerId| region.peer(id).is_some_and(|peer| peer.role == Role::Voter);
    let moves_voter = |change: &&PeerChange| match change {
        PeerChange::AddVoter(_) | PeerChange::AddWitness(_) => true,
        PeerChange::AddLearner(location) | PeerChange::Remove(location) => is_voter(location.peer),
    };
    let joint = changes.iter().filter(moves_voter).count() > 1;
    let voting = if joint { Role::IncomingVoter } else { Role::Voter };
    let mut next = region.clone();
    for (at, change) in changes.iter().enumerate() {
        let location @ PeerLocation { peer, store } = change.location();
        let nothing = ChangeError::NothingToDo { region: id, peer };
        if changes[..at].iter().any(|earlier| earlier.location().peer == peer) {
            return Err(nothing);
        }
        let position = next.peers.iter().position(|known| known.id == peer);
        if position.is_none()
            && let Some(taken) = next.peer_on(store)
            && !matches!(change, PeerChange::Remove(_))
        {
            return Err(ChangeError::StoreTaken { region: id, store, peer: taken.id });
        }
        match (change, position) {
            (PeerChange::AddWitness(_), Some(i)) if !next.peers[i].witness => {
                return Err(ChangeError::HoldsData { region: id, peer });
            }
            (PeerChange::AddVoter(_) | PeerChange::AddLearner(_), Some(i))
                if next.peers[i].witness =>
            {
                return Err(ChangeError::HoldsNoData { region: id, peer });
            }
            (PeerChange::AddVoter(_), None) => next.peers.push(location.with(voting)),
            (PeerChange::AddWitness(_), None) => {
                next.peers.push(Peer { witness: true, ..location.with(voting) });
            }
            (PeerChange::AddVoter(_), Some(i)) if next.peers[i].role == Role::Learner => {
                next.peers[i].role = voting;
            }
            (PeerChange::AddLearner(_), None) => next.peers.push(location.with(Role::Learner)),
            (PeerChange::AddLearner(_), Some(i)) if next.peers[i].role == Role::Voter => {
                next.peers[i].role = if joint { Role::DemotingVoter } else { Role::Learner };
            }
            (
                PeerChange::AddVoter(_) | PeerChange::AddLearner(_) | PeerChange::AddWitness(_),
                Some(_),
            ) => return Err(nothing),
            (PeerChange::Remove(_), None) => {
                return Err(ChangeError::NoSuchPeer { region: id, peer });
            }
            (PeerChange::Remove(_), Some(i)) if joint && next.peers[i].role == Role::Voter => {
                if !next.peers[i].witness {
                    return Err(ChangeError::RemovesVoterInJoint { region: id, peer });
                }
                next.peers[i].role = Role::DemotingVoter;
            }
            (PeerChange::Remove(_), Some(i)) => {
                next.peers.remove(i);
            }
        }
    }
    let votes = |peer: &&Peer| matches!(peer.role, Role::Voter | Role::IncomingVoter);
    let voters = next.peers.iter().filter(votes).count();
    let witnesses = next.peers.iter().filter(votes).filter(|peer| peer.witness).count();
    if voters == 0 {
        return Err(ChangeError::NoVoter(id));
    }
    if witnesses > voters / 2 {
        return Err(ChangeError::TooManyWitnesses { region: id, witnesses, voters });
    }
    next.epoch.conf_ver += changes.len() as u64;
    Ok(next)
}

/// The region after it has left its joint configuration.
pub fn left_joint(region: &Region) -> Region {
    let mut next = region.clone();
    let changes = region.peers.iter().filter(|peer| peer.role.is_joint()).count();
    next.epoch.conf_ver += changes as u64;
    next.peers.retain(|peer| !(peer.witness && peer.role == Role::DemotingVoter));
    for peer in &mut next.peers {
        peer.role = match peer.role {
            Role::IncomingVoter => Role::Voter,
            Role::DemotingVoter => Role::Learner,
            role @ (Role::Voter | Role::Learner) => role,
        };
    }
    next
}

/// The region with its range version incremented and its range unchanged, which invalidates all
/// earlier requests.
pub fn renewed(region: &Region) -> Region {
    let mut next = region.clone();
    next.epoch.version += 1;
    next
}

/// The region extended by the range of `source`. `None` if they are not neighbours.
pub fn merged_with(region: &Region, source: &Region) -> Option<Region> {
    if !are_neighbours(region, source) {
        return None;
    }
    let mut next = region.clone();
    next.range = region.range.spanning(&source.range);
    // The new version must exceed those of both regions.
    next.epoch.version = region.epoch.version.max(source.epoch.version) + 1;
    Some(next)
}

/// Whether one region's range ends where the other's begins.
pub fn are_neighbours(one: &Region, other: &Region) -> bool {
    let follows = |one: &Region, other: &Region| one.range.end() == Some(other.range.start());
    follows(one, other) || follows(other, one)
}

/// Converts changes to the Raft core's form. `context` is carried in the entry to where it is
/// applied.
pub fn conf_change(changes: &[PeerChange], context: Bytes) -> ConfChange {
    let steps = changes
        .iter()
        .map(|change| match change {
            PeerChange::AddVoter(location) => ChangeStep::AddVoter(location.peer),
            PeerChange::AddLearner(location) => ChangeStep::AddLearner(location.peer),
            PeerChange::AddWitness(location) => ChangeStep::AddWitness(location.peer),
            PeerChange::Remove(location) => ChangeStep::Remove(location.peer),
        })
        .collect();
    ConfChange { steps, leave: LeaveJoint::Auto, context }
}

#[cfg(test)]
mod tests {
    use esker_model::{Epoch, KeyRange};

    use super::*;

    fn location(id: u64) -> PeerLocation {
        PeerLocation { peer: PeerId(id), store: StoreId(id) }
    }

    fn region(peers: &[(u64, Role)]) -> Region {
        Region {
            id: RegionId(1),
            range: KeyRange::all(),
            epoch: Epoch::FIRST,
            peers: peers.iter().map(|(id, role)| location(*id).with(*role)).collect(),
        }
    }

    fn roles(region: &Region) -> Vec<(u64, Role)> {
        region.peers.iter().map(|peer| (peer.id.0, peer.role)).collect()
    }

    #[test]
    fn one_change_takes_effect_at_once() {
        let one = region(&[(1, Role::Voter)]);
        let two = changed(&one, &[PeerChange::AddLearner(location(2))]).unwrap();
        assert_eq!(roles(&two), [(1, Role::Voter), (2, Role::Learner)]);
        let two = changed(&two, &[PeerChange::AddVoter(location(2))]).unwrap();
        assert_eq!(roles(&two), [(1, Role::Voter), (2, Role::Voter)]);
        assert_eq!(two.epoch.conf_ver, 3);
        assert!(configuration(&two).voters_outgoing.is_empty());
    }

    #[test]
    fn several_changes_go_through_a_joint_configuration() {
        let before = region(&[(1, Role::Voter), (2, Role::Voter), (3, Role::Learner)]);
        let changes = [PeerChange::AddVoter(location(3)), PeerChange::AddLearner(location(2))];
        let joint = changed(&before, &changes).unwrap();
        let members = configuration(&joint);
        assert!(members.voters.contains(&PeerId(3)));
        assert!(!members.voters.contains(&PeerId(2)));
        assert!(members.voters_outgoing.contains(&PeerId(2)));
        assert!(!members.voters_outgoing.contains(&PeerId(3)));
        assert_eq!(changed(&joint, &[]), Err(ChangeError::Joint(RegionId(1))));
        let after = left_joint(&joint);
        assert_eq!(roles(&after), [(1, Role::Voter), (2, Role::Learner), (3, Role::Voter)]);
        assert_eq!(after.epoch.conf_ver, 5);
    }

    /// Two replicas with data, a witness on store 3, and a learner on store 4.
    fn with_witness() -> Region {
        let mut region = region(&[(1, Role::Voter), (2, Role::Voter), (4, Role::Learner)]);
        region.peers.push(Peer::witness(PeerId(3), StoreId(3)));
        region
    }

    #[test]
    fn the_witnesses_of_the_descriptor_are_those_of_the_group_whatever_changes() {
        use PeerChange::{AddLearner, AddVoter, AddWitness, Remove};
        type Case<'a> = (&'a [PeerChange], &'a [(u64, Role)]);
        let cases: [Case<'_>; 6] = [
            (&[Remove(location(3))], &[(1, Role::Voter), (2, Role::Voter), (4, Role::Learner)]),
            (
                &[AddWitness(location(5))],
                &[
                    (1, Role::Voter),
                    (2, Role::Voter),
                    (4, Role::Learner),
                    (3, Role::Voter),
                    (5, Role::Voter),
                ],
            ),
            // A witness replaces another.
            (
                &[AddWitness(location(5)), Remove(location(3))],
                &[(1, Role::Voter), (2, Role::Voter), (4, Role::Learner), (5, Role::Voter)],
            ),
            // A witness replaces a replica with data, or the reverse.
            (
                &[AddVoter(location(4)), Remove(location(3))],
                &[(1, Role::Voter), (2, Role::Voter), (4, Role::Voter)],
            ),
            (
                &[AddVoter(location(4)), AddLearner(location(1))],
                &[(1, Role::Learner), (2, Role::Voter), (4, Role::Voter), (3, Role::Voter)],
            ),
            (
                &[AddVoter(location(4)), AddWitness(location(5)), Remove(location(3))],
                &[(1, Role::Voter), (2, Role::Voter), (4, Role::Voter), (5, Role::Voter)],
            ),
        ];
        for (changes, expected) in cases {
            let before = with_witness();
            let mut next = changed(&before, changes).unwrap();
            let change = conf_change(changes, Bytes::new());
            let mut members = configuration(&before).changed(&change).unwrap();
            assert_eq!(configuration(&next), members, "{changes:?}");
            if next.in_joint() {
                next = left_joint(&next);
                members = members.changed(&ConfChange::default()).unwrap();
                assert_eq!(configuration(&next), members, "{changes:?}, when it is left");
            }
            assert_eq!(roles(&next), expected, "{changes:?}");
            assert_eq!(next.epoch.conf_ver, before.epoch.conf_ver + steps(changes), "{changes:?}");
        }
    }

    /// The increase of `conf_ver`. Changes count twice if they pass through a joint configuration.
    fn steps(changes: &[PeerChange]) -> u64 {
        let count = changes.len() as u64;
        if count > 1 { 2 * count } else { count }
    }

    #[test]
    fn changes_that_leave_too_little_data_or_convert_a_witness_are_refused() {
        use PeerChange::{AddLearner, AddVoter, AddWitness, Remove};
        let region = with_witness();
        for (changes, expected) in [
            (&[AddVoter(location(3))][..], "is a witness and holds no data: remove it"),
            (&[AddLearner(location(3))][..], "is a witness and holds no data: remove it"),
            (&[AddWitness(location(1))][..], "holds data and cannot become a witness: remove it"),
            (&[AddWitness(location(4))][..], "holds data and cannot become a witness: remove it"),
            (&[AddWitness(location(3))][..], "already has that role"),
            (
                &[AddWitness(location(5)), AddWitness(location(6))][..],
                "3 of 5 voters of region 1 would be witnesses",
            ),
            (
                &[AddWitness(location(5)), AddLearner(location(2))][..],
                "2 of 3 voters of region 1 would be witnesses",
            ),
        ] {
            let refused = changed(&region, changes).unwrap_err().to_string();
            assert!(refused.contains(expected), "{changes:?}: {refused}");
        }
        let two = changed(&region, &[Remove(location(2))]).unwrap();
        let refused = changed(&two, &[Remove(location(1))]).unwrap_err();
        let (region, witnesses, voters) = (RegionId(1), 1, 1);
        assert_eq!(refused, ChangeError::TooManyWitnesses { region, witnesses, voters });
    }

    #[test]
    fn the_last_voter_cannot_leave() {
        let one = region(&[(1, Role::Voter)]);
        assert_eq!(
            changed(&one, &[PeerChange::Remove(location(1))]),
            Err(ChangeError::NoVoter(RegionId(1)))
        );
    }
}
