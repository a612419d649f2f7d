//! Quiescence: an idle group sends no messages, and its leader keeps its lease.
//!
//! A leader whose log every live follower has asks them to quiesce. A follower that agrees
//! *supports* the leader: it hears the leader whenever its node hears the leader's node. Until the
//! leader wakes, it counts the acknowledged liveness heartbeats between the two nodes as replies of
//! that follower. See `docs/design/quiescence.md`.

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

/// The leader that this peer supports, and that may be quiescent. Support outlives changes of role
/// and of term, because the leader counts on it until the leader knows better.
#[derive(Clone, Copy, Debug)]
pub(super) struct SupportedLeader {
    leader: PeerId,
    /// The term of that leader, which is not above this peer's.
    pub term: Term,
    /// This node's support for the leader's node.
    support: Support,
    /// When the leader asked, by its own clock. What it sent later, it sent awake.
    since: Time,
}

crate::impl_prefetch!(SupportedLeader);

/// The lease of a quiescent leader, which store liveness renews.
#[derive(Clone, Debug)]
pub struct QuiescentLease {
    /// The support of the nodes whose voters support this leader.
    supports: Vec<Support>,
    /// How many of them are a majority with the leader.
    needed: usize,
    /// How long a lease lasts from when a liveness heartbeat was sent.
    lease: Duration,
    liveness: SharedLiveness,
}

impl QuiescentLease {
    /// A lease that lasts while `needed` of the supports are current. For Esker's own crates.
    #[doc(hidden)]
    #[must_use]
    pub fn new(
        mut supports: Vec<Support>,
        needed: usize,
        lease: Duration,
        liveness: SharedLiveness,
    ) -> QuiescentLease {
        // The order of the replies must not make it another lease.
        supports.sort_unstable();
        QuiescentLease { supports, needed, lease, liveness }
    }

    /// The lease of a leader that is the only voter.
    #[must_use]
    pub fn sole_voter(liveness: SharedLiveness) -> QuiescentLease {
        QuiescentLease { supports: Vec::new(), needed: 0, lease: Duration::ZERO, liveness }
    }

    /// The end of the time in which the leader may serve reads from its own state, as the nodes
    /// know it now.
    #[must_use]
    pub fn lease_until(&self) -> Time {
        match self.quorum_acked_at() {
            Some(Time(u64::MAX)) => Time(u64::MAX),
            sent => sent.map_or(Time(0), |sent| sent + self.lease),
        }
    }

    /// When the newest liveness heartbeat was sent that a majority has replied to in its support epochs.
    /// The end of time for a sole voter, which needs no reply.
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

    /// Whether the support that `counts` accepts is a majority with the leader.
    #[must_use]
    pub fn has_majority(&self, counts: impl Fn(Support) -> bool) -> bool {
        self.supports.iter().filter(|support| counts(**support)).count() >= self.needed
    }

    /// Whether this support counts for a lease at this time. That is the same for all groups of a
    /// node.
    #[must_use]
    pub fn is_current(&self, support: Support, now: Time) -> bool {
        self.liveness.last_acked(support).is_some_and(|sent| now < sent + self.lease)
    }

    /// A majority of the support that `counts` accepts, which keeps the lease for as long as all of it
    /// is [current](Self::is_current). `None` if there is too little.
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

    /// The lease of this leader, while it is quiescent. As with [`Group::lease_until`], an earlier
    /// result must not be used any more when the messages of the next Ready are sent.
    #[must_use]
    pub fn quiescent_lease(&self) -> Option<QuiescentLease> {
        let Role::Leader(leader) = &self.role else { return None };
        let quiesce = leader.quiesce.as_ref().filter(|quiesce| quiesce.is_complete)?;
        // The lease's other conditions hold for as long as it is quiescent.
        self.lease_until()?;
        let voters = &self.configuration.voters;
        let supporters = quiesce.supports.iter().filter(|(peer, _)| voters.contains(peer));
        let supports = supporters.map(|(_, support)| *support).collect();
        let (needed, liveness) = (voters.len() / 2, self.liveness.clone()?);
        Some(QuiescentLease::new(supports, needed, self.config.lease(), liveness))
    }

    /// Whether this peer expects no message, and sends none.
    #[must_use]
    pub fn is_quiescent(&self) -> bool {
        match &self.role {
            Role::Leader(leader) => leader.is_quiescent(),
            Role::Follower(_) => self.supported.is_some(),
            Role::Candidate(_) => false,
        }
    }

    /// Moves this peer's clock to `now`, and polls store liveness, but acts on no deadline. After
    /// that [`Group::progress`] is as of now, also for a quiescent leader.
    pub fn advance_clock(&mut self, now: Time) {
        self.advance(now);
    }

    /// Of a quiescent leader: the followers that do not support it, and those whose nodes have been
    /// silent for an election timeout. [`Group::tick`] wakes the leader to ask them again. A driver
    /// that knows that their nodes are down may defer that until they are back.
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

    /// Tells a new leader that the node of a follower has been silent for an election timeout. The
    /// leader quiesces without that follower, and does not send heartbeats for another election
    /// timeout to find out the same.
    pub fn mark_silent(&mut self, peer: PeerId) {
        let timeout = u64::try_from(self.config.election_timeout.as_nanos()).unwrap_or(u64::MAX);
        if let Role::Leader(leader) = &mut self.role
            && peer != self.me.peer
            && let Some(tracker) = leader.tracker_mut(peer)
        {
            tracker.mark_silent_since(Time(self.now.0.saturating_sub(timeout)));
        }
    }

    /// Takes what store liveness has learned since the last input. Part of every input.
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
                // Counted from the last liveness heartbeat, so that the campaigns after the loss of
                // a node are spread.
                let deadline = self.election_deadline();
                let deadline = heard + (deadline - self.now);
                if let Role::Follower(follower) = &mut self.role {
                    follower.deadline = deadline;
                }
            }
        }
    }

    /// Whether this leader has nothing to do, and all that its live followers lack is to know it.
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

    /// The heartbeats of a leader that has nothing to do: they ask the followers to quiesce.
    /// Returns whether this is such a leader.
    pub(super) fn request_quiesce(&mut self) -> bool {
        if !self.may_quiesce() {
            return false;
        }
        let (last, last_term) = self.log.last();
        let (now, timeout) = (self.now, self.config.election_timeout);
        let node = self.liveness.as_ref().map_or(0, |liveness| liveness.node());
        let (group, from, term) = (self.me.group, self.me.peer, self.term);
        let Role::Leader(leader) = &mut self.role else { return false };
        // A newer request voids the replies that are on their way. If they took longer than a heartbeat
        // interval, the group would never quiesce. So a request is repeated until it has its replies.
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

    /// Handles a leader's request to quiesce. It is a heartbeat, too.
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
        // Where an older request comes late, the newer one counts.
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

    /// Quiesces if every live follower supports this leader, and they are a majority with it.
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

    /// Wakes this leader, if it is quiescent. From now on only the followers' own replies count:
    /// what this leader sends next ends their support.
    pub(super) fn wake(&mut self) {
        let due = self.now + self.config.heartbeat_interval;
        let Role::Leader(leader) = &mut self.role else { return };
        if leader.is_quiescent() {
            leader.heartbeat_due = due;
            // The last check of the quorum may be long ago, and would ask for a tick at once.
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

    /// Wakes this leader for a follower that is live and not quiescent, so that it expects to hear
    /// more.
    pub(super) fn wake_for(&mut self, follower: PeerId) {
        if let Role::Leader(leader) = &self.role
            && let Some(quiesce) = leader.quiesce.as_ref().filter(|quiesce| quiesce.is_complete)
            && leader.tracker(follower).is_some()
            && quiesce.support(follower).is_none()
        {
            self.wake();
        }
    }

    /// Returns whether this leader stays quiescent. It wakes if its lease has too little support by
    /// now, and to ask again those followers that were left out or have fallen silent: they may be
    /// back and unable to campaign.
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

    /// Ends the support for a leader that has woken, or does not lead its term any more, as it says
    /// itself.
    pub(super) fn end_support_on(&mut self, message: &Message) {
        let Some(supported) = &self.supported else { return };
        if let MessageBody::PreVote { last_index, last_term, .. }
        | MessageBody::Vote { last_index, last_term, .. } = &message.body
            && *last_term >= supported.term
            && (*last_term, *last_index) > (self.log.last().1, self.log.last().0)
        {
            // What this peer does not have came after the leader had woken, or was led by a later
            // one.
            self.supported = None;
            return;
        }
        if message.from != supported.leader {
            return;
        }
        let woke = match &message.body {
            // This peer had all entries when its support began. A new one may have come at the very
            // moment of the request, so that the times say nothing. If it removes the leader, no
            // later message comes.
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
            // It has given up its lease for the rest of the term.
            MessageBody::TimeoutNow => message.term == supported.term,
            _ => false,
        };
        let sender_term = match message.body {
            // A leader asks for no votes, so it does not lead the term before the one that it asks
            // for.
            MessageBody::PreVote { .. } => message.term,
            _ => message.sender_term(),
        };
        if woke || sender_term > supported.term {
            self.supported = None;
        }
    }

    /// Ends the support for an earlier leader, because this peer follows a later one, or leads.
    pub(super) fn end_support_of_older_term(&mut self) {
        self.supported = self.supported.take().filter(|supported| supported.term >= self.term);
    }
}
