//! The choice of voters among the members of the placement driver.
//!
//! Two voters tolerate no failure, and four tolerate no more than three do. So a new member starts
//! as a learner, with all of the group's state and no vote. It is promoted when that makes the
//! number of voters odd, together with a second learner if necessary. When a voter leaves, a
//! learner takes over its vote in the same step. The input is the leader's view of the members, and
//! the output is who should vote.

use esker_model::Role;
use esker_raft::ProgressState;
use esker_raftstore::RegionStatus;

/// More voters would only make every write wait for more disks.
const MAX_VOTERS: usize = 5;
/// The most members, counting voters and learners.
pub const MAX_MEMBERS: usize = 7;

/// A member as the leader knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberStatus {
    pub id: u64,
    pub votes: bool,
    /// Whether the leader has heard from it recently. A learner must also be keeping up with the
    /// log.
    pub is_responsive: bool,
}

/// The members as the leader with this status knows them.
pub fn statuses(status: &RegionStatus) -> Vec<MemberStatus> {
    let statuses = status.region.peers.iter().map(|peer| {
        let votes = peer.role != Role::Learner;
        let is_responsive = status.progress.iter().any(|progress| {
            let keeps_up = votes || progress.state == ProgressState::Replicate;
            progress.peer == peer.id && progress.recently_active && keeps_up
        });
        MemberStatus {
            id: peer.id.0,
            votes,
            is_responsive: is_responsive || peer.id == status.peer.id,
        }
    });
    statuses.collect()
}

/// How many members vote.
pub fn voters(members: &[MemberStatus]) -> usize {
    members.iter().filter(|member| member.votes).count()
}

/// The learners to promote now.
pub fn promoted(members: &[MemberStatus]) -> Vec<u64> {
    let is_ready = |member: &&MemberStatus| !member.votes && member.is_responsive;
    let ready: Vec<u64> = members.iter().filter(is_ready).map(|member| member.id).collect();
    let voters = voters(members);
    let most = (voters + ready.len()).min(MAX_VOTERS);
    let odd = most - usize::from(most.is_multiple_of(2));
    let promoted: Vec<u64> = ready.into_iter().take(odd.saturating_sub(voters)).collect();
    let after = voters + promoted.len();
    assert!(
        promoted.is_empty() || after % 2 == 1 && after <= MAX_VOTERS,
        "a promotion leaves an odd, bounded number of voters"
    );
    promoted
}

/// The learner that takes over the leaving member's vote, if any.
///
/// # Errors
/// When the remaining members could not form a majority without the leaving one.
pub fn successor(members: &[MemberStatus], leaving: u64) -> Result<Option<u64>, String> {
    if !members.iter().any(|member| member.id == leaving && member.votes) {
        return Ok(None);
    }
    let others: Vec<MemberStatus> =
        members.iter().copied().filter(|member| member.id != leaving).collect();
    let successor = others.iter().find(|member| !member.votes && member.is_responsive);
    let successor = successor.map(|member| member.id);
    let left: Vec<&MemberStatus> =
        others.iter().filter(|member| member.votes || Some(member.id) == successor).collect();
    if left.is_empty() {
        return Err("it is the only member: add another one first".to_owned());
    }
    let responsive = left.iter().filter(|member| member.is_responsive).count();
    if responsive <= left.len() / 2 {
        return Err(format!(
            "of the {} members that would still vote, {responsive} respond, which is no majority: start \
             the others first, or replace them",
            left.len()
        ));
    }
    Ok(successor)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Members with ids from 1: `V` is a voter, `S` a learner, and a lower-case letter one that
    /// does not respond.
    fn members(letters: &str) -> Vec<MemberStatus> {
        let statuses = letters.chars().zip(1..).map(|(letter, id)| MemberStatus {
            id,
            votes: letter.eq_ignore_ascii_case(&'V'),
            is_responsive: letter.is_ascii_uppercase(),
        });
        statuses.collect()
    }

    #[test]
    fn learners_are_promoted_only_to_an_odd_number_of_voters() {
        for (letters, expected) in [
            ("V", &[][..]),
            ("VS", &[]),
            ("VSS", &[2, 3]),
            ("VSs", &[]),
            ("VVS", &[3]),
            ("VvS", &[3]),
            ("VVVS", &[]),
            ("VVVSS", &[4, 5]),
            ("VVVSSS", &[4, 5]),
            ("VVVVS", &[5]),
            ("VVVVVSS", &[]),
        ] {
            assert_eq!(promoted(&members(letters)), expected, "{letters}");
        }
    }

    #[test]
    fn a_removal_keeps_a_quorum_and_promotes_a_learner() {
        for (letters, leaving, expected) in [
            ("VVV", 3, Ok(None)),
            ("VVv", 3, Ok(None)),
            ("VVvS", 3, Ok(Some(4))),
            ("VVVs", 3, Ok(None)),
            ("VS", 1, Ok(Some(2))),
            ("VS", 2, Ok(None)),
            ("VVVvv", 3, Err("of the 4 members that would still vote, 2 respond")),
            ("VVv", 2, Err("of the 2 members that would still vote, 1 respond")),
            ("VVvS", 2, Ok(Some(4))),
            ("V", 1, Err("it is the only member")),
            ("Vs", 1, Err("it is the only member")),
        ] {
            match (successor(&members(letters), leaving), expected) {
                (Err(why), Err(says)) => assert!(why.starts_with(says), "{letters}: {why}"),
                (found, expected) => {
                    assert_eq!(
                        found,
                        expected.map_err(str::to_owned),
                        "{letters} without {leaving}"
                    );
                }
            }
        }
    }
}
