//! Operators: the changes that the placement driver makes to a region, step by step.
//!
//! A scheduler, or a user, proposes an [`Operator`]. [`OperatorSet`] admits it when its region has none
//! and its stores have capacity. From then on every heartbeat of the region is compared with the current
//! step: the step is done, is to be sent, is to be waited for, or is no longer possible. Nothing is
//! kept of what was sent. Only what leaders report counts, so a lost command is sent again, and a
//! step that was already taken in another way is not taken twice. If anybody else changed the region's
//! members, the operator ends: it was planned for the members that it saw. While a region is to be merged,
//! its neighbour gets no operator either.
//!
//! An operator that cannot go on ends, and says why: the region is no longer as it was, a store is lost, its
//! leader does not do what it is asked to do, or its time is over. Another replica may lead than when the
//! operator was planned. If that one is to lose its vote and no voter can take over, a repair ends and is planned
//! anew. Any other operator gives the new votes first.
//!
//! Flows in: operators, reports, the time. Flows out: commands for regions' leaders, and how
//! operators ended.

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

/// How long the stores may take to carry out a merge when all is ready for it. They need a few seconds
/// at most, and both regions are left alone meanwhile.
const MERGE_TIMEOUT_MS: u64 = 30_000;
/// How long an operator may take that copies a replica: by a snapshot with a limited rate.
const COPY_TIMEOUT_MS: u64 = 10 * 60_000;
/// How long an operator may try to change the votes before it yields to the repair of another replica.
const STALL_MS: u64 = 10_000;
/// So many bytes of the replica give it another millisecond: a large one would be copied in vain again and again.
const COPY_BYTES_PER_MS: u64 = 4 << 10;
/// Why an operator ends whose region has other members than it was planned for.
const MEMBERS_CHANGED_REASON: &str = "somebody else changed its members";

/// Why an operator exists, as far as limits and timeouts are concerned.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum OperatorKind {
    /// Repairs the set of replicas; may copy a region's data.
    Replica,
    /// Moves a replica to a better place; copies a region's data.
    Place,
    /// Spreads leaders.
    Leader,
    /// Asked for by a client or an admin.
    Scatter,
    /// Merges a region into its neighbour; may copy the region's data to the neighbour's stores first.
    Merge,
    /// Changes a region's replicas as a user has asked; may copy the region's data.
    Admin,
    /// Moves a replica, so that each store has its share of the data.
    Region,
    /// Moves the leader or a replica of a region that is read or written much.
    Hot,
    /// Has a region split by load.
    Split,
}

impl OperatorKind {
    /// Milliseconds after which an operator that copies nothing times out. A repair may wait for a replica
    /// that another operator has begun to copy. A leader moves at once. A store looks for some seconds where
    /// to split a region by load.
    pub fn timeout_ms(self) -> u64 {
        match self {
            Self::Replica | Self::Place | Self::Merge | Self::Admin | Self::Region => {
                COPY_TIMEOUT_MS
            }
            Self::Leader | Self::Scatter | Self::Hot => 10_000,
            Self::Split => 40_000,
        }
    }

    /// The name by which users and metrics know it.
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

    /// Whether no small region is merged for long afterwards.
    fn settles(self) -> bool {
        matches!(self, Self::Merge | Self::Admin)
    }

    /// Whether there is capacity for it however much is to be balanced.
    fn comes_first(self) -> bool {
        matches!(self, Self::Replica | Self::Admin)
    }
}

impl fmt::Display for OperatorKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// Whether an operator runs, or how it ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Status {
    Running,
    Success,
    Timeout,
    /// The region is no longer as it was when the operator was planned.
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

/// What a user who asked for an operator is to hear of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ManualRequest {
    /// Drawn by the one who asked.
    pub ticket: u64,
    /// How many replicas the region is to have when the operator has succeeded.
    pub wanted: ReplicaCounts,
}

/// Steps that bring one region from its present state to the wanted one.
#[derive(Clone, Debug)]
pub struct Operator {
    pub region: RegionId,
    pub kind: OperatorKind,
    /// For a user: why, and from where to where.
    pub reason: String,
    /// The version of the region's range that the operator was planned for.
    pub version: u64,
    pub created: Time,
    /// Where a user asked for it to change the region's replicas.
    pub asked: Option<ManualRequest>,
    /// The store that led the region when the operator was planned. New replicas are copied from there.
    leader: StoreId,
    /// Bytes of one replica, as its leader estimated them then.
    size: u64,
    steps: Vec<Step>,
    current: usize,
    /// When the current step's turn came.
    reached: Time,
    /// The range that the operator was planned for.
    range: KeyRange,
    /// The version of the members that the operator was planned for. The ids of new peers, which are
    /// added before anything else is changed, were drawn for it: if another peer has come and gone
    /// since, its store would take no peer with a smaller id.
    conf_ver: u64,
    /// The members that the region has if nothing but the steps that are done has changed them.
    members: Members,
}

/// The role of each member, as it is when a joint configuration was left.
type Members = BTreeMap<PeerId, Role>;

fn members(region: &Region) -> Members {
    let settled = |role| match role {
        Role::IncomingVoter => Role::Voter,
        Role::DemotingVoter => Role::Learner,
        Role::Voter | Role::Learner => role,
    };
    // A witness becomes no learner: it leaves.
    let stays = |peer: &&Peer| !(peer.witness && peer.role == Role::DemotingVoter);
    region.peers.iter().filter(stays).map(|peer| (peer.id, settled(peer.role))).collect()
}

impl Operator {
    /// Plans `steps` for the region as `report` shows it.
    ///
    /// # Panics
    /// Without a step: a scheduler that has nothing to do proposes no operator.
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

    /// All steps, and the number of those that are done.
    pub fn steps(&self) -> (&[Step], usize) {
        (&self.steps, self.current)
    }

    /// The keys of the region, as they were when the operator was planned.
    pub fn range(&self) -> &KeyRange {
        &self.range
    }

    /// The stores that the operator burdens, each once.
    pub fn stores(&self) -> Vec<StoreId> {
        let mut stores: Vec<_> = self.steps.iter().flat_map(Step::stores).collect();
        stores.sort_unstable();
        stores.dedup();
        stores
    }

    /// The stores to which the operator has the region's data copied.
    fn copies(&self) -> Vec<StoreId> {
        let is_new = |step: &Step| match step {
            Step::AddLearner(location) => Some(location.store),
            _ => None,
        };
        self.steps.iter().filter_map(is_new).collect()
    }

    /// The stores with replicas that the operator waits for until they are filled, each once. They may have
    /// been added before it.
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

    /// Where the replicas and the leader of the region will be when the operator has succeeded, beside what
    /// its leader reports now.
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

    /// The neighbour that the region is merged into in the end.
    pub fn merges_into(&self) -> Option<RegionId> {
        match self.steps.last() {
            Some(Step::Merge { into }) => Some(*into),
            _ => None,
        }
    }

    /// Whether the region is to be split.
    pub(crate) fn splits_by_load(&self) -> bool {
        matches!(self.steps[..], [Step::SplitByLoad])
    }

    /// Whether all is ready for the merge, and its stores have to carry it out.
    pub fn is_merging(&self) -> bool {
        matches!(self.steps.get(self.current), Some(Step::Merge { .. }))
    }

    /// The stores whose replicas have to do their part for the current step. None if the step is
    /// between the others.
    pub fn counts_on(&self) -> Vec<StoreId> {
        self.steps.get(self.current).map_or_else(Vec::new, Step::counts_on)
    }

    /// Compares the operator with the report of the region's leader. Passes over the steps that are
    /// done, and returns what comes next.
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
                // What it waits for may have gone with a member.
                Progress::Wait if !self.has_its_members(step, &report.region) => {
                    return Advance::Ended(Status::Cancelled(MEMBERS_CHANGED_REASON.to_owned()));
                }
                Progress::Wait => match step.detour(report) {
                    None => return Advance::Wait,
                    // The checker plans anew at once. The replica that was to go leads, so it may be well again.
                    Some(_) if self.kind == OperatorKind::Replica => {
                        let leader = PeerLocation::from(report.leader);
                        let why =
                            format!("replica {leader} leads, and no other voter can take over");
                        return Advance::Ended(Status::Cancelled(why));
                    }
                    Some(steps) => drop(self.steps.splice(self.current..=self.current, steps)),
                },
                // The learner that nobody needed may be a voter now.
                Progress::Send(_) if self.is_changed(step, &report.region) => {
                    return Advance::Ended(Status::Cancelled(MEMBERS_CHANGED_REASON.to_owned()));
                }
                Progress::Send(action) => return Advance::Send(action),
            }
        }
        Advance::Ended(Status::Success)
    }

    /// Why an operator ends whose region's leader does not do what it was asked to do for so long.
    fn unexecuted_reason(&self, for_ms: u64) -> String {
        let step = self.steps.get(self.current).map_or_else(String::new, ToString::to_string);
        format!("the region's leader did not do it within {} s: {step}", for_ms / 1_000)
    }

    /// What comes next when the region has another version than the operator was planned for. A region
    /// that is being merged takes no requests under the next version. Either its neighbour has its range
    /// soon, and the region is not reported any more, or it goes on under the version after that.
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

    /// Whether somebody else has changed the region's members before the next step, perhaps there
    /// and back.
    fn is_changed(&self, step: &Step, region: &Region) -> bool {
        let adds = matches!(
            step,
            Step::AddLearner(_) | Step::AddWitness(_) | Step::ExchangeWitness { .. }
        );
        // Each replica that was added before this one counts as one change.
        let conf_ver = self.conf_ver + self.current as u64;
        members(region) != self.members || adds && region.epoch.conf_ver != conf_ver
    }

    /// Whether the region has the members of before a step, or those of after it: a step may wait for what it has
    /// asked for.
    fn has_its_members(&self, step: &Step, region: &Region) -> bool {
        let (present, mut after) = (members(region), self.members.clone());
        step.take_effect(&mut after);
        present == self.members || present == after
    }

    /// Whether it yields to the repair of its region. One that only moves the leader is over in a moment.
    pub(crate) fn yields_to_repair(&self) -> bool {
        let is_short =
            |step: &Step| matches!(step, Step::TransferLeader { .. } | Step::MoveLeader(_));
        !self.kind.comes_first() && !self.steps.iter().all(is_short)
    }

    /// Whether it has failed for a while to demote or remove a replica, or to add a witness. None of that
    /// is done while a lost replica would leave the region to depend on a witness.
    pub(crate) fn is_stalled(&self, report: &RegionReport, now: Time) -> bool {
        let awaits_no_copy = match self.steps.get(self.current) {
            // The time may have gone into a copy. The repair that follows can use that copy.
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
        // Another operator may have begun to copy what this one waits for.
        let waits = |step: &Step| matches!(step, Step::CatchUp(_) | Step::Promote(_));
        let within = if copies { COPY_TIMEOUT_MS } else { self.kind.timeout_ms() };
        if copies || self.steps.iter().any(waits) {
            within.saturating_add(self.size / COPY_BYTES_PER_MS)
        } else {
            within
        }
    }

    /// Whether the operator's time is over.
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

/// What an operator has yet to change.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Outcome {
    /// The stores that are to get a replica.
    pub added: Vec<StoreId>,
    /// The stores whose replicas go.
    pub removed: Vec<StoreId>,
    /// The store that is to lead, if another does now.
    pub leader: Option<StoreId>,
}

/// What comes next for an operator.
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

    /// These voters with data, a witness on store 3, and a learner on store 4.
    fn region(voters: &[u64]) -> ReportBuilder {
        report(1, "", "").voters(voters).witness(3).with(4, Role::Learner)
    }

    /// Gives the place of the voter on store 1 to the learner. It was planned while store 2 led.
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
