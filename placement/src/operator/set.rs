//! The set of running operators, and a bounded history of finished ones.

use std::collections::{BTreeMap, HashMap, VecDeque};

use esker_model::{Action, RegionId, RegionReport, SchedulingCommand, StoreId, Time};

use super::limits::{AdmissionError, OperatorLimits, StoreHeadroom, Usage, part};
use super::{Advance, Operator, OperatorKind, Status};

/// How many finished operators are kept. The history answers queries about outcomes, and provides
/// the cooldown of moved regions. It is large because several hundred operators can finish per
/// second when most stores have no leaders yet.
const MAX_FINISHED_OPERATORS: usize = 16_384;
/// A command is resent after this long without a report that shows it done.
pub const RESEND_AFTER_MS: u64 = 2_000;
/// An operator is cancelled if its region's leader has not executed a command within this time.
const COMMAND_TIMEOUT_MS: u64 = 60_000;
/// Balancing counts as active for this long after its last successful operator.
const BALANCE_ACTIVE_MS: u64 = 60_000;

/// A finished operator and its outcome.
#[derive(Clone, Debug)]
pub struct Finished {
    pub operator: Operator,
    pub status: Status,
    pub at: Time,
}

struct Running {
    operator: Operator,
    /// The latest command.
    sent: Option<SentCommand>,
}

/// A command that was sent. It is kept only to limit resends, and to detect that the leader does
/// not execute it.
struct SentCommand {
    action: Action,
    first: Time,
    last: Time,
}

/// All operators, at most one for each region.
pub struct OperatorSet {
    pub limits: OperatorLimits,
    /// The latest time passed to `admit` or `expire`.
    now: Time,
    running: BTreeMap<RegionId, Running>,
    /// Maps the target of each running merge to its source.
    merge_targets: HashMap<RegionId, RegionId>,
    usage: Usage,
    /// The number of running operators that are neither repairs nor a user's changes of replicas.
    balancing: usize,
    /// The number of running operators of each kind.
    by_kind: HashMap<OperatorKind, usize>,
    /// Oldest first.
    finished: VecDeque<Finished>,
    /// How many operators have been evicted from `finished`.
    forgotten: usize,
    /// The sequence number of each region's last finished operator. Subtracting `forgotten` gives
    /// its index in `finished`.
    last: HashMap<RegionId, usize>,
    /// The sequence number of each region's last operator that started a long cooldown.
    last_settled: HashMap<RegionId, usize>,
}

impl OperatorSet {
    /// An empty set under `limits`.
    pub fn new(limits: OperatorLimits) -> Self {
        Self {
            limits,
            now: Time(0),
            running: BTreeMap::new(),
            merge_targets: HashMap::new(),
            usage: Usage::default(),
            balancing: 0,
            by_kind: HashMap::new(),
            finished: VecDeque::new(),
            forgotten: 0,
            last: HashMap::new(),
            last_settled: HashMap::new(),
        }
    }

    /// The running operator of a region.
    pub fn get(&self, region: RegionId) -> Option<&Operator> {
        self.running.get(&region).map(|running| &running.operator)
    }

    /// The running operator that occupies a region: its own, or one that merges another region into
    /// it.
    pub fn concerning(&self, region: RegionId) -> Option<&Operator> {
        self.get(region).or_else(|| self.get(*self.merge_targets.get(&region)?))
    }

    /// How the last operator of a region ended.
    pub fn last_finished(&self, region: RegionId) -> Option<&Finished> {
        self.finished.get(self.last.get(&region)? - self.forgotten)
    }

    /// How the region's last merge, or last change requested by a user, ended. These operators
    /// start a long cooldown.
    pub fn last_settled(&self, region: RegionId) -> Option<&Finished> {
        self.finished.get(self.last_settled.get(&region)? - self.forgotten)
    }

    /// All running operators, by region.
    pub fn iter(&self) -> impl Iterator<Item = &Operator> {
        self.running.values().map(|running| &running.operator)
    }

    /// The finished operators, oldest first.
    pub fn finished(&self) -> impl DoubleEndedIterator<Item = &Finished> {
        self.finished.iter()
    }

    /// Whether `store` may get one more replica by an operator of this kind.
    pub fn has_capacity(&self, store: StoreId, kind: OperatorKind) -> bool {
        self.usage.free_slots(store, kind, &self.limits, self.now) > 0
    }

    /// How many more balancing operators `store` may take part in.
    pub fn headroom(&self, store: StoreId) -> StoreHeadroom {
        self.usage.headroom(store, &self.limits, self.now)
    }

    /// Whether a repair may copy a replica from `store` now.
    pub fn may_send(&self, store: StoreId) -> bool {
        self.usage.may_send(store, &self.limits, self.now)
    }

    /// Whether an operator of this kind is running, or has succeeded recently.
    pub fn is_at_work(&self, kind: OperatorKind, now: Time) -> bool {
        let lately = self.finished.iter().rev();
        let mut lately = lately.take_while(|ended| now.millis_since(ended.at) < BALANCE_ACTIVE_MS);
        self.iter().any(|running| running.kind == kind)
            || lately.any(|ended| ended.operator.kind == kind && ended.status == Status::Success)
    }

    /// Whether the cluster has reached its limit of running operators.
    pub fn is_full(&self) -> bool {
        self.running.len() >= self.limits.total
    }

    /// Whether the schedulers may start one more operator of a kind: see [`super::ScheduleLimits`].
    pub fn may_schedule(&self, kind: OperatorKind) -> bool {
        self.limits.schedule.of(kind).is_none_or(|(limit, kinds)| {
            kinds.iter().filter_map(|kind| self.by_kind.get(kind)).sum::<usize>() < limit
        })
    }

    /// Starts an operator, unless its region has one or a limit forbids it.
    pub fn admit(&mut self, operator: Operator) -> Result<(), AdmissionError> {
        let into = operator.merges_into();
        for region in std::iter::once(operator.region).chain(into) {
            if let Some(running) = self.concerning(region) {
                return Err(AdmissionError::Busy { region, running: running.to_string() });
            }
        }
        self.now = self.now.max(operator.created);
        // Balancing may use only part of the total, so that repairs always have capacity.
        let balances = !operator.kind.comes_first();
        let limit = part(self.limits.total, operator.kind);
        let has_its_part = balances && self.balancing >= limit;
        if self.is_full() || has_its_part {
            return Err(AdmissionError::Full { limit });
        }
        if let Some(refused) = self.usage.refusal(&operator, &self.limits, self.now) {
            return Err(refused);
        }
        self.usage.begin(&operator, &self.limits, self.now);
        self.balancing += usize::from(balances);
        *self.by_kind.entry(operator.kind).or_default() += 1;
        self.merge_targets.extend(into.map(|into| (into, operator.region)));
        let sent = None;
        self.running.insert(operator.region, Running { operator, sent });
        Ok(())
    }

    /// Compares a region's operator with its leader's report, and returns the command for the leader.
    pub fn on_report(&mut self, report: &RegionReport, now: Time) -> Option<SchedulingCommand> {
        let running = self.running.get_mut(&report.region.id)?;
        match running.operator.advance(report, now) {
            Advance::Wait => None,
            Advance::Ended(status) => {
                self.end(report.region.id, status, now);
                None
            }
            Advance::Send(action) => {
                let sent = running.sent.as_ref().filter(|sent| sent.action == action);
                let first = sent.map_or(now, |sent| sent.first);
                if now.millis_since(first) >= COMMAND_TIMEOUT_MS {
                    let why = running.operator.unexecuted_reason(COMMAND_TIMEOUT_MS);
                    self.end(report.region.id, Status::Cancelled(why), now);
                    return None;
                }
                let is_recent = |sent: &SentCommand| now.millis_since(sent.last) < RESEND_AFTER_MS;
                if sent.is_some_and(is_recent) {
                    return None;
                }
                running.sent = Some(SentCommand { action: action.clone(), first, last: now });
                Some(SchedulingCommand {
                    region: report.region.id,
                    epoch: report.region.epoch,
                    leader: report.leader,
                    action,
                })
            }
        }
    }

    /// Ends operators that have timed out, including those whose regions no longer send heartbeats.
    pub fn expire(&mut self, now: Time) {
        self.now = self.now.max(now);
        let late: Vec<_> = self
            .running
            .values()
            .filter(|running| running.operator.is_late(now))
            .map(|running| running.operator.region)
            .collect();
        for region in late {
            self.end(region, Status::Timeout, now);
        }
    }

    /// Cancels a region's operator. Returns false if the region has none.
    pub fn cancel(&mut self, region: RegionId, why: &str, now: Time) -> bool {
        self.end(region, Status::Cancelled(why.to_owned()), now)
    }

    /// Ends a region's operator because region `by` now covers part of its range. That is a success
    /// if the operator was to merge the region into `by`, or to split it. Returns false if the
    /// region has no operator.
    pub fn taken_over(&mut self, region: RegionId, by: RegionId, now: Time) -> bool {
        let is_done =
            |running: &Operator| running.merges_into() == Some(by) || running.splits_by_load();
        let status = if self.get(region).is_some_and(is_done) {
            Status::Success
        } else {
            Status::Cancelled("another region holds its range".to_owned())
        };
        self.end(region, status, now)
    }

    fn end(&mut self, region: RegionId, status: Status, now: Time) -> bool {
        let Some(Running { operator, .. }) = self.running.remove(&region) else {
            return false;
        };
        if let Some(into) = operator.merges_into() {
            self.merge_targets.remove(&into);
        }
        let end = match status {
            Status::Success => "done",
            Status::Timeout => "timeout",
            Status::Cancelled(_) | Status::Running => "cancelled",
        };
        let kind = operator.kind.name();
        metrics::counter!("esker_placement_operators_ended_total", "kind" => kind, "end" => end)
            .increment(1);
        self.usage.end(&operator);
        *self.by_kind.get_mut(&operator.kind).expect("a running operator is counted") -= 1;
        self.balancing -= usize::from(!operator.kind.comes_first());
        if self.finished.len() == MAX_FINISHED_OPERATORS
            && let Some(oldest) = self.finished.pop_front()
        {
            let region = oldest.operator.region;
            for last in [&mut self.last, &mut self.last_settled] {
                if last.get(&region) == Some(&self.forgotten) {
                    last.remove(&region);
                }
            }
            self.forgotten += 1;
        }
        let number = self.forgotten + self.finished.len();
        self.last.insert(region, number);
        if operator.kind.settles() {
            self.last_settled.insert(region, number);
        }
        self.finished.push_back(Finished { operator, status, at: now });
        assert!(self.finished.len() <= MAX_FINISHED_OPERATORS, "the history is bounded");
        debug_assert_eq!(
            self.by_kind.values().sum::<usize>(),
            self.running.len(),
            "running operators are counted by kind"
        );
        true
    }
}

#[cfg(test)]
mod tests {
    use esker_model::{PeerChange, PeerLocation};

    use super::*;
    use crate::operator::{Exchange, MERGE_TIMEOUT_MS, Progress, Step, StoreLimits};
    use crate::testing::{peer_id, report};
    use esker_model::Role;

    fn location(region: u64, store: u64) -> PeerLocation {
        PeerLocation { peer: peer_id(region, store), store: StoreId(store) }
    }

    fn set() -> OperatorSet {
        OperatorSet::new(OperatorLimits::default())
    }

    fn add_replica(region: u64, store: u64) -> Operator {
        Operator::plan(
            &report(region, "", "").build(),
            OperatorKind::Replica,
            "one replica of two".to_owned(),
            vec![Step::AddLearner(location(region, store)), Step::Promote(location(region, store))],
            Time::from_millis(0),
        )
    }

    fn action_of(command: Option<SchedulingCommand>) -> Option<Action> {
        command.map(|command| command.action)
    }

    fn one(change: PeerChange) -> Action {
        Action::ChangePeers(vec![change])
    }

    #[test]
    fn an_operator_goes_from_step_to_step_as_reports_show_them_done() {
        let mut set = set();
        set.admit(add_replica(1, 2)).unwrap();
        let empty = report(1, "", "").build();
        assert_eq!(
            action_of(set.on_report(&empty, Time::from_millis(1))),
            Some(one(PeerChange::AddLearner(location(1, 2))))
        );
        assert_eq!(set.on_report(&empty, Time::from_millis(2)), None, "sent just now");
        assert_eq!(
            action_of(set.on_report(&empty, Time::from_millis(1 + RESEND_AFTER_MS))),
            Some(one(PeerChange::AddLearner(location(1, 2)))),
            "sent again, for the message may be lost"
        );
        let catching_up = report(1, "", "").with(2, Role::Learner).conf_ver(2).pending(2);
        assert_eq!(set.on_report(&catching_up.build(), Time::from_millis(3_000)), None);
        let caught_up = report(1, "", "").with(2, Role::Learner).conf_ver(2).build();
        let command = set.on_report(&caught_up, Time::from_millis(4_000)).unwrap();
        assert_eq!(command.action, one(PeerChange::AddVoter(location(1, 2))));
        assert_eq!(command.epoch.conf_ver, 2);
        let done = report(1, "", "").voters(&[1, 2]).conf_ver(3).build();
        assert_eq!(set.on_report(&done, Time::from_millis(5_000)), None);
        assert!(set.get(RegionId(1)).is_none());
        assert_eq!(set.last_finished(RegionId(1)).unwrap().status, Status::Success);
    }

    #[test]
    fn a_region_has_one_operator_and_a_store_a_limit() {
        let store = StoreLimits { incoming: 2, ..StoreLimits::default() };
        let mut set = OperatorSet::new(OperatorLimits { total: 3, store, ..Default::default() });
        set.admit(add_replica(1, 2)).unwrap();
        assert!(matches!(set.admit(add_replica(1, 3)), Err(AdmissionError::Busy { .. })));
        set.admit(add_replica(2, 2)).unwrap();
        assert!(matches!(
            set.admit(add_replica(3, 2)),
            Err(AdmissionError::StoreLimit { limit: 2, .. })
        ));
        set.admit(add_replica(3, 3)).unwrap();
        assert_eq!(set.admit(add_replica(4, 4)), Err(AdmissionError::Full { limit: 3 }));
        assert!(set.cancel(RegionId(1), "asked for", Time::from_millis(1)));
        assert!(!set.cancel(RegionId(1), "asked for", Time::from_millis(1)));
        set.admit(add_replica(4, 2)).unwrap();
    }

    #[test]
    fn a_split_cancels_what_was_planned_for_the_old_range() {
        let mut set = set();
        set.admit(add_replica(1, 2)).unwrap();
        let split = report(1, "", "m").version(2).build();
        assert_eq!(set.on_report(&split, Time::from_millis(1)), None);
        assert!(matches!(set.last_finished(RegionId(1)).unwrap().status, Status::Cancelled(_)));
    }

    #[test]
    fn an_operator_ends_when_somebody_else_changes_the_members() {
        let mut set = set();
        let before = report(1, "", "").voters(&[1, 2, 3]).with(4, Role::Learner).build();
        let remove = |set: &mut OperatorSet| {
            set.admit(Operator::plan(
                &before,
                OperatorKind::Replica,
                "it has an unneeded learner".to_owned(),
                vec![Step::Remove(location(1, 4))],
                Time::from_millis(0),
            ))
            .unwrap();
        };
        remove(&mut set);
        // The learner has been promoted in place of another voter.
        let changed = report(1, "", "").voters(&[1, 2, 4]).with(3, Role::Learner);
        assert_eq!(set.on_report(&changed.build(), Time::from_millis(1)), None);
        assert!(matches!(set.last_finished(RegionId(1)).unwrap().status, Status::Cancelled(_)));
        // The operator's own change does not cancel it.
        remove(&mut set);
        assert!(set.on_report(&before, Time::from_millis(2)).is_some());
        let done = report(1, "", "").voters(&[1, 2, 3]).build();
        assert_eq!(set.on_report(&done, Time::from_millis(3)), None);
        assert_eq!(set.last_finished(RegionId(1)).unwrap().status, Status::Success);
    }

    #[test]
    fn a_peer_is_not_added_when_another_has_come_and_gone_since_its_id_was_drawn() {
        let mut set = set();
        set.admit(add_replica(1, 2)).unwrap();
        let mut later = report(1, "", "").build();
        later.region.epoch.conf_ver += 2;
        assert_eq!(set.on_report(&later, Time::from_millis(1)), None);
        assert!(matches!(set.last_finished(RegionId(1)).unwrap().status, Status::Cancelled(_)));
    }

    fn merge(region: u64, into: u64) -> Operator {
        Operator::plan(
            &report(region, "", "m").voters(&[1, 2, 3]).build(),
            OperatorKind::Merge,
            "asked for".to_owned(),
            vec![Step::Merge { into: RegionId(into) }],
            Time::from_millis(0),
        )
    }

    #[test]
    fn a_merge_succeeds_when_the_neighbour_has_the_range_and_is_cancelled_when_the_region_goes_on()
    {
        let at = |version| report(1, "", "m").voters(&[1, 2, 3]).version(version).build();
        // Runs the merge up to the point at which the source stops serving requests.
        let begun = || {
            let mut set = set();
            set.admit(merge(1, 2)).unwrap();
            let command = set.on_report(&at(1), Time::from_millis(1));
            assert_eq!(action_of(command), Some(Action::Merge(RegionId(2))));
            assert_eq!(set.on_report(&at(2), Time::from_millis(2)), None);
            assert!(set.get(RegionId(1)).is_some(), "it is waited for");
            set
        };
        let ended = |set: &OperatorSet| set.last_finished(RegionId(1)).unwrap().status.clone();
        let abandoned = |set: &OperatorSet, why: &str| {
            let status = ended(set);
            assert!(matches!(&status, Status::Cancelled(said) if said.contains(why)), "{status:?}");
        };
        let soon = Time::from_millis(3);

        let mut set = begun();
        assert!(set.taken_over(RegionId(1), RegionId(2), soon));
        assert_eq!(ended(&set), Status::Success);
        let mut set = begun();
        assert!(set.taken_over(RegionId(1), RegionId(7), soon));
        abandoned(&set, "another region holds its range");
        let mut set = begun();
        assert_eq!(set.on_report(&at(3), soon), None);
        abandoned(&set, "region 2 did not take it over");
        let mut set = begun();
        let split = report(1, "c", "m").voters(&[1, 2, 3]).version(4).build();
        assert_eq!(set.on_report(&split, soon), None);
        abandoned(&set, "the range changed");
        let mut set = begun();
        assert_eq!(set.on_report(&at(2), Time::from_millis(MERGE_TIMEOUT_MS)), None);
        assert_eq!(ended(&set), Status::Timeout);
    }

    #[test]
    fn a_region_is_split_as_soon_as_another_one_has_a_part_of_it() {
        let mut set = set();
        let (kind, why) = (OperatorKind::Split, "for the test".to_owned());
        let region = report(1, "", "").build();
        set.admit(Operator::plan(&region, kind, why, vec![Step::SplitByLoad], Time(0))).unwrap();
        assert!(set.taken_over(RegionId(1), RegionId(2), Time(0)));
        assert_eq!(set.last_finished(RegionId(1)).unwrap().status, Status::Success);
    }

    #[test]
    fn a_region_gets_no_operator_while_another_is_merged_into_it() {
        let mut set = set();
        set.admit(merge(1, 2)).unwrap();
        for other in [add_replica(2, 4), merge(3, 2), merge(2, 1)] {
            let refused = set.admit(other).unwrap_err();
            assert!(
                matches!(refused, AdmissionError::Busy { region: RegionId(2), .. }),
                "{refused}"
            );
        }
        assert_eq!(set.concerning(RegionId(2)).unwrap().region, RegionId(1));
        assert!(set.cancel(RegionId(1), "asked for", Time::from_millis(1)));
        set.admit(add_replica(2, 4)).unwrap();
        assert!(set.admit(merge(1, 2)).is_err(), "nor is it merged into while it has one");
    }

    #[test]
    fn an_operator_without_progress_ends_at_its_timeout() {
        let mut set = set();
        set.admit(add_replica(1, 2)).unwrap();
        let late = Time::from_millis(OperatorKind::Replica.timeout_ms());
        set.expire(Time(late.0 - 1));
        assert!(set.get(RegionId(1)).is_some());
        set.expire(late);
        assert!(set.get(RegionId(1)).is_none());
        assert_eq!(set.last_finished(RegionId(1)).unwrap().status, Status::Timeout);
        assert!(set.has_capacity(StoreId(2), OperatorKind::Replica));
    }

    #[test]
    fn an_operator_has_more_time_for_a_large_replica() {
        let region = report(1, "", "").size(60 << 30).build();
        let steps = vec![Step::AddLearner(location(1, 2)), Step::Promote(location(1, 2))];
        let why = "for the test".to_owned();
        let copy = Operator::plan(&region, OperatorKind::Region, why, steps, Time::from_millis(0));
        let hour = Time::from_millis(60 * 60_000);
        assert!(!copy.is_late(hour) && copy.is_late(hour.plus_millis(8 * 60 * 60_000)));
    }

    #[test]
    fn an_ignored_command_times_out_after_a_minute_with_a_reason() {
        let mut set = set();
        set.admit(add_replica(1, 2)).unwrap();
        let empty = report(1, "", "").build();
        for second in (0..60).step_by(5) {
            let command = set.on_report(&empty, Time::from_millis(second * 1_000));
            assert!(command.is_some(), "it is resent after {second} s");
        }
        assert_eq!(set.on_report(&empty, Time::from_millis(COMMAND_TIMEOUT_MS)), None);
        let Status::Cancelled(why) = &set.last_finished(RegionId(1)).unwrap().status else {
            panic!("it was not done");
        };
        assert_eq!(
            why,
            "the region's leader did not do it within 60 s: add learner 102 on store 2"
        );
    }

    #[test]
    fn a_leader_is_never_removed_and_a_swap_waits_for_its_learner() {
        let remove = Step::Remove(location(1, 1));
        let led = report(1, "", "").voters(&[1, 2, 3]).build();
        assert!(matches!(remove.progress(&led), Progress::Impossible(_)));
        let (promote, demote) = (vec![location(1, 4)], vec![location(1, 3)]);
        let swap = Step::Exchange(Exchange { promote, demote, transferee: None });
        let pending = report(1, "", "").voters(&[1, 2, 3]).with(4, Role::Learner).pending(4);
        assert_eq!(swap.progress(&pending.build()), Progress::Wait);
        let ready = report(1, "", "").voters(&[1, 2, 3]).with(4, Role::Learner);
        let both =
            vec![PeerChange::AddVoter(location(1, 4)), PeerChange::AddLearner(location(1, 3))];
        assert_eq!(swap.progress(&ready.build()), Progress::Send(Action::ChangePeers(both)));
        let joint = report(1, "", "")
            .voters(&[1, 2])
            .with(3, Role::DemotingVoter)
            .with(4, Role::IncomingVoter)
            .build();
        assert_eq!(swap.progress(&joint), Progress::Done);
        let leave = Progress::Send(Action::ChangePeers(Vec::new()));
        assert_eq!(Step::LeaveJoint.progress(&joint), leave);
        assert_eq!(Step::Remove(location(1, 3)).progress(&joint), Progress::Wait);
    }
}
