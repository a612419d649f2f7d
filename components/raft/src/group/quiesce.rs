//! Quiescence: an idle group sends no messages, and its leader keeps its lease.
//!
//! An idle leader asks its followers to quiesce once every live follower has its whole log. A
//! follower that agrees *supports* the leader: it treats every liveness heartbeat from the leader's
//! node as a heartbeat from the leader. In turn, until the leader wakes, it treats the acknowledged
//! liveness heartbeats between the two nodes as replies from that follower. See
//! `docs/design/quiescence.md`.

use std::time::Duration;

use esker_mutants::bug;

use super::Group;
use super::role::{QuiesceRound, Role};
use crate::liveness::{SharedLiveness, Support, SupportStatus};
use crate::log::LogReader;
use crate::message::{Message, MessageBody, Stamp};
use crate::progress::Tracker;
use crate::quorum::{self, Tally};
use crate::types::{LogIndex, PeerId, Term, Time};

/// The leader that this peer supports, and that may be quiescent. Support survives changes of role
/// and of term, because the leader relies on it until it learns otherwise.
#[derive(Clone, Copy, Debug)]
pub(super) struct SupportedLeader {
    leader: PeerId,
    /// The term of that leader. It never exceeds this peer's term.
    pub term: Term,
    /// This node's support for the leader's node.
    support: Support,
    /// The time of the request to quiesce, by the leader's clock. A message that the leader sent
    /// later proves that it has woken.
    since: Time,
}

crate::impl_prefetch!(SupportedLeader);

/// The lease of a quiescent leader, which store liveness renews.
#[derive(Clone, Debug)]
pub struct QuiescentLease {
    /// The support of the nodes whose voters support this leader.
    supports: Vec<Support>,
    /// The number of supports that form a majority together with the leader.
    needed: usize,
    /// The duration of the lease, counted from when a liveness heartbeat was sent.
    lease: Duration,
    liveness: SharedLiveness,
}

impl QuiescentLease {
    /// Creates a lease that is valid while `needed` of the supports are current. It is public only
    /// for Esker's own crates.
    #[doc(hidden)]
    #[must_use]
    pub fn new(
        mut supports: Vec<Support>,
        needed: usize,
        lease: Duration,
        liveness: SharedLiveness,
    ) -> QuiescentLease {
        // Sort the supports, so that equal leases compare equal whatever the order of the replies.
        supports.sort_unstable();
        QuiescentLease { supports, needed, lease, liveness }
    }

    /// The lease of a leader that is the only voter.
    #[must_use]
    pub fn sole_voter(liveness: SharedLiveness) -> QuiescentLease {
        QuiescentLease { supports: Vec::new(), needed: 0, lease: Duration::ZERO, liveness }
    }

    /// The expiry of the lease according to the current state of store liveness. Until then the
    /// leader may serve reads locally.
    #[must_use]
    pub fn lease_until(&self) -> Time {
        match self.quorum_acked_at() {
            Some(Time(u64::MAX)) => Time(u64::MAX),
            sent => sent.map_or(Time(0), |sent| sent + self.lease),
        }
    }

    /// The send time of the newest liveness heartbeat that a majority has acknowledged within its
    /// support epochs. A sole voter needs no acknowledgement, so for it this is the maximum time.
    #[must_use]
    pub fn quorum_acked_at(&self) -> Option<Time> {
        if self.needed == 0 {
            return Some(Time(u64::MAX));
        }
        let mut sent: Vec<Time> =
            self.supports.iter().filter_map(|support| self.liveness.last_acked(*support)).collect();
        sent.sort_unstable_by(|a, b| b.cmp(a));
        sent.get(self.needed - 1).copied()
    }

    /// Whether the supports for which `counts` returns true form a majority together with the
    /// leader.
    #[must_use]
    pub fn has_majority(&self, counts: impl Fn(Support) -> bool) -> bool {
        self.supports.iter().filter(|support| counts(**support)).count() >= self.needed
    }

    /// Whether `support` is recent enough to back a lease at `now`. The result does not depend on
    /// the group, so it holds for all groups on the node.
    #[must_use]
    pub fn is_current(&self, support: Support, now: Time) -> bool {
        self.liveness.last_acked(support).is_some_and(|sent| now < sent + self.lease)
    }

    /// Picks just enough of the supports for which `counts` returns true to form a majority, or
    /// returns `None` if there are too few. The lease is valid for as long as all of them are
    /// [current](Self::is_current).
    #[must_use]
    pub fn majority(&self, counts: impl Fn(Support) -> bool) -> Option<Vec<Support>> {
        let current = self.supports.iter().copied().filter(|support| counts(*support));
        Some(current.take(self.needed).collect::<Vec<_>>()).filter(|all| all.len() == self.needed)
    }

    /// Whether the two leases rely on the same support.
    #[must_use]
    pub fn has_same_support(&self, other: &QuiescentLease) -> bool {
        (&self.supports, self.needed) == (&other.supports, other.needed)
    }
}

impl<R: LogReader> Group<R> {
    /// Lets this group quiesce when it is idle, relying on this store liveness.
    pub fn enable_quiescence(&mut self, liveness: SharedLiveness) {
        self.liveness = Some(liveness);
    }

    /// The lease of this leader while it is quiescent. As with [`Group::lease_until`], the driver
    /// must stop using an earlier result before it sends the messages of the next Ready.
    #[must_use]
    pub fn quiescent_lease(&self) -> Option<QuiescentLease> {
        let Role::Leader(leader) = &self.role else { return None };
        let quiesce = leader.quiesce.as_ref().filter(|quiesce| quiesce.is_complete)?;
        // The lease's other conditions cannot change while the leader is quiescent, so check them
        // once here.
        self.lease_until()?;
        let voters = &self.configuration.voters;
        let supporters = quiesce.supports.iter().filter(|(peer, _)| voters.contains(peer));
        let supports = supporters.map(|(_, support)| *support).collect();
        let (needed, liveness) = (voters.len() / 2, self.liveness.clone()?);
        Some(QuiescentLease::new(supports, needed, self.config.lease(), liveness))
    }

    /// Whether this peer is quiescent, so that it neither sends nor expects messages.
    #[must_use]
    pub fn is_quiescent(&self) -> bool {
        match &self.role {
            Role::Leader(leader) => leader.is_quiescent(),
            Role::Follower(_) => self.supported.is_some(),
            Role::Candidate(_) => false,
        }
    }

    /// Advances this peer's clock to `now` and polls store liveness, without acting on any
    /// deadline. Afterwards [`Group::progress`] is up to date, even for a quiescent leader.
    pub fn advance_clock(&mut self, now: Time) {
        self.advance(now);
    }

    /// For a quiescent leader, returns the followers that do not support it or whose nodes have
    /// been silent for an election timeout. [`Group::tick`] wakes the leader to ask them again. A
    /// driver that knows that their nodes are down may defer the tick until they are back.
    #[must_use]
    pub fn followers_without_support(&self, now: Time) -> Vec<PeerId> {
        let Role::Leader(leader) = &self.role else { return Vec::new() };
        let Some(quiesce) = leader.quiesce.as_ref().filter(|quiesce| quiesce.is_complete) else {
            return Vec::new();
        };
        let is_supporter = |peer: PeerId| {
            let support = quiesce.support(peer).zip(self.liveness.as_ref());
            let heard = support.and_then(|(support, liveness)| liveness.last_acked(support));
            heard.is_some_and(|sent| now - sent < self.config.election_timeout)
        };
        let others = leader.trackers.iter().map(|(peer, _)| *peer);
        others.filter(|peer| *peer != self.me.peer && !is_supporter(*peer)).collect()
    }

    /// Tells a new leader that a follower's node has already been silent for an election timeout.
    /// The leader can then quiesce without that follower, instead of sending heartbeats for another
    /// election timeout to discover the silence itself.
    pub fn mark_silent(&mut self, peer: PeerId) {
        let timeout = u64::try_from(self.config.election_timeout.as_nanos()).unwrap_or(u64::MAX);
        if let Role::Leader(leader) = &mut self.role
            && peer != self.me.peer
            && let Some(tracker) = leader.tracker_mut(peer)
        {
            tracker.mark_silent_since(Time(self.now.0.saturating_sub(timeout)));
        }
    }

    /// Updates this peer with what store liveness has learned since the last input. It runs as part
    /// of every input.
    pub(super) fn poll_liveness(&mut self) {
        let Some(liveness) = &self.liveness else { return };
        if let Role::Leader(leader) = &mut self.role
            && let Some(quiesce) = leader.quiesce.take()
        {
            let counts = quiesce.is_complete;
            bug!(KeepSupportAfterWake, counts = true);
            for (peer, support) in quiesce.supports.iter().filter(|_| counts) {
                if let (Some(sent), Some(tracker)) =
                    (liveness.last_acked(*support), leader.tracker_mut(*peer))
                {
                    tracker.on_liveness_ack(sent);
                }
            }
            leader.quiesce = Some(quiesce);
        }
        let Some(supported) = &self.supported else { return };
        let timeout = self.config.election_timeout;
        match liveness.support_status(supported.support, self.now) {
            SupportStatus::Active(heard) => {
                self.in_lease_until = self.in_lease_until.max(heard + timeout);
            }
            SupportStatus::Withdrawn(heard) => {
                self.supported = None;
                self.in_lease_until = self.in_lease_until.max(heard + timeout);
                // Count the random timeout from the last liveness heartbeat, so that the campaigns
                // after a node failure are spread out in time.
                let deadline = self.election_deadline();
                let deadline = heard + (deadline - self.now);
                if let Role::Follower(follower) = &mut self.role {
                    follower.deadline = deadline;
                }
            }
        }
    }

    /// Whether this leader may quiesce: it has no pending work, and every live follower has its
    /// whole log.
    fn may_quiesce(&self) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        let last = self.log.last_index();
        let own = self.me.peer;
        let has_all = |(peer, tracker): &(PeerId, Tracker)| {
            *peer == own || tracker.match_index() == last || !self.is_live(tracker.last_ack())
        };
        self.liveness.is_some()
            && self.config.check_quorum
            && !self.is_witness()
            && !self.configuration.is_joint()
            && leader.transfer.is_none()
            && !leader.lease_void
            && leader.reads.is_idle()
            && self.log.applied() == last
            && self.log.persisted() == last
            && leader.trackers.iter().all(has_all)
    }

    fn is_live(&self, last_ack: Time) -> bool {
        self.now - last_ack < self.config.election_timeout
    }

    /// If this leader may quiesce, asks its followers to do so, in place of the regular heartbeats.
    /// Returns whether it asked.
    pub(super) fn request_quiesce(&mut self) -> bool {
        if !self.may_quiesce() {
            return false;
        }
        let (last, last_term) = self.log.last();
        let (now, timeout) = (self.now, self.config.election_timeout);
        let node = self.liveness.as_ref().map_or(0, |liveness| liveness.node());
        let (group, from, term) = (self.me.group, self.me.peer, self.term);
        let Role::Leader(leader) = &mut self.role else { return false };
        // A new request invalidates the replies that are in flight. If replies took longer than a
        // heartbeat interval, the group would then never quiesce. So the same request is repeated
        // until its replies have arrived.
        let is_awaited = |quiesce: &QuiesceRound| {
            !quiesce.is_complete
                && leader.trackers.iter().any(|(peer, tracker)| {
                    *peer != from
                        && tracker.acked_sent() < quiesce.at
                        && now - tracker.last_ack() < timeout
                })
        };
        let asked =
            leader.quiesce.take().filter(|quiesce| is_awaited(quiesce)).unwrap_or_else(|| {
                Box::new(QuiesceRound { at: now, supports: Vec::new(), is_complete: false })
            });
        let stamp = Stamp { round: leader.round, sent: asked.at };
        leader.quiesce = Some(asked);
        for (to, tracker) in leader.trackers.iter_mut().filter(|(to, _)| *to != from) {
            let body = if now - tracker.last_ack() < timeout {
                tracker.record_commit_sent(last);
                MessageBody::Quiesce { last, last_term, node, stamp }
            } else {
                MessageBody::Heartbeat { commit: tracker.match_index().min(last), stamp }
            };
            self.outbox.send(Message { group, from, to: *to, term, body });
        }
        self.quiesce_if_supported();
        true
    }

    /// Handles a leader's request to quiesce, which also serves as a heartbeat.
    pub(super) fn on_quiesce(
        &mut self,
        from: PeerId,
        (last, last_term): (LogIndex, Term),
        node: u64,
        stamp: Stamp,
    ) -> Result<(), super::StepError> {
        self.learn_from_heartbeat(from, last)?;
        let has_all = self.installing.is_none() && self.log.last() == (last, last_term);
        let liveness = self.liveness.as_ref().filter(|_| has_all);
        let Some(epoch) = liveness.and_then(|liveness| liveness.support_for(node, self.now)) else {
            self.reply_as_follower(from, MessageBody::HeartbeatReply { stamp });
            return Ok(());
        };
        let support = Support { node, epoch };
        let term = self.term;
        // If an older request arrives late, keep the time of the newer one.
        let before = self
            .supported
            .take()
            .filter(|supported| (supported.leader, supported.term) == (from, term));
        let since = before.map_or(stamp.sent, |supported| supported.since.max(stamp.sent));
        self.supported = Some(Box::new(SupportedLeader { leader: from, term, support, since }));
        if bug!(QuiesceWithoutSupport) {
            self.supported = None;
        }
        self.shrink();
        let node = self.liveness.as_ref().map_or(0, |liveness| liveness.node());
        self.reply_as_follower(from, MessageBody::QuiesceReply { node, epoch, stamp });
        Ok(())
    }

    /// Records a follower's support, if this is the reply to the latest request.
    pub(super) fn on_quiesce_reply(&mut self, from: PeerId, support: Support, stamp: Stamp) {
        self.on_heartbeat_reply(from, stamp);
        let Role::Leader(leader) = &mut self.role else { return };
        let is_member = leader.tracker(from).is_some();
        if let Some(quiesce) = &mut leader.quiesce
            && quiesce.at == stamp.sent
            && is_member
        {
            quiesce.supports.retain(|(peer, _)| *peer != from);
            quiesce.supports.push((from, support));
            self.quiesce_if_supported();
        }
        self.wake_for(from);
    }

    /// Quiesces if every live follower supports this leader, and the supporters form a majority
    /// together with it.
    fn quiesce_if_supported(&mut self) {
        if !self.may_quiesce() {
            return;
        }
        let own = self.me.peer;
        let Role::Leader(leader) = &self.role else { return };
        let support = |peer| leader.quiesce.as_ref().and_then(|quiesce| quiesce.support(peer));
        let is_supporter = |peer| peer == own || support(peer).is_some();
        let waits = |(peer, tracker): &(PeerId, Tracker)| {
            !is_supporter(*peer) && self.is_live(tracker.last_ack())
        };
        if leader.trackers.iter().any(waits)
            || quorum::tally(&self.configuration, |peer| Some(is_supporter(peer))) != Tally::Won
        {
            return;
        }
        if let Role::Leader(leader) = &mut self.role
            && let Some(quiesce) = &mut leader.quiesce
        {
            quiesce.is_complete = true;
        }
        self.shrink();
    }

    /// Wakes this leader if it is quiescent. From now on only the followers' own replies count
    /// towards the lease, because the leader's next message ends their support.
    pub(super) fn wake(&mut self) {
        let due = self.now + self.config.heartbeat_interval;
        let Role::Leader(leader) = &mut self.role else { return };
        if leader.is_quiescent() {
            leader.heartbeat_due = due;
            // Recompute the quorum deadline. The old one may have passed long ago, and would demand
            // an immediate tick.
            let heard = leader.quorum_heard_at(&self.configuration, self.me.peer, self.now);
            leader.quorum_due = heard + self.config.election_timeout;
        }
        if bug!(KeepSupportAfterWake)
            && let Some(quiesce) = &mut leader.quiesce
        {
            quiesce.is_complete = false;
            return;
        }
        leader.quiesce = None;
    }

    /// Wakes this leader if `follower` is live but not quiescent, because such a follower expects
    /// heartbeats.
    pub(super) fn wake_for(&mut self, follower: PeerId) {
        if let Role::Leader(leader) = &self.role
            && let Some(quiesce) = leader.quiesce.as_ref().filter(|quiesce| quiesce.is_complete)
            && leader.tracker(follower).is_some()
            && quiesce.support(follower).is_none()
        {
            self.wake();
        }
    }

    /// Returns whether this leader stays quiescent. It wakes if its lease no longer has enough
    /// support. It also wakes to repeat its request to followers that were left out or have fallen
    /// silent, because they may be back but unable to campaign.
    pub(super) fn stay_quiescent_or_wake(&mut self) -> bool {
        let (own, now) = (self.me.peer, self.now);
        let Role::Leader(leader) = &self.role else { return false };
        let Some(quiesce) = leader.quiesce.as_ref().filter(|quiesce| quiesce.is_complete) else {
            return false;
        };
        let heard = leader.quorum_heard_at(&self.configuration, own, now);
        let is_silent =
            |(peer, tracker): &(PeerId, Tracker)| *peer != own && !self.is_live(tracker.last_ack());
        if self.is_live(heard)
            && (self.is_live(quiesce.at) || !leader.trackers.iter().any(is_silent))
        {
            return true;
        }
        self.wake();
        if let Role::Leader(leader) = &mut self.role {
            leader.heartbeat_due = self.now;
        }
        false
    }

    /// Ends this peer's support if `message` shows that the supported leader has woken or no longer
    /// leads its term.
    pub(super) fn end_support_on(&mut self, message: &Message) {
        let Some(supported) = &self.supported else { return };
        if let MessageBody::PreVote { last_index, last_term, .. }
        | MessageBody::Vote { last_index, last_term, .. } = &message.body
            && *last_term >= supported.term
            && (*last_term, *last_index) > (self.log.last().1, self.log.last().0)
        {
            // The candidate has entries that this peer lacks. They were appended after the leader
            // woke, or by a later leader.
            self.supported = None;
            return;
        }
        if message.from != supported.leader {
            return;
        }
        let woke = match &message.body {
            // This peer had the whole log when its support began, so a new entry proves that the
            // leader woke. The send time cannot show that if the entry was proposed at the same
            // instant as the request to quiesce. And if the entry removes the leader, no later
            // message will come.
            MessageBody::Append { prev_index, entries, .. }
                if prev_index.0.saturating_add(entries.len() as u64) > self.log.last_index().0 =>
            {
                message.term == supported.term
            }
            MessageBody::Append { stamp, .. }
            | MessageBody::Heartbeat { stamp, .. }
            | MessageBody::Quiesce { stamp, .. } => {
                let is_later = stamp.sent > supported.since;
                bug!(EndSupportOnOldMessage, is_later = true);
                message.term == supported.term && is_later
            }
            // A leader that sends TimeoutNow has given up its lease for the rest of the term.
            MessageBody::TimeoutNow => message.term == supported.term,
            _ => false,
        };
        let sender_term = match message.body {
            // A leader never asks for pre-votes, so the sender no longer leads the term before the
            // requested one.
            MessageBody::PreVote { .. } => message.term,
            _ => message.sender_term(),
        };
        if woke || sender_term > supported.term {
            self.supported = None;
        }
    }

    /// Ends the support for the leader of an earlier term. It is called when this peer follows a
    /// newer leader or becomes leader itself.
    pub(super) fn end_support_of_older_term(&mut self) {
        self.supported = self.supported.take().filter(|supported| supported.term >= self.term);
    }
}
