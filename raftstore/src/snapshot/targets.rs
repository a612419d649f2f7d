//! Snapshot targets: followers that get the whole region, because the log no longer has what they
//! lack.
//!
//! Each waits for a permit among the snapshots that the store sends. It gets a snapshot, and then
//! the log from where the snapshot ends. Until it has caught up, its leader keeps the log from
//! there on. Without that, a large region that is written to would never get its new replica: when
//! a snapshot had arrived, the entries behind it would be gone. The log is not kept for a follower
//! that does not come along, nor for longer than a while, nor when there is no quota left for it.
//! Then the follower begins anew, after a pause that grows with each attempt.

use std::time::Duration;

use esker_common::backoff::Backoff;
use esker_raft::{LogIndex, PeerId, Time};

use crate::snapshot::limiter::{SnapshotProgress, Transfer};

/// How long a follower waits after an attempt that came to nothing, at first and at most.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(5));

/// How often a permit is requested again where there was none.
const PERMIT_RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Those of one region. Most have none.
#[derive(Default)]
pub struct SnapshotTargets(Vec<SnapshotTarget>);

struct SnapshotTarget {
    peer: PeerId,
    /// The pause after the next failed attempt.
    backoff: Backoff,
    /// A snapshot was given up here, and what became of it is yet to be heard. It would be taken for the
    /// end of the next one, so that waits.
    is_ending: bool,
    stage: Stage,
}

enum Stage {
    /// A snapshot may begin at that time, if the group wants one.
    Waits { until: Time, is_wanted: bool },
    /// A snapshot is being taken, or is on its way. The log is needed from behind `from`, which is known
    /// when the snapshot is taken.
    Receives { transfer: Transfer, from: Option<LogIndex>, since: Time },
    /// It has arrived. The follower puts it in place, and then gets the log from behind `from`.
    Follows { received: SnapshotProgress, from: LogIndex, since: Time },
}

impl SnapshotTarget {
    /// The present attempt came to nothing.
    fn fail(&mut self, now: Time) {
        let pause = self.backoff.step_exact();
        self.give_up(now + pause);
    }

    /// The next attempt does not begin before that time.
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

    /// The group wants a snapshot for this follower.
    pub fn want(&mut self, now: Time, peer: PeerId) {
        let Some(target) = self.find(peer) else {
            let stage = Stage::Waits { until: now, is_wanted: true };
            self.0.push(SnapshotTarget { peer, backoff: RETRY_BACKOFF, is_ending: false, stage });
            return;
        };
        if !matches!(target.stage, Stage::Waits { .. }) {
            // It did not take the one that was sent.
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

    /// When a snapshot may begin that is wanted.
    pub fn deadline(&self) -> Option<Time> {
        self.0.iter().filter_map(SnapshotTarget::due).min()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// There is no permit for its snapshot.
    pub fn postpone(&mut self, now: Time, peer: PeerId) {
        if let Some(SnapshotTarget { stage: Stage::Waits { until, .. }, .. }) = self.find(peer) {
            *until = now + PERMIT_RETRY_INTERVAL;
        }
    }

    /// Its snapshot has a permit.
    pub fn begin(&mut self, now: Time, peer: PeerId, transfer: Transfer) {
        if let Some(target) = self.find(peer) {
            target.stage = Stage::Receives { transfer, from: None, since: now };
        }
    }

    /// Its snapshot is taken, and has everything up to this entry.
    pub fn taken(&mut self, peer: PeerId, index: LogIndex) {
        if let Some(SnapshotTarget { stage: Stage::Receives { from, .. }, .. }) = self.find(peer) {
            *from = Some(index);
        }
    }

    /// Its snapshot has arrived, or not. Returns whether the group is to hear of that: not if it was an
    /// earlier one, and the group wants another by now.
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

    /// Up to which entry the log may go for a follower of these: one whose snapshot is yet to be taken needs
    /// nothing of what there is. `None` for any other follower.
    pub fn retained_after(&self, peer: PeerId) -> Option<LogIndex> {
        let target = self.0.iter().find(|target| target.peer == peer)?;
        match &target.stage {
            Stage::Waits { is_wanted: false, .. } => None,
            Stage::Waits { .. } | Stage::Receives { from: None, .. } => Some(LogIndex(u64::MAX)),
            Stage::Receives { from: Some(from), .. } | Stage::Follows { from, .. } => Some(*from),
        }
    }

    /// How far the snapshot of a follower is.
    pub fn progress(&self, peer: PeerId) -> Option<SnapshotProgress> {
        let target = self.0.iter().find(|target| target.peer == peer)?;
        match &target.stage {
            Stage::Waits { .. } => None,
            Stage::Receives { transfer, .. } => Some(transfer.state().progress()),
            Stage::Follows { received, .. } => Some(*received),
        }
    }

    /// How many hundredths are sent of the snapshot that is least far; 100 where none is on its way that has
    /// any data. That of a witness has none.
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

    /// Checks each follower. One that has caught up is like any other from now on. One for which
    /// the log is kept no longer begins anew.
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

    /// Forgets followers that are no members any more. What they are being sent ends.
    pub fn retain(&mut self, is_member: impl Fn(PeerId) -> bool) {
        self.0.retain(|target| is_member(target.peer));
    }

    /// Another peer leads: what is being sent ends.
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
            // Every second one arrives, and is not taken.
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
        // The group does not know yet that this one is given up.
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
