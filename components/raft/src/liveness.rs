//! Store liveness: heartbeats between nodes, on behalf of all their groups at once.
//!
//! The leader of a quiescent group sends nothing, and its followers expect nothing. Instead, each
//! pair of nodes exchanges a single liveness heartbeat for all their groups. [`SupportTracker`]
//! processes those heartbeats and their replies, and tracks the *support* that this node has
//! granted and received. A support epoch is never reused, and withdrawn support is never restored.
//! See `docs/design/quiescence.md`.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use esker_mutants::bug;

use crate::types::Time;

/// How long heartbeats are still sent to a silent node after the driver last asked about it. The
/// node's reply tells the leaders on this node that it is back.
const SILENT_NODE_RETENTION: Duration = Duration::from_secs(60 * 60);

/// One node's support for another. It is a promise that, for one election timeout after each
/// liveness heartbeat, none of its peers that support a leader on the other node will vote for
/// another peer. The epoch stays the same until the support is withdrawn, and is never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Support {
    /// The other node. For a leader it is the node that grants the support, and for a follower the
    /// node that receives it.
    pub node: u64,
    /// The support epoch.
    pub epoch: u64,
}

crate::impl_prefetch!(Support);

/// The status of support that this node granted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SupportStatus {
    /// The support is active. The last heartbeat arrived at this time, less than an election
    /// timeout ago.
    Active(Time),
    /// The support was withdrawn. The last heartbeat that counted arrived at this time.
    Withdrawn(Time),
}

/// A group's view of store liveness. When a node falls silent or withdraws its support, the driver
/// calls [`Group::tick`](crate::Group::tick) for each group that has [`Support`] from or for that
/// node.
pub trait Liveness: Debug + Send + Sync {
    /// This node's id, as other nodes name it in [`Support`].
    fn node(&self) -> u64;
    /// The epoch of this node's support for another. `None` if no heartbeat has come from that node
    /// for an election timeout.
    fn support_for(&self, node: u64, now: Time) -> Option<u64>;
    /// The status of support that this node granted. If its last heartbeat is an election timeout
    /// old at `now`, this call withdraws it.
    fn support_status(&self, granted: Support, now: Time) -> SupportStatus;
    /// The send time of the newest heartbeat that was acknowledged in the epoch of `received`.
    /// `None` if there is none, or if the newest reply has a different epoch.
    fn last_acked(&self, received: Support) -> Option<Time>;
}

/// The [`Liveness`] that all groups on a node share. The extra box makes the pointer thin, which
/// matters because each of many thousands of groups holds one.
pub type SharedLiveness = Arc<Box<dyn Liveness>>;

impl<T: Liveness> Liveness for Arc<T> {
    fn node(&self) -> u64 {
        (**self).node()
    }

    fn support_for(&self, node: u64, now: Time) -> Option<u64> {
        (**self).support_for(node, now)
    }

    fn support_status(&self, granted: Support, now: Time) -> SupportStatus {
        (**self).support_status(granted, now)
    }

    fn last_acked(&self, received: Support) -> Option<Time> {
        (**self).last_acked(received)
    }
}

/// Tracks the support that one node has granted to other nodes and received from them. Like
/// [`Group`](crate::Group), it is a state machine without I/O: the driver carries the heartbeats
/// and polls for changes.
///
/// A node sends heartbeats to the nodes that want them, and each replies with its support epoch:
///
/// ```
/// use std::time::Duration;
/// use esker_raft::{Support, SupportStatus, SupportTracker, Time};
///
/// let timeout = Duration::from_secs(1);
/// let (mut one, mut two) = (SupportTracker::new(1, timeout), SupportTracker::new(1, timeout));
/// one.add_recipient(2, Time(0));
/// assert_eq!(one.recipients().collect::<Vec<_>>(), [2]);
///
/// // A heartbeat that the first sends at 5 reaches the second at 10. The reply is back at 15.
/// let epoch = two.on_heartbeat(1, one.start(), Time(10)).expect("it grants support");
/// one.on_heartbeat_reply(2, one.start(), Time(5), epoch, Time(15));
/// assert_eq!(one.last_acked(Support { node: 2, epoch }), Some(Time(5)));
/// let status = two.support_status(Support { node: 1, epoch }, Time(20));
/// assert_eq!(status, SupportStatus::Active(Time(10)));
/// ```
#[derive(Debug)]
pub struct SupportTracker {
    start: u64,
    timeout: Duration,
    remotes: BTreeMap<u64, Remote>,
    /// The number of support epochs that this node has begun since it started.
    granted: u64,
}

#[derive(Debug, Default)]
struct Remote {
    /// This node's support for the remote node.
    granted: Option<Granted>,
    /// The arrival time of the last heartbeat in an epoch that has ended.
    heard_until: Time,
    /// Whether followers on this node need heartbeats from the remote node and are not getting
    /// them.
    is_missed: bool,
    /// The remote node's support for this node. It is `None` while no heartbeats are sent to it.
    received: Option<Received>,
    /// Whether the groups have yet to be told that support from or for the remote node was
    /// withdrawn, or that the node is back.
    has_changed: bool,
}

#[derive(Debug)]
struct Granted {
    start: u64,
    epoch: u64,
    heard: Time,
}

#[derive(Debug)]
struct Received {
    /// The support epoch in the newest reply. It is `None` before the first reply.
    epoch: Option<u64>,
    /// The send time of the newest acknowledged heartbeat. `acked_at` is when its reply arrived.
    sent: Time,
    acked_at: Time,
    /// The last time that the driver asked whether the node is silent.
    checked_at: Time,
    is_silent: bool,
}

impl Received {
    /// The initial state for a node that is sent heartbeats from `now` on.
    fn new(now: Time) -> Received {
        Received {
            epoch: None,
            sent: Time(0),
            acked_at: now,
            checked_at: Time(0),
            is_silent: false,
        }
    }
}

/// Changes in the liveness of other nodes, on which the driver acts.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LivenessChanges {
    /// The nodes that are back, or whose support in either direction was withdrawn. Quiescent
    /// groups with a peer on one of them need a tick.
    pub changed: Vec<u64>,
    /// The nodes that the driver should ask to send heartbeats.
    pub missed: Vec<u64>,
}

impl SupportTracker {
    /// Creates the tracker of a node that is starting. `start` numbers this start of the node, and
    /// must be higher than at every earlier start. `timeout` is the election timeout of all groups.
    #[must_use]
    pub fn new(start: u64, timeout: Duration) -> Self {
        SupportTracker { start, timeout, remotes: BTreeMap::new(), granted: 0 }
    }

    /// This node's start number, which its heartbeats carry.
    #[must_use]
    pub fn start(&self) -> u64 {
        self.start
    }

    /// Handles a heartbeat from `node`, which carries its start number `start`. Returns the support
    /// epoch to reply with, or `None` if a later start of that node has already been heard from.
    /// `now` must be read after the heartbeat arrived.
    pub fn on_heartbeat(&mut self, node: u64, start: u64, now: Time) -> Option<u64> {
        /// The number of distinct epochs per start. It is enough for one epoch a second for a
        /// century.
        const EPOCHS_PER_START: u64 = 1 << 32;
        let remote = self.remotes.entry(node).or_default();
        if let Some(granted) = &mut remote.granted {
            if start < granted.start {
                return None;
            }
            if start == granted.start && now < granted.heard + self.timeout {
                granted.heard = granted.heard.max(now);
                return Some(granted.epoch);
            }
            remote.withdraw_support();
        }
        self.granted += 1;
        if bug!(KeepSupportEpochAfterSilence) {
            self.granted -= 1;
        }
        let here = self.start;
        bug!(ReuseSupportEpochAfterRestart, here = 0);
        let epoch = here.wrapping_mul(EPOCHS_PER_START).wrapping_add(self.granted);
        remote.granted = Some(Granted { start, epoch, heard: now });
        Some(epoch)
    }

    /// Handles the reply to a heartbeat that this node sent at `sent` with the start number
    /// `start`.
    pub fn on_heartbeat_reply(&mut self, node: u64, start: u64, sent: Time, epoch: u64, now: Time) {
        let Some(remote) = self.remotes.get_mut(&node) else { return };
        if let Some(received) = &mut remote.received
            && start == self.start
            && sent > received.sent
            && sent <= now
        {
            remote.has_changed |=
                received.is_silent || received.epoch.is_some_and(|old| old != epoch);
            let epoch = Some(epoch);
            *received = Received { epoch, sent, acked_at: now, is_silent: false, ..*received };
        }
    }

    /// Starts sending heartbeats to `node`. It has asked for them so that its followers can quiesce
    /// with leaders on this node.
    pub fn add_recipient(&mut self, node: u64, now: Time) {
        self.remotes.entry(node).or_default().received.get_or_insert(Received::new(now));
    }

    /// The nodes to send heartbeats to.
    pub fn recipients(&self) -> impl Iterator<Item = u64> + '_ {
        self.remotes.iter().filter(|(_, remote)| remote.received.is_some()).map(|(node, _)| *node)
    }

    /// Starts monitoring a node, and returns whether it was silent at the last call of
    /// [`SupportTracker::take_changes`]. From now on it is sent heartbeats even though it has not
    /// asked for them, because it may have failed before this node started.
    pub fn check_silence(&mut self, node: u64, now: Time) -> bool {
        let received = &mut self.remotes.entry(node).or_default().received;
        let received = received.get_or_insert(Received::new(now));
        received.checked_at = received.checked_at.max(now);
        received.is_silent
    }

    /// Whether a node that is already being sent heartbeats is silent. Returns false for any other
    /// node, because nothing is known about it.
    #[must_use]
    pub fn has_fallen_silent(&self, node: u64) -> bool {
        self.remotes
            .get(&node)
            .and_then(|remote| remote.received.as_ref())
            .is_some_and(|received| received.is_silent)
    }

    /// Takes the changes since the last call. The driver should call it about once per heartbeat
    /// interval.
    pub fn take_changes(&mut self, now: Time) -> LivenessChanges {
        let mut changes = LivenessChanges::default();
        let timeout = self.timeout;
        self.remotes.retain(|node, remote| {
            if remote.granted.as_ref().is_some_and(|granted| now >= granted.heard + timeout) {
                remote.withdraw_support();
            }
            if std::mem::take(&mut remote.is_missed) {
                changes.missed.push(*node);
            }
            if let Some(received) = &mut remote.received {
                let silent = now >= received.acked_at + timeout;
                remote.has_changed |= silent && !received.is_silent;
                received.is_silent = silent;
                if now >= received.acked_at.max(received.checked_at) + SILENT_NODE_RETENTION {
                    remote.received = None;
                }
            }
            if std::mem::take(&mut remote.has_changed) {
                changes.changed.push(*node);
            }
            remote.granted.is_some()
                || remote.received.is_some()
                || now < remote.heard_until + SILENT_NODE_RETENTION
        });
        changes
    }

    /// The time at which [`SupportTracker::take_changes`] will next report a change, unless a
    /// message arrives first.
    #[must_use]
    pub fn next_change(&self) -> Option<Time> {
        if self.remotes.values().any(|remote| remote.has_changed) {
            return Some(Time(0));
        }
        let ends = self.remotes.values().flat_map(|remote| {
            let granted = remote.granted.as_ref().map(|granted| granted.heard);
            let received = remote
                .received
                .as_ref()
                .filter(|received| !received.is_silent)
                .map(|received| received.acked_at);
            [granted, received]
        });
        ends.flatten().min().map(|last| last + self.timeout)
    }

    /// The epoch of this node's support for `node`, if that support is active.
    #[must_use]
    pub fn granted_epoch(&self, node: u64, now: Time) -> Option<u64> {
        let granted = self.remotes.get(&node)?.granted.as_ref()?;
        (now < granted.heard + self.timeout).then_some(granted.epoch)
    }

    /// See [`Liveness::support_for`]. Without support, the other node is asked for heartbeats.
    pub fn support_for(&mut self, node: u64, now: Time) -> Option<u64> {
        let epoch = self.granted_epoch(node, now);
        self.remotes.entry(node).or_default().is_missed |= epoch.is_none();
        epoch
    }

    /// See [`Liveness::support_status`].
    pub fn support_status(&mut self, granted: Support, now: Time) -> SupportStatus {
        let Some(remote) = self.remotes.get_mut(&granted.node) else {
            return SupportStatus::Withdrawn(Time(0));
        };
        if let Some(held) = remote.granted.as_ref().filter(|held| held.epoch == granted.epoch) {
            if now < held.heard + self.timeout {
                return SupportStatus::Active(held.heard);
            }
            remote.withdraw_support();
        }
        SupportStatus::Withdrawn(remote.heard_until)
    }

    /// See [`Liveness::last_acked`].
    #[must_use]
    pub fn last_acked(&self, received: Support) -> Option<Time> {
        let held = self.remotes.get(&received.node)?.received.as_ref()?;
        if bug!(RenewLeaseAcrossSupportEpochs) {
            return Some(held.sent);
        }
        (held.epoch == Some(received.epoch)).then_some(held.sent)
    }
}

impl Remote {
    fn withdraw_support(&mut self) {
        if let Some(granted) = self.granted.take() {
            self.heard_until = self.heard_until.max(granted.heard);
            self.has_changed = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(1);

    fn second(epoch: u64) -> Time {
        Time(epoch * 1_000_000_000)
    }

    #[test]
    fn a_reply_for_an_earlier_start_or_from_the_future_is_ignored() {
        let mut node = SupportTracker::new(2, TIMEOUT);
        node.add_recipient(9, second(0));
        node.on_heartbeat_reply(9, 1, second(1), 7, second(1));
        node.on_heartbeat_reply(9, 2, second(500), 7, second(1));
        node.on_heartbeat_reply(9, 2, second(1), 8, second(1));
        assert_eq!(node.last_acked(Support { node: 9, epoch: 7 }), None);
        assert_eq!(node.last_acked(Support { node: 9, epoch: 8 }), Some(second(1)));
    }

    #[test]
    fn a_silent_node_is_reported_once_and_later_forgotten() {
        let mut node = SupportTracker::new(1, TIMEOUT);
        let epoch = node.on_heartbeat(9, 1, second(0));
        node.add_recipient(9, second(0));
        assert_eq!(node.take_changes(second(0)), LivenessChanges::default());
        assert_eq!(node.next_change(), Some(second(1)));
        assert!(!node.check_silence(9, second(0)));
        assert_eq!(node.take_changes(second(1)).changed, [9]);
        assert!(node.check_silence(9, second(1)));
        assert_eq!(
            (node.take_changes(second(2)), node.next_change()),
            (LivenessChanges::default(), None)
        );
        assert_eq!(node.support_for(9, second(2)), None);
        assert_eq!(node.take_changes(second(2)).missed, [9]);
        assert_ne!(node.on_heartbeat(9, 1, second(3)), epoch);
        node.take_changes(second(10_000));
        assert_eq!(node.recipients().count(), 0);
    }

    #[test]
    fn a_node_that_was_lost_before_this_one_started_is_found_silent() {
        let mut node = SupportTracker::new(1, TIMEOUT);
        assert!(!node.check_silence(9, second(0)), "it may reply yet");
        assert_eq!(node.recipients().collect::<Vec<_>>(), [9]);
        assert_eq!(node.take_changes(second(1)).changed, [9]);
        for now in [3_000, 6_000, 9_000].map(second) {
            assert!(node.check_silence(9, now));
            assert_eq!(node.take_changes(now), LivenessChanges::default());
        }
        // It is back.
        node.on_heartbeat_reply(9, 1, second(9_000), 7, second(9_001));
        assert_eq!(node.take_changes(second(9_001)).changed, [9]);
        assert!(!node.check_silence(9, second(9_001)));
        node.take_changes(second(20_000));
        assert_eq!(node.recipients().count(), 0);
    }
}
