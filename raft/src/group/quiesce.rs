//! Groups at rest send nothing: see `docs/design/quiescence.md`.
//!
//! A leader whose log every live follower has asks them to rest with it. Each follower that agrees is
//! *bound*: it hears its leader when its node hears the leader's node. The leader counts the answered
//! beats of the two nodes as answers of the follower, until the leader wakes.

use std::time::Duration;

use esker_mutants::bug;

use super::Group;
use super::role::Role;
use crate::liveness::{SharedLiveness, Support, SupportStatus};
use crate::log::LogReader;
use crate::message::{Message, MessageBody, Stamp};
use crate::progress::Follow;
use crate::quorum::{self, Tally};
use crate::types::{LogIndex, PeerId, Term, Time};

/// What binds this peer to a leader that may rest. It outlives changes of role and of term, because
/// the leader counts on it until the leader knows better.
#[derive(Clone, Copy, Debug)]
pub(super) struct Bond {
    leader: PeerId,
    /// The term of that leader.
    term: Term,
    /// What this node promises the leader's.
    promise: Support,
    /// When the leader asked, by its own clock. What it sent later, it sent awake.
    since: Time,
}

/// What a leader knows of its followers since it has asked them to rest.
#[derive(Debug)]
pub(super) struct AskedToRest {
    /// When that was.
    at: Time,
    /// What the nodes of the followers that agreed have promised.
    promises: Vec<(PeerId, Support)>,
    /// Enough have agreed.
    pub has_begun: bool,
}

impl AskedToRest {
    fn promise(&self, peer: PeerId) -> Option<Support> {
        self.promises.iter().find(|(other, _)| *other == peer).map(|(_, promise)| *promise)
    }
}

/// What the lease of a leader at rest rests on.
#[derive(Clone, Debug)]
pub struct QuiescentLease {
    /// The promises of the voters that are bound to this leader.
    promises: Vec<Support>,
    /// How many of them are a majority with the leader.
    needed: usize,
    /// How long a lease lasts from when a beat was sent.
    lease: Duration,
    liveness: SharedLiveness,
}

impl QuiescentLease {
    /// That of a leader that is the only voter.
    #[must_use]
    pub fn sole_voter(liveness: SharedLiveness) -> QuiescentLease {
        QuiescentLease { promises: Vec::new(), needed: 0, lease: Duration::ZERO, liveness }
    }

    /// The end of the time in which the leader may serve reads from its own state, as the nodes know it
    /// now.
    #[must_use]
    pub fn lease_until(&self) -> Time {
        if self.needed == 0 {
            // It is the only voter.
            return Time(u64::MAX);
        }
        let mut sent: Vec<Time> =
            self.promises.iter().filter_map(|promise| self.liveness.last_acked(*promise)).collect();
        sent.sort_unstable_by(|a, b| b.cmp(a));
        sent.get(self.needed - 1).map_or(Time(0), |sent| *sent + self.lease)
    }

    /// Whether a promise counts for a lease at this time. That is the same for all groups of a node.
    #[must_use]
    pub fn is_current(&self, promise: Support, now: Time) -> bool {
        self.liveness.last_acked(promise).is_some_and(|sent| now < sent + self.lease)
    }

    /// Promises that [count](Self::is_current) now, and keep the lease for as long as they all do. `None` where
    /// there are too few.
    #[must_use]
    pub fn majority(&self, now: Time) -> Option<Vec<Support>> {
        let counting =
            self.promises.iter().copied().filter(|promise| self.is_current(*promise, now));
        Some(counting.take(self.needed).collect::<Vec<_>>()).filter(|all| all.len() == self.needed)
    }

    /// Whether the two rest on the same.
    #[must_use]
    pub fn has_same_support(&self, other: &QuiescentLease) -> bool {
        (&self.promises, self.needed) == (&other.promises, other.needed)
    }
}

impl<R: LogReader> Group<R> {
    /// Lets this group rest when it has nothing to do, on what the nodes say to each other.
    pub fn enable_quiescence(&mut self, liveness: SharedLiveness) {
        self.liveness = Some(liveness);
    }

    /// While this leader rests: what its lease rests on. As with [`Group::lease_until`], an earlier
    /// result must not be used any more when the messages of the next Ready are sent.
    #[must_use]
    pub fn quiescent_lease(&self) -> Option<QuiescentLease> {
        let Role::Leader(leader) = &self.role else { return None };
        let rest = leader.rest.as_ref().filter(|rest| rest.has_begun)?;
        // The lease's other conditions hold for as long as it rests.
        self.lease_until()?;
        let voters = &self.configuration.voters;
        let bound = rest.promises.iter().filter(|(peer, _)| voters.contains(peer));
        Some(QuiescentLease {
            promises: bound.map(|(_, promise)| *promise).collect(),
            needed: voters.len() / 2,
            lease: self.config.lease(),
            liveness: self.liveness.clone()?,
        })
    }

    /// Whether this peer expects no message, and sends none.
    #[must_use]
    pub fn is_quiescent(&self) -> bool {
        match &self.role {
            Role::Leader(leader) => leader.rests(),
            Role::Follower(_) => self.bond.is_some(),
            Role::Candidate(_) => false,
        }
    }

    /// Moves this peer's clock to `now`, and takes what the nodes have said to each other, but acts on no
    /// deadline. After that [`Group::progress`] is as of now, also for a leader at rest.
    pub fn advance_clock(&mut self, now: Time) {
        self.advance(now);
    }

    /// Of a leader at rest: the followers that do not rest with it, and those whose nodes have not answered
    /// for an election timeout. [`Group::tick`] wakes the leader to take them along. A driver that knows
    /// that their nodes are away may leave that until they are back.
    #[must_use]
    pub fn followers_without_support(&self, now: Time) -> Vec<PeerId> {
        let Role::Leader(leader) = &self.role else { return Vec::new() };
        let Some(rest) = leader.rest.as_ref().filter(|rest| rest.has_begun) else {
            return Vec::new();
        };
        let answers = |peer: PeerId| {
            let promise = rest.promise(peer).zip(self.liveness.as_ref());
            let heard = promise.and_then(|(promise, liveness)| liveness.last_acked(promise));
            heard.is_some_and(|sent| now - sent < self.config.election_timeout)
        };
        let others = leader.follows.iter().map(|(peer, _)| *peer);
        others.filter(|peer| *peer != self.me.peer && !answers(*peer)).collect()
    }

    /// Tells a new leader that the node of a follower has not answered for an election timeout. The leader rests
    /// without that follower, and does not send heartbeats for another election timeout to find out the same.
    pub fn mark_silent(&mut self, peer: PeerId) {
        let timeout = u64::try_from(self.config.election_timeout.as_nanos()).unwrap_or(u64::MAX);
        if let Role::Leader(leader) = &mut self.role
            && peer != self.me.peer
            && let Some(follow) = leader.follow_mut(peer)
        {
            follow.silent_since(Time(self.now.0.saturating_sub(timeout)));
        }
    }

    /// Takes what the nodes have said to each other since the last input. Part of every input.
    pub(super) fn hear_nodes(&mut self) {
        let Some(liveness) = &self.liveness else { return };
        if let Role::Leader(leader) = &mut self.role
            && let Some(rest) = leader.rest.take()
        {
            let counts = rest.has_begun;
            bug!(KeepSupportAfterWake, counts = true);
            for (peer, promise) in rest.promises.iter().filter(|_| counts) {
                if let (Some(sent), Some(follow)) =
                    (liveness.last_acked(*promise), leader.follow_mut(*peer))
                {
                    follow.heard_beat(sent);
                }
            }
            leader.rest = Some(rest);
        }
        let Some(bond) = &self.bond else { return };
        let timeout = self.config.election_timeout;
        match liveness.support_status(bond.promise, self.now) {
            SupportStatus::Active(heard) => {
                self.loyal_until = self.loyal_until.max(heard + timeout)
            }
            SupportStatus::Withdrawn(heard) => {
                self.bond = None;
                self.loyal_until = self.loyal_until.max(heard + timeout);
                // Counted from the last beat, so that the campaigns after the loss of a node are spread.
                let deadline = self.election_deadline();
                let deadline = heard + (deadline - self.now);
                if let Role::Follower(follower) = &mut self.role {
                    follower.deadline = deadline;
                }
            }
        }
    }

    /// Whether this leader has nothing to do, and all that its live followers lack is to know it.
    fn may_rest(&self) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        let last = self.log.last_index();
        let own = self.me.peer;
        let has_all = |(peer, follow): &(PeerId, Follow)| {
            *peer == own || follow.match_index() == last || !self.is_live(follow.last_ack())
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
            && leader.follows.iter().all(has_all)
    }

    fn is_live(&self, last_ack: Time) -> bool {
        self.now - last_ack < self.config.election_timeout
    }

    /// The heartbeats of a leader that has nothing to do: they ask the followers to rest. Returns
    /// whether this is such a leader.
    pub(super) fn ask_to_rest(&mut self) -> bool {
        if !self.may_rest() {
            return false;
        }
        let (last, last_term) = self.log.last();
        let (now, timeout) = (self.now, self.config.election_timeout);
        let node = self.liveness.as_ref().map_or(0, |liveness| liveness.node());
        let (group, from, term) = (self.me.group, self.me.peer, self.term);
        let Role::Leader(leader) = &mut self.role else { return false };
        let stamp = Stamp { round: leader.round, sent: now };
        let asked = AskedToRest { at: now, promises: Vec::new(), has_begun: false };
        leader.rest = Some(Box::new(asked));
        for (to, follow) in leader.follows.iter_mut().filter(|(to, _)| *to != from) {
            let body = if now - follow.last_ack() < timeout {
                follow.told_commit(last);
                MessageBody::Quiesce { last, last_term, node, stamp }
            } else {
                MessageBody::Heartbeat { commit: follow.match_index().min(last), stamp }
            };
            self.outbox.send(Message { group, from, to: *to, term, body });
        }
        self.rest_if_bound();
        true
    }

    /// Handles a leader's wish to rest. It is a heartbeat, too.
    pub(super) fn on_rest(
        &mut self,
        from: PeerId,
        (last, last_term): (LogIndex, Term),
        node: u64,
        stamp: Stamp,
    ) -> Result<(), super::StepError> {
        self.learn_from_heartbeat(from, last)?;
        let has_all = self.installing.is_none() && self.log.last() == (last, last_term);
        let promised = self.liveness.as_ref().filter(|_| has_all);
        let Some(number) = promised.and_then(|liveness| liveness.support_for(node, self.now))
        else {
            self.answer_as_follower(from, MessageBody::HeartbeatReply { stamp });
            return Ok(());
        };
        let promise = Support { node, number };
        let term = self.term;
        // Where an older question comes late, the newer one counts.
        let before = self.bond.take().filter(|bond| (bond.leader, bond.term) == (from, term));
        let since = before.map_or(stamp.sent, |bond| bond.since.max(stamp.sent));
        self.bond = Some(Box::new(Bond { leader: from, term, promise, since }));
        if bug!(QuiesceWithoutSupport) {
            self.bond = None;
        }
        self.shrink();
        let node = self.liveness.as_ref().map_or(0, |liveness| liveness.node());
        self.answer_as_follower(from, MessageBody::QuiesceReply { node, number, stamp });
        Ok(())
    }

    /// A follower rests from now on, if this is the answer to the last question.
    pub(super) fn on_rest_reply(&mut self, from: PeerId, promise: Support, stamp: Stamp) {
        self.on_heartbeat_reply(from, stamp);
        let Role::Leader(leader) = &mut self.role else { return };
        let is_member = leader.follow(from).is_some();
        if let Some(rest) = &mut leader.rest
            && rest.at == stamp.sent
            && is_member
        {
            rest.promises.retain(|(peer, _)| *peer != from);
            rest.promises.push((from, promise));
            self.rest_if_bound();
        }
        self.wake_for(from);
    }

    /// Rests if every live follower does, and those that do are a majority with this leader.
    fn rest_if_bound(&mut self) {
        if !self.may_rest() {
            return;
        }
        let own = self.me.peer;
        let Role::Leader(leader) = &self.role else { return };
        let promise = |peer| leader.rest.as_ref().and_then(|rest| rest.promise(peer));
        let is_bound = |peer| peer == own || promise(peer).is_some();
        let waits =
            |(peer, follow): &(PeerId, Follow)| !is_bound(*peer) && self.is_live(follow.last_ack());
        if leader.follows.iter().any(waits)
            || quorum::tally(&self.configuration, |peer| Some(is_bound(peer))) != Tally::Won
        {
            return;
        }
        if let Role::Leader(leader) = &mut self.role
            && let Some(rest) = &mut leader.rest
        {
            rest.has_begun = true;
        }
        self.shrink();
    }

    /// Wakes this leader, if it rests. From now on only the followers' own answers count: what this
    /// leader sends next frees them.
    pub(super) fn wake(&mut self) {
        let due = self.now + self.config.heartbeat_interval;
        let Role::Leader(leader) = &mut self.role else { return };
        if leader.rests() {
            leader.heartbeat_due = due;
        }
        if bug!(KeepSupportAfterWake)
            && let Some(rest) = &mut leader.rest
        {
            rest.has_begun = false;
            return;
        }
        leader.rest = None;
    }

    /// Wakes this leader for a follower that lives and does not rest, so that it expects to hear more.
    pub(super) fn wake_for(&mut self, follower: PeerId) {
        if let Role::Leader(leader) = &self.role
            && let Some(rest) = leader.rest.as_ref().filter(|rest| rest.has_begun)
            && leader.follow(follower).is_some()
            && rest.promise(follower).is_none()
        {
            self.wake();
        }
    }

    /// Whether this leader rests on. It wakes if its lease rests on too few promises by now, and tries again
    /// to take along those that it left out, or that have left: they may be back and unable to campaign.
    pub(super) fn rests_on(&mut self) -> bool {
        let (own, now) = (self.me.peer, self.now);
        let Role::Leader(leader) = &self.role else { return false };
        let Some(rest) = leader.rest.as_ref().filter(|rest| rest.has_begun) else { return false };
        let heard = quorum::reached(&self.configuration, |peer| {
            if peer == own { now } else { leader.follow(peer).map_or(Time(0), |f| f.last_ack()) }
        });
        let is_away =
            |(peer, follow): &(PeerId, Follow)| *peer != own && !self.is_live(follow.last_ack());
        if self.is_live(heard) && (self.is_live(rest.at) || !leader.follows.iter().any(is_away)) {
            return true;
        }
        self.wake();
        if let Role::Leader(leader) = &mut self.role {
            leader.heartbeat_due = self.now;
        }
        false
    }

    /// Ends the bond to a leader that has woken, or does not lead its term any more, as it says itself.
    pub(super) fn free_by(&mut self, message: &Message) {
        let Some(bond) = &self.bond else { return };
        if let MessageBody::PreVote { last_index, last_term, .. }
        | MessageBody::Vote { last_index, last_term, .. } = &message.body
            && *last_term >= bond.term
            && (*last_term, *last_index) > (self.log.last().1, self.log.last().0)
        {
            // What this peer does not have came after the leader had woken, or was led by a later one.
            self.bond = None;
            return;
        }
        if message.from != bond.leader {
            return;
        }
        let woke = match &message.body {
            // This peer had all entries when it was bound. A new one may have come at the very moment of the
            // question, so that the times say nothing. If it removes the leader, no later message comes.
            MessageBody::Append { prev_index, entries, .. }
                if prev_index.0.saturating_add(entries.len() as u64) > self.log.last_index().0 =>
            {
                message.term == bond.term
            }
            MessageBody::Append { stamp, .. }
            | MessageBody::Heartbeat { stamp, .. }
            | MessageBody::Quiesce { stamp, .. } => {
                let is_later = stamp.sent > bond.since;
                bug!(EndSupportOnOldMessage, is_later = true);
                message.term == bond.term && is_later
            }
            // It has given up its lease for the rest of the term.
            MessageBody::TimeoutNow => message.term == bond.term,
            _ => false,
        };
        let spoke_in = match message.body {
            // A leader asks for no votes, so it does not lead the term before the one that it asks for.
            MessageBody::PreVote { .. } => message.term,
            _ => message.sender_term(),
        };
        if woke || spoke_in > bond.term {
            self.bond = None;
        }
    }

    /// Ends the bond to an earlier leader, because this peer follows a later one, or leads.
    pub(super) fn free_by_later_leader(&mut self) {
        self.bond = self.bond.take().filter(|bond| bond.term >= self.term);
    }
}
