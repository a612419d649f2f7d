//! The steps of an operator. Each step reads its progress from the region's heartbeat, and yields
//! the command that the leader should get until the step is done.

use std::collections::BTreeMap;
use std::fmt;

use esker_model::{
    Action, Peer, PeerChange, PeerId, PeerLocation, RegionId, RegionReport, Role, StoreId,
};

/// One change that a region's leader is to make.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Adds a replica, without a vote until it has caught up.
    AddLearner(PeerLocation),
    /// Adds a replica that votes and keeps the log, and holds no data.
    AddWitness(PeerLocation),
    /// Waits until a replica has caught up. This step sends no command.
    CatchUp(PeerLocation),
    /// Makes a caught-up learner a voter.
    Promote(PeerLocation),
    /// Promotes caught-up learners and demotes voters in one joint change. If it promotes as many
    /// as it demotes, the number of voters never drops. If the leader is to be demoted, leadership
    /// is transferred to another voter first.
    Exchange(Exchange),
    /// Adds a witness and removes another, in one joint change. There is no data to copy first.
    ExchangeWitness { add: PeerLocation, remove: PeerLocation },
    /// Leaves the joint configuration, if the group did not leave by itself.
    LeaveJoint,
    /// Removes a replica.
    Remove(PeerLocation),
    /// Transfers leadership to another voter, provided that store `from` still leads.
    TransferLeader { from: StoreId, to: PeerLocation },
    /// Transfers leadership to a voter, whichever replica leads now.
    MoveLeader(PeerLocation),
    /// Asks the leader's store to split the region by load. The store needs some seconds to find a
    /// split key, and does nothing if the load cannot be divided. This is always an operator's only
    /// step.
    SplitByLoad,
    /// Merges the region into a neighbour whose replicas and leader are on the same stores. This is
    /// always an operator's last step. It has succeeded once the neighbour covers the region's
    /// range.
    Merge { into: RegionId },
}

/// Promotions and demotions that are made in one membership change.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Exchange {
    /// Learners to promote, once all of them have caught up.
    pub promote: Vec<PeerLocation>,
    /// Voters that become learners.
    pub demote: Vec<PeerLocation>,
    /// The preferred new leader, if the current leader is to be demoted.
    pub transferee: Option<PeerLocation>,
}

/// The progress of a step as of the last report.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Progress {
    Done,
    /// The leader should get this command.
    Send(Action),
    /// It is too early for a command.
    Wait,
    /// The region is no longer as it was when the step was planned.
    Impossible(String),
}

/// The command for a single membership change.
fn change(change: PeerChange) -> Progress {
    Progress::Send(Action::ChangePeers(vec![change]))
}

impl Step {
    /// The stores that the step involves.
    pub(crate) fn stores(&self) -> Vec<StoreId> {
        match self {
            Self::AddLearner(location)
            | Self::AddWitness(location)
            | Self::CatchUp(location)
            | Self::Promote(location)
            | Self::Remove(location)
            | Self::MoveLeader(location) => vec![location.store],
            Self::Exchange(votes) => {
                votes.promote.iter().chain(&votes.demote).map(|location| location.store).collect()
            }
            Self::ExchangeWitness { add, remove } => vec![add.store, remove.store],
            Self::LeaveJoint | Self::SplitByLoad | Self::Merge { .. } => Vec::new(),
            Self::TransferLeader { from, to } => vec![*from, to.store],
        }
    }

    /// The stores whose replicas must catch up, or take over leadership, for the step to finish.
    pub(crate) fn counts_on(&self) -> Vec<StoreId> {
        match self {
            Self::AddLearner(location)
            | Self::AddWitness(location)
            | Self::CatchUp(location)
            | Self::Promote(location)
            | Self::MoveLeader(location) => vec![location.store],
            Self::Exchange(votes) => votes.promote.iter().map(|location| location.store).collect(),
            Self::ExchangeWitness { add, .. } => vec![add.store],
            Self::TransferLeader { to, .. } => vec![to.store],
            Self::LeaveJoint | Self::Remove(_) | Self::SplitByLoad | Self::Merge { .. } => {
                Vec::new()
            }
        }
    }

    /// Applies the step's membership change to `members`.
    pub(super) fn take_effect(&self, members: &mut BTreeMap<PeerId, Role>) {
        match self {
            Self::AddLearner(location) => drop(members.insert(location.peer, Role::Learner)),
            Self::AddWitness(location) | Self::Promote(location) => {
                members.insert(location.peer, Role::Voter);
            }
            Self::Exchange(votes) => {
                members.extend(votes.promote.iter().map(|location| (location.peer, Role::Voter)));
                members.extend(votes.demote.iter().map(|location| (location.peer, Role::Learner)));
            }
            Self::ExchangeWitness { add, remove } => {
                members.insert(add.peer, Role::Voter);
                members.remove(&remove.peer);
            }
            Self::Remove(location) => drop(members.remove(&location.peer)),
            Self::CatchUp(_)
            | Self::LeaveJoint
            | Self::TransferLeader { .. }
            | Self::MoveLeader(_)
            | Self::SplitByLoad
            | Self::Merge { .. } => {}
        }
    }

    /// Equivalent steps for an exchange that is blocked only because it demotes the leader and no
    /// other voter can take over. They promote the learners first, so that one of those can become
    /// the leader.
    pub(super) fn detour(&self, report: &RegionReport) -> Option<Vec<Step>> {
        let Self::Exchange(votes) = self else { return None };
        let (leader, successor) = (PeerLocation::from(report.leader), *votes.promote.first()?);
        if !votes.demote.contains(&leader)
            || !votes.is_ready(report)
            || votes.transferee(report).is_some()
        {
            return None;
        }
        let others = votes.demote.iter().copied().filter(|location| *location != leader).collect();
        let first = Exchange { promote: votes.promote.clone(), demote: others, transferee: None };
        let last =
            Exchange { promote: Vec::new(), demote: vec![leader], transferee: Some(successor) };
        Some(vec![Self::Exchange(first), Self::LeaveJoint, Self::Exchange(last)])
    }

    /// Compares the step with the report of the region's leader.
    pub fn progress(&self, report: &RegionReport) -> Progress {
        let region = &report.region;
        match self {
            Self::AddLearner(location) => match region.peer_on(location.store) {
                Some(peer) if peer.id == location.peer => Progress::Done,
                Some(peer) => taken(location, peer),
                None if region.in_joint() => Progress::Wait,
                None => change(PeerChange::AddLearner(*location)),
            },
            Self::AddWitness(location) => match region.peer_on(location.store) {
                Some(peer) if peer.id != location.peer => taken(location, peer),
                Some(peer) if report.is_caught_up(peer.id) => Progress::Done,
                Some(_) => Progress::Wait,
                // A new witness counts as a voter at once, so the others must form a quorum without
                // it until it responds.
                None if region.in_joint() || !can_decide(report, 1, &[], &[]) => Progress::Wait,
                None => change(PeerChange::AddWitness(*location)),
            },
            Self::CatchUp(location) => match region.peer(location.peer) {
                None => gone(location),
                Some(peer) if report.is_caught_up(peer.id) => Progress::Done,
                Some(_) => Progress::Wait,
            },
            Self::Promote(location) => match region.peer(location.peer).map(|peer| peer.role) {
                None => gone(location),
                Some(Role::Voter) => Progress::Done,
                Some(Role::Learner) if report.is_caught_up(location.peer) && !region.in_joint() => {
                    change(PeerChange::AddVoter(*location))
                }
                Some(_) => Progress::Wait,
            },
            Self::Exchange(votes) => votes.progress(report),
            Self::ExchangeWitness { add, remove } => exchange_progress(report, add, remove),
            Self::LeaveJoint if region.in_joint() => {
                Progress::Send(Action::ChangePeers(Vec::new()))
            }
            Self::LeaveJoint => Progress::Done,
            Self::Remove(location) => match region.peer(location.peer) {
                None => Progress::Done,
                // A witness that leads transfers leadership by itself, so wait for that.
                Some(peer) if report.leader.id == location.peer && peer.witness => Progress::Wait,
                Some(_) if report.leader.id == location.peer => {
                    Progress::Impossible(format!("replica {location} leads the region"))
                }
                Some(_) if region.in_joint() => Progress::Wait,
                Some(peer) if peer.witness && !can_decide(report, 0, &[], &[*location]) => {
                    Progress::Wait
                }
                Some(_) => change(PeerChange::Remove(*location)),
            },
            Self::TransferLeader { from, to } => {
                if report.leader.id == to.peer {
                    Progress::Done
                } else if report.leader.store != *from {
                    Progress::Impossible(format!(
                        "store {} leads instead of store {from}",
                        report.leader.store
                    ))
                } else {
                    lead(report, to)
                }
            }
            Self::MoveLeader(to) if report.leader.id == to.peer => Progress::Done,
            Self::MoveLeader(to) => lead(report, to),
            Self::SplitByLoad | Self::Merge { .. } if region.in_joint() => Progress::Wait,
            // Completion shows as a new region version, which `Operator::advance` detects.
            Self::SplitByLoad => Progress::Send(Action::Divide),
            Self::Merge { into } => Progress::Send(Action::Merge(*into)),
        }
    }
}

impl Exchange {
    fn progress(&self, report: &RegionReport) -> Progress {
        let region = &report.region;
        let votes = |location: &&PeerLocation| {
            let role = region.peer(location.peer).map(|peer| peer.role);
            matches!(role, Some(Role::Voter | Role::IncomingVoter))
        };
        if let Some(missing) =
            self.promote.iter().find(|location| region.peer(location.peer).is_none())
        {
            return gone(missing);
        }
        let given = self.promote.iter().filter(votes).count();
        let left = self.demote.iter().filter(votes).count();
        if given == self.promote.len() && left == 0 {
            return Progress::Done;
        }
        // A joint change is atomic, so a partial result means that something else changed the
        // votes.
        if given > 0 || left < self.demote.len() {
            return Progress::Impossible("some of its votes changed in another way".to_owned());
        }
        if !self.is_ready(report) {
            return Progress::Wait;
        }
        let leads = |location: &PeerLocation| location.peer == report.leader.id;
        if self.demote.iter().any(leads) {
            return match self.transferee(report) {
                Some(transferee) => Progress::Send(Action::TransferLeader(transferee)),
                None => Progress::Wait,
            };
        }
        let promote = self.promote.iter().map(|location| PeerChange::AddVoter(*location));
        let demote = self.demote.iter().map(|location| PeerChange::AddLearner(*location));
        Progress::Send(Action::ChangePeers(promote.chain(demote).collect()))
    }

    /// Whether the exchange could be made now, regardless of which voter leads.
    fn is_ready(&self, report: &RegionReport) -> bool {
        !report.region.in_joint()
            && self.promote.iter().all(|location| report.is_caught_up(location.peer))
            && can_decide(report, 0, &self.promote, &self.demote)
    }

    /// A voter that is not being demoted and could lead at once.
    fn transferee(&self, report: &RegionReport) -> Option<PeerLocation> {
        let is_able = |peer: &&Peer| {
            peer.role == Role::Voter
                && !peer.witness
                && peer.id != report.leader.id
                && report.is_caught_up(peer.id)
                && !self.demote.iter().any(|location| location.peer == peer.id)
        };
        let able: Vec<PeerLocation> =
            report.region.peers.iter().filter(is_able).map(PeerLocation::from).collect();
        self.transferee
            .filter(|transferee| able.contains(transferee))
            .or_else(|| able.first().copied())
    }
}

/// Whether the responsive voters would be a majority after promoting `promote`, demoting `demote`,
/// and adding `unheard` voters that do not respond yet.
fn can_decide(
    report: &RegionReport,
    unheard: usize,
    promote: &[PeerLocation],
    demote: &[PeerLocation],
) -> bool {
    let is_in = |locations: &[PeerLocation], peer: &Peer| {
        locations.iter().any(|location| location.peer == peer.id)
    };
    let voters = report.region.peers.iter().filter(|peer| {
        let votes = matches!(peer.role, Role::Voter | Role::IncomingVoter);
        (votes || is_in(promote, peer)) && !is_in(demote, peer)
    });
    let (mut responsive, mut all) = (0, unheard);
    for voter in voters {
        all += 1;
        responsive += usize::from(!report.down.iter().any(|down| down.peer == voter.id));
    }
    responsive * 2 > all
}

/// Transfers leadership to a voter as soon as it has caught up.
fn lead(report: &RegionReport, to: &PeerLocation) -> Progress {
    match report.region.peer(to.peer).map(|peer| peer.role) {
        None => gone(to),
        Some(Role::Voter) if report.is_caught_up(to.peer) => {
            Progress::Send(Action::TransferLeader(*to))
        }
        Some(Role::Learner) => Progress::Impossible(format!("replica {to} has no vote")),
        Some(_) => Progress::Wait,
    }
}

fn taken(location: &PeerLocation, by: &Peer) -> Progress {
    Progress::Impossible(format!("store {} already holds replica {}", location.store, by.id))
}

fn exchange_progress(report: &RegionReport, add: &PeerLocation, remove: &PeerLocation) -> Progress {
    let region = &report.region;
    let outgoing = region.peer(remove.peer).map(|peer| peer.role);
    match (region.peer(add.peer), outgoing) {
        (Some(_), None | Some(Role::DemotingVoter)) => Progress::Done,
        (Some(_), Some(_)) => Progress::Impossible(format!(
            "witness {add} is there already, and witness {remove} still is"
        )),
        (None, None) => gone(remove),
        (None, Some(_)) => match region.peer_on(add.store) {
            Some(peer) => taken(add, peer),
            // The new witness counts as a voter before it responds, so the others must form a
            // quorum.
            None if region.in_joint() || !can_decide(report, 1, &[], &[*remove]) => Progress::Wait,
            None => Progress::Send(Action::ChangePeers(vec![
                PeerChange::AddWitness(*add),
                PeerChange::Remove(*remove),
            ])),
        },
    }
}

fn gone(location: &PeerLocation) -> Progress {
    Progress::Impossible(format!("replica {location} is gone"))
}

/// Formats peer locations as a list for users.
fn list(locations: &[PeerLocation]) -> String {
    let names: Vec<_> = locations.iter().map(|location| format!("replica {location}")).collect();
    names.join(" and ")
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::AddLearner(location) => write!(f, "add learner {location}"),
            Self::AddWitness(location) => write!(f, "add witness {location}"),
            Self::CatchUp(location) => write!(f, "fill replica {location}"),
            Self::Promote(location) => write!(f, "promote replica {location}"),
            Self::Exchange(Exchange { promote, demote, .. }) => match (&promote[..], &demote[..]) {
                (_, []) => write!(f, "promote {}", list(promote)),
                ([], _) => write!(f, "demote {}", list(demote)),
                _ => write!(f, "promote {} and demote {}", list(promote), list(demote)),
            },
            Self::ExchangeWitness { add, remove } => {
                write!(f, "add witness {add} and remove replica {remove}")
            }
            Self::LeaveJoint => f.write_str("leave the joint configuration"),
            Self::Remove(location) => write!(f, "remove replica {location}"),
            Self::TransferLeader { from, to } => {
                write!(f, "move the leader from store {from} to store {}", to.store)
            }
            Self::MoveLeader(location) => write!(f, "move the leader to store {}", location.store),
            Self::SplitByLoad => f.write_str("split it by load"),
            Self::Merge { into } => write!(f, "merge into region {into}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{ReportBuilder, execute_command, peer_id, report};

    fn location(store: u64) -> PeerLocation {
        PeerLocation { peer: peer_id(1, store), store: StoreId(store) }
    }

    fn locations(stores: &[u64]) -> Vec<PeerLocation> {
        stores.iter().copied().map(location).collect()
    }

    fn exchange(promote: &[u64], demote: &[u64]) -> Step {
        Step::Exchange(Exchange {
            promote: locations(promote),
            demote: locations(demote),
            transferee: None,
        })
    }

    #[test]
    fn a_leader_that_is_to_lose_its_vote_transfers_leadership_first() {
        let three = report(1, "", "").voters(&[1, 2, 3]);
        let mut region = three.with(4, Role::Learner).with(5, Role::Learner).pending(4).build();
        let step = exchange(&[4, 5], &[1, 2]);
        assert_eq!(step.progress(&region), Progress::Wait, "a learner is not filled yet");
        region.pending.clear();
        // Store 2 is being demoted too, so it cannot take over.
        let command = Progress::Send(Action::TransferLeader(location(3)));
        assert_eq!(step.progress(&region), command);
        region.leader = *region.region.peer(peer_id(1, 3)).unwrap();
        let Progress::Send(action) = step.progress(&region) else { panic!("all is ready") };
        execute_command(&mut region, &action);
        assert_eq!(step.progress(&region), Progress::Done, "{region:?}");
        let votes = |peer: &&Peer| matches!(peer.role, Role::Voter | Role::IncomingVoter);
        let voters = region.region.peers.iter().filter(votes).map(|peer| peer.store.0);
        assert_eq!(voters.collect::<Vec<_>>(), [3, 4, 5]);
    }

    #[test]
    fn the_chosen_transferee_leads_if_it_can() {
        let votes = Exchange {
            promote: Vec::new(),
            demote: locations(&[1]),
            transferee: Some(location(3)),
        };
        let of = |region: ReportBuilder| Step::Exchange(votes.clone()).progress(&region.build());
        let three = || report(1, "", "").voters(&[1, 2, 3]);
        assert_eq!(of(three()), Progress::Send(Action::TransferLeader(location(3))));
        assert_eq!(of(three().pending(3)), Progress::Send(Action::TransferLeader(location(2))));
        assert_eq!(of(three().pending(3).pending(2)), Progress::Wait, "nobody can yet");
    }

    #[test]
    fn votes_are_not_taken_where_the_remaining_voters_would_be_no_majority() {
        let region = report(1, "", "").voters(&[1, 2, 3]).down(3, 30);
        assert_eq!(exchange(&[], &[2]).progress(&region.build()), Progress::Wait);
        let four = || report(1, "", "").voters(&[1, 2, 3, 4]).down(3, 30);
        assert!(matches!(exchange(&[], &[2]).progress(&four().build()), Progress::Send(_)));
        assert_eq!(exchange(&[], &[2, 4]).progress(&four().build()), Progress::Wait);
    }

    #[test]
    fn a_partly_applied_vote_exchange_is_impossible() {
        let region = report(1, "", "").voters(&[1, 2, 4]).with(3, Role::Learner);
        let region = region.with(5, Role::Learner).build();
        assert!(matches!(exchange(&[4, 5], &[3]).progress(&region), Progress::Impossible(_)));
        assert!(matches!(exchange(&[5, 6], &[]).progress(&region), Progress::Impossible(_)));
        assert_eq!(exchange(&[4], &[3]).progress(&region), Progress::Done);
    }

    #[test]
    fn a_witness_is_added_only_where_the_others_do_not_need_it() {
        let add = Step::AddWitness(location(4));
        let command = Action::ChangePeers(vec![PeerChange::AddWitness(location(4))]);
        let three = || report(1, "", "").voters(&[1, 2, 3]);
        assert_eq!(add.progress(&three().build()), Progress::Send(command));
        assert_eq!(add.progress(&three().down(3, 30).build()), Progress::Wait);
        assert_eq!(add.progress(&report(1, "", "").build()), Progress::Wait);
        let added = || report(1, "", "").voters(&[1, 2, 3, 4]);
        assert_eq!(add.progress(&added().pending(4).build()), Progress::Wait);
        assert_eq!(add.progress(&added().build()), Progress::Done);
    }
}
