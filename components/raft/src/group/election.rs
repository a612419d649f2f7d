//! Elections: campaigns and votes (Raft §5.2, §5.4.1), pre-votes (dissertation §9.6), and leader
//! stickiness (§4.2.3). A peer gives one vote in a term, and sends it only when it is durable.

use std::time::Duration;

use esker_mutants::bug;

use super::Group;
use super::role::{Candidate, Follower, Role};
use crate::config::{Config, MAX_PRIORITY_DELAY_TIMEOUTS, WITNESS_DELAY_TIMEOUTS};
use crate::log::LogReader;
use crate::message::{CommitPoint, Message, MessageBody};
use crate::mix;
use crate::quorum::{self, Tally};
use crate::types::{LogIndex, PeerId, Term, Time};

impl<R: LogReader> Group<R> {
    /// Starts a campaign as if the election timeout had expired. Does nothing if this peer is the
    /// leader, is bound by its promise to a live leader, or is not eligible to lead.
    pub fn campaign(&mut self, now: Time) {
        self.advance(now);
        if !self.is_in_lease() && self.is_electable() {
            self.start_campaign();
        }
    }

    pub(super) fn start_campaign(&mut self) {
        if self.config.pre_vote {
            self.request_pre_votes();
        } else {
            self.request_votes(false);
        }
    }

    /// Whether this peer is a leader or follows a live one, and therefore refuses to vote for
    /// another peer.
    pub(super) fn is_in_lease(&self) -> bool {
        if bug!(VoteInLease) {
            return false;
        }
        self.config.check_quorum
            && (self.now < self.in_lease_until || matches!(self.role, Role::Leader(_)))
    }

    /// Whether this peer can ever become leader in its configuration.
    pub(super) fn is_promotable(&self) -> bool {
        self.configuration.is_voter(self.me.peer)
    }

    /// Whether this peer is a witness, which votes but stores no data. A witness leads only to
    /// transfer leadership. It must be able to lead, because an entry that a failed leader
    /// committed together with the witness may be in no other log. The witness would then refuse
    /// its vote to all other peers, and none of them could be elected without it.
    pub(super) fn is_witness(&self) -> bool {
        self.configuration.is_witness(self.me.peer)
    }

    /// Whether this peer may campaign now. Configurations take effect when they are applied. So a
    /// peer that knows of a committed change and has not applied it would count its votes in an old
    /// configuration. That configuration may be two changes old, and share no voter with the
    /// current one. See `membership`.
    pub(super) fn is_electable(&self) -> bool {
        let changes_end = self.log.commit().min(self.log.change_horizon());
        let knows_members = self.log.applied() >= changes_end;
        bug!(CampaignBeforeConfChangeApplied, knows_members = true);
        self.is_promotable() && self.installing.is_none() && knows_members
    }

    fn request_pre_votes(&mut self) {
        let (last_index, last_term) = self.log.last();
        self.become_candidate(true, vec![(self.me.peer, true)]);
        let (term, commit) = (self.term.next(), self.commit_point());
        for to in self.other_voters() {
            let body = MessageBody::PreVote { last_index, last_term, commit };
            self.outbox.send(Message { term, ..self.message(to, body) });
        }
        self.count_votes();
    }

    pub(super) fn request_votes(&mut self, transfer: bool) {
        assert!(self.is_promotable(), "peer {} would campaign, but is no voter", self.me.peer);
        self.term = self.term.next();
        self.vote = Some(self.me.peer);
        // The candidate's own vote counts when it is durable, like any other.
        let votes = Vec::new();
        bug!(CampaignBeforeSync, votes = vec![(self.me.peer, true)]);
        self.become_candidate(false, votes);
        let ((last_index, last_term), commit) = (self.log.last(), self.commit_point());
        for to in self.other_voters() {
            let body = MessageBody::Vote { last_index, last_term, transfer, commit };
            let message = self.message(to, body);
            // The request promises that this log and this vote exist. If it were sent earlier, a
            // crash could bring the candidate back in the same term with a shorter log. The
            // candidate could then be elected by replies that were meant for the longer log.
            if bug!(CampaignBeforeSync) {
                self.outbox.send(message);
                continue;
            }
            self.outbox.send_after_persist(message);
        }
    }

    fn become_candidate(&mut self, pre: bool, votes: Vec<(PeerId, bool)>) {
        let deadline = match (pre, self.is_witness()) {
            (true, false) => self.pre_vote_retry_deadline(),
            // Peers with a higher priority have had their chance to go first, so a candidate waits
            // only the usual time before its next attempt. Otherwise a peer that has a short
            // timeout but cannot win could keep pre-empting a peer with a long timeout.
            (false, false) => self.deadline_after(0),
            (_, true) => self.deadline_after(WITNESS_DELAY_TIMEOUTS),
        };
        self.set_role(Role::Candidate(Candidate { pre, votes, deadline }));
    }

    fn other_voters(&self) -> Vec<PeerId> {
        let own = self.me.peer;
        let peers = self.configuration.peers();
        peers.filter(|peer| *peer != own && self.configuration.is_voter(*peer)).collect()
    }

    /// Whether a log that ends at `last` is at least as up-to-date as ours (Raft §5.4.1).
    fn is_up_to_date(&self, last: (Term, LogIndex)) -> bool {
        if bug!(VoteForStaleLog) {
            return true;
        }
        let (index, term) = self.log.last();
        last >= (term, index)
    }

    /// The commit point that this peer sends to others in an election.
    pub(super) fn commit_point(&self) -> CommitPoint {
        let index = self.log.commit();
        self.log.term(index).map_or(CommitPoint::default(), |term| CommitPoint { index, term })
    }

    /// Advances the commit index to a commit point from another peer, if this log has that entry.
    pub(super) fn learn_commit(&mut self, commit: CommitPoint) {
        let leads = matches!(self.role, Role::Leader(_));
        if leads || self.installing.is_some() || commit.index <= self.log.commit() {
            return;
        }
        if self.log.matches(commit.index, commit.term) {
            self.log.commit_to(commit.index);
            if matches!(self.role, Role::Candidate(_)) && !self.is_electable() {
                self.become_follower(self.term, None);
            }
        }
    }

    pub(super) fn on_pre_vote(&mut self, from: PeerId, term: Term, last: (Term, LogIndex)) {
        let granted = !self.is_in_lease() && term > self.term && self.is_up_to_date(last);
        if granted && self.yields_to(from, last) {
            self.become_follower(self.term, None);
        }
        if let Role::Follower(follower) = &mut self.role
            && granted
            && follower.deadline < self.now
        {
            // A quiescent peer may first learn from this request that its leader has failed.
            // Postpone its own campaign, which would come too late to win and would waste messages
            // and a write.
            follower.deadline = self.now + self.config.heartbeat_interval;
        }
        let term = if granted { term } else { self.term };
        let body = MessageBody::PreVoteReply { granted, commit: self.commit_point() };
        self.outbox.send(Message { term, ..self.message(from, body) });
    }

    /// Whether this peer should abandon its own pre-vote round in favour of `rival`, whose request
    /// crossed its own in flight. Otherwise each would grant the other's pre-vote, and both would
    /// request votes in the same term. If no third peer replies, the vote is split and an election
    /// timeout is wasted. After the failure of a node that led thousands of groups, that would
    /// happen in many of them.
    ///
    /// Both peers reach the same decision, because they compare the same values. The rank depends
    /// on the group id, so the preferred peer varies from group to group. If the rival does not
    /// win, this peer soon tries again.
    fn yields_to(&self, rival: PeerId, last: (Term, LogIndex)) -> bool {
        if bug!(SplitVoteOnCrossedPreVotes) {
            return false;
        }

        let Role::Candidate(Candidate { pre: true, votes, .. }) = &self.role else { return false };
        // If the rival has already replied to this peer's request, the two requests did not cross.
        let has_replied = votes.iter().any(|(peer, _)| *peer == rival);
        let (index, term) = self.log.last();
        let rank = |peer: PeerId| {
            let number = mix::fibonacci(peer.0 ^ self.me.group.0);
            // Prefer a peer with data, because a witness would only transfer leadership.
            (!self.configuration.is_witness(peer), number)
        };
        !has_replied
            && last == (term, index)
            && self.configuration.is_voter(rival)
            && rank(rival) > rank(self.me.peer)
    }

    pub(super) fn on_pre_vote_reply(&mut self, from: PeerId, term: Term, granted: bool) {
        let asked = if granted { self.term.next() } else { self.term };
        if term == asked {
            self.record_vote(true, from, granted);
        }
    }

    pub(super) fn on_vote(&mut self, from: PeerId, last: (Term, LogIndex), transfer: bool) {
        let again = self.vote == Some(from);
        bug!(VoteTwiceInTerm, again = true);
        let free =
            self.vote.is_none() && self.leader().is_none() && (transfer || !self.is_in_lease());
        let commit = self.commit_point();
        if (again || free) && self.is_up_to_date(last) {
            if self.vote != Some(from) {
                if bug!(VoteTwiceInTerm) {
                    self.vote = None;
                }
                assert!(
                    self.vote.is_none(),
                    "peer {} would vote for {from} in term {} after it voted for {:?}",
                    self.me.peer,
                    self.term,
                    self.vote
                );
                self.become_follower(self.term, None);
                self.vote = Some(from);
            }
            let deadline = self.election_deadline();
            if let Role::Follower(follower) = &mut self.role {
                follower.deadline = deadline;
            }
            let reply = self.message(from, MessageBody::VoteReply { granted: true, commit });
            if bug!(SendVoteBeforeSync) {
                return self.outbox.send(reply);
            }
            self.outbox.send_after_persist(reply);
        } else {
            let reply = self.message(from, MessageBody::VoteReply { granted: false, commit });
            self.outbox.send(reply);
        }
    }

    pub(super) fn on_vote_reply(&mut self, from: PeerId, granted: bool) {
        self.record_vote(false, from, granted);
    }

    /// Counts the candidate's own vote if it is durable. This is called whenever a write becomes
    /// durable.
    pub(super) fn count_own_vote(&mut self) {
        let own = self.me.peer;
        if self.vote == Some(own) && self.is_vote_durable() {
            self.record_vote(false, own, true);
        }
    }

    /// Whether the current term and vote are durable.
    pub(super) fn is_vote_durable(&self) -> bool {
        let reported = (self.reported_state.term, self.reported_state.vote);
        reported == (self.term, self.vote) && self.vote_ready <= self.persisted_ready
    }

    fn record_vote(&mut self, pre: bool, from: PeerId, granted: bool) {
        let Role::Candidate(candidate) = &mut self.role else { return };
        if candidate.pre != pre || candidate.votes.iter().any(|(peer, _)| *peer == from) {
            return;
        }
        candidate.votes.push((from, granted));
        self.count_votes();
    }

    fn count_votes(&mut self) {
        let Role::Candidate(Candidate { pre, votes, .. }) = &self.role else { return };
        let vote = |peer| votes.iter().find(|(voter, _)| *voter == peer).map(|(_, vote)| *vote);
        match (quorum::tally(&self.configuration, vote), pre) {
            (Tally::Open, _) => {}
            (Tally::Lost, _) => self.become_follower(self.term, None),
            // The members may have changed since this campaign began.
            (Tally::Won, _) if !self.is_electable() => self.become_follower(self.term, None),
            (Tally::Won, true) => self.request_votes(false),
            (Tally::Won, false) => self.become_leader(),
        }
    }

    /// Becomes a follower in `term`. `leader` is `None` if the leader is not known yet. An existing
    /// election deadline is kept, because only a message from a leader or a granted vote postpones
    /// it.
    pub(super) fn become_follower(&mut self, term: Term, leader: Option<PeerId>) {
        assert!(term >= self.term, "terms never fall: {} to {term}", self.term);
        let is_newer = term > self.term;
        if is_newer {
            self.term = term;
            self.vote = None;
        } else if let (Role::Follower(follower), Some(_)) = (&self.role, leader)
            && follower.leader == leader
        {
            return;
        }
        let deadline = match &self.role {
            Role::Follower(follower) => follower.deadline,
            // Another candidate was faster. Give it a full timeout to finish its election.
            Role::Candidate(candidate) if candidate.pre && is_newer => self.election_deadline(),
            Role::Candidate(candidate) => candidate.deadline,
            Role::Leader(_) => self.election_deadline(),
        };
        self.set_role(Role::Follower(Follower::new(leader, deadline)));
    }

    /// Changes the role, and fails the reads that were pending in the old role.
    pub(super) fn set_role(&mut self, next: Role) {
        if !matches!(next, Role::Leader(_)) {
            self.log.set_replicated(LogIndex(u64::MAX));
        }
        match std::mem::replace(&mut self.role, next) {
            Role::Follower(follower) => self.outbox.fail_reads(follower.reads.into_ids()),
            Role::Candidate(_) => {}
            Role::Leader(leader) => self.outbox.fail_reads(leader.reads.into_ids()),
        }
    }

    /// Starts the campaign that a [`MessageBody::TimeoutNow`] requested, once all committed
    /// membership changes are applied.
    pub(super) fn campaign_if_asked(&mut self) {
        if let Role::Follower(Follower { asked_to_campaign: true, .. }) = self.role
            && self.is_electable()
        {
            self.request_votes(true);
        }
    }

    pub(super) fn on_timeout_now(&mut self, from: PeerId) {
        let Role::Follower(follower) = &mut self.role else { return };
        if follower.leader == Some(from) {
            follower.asked_to_campaign = true;
            self.campaign_if_asked();
        }
    }

    /// The deadline for the next pre-vote round, with exponential backoff. Pre-votes do not disrupt
    /// the group, and a voter that heard from the failed leader slightly later than this peer will
    /// soon grant one, so the first retries are quick. Later retries are slower, because a majority
    /// may be unreachable.
    fn pre_vote_retry_deadline(&mut self) -> Time {
        let Config { heartbeat_interval, election_timeout, .. } = *self.config;
        let wait = heartbeat_interval.saturating_mul(1 << self.attempts.min(16));
        let wait = wait.min(election_timeout);
        self.attempts = self.attempts.saturating_add(1);
        let nanos = u64::try_from(wait.as_nanos()).unwrap_or(u64::MAX);
        self.now + wait + Duration::from_nanos(self.random.below(nanos.max(1)))
    }

    /// Handles contact from the leader: restarts the election timer, and renews the promise not to
    /// vote for another peer.
    pub(super) fn reset_election_timer(&mut self) {
        self.attempts = 0;
        self.in_lease_until = self.now + self.config.election_timeout;
        let deadline = self.election_deadline();
        if let Role::Follower(follower) = &mut self.role {
            follower.deadline = deadline;
        }
    }

    pub(super) fn election_deadline(&mut self) -> Time {
        let delay = self.priority.min(0).unsigned_abs().min(MAX_PRIORITY_DELAY_TIMEOUTS);
        self.deadline_after(if self.is_witness() {
            delay.max(WITNESS_DELAY_TIMEOUTS)
        } else {
            delay
        })
    }

    /// A random deadline after one to one and a half election timeouts, plus `extra_timeouts` more.
    fn deadline_after(&mut self, extra_timeouts: u32) -> Time {
        // This runs for every message from a leader, so it uses integer nanoseconds for speed.
        let base = self.config.election_timeout;
        let base = base.as_secs() * 1_000_000_000 + u64::from(base.subsec_nanos());
        let random = self.random.below((base / 2).max(1));
        Time(self.now.0.saturating_add(base + random + base * u64::from(extra_timeouts)))
    }
}
