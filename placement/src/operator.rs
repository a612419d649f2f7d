//! Operators: multi-step plans by which placement changes a region.
//!
//! A scheduler or a user proposes an [`Operator`]. [`OperatorSet`] admits it if its region has no
//! other operator and its stores have capacity. Each heartbeat of the region is then compared with
//! the current step, which is either done, ready to send, waiting, or no longer possible. Progress
//! is judged only by what leaders report, never by what was sent. So a lost command is resent, and
//! a step that has already happened by other means is not repeated. An operator is planned for one
//! membership, and ends if anything else changes the region's members. While a region is being
//! merged, the target region gets no operator either.
//!
//! An operator that cannot continue ends with a reason: the region has changed, a store is lost,
//! the leader does not execute its commands, or it has timed out. The leader may also have changed
//! since the operator was planned. If the new leader is to be demoted and no voter can take over, a
//! repair ends and is planned again. Any other operator promotes its learners first.
//!
//! The inputs are operators, region heartbeats and the time. The outputs are commands for region
//! leaders and the outcomes of operators.

mod limits;
mod set;
mod step;

pub use limits::{
    AdmissionError, MAX_OPERATORS, OperatorLimits, ScheduleLimits, StoreHeadroom, StoreLimits,
};
pub use set::{Finished, OperatorSet, RESEND_AFTER_MS};
pub use step::{Exchange, Progress, Step};

use std::collections::BTreeMap;
use std::fmt;

use esker_model::{
    Action, KeyRange, Peer, PeerId, PeerLocation, Region, RegionId, RegionReport, ReplicaCounts,
    Role, StoreId, Time,
};

/// Timeout for the merge step itself, once its preparation is done. Stores need a few seconds at
/// most, and no other operator can run on either region meanwhile.
const MERGE_TIMEOUT_MS: u64 = 30_000;
/// Base timeout of an operator that copies a replica. It is long because snapshots are
/// rate-limited.
const COPY_TIMEOUT_MS: u64 = 10 * 60_000;
/// How long an operator may be stuck on a membership change before it yields to the repair of
/// another replica.
const STALL_MS: u64 = 10_000;
/// The copy timeout grows by one millisecond for this many bytes of the replica. Otherwise the copy
/// of a large replica would time out and restart forever.
const COPY_BYTES_PER_MS: u64 = 4 << 10;
/// The reason given when an operator is cancelled because its region's membership has changed.
const MEMBERS_CHANGED_REASON: &str = "its members were changed outside this operator";

/// The purpose of an operator, which determines its limits and its timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum OperatorKind {
    /// Repairs the set of replicas; may copy a region's data.
    Replica,
    /// Moves a replica to satisfy rules and labels; copies a region's data.
    Place,
    /// Balances leaders across stores.
    Leader,
    /// Scatters a region, at the request of a client or an administrator.
    Scatter,
    /// Merges a region into its neighbour; may copy the region's data to the neighbour's stores first.
    Merge,
    /// Changes a region's replicas at a user's request; may copy the region's data.
    Admin,
    /// Moves a replica, so that each store has its share of the data.
    Region,
    /// Moves the leader or a replica of a hot region.
    Hot,
    /// Splits a region by load.
    Split,
}

impl OperatorKind {
    /// The timeout of an operator that copies no data itself. A repair gets the copy timeout,
    /// because it may wait for a copy that another operator began. A leader transfer is immediate.
    /// A split by load takes longer, because the store first spends some seconds finding the split
    /// key.
    pub fn timeout_ms(self) -> u64 {
        match self {
            Self::Replica | Self::Place | Self::Merge | Self::Admin | Self::Region => {
                COPY_TIMEOUT_MS
            }
            Self::Leader | Self::Scatter | Self::Hot => 10_000,
            Self::Split => 40_000,
        }
    }

    /// The kind's name in user output and in metric labels.
    pub fn name(self) -> &'static str {
        match self {
            Self::Replica => "replica",
            Self::Place => "place",
            Self::Leader => "leader",
            Self::Scatter => "scatter",
            Self::Merge => "merge",
            Self::Admin => "admin",
            Self::Region => "region",
            Self::Hot => "hot",
            Self::Split => "split",
        }
    }

    /// Whether an operator of this kind starts the region's long cooldown, in which it is not
    /// merged.
    fn settles(self) -> bool {
        matches!(self, Self::Merge | Self::Admin)
    }

    /// Whether this kind has priority, so that balancing operators can never use up its capacity.
    fn comes_first(self) -> bool {
        matches!(self, Self::Replica | Self::Admin)
    }
}

impl fmt::Display for OperatorKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The state of an operator: running, or its outcome.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Status {
    Running,
    Success,
    Timeout,
    /// The operator could not continue, for example because its region has changed. Holds the
    /// reason.
    Cancelled(String),
}

impl std::fmt::Display for Status {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Status::Running => f.write_str("running"),
            Status::Success => f.write_str("success"),
            Status::Timeout => f.write_str("timeout"),
            Status::Cancelled(why) => write!(f, "cancelled: {why}"),
        }
    }
}

/// A user's request for an operator, kept so that the outcome can be reported to that user.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ManualRequest {
    /// Identifies the request. The requester draws it.
    pub ticket: u64,
    /// The replica counts that the region will have once the operator succeeds.
    pub wanted: ReplicaCounts,
}

/// A sequence of steps that takes one region from its current state to the desired one.
#[derive(Clone, Debug)]
pub struct Operator {
    pub region: RegionId,
    pub kind: OperatorKind,
    /// A description for users: why the operator exists, and between which stores it moves
    /// something.
    pub reason: String,
    /// The version of the region's range that the operator was planned for.
    pub version: u64,
    pub created: Time,
    /// Set if a user requested this change of the region's replicas.
    pub asked: Option<ManualRequest>,
    /// The store that led the region when the operator was planned. New replicas are copied from there.
    leader: StoreId,
    /// The leader's estimate of one replica's size, in bytes, when the operator was planned.
    size: u64,
    steps: Vec<Step>,
    current: usize,
    /// When the current step became current.
    reached: Time,
    /// The range that the operator was planned for.
    range: KeyRange,
    /// The membership version that the operator was planned for. New peers are added before any
    /// other change, and their ids were allocated at this version. If another peer has been added
    /// and removed since, its store would reject a peer with a smaller id.
    conf_ver: u64,
    /// The expected membership: the one at planning time, with the completed steps applied.
    members: Members,
}

/// The role that each member has once any joint configuration has been left.
type Members = BTreeMap<PeerId, Role>;

fn members(region: &Region) -> Members {
    let settled = |role| match role {
        Role::IncomingVoter => Role::Voter,
        Role::DemotingVoter => Role::Learner,
        Role::Voter | Role::Learner => role,
    };
    // A demoted witness does not become a learner: it leaves the region.
    let stays = |peer: &&Peer| !(peer.witness && peer.role == Role::DemotingVoter);
    region.peers.iter().filter(stays).map(|peer| (peer.id, settled(peer.role))).collect()
}

impl Operator {
    /// Plans `steps` for the region as `report` shows it.
    ///
    /// # Panics
    /// If `steps` is empty. A scheduler that has nothing to do proposes no operator.
    pub fn plan(
        report: &RegionReport,
        kind: OperatorKind,
        reason: String,
        steps: Vec<Step>,
        now: Time,
    ) -> Self {
        assert!(!steps.is_empty(), "an operator has at least one step");
        Self {
            region: report.region.id,
            kind,
            reason,
            version: report.region.epoch.version,
            conf_ver: report.region.epoch.conf_ver,
            created: now,
            asked: None,
            leader: report.leader.store,
            size: report.approximate_size,
            steps,
            current: 0,
            reached: now,
            range: report.region.range.clone(),
            members: members(&report.region),
        }
    }

    /// All steps, and the number of completed ones.
    pub fn steps(&self) -> (&[Step], usize) {
        (&self.steps, self.current)
    }

    /// The region's key range when the operator was planned.
    pub fn range(&self) -> &KeyRange {
        &self.range
    }

    /// The stores that the operator involves, without duplicates.
    pub fn stores(&self) -> Vec<StoreId> {
        let mut stores: Vec<_> = self.steps.iter().flat_map(Step::stores).collect();
        stores.sort_unstable();
        stores.dedup();
        stores
    }

    /// The stores that receive a copy of the region's data from this operator.
    fn copies(&self) -> Vec<StoreId> {
        let is_new = |step: &Step| match step {
            Step::AddLearner(location) => Some(location.store),
            _ => None,
        };
        self.steps.iter().filter_map(is_new).collect()
    }

    /// The stores whose replicas must catch up before the operator can finish, without duplicates.
    /// This includes replicas that were added before the operator began.
    fn fills(&self) -> Vec<StoreId> {
        let mut filled = self.copies();
        for step in &self.steps {
            match step {
                Step::CatchUp(location) | Step::Promote(location) => filled.push(location.store),
                Step::Exchange(votes) => {
                    filled.extend(votes.promote.iter().map(|location| location.store))
                }
                _ => {}
            }
        }
        filled.sort_unstable();
        filled.dedup();
        filled
    }

    /// The changes of replicas and leader that the remaining steps will make, relative to `report`.
    pub fn outcome(&self, report: &RegionReport) -> Outcome {
        let mut outcome = Outcome::default();
        let leader = report.leader;
        for step in &self.steps[self.current..] {
            match step {
                Step::AddLearner(location) if report.region.peer(location.peer).is_none() => {
                    outcome.added.push(location.store);
                }
                Step::Remove(location) if report.region.peer(location.peer).is_some() => {
                    outcome.removed.push(location.store);
                }
                Step::Exchange(votes)
                    if votes.demote.iter().any(|location| location.peer == leader.id) =>
                {
                    outcome.leader =
                        votes.transferee.map(|transferee| transferee.store).or(outcome.leader);
                }
                Step::TransferLeader { to, .. } | Step::MoveLeader(to) => {
                    outcome.leader = Some(to.store)
                }
                _ => {}
            }
        }
        outcome
    }

    /// The target of the operator's last transfer of leadership; `None` if none is left to do.
    pub fn moves_leader_to(&self) -> Option<StoreId> {
        self.steps[self.current..].iter().rev().find_map(|step| match step {
            Step::TransferLeader { to, .. } | Step::MoveLeader(to) => Some(to.store),
            _ => None,
        })
    }

    /// The store on which the operator's next replica is added; `None` if none is left to add.
    pub fn adds_replica_on(&self) -> Option<StoreId> {
        self.steps[self.current..].iter().find_map(|step| match step {
            Step::AddLearner(location)
            | Step::AddWitness(location)
            | Step::ExchangeWitness { add: location, .. } => Some(location.store),
            _ => None,
        })
    }

    /// The target region, if the operator ends with a merge.
    pub fn merges_into(&self) -> Option<RegionId> {
        match self.steps.last() {
            Some(Step::Merge { into }) => Some(*into),
            _ => None,
        }
    }

    /// Whether the operator splits its region by load.
    pub(crate) fn splits_by_load(&self) -> bool {
        matches!(self.steps[..], [Step::SplitByLoad])
    }

    /// Whether the preparation is complete, and the current step is the merge itself.
    pub fn is_merging(&self) -> bool {
        matches!(self.steps.get(self.current), Some(Step::Merge { .. }))
    }

    /// The stores whose replicas the current step depends on. Empty if it depends on no particular
    /// store.
    pub fn counts_on(&self) -> Vec<StoreId> {
        self.steps.get(self.current).map_or_else(Vec::new, Step::counts_on)
    }

    /// Compares the operator with its region's latest report, skips the completed steps, and
    /// returns what to do next.
    pub(crate) fn advance(&mut self, report: &RegionReport, now: Time) -> Advance {
        if report.region.epoch.version != self.version {
            return self.on_new_version(&report.region, now);
        }
        while let Some(step) = self.steps.get(self.current) {
            match step.progress(report) {
                Progress::Done => {
                    step.take_effect(&mut self.members);
                    self.current += 1;
                    self.reached = now;
                }
                Progress::Impossible(why) => return Advance::Ended(Status::Cancelled(why)),
                _ if self.is_late(now) => return Advance::Ended(Status::Timeout),
                // The membership has changed, so the replica that the step waits for may be gone.
                Progress::Wait if !self.has_its_members(step, &report.region) => {
                    return Advance::Ended(Status::Cancelled(MEMBERS_CHANGED_REASON.to_owned()));
                }
                Progress::Wait => match step.detour(report) {
                    None => return Advance::Wait,
                    // The replica checker plans again at once. The replica that was to be removed
                    // is now the leader, so it may have recovered.
                    Some(_) if self.kind == OperatorKind::Replica => {
                        let leader = PeerLocation::from(report.leader);
                        let why =
                            format!("replica {leader} leads, and no other voter can take over");
                        return Advance::Ended(Status::Cancelled(why));
                    }
                    Some(steps) => drop(self.steps.splice(self.current..=self.current, steps)),
                },
                // Send nothing after an outside change: a learner that was surplus may be a voter
                // by now.
                Progress::Send(_) if self.is_changed(step, &report.region) => {
                    return Advance::Ended(Status::Cancelled(MEMBERS_CHANGED_REASON.to_owned()));
                }
                Progress::Send(action) => return Advance::Send(action),
            }
        }
        Advance::Ended(Status::Success)
    }

    /// The reason for cancelling an operator whose command the leader has not executed for
    /// `for_ms`.
    fn unexecuted_reason(&self, for_ms: u64) -> String {
        let step = self.steps.get(self.current).map_or_else(String::new, ToString::to_string);
        format!("the region's leader did not do it within {} s: {step}", for_ms / 1_000)
    }

    /// Decides how to continue when the region's version differs from the one that the operator was
    /// planned for. Preparing a merge raises the source's version by one, and the source serves no
    /// requests at that version. Then either the target absorbs it, and it is no longer reported,
    /// or the merge is rolled back, which raises the version again.
    fn on_new_version(&self, region: &Region, now: Time) -> Advance {
        let version = region.epoch.version;
        if self.splits_by_load() {
            return Advance::Ended(Status::Success);
        }
        let is_merging = self.is_merging() && region.range == self.range;
        let why = match self.merges_into().filter(|_| is_merging) {
            Some(_) if version == self.version + 1 => {
                let is_late = self.is_late(now);
                return if is_late { Advance::Ended(Status::Timeout) } else { Advance::Wait };
            }
            Some(into) => format!(
                "region {into} did not take it over: it changed first, or a replica did not respond"
            ),
            None => format!("the range changed: version {} became {version}", self.version),
        };
        Advance::Ended(Status::Cancelled(why))
    }

    /// Whether something other than this operator has changed the region's members. If `step` adds
    /// a peer, a change that has since been undone counts too.
    fn is_changed(&self, step: &Step, region: &Region) -> bool {
        let adds = matches!(
            step,
            Step::AddLearner(_) | Step::AddWitness(_) | Step::ExchangeWitness { .. }
        );
        // Each earlier step added one replica, and so raised `conf_ver` by one.
        let conf_ver = self.conf_ver + self.current as u64;
        members(region) != self.members || adds && region.epoch.conf_ver != conf_ver
    }

    /// Whether the region has the membership expected either before or after `step`. A step can
    /// still be waiting after its own change has been applied.
    fn has_its_members(&self, step: &Step, region: &Region) -> bool {
        let (present, mut after) = (members(region), self.members.clone());
        step.take_effect(&mut after);
        present == self.members || present == after
    }

    /// Whether the operator is cancelled when its region needs a repair. One that only transfers
    /// leadership is not, because it finishes in a moment.
    pub(crate) fn yields_to_repair(&self) -> bool {
        let is_short =
            |step: &Step| matches!(step, Step::TransferLeader { .. } | Step::MoveLeader(_));
        !self.kind.comes_first() && !self.steps.iter().all(is_short)
    }

    /// Whether the operator has been unable, for `STALL_MS`, to demote or remove a replica or to
    /// add a witness. These changes are blocked while they would leave a region with a lost replica
    /// dependent on a witness.
    pub(crate) fn is_stalled(&self, report: &RegionReport, now: Time) -> bool {
        let awaits_no_copy = match self.steps.get(self.current) {
            // Time spent waiting for a copy is not a stall. If the operator does yield, the
            // following repair can reuse the copy.
            Some(Step::Exchange(votes)) => {
                votes.promote.iter().all(|location| report.is_caught_up(location.peer))
            }
            Some(Step::AddWitness(location)) => report.region.peer(location.peer).is_none(),
            step => matches!(step, Some(Step::Remove(_) | Step::ExchangeWitness { .. })),
        };
        awaits_no_copy && now.millis_since(self.reached) >= STALL_MS
    }

    /// Milliseconds after which the operator times out.
    pub fn timeout_ms(&self) -> u64 {
        let copies = self.steps.iter().any(|step| matches!(step, Step::AddLearner(_)));
        // The operator may wait for a copy that another operator began.
        let waits = |step: &Step| matches!(step, Step::CatchUp(_) | Step::Promote(_));
        let within = if copies { COPY_TIMEOUT_MS } else { self.kind.timeout_ms() };
        if copies || self.steps.iter().any(waits) {
            within.saturating_add(self.size / COPY_BYTES_PER_MS)
        } else {
            within
        }
    }

    /// Whether the operator has timed out.
    pub fn is_late(&self, now: Time) -> bool {
        now.millis_since(self.created) >= self.timeout_ms()
            || self.is_merging() && now.millis_since(self.reached) >= MERGE_TIMEOUT_MS
    }
}

impl fmt::Display for Operator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:", self.reason)?;
        for (index, step) in self.steps.iter().enumerate() {
            let mark = if index < self.current { "done " } else { "" };
            let comma = if index == 0 { "" } else { "," };
            write!(f, "{comma} {mark}{step}")?;
        }
        Ok(())
    }
}

/// The changes that an operator has yet to make.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Outcome {
    /// The stores that will gain a replica.
    pub added: Vec<StoreId>,
    /// The stores that will lose their replica.
    pub removed: Vec<StoreId>,
    /// The store that will lead, if the operator transfers leadership.
    pub leader: Option<StoreId>,
}

/// An operator's next action.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Advance {
    Send(Action),
    Wait,
    Ended(Status),
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{ReportBuilder, execute_command, peer_id, report};

    fn location(store: u64) -> PeerLocation {
        PeerLocation { peer: peer_id(1, store), store: StoreId(store) }
    }

    /// A region with full voters on the given stores, a witness on store 3, and a learner on store
    /// 4.
    fn region(voters: &[u64]) -> ReportBuilder {
        report(1, "", "").voters(voters).witness(3).with(4, Role::Learner)
    }

    /// An operator that replaces the voter on store 1 with the learner, planned while store 2 led.
    fn replacement(kind: OperatorKind) -> Operator {
        let votes =
            Exchange { promote: vec![location(4)], demote: vec![location(1)], transferee: None };
        let steps = vec![Step::Exchange(votes), Step::LeaveJoint, Step::Remove(location(1))];
        let planned = region(&[1, 2]).leader(2).build();
        Operator::plan(&planned, kind, "for the test".to_owned(), steps, Time(0))
    }

    fn cancelled(why: &str) -> Advance {
        Advance::Ended(Status::Cancelled(why.to_owned()))
    }

    #[test]
    fn an_operator_does_not_wait_for_a_transferee_that_somebody_else_has_removed() {
        for kind in [OperatorKind::Replica, OperatorKind::Admin] {
            let alone = region(&[1]).conf_ver(2).build();
            assert_eq!(
                replacement(kind).advance(&alone, Time(0)),
                cancelled(MEMBERS_CHANGED_REASON)
            );
        }
    }

    #[test]
    fn a_repair_ends_when_the_replica_that_is_to_go_leads_and_no_voter_can_take_over() {
        let why = "replica 101 on store 1 leads, and no other voter can take over";
        for now in [region(&[1, 2]).down(2, 30), region(&[1, 2]).pending(2)] {
            let next = replacement(OperatorKind::Replica).advance(&now.build(), Time(0));
            assert_eq!(next, cancelled(why));
        }
    }

    #[test]
    fn any_other_operator_gives_the_new_vote_first_and_has_that_voter_take_over() {
        let mut operator = replacement(OperatorKind::Admin);
        let unfilled = region(&[1, 2]).down(2, 30).pending(4).build();
        assert_eq!(operator.advance(&unfilled, Time(0)), Advance::Wait);
        let mut now = region(&[1, 2]).down(2, 30).build();
        // Promote, transfer leadership, demote, remove.
        for _ in 0..4 {
            let next = operator.advance(&now, Time(0));
            let Advance::Send(action) = next else { panic!("{next:?}: {operator}") };
            execute_command(&mut now, &action);
        }
        assert_eq!(operator.advance(&now, Time(0)), Advance::Ended(Status::Success));
        let stores: Vec<_> = now.region.peers.iter().map(|peer| peer.store.0).collect();
        assert_eq!((stores, now.leader.store.0), (vec![2, 3, 4], 4));
    }

    #[test]
    fn a_witness_that_the_operator_has_added_itself_is_waited_for() {
        let three = || report(1, "", "").voters(&[1, 2, 3]);
        let (why, steps) = ("for the test".to_owned(), vec![Step::AddWitness(location(4))]);
        let mut operator =
            Operator::plan(&three().build(), OperatorKind::Admin, why, steps, Time(0));
        let added = three().witness(4).pending(4).conf_ver(2).build();
        assert_eq!(operator.advance(&added, Time(0)), Advance::Wait);
    }
}
