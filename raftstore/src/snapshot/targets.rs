//! Snapshot targets: followers that are sent the whole region, because the log no longer has the
//! entries that they lack.
//!
//! Each target waits for one of the store's snapshot permits. It then gets a snapshot, and
//! afterwards the log from the snapshot's index on. Its leader retains that part of the log until
//! the target has caught up. Otherwise a large region under write load would never get its new
//! replica, because the following entries would be gone by the time each snapshot arrived. The log
//! is not retained for a follower that makes no progress, beyond a time limit, or when there is no
//! quota left for it. The follower then starts again, after a delay that grows with each attempt.

use std::time::Duration;

use esker_common::backoff::Backoff;
use esker_raft::{LogIndex, PeerId, Time};

use crate::snapshot::limiter::{SnapshotProgress, Transfer};

/// The delay after a failed attempt.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(5));

/// The delay before a permit is requested again when none was free.
const PERMIT_RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The snapshot targets of one region. Most regions have none.
#[derive(Default)]
pub struct SnapshotTargets(Vec<SnapshotTarget>);

struct SnapshotTarget {
    peer: PeerId,
    /// The delay after the next failed attempt.
    backoff: Backoff,
    /// Whether a snapshot was abandoned, and its outcome has not been reported yet. The next
    /// snapshot waits for that report, which would otherwise be mistaken for its own outcome.
    is_ending: bool,
    stage: Stage,
}

enum Stage {
    /// A snapshot may begin at `until`, if the group wants one.
    Waits { until: Time, is_wanted: bool },
    /// A snapshot is being taken or sent. The entries after `from` must be retained, and `from` is
    /// known once the snapshot is taken.
    Receives { transfer: Transfer, from: Option<LogIndex>, since: Time },
    /// The snapshot has arrived. The follower installs it, and then gets the entries after `from`.
    Follows { received: SnapshotProgress, from: LogIndex, since: Time },
}

impl SnapshotTarget {
    /// Abandons the current attempt, and backs off.
    fn fail(&mut self, now: Time) {
        let pause = self.backoff.step_exact();
        self.give_up(now + pause);
    }

    /// Abandons the current attempt. The next one does not begin before `until`.
    fn give_up(&mut self, until: Time) {
        self.is_ending |= matches!(self.stage, Stage::Receives { .. });
        self.stage = Stage::Waits { until, is_wanted: false };
    }

    /// When a snapshot may begin, if one is wanted.
    fn due(&self) -> Option<Time> {
        match self.stage {
            Stage::Waits { until, is_wanted: true } if !self.is_ending => Some(until),
            _ => None,
        }
    }
}

impl SnapshotTargets {
    fn find(&mut self, peer: PeerId) -> Option<&mut SnapshotTarget> {
        self.0.iter_mut().find(|target| target.peer == peer)
    }

    /// Records that the group wants a snapshot for this follower.
    pub fn want(&mut self, now: Time, peer: PeerId) {
        let Some(target) = self.find(peer) else {
            let stage = Stage::Waits { until: now, is_wanted: true };
            self.0.push(SnapshotTarget { peer, backoff: RETRY_BACKOFF, is_ending: false, stage });
            return;
        };
        if !matches!(target.stage, Stage::Waits { .. }) {
            // The follower did not accept the snapshot that was sent.
            target.fail(now);
        }
        if let Stage::Waits { is_wanted, .. } = &mut target.stage {
            *is_wanted = true;
        }
    }

    /// A follower for which a snapshot may begin now.
    pub fn next_due(&self, now: Time) -> Option<PeerId> {
        let is_due = |target: &&SnapshotTarget| target.due().is_some_and(|due| due <= now);
        self.0.iter().find(is_due).map(|target| target.peer)
    }

    /// The earliest time at which a wanted snapshot may begin.
    pub fn deadline(&self) -> Option<Time> {
        self.0.iter().filter_map(SnapshotTarget::due).min()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Delays a follower's snapshot because no permit is free.
    pub fn postpone(&mut self, now: Time, peer: PeerId) {
        if let Some(SnapshotTarget { stage: Stage::Waits { until, .. }, .. }) = self.find(peer) {
            *until = now + PERMIT_RETRY_INTERVAL;
        }
    }

    /// Records that a follower's snapshot has its permit.
    pub fn begin(&mut self, now: Time, peer: PeerId, transfer: Transfer) {
        if let Some(target) = self.find(peer) {
            target.stage = Stage::Receives { transfer, from: None, since: now };
        }
    }

    /// Records that a follower's snapshot has been taken at `index`.
    pub fn taken(&mut self, peer: PeerId, index: LogIndex) {
        if let Some(SnapshotTarget { stage: Stage::Receives { from, .. }, .. }) = self.find(peer) {
            *from = Some(index);
        }
    }

    /// Records whether a follower's snapshot was delivered. Returns whether to tell the group,
    /// which is not done for an earlier snapshot if the group already wants another.
    pub fn sent(&mut self, now: Time, peer: PeerId, delivered: bool) -> bool {
        let Some(target) = self.find(peer) else { return true };
        if std::mem::take(&mut target.is_ending) {
            return target.due().is_none();
        }
        let Stage::Receives { transfer, from, since } = &target.stage else { return true };
        match from.filter(|_| delivered) {
            Some(from) => {
                let (received, since) = (transfer.state().progress(), *since);
                target.stage = Stage::Follows { received, from, since };
            }
            None => {
                target.fail(now);
                target.is_ending = false;
            }
        }
        true
    }

    /// The last entry that may be truncated as far as this target is concerned. One whose snapshot
    /// is yet to be taken needs none of the current entries. `None` for a follower that is not an
    /// active target.
    pub fn retained_after(&self, peer: PeerId) -> Option<LogIndex> {
        let target = self.0.iter().find(|target| target.peer == peer)?;
        match &target.stage {
            Stage::Waits { is_wanted: false, .. } => None,
            Stage::Waits { .. } | Stage::Receives { from: None, .. } => Some(LogIndex(u64::MAX)),
            Stage::Receives { from: Some(from), .. } | Stage::Follows { from, .. } => Some(*from),
        }
    }

    /// The progress of a follower's snapshot.
    pub fn progress(&self, peer: PeerId) -> Option<SnapshotProgress> {
        let target = self.0.iter().find(|target| target.peer == peer)?;
        match &target.stage {
            Stage::Waits { .. } => None,
            Stage::Receives { transfer, .. } => Some(transfer.state().progress()),
            Stage::Follows { received, .. } => Some(*received),
        }
    }

    /// The progress, in percent, of the least advanced snapshot. It is 100 if no snapshot with data
    /// is in flight. A witness's snapshot has no data.
    pub fn percent(&self) -> u64 {
        let percent = self.0.iter().filter_map(|target| match &target.stage {
            Stage::Receives { transfer, .. } => {
                let SnapshotProgress { sent, total } = transfer.state().progress();
                sent.saturating_mul(100).checked_div(total)
            }
            _ => None,
        });
        percent.min().unwrap_or(100)
    }

    /// Checks each target. One that has caught up becomes an ordinary follower. One for which the
    /// log can no longer be retained starts again.
    pub fn poll(
        &mut self,
        now: Time,
        longest: Duration,
        has_caught_up: impl Fn(PeerId) -> bool,
        is_given_up: impl Fn(PeerId) -> bool,
    ) {
        self.0.retain_mut(|target| {
            let since = match &target.stage {
                Stage::Receives { since, .. } => *since,
                _ if has_caught_up(target.peer) => return false,
                Stage::Waits { .. } => return true,
                Stage::Follows { since, .. } => *since,
            };
            if now - since >= longest || is_given_up(target.peer) {
                target.fail(now);
            }
            true
        });
    }

    /// Forgets the followers that are no longer members, and cancels their snapshots.
    pub fn retain(&mut self, is_member: impl Fn(PeerId) -> bool) {
        self.0.retain(|target| is_member(target.peer));
    }

    /// Cancels all snapshots, because this peer no longer leads.
    pub fn forget(&mut self) {
        self.0.retain_mut(|target| {
            target.give_up(Time(0));
            target.backoff.reset();
            target.is_ending
        });
        self.0.shrink_to_fit();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use esker_model::StoreId;

    use super::*;
    use crate::snapshot::limiter::SnapshotLimiter;

    const FOLLOWER: PeerId = PeerId(3);
    const HOUR: Duration = Duration::from_secs(3600);
    const START: Time = Time(1_000_000_000);

    fn transfer(limiter: &Arc<SnapshotLimiter>) -> Transfer {
        limiter.begin(StoreId(2)).expect("there is a permit")
    }

    #[test]
    fn a_follower_whose_snapshots_come_to_nothing_gets_the_next_one_later_and_later() {
        let (limiter, mut snapshot_targets) = (Arc::default(), SnapshotTargets::default());
        let (mut now, mut pauses) = (START, Vec::new());
        for attempt in 0..8 {
            snapshot_targets.want(now, FOLLOWER);
            let due = snapshot_targets.deadline().expect("it is wanted");
            pauses.push(due - now);
            now = due;
            assert_eq!(snapshot_targets.next_due(now), Some(FOLLOWER));
            snapshot_targets.begin(now, FOLLOWER, transfer(&limiter));
            snapshot_targets.taken(FOLLOWER, LogIndex(70));
            // Every second snapshot is delivered, but not accepted.
            snapshot_targets.sent(now, FOLLOWER, attempt % 2 == 1);
        }
        assert_eq!(pauses[0], Duration::ZERO);
        assert!(pauses[1] > Duration::ZERO && pauses.is_sorted(), "{pauses:?}");
        assert_eq!(pauses.last(), Some(&Duration::from_secs(5)));
    }

    #[test]
    fn the_log_is_kept_from_where_a_snapshot_ends_until_its_receiver_has_caught_up() {
        let (limiter, mut snapshot_targets) = (Arc::default(), SnapshotTargets::default());
        assert_eq!(snapshot_targets.retained_after(FOLLOWER), None);
        snapshot_targets.want(START, FOLLOWER);
        snapshot_targets.begin(START, FOLLOWER, transfer(&limiter));
        assert_eq!(
            snapshot_targets.retained_after(FOLLOWER),
            Some(LogIndex(u64::MAX)),
            "of what there is"
        );
        snapshot_targets.taken(FOLLOWER, LogIndex(70));
        assert_eq!(snapshot_targets.retained_after(FOLLOWER), Some(LogIndex(70)));
        snapshot_targets.sent(START, FOLLOWER, true);
        snapshot_targets.poll(START, HOUR, |_| false, |_| false);
        assert_eq!(snapshot_targets.retained_after(FOLLOWER), Some(LogIndex(70)));
        snapshot_targets.poll(START, HOUR, |_| true, |_| false);
        assert_eq!(snapshot_targets.retained_after(FOLLOWER), None);
    }

    #[test]
    fn the_outcome_of_an_abandoned_snapshot_does_not_end_the_next_one() {
        let (limiter, mut snapshot_targets) = (Arc::default(), SnapshotTargets::default());
        snapshot_targets.want(START, FOLLOWER);
        snapshot_targets.begin(START, FOLLOWER, transfer(&limiter));
        // Another peer leads for a moment.
        snapshot_targets.forget();
        snapshot_targets.want(START, FOLLOWER);
        assert_eq!((snapshot_targets.next_due(START), snapshot_targets.deadline()), (None, None));
        assert!(!snapshot_targets.sent(START, FOLLOWER, false), "the group awaits the next one");
        assert_eq!(snapshot_targets.next_due(START), Some(FOLLOWER));
        snapshot_targets.begin(START, FOLLOWER, transfer(&limiter));
        // The group does not know yet that this snapshot has been abandoned.
        snapshot_targets.poll(START + HOUR, HOUR, |_| false, |_| false);
        assert!(snapshot_targets.sent(START + HOUR, FOLLOWER, false));
    }

    #[test]
    fn a_snapshot_counts_for_as_far_as_it_is_once_it_is_known_to_have_data() {
        let (limiter, mut snapshot_targets) = (Arc::default(), SnapshotTargets::default());
        snapshot_targets.want(START, FOLLOWER);
        let transfer = transfer(&limiter);
        let state = transfer.state().clone();
        snapshot_targets.begin(START, FOLLOWER, transfer);
        assert_eq!(snapshot_targets.percent(), 100, "that of a witness stays so");
        state.expect(1_000);
        assert_eq!(snapshot_targets.percent(), 0);
        state.add_sent(400);
        assert_eq!(snapshot_targets.percent(), 40);
        snapshot_targets.sent(START, FOLLOWER, false);
        assert_eq!(snapshot_targets.percent(), 100);
    }

    #[test]
    fn a_snapshot_ends_when_the_log_is_not_kept_for_it_any_more_or_its_receiver_has_left() {
        let limiter = Arc::default();
        let begin = || {
            let mut snapshot_targets = SnapshotTargets::default();
            snapshot_targets.want(START, FOLLOWER);
            let transfer = transfer(&limiter);
            let state = transfer.state().clone();
            snapshot_targets.begin(START, FOLLOWER, transfer);
            (snapshot_targets, state)
        };
        let (mut late, state) = begin();
        late.poll(START + HOUR / 2, HOUR, |_| false, |_| false);
        assert!(!state.is_over());
        late.poll(START + HOUR, HOUR, |_| false, |_| false);
        assert!(state.is_over());
        let (mut over_quota, state) = begin();
        over_quota.poll(START, HOUR, |_| false, |_| true);
        assert!(state.is_over());
        let (mut left, state) = begin();
        left.retain(|_| false);
        assert!(state.is_over());
        let (mut deposed, state) = begin();
        deposed.forget();
        assert!(state.is_over());
    }
}
